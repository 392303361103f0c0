//! Tests of AP replica moves: acknowledged writes survive, and the old replica's data is removed.

use super::{
    ap_recovery::set_replicas,
    commands::{hash, run_command},
};
use crate::support::{TestCluster, context, put, wait_until};
use bytes::Bytes;
use kvorum_api::{Mode, NodeId, OperatorId, ReadLevel, ShardId, Stamp, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    ap::ApReplica,
    metadata::{
        ClusterMap, ConvertCommand, KeyspaceSpec, METADATA_SHARD, MetadataCommand, OperatorSpec, OperatorState, Origin,
    },
    net::{peers::MessageKind, transport::Lane},
};
use kvorum_storage::{Condition, Operation, WriteCommand, fence::FenceLevel};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const MOVE: OperatorSpec = OperatorSpec::Move { from: NodeId(2), to: NodeId(4) };

pub(super) fn carts(replicas: u32) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(Mode::Ap), replicas: Some(replicas), ..hash(1) }
}

impl TestCluster {
    /// A shard on nodes 1 to `replicas`, and node 4, which holds none of it.
    async fn with_ap_shard(replicas: u32) -> (TestCluster, ShardId) {
        TestCluster::with_ap_shard_of(carts(replicas)).await
    }

    async fn with_ap_shard_of(spec: KeyspaceSpec) -> (TestCluster, ShardId) {
        let replicas = spec.replicas.unwrap_or(3);
        let (mut cluster, shard) = TestCluster::with_shard(3, spec).await;
        assert_eq!(cluster.add_node(7).await, 4);
        wait_until("the shard is held", || cluster.ap_holders(shard).len() == replicas as usize).await;
        (cluster, shard)
    }

    /// A shard with interval durability that may get two more replicas. Node 4 has no replica of the metadata.
    async fn with_single_replica_on_node_4() -> (TestCluster, ShardId) {
        let (cluster, shard) = TestCluster::with_ap_shard_of(async_durable_carts(1)).await;
        let first = NodeId(*cluster.ap_holders(shard).first().expect("it is held"));
        cluster.start_operator(shard, OperatorSpec::Move { from: first, to: NodeId(4) }, Origin::User).await;
        cluster.wait_destroyed(first.0, shard).await;
        cluster.put_with_retry(4, shard, "k", WriteAck::All).await;
        set_replicas(&cluster, 3).await;
        (cluster, shard)
    }

    pub(super) fn ap_replica(&self, id: u64, shard: ShardId) -> Option<Arc<ApReplica>> {
        self.nodes.get(&id)?.replicas().ap_replica(shard)
    }

    /// The nodes that hold a replica of the shard.
    pub(super) fn ap_holders(&self, shard: ShardId) -> BTreeSet<u64> {
        self.nodes.keys().copied().filter(|id| self.ap_replica(*id, shard).is_some()).collect()
    }

    pub(super) async fn put_through(&self, id: u64, shard: ShardId, key: &str, ack: WriteAck) -> bool {
        let Some(replica) = self.ap_replica(id, shard) else { return false };
        replica.write(put(key, "v", None), RequestContext { ack, ..context(5_000) }).await.is_ok()
    }

    pub(super) async fn has(&self, id: u64, shard: ShardId, key: &str, level: ReadLevel) -> bool {
        let Some(replica) = self.ap_replica(id, shard) else { return false };
        let found = replica.get(Bytes::copy_from_slice(key.as_bytes()), level, context(5_000)).await;
        found.is_ok_and(|found| found.entry.is_some())
    }

    /// Retries, because a new replica learns slightly later that its move has finished.
    pub(super) async fn put_with_retry(&self, id: u64, shard: ShardId, key: &str, ack: WriteAck) {
        for _ in 0..200 {
            if self.put_through(id, shard, key, ack).await {
                return;
            }
            sleep(Duration::from_millis(25)).await;
        }
        panic!("node {id} does not take {key}");
    }

    /// Whether all replicas have the same version vector and rows.
    fn is_ap_converged(&self, shard: ShardId) -> bool {
        let held = self.ap_holders(shard).into_iter().filter_map(|id| self.ap_replica(id, shard));
        let mut seen = held.map(|replica| {
            let rows =
                replica.shard().versions(&kvorum_api::PlacementRange::all(), usize::MAX).expect("in-memory read");
            (replica.shard().vector(), rows)
        });
        let first = seen.next();
        seen.all(|other| Some(other) == first)
    }

