//! Locks in the lease table: their order, their tokens, and copies of one call.

use crate::{
    metadata::commands::run_command,
    support::{Setup, TestCluster, wait_until},
};
use futures::future::join_all;
use kvorum_api::{KeyspaceId, NodeId, lock_keys::Place};
use kvorum_consensus::{
    metadata::{KeyspaceSpec, MetadataCommand, OperatorSpec, Origin, ShardStage},
    txn::{Lease, LeaseId, Leases, Lock, Turn},
};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A keyspace whose lease table is in another shard than the keys of the lock `report`.
struct Locks {
    cluster: TestCluster,
    keyspace: KeyspaceId,
}

impl Locks {
    async fn new() -> Self {
        let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
        let spec = KeyspaceSpec { split_at: vec!["m".into()], ..KeyspaceSpec::default() };
        let create = MetadataCommand::CreateKeyspace { name: "locks".to_owned(), spec };
        let keyspace = run_command(&cluster.nodes[&1], create).await.expect("a new name").keyspace.expect("an id");
        wait_until("the shards are ready", || {
            cluster.nodes.values().map(|node| node.map()).all(|map| {
                let shards = map.shards_of(keyspace);
                shards.len() == 2 && shards.iter().all(|row| row.stage == ShardStage::Ready)
            })
        })
        .await;
        Locks { cluster, keyspace }
    }

    fn at(&self, node: u64) -> Leases {
        self.cluster.nodes[&node].transactions().leases(self.keyspace, TIMEOUT)
    }

    async fn grant(&self) -> LeaseId {
        self.at(1).grant(Lease { ttl_ms: 3_600_000, owner: None, scope: 0 }).await.expect("a lease").id
    }

    async fn attempt(&self, node: u64, lease: LeaseId) -> Turn {
        Lock::new(&self.at(node), b"report").attempt(lease, 0, &"".into()).await.expect("an answer")
    }

    async fn token(&self, lease: LeaseId) -> u64 {
        match self.attempt(2, lease).await {
            Turn::Held { token, .. } => token,
            waiting => panic!("{waiting:?}"),
        }
    }

    /// Takes the lock under a new lease, and releases it.
    async fn next_token(&self) -> u64 {
        let lease = self.grant().await;
        let token = self.token(lease).await;
        self.at(3).revoke(lease).await.expect("a live lease");
        token
    }
}

/// The lease of the waiter that a contender is told to watch.
fn predecessor(turn: &Turn) -> Option<LeaseId> {
    let Turn::Waiting(Some(watched)) = turn else { panic!("{turn:?}") };
    Place::of_key(&watched.key).map(|(_, place)| LeaseId(place.lease))
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_when_one_leaves_and_the_lock_is_free() {
    let locks = Locks::new().await;
    let mut leases = Vec::new();
    for _ in 0..4 {
        leases.push(locks.grant().await);
    }
    // They arrive in the reverse order of their leases.
    let [last, leaver, first, holder] = leases[..] else { unreachable!() };
    let token = locks.token(holder).await;
    assert_eq!(predecessor(&locks.attempt(1, first).await), None);
    assert_eq!(predecessor(&locks.attempt(2, leaver).await), Some(first));
    assert_eq!(predecessor(&locks.attempt(3, last).await), Some(leaver));

    locks.at(1).revoke(leaver).await.unwrap();
    locks.at(1).revoke(holder).await.unwrap();
    assert_eq!(predecessor(&locks.attempt(3, last).await), Some(first));
    let second = locks.token(first).await;
    assert!(second > token);
    assert_eq!(Lock::new(&locks.at(1), b"report").holder().await.unwrap(), Some((second, "".into())));
    assert!(Lock::new(&locks.at(1), b"report").unlock(first, second).await.unwrap());
    assert!(locks.token(last).await > second);
}

#[tokio::test(start_paused = true)]
async fn concurrent_copies_of_a_call_give_a_lease_one_place_and_one_token() {
    let locks = Locks::new().await;
    locks.cluster.network.delay(1, 2, Duration::from_millis(3));
    locks.cluster.network.delay(3, 1, Duration::from_millis(7));
    let holder = locks.grant().await;
    let waiter = locks.grant().await;
    let copies = |lease| join_all([1, 2, 3, 1, 2, 3].map(|node| locks.attempt(node, lease)));
    let mut tokens = Vec::new();
    for lease in [holder, waiter] {
        let turns = copies(lease).await;
        assert!(turns.iter().all(|turn| *turn == turns[0]), "{turns:?}");
        let Turn::Held { token, .. } = turns[0] else { panic!("{turns:?}") };
        tokens.push(token);
        if lease == holder {
            assert!(copies(waiter).await.iter().all(|turn| predecessor(turn).is_none()));
        }
        assert!(Lock::new(&locks.at(1), b"report").unlock(lease, token).await.unwrap());
    }
    // Both leases live, so a second place of either would keep a newcomer out.
    tokens.push(locks.next_token().await);
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn tokens_rise_after_the_clocks_were_set_back() {
    let locks = Locks::new().await;
    let mut last = 0;
    // The shard's stamps stand still for the second part, and it has more writes than a millisecond has microseconds.
    for (ahead_ms, acquisitions) in [(3_600_000, 2), (0, 400)] {
        for machine in locks.cluster.machines.values() {
            machine.ahead_ms.store(ahead_ms, Ordering::SeqCst);
        }
        sleep(Duration::from_secs(10)).await;
        for _ in 0..acquisitions {
            let token = locks.next_token().await;
            assert!(token > last, "{token} after {last}");
            last = token;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_locks_that_find_the_counter_behind_raise_it_once() {
    let locks = Locks::new().await;
    let lease = locks.grant().await;
    let first = locks.next_token().await;
    sleep(Duration::from_secs(100)).await;
    let acquire = async |number: u64| {
        sleep(Duration::from_millis(number)).await;
        let name = format!("order-{number}");
        match Lock::new(&locks.at(number % 3 + 1), name.as_bytes()).attempt(lease, 0, &"".into()).await.unwrap() {
            Turn::Held { token, .. } => token,
            waiting => panic!("{waiting:?}"),
        }
    };
    for token in join_all((0..200).map(acquire)).await {
        assert!((99..=102).contains(&((token - first) / 1_000_000)), "{token} after {first}");
    }
}

#[tokio::test(start_paused = true)]
async fn counter_and_queue_move_with_their_shard() {
    let mut locks = Locks::new().await;
    let holder = locks.grant().await;
    let waiter = locks.grant().await;
    let token = locks.token(holder).await;
    locks.attempt(1, waiter).await;
    let shard = locks.cluster.nodes[&1].map().shards_of(locks.keyspace)[0].shard;
    locks.cluster.add_node(7).await;
    locks.cluster.start_operator(shard, OperatorSpec::Move { from: NodeId(3), to: NodeId(4) }, Origin::User).await;
    let has_moved = || locks.cluster.nodes[&1].map().replicas_of(shard).iter().all(|row| row.node != NodeId(3));
    wait_until("the move", has_moved).await;
    assert_eq!(predecessor(&locks.attempt(2, locks.grant().await).await), Some(waiter));
    locks.at(1).revoke(holder).await.unwrap();
    assert!(locks.token(waiter).await > token);
}
