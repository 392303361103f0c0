//! Tests of the repair of unreadable rows among other faults: it loses no write, and brings back no deleted key.

use super::{
    ap_membership::carts,
    commands::{drop_keyspace, hash, run_command},
};
use crate::support::{Setup, TestCluster, context, increment, put, text_of, wait_until};
use bytes::Bytes;
use kvorum_api::{GroupId, KeyFilter, KeyspaceId, MergeRule, NodeId, ReadLevel, ShardId, Sharding, Stamp, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    ap::ApReplica,
    changes::feed::{ShardWatch, WatchSpec, WatchStart},
    metadata::{KeyspaceSpec, MetadataCommand, OperatorSpec, OperatorState, Origin},
    net::peers::MessageKind,
};
use kvorum_storage::{
    ColumnFamily, Condition, Engine as _, Journal as _, Operation, StorageError, WriteCommand,
    ap_shard::{ApRecord, ApWrite},
    engine::Batch,
    fence::{Fence, FenceLevel},
    journal::{Completion, JournalOptions, LogRecord, MemJournal},
    keys::data_key,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// Within this time, a damaged replica serves all keys again.
const REPAIR_TIME: Duration = Duration::from_secs(15);

const KEYS: [&str; 3] = ["a", "m", "z"];

/// One shard on nodes 1 to 3, in which each of `KEYS` has the value `v`.
struct Fixture {
    cluster: TestCluster,
    keyspace: KeyspaceId,
    shard: ShardId,
}

fn both_modes() -> [KeyspaceSpec; 2] {
    [hash(1), carts(3)]
}

impl Fixture {
    async fn new(spec: KeyspaceSpec) -> Self {
        let configure = |cluster: &mut TestCluster| {
            cluster.timing.gc_grace = Duration::from_secs(5);
            cluster.limits.erased_wait_max = Duration::from_secs(5);
        };
        let cluster = TestCluster::bootstrapped_with(Setup::Metadata(3), configure).await;
        let command = MetadataCommand::CreateKeyspace { name: "orders".to_owned(), spec };
        let made = run_command(&cluster.nodes[&1], command).await.expect("a new name");
        cluster.wait_for_revision(made.revision).await;
        let keyspace = made.keyspace.expect("it was made");
        let shard = cluster.nodes[&1].map().shards_of(keyspace)[0].shard;
        let is_cp = || cluster.nodes.values().all(|node| node.replica(shard).is_some());
        wait_until("the shard is held", || is_cp() || cluster.ap_holders(shard).len() == 3).await;
        for key in KEYS {
            if is_cp() {
                cluster.put_anywhere(shard, key, "v").await;
            } else {
                cluster.put_with_retry(1, shard, key, WriteAck::All).await;
            }
        }
        let fixture = Fixture { cluster, keyspace, shard };
        for id in 1..=3 {
            fixture.assert_repaired(id).await;
        }
        fixture
    }

    fn ap(&self, id: u64) -> Arc<ApReplica> {
        self.cluster.nodes[&id].replicas().ap_replica(self.shard).expect("the replica is open")
    }

    /// Destroys the rows whose keys begin with `prefix`.
    fn damage(&self, id: u64, prefix: &str) {
        let start = data_key(self.keyspace, prefix.as_bytes());
        let end = data_key(self.keyspace, format!("{prefix}~").as_bytes());
        self.cluster.machines[&id].engine.damage(ColumnFamily::Data, &start, &end);
    }

    fn is_damaged(&self, id: u64) -> bool {
        self.cluster.machines[&id].engine.is_damaged()
    }

    /// Whether a node's own replica has the key. `None` if it does not answer.
    async fn has(&self, id: u64, key: &'static str) -> Option<bool> {
        let node = &self.cluster.nodes[&id];
        let found = if let Some(replica) = node.replica(self.shard) {
            replica.get(key.into(), ReadLevel::Local, context(1_000)).await
        } else {
            let replica = node.replicas().ap_replica(self.shard)?;
            replica.get(key.into(), ReadLevel::One, context(1_000)).await
        };
        Some(text_of(found.ok()?).is_some())
    }

    async fn assert_repaired(&self, id: u64) {
        let deadline = Instant::now() + REPAIR_TIME;
        for key in KEYS {
            while self.is_damaged(id) || self.has(id, key).await != Some(true) {
                let node = &self.cluster.nodes[&id];
                assert!(Instant::now() < deadline, "node {id} does not serve {key}: {:?}", node.status().workers);
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    async fn write_ap(&self, id: u64, command: WriteCommand, ack: WriteAck) {
        self.ap(id).write(command, RequestContext { ack, ..context(5_000) }).await.expect("enough replicas answer");
    }

    /// Writes an AP key and deletes it again. Returns the first write.
    async fn put_and_delete(&self, key: &'static str) -> ApWrite {
        self.write_ap(1, put(key, "v", None), WriteAck::All).await;
        let key = Bytes::from(key);
        let entry = self.ap(1).shard().entry(&key).expect("in-memory read").expect("it was just written");
        let delete = Operation::Delete { key: key.clone(), condition: Condition::Always, return_previous: false };
        let command = WriteCommand { request: None, principal: None, operations: vec![delete] };
        self.write_ap(1, command, WriteAck::All).await;
        ApWrite { key, entry }
    }

    async fn wait_collected(&self, key: &str) {
        let is_collected = |id| matches!(self.ap(id).shard().entry(key.as_bytes()), Ok(None));
        wait_until("the tombstone is collected", || (1..=3).all(is_collected)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn power_loss_at_each_step_of_a_repair_loses_nothing() {
    for operations in 0..10 {
        for spec in both_modes() {
            let mut fixture = Fixture::new(spec).await;
            fixture.cluster.machines[&2].engine.fail_after_operations(operations);
            fixture.damage(2, "m");
            sleep(Duration::from_secs(2)).await;
            fixture.cluster.crash(2).await;
            fixture.cluster.start(2).await;
            fixture.assert_repaired(2).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_with_different_holes_are_both_repaired() {
    for spec in both_modes() {
        let fixture = Fixture::new(spec).await;
        fixture.damage(1, "a");
        fixture.damage(2, "z");
        fixture.assert_repaired(1).await;
        fixture.assert_repaired(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn row_that_all_replicas_have_lost_is_never_reported_absent() {
    for spec in both_modes() {
        let fixture = Fixture::new(spec).await;
        for id in 1..=3 {
            fixture.damage(id, "m");
        }
        sleep(REPAIR_TIME).await;
        for id in 1..=3 {
            assert!(fixture.is_damaged(id));
            assert_ne!(fixture.has(id, "m").await, Some(false));
            let other = fixture.cluster.engines[&id].get(ColumnFamily::Data, &data_key(fixture.keyspace, b"z"));
            assert!(other.unwrap().is_some());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_ap_replica_is_rebuilt_while_a_member_is_lost() {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.cluster.crash(3).await;
    fixture.damage(2, "m");
    fixture.assert_repaired(2).await;
}

/// Node 3 is lost, and only node 2 has its last write, to `key`. Node 2 then cannot read the keys from `m` on.
async fn lose_coordinator_and_damage_its_peer(key: &str) -> Fixture {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.cluster.network.cut_pair(3, 1);
    fixture.write_ap(3, put(key, "v", None), WriteAck::Quorum).await;
    fixture.cluster.crash(3).await;
    fixture.damage(2, "m");
    fixture
}

#[tokio::test(start_paused = true)]
async fn full_repair_sends_the_rows_behind_a_hole() {
    let fixture = lose_coordinator_and_damage_its_peer("z-last").await;
    wait_until("the write arrives", || fixture.ap(1).shard().entry(b"z-last").unwrap().is_some()).await;
    wait_until("node 2 is repaired", || !fixture.is_damaged(2)).await;
}

#[tokio::test(start_paused = true)]
async fn hole_that_may_hide_an_acknowledged_write_stays_and_holds_up_no_other_key() {
    let mut fixture = lose_coordinator_and_damage_its_peer("m-last").await;
    sleep(3 * REPAIR_TIME).await;
    assert_eq!(fixture.has(2, "m-last").await, None);
    for id in [1, 2] {
        assert!(!fixture.cluster.put_through(id, fixture.shard, "m", WriteAck::Quorum).await);
        fixture.write_ap(id, put("other", "v", None), WriteAck::Quorum).await;
    }
    fixture.cluster.network.heal();
    fixture.cluster.start(3).await;
    wait_until("node 2 is repaired", || !fixture.is_damaged(2)).await;
    assert_eq!(fixture.has(2, "m-last").await, Some(true));
}

#[tokio::test(start_paused = true)]
async fn refused_write_does_not_keep_a_damaged_replica_from_opening() {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.cluster.network.cut_pair(3, 1);
    fixture.write_ap(3, put("m-last", "v", None), WriteAck::Quorum).await;
    fixture.cluster.crash(3).await;
    fixture.cluster.engines[&2].flush().unwrap();
    fixture.damage(2, "m");
    assert!(!fixture.cluster.put_through(1, fixture.shard, "m", WriteAck::Quorum).await);
    fixture.cluster.crash(2).await;
    fixture.cluster.start(2).await;
    fixture.cluster.put_with_retry(2, fixture.shard, "other", WriteAck::Quorum).await;
    assert!(fixture.is_damaged(2));
}

/// Node 2 has a later state of the counter, without the increment that only nodes 1 and 3 have.
#[tokio::test(start_paused = true)]
async fn rebuild_does_not_take_a_later_counter_for_an_acknowledged_increment() {
    let spec = KeyspaceSpec { merge: Some(MergeRule::Counter), ..carts(3) };
    let (mut cluster, shard) = TestCluster::with_shard(3, spec).await;
    wait_until("the shard is held", || cluster.ap_holders(shard).len() == 3).await;
    sleep(Duration::from_secs(5)).await;
    cluster.network.cut(&[2]);
    for (id, ack) in [(1, WriteAck::Quorum), (2, WriteAck::One)] {
        let replica = cluster.ap_replica(id, shard).unwrap();
        replica.write(increment("m", None), RequestContext { ack, ..context(5_000) }).await.unwrap();
        sleep(Duration::from_secs(3)).await;
    }
    cluster.crash(3).await;
    let keyspace = cluster.nodes[&1].map().shards[&shard].keyspace;
    cluster.machines[&1].engine.damage(ColumnFamily::Data, &data_key(keyspace, b"m"), &data_key(keyspace, b"m~"));
    cluster.network.heal();
    sleep(REPAIR_TIME).await;
    assert!(cluster.machines[&1].engine.is_damaged(), "only node 3 can supply the first increment");
    cluster.start(3).await;
    wait_until("node 1 is repaired", || !cluster.machines[&1].engine.is_damaged()).await;
    let entry = cluster.ap_replica(1, shard).unwrap().shard().entry(b"m").unwrap().unwrap();
    assert_eq!(entry.crdt().unwrap().visible_values(MergeRule::Counter), [Bytes::from("2")]);
}

/// Node 2 gets the newer version only with its rebuild, and its write asks only node 3, which lacks it.
#[tokio::test(start_paused = true)]
async fn write_wins_over_a_restored_row_that_is_ahead_of_the_clock() {
    let fixture = Fixture::new(carts(3)).await;
    let network = &fixture.cluster.network;
    network.lose_requests(MessageKind::Digest, u32::MAX);
    let mut entry = fixture.ap(1).shard().entry(b"m").unwrap().unwrap();
    entry.version.stamp = Stamp::from_ms(entry.version.stamp.ms() + 3_600_000);
    entry.number += 100;
    let ahead = entry.version;
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Data, data_key(fixture.keyspace, b"m"), entry.encode());
    fixture.cluster.engines[&1].write(&batch).unwrap();
    fixture.damage(2, "m");
    fixture.assert_repaired(2).await;
    assert_eq!(fixture.ap(2).shard().entry(b"m").unwrap().unwrap().version, ahead);
    network.cut_pair(2, 1);
    fixture.write_ap(2, put("m", "later", None), WriteAck::Quorum).await;
    assert!(fixture.ap(2).shard().entry(b"m").unwrap().unwrap().version > ahead);
}

#[tokio::test(start_paused = true)]
async fn late_rows_do_not_undo_a_newer_ap_write() {
    let fixture = Fixture::new(carts(3)).await;
    let network = &fixture.cluster.network;
    network.delay_replies(MessageKind::FetchRows, Duration::from_secs(2));
    fixture.damage(2, "m");
    wait_until("the peers are asked", || network.arrived(MessageKind::FetchRows) >= 2).await;
    fixture.write_ap(1, put("m", "newer", None), WriteAck::All).await;
    fixture.assert_repaired(2).await;
    assert_eq!(fixture.ap(2).shard().entry(b"m").unwrap().unwrap().value.as_deref(), Some(&b"newer"[..]));
}

/// The peers' GC watermark is above the writes that node 2 has only in its log.
#[tokio::test(start_paused = true)]
async fn repair_before_log_replay_keeps_old_writes_outside_the_hole() {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.put_and_delete("m-deleted").await;
    fixture.wait_collected("m-deleted").await;
    fixture.cluster.crash(2).await;
    assert_eq!(fixture.cluster.rows_on_disk(2, fixture.keyspace), 0, "the test needs unflushed rows");
    fixture.damage(2, "m");
    fixture.cluster.start(2).await;
    fixture.assert_repaired(2).await;
    assert_eq!(fixture.has(2, "m-deleted").await, Some(false));
}

/// The tombstone is flushed and then destroyed, and the log has a late copy of the write that it deleted.
#[tokio::test(start_paused = true)]
async fn repair_before_log_replay_brings_back_no_deleted_key() {
    let mut fixture = Fixture::new(carts(3)).await;
    let late = ApRecord { writes: vec![fixture.put_and_delete("m-deleted").await], ..ApRecord::default() };
    fixture.cluster.engines[&2].flush().unwrap();
    fixture.cluster.crash(2).await;
    let journal = MemJournal::open(fixture.cluster.machines[&2].journal.clone(), JournalOptions::small()).unwrap();
    let group = GroupId::from(fixture.shard);
    let (_, last) = journal.group(group).entries.unwrap();
    let record = LogRecord { index: last + 1, term: 0, payload: late.encode() };
    let (done, synced) = tokio::sync::oneshot::channel();
    let signal = Completion::Signal(Box::new(move |result| drop(done.send(result))));
    journal.append(group, vec![record], signal).unwrap();
    synced.await.unwrap().unwrap();
    fixture.cluster.machines[&2].lose_power();
    fixture.cluster.start(2).await;
    fixture.wait_collected("m-deleted").await;

    fixture.cluster.crash(2).await;
    fixture.damage(2, "m");
    fixture.cluster.start(2).await;
    sleep(REPAIR_TIME).await;
    assert_ne!(fixture.has(2, "m-deleted").await, Some(true));
    assert_eq!(fixture.has(1, "m-deleted").await, Some(false));
}

#[tokio::test(start_paused = true)]
async fn ap_replica_that_is_repaired_while_it_joins_gets_all_old_rows() {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.put_and_delete("deleted").await;
    fixture.wait_collected("deleted").await;
    fixture.cluster.add_node(7).await;
    let cluster = &fixture.cluster;
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    let spec = OperatorSpec::Move { from: NodeId(2), to: NodeId(4) };
    let operator = cluster.start_operator(fixture.shard, spec, Origin::User).await;
    wait_until("the new replica is open", || cluster.ap_holders(fixture.shard).contains(&4)).await;
    fixture.damage(4, "m");
    wait_until("it is repaired", || !fixture.is_damaged(4)).await;
    cluster.network.lose_requests(MessageKind::Digest, 0);
    cluster.wait_for_operator(operator, OperatorState::Done).await;
    fixture.assert_repaired(4).await;
}

#[tokio::test(start_paused = true)]
async fn unreadable_hinted_row_does_not_hold_back_other_unsent_writes() {
    let fixture = Fixture::new(carts(3)).await;
    fixture.cluster.network.cut(&[2]);
    for key in ["a-unsent", "m-unsent", "z-unsent"] {
        fixture.write_ap(2, put(key, "v", None), WriteAck::One).await;
    }
    let has_hints = || fixture.ap(2).shard().state().hints.values().all(|peer| peer.keys == 3);
    wait_until("the writes have hints", has_hints).await;
    fixture.damage(2, "m");
    fixture.cluster.network.heal();
    for key in [b"a-unsent", b"z-unsent"] {
        wait_until("the write arrives", || fixture.ap(1).shard().entry(key).unwrap().is_some()).await;
    }
    sleep(REPAIR_TIME).await;
    assert!(matches!(fixture.ap(2).shard().entry(b"m-unsent"), Err(StorageError::Damaged(_))));
}

#[tokio::test(start_paused = true)]
async fn unreadable_hinted_row_that_peers_have_overwritten_does_not_block_the_repair() {
    let fixture = Fixture::new(carts(3)).await;
    fixture.cluster.network.cut(&[2]);
    for key in ["a-unsent", "a-unsent", "m"] {
        fixture.write_ap(2, put(key, "v", None), WriteAck::One).await;
    }
    let has_hints = || fixture.ap(2).shard().state().hints.values().all(|peer| peer.keys == 2);
    wait_until("the writes have hints", has_hints).await;
    sleep(Duration::from_secs(1)).await;
    fixture.write_ap(1, put("m", "newer", None), WriteAck::Quorum).await;
    fixture.damage(2, "m");
    fixture.cluster.network.heal();
    fixture.assert_repaired(2).await;
    for id in 1..=3 {
        wait_until("the write arrives", || fixture.ap(id).shard().entry(b"a-unsent").unwrap().is_some()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn damage_among_the_leftovers_of_a_dropped_keyspace_is_given_up() {
    let mut fixture = Fixture::new(hash(1)).await;
    let group = GroupId::from(fixture.shard);
    run_command(&fixture.cluster.nodes[&1], drop_keyspace("orders")).await.unwrap();
    wait_until("the replica is dropped", || fixture.cluster.nodes[&2].replica(fixture.shard).is_none()).await;
    sleep(Duration::from_millis(100)).await;
    assert!(fixture.cluster.journals[&2].groups().contains(&group));
    fixture.cluster.crash(2).await;
    fixture.damage(2, "");
    fixture.cluster.start(2).await;
    let is_clean = || !fixture.is_damaged(2) && !fixture.cluster.journals[&2].groups().contains(&group);
    wait_until("the leftovers are erased", is_clean).await;
}

/// Node 4 has acknowledged all writes of node 2, but a repair asks only members for rows.
#[tokio::test(start_paused = true)]
async fn write_that_only_a_joining_replica_has_survives_the_repair() {
    let mut fixture = Fixture::new(carts(3)).await;
    fixture.cluster.add_node(7).await;
    let network = &fixture.cluster.network;
    network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    let spec = OperatorSpec::Move { from: NodeId(3), to: NodeId(4) };
    fixture.cluster.start_operator(fixture.shard, spec, Origin::User).await;
    let peers = || fixture.ap(2).shard().state().hints.into_values();
    wait_until("node 4 has the old rows", || peers().filter(|peer| !peer.needs_full_repair).count() == 3).await;
    network.cut_pair(2, 1);
    network.cut_pair(2, 3);
    fixture.write_ap(2, put("m-unsent", "v", None), WriteAck::One).await;
    wait_until("node 4 has the write", || fixture.ap(4).shard().entry(b"m-unsent").unwrap().is_some()).await;
    wait_until("the members have hints", || peers().filter(|peer| peer.keys == 1).count() == 2).await;
    fixture.damage(2, "m");
    network.heal();
    sleep(REPAIR_TIME).await;
    network.lose_requests(MessageKind::EnterJoint, 0);
    for id in [1, 2] {
        wait_until("the write arrives", || matches!(fixture.ap(id).shard().entry(b"m-unsent"), Ok(Some(_)))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rebuild_on_a_full_disk_stays_within_the_reserve() {
    let fixture = Fixture::new(hash(1)).await;
    let value = "v".repeat(32 << 10);
    for number in 0..40 {
        fixture.cluster.put_anywhere(fixture.shard, &format!("large{number}"), &value).await;
    }
    sleep(Duration::from_secs(1)).await;
    let node = &fixture.cluster.nodes[&2];
    node.set_disk_reserve(1 << 20);
    node.set_disk_full(Some("a test fills it".to_owned()));
    fixture.damage(2, "m");
    sleep(Duration::from_secs(5)).await;
    let row = fixture.cluster.engines[&2].get(ColumnFamily::Data, &data_key(fixture.keyspace, b"m"));
    assert!(matches!(row, Err(StorageError::Damaged(_))));
    node.set_disk_full(None);
    wait_until("the engine is salvaged", || !fixture.is_damaged(2)).await;
    fixture.assert_repaired(2).await;
}

#[tokio::test(start_paused = true)]
async fn readable_row_that_peers_acknowledged_and_lost_is_not_given_up() {
    let mut fixture = Fixture::new(KeyspaceSpec { interval_ms: Some(1_000), ..carts(3) }).await;
    sleep(Duration::from_secs(2)).await;
    fixture.cluster.network.lose_requests(MessageKind::UncleanRestart, u32::MAX);
    for id in [1, 3] {
        fixture.cluster.machines[&id].journal.stall(true);
    }
    fixture.write_ap(2, put("m-last", "v", None), WriteAck::All).await;
    for id in [1, 3] {
        fixture.cluster.crash(id).await;
    }
    // The row is in a newer file than the bad block.
    let engine = fixture.cluster.engines[&2].clone();
    let key = data_key(fixture.keyspace, b"m-last");
    wait_until("the write is merged", || engine.get(ColumnFamily::Data, &key).unwrap().is_some()).await;
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Data, key.clone(), engine.get(ColumnFamily::Data, &key).unwrap().unwrap());
    fixture.damage(2, "m");
    engine.write(&batch).unwrap();
    for id in [1, 3] {
        fixture.cluster.start(id).await;
    }
    sleep(REPAIR_TIME).await;
    assert!(fixture.cluster.network.arrived(MessageKind::FetchRows) >= 2);
    assert!(engine.get(ColumnFamily::Data, &key).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn rebuild_from_a_lagging_member_does_not_reopen_a_closed_replica() {
    let mut fixture = Fixture::new(hash(1)).await;
    fixture.cluster.network.cut(&[3]);
    let closed = Fence::new(1, FenceLevel::Closed);
    fixture.cluster.nodes[&1].transactions().fence(fixture.shard, closed, Stamp::default(), REPAIR_TIME).await.unwrap();
    let shard = fixture.cluster.replica(2, fixture.shard).shard().clone();
    wait_until("the fence is applied", || shard.fence() == closed).await;
    fixture.cluster.crash(1).await;
    fixture.cluster.network.lose_requests(MessageKind::Append, u32::MAX);
    fixture.cluster.network.heal();
    fixture.damage(2, "m");
    wait_until("a snapshot is requested", || fixture.cluster.network.arrived(MessageKind::FetchRows) > 0).await;
    let until = Instant::now() + REPAIR_TIME;
    while Instant::now() < until {
        assert_eq!(fixture.has(2, "a").await, None);
        sleep(Duration::from_millis(50)).await;
    }

    fixture.cluster.network.lose_requests(MessageKind::Append, 0);
    fixture.cluster.start(1).await;
    wait_until("it is repaired", || !fixture.is_damaged(2)).await;
    assert_eq!(shard.fence(), closed);
}

/// A read that has proved its level may still be waiting, such as for an intent, when the rebuild ends.
#[tokio::test(start_paused = true)]
async fn rebuild_from_a_lagging_member_never_shows_its_older_rows() {
    let mut fixture = Fixture::new(hash(1)).await;
    fixture.cluster.network.cut(&[3]);
    fixture.cluster.put_anywhere(fixture.shard, "a", "new").await;
    let shard = fixture.cluster.replica(2, fixture.shard).shard().clone();
    let read = || shard.get(b"a").map(|found| found.entry.and_then(|entry| entry.value).expect("it is never deleted"));
    wait_until("the write is applied", || read().is_ok_and(|value| value == "new")).await;
    fixture.cluster.crash(1).await;
    fixture.cluster.network.lose_requests(MessageKind::Append, u32::MAX);
    fixture.cluster.network.heal();
    let mut applied = shard.watch_applied();
    let before = *applied.borrow();
    fixture.damage(2, "m");

    // A task, because the test's own future is not polled between the install and the replay.
    let reader = shard.clone();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        applied.wait_for(|position| *position < before).await.map(drop).expect("the shard stays open");
        reader.get(b"a")
    });
    let found = timeout(REPAIR_TIME, tasks.join_next()).await.expect("the replica goes back").unwrap().unwrap();
    assert!(matches!(found, Err(StorageError::Installing)), "{found:?}");
    wait_until("the log is replayed", || read().is_ok()).await;
    assert_eq!(read().unwrap(), "new");
}

/// A watch may have passed the barrier of a progress mark, and be waiting for its client, when the rebuild ends.
#[tokio::test(start_paused = true)]
async fn rebuild_from_a_lagging_member_takes_no_watch_back() {
    let mut fixture = Fixture::new(hash(1)).await;
    let replica = fixture.cluster.replica(2, fixture.shard);
    let spec = WatchSpec { filter: KeyFilter::new(Bytes::new(), true), sharding: Sharding::Range, wants_values: true };
    let mut watch = ShardWatch::open(replica.subscribe().await.unwrap(), spec, WatchStart::Now).await.unwrap();
    let feed = replica.subscribe().await.unwrap();
    fixture.cluster.network.cut(&[3]);
    fixture.cluster.put_anywhere(fixture.shard, "a", "new").await;
    wait_until("the write is applied", || watch.is_ready()).await;
    fixture.cluster.crash(1).await;
    fixture.cluster.network.lose_requests(MessageKind::Append, u32::MAX);
    fixture.cluster.network.heal();
    let head = feed.head();
    let mut applied = replica.shard().watch_applied();
    let before = *applied.borrow();
    fixture.damage(2, "m");

    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        applied.wait_for(|position| *position < before).await.map(drop).expect("the shard stays open");
        watch.mark(7);
        let update = watch.next().await.unwrap();
        assert_eq!((update.events.len(), update.mark), (1, Some(7)));
        assert_eq!(feed.head(), head);
        assert!(replica.has_locks(), "a watch in version order must not rely on the older lock table");
    });
    timeout(REPAIR_TIME, tasks.join_next()).await.expect("the replica goes back").unwrap().unwrap();
}