    pub(super) async fn start_operator(&self, shard: ShardId, spec: OperatorSpec, origin: Origin) -> OperatorId {
        let cause = "a test asks for it".to_owned();
        let command = MetadataCommand::Operate { shard, spec, origin, cause };
        let via = self.nodes.values().next().expect("a node runs");
        run_command(via, command).await.expect("it can be done").operator.expect("it is about one")
    }

    /// Writes through each node in turn until the operator finishes. Returns the acknowledged keys.
    async fn write_until_finished(&self, shard: ShardId, operator: OperatorId, acks: &[WriteAck]) -> Vec<String> {
        let mut acknowledged = Vec::new();
        for number in 0..20_000 {
            let id = 1 + number % 4;
            let key = format!("during{number:05}");
            let ack = acks[number as usize % acks.len()];
            if self.nodes.contains_key(&id) && self.put_through(id, shard, &key, ack).await {
                acknowledged.push(key);
            }
            if matches!(self.state_of(operator), OperatorState::Done | OperatorState::Cancelled) {
                return acknowledged;
            }
            sleep(Duration::from_millis(5)).await;
        }
        let blocked: Vec<_> = self.nodes.iter().map(|(id, node)| (id, node.operator_blocked_reason(shard))).collect();
        panic!("the operator does not end: {blocked:?}");
    }
}

/// Writes continue on all nodes during the move.
#[tokio::test(start_paused = true)]
async fn a_replica_moves_and_nothing_acknowledged_is_lost() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    for number in 0..1_000 {
        assert!(cluster.put_through(1 + number % 3, shard, &format!("before{number:04}"), WriteAck::One).await);
    }
    let epoch = cluster.nodes[&1].map().shards[&shard].epoch;
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    let during = cluster.write_until_finished(shard, operator, &[WriteAck::One, WriteAck::Quorum]).await;
    assert!(during.len() > 20, "{}", during.len());
    cluster.wait_destroyed(2, shard).await;
    wait_until("the others hold it", || cluster.ap_holders(shard) == BTreeSet::from([1, 3, 4])).await;
    assert_eq!(cluster.nodes[&1].map().shards[&shard].epoch, epoch + 2);
    wait_until("the replicas converge", || cluster.is_ap_converged(shard)).await;
    for key in during.iter().map(String::as_str).chain(["before0000", "before0500", "before0999"]) {
        for id in [1, 3, 4] {
            assert!(cluster.has(id, shard, key, ReadLevel::One).await, "{key} on node {id}");
        }
    }
    cluster.put_with_retry(4, shard, "after", WriteAck::All).await;
}

/// Its node may learn only seconds later that the move has ended, and would miss the writes at `all` meanwhile.
#[tokio::test(start_paused = true)]
async fn leaving_replica_stops_reading_alone_when_it_stops_coordinating() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    assert!(cluster.put_through(2, shard, "k", WriteAck::All).await);
    cluster.network.delay(2, 4, Duration::from_millis(100));
    cluster.start_operator(shard, MOVE, Origin::User).await;
    assert!(cluster.has(2, shard, "k", ReadLevel::One).await);
    while cluster.put_through(2, shard, "other", WriteAck::One).await {
        sleep(Duration::from_millis(10)).await;
    }
    assert!(cluster.has(2, shard, "k", ReadLevel::Session).await, "it has not been removed yet");
    assert!(!cluster.has(2, shard, "k", ReadLevel::One).await);
    assert!(cluster.has(1, shard, "k", ReadLevel::One).await);
}

fn async_durable_carts(replicas: u32) -> KeyspaceSpec {
    KeyspaceSpec { interval_ms: Some(10), ..carts(replicas) }
}

fn lose_metadata_requests(cluster: &TestCluster, count: u32) {
    cluster.network.lose_requests(MessageKind::MetadataSync, count);
    cluster.network.lose_requests(MessageKind::MetadataCommand, count);
}

async fn start_replica(cluster: &mut TestCluster, id: u64, shard: ShardId) -> Arc<ApReplica> {
    cluster.start(id).await;
    wait_until("it is open", || cluster.ap_replica(id, shard).is_some()).await;
    cluster.ap_replica(id, shard).expect("it is open")
}

