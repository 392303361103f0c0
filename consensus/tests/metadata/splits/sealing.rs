//! Tests of a seal that takes long: reads at a leader that has not applied it, and writes while it waits for a lock.

use super::{
    begin_split, check_rows, cluster_with_rows, create_with_rows, is_sealed, keyspace, letters, move_replica,
    newest_map, request, wait_for_stage, write,
};
use crate::{
    metadata::commands::{run_command, small},
    support::{Setup, TestCluster, WAIT_TIMEOUT, context, put, text_of, wait_until},
};
use kvorum_api::{KeyspaceId, ReadError, ReadLevel, ShardId};
use kvorum_consensus::{
    Replicator as _,
    metadata::{KeyspaceSpec, OperatorState, ShardStage},
    txn::{Action, PendingState, Request},
};
use kvorum_storage::Condition;
use std::time::Duration;
use tokio::time::{Instant, sleep};

async fn wait_until_blocked(cluster: &TestCluster, shard: ShardId, reason: &str) {
    let reasons = || cluster.nodes.values().filter_map(|node| node.operator_blocked_reason(shard));
    wait_until(reason, || reasons().any(|why| why.contains(reason))).await;
}

/// The leader's journal does not sync, so its followers commit and apply the seal, and it cannot.
#[tokio::test(start_paused = true)]
async fn leader_that_has_not_applied_the_seal_serves_no_stale_read() {
    /// Longer than the time between heartbeats, which would otherwise prove it.
    const BOUND: Duration = Duration::from_millis(600);
    let cluster = TestCluster::bootstrapped_with(Setup::Metadata(3), |cluster| {
        // A leader whose sync is overdue by this much gives up its lease. A child must have a leader before then.
        cluster.timing.election_max = Duration::from_secs(30);
        cluster.timing.hibernate_after = Duration::ZERO;
    })
    .await;
    let parent = create_with_rows(&cluster, KeyspaceSpec { has_leases: Some(true), ..KeyspaceSpec::default() }).await;
    let leader = cluster.wait_for_leader(parent).await;
    let replica = cluster.replica(leader, parent);

    // A full disk holds the seal back until the leader has the plan.
    let follower = &cluster.nodes[&(leader % 3 + 1)];
    follower.set_disk_full(Some("a test fills it".to_owned()));
    sleep(Duration::from_secs(2)).await;
    let (_, children) = begin_split(&cluster, parent, "m").await;
    wait_until_blocked(&cluster, parent, "is full").await;
    cluster.machines[&leader].journal.stall(true);
    follower.set_disk_full(None);

    wait_until("a child has a leader", || children.iter().any(|child| cluster.leader(*child).is_some())).await;
    let key = if cluster.leader(children[0]).is_some() { "a" } else { "z" };
    write(&cluster, key, "new").await;
    let levels = [ReadLevel::Linearizable, ReadLevel::Bounded(BOUND)];
    for level in levels {
        wait_until("the parent's leader holds its lease", || replica.lease_term().is_some()).await;
        assert!(!is_sealed(&cluster.nodes[&leader], parent));
        let found = replica.get(key.into(), level, context(100)).await.map(text_of);
        let has_waited = matches!(found, Err(ReadError::DeadlineExceeded { .. } | ReadError::TooStale { .. }));
        assert!(has_waited, "{level:?}: {found:?}");
        assert!(replica.read_barrier(level, context(100)).await.is_err(), "{level:?}");
        // From now on the old value is outside the bound too.
        sleep(BOUND).await;
    }
    assert_eq!(cluster.get(leader, parent, key, ReadLevel::Local).await.unwrap().as_deref(), Some("old"));

    // A read that is waiting when the seal is applied gets neither the old value nor the child's.
    let resume = async {
        sleep(Duration::from_millis(10)).await;
        cluster.machines[&leader].journal.stall(false);
        cluster.journals[&leader].run();
    };
    let (found, ()) = tokio::join!(cluster.get(leader, parent, key, ReadLevel::Linearizable), resume);
    assert!(matches!(found, Err(ReadError::StaleEpoch { .. })), "{found:?}");
    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    let mut rows = letters("old");
    rows.insert(key.to_owned(), "new".to_owned());
    check_rows(&cluster, &rows).await;
}

/// A second keyspace, whose only replica is on node 4. A transaction with both has its primary there.
async fn create_on_fourth_node(cluster: &TestCluster) -> KeyspaceId {
    let made = run_command(&cluster.nodes[&1], small("remote")).await.expect("a new name");
    cluster.wait_for_revision(made.revision).await;
    let remote = made.keyspace.expect("it was made");
    let shard = newest_map(cluster).shards_of(remote)[0].shard;
    wait_for_stage(cluster, &[shard], ShardStage::Ready).await;
    let holder = newest_map(cluster).shards[&shard].replicas[0].node.0;
    if holder != 4 {
        move_replica(cluster, shard, holder, 4).await;
    }
    remote
}

async fn transact(cluster: &TestCluster, actions: Vec<(KeyspaceId, Action)>) {
    let request = Request { actions, ..Request::default() };
    let reply = cluster.nodes[&1].transactions().transact(request, WAIT_TIMEOUT).await.expect("an outcome");
    reply.results.expect("it commits");
}

fn set(key: &str, value: &str) -> Action {
    Action::Write(put(key, value, None).operations.remove(0), None)
}

#[tokio::test(start_paused = true)]
async fn seal_waits_for_a_transaction_in_doubt_and_lets_other_writers_pass() {
    let (cluster, parent) = cluster_with_rows(4).await;
    let own = keyspace(&cluster);
    let remote = create_on_fourth_node(&cluster).await;
    cluster.network.isolate(4);
    let actions = vec![(own, set("a", "txn")), (own, set("z", "txn")), (remote, set("key", "txn"))];
    let split_meanwhile = async {
        let replica = cluster.replica(1, parent);
        wait_until("the transaction is in doubt", || {
            let pending = replica.shard().pending_transactions();
            pending.iter().any(|it| matches!(it.state, PendingState::Prepared { .. }))
        })
        .await;
        let planned = cluster.nodes[&1].metadata().split_shard(request(parent, "m"), WAIT_TIMEOUT).await.unwrap();
        let operator = planned.operator.unwrap();
        let children = newest_map(&cluster).shards[&parent].children.unwrap();
        wait_until_blocked(&cluster, parent, "hold locks").await;
        // Long enough for several attempts to seal, and for the resolver to ask the primary in vain.
        let until = Instant::now() + Duration::from_secs(4);
        while Instant::now() < until {
            let began = Instant::now();
            write(&cluster, "b", "other").await;
            transact(&cluster, vec![(own, set("c", "other")), (own, set("y", "other"))]).await;
            assert!(began.elapsed() < Duration::from_millis(300), "simulated time: {:?}", began.elapsed());
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(cluster.state_of(operator), OperatorState::Running);
        assert!(cluster.nodes.values().all(|node| !is_sealed(node, parent)));
        cluster.network.heal();
        children
    };
    let ((), children) = tokio::join!(transact(&cluster, actions), split_meanwhile);

    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    let mut rows = letters("old");
    for (key, value) in [("a", "txn"), ("z", "txn"), ("b", "other"), ("c", "other"), ("y", "other")] {
        rows.insert(key.to_owned(), value.to_owned());
    }
    check_rows(&cluster, &rows).await;
    transact(&cluster, vec![(remote, Action::Check("key".into(), Condition::Present))]).await;
}
