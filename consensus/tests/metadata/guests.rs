//! Replicas of leaderless shards that come and go: what was acknowledged stays, and who went leaves nothing behind.

use crate::{
    metadata::house::{House, change, hash},
    support::{context, put, wait_until},
};
use bytes::Bytes;
use kvorum_api::{Mode, NodeId, OperatorId, ReadLevel, ShardId, Stamp, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    ap::LeaderlessReplica,
    metadata::{ClusterMap, KeyspaceWish, MetadataCommand, OperatorState, OperatorWish, Origin},
    peers::MessageKind,
};
use kvorum_storage::{Condition, Operation, WriteCommand};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const MOVE: OperatorWish = OperatorWish::Move { from: NodeId(2), to: NodeId(4) };

fn carts(replicas: u32) -> KeyspaceWish {
    KeyspaceWish { mode: Some(Mode::Ap), replicas: Some(replicas), ..hash(1) }
}

impl House {
    /// A shard on nodes 1 to `replicas`, and node 4, which holds none of it.
    async fn with_guests(replicas: u32) -> (House, ShardId) {
        House::with_guests_of(carts(replicas)).await
    }

    async fn with_guests_of(wish: KeyspaceWish) -> (House, ShardId) {
        let replicas = wish.replicas.unwrap_or(3);
        let (mut house, shard) = House::with_shard(3, wish).await;
        assert_eq!(house.add(7).await, 4);
        wait_until("the shard is held", || house.guests(shard).len() == replicas as usize).await;
        (house, shard)
    }

    fn guest(&self, id: u64, shard: ShardId) -> Option<Arc<LeaderlessReplica>> {
        self.nodes.get(&id)?.groups().leaderless(shard)
    }

    /// Who holds a replica of it.
    fn guests(&self, shard: ShardId) -> BTreeSet<u64> {
        self.nodes.keys().copied().filter(|id| self.guest(*id, shard).is_some()).collect()
    }

    async fn put_through(&self, id: u64, shard: ShardId, key: &str, ack: WriteAck) -> bool {
        let Some(replica) = self.guest(id, shard) else { return false };
        replica.write(put(key, "v", None), RequestContext { ack, ..context(5_000) }).await.is_ok()
    }

    async fn has(&self, id: u64, shard: ShardId, key: &str, level: ReadLevel) -> bool {
        let Some(replica) = self.guest(id, shard) else { return false };
        let found = replica.get(Bytes::copy_from_slice(key.as_bytes()), level, context(5_000)).await;
        found.is_ok_and(|found| found.entry.is_some())
    }

    /// As soon as it may: a newcomer hears of the end of a move a moment later.
    async fn insist(&self, id: u64, shard: ShardId, key: &str, ack: WriteAck) {
        for _ in 0..200 {
            if self.put_through(id, shard, key, ack).await {
                return;
            }
            sleep(Duration::from_millis(25)).await;
        }
        panic!("node {id} does not take {key}");
    }

    /// Whether everybody who holds a replica covers the same and holds the same.
    fn is_together(&self, shard: ShardId) -> bool {
        let held = self.guests(shard).into_iter().filter_map(|id| self.guest(id, shard));
        let mut seen = held.map(|replica| {
            let rows =
                replica.shard().versions(&kvorum_api::PlacementRange::all(), usize::MAX).expect("memory answers");
            (replica.shard().vector(), rows)
        });
        let first = seen.next();
        seen.all(|other| Some(other) == first)
    }

    async fn begin(&self, shard: ShardId, wish: OperatorWish, origin: Origin) -> OperatorId {
        let cause = "a test asks for it".to_owned();
        let command = MetadataCommand::Operate { shard, wish, origin, cause };
        let asked = self.nodes.values().next().expect("a node runs");
        change(asked, command).await.expect("it can be done").operator.expect("it is about one")
    }