/// The new member cannot reach node 3 for a repair, and does not need to.
#[tokio::test(start_paused = true)]
async fn repaired_replica_stays_eligible_when_a_member_is_added() {
    let (mut cluster, shard) = TestCluster::with_ap_shard_of(async_durable_carts(3)).await;
    cluster.put_with_retry(1, shard, "k", WriteAck::All).await;
    sleep(Duration::from_secs(1)).await;
    cluster.crash(3).await;
    let replica = start_replica(&mut cluster, 3, shard).await;
    assert!(replica.needs_repair());
    wait_until("it is repaired", || !replica.needs_repair()).await;
    sleep(Duration::from_secs(5)).await;
    cluster.network.lose_requests(MessageKind::UncleanRestart, u32::MAX);
    cluster.network.delay_lane(4, 3, Lane::Bulk, Duration::from_secs(60));
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    sleep(Duration::from_secs(2)).await;
    assert!(!replica.needs_repair());
}

/// The member that the old map lacks may be the only one that has a write that node 4 has lost.
#[tokio::test(start_paused = true)]
async fn replica_that_restarts_with_an_old_map_waits_for_the_members_of_the_new_one() {
    for replicas in [1, 2] {
        for stops_cleanly in [false, true] {
            assert_waits_for_unknown_member(replicas, stops_cleanly).await;
        }
    }
}

async fn assert_waits_for_unknown_member(replicas: usize, stops_cleanly: bool) {
    let (mut cluster, shard) = TestCluster::with_single_replica_on_node_4().await;
    let mut old_map = None;
    for added in 1..=replicas as u64 {
        sleep(Duration::from_secs(2)).await;
        let before = ClusterMap::clone(&cluster.nodes[&4].map());
        let operator = cluster.start_operator(shard, OperatorSpec::Add(NodeId(added)), Origin::User).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        old_map = Some(before);
    }
    cluster.crash(4).await;
    cluster.saved_maps.insert(4, old_map.expect("a replica was added"));
    lose_metadata_requests(&cluster, u32::MAX);
    let mut replica = start_replica(&mut cluster, 4, shard).await;
    wait_until("the old members have repaired it", || !replica.needs_repair()).await;
    if stops_cleanly {
        cluster.stop(4).await;
        replica = start_replica(&mut cluster, 4, shard).await;
    }
    sleep(Duration::from_secs(10)).await;
    assert!(!replica.needs_repair());
    assert_eq!(replica.config().replicas.len(), replicas);
    cluster.network.lose_requests(MessageKind::UncleanRestart, u32::MAX);
    lose_metadata_requests(&cluster, 0);
    wait_until("it has the new map", || replica.config().replicas.len() > replicas).await;
    assert!(replica.needs_repair(), "at once");
    sleep(Duration::from_secs(10)).await;
    assert!(replica.needs_repair());
    cluster.network.lose_requests(MessageKind::UncleanRestart, 0);
    wait_until("the new member has repaired it", || !replica.needs_repair()).await;
}

/// Node 2 has become a member and written to node 4, which loses both the write and the newer map.
#[tokio::test(start_paused = true)]
async fn replica_with_an_old_map_neither_claims_nor_overlooks_a_write_that_it_lost() {
    let (mut cluster, shard) = TestCluster::with_single_replica_on_node_4().await;
    let operator = cluster.start_operator(shard, OperatorSpec::Add(NodeId(1)), Origin::User).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    let operator = cluster.start_operator(shard, OperatorSpec::Add(NodeId(2)), Origin::User).await;
    sleep(Duration::from_secs(2)).await;
    let old_map = ClusterMap::clone(&cluster.nodes[&4].map());
    cluster.network.lose_requests(MessageKind::EnterJoint, 0);
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    sleep(Duration::from_secs(2)).await;
    cluster.network.delay_lane(2, 1, Lane::Data, Duration::from_secs(600));
    cluster.network.delay_lane(2, 1, Lane::Bulk, Duration::from_secs(600));
    cluster.machines[&4].journal.stall(true);
    assert!(cluster.put_through(2, shard, "lost", WriteAck::Quorum).await);
    cluster.crash(4).await;
    cluster.machines[&4].journal.stall(false);
    cluster.saved_maps.insert(4, old_map);
    lose_metadata_requests(&cluster, u32::MAX);
    let replica = start_replica(&mut cluster, 4, shard).await;
    wait_until("node 1 has repaired it", || !replica.needs_repair()).await;
    sleep(Duration::from_secs(4)).await;
    assert!(!cluster.has(4, shard, "lost", ReadLevel::One).await);
    let written = cluster.ap_replica(2, shard).unwrap().shard().vector();
    assert!(!replica.shard().vector().covers(&written));

    // The newer map arrives during the version round, which node 2 answers late.
    cluster.network.delay(4, 2, Duration::from_millis(1_500));
    cluster.network.lose_requests(MessageKind::UncleanRestart, u32::MAX);
    let map_arrives = async {
        sleep(Duration::from_millis(1_000)).await;
        lose_metadata_requests(&cluster, 0);
    };
    let (is_written, ()) = tokio::join!(cluster.put_through(4, shard, "lost", WriteAck::Quorum), map_arrives);
    assert!(replica.needs_repair() && !is_written);
}

