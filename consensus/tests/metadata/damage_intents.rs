//! Tests of reads that wait for an intent while their replica is rebuilt from a snapshot from before that intent.

use super::transactions::{Keyspace, with_keyspaces, write};
use crate::support::{TestCluster, context, wait_until};
use bytes::Bytes;
use kvorum_api::{ReadAt, ReadLevel, Sharding};
use kvorum_consensus::{Replicator as _, net::peers::MessageKind, txn::Request};
use kvorum_storage::{ColumnFamily, keys::data_key};
use std::{fmt::Debug, time::Duration};
use tokio::{task::JoinSet, time::sleep};

/// Longer than a rebuild takes.
const TIMEOUT_MS: u64 = 30_000;
const TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS);

/// A transaction has committed in its primary. Two replicas of `participant` have its intent, and do not learn of the
/// commit. The third replica is cut off, and has no intent.
struct Unresolved {
    cluster: TestCluster,
    participant: Keyspace,
    leader: u64,
    follower: u64,
}

fn key() -> Bytes {
    Sharding::Hash.placement_key(&Bytes::from_static(b"key"))
}

impl Unresolved {
    async fn new() -> Self {
        let (cluster, [participant, primary]) = with_keyspaces().await;
        wait_until("two leaders", || cluster.leader(participant.shard) != cluster.leader(primary.shard)).await;
        let leader = cluster.wait_for_leader(participant.shard).await;
        let follower = cluster.wait_for_leader(primary.shard).await;
        // It starts the history, which a read in the past needs.
        let snapshots = cluster.nodes[&leader].snapshots();
        snapshots.resolve(&ReadAt::NewSnapshot, &[participant.id], TIMEOUT).await.expect("it opens");
        wait_until("equal replicas", || cluster.is_converged(participant.shard)).await;
        let lagging = (1..=3).find(|node| ![leader, follower].contains(node)).expect("there are three nodes");
        cluster.network.cut(&[lagging]);

        cluster.network.lose_replies(MessageKind::Transaction, u32::MAX);
        let actions = vec![(participant.id, write("key")), (primary.id, write("key"))];
        let request = Request { actions, ..Request::default() };
        let commit = cluster.nodes[&leader].transactions().transact(request, TIMEOUT);
        let shard = cluster.replica(follower, primary.shard).shard().clone();
        let has_committed = || shard.get(&key()).is_ok_and(|found| found.entry.is_some());
        tokio::select! {
            biased;
            () = wait_until("the commit", has_committed) => {}
            result = commit => panic!("the coordinator got a reply: {result:?}"),
        }
        cluster.network.lose_requests(MessageKind::Transaction, u32::MAX);
        wait_until("the intent", || cluster.replica(follower, participant.shard).has_locks()).await;
        Unresolved { cluster, participant, leader, follower }
    }

    /// Starts `read`, rebuilds the replica on `node` from the lagging one, and checks that the read does not succeed.
    async fn assert_fails_through_rebuild<T: Debug + Send + 'static, E: Debug + Send + 'static>(
        mut self,
        node: u64,
        read: impl Future<Output = Result<T, E>> + Send + 'static,
    ) {
        let mut reads = JoinSet::new();
        reads.spawn(read);
        sleep(Duration::from_millis(100)).await;
        let early = reads.try_join_next();
        assert!(early.is_none(), "it does not wait for the intent: {early:?}");

        let shard = self.cluster.replica(node, self.participant.shard).shard().clone();
        let installs = shard.install_count();
        self.cluster.crash(if node == self.leader { self.follower } else { self.leader }).await;
        self.cluster.network.lose_requests(MessageKind::Append, u32::MAX);
        self.cluster.network.heal();
        let start = data_key(self.participant.id, &[]);
        let end = data_key(self.participant.id, &[0xff; 16]);
        self.cluster.machines[&node].engine.damage(ColumnFamily::Data, &start, &end);
        wait_until("the rebuild", || shard.install_count() != installs).await;

        let result = reads.join_next().await.expect("it was started").expect("it does not panic");
        assert!(result.is_err(), "it misses a committed write: {result:?}");
        wait_until("the replay of the intent", || !shard.pending_transactions().is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_does_not_take_a_rebuild_for_the_end_of_an_intent() {
    for is_at_leader in [true, false] {
        let fixture = Unresolved::new().await;
        let node = if is_at_leader { fixture.leader } else { fixture.follower };
        let replica = fixture.cluster.replica(node, fixture.participant.shard);
        let barrier = async move { replica.read_barrier(ReadLevel::Linearizable, context(TIMEOUT_MS)).await };
        fixture.assert_fails_through_rebuild(node, barrier).await;
    }
}

#[tokio::test(start_paused = true)]
async fn get_does_not_take_a_rebuild_for_the_end_of_an_intent() {
    let fixture = Unresolved::new().await;
    let node = fixture.leader;
    let replica = fixture.cluster.replica(node, fixture.participant.shard);
    let get = async move { replica.get(key(), ReadLevel::Linearizable, context(TIMEOUT_MS)).await };
    fixture.assert_fails_through_rebuild(node, get).await;
}

#[tokio::test(start_paused = true)]
async fn new_snapshot_does_not_take_a_rebuild_for_the_end_of_an_intent() {
    let fixture = Unresolved::new().await;
    let node = fixture.leader;
    let snapshots = fixture.cluster.nodes[&node].snapshots().clone();
    let keyspaces = [fixture.participant.id];
    let open = async move { snapshots.resolve(&ReadAt::NewSnapshot, &keyspaces, TIMEOUT).await };
    fixture.assert_fails_through_rebuild(node, open).await;
}

#[tokio::test(start_paused = true)]
async fn read_at_a_snapshot_does_not_take_a_rebuild_for_the_end_of_an_intent() {
    let fixture = Unresolved::new().await;
    let node = fixture.leader;
    let Keyspace { id: keyspace, shard } = fixture.participant;
    let snapshots = fixture.cluster.nodes[&node].snapshots().clone();
    sleep(Duration::from_millis(20)).await;
    let id = snapshots.resolve(&ReadAt::Ago(Duration::ZERO), &[keyspace], TIMEOUT).await.unwrap();
    let get = async move { snapshots.get(&id, shard, key(), context(TIMEOUT_MS)).await };
    fixture.assert_fails_through_rebuild(node, get).await;
}
