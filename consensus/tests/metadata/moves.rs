//! Tests of operators on CP shards: a new replica gets a fresh id, catches up and is promoted before the old one is
//! destroyed.

use super::commands::{create, hash, join, run_command, small};
use crate::support::{Setup, TestCluster, context, put, text_of, wait_until};
use kvorum_api::{NodeId, OperatorId, ReadLevel, ReplicaId, ShardId};
use kvorum_consensus::{
    Lane, Replicator as _,
    metadata::{
        BootstrapConfig, ClusterMap, KeyspaceSpec, METADATA_SHARD, MetadataCommand, OperatorSpec, OperatorState,
        Origin, ReplicaState,
    },
    node::SizeLimits,
    replicator::Role,
};
use kvorum_storage::Journal as _;
use std::time::Duration;
use tokio::time::{Instant, sleep};

impl TestCluster {
    /// Joins another node and returns its id.
    pub async fn add_node(&mut self, directory: u128) -> u64 {
        let via = self.nodes.values().next().expect("a node runs");
        let id = run_command(via, join(directory)).await.expect("it may join").node.expect("it joined");
        let map = ClusterMap::clone(&via.map());
        let own = map.nodes[&id].clone();
        self.saved_maps.insert(id.0, map);
        self.start_with_bootstrap(id.0, BootstrapConfig { nodes: vec![own], keyspaces: Vec::new() }).await;
        let knows = |node: &kvorum_consensus::Node| node.liveness().is_alive(id);
        wait_until("all nodes see the new one", || {
            self.nodes.iter().all(|(known, node)| *known == id.0 || knows(node))
        })
        .await;
        id.0
    }

    pub async fn with_shard(initial_members: u64, spec: KeyspaceSpec) -> (TestCluster, ShardId) {
        TestCluster::with_shard_and(initial_members, spec, SizeLimits::default()).await
    }

    pub async fn with_shard_and(
        initial_members: u64,
        spec: KeyspaceSpec,
        limits: SizeLimits,
    ) -> (TestCluster, ShardId) {
        let cluster =
            TestCluster::bootstrapped_with(Setup::Metadata(initial_members), |cluster| cluster.limits = limits).await;
        let made = MetadataCommand::CreateKeyspace { name: "orders".to_owned(), spec };
        let made = run_command(&cluster.nodes[&1], made).await.expect("it can be made");
        cluster.wait_for_revision(made.revision).await;
        let shard = cluster.nodes[&1].map().shards_of(made.keyspace.expect("it was made"))[0].shard;
        wait_until("it is ready", || {
            let map = cluster.nodes[&1].map();
            map.shards[&shard].stage == kvorum_consensus::metadata::ShardStage::Ready
        })
        .await;
        (cluster, shard)
    }

    pub fn leader_of(&self, shard: ShardId) -> Option<u64> {
        let leads = |node: &kvorum_consensus::Node| {
            node.replica(shard).is_some_and(|replica| replica.status().role == Role::Leader)
        };
        self.nodes.iter().find(|(_, node)| leads(node)).map(|(id, _)| *id)
    }