/// Node 2 leaves before it has repaired node 3, so node 4 must do that after it has taken over node 2's writes.
#[tokio::test(start_paused = true)]
async fn repair_by_a_joining_replica_does_not_count() {
    let (mut cluster, shard) = TestCluster::with_ap_shard_of(async_durable_carts(3)).await;
    cluster.put_with_retry(1, shard, "k", WriteAck::All).await;
    cluster.network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    sleep(Duration::from_secs(5)).await;
    cluster.crash(3).await;
    cluster.network.delay_lane(2, 3, Lane::Bulk, Duration::from_secs(600));
    let replica = start_replica(&mut cluster, 3, shard).await;
    sleep(Duration::from_secs(15)).await;
    cluster.network.lose_requests(MessageKind::UncleanRestart, u32::MAX);
    cluster.network.lose_requests(MessageKind::EnterJoint, 0);
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    sleep(Duration::from_secs(5)).await;
    assert!(replica.needs_repair());
    cluster.network.lose_requests(MessageKind::UncleanRestart, 0);
    wait_until("node 4 has repaired it", || !replica.needs_repair()).await;
}

#[tokio::test(start_paused = true)]
async fn an_empty_shard_moves_at_once() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    let began = Instant::now();
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
}

/// A joining replica is not required for any quorum.
#[tokio::test(start_paused = true)]
async fn a_shard_serves_at_every_level_while_its_only_replica_moves() {
    let (cluster, shard) = TestCluster::with_ap_shard(1).await;
    let from = *cluster.ap_holders(shard).first().expect("a node holds it");
    for number in 0..300 {
        assert!(cluster.put_through(from, shard, &format!("k{number:04}"), WriteAck::All).await);
    }
    // The data transfer cannot finish.
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    let spec = OperatorSpec::Move { from: NodeId(from), to: NodeId(4) };
    let operator = cluster.start_operator(shard, spec, Origin::User).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.state_of(operator), OperatorState::Running);
    assert!(cluster.put_through(from, shard, "during", WriteAck::Quorum).await);
    assert!(cluster.has(from, shard, "during", ReadLevel::Quorum).await);
    assert!(!cluster.has(4, shard, "k0000", ReadLevel::One).await, "a joining replica serves no reads");
    cluster.network.lose_requests(MessageKind::Digest, 0);
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(from, shard).await;
    cluster.put_with_retry(4, shard, "after", WriteAck::Quorum).await;
    for key in ["k0000", "k0299", "during"] {
        assert!(cluster.has(4, shard, key, ReadLevel::Quorum).await, "{key}");
    }
}