    /// Writes through whoever takes it until the operator has ended; gives the keys that were acknowledged.
    async fn write_until_over(&self, shard: ShardId, operator: OperatorId, acks: &[WriteAck]) -> Vec<String> {
        let mut acknowledged = Vec::new();
        for number in 0..20_000 {
            let (id, key) = (1 + number % 4, format!("during{number:05}"));
            let ack = acks[number as usize % acks.len()];
            if self.nodes.contains_key(&id) && self.put_through(id, shard, &key, ack).await {
                acknowledged.push(key);
            }
            if matches!(self.state_of(operator), OperatorState::Done | OperatorState::Cancelled) {
                return acknowledged;
            }
            sleep(Duration::from_millis(5)).await;
        }
        let waits: Vec<_> = self.nodes.iter().map(|(id, node)| (id, node.waits_for(shard))).collect();
        panic!("the operator does not end: {waits:?}");
    }
}

/// Rule M1, while everybody writes at every level.
#[tokio::test(start_paused = true)]
async fn a_replica_moves_and_nothing_acknowledged_is_lost() {
    let (house, shard) = House::with_guests(3).await;
    for number in 0..1_000 {
        assert!(house.put_through(1 + number % 3, shard, &format!("before{number:04}"), WriteAck::One).await);
    }
    let epoch = house.nodes[&1].map().shards[&shard].epoch;
    let operator = house.begin(shard, MOVE, Origin::User).await;
    let during = house.write_until_over(shard, operator, &[WriteAck::One, WriteAck::Quorum]).await;
    assert!(during.len() > 20, "{}", during.len());
    house.until_forgotten(2, shard).await;
    wait_until("the others hold it", || house.guests(shard) == BTreeSet::from([1, 3, 4])).await;
    assert_eq!(house.nodes[&1].map().shards[&shard].epoch, epoch + 2);
    wait_until("they are together", || house.is_together(shard)).await;
    for key in during.iter().map(String::as_str).chain(["before0000", "before0500", "before0999"]) {
        for id in [1, 3, 4] {
            assert!(house.has(id, shard, key, ReadLevel::One).await, "{key} on node {id}");
        }
    }
    house.insist(4, shard, "after", WriteAck::All).await;
}

/// There is nothing to tell, and nobody waits for it.
#[tokio::test(start_paused = true)]
async fn an_empty_shard_moves_at_once() {
    let (house, shard) = House::with_guests(3).await;
    let began = Instant::now();
    let operator = house.begin(shard, MOVE, Origin::User).await;
    house.until(operator, OperatorState::Done).await;
    assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
}

/// Nobody waits for a newcomer that has nothing yet.
#[tokio::test(start_paused = true)]
async fn a_shard_serves_at_every_level_while_its_only_replica_moves() {
    let (house, shard) = House::with_guests(1).await;
    let from = *house.guests(shard).first().expect("somebody holds it");
    for number in 0..300 {
        assert!(house.put_through(from, shard, &format!("k{number:04}"), WriteAck::All).await);
    }
    // The copying never ends.
    house.wire.lose_requests(MessageKind::Digest, u32::MAX);
    let wish = OperatorWish::Move { from: NodeId(from), to: NodeId(4) };
    let operator = house.begin(shard, wish, Origin::User).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(house.state_of(operator), OperatorState::Running);
    assert!(house.put_through(from, shard, "during", WriteAck::Quorum).await);
    assert!(house.has(from, shard, "during", ReadLevel::Quorum).await);
    assert!(!house.has(4, shard, "k0000", ReadLevel::One).await, "it answers for nobody yet");
    house.wire.lose_requests(MessageKind::Digest, 0);
    house.until(operator, OperatorState::Done).await;
    house.until_forgotten(from, shard).await;
    house.insist(4, shard, "after", WriteAck::Quorum).await;
    for key in ["k0000", "k0299", "during"] {
        assert!(house.has(4, shard, key, ReadLevel::Quorum).await, "{key}");
    }
}