    /// Writes through the leader, retrying until it succeeds.
    async fn write(&self, shard: ShardId, key: &str, value: &str) {
        for _ in 0..600 {
            for node in self.nodes.values() {
                let Some(replica) = node.replica(shard) else { continue };
                if replica.write(put(key, value, None), context(500)).await.is_ok() {
                    return;
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
        panic!("no replica accepted {key}");
    }

    async fn read_on(&self, id: u64, shard: ShardId, key: &str) -> Option<String> {
        let replica = self.nodes[&id].replica(shard)?;
        text_of(replica.get(key.to_owned().into(), ReadLevel::Local, context(1_000)).await.ok()?)
    }

    async fn operate(&self, shard: ShardId, spec: OperatorSpec) -> OperatorId {
        let via = *self.nodes.keys().next().expect("a node runs");
        self.operate_from(via, shard, spec).await
    }

    async fn operate_from(&self, via: u64, shard: ShardId, spec: OperatorSpec) -> OperatorId {
        let via = &self.nodes[&via];
        let cause = "a test asks for it".to_owned();
        let command = MetadataCommand::Operate { shard, spec, origin: Origin::User, cause };
        run_command(via, command).await.expect("it can be done").operator.expect("it is about one")
    }

    pub fn state_of(&self, operator: OperatorId) -> OperatorState {
        let newest = self.nodes.values().map(|node| node.map()).max_by_key(|map| map.revision).expect("a node runs");
        newest.operators[&operator].state.clone()
    }

    pub async fn wait_for_operator(&self, operator: OperatorId, state: OperatorState) {
        wait_until("the operator's end", || self.state_of(operator) == state).await;
    }

    fn is_destroyed(&self, id: u64, shard: ShardId) -> bool {
        !self.journals[&id].groups().contains(&shard.into())
    }

    async fn wait_purged(&self, shard: ShardId) {
        let is_purged =
            |id: &u64| self.nodes[id].replica(shard).is_some_and(|replica| replica.status().purged_index > 0);
        wait_until("the log is purged", || [1, 2, 3].iter().all(is_purged)).await;
    }

    pub async fn wait_destroyed(&self, id: u64, shard: ShardId) {
        wait_until("nothing is left", || self.nodes[&id].replica(shard).is_none() && self.is_destroyed(id, shard))
            .await;
    }
}

fn one_shard() -> KeyspaceSpec {
    hash(1)
}

/// Limits that purge the log early, even for lagging followers.
fn small_log_limits() -> SizeLimits {
    SizeLimits { journal_bytes_max: 64 << 10, follower_log_bytes_max: 64 << 10, ..SizeLimits::default() }
}

const MOVE: OperatorSpec = OperatorSpec::Move { from: NodeId(2), to: NodeId(4) };

#[tokio::test(start_paused = true)]
async fn replica_moves_to_new_node_and_old_data_is_removed() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    assert_eq!(cluster.add_node(7).await, 4);
    let former = cluster.nodes[&1].map().replica_on(shard, NodeId(2)).unwrap();
    let operator = cluster.operate(shard, MOVE).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(2, shard).await;
    cluster.write(shard, "later", "w").await;
    wait_until("it is led", || cluster.leader_of(shard).is_some()).await;
    let map = cluster.nodes[&1].map();
    let replicas = map.replicas_of(shard);
    assert_eq!(replicas.len(), 3);
    assert!(replicas.iter().all(|row| row.state == ReplicaState::Member && row.node != NodeId(2)), "{replicas:?}");
    let fresh = map.replica_on(shard, NodeId(4)).unwrap();
    assert!(fresh > former, "ids are never reused");
    for key in ["k", "later"] {
        for _ in 0..100 {
            if cluster.read_on(4, shard, key).await.is_some() {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
        assert!(cluster.read_on(4, shard, key).await.is_some(), "{key} is on node 4");
    }
    assert_eq!(map.shards[&shard].initial_members.len(), 3, "the initial members never change");
}

/// The leader crashes at varying points of the move, and its successor finishes it.
#[tokio::test(start_paused = true)]
async fn move_completes_after_leader_crash_at_any_step() {
    for after_ms in [0, 60, 150, 260, 320, 400, 520, 700, 900, 1_300] {
        let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
        cluster.write(shard, "k", "v").await;
        cluster.add_node(7).await;
        cluster.write(shard, "k2", "v").await;
        let operator = cluster.operate(shard, MOVE).await;
        sleep(Duration::from_millis(after_ms)).await;
        if let Some(leader) = cluster.leader_of(shard) {
            cluster.crash(leader).await;
            sleep(Duration::from_secs(4)).await;
            cluster.start(leader).await;
        }
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        cluster.wait_destroyed(2, shard).await;
        cluster.write(shard, "k3", "v").await;
        wait_until("equal hashes", || {
            let states = [1, 3, 4].map(|id| cluster.nodes[&id].replica(shard).map(|replica| replica.shard().state()));
            let hash = |state: &kvorum_storage::cp_shard::ShardState| (state.applied.position, state.rolling_hash);
            let hashes: Option<Vec<_>> = states.iter().map(|state| state.as_ref().map(hash)).collect();
            hashes.is_some_and(|hashes| hashes.iter().all(|hash| *hash == hashes[0]))
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn joining_replica_gets_rate_limited_snapshot_after_purge() {
    let limits = SizeLimits { snapshot_chunk_bytes: 16 << 10, move_bytes_per_second: 32 << 10, ..small_log_limits() };
    let (mut cluster, shard) = TestCluster::with_shard_and(3, one_shard(), limits).await;
    let value = "x".repeat(2 << 10);
    for key in 0..100 {
        cluster.write(shard, &format!("key-{key}"), &value).await;
    }
    cluster.wait_purged(shard).await;
    cluster.add_node(7).await;
    let began = Instant::now();
    let operator = cluster.operate(shard, MOVE).await;
    let mut rejected = 0;
    while cluster.state_of(operator) != OperatorState::Done {
        // An empty replica must refuse reads instead of reporting keys as missing.
        if let Some(joining) = cluster.nodes[&4].replica(shard) {
            match joining.get("key-0".into(), ReadLevel::Local, context(1_000)).await {
                Ok(found) => assert!(found.entry.is_some(), "an empty joining replica served a read"),
                Err(_) => rejected += 1,
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert!(rejected > 0, "no read reached the joining replica before its snapshot");
    let took = began.elapsed();
    assert!(took >= Duration::from_secs(5), "200 KiB at 32 KiB a second in {took:?}");
    assert_eq!(cluster.read_on(4, shard, "key-0").await.as_deref(), Some(value.as_str()));
}

/// Even when the whole log is available.
#[tokio::test(start_paused = true)]
async fn joining_replica_gets_snapshot_unless_log_is_short() {
    for (joining_log_bytes_max, gets_a_snapshot) in [(64 << 10, true), (1 << 20, false)] {
        let throttled =
            SizeLimits { snapshot_chunk_bytes: 16 << 10, move_bytes_per_second: 32 << 10, ..SizeLimits::default() };
        let limits = SizeLimits { joining_log_bytes_max, ..throttled };
        let (mut cluster, shard) = TestCluster::with_shard_and(3, one_shard(), limits).await;
        let value = "x".repeat(2 << 10);
        for key in 0..100 {
            cluster.write(shard, &format!("key-{key}"), &value).await;
        }
        let purged =
            |cluster: &TestCluster, id| cluster.nodes[&id].replica(shard).map(|replica| replica.status().purged_index);
        assert!((1..=3).all(|id| purged(&cluster, id) == Some(0)), "the log is whole");
        cluster.add_node(7).await;
        let began = Instant::now();
        let operator = cluster.operate(shard, MOVE).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        assert_eq!(purged(&cluster, 4).expect("it is there") > 0, gets_a_snapshot);
        assert_eq!(began.elapsed() >= Duration::from_secs(5), gets_a_snapshot, "200 KiB at 32 KiB a second");
        assert_eq!(cluster.read_on(4, shard, "key-0").await.as_deref(), Some(value.as_str()));
    }
}

/// A slow transfer that keeps making progress must not time out.
#[tokio::test(start_paused = true)]
async fn slow_snapshot_transfer_does_not_time_out() {
    let limits = SizeLimits { snapshot_chunk_bytes: 8 << 10, move_bytes_per_second: 56, ..small_log_limits() };
    let (mut cluster, shard) = TestCluster::with_shard_and(3, one_shard(), limits).await;
    let value = "x".repeat(2 << 10);
    for key in 0..100 {
        cluster.write(shard, &format!("key-{}", key % 30), &value).await;
    }
    cluster.wait_purged(shard).await;
    cluster.add_node(7).await;
    let began = Instant::now();
    let operator = cluster.operate(shard, MOVE).await;
    while cluster.state_of(operator) != OperatorState::Done {
        assert!(began.elapsed() < Duration::from_secs(40 * 60), "the transfer keeps restarting");
        sleep(Duration::from_secs(10)).await;
    }
    assert!(began.elapsed() > Duration::from_secs(15 * 60), "{:?}", began.elapsed());
}

/// Entries written during the transfer stay in the log until the snapshot has arrived.
#[tokio::test(start_paused = true)]
async fn joining_replica_catches_up_despite_writes_during_snapshot() {
    let limits = SizeLimits { snapshot_chunk_bytes: 16 << 10, move_bytes_per_second: 32 << 10, ..small_log_limits() };
    let (mut cluster, shard) = TestCluster::with_shard_and(3, one_shard(), limits).await;
    let value = "x".repeat(2 << 10);
    for key in 0..200 {
        cluster.write(shard, &format!("key-{key}"), &value).await;
    }
    cluster.wait_purged(shard).await;
    cluster.add_node(7).await;
    let began = Instant::now();
    let operator = cluster.operate(shard, MOVE).await;
    while cluster.state_of(operator) != OperatorState::Done {
        assert!(began.elapsed() < Duration::from_secs(60), "it never catches up");
        cluster.write(shard, "again", &value).await;
        sleep(Duration::from_millis(400)).await;
    }
}

/// This avoids waiting for an election timeout.
#[tokio::test(start_paused = true)]
async fn leaving_leader_transfers_leadership_first() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    cluster.write(shard, "k", "w").await;
    let leader = cluster.leader_of(shard).expect("it was just written");
    let operator = cluster.operate(shard, OperatorSpec::Move { from: NodeId(leader), to: NodeId(4) }).await;
    let mut led = Instant::now();
    let mut longest = Duration::ZERO;
    while cluster.state_of(operator) != OperatorState::Done {
        match cluster.leader_of(shard) {
            Some(_) => led = Instant::now(),
            None => longest = longest.max(led.elapsed()),
        }
        assert!(led.elapsed() < Duration::from_secs(60), "the shard has no leader");
        sleep(Duration::from_millis(2)).await;
    }
    assert!(longest < Duration::from_millis(500), "no leader for {longest:?}: that was an election");
    cluster.wait_destroyed(leader, shard).await;
    cluster.write(shard, "k", "x").await;
}

/// No client request is needed. If the last leader is down, another replica wakes the group.
#[tokio::test(start_paused = true)]
async fn hibernated_group_is_woken_for_its_operator() {
    for is_leader_lost in [false, true] {
        let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
        cluster.add_node(7).await;
        cluster.write(shard, "k", "v").await;
        let led = cluster.leader_of(shard).expect("it was just written");
        cluster.wait_hibernated(shard).await;
        if is_leader_lost {
            cluster.crash(led).await;
        }
        let operator = cluster.operate(shard, OperatorSpec::Move { from: NodeId(led), to: NodeId(4) }).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        cluster.write(shard, "k2", "w").await;
        wait_until("the group hibernates again", || cluster.is_hibernated(shard)).await;
    }
}

/// A node with a full disk must not lead, but still runs the steps of a move.
#[tokio::test(start_paused = true)]
async fn replica_moves_off_node_that_is_not_eligible_to_lead() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.add_node(7).await;
    cluster.write(shard, "k", "v").await;
    let led = cluster.leader_of(shard).expect("it was just written");
    cluster.wait_hibernated(shard).await;
    cluster.nodes[&led].set_disk_full(Some("no room".to_owned()));
    let operator = cluster.operate(shard, OperatorSpec::Move { from: NodeId(led), to: NodeId(4) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(led, shard).await;
    cluster.write(shard, "k2", "w").await;
}

#[tokio::test(start_paused = true)]
async fn sole_replica_of_a_shard_can_move() {
    let (mut cluster, shard) = TestCluster::with_shard(3, KeyspaceSpec { replicas: Some(1), ..one_shard() }).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let from = cluster.nodes[&1].map().replicas_of(shard)[0].node;
    let operator = cluster.operate(shard, OperatorSpec::Move { from, to: NodeId(4) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(from.0, shard).await;
    cluster.write(shard, "k2", "w").await;
    assert_eq!(cluster.read_on(4, shard, "k").await.as_deref(), Some("v"));
}

/// A move can be rolled back until the voters change.
#[tokio::test(start_paused = true)]
async fn cancelled_move_is_rolled_back() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let before = cluster.nodes[&1].map().replicas_of(shard).to_vec();
    // It cannot catch up.
    cluster.network.split(&[1, 2, 3]);
    let operator = cluster.operate(shard, MOVE).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.state_of(operator), OperatorState::Running);
    run_command(&cluster.nodes[&1], MetadataCommand::CancelOperator { operator }).await.unwrap();
    cluster.wait_for_operator(operator, OperatorState::Cancelled).await;
    assert_eq!(cluster.nodes[&1].map().replicas_of(shard), before);
    cluster.network.heal();
    wait_until("node 4 knows", || cluster.nodes[&4].map().operators.contains_key(&operator)).await;
    cluster.wait_destroyed(4, shard).await;
    cluster.write(shard, "k2", "v").await;
    let again = run_command(&cluster.nodes[&1], MetadataCommand::CancelOperator { operator }).await;
    assert!(again.unwrap_err().to_string().contains("has ended"));
}

#[tokio::test(start_paused = true)]
async fn cancelled_leader_transfer_keeps_preferred_leader() {
    let (cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    let before = cluster.nodes[&1].map().shards[&shard].preferred_leader;
    let may_go = |node: &u64| {
        NodeId(*node) != before && ![cluster.leader_of(shard), cluster.leader(METADATA_SHARD)].contains(&Some(*node))
    };
    let to = [1, 2, 3].into_iter().find(may_go).expect("at most two of three nodes lead");
    cluster.network.split(&[to]);
    let operator = cluster.operate_from(before.0, shard, OperatorSpec::Lead(NodeId(to))).await;
    sleep(Duration::from_millis(500)).await;
    run_command(&cluster.nodes[&before.0], MetadataCommand::CancelOperator { operator }).await.unwrap();
    cluster.wait_for_operator(operator, OperatorState::Cancelled).await;
    cluster.network.heal();
    assert_eq!(cluster.nodes[&before.0].map().shards[&shard].preferred_leader, before);
}

/// Metadata replicas move like any other, by log or by snapshot.
#[tokio::test(start_paused = true)]
async fn metadata_replicas_can_move() {
    for joining_log_bytes_max in [u64::MAX, 0] {
        metadata_moves(SizeLimits { joining_log_bytes_max, ..SizeLimits::default() }).await;
    }
}

async fn metadata_moves(limits: SizeLimits) {
    let mut cluster = TestCluster::bootstrapped_with(Setup::Metadata(3), |cluster| cluster.limits = limits).await;
    cluster.add_node(7).await;
    for from in [1, 2] {
        let to = if from == 1 { 4 } else { cluster.add_node(8).await };
        let operator = cluster.operate(METADATA_SHARD, OperatorSpec::Move { from: NodeId(from), to: NodeId(to) }).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        cluster.wait_destroyed(from, METADATA_SHARD).await;
    }
    let made = run_command(&cluster.nodes[&1], create("orders", 1)).await.expect("it can be made");
    cluster.wait_for_revision(made.revision).await;
    // The former holders are no longer needed.
    cluster.crash(1).await;
    cluster.crash(2).await;
    let made = run_command(&cluster.nodes[&5], create("carts", 1)).await;
    assert!(made.as_ref().err().is_none_or(|error| error.to_string().contains("replicas")), "{made:?}");
    cluster.start(1).await;
    wait_until("node 1 follows", || cluster.nodes[&1].map().revision >= cluster.nodes[&4].map().revision).await;
    assert!(
        cluster.nodes[&1].replica(METADATA_SHARD).is_none(),
        "it has no metadata replica, despite its bootstrap configuration"
    );
}

/// The new replica may lead before the map lists it as a member, and then only it can update the map.
#[tokio::test(start_paused = true)]
async fn sole_metadata_replica_can_move() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(1)).await;
    assert_eq!(cluster.add_node(7).await, 2);
    let operator = cluster.operate(METADATA_SHARD, OperatorSpec::Move { from: NodeId(1), to: NodeId(2) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(1, METADATA_SHARD).await;
    for id in [1, 2] {
        let made = run_command(&cluster.nodes[&id], small(&format!("keys-{id}"))).await.unwrap();
        cluster.wait_for_revision(made.revision).await;
    }
}

/// A deposed leader could report that no replica was added, although its successor added one.
#[tokio::test(start_paused = true)]
async fn deposed_leader_does_not_finish_operator() {
    let (cluster, shard) = TestCluster::with_shard(5, KeyspaceSpec { replicas: Some(3), ..one_shard() }).await;
    cluster.write(shard, "k", "v").await;
    let before = cluster.nodes[&1].map().replicas_of(shard).to_vec();
    let former = cluster.leader_of(shard).expect("it was just written");
    let others: Vec<u64> = before.iter().map(|row| row.node.0).filter(|node| *node != former).collect();
    let free: Vec<u64> = (1..=5).filter(|node| before.iter().all(|row| row.node.0 != *node)).collect();
    let lead = cluster.operate(METADATA_SHARD, OperatorSpec::Lead(NodeId(free[0]))).await;
    cluster.wait_for_operator(lead, OperatorState::Done).await;
    others.iter().for_each(|other| cluster.network.cut_pair(former, *other));
    let leads = |node: &u64| cluster.nodes[node].replica(shard).is_some_and(|held| held.status().role == Role::Leader);
    wait_until("another leads", || others.iter().any(leads)).await;
    assert!(leads(&former), "it does not know");
    // The metadata leader does not see them as down yet.
    // No node may reach them, or the metadata leadership would move to it.
    for node in &free {
        others.iter().for_each(|other| cluster.network.cut_pair(*node, *other));
    }
    let via = &cluster.nodes[&free[0]];
    let spec = OperatorSpec::Move { from: NodeId(others[0]), to: NodeId(free[1]) };
    let cause = "a test asks for it".to_owned();
    let command = MetadataCommand::Operate { shard, spec, origin: Origin::User, cause };
    let operator = run_command(via, command).await.unwrap().operator.unwrap();
    sleep(Duration::from_secs(5)).await;
    run_command(via, MetadataCommand::CancelOperator { operator }).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.state_of(operator), OperatorState::Cancelling, "the operator's true state is unknown");
    cluster.network.heal();
    cluster.wait_for_operator(operator, OperatorState::Cancelled).await;
    assert_eq!(cluster.nodes[&free[0]].map().replicas_of(shard), before);
    cluster.wait_destroyed(free[1], shard).await;
    cluster.write(shard, "k2", "w").await;
}

/// A node that was down while the metadata moved knows only former holders, which may all be gone.
#[tokio::test(start_paused = true)]
async fn node_that_knows_only_former_holders_syncs_from_any_node() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    for directory in 7..=10 {
        cluster.add_node(directory).await;
    }
    cluster.crash(7).await;
    for (from, to) in [(1, 4), (2, 5), (3, 6)] {
        let operator = cluster.operate(METADATA_SHARD, OperatorSpec::Move { from: NodeId(from), to: NodeId(to) }).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        cluster.wait_destroyed(from, METADATA_SHARD).await;
    }
    for id in [1, 2, 3] {
        cluster.crash(id).await;
    }
    assert!(cluster.saved_maps[&7].metadata.iter().all(|row| row.node < NodeId(4)));
    let own = cluster.saved_maps[&7].nodes[&NodeId(7)].clone();
    cluster.start_with_bootstrap(7, BootstrapConfig { nodes: vec![own], keyspaces: Vec::new() }).await;
    let made = run_command(&cluster.nodes[&7], small("orders")).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
}

/// The journal has a metadata replica that the persisted map predates. Its vote may be needed to ever get a newer map.
#[tokio::test(start_paused = true)]
async fn metadata_replica_unknown_to_old_map_takes_part() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    cluster.add_node(7).await;
    let own = cluster.nodes[&4].map().nodes[&NodeId(4)].clone();
    let old_copy = ClusterMap::clone(&cluster.nodes[&4].map());
    let operator = cluster.operate(METADATA_SHARD, OperatorSpec::Move { from: NodeId(1), to: NodeId(4) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(1, METADATA_SHARD).await;
    for id in 1..=4 {
        cluster.crash(id).await;
        cluster.saved_maps.insert(id, old_copy.clone());
    }
    // Node 2, the third replica, stays down.
    cluster.start(1).await;
    cluster.start(3).await;
    cluster.start_with_bootstrap(4, BootstrapConfig { nodes: vec![own], keyspaces: Vec::new() }).await;
    assert!(cluster.nodes[&1].replica(METADATA_SHARD).is_none());
    let made = run_command(&cluster.nodes[&3], small("orders")).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
}

#[tokio::test(start_paused = true)]
async fn half_erased_metadata_replica_is_not_opened_without_a_map() {
    let limits = SizeLimits { erased_wait_max: Duration::from_secs(600), ..SizeLimits::default() };
    let mut cluster = TestCluster::bootstrapped_with(Setup::Metadata(2), |cluster| cluster.limits = limits).await;
    for (from, to) in [(1, 2), (2, 1)] {
        let spec = OperatorSpec::Move { from: NodeId(from), to: NodeId(to) };
        let operator = cluster.operate(METADATA_SHARD, spec).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
    }
    sleep(Duration::from_secs(3)).await;
    cluster.crash(1).await;
    cluster.crash(2).await;
    cluster.saved_maps.remove(&2);
    assert!(cluster.start(2).await.replica(METADATA_SHARD).is_none());
}

#[tokio::test(start_paused = true)]
async fn learner_does_not_get_ahead_under_a_leader_that_commits_nothing() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.add_node(7).await;
    cluster.write(shard, "k", "v").await;
    let leader = cluster.leader_of(shard).expect("it was just written");
    let followers: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    let for_ever = Duration::from_secs(600);
    for lane in [Lane::Data, Lane::Bulk] {
        cluster.network.delay_lane(leader, 4, lane, for_ever);
    }
    cluster.operate(shard, OperatorSpec::Move { from: NodeId(followers[0]), to: NodeId(4) }).await;
    sleep(Duration::from_secs(3)).await;
    let before = cluster.status(leader, shard);
    cluster.network.delay_lane(followers[0], followers[1], Lane::Data, for_ever);
    cluster.network.delay_lane(followers[1], followers[0], Lane::Data, for_ever);
    cluster.crash(leader).await;
    wait_until("the learner follows a new leader", || cluster.status(4, shard).term > before.term).await;
    sleep(Duration::from_secs(3)).await;
    assert!(cluster.status(4, shard).last_log_index <= before.last_log_index);
}

/// A node that was down during the move destroys its old replica; one moved back later has a new id.
#[tokio::test(start_paused = true)]
async fn returning_node_drops_moved_replica_and_can_get_a_new_one() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let former = cluster.nodes[&1].map().replica_on(shard, NodeId(2)).unwrap();
    cluster.crash(2).await;
    let old_copy = cluster.saved_maps[&2].clone();
    let operator = cluster.operate(shard, MOVE).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.start(2).await;
    cluster.wait_destroyed(2, shard).await;
    cluster.write(shard, "k2", "w").await;
    wait_until("node 2 is seen to live", || cluster.nodes.values().all(|node| node.liveness().is_alive(NodeId(2))))
        .await;
    let back = cluster.operate(shard, OperatorSpec::Move { from: NodeId(4), to: NodeId(2) }).await;
    cluster.wait_for_operator(back, OperatorState::Done).await;
    let fresh = cluster.nodes[&1].map().replica_on(shard, NodeId(2)).unwrap();
    assert!(fresh > former, "{fresh} after {former}");
    wait_until("it holds the fresh one", || {
        cluster.nodes[&2].replica(shard).is_some_and(|replica| replica.id() == fresh)
    })
    .await;
    cluster.write(shard, "k3", "x").await;
    // An old map lists the former replica and the journal the new one; they must not be confused.
    cluster.crash(2).await;
    cluster.saved_maps.insert(2, old_copy);
    cluster.start(2).await;
    wait_until("the fresh one again", || cluster.nodes[&2].replica(shard).is_some_and(|replica| replica.id() == fresh))
        .await;
    cluster.write(shard, "k4", "y").await;
}

/// One engine flush per destroyed replica would cause repeated compactions.
#[tokio::test(start_paused = true)]
async fn destroyed_replicas_share_a_flush_unless_the_shard_returns() {
    let wait = Duration::from_secs(300);
    let limits = SizeLimits { erased_wait_max: wait, ..SizeLimits::default() };
    let (mut cluster, shard) = TestCluster::with_shard_and(3, one_shard(), limits).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let is_known = |cluster: &TestCluster, id: u64| cluster.journals[&id].groups().contains(&shard.into());
    let began = Instant::now();
    for (from, to) in [(2, 4), (4, 2)] {
        let spec = OperatorSpec::Move { from: NodeId(from), to: NodeId(to) };
        let operator = cluster.operate(shard, spec).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        wait_until("it has gone", || cluster.nodes[&from].replica(shard).is_none()).await;
        sleep(Duration::from_secs(5)).await;
        assert!(is_known(&cluster, from), "its removal waits for a shared flush");
    }
    assert!(began.elapsed() < wait, "node 2 has taken the shard back at once");
    sleep(wait).await;
    cluster.wait_destroyed(4, shard).await;
    // A clean shutdown finishes the removal at once.
    let operator = cluster.operate(shard, OperatorSpec::Move { from: NodeId(2), to: NodeId(4) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    wait_until("it has gone", || cluster.nodes[&2].replica(shard).is_none()).await;
    sleep(Duration::from_secs(5)).await;
    assert!(is_known(&cluster, 2));
    cluster.nodes[&2].stop().await;
    assert!(!is_known(&cluster, 2), "nothing is left for the next boot");
}

/// It would return as an empty voter under its old id, which others may still count.
#[tokio::test(start_paused = true)]
async fn old_map_does_not_recreate_destroyed_replica() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let old_copy = ClusterMap::clone(&cluster.nodes[&2].map());
    let operator = cluster.operate(shard, MOVE).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.wait_destroyed(2, shard).await;
    cluster.crash(2).await;
    cluster.saved_maps.insert(2, old_copy);
    // It cannot receive a newer map.
    cluster.network.split(&[1, 3, 4]);
    cluster.start(2).await;
    sleep(Duration::from_secs(5)).await;
    assert!(cluster.nodes[&2].replica(shard).is_none(), "it would be an empty voter");
    cluster.network.heal();
    cluster.write(shard, "k2", "w").await;
}

#[tokio::test(start_paused = true)]
async fn old_map_does_not_destroy_newer_replica() {
    let (mut cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    cluster.add_node(7).await;
    let old_copy = ClusterMap::clone(&cluster.nodes[&4].map());
    let operator = cluster.operate(shard, MOVE).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.write(shard, "k2", "w").await;
    cluster.crash(4).await;
    cluster.saved_maps.insert(4, old_copy);
    cluster.network.split(&[1, 2, 3]);
    cluster.start(4).await;
    sleep(Duration::from_secs(5)).await;
    assert!(!cluster.is_destroyed(4, shard), "its log and its vote are still there");
    cluster.network.heal();
    wait_until("it takes part again", || cluster.nodes[&4].replica(shard).is_some()).await;
    cluster.write(shard, "k3", "x").await;
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_requested_node_and_stays() {
    let (cluster, shard) = TestCluster::with_shard(3, one_shard()).await;
    cluster.write(shard, "k", "v").await;
    for to in [2, 3, 1] {
        let operator = cluster.operate(shard, OperatorSpec::Lead(NodeId(to))).await;
        cluster.wait_for_operator(operator, OperatorState::Done).await;
        wait_until("it leads", || cluster.leader_of(shard) == Some(to)).await;
        sleep(Duration::from_secs(8)).await;
        cluster.write(shard, "k", "w").await;
        assert_eq!(cluster.leader_of(shard), Some(to));
    }
    let none = ReplicaId(0);
    assert!(cluster.nodes[&1].map().replicas_of(shard).iter().all(|row| row.replica != none));
}

#[tokio::test(start_paused = true)]
async fn change_spreads_at_once_after_long_loss_of_quorum() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    for node in [1, 2, 3] {
        cluster.network.split(&[node]);
    }
    sleep(Duration::from_secs(6)).await;
    cluster.network.heal();
    let made = run_command(&cluster.nodes[&1], create("orders", 1)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let behind = cluster.nodes.iter().filter(|(_, node)| node.map().revision < made.revision);
    assert_eq!(behind.map(|(id, _)| *id).collect::<Vec<_>>(), Vec::<u64>::new());
}

/// Even if the first node it queries is down.
#[tokio::test(start_paused = true)]
async fn removed_metadata_replica_learns_so_from_any_live_node() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    cluster.add_node(7).await;
    cluster.crash(3).await;
    let operator = cluster.operate(METADATA_SHARD, OperatorSpec::Move { from: NodeId(3), to: NodeId(4) }).await;
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    cluster.crash(2).await;
    cluster.start(3).await;
    cluster.wait_destroyed(3, METADATA_SHARD).await;
    cluster.crash(3).await;
    cluster.crash(1).await;
    cluster.start(2).await;
    cluster.start(3).await;
    wait_until("node 3 knows as much", || cluster.nodes[&3].map().revision >= cluster.nodes[&4].map().revision).await;
}