/// A joining replica could receive a deleted value from a peer that has not seen the delete yet.
#[tokio::test(start_paused = true)]
async fn tombstone_gc_pauses_while_replica_joins() {
    let gc_grace = Duration::from_secs(20);
    let (mut cluster, shard) = TestCluster::with_ap_shard(3).await;
    cluster.timing.gc_grace = gc_grace;
    for id in 1..=4 {
        cluster.crash(id).await;
        cluster.start(id).await;
    }
    wait_until("all hold it again", || cluster.ap_holders(shard).len() == 3).await;
    cluster.put_with_retry(1, shard, "k", WriteAck::All).await;
    let is_alive = |id: u64| !cluster.nodes[&id].liveness().is_lost(NodeId(4));
    wait_until("the joining node is seen as up", || (1..=3).all(is_alive)).await;
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    let first = cluster.ap_replica(1, shard).expect("it stays");
    let key = Bytes::from_static(b"k");
    let operation = Operation::Delete { key: key.clone(), condition: Condition::Always, return_previous: false };
    let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
    first.write(command, RequestContext { ack: WriteAck::Quorum, ..context(5_000) }).await.expect("it is taken");
    sleep(3 * gc_grace).await;
    assert_eq!(first.shard().marks().gc_watermark, Stamp(0), "a replica is joining");
    cluster.network.lose_requests(MessageKind::Digest, 0);
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    let is_collected = |id| {
        cluster.ap_replica(id, shard).is_some_and(|held| held.shard().entry(&key).expect("in-memory read").is_none())
    };
    wait_until("the tombstone is collected", || [1, 3, 4].into_iter().all(is_collected)).await;
}

/// Hints would bring the joining replica only this member's own writes, and no GC watermark.
#[tokio::test(start_paused = true)]
async fn member_whose_rows_were_only_in_its_log_still_repairs_a_joining_replica_in_full() {
    let (mut cluster, shard) = TestCluster::with_ap_shard(3).await;
    cluster.put_with_retry(1, shard, "k", WriteAck::All).await;
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    cluster.start_operator(shard, MOVE, Origin::User).await;
    wait_until("the joining replica", || cluster.ap_replica(4, shard).is_some()).await;
    let joining = cluster.ap_replica(4, shard).unwrap().id();
    let needs_full_repair = |cluster: &TestCluster| {
        let hints = cluster.ap_replica(3, shard)?.shard().state().hints;
        Some(hints.get(&joining)?.needs_full_repair)
    };
    wait_until("the member to know it", || needs_full_repair(&cluster) == Some(true)).await;
    cluster.crash(3).await;
    cluster.start(3).await;
    wait_until("the member to run", || needs_full_repair(&cluster).is_some()).await;
    assert_eq!(needs_full_repair(&cluster), Some(true));
}

#[tokio::test(start_paused = true)]
async fn replica_that_joins_a_read_only_shard_gets_its_rows_and_its_fence() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    let set = |is_read_only| ConvertCommand::SetReadOnly { name: "orders".to_owned(), is_read_only };
    cluster.put_with_retry(2, shard, "before", WriteAck::All).await;
    run_command(&cluster.nodes[&1], MetadataCommand::Convert(set(true))).await.unwrap();
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    wait_until("the new member knows it", || cluster.nodes[&4].map().operator_of(shard).is_none()).await;
    let joined = cluster.ap_replica(4, shard).unwrap();
    wait_until("its fence is logged", || joined.fence().level() == FenceLevel::ReadOnly).await;
    assert!(cluster.has(4, shard, "before", ReadLevel::One).await);
    let error = joined.write(put("refused", "v", None), context(5_000)).await.unwrap_err();
    assert_eq!(error.to_string(), joined.fence().write_error(shard).unwrap().to_string());
    run_command(&cluster.nodes[&1], MetadataCommand::Convert(set(false))).await.unwrap();
    cluster.put_with_retry(4, shard, "after", WriteAck::All).await;
}

#[tokio::test(start_paused = true)]
async fn permanently_lost_node_is_replaced() {
    let (mut cluster, shard) = TestCluster::with_ap_shard(3).await;
    for number in 0..100 {
        assert!(cluster.put_through(2, shard, &format!("k{number:04}"), WriteAck::Quorum).await);
    }
    cluster.stop(2).await;
    wait_until("the loss is seen", || cluster.nodes.values().all(|node| node.liveness().is_lost(NodeId(2)))).await;
    let operator = cluster.start_operator(shard, MOVE, Origin::Repair).await;
    let during = cluster.write_until_finished(shard, operator, &[WriteAck::Quorum]).await;
    wait_until("the replicas converge", || cluster.ap_holders(shard).len() == 3 && cluster.is_ap_converged(shard))
        .await;
    for key in during.iter().map(String::as_str).chain(["k0000", "k0099"]) {
        assert!(cluster.has(4, shard, key, ReadLevel::One).await, "{key}");
    }
    // Node 2 returns and finds that it no longer holds a replica.
    let keyspace = cluster.nodes[&1].map().shards[&shard].keyspace;
    assert!(cluster.rows_on_disk(2, keyspace) > 0);
    // Its map does not list the replica, so its data is orphaned.
    let newest = cluster.nodes[&1].map();
    cluster.saved_maps.insert(2, ClusterMap::clone(&newest));
    cluster.start(2).await;
    cluster.wait_destroyed(2, shard).await;
    assert_eq!(cluster.rows_on_disk(2, keyspace), 0, "nothing of it stays");
}