/// Rule F6: who comes may be given what was deleted, by one who has not heard of that yet.
#[tokio::test(start_paused = true)]
async fn nothing_is_forgotten_while_a_replica_comes() {
    let trail = Duration::from_secs(20);
    let (mut house, shard) = House::with_guests(3).await;
    house.timing.floor_trail = trail;
    for id in 1..=4 {
        house.crash(id).await;
        house.start(id).await;
    }
    wait_until("all hold it again", || house.guests(shard).len() == 3).await;
    house.insist(1, shard, "k", WriteAck::All).await;
    let is_heard = |id: u64| !house.nodes[&id].liveness().is_lost(NodeId(4));
    wait_until("the newcomer's node is heard", || (1..=3).all(is_heard)).await;
    house.wire.lose_requests(MessageKind::Digest, u32::MAX);
    let operator = house.begin(shard, MOVE, Origin::User).await;
    let first = house.guest(1, shard).expect("it stays");
    let key = Bytes::from_static(b"k");
    let operation = Operation::Delete { key: key.clone(), condition: Condition::Always, return_previous: false };
    let command = WriteCommand { request: None, operations: vec![operation] };
    first.write(command, RequestContext { ack: WriteAck::Quorum, ..context(5_000) }).await.expect("it is taken");
    sleep(3 * trail).await;
    assert_eq!(first.shard().marks().gc_watermark, Stamp(0), "a replica comes");
    house.wire.lose_requests(MessageKind::Digest, 0);
    house.until(operator, OperatorState::Done).await;
    let is_forgotten =
        |id| house.guest(id, shard).is_some_and(|held| held.shard().entry(&key).expect("memory answers").is_none());
    wait_until("it is forgotten", || [1, 3, 4].into_iter().all(is_forgotten)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_lost_for_good_is_replaced() {
    let (mut house, shard) = House::with_guests(3).await;
    for number in 0..100 {
        assert!(house.put_through(2, shard, &format!("k{number:04}"), WriteAck::Quorum).await);
    }
    house.stop(2).await;
    wait_until("the loss is seen", || house.nodes.values().all(|node| node.liveness().is_lost(NodeId(2)))).await;
    let operator = house.begin(shard, MOVE, Origin::Repair).await;
    let during = house.write_until_over(shard, operator, &[WriteAck::Quorum]).await;
    wait_until("they are together", || house.guests(shard).len() == 3 && house.is_together(shard)).await;
    for key in during.iter().map(String::as_str).chain(["k0000", "k0099"]) {
        assert!(house.has(4, shard, key, ReadLevel::One).await, "{key}");
    }
    // It comes back, and finds that it is none any more.
    let keyspace = house.nodes[&1].map().shards[&shard].keyspace;
    assert!(house.rows_on_disk(2, keyspace) > 0);
    // With a map that never placed it there: what it left is nobody's.
    let newest = house.nodes[&1].map();
    house.kept.insert(2, ClusterMap::clone(&newest));
    house.start(2).await;
    house.until_forgotten(2, shard).await;
    assert_eq!(house.rows_on_disk(2, keyspace), 0, "nothing of it stays");
}

/// Rule W1 asks for everybody: one that is lost for good is not waited for, or it could never be replaced.
#[tokio::test(start_paused = true)]
async fn a_lost_node_is_replaced_beside_one_that_has_lost_its_memory() {
    let wish = KeyspaceWish { interval_ms: Some(10), ..carts(3) };
    let (mut house, shard) = House::with_guests_of(wish).await;
    for number in 0..100 {
        assert!(house.put_through(1 + number % 3, shard, &format!("k{number:04}"), WriteAck::Quorum).await);
    }
    sleep(Duration::from_secs(1)).await;
    house.crash(2).await;
    house.crash(3).await;
    house.start(3).await;
    wait_until("the loss is seen", || house.nodes.values().all(|node| node.liveness().is_lost(NodeId(2)))).await;
    sleep(Duration::from_secs(5)).await;
    assert!(!house.put_through(1, shard, "early", WriteAck::Quorum).await, "node 2 may have what node 3 has lost");
    let operator = house.begin(shard, MOVE, Origin::Repair).await;
    house.until(operator, OperatorState::Done).await;
    house.insist(4, shard, "after", WriteAck::All).await;
    for key in ["k0000", "k0099", "after"] {
        assert!(house.has(3, shard, key, ReadLevel::Quorum).await, "{key}");
    }
    wait_until("they are together", || house.is_together(shard)).await;
}

#[tokio::test(start_paused = true)]
async fn a_move_that_is_cancelled_leaves_everything_as_it_was() {
    let (house, shard) = House::with_guests(3).await;
    assert!(house.put_through(1, shard, "k", WriteAck::All).await);
    house.wire.lose_requests(MessageKind::Turn, u32::MAX);
    let operator = house.begin(shard, MOVE, Origin::User).await;
    wait_until("the newcomer is there", || house.guests(shard).len() == 4).await;
    let asked = house.nodes.values().next().expect("a node runs");
    change(asked, MetadataCommand::CancelOperator { operator }).await.expect("it runs");
    let during = house.write_until_over(shard, operator, &[WriteAck::One]).await;
    assert_eq!(house.state_of(operator), OperatorState::Cancelled);
    house.until_forgotten(4, shard).await;
    wait_until("they are together", || house.guests(shard) == BTreeSet::from([1, 2, 3]) && house.is_together(shard))
        .await;
    for key in during.iter().map(String::as_str).chain(["k"]) {
        assert!(house.has(2, shard, key, ReadLevel::One).await, "{key}");
    }
}

/// A shard that comes back to a node in the same life: its dots and versions go on.
#[tokio::test(start_paused = true)]
async fn a_shard_that_comes_back_is_not_taken_for_the_former_one() {
    let (house, shard) = House::with_guests(3).await;
    for (wish, gone) in [(MOVE, 2), (OperatorWish::Move { from: NodeId(4), to: NodeId(2) }, 4)] {
        house.insist(gone, shard, &format!("by{gone}"), WriteAck::One).await;
        let operator = house.begin(shard, wish, Origin::User).await;
        house.until(operator, OperatorState::Done).await;
        house.until_forgotten(gone, shard).await;
    }
    wait_until("they are together", || house.guests(shard) == BTreeSet::from([1, 2, 3]) && house.is_together(shard))
        .await;
    house.insist(2, shard, "again", WriteAck::All).await;
    for key in ["by2", "by4", "again"] {
        assert!(house.has(3, shard, key, ReadLevel::One).await, "{key}");
    }
    wait_until("they are together", || house.is_together(shard)).await;
}

/// Power fails at one write after the other, on who comes, who goes and who stays.
#[tokio::test(start_paused = true)]
async fn a_move_that_is_interrupted_anywhere_goes_on() {
    for victim in [1, 2, 4] {
        for writes in [1, 2, 4, 7, 11, 16, 24, 40] {
            let (mut house, shard) = House::with_guests(3).await;
            for number in 0..40 {
                assert!(house.put_through(1 + number % 3, shard, &format!("k{number:02}"), WriteAck::Quorum).await);
            }
            let operator = house.begin(shard, MOVE, Origin::User).await;
            house.fail_after_writes(victim, writes);
            for _ in 0..200 {
                if house.is_out_of_power(victim) || house.state_of(operator) == OperatorState::Done {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            house.crash(victim).await;
            sleep(Duration::from_secs(2)).await;
            house.start(victim).await;
            house.until(operator, OperatorState::Done).await;
            let is_moved = || house.guests(shard) == BTreeSet::from([1, 3, 4]) && house.is_together(shard);
            wait_until("they are together", is_moved).await;
            for number in 0..40 {
                let key = format!("k{number:02}");
                assert!(house.has(4, shard, &key, ReadLevel::One).await, "{key}, {victim} after {writes}");
            }
        }
    }
}