/// Repair after an unclean restart needs every peer, except a permanently lost one, which could otherwise never be
/// replaced.
#[tokio::test(start_paused = true)]
async fn lost_node_is_replaced_while_peer_recovers_from_unclean_restart() {
    let spec = KeyspaceSpec { interval_ms: Some(10), ..carts(3) };
    let (mut cluster, shard) = TestCluster::with_ap_shard_of(spec).await;
    for number in 0..100 {
        assert!(cluster.put_through(1 + number % 3, shard, &format!("k{number:04}"), WriteAck::Quorum).await);
    }
    sleep(Duration::from_secs(1)).await;
    cluster.crash(2).await;
    cluster.crash(3).await;
    cluster.start(3).await;
    wait_until("the loss is seen", || cluster.nodes.values().all(|node| node.liveness().is_lost(NodeId(2)))).await;
    sleep(Duration::from_secs(5)).await;
    assert!(!cluster.put_through(1, shard, "early", WriteAck::Quorum).await, "node 2 may have what node 3 has lost");
    let operator = cluster.start_operator(shard, MOVE, Origin::Repair).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.put_with_retry(4, shard, "after", WriteAck::All).await;
    for key in ["k0000", "k0099", "after"] {
        assert!(cluster.has(3, shard, key, ReadLevel::Quorum).await, "{key}");
    }
    wait_until("the replicas converge", || cluster.is_ap_converged(shard)).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_ap_move_is_rolled_back() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    assert!(cluster.put_through(1, shard, "k", WriteAck::All).await);
    cluster.network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
    wait_until("the joining replica exists", || cluster.ap_holders(shard).len() == 4).await;
    let via = cluster.nodes.values().next().expect("a node runs");
    run_command(via, MetadataCommand::CancelOperator { operator }).await.expect("it runs");
    let during = cluster.write_until_finished(shard, operator, &[WriteAck::One]).await;
    assert_eq!(cluster.state_of(operator), OperatorState::Cancelled);
    cluster.wait_destroyed(4, shard).await;
    wait_until("the replicas converge", || {
        cluster.ap_holders(shard) == BTreeSet::from([1, 2, 3]) && cluster.is_ap_converged(shard)
    })
    .await;
    for key in during.iter().map(String::as_str).chain(["k"]) {
        assert!(cluster.has(2, shard, key, ReadLevel::One).await, "{key}");
    }
}

/// A shard that returns to a node during the same boot continues its dots and versions.
#[tokio::test(start_paused = true)]
async fn returning_shard_does_not_reuse_dots() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    for (spec, gone) in [(MOVE, 2), (OperatorSpec::Move { from: NodeId(4), to: NodeId(2) }, 4)] {
        cluster.put_with_retry(gone, shard, &format!("by{gone}"), WriteAck::One).await;
        let operator = cluster.start_operator(shard, spec, Origin::User).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        cluster.wait_destroyed(gone, shard).await;
    }
    wait_until("the replicas converge", || {
        cluster.ap_holders(shard) == BTreeSet::from([1, 2, 3]) && cluster.is_ap_converged(shard)
    })
    .await;
    cluster.put_with_retry(2, shard, "again", WriteAck::All).await;
    for key in ["by2", "by4", "again"] {
        assert!(cluster.has(3, shard, key, ReadLevel::One).await, "{key}");
    }
    wait_until("the replicas converge", || cluster.is_ap_converged(shard)).await;
}

/// Cuts the power after varying numbers of disk writes, on the joining, the leaving and a remaining node.
#[tokio::test(start_paused = true)]
async fn ap_move_resumes_after_crash_at_any_point() {
    for victim in [1, 2, 4] {
        for writes in [1, 2, 4, 7, 11, 16, 24, 40] {
            let (mut cluster, shard) = TestCluster::with_ap_shard(3).await;
            for number in 0..40 {
                assert!(cluster.put_through(1 + number % 3, shard, &format!("k{number:02}"), WriteAck::Quorum).await);
            }
            let operator = cluster.start_operator(shard, MOVE, Origin::User).await;
            cluster.machines[&victim].journal.fail_after_operations(writes);
            for _ in 0..200 {
                if cluster.machines[&victim].journal.is_out_of_power()
                    || cluster.state_of(operator) == OperatorState::Done
                {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            cluster.crash(victim).await;
            sleep(Duration::from_secs(2)).await;
            cluster.start(victim).await;
            cluster.wait_for_operator(operator, OperatorState::Done).await;
            let is_moved = || cluster.ap_holders(shard) == BTreeSet::from([1, 3, 4]) && cluster.is_ap_converged(shard);
            wait_until("the replicas converge", is_moved).await;
            for number in 0..40 {
                let key = format!("k{number:02}");
                assert!(cluster.has(4, shard, &key, ReadLevel::One).await, "{key}, {victim} after {writes}");
            }
        }
    }
}

/// A write that one replica has is read during a move, and its copy reaches the leaving replica after the hand-over.
#[tokio::test(start_paused = true)]
async fn read_repair_does_not_count_a_copy_that_leaves_with_its_replica() {
    let (cluster, shard) = TestCluster::with_ap_shard(3).await;
    let leader = cluster.wait_for_leader(METADATA_SHARD).await;
    let reader = 1 + leader % 3;
    let leaving = 1 + reader % 3;
    cluster.network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    let spec = OperatorSpec::Move { from: NodeId(leaving), to: NodeId(4) };
    let operator = cluster.start_operator(shard, spec, Origin::User).await;
    sleep(Duration::from_secs(5)).await;
    cluster.network.cut(&[reader]);
    assert!(cluster.put_through(reader, shard, "k", WriteAck::One).await);
    cluster.network.heal();
    cluster.network.cut_pair(reader, leader);
    cluster.network.cut_pair(reader, 4);
    let hand_over = async {
        // The read has been sent, and its repair has not.
        tokio::task::yield_now().await;
        cluster.network.delay(reader, leaving, Duration::from_millis(1_200));
        cluster.network.delay_replies_from(leaving, 4, Duration::from_millis(750));
        cluster.network.lose_requests(MessageKind::EnterJoint, 0);
    };
    let (is_shown, ()) = tokio::join!(cluster.has(reader, shard, "k", ReadLevel::Quorum), hand_over);
    assert!(cluster.ap_replica(leaving, shard).unwrap().shard().marks().joint_epoch > 0, "it has handed over");
    cluster.network.heal();
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    assert!(!is_shown, "only one replica of the new set had the write");
}

/// The saved map may be older than the hand-over, and show the replica as the only member.
#[tokio::test(start_paused = true)]
async fn replica_that_has_handed_over_does_not_serve_from_an_older_map() {
    let (mut cluster, shard) = TestCluster::with_ap_shard(1).await;
    let first = NodeId(*cluster.ap_holders(shard).first().unwrap());
    cluster.start_operator(shard, OperatorSpec::Move { from: first, to: NodeId(4) }, Origin::User).await;
    cluster.wait_destroyed(first.0, shard).await;
    cluster.put_with_retry(4, shard, "k", WriteAck::All).await;
    let before = ClusterMap::clone(&cluster.nodes[&4].map());
    cluster.network.delay_replies_from(4, first.0, Duration::from_millis(500));
    let operator = cluster.start_operator(shard, OperatorSpec::Move { from: NodeId(4), to: first }, Origin::User).await;
    wait_until("the hand-over", || cluster.ap_replica(4, shard).unwrap().shard().marks().joint_epoch > 0).await;
    cluster.crash(4).await;
    cluster.saved_maps.insert(4, before);
    cluster.network.cut(&[4]);
    cluster.start(4).await;
    sleep(Duration::from_secs(5)).await;
    assert!(cluster.has(4, shard, "k", ReadLevel::Session).await, "the replica is open");
    assert!(!cluster.has(4, shard, "k", ReadLevel::Quorum).await);
    assert!(!cluster.put_through(4, shard, "lost", WriteAck::All).await);
    cluster.network.heal();
    cluster.wait_for_operator(operator, OperatorState::Done).await;
}
