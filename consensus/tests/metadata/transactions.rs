//! Tests of the transaction coordinator: reservations, the failure that is reported, and read-only participants.

use super::commands::{create, run_command};
use crate::support::{Setup, TestCluster, context, put, wait_until};
use bytes::Bytes;
use kvorum_api::{Effect, KeyspaceId, ShardId, Sharding};
use kvorum_consensus::{
    Replicator as _,
    txn::{Action, Lease, PendingState, Reply, Request},
};
use kvorum_storage::{Condition, Operation, Outcome, RequestId, WriteCommand};
use std::time::Duration;
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct Keyspace {
    pub id: KeyspaceId,
    pub shard: ShardId,
}

/// Three nodes, and keyspaces of one shard each, in the order in which transactions lock them.
pub async fn with_keyspaces<const N: usize>() -> (TestCluster, [Keyspace; N]) {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let mut keyspaces = Vec::new();
    for number in 0..N {
        let made = run_command(&cluster.nodes[&1], create(&format!("keyspace{number}"), 1)).await.expect("a new name");
        let id = made.keyspace.expect("it was made");
        let shard = cluster.nodes[&1].map().shards_of(id)[0].shard;
        wait_until("the replicas", || cluster.nodes.values().all(|node| node.replica(shard).is_some())).await;
        cluster.put_anywhere(shard, "first", "1").await;
        keyspaces.push(Keyspace { id, shard });
    }
    let Ok(keyspaces) = keyspaces.try_into() else { unreachable!("there are N") };
    (cluster, keyspaces)
}

pub fn write(key: &str) -> Action {
    Action::Write(put(key, "1", None).operations.remove(0), None)
}

/// A plain write of the key that a transaction calls `key`.
fn plain_put(key: &str) -> WriteCommand {
    let key = Sharding::Hash.placement_key(&Bytes::copy_from_slice(key.as_bytes()));
    let value = Bytes::from("plain");
    let put = Operation::Put { key, value, ttl_ms: None, condition: Condition::Always, return_previous: false };
    WriteCommand { request: None, principal: None, operations: vec![put] }
}

async fn transact(cluster: &TestCluster, actions: Vec<(KeyspaceId, Action)>) -> Reply {
    let request = Request { actions, ..Request::default() };
    cluster.nodes[&1].transactions().transact(request, TIMEOUT).await.expect("an outcome")
}

#[tokio::test(start_paused = true)]
async fn first_failed_condition_is_reported_whatever_the_order_of_shards() {
    let (cluster, keyspaces) = with_keyspaces::<3>().await;
    let orders: [&[usize]; 8] =
        [&[0, 1], &[1, 0], &[0, 1, 2], &[0, 2, 1], &[1, 0, 2], &[1, 2, 0], &[2, 0, 1], &[2, 1, 0]];
    for order in orders {
        for first_failing in 0..order.len() {
            for has_write in [false, true] {
                let mut actions = Vec::new();
                for (at, keyspace) in order.iter().enumerate() {
                    let condition = if at < first_failing { Condition::Absent } else { Condition::Present };
                    actions.push((keyspaces[*keyspace].id, Action::Check("missing".into(), condition)));
                }
                if has_write {
                    actions.push((keyspaces[0].id, write("never")));
                }
                let failure = transact(&cluster, actions).await.results.unwrap_err();
                assert_eq!(failure.at as usize, first_failing, "{order:?}, with a write: {has_write}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn participant_that_only_reads_learns_the_commit_stamp() {
    let (cluster, [read, written]) = with_keyspaces().await;
    let actions = vec![(read.id, Action::Get("key".into())), (written.id, write("key"))];
    let version = transact(&cluster, actions).await.version.unwrap();
    let is_finished = |shard| cluster.replica(1, shard).shard().pending_transactions().is_empty();
    sleep(Duration::from_secs(1)).await;
    wait_until("the transaction is finished", || is_finished(read.shard) && is_finished(written.shard)).await;
    assert_eq!(cluster.replica(1, read.shard).shard().state().last_version, version);
}

/// Every message takes 100 ms, so that far more transactions arrive than the coordinator has seen finish.
#[tokio::test(start_paused = true)]
async fn backlog_is_refused_without_effect_while_leases_are_kept_alive() {
    let (cluster, [first, second]) = with_keyspaces().await;
    let transactions = cluster.nodes[&1].transactions();
    let lease = Lease { ttl_ms: 60_000, owner: None, scope: 0 };
    let lease = transactions.leases(first.id, TIMEOUT).grant(lease).await.unwrap();
    for from in 1..=3 {
        for to in 1..=3 {
            cluster.network.delay(from, to, Duration::from_millis(100));
        }
    }
    let transfer = |number: usize| {
        let actions = vec![(first.id, write(&number.to_string())), (second.id, write(&number.to_string()))];
        let request = Request { actions, is_in_doubt: number == 250, ..Request::default() };
        Box::pin(transactions.transact(request, Duration::from_secs(2)))
    };
    let keep_alive = async {
        sleep(Duration::from_millis(10)).await;
        transactions.leases(first.id, Duration::from_millis(700)).keep_alive(lease.id).await
    };
    let (results, kept) = tokio::join!(futures::future::join_all((0..600).map(transfer)), Box::pin(keep_alive));
    kept.unwrap();
    let refused: Vec<_> = (0..600).filter(|number| results[*number].is_err()).collect();
    assert!((1..=536).contains(&refused.len()), "{} were refused", refused.len());
    assert_eq!([249, 250, 251].map(|number| results[number].is_ok()), [false, true, false], "one was in doubt");
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(error.effect() == Effect::None && error.to_string().contains("running_transactions"), "{error}");
    }
    let is_absent = |number: &usize| (first.id, Action::Check(number.to_string().into(), Condition::Absent));
    assert!(transact(&cluster, refused.iter().take(100).map(is_absent).collect()).await.results.is_ok());
}

/// The commit needs 400 ms, and the time limit is 350 ms. An earlier transaction finishes meanwhile.
#[tokio::test(start_paused = true)]
async fn caller_without_a_deadline_gets_the_outcome_of_a_late_commit() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let leader = cluster.wait_for_leader(keyspace.shard).await;
    let transactions = cluster.nodes[&leader].transactions();
    let delay_all = |delay| {
        for from in 1..=3 {
            for to in 1..=3 {
                cluster.network.delay(from, to, delay);
            }
        }
    };
    for may_run_over in [false, true] {
        let key = may_run_over.to_string();
        // The commit that the previous round left in doubt must not delay this one.
        sleep(Duration::from_secs(2)).await;
        delay_all(Duration::from_millis(400));
        let earlier = Request { actions: vec![(keyspace.id, write("earlier"))], ..Request::default() };
        // A second commit would fail this check.
        let is_new = Action::Check(key.clone().into(), Condition::Absent);
        let actions = vec![(keyspace.id, is_new), (keyspace.id, write(&key))];
        let request = Request { actions, may_run_over, ..Request::default() };
        let late = async {
            sleep(Duration::from_millis(200)).await;
            Box::pin(transactions.transact(request, Duration::from_millis(350))).await
        };
        let recovery = async {
            sleep(Duration::from_millis(540)).await;
            delay_all(Duration::ZERO);
        };
        let (earlier, result, ()) = tokio::join!(Box::pin(transactions.transact(earlier, TIMEOUT)), late, recovery);
        earlier.unwrap();
        let outcome = result.map(|reply| reply.results.is_ok()).map_err(|error| error.effect());
        assert_eq!(outcome, if may_run_over { Ok(true) } else { Err(Effect::Unknown) });
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_holds_back_writers_without_a_log_entry() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let leader = cluster.wait_for_leader(keyspace.shard).await;
    let replica = cluster.replica(leader, keyspace.shard);
    let transactions = cluster.nodes[&1].transactions();
    let logged = replica.status().last_log_index;
    let reservation = transactions.reserve(vec![(keyspace.id, Action::Get("held".into()))], TIMEOUT).await.unwrap();
    let listed = transactions.pending(vec![keyspace.shard], TIMEOUT).await.remove(0).1.unwrap();
    assert_eq!(listed[0].pending.state, PendingState::Reserved);

    let refused = replica.write(plain_put("held"), context(300)).await.unwrap_err();
    assert_eq!(refused.effect(), Effect::None);
    assert!(refused.to_string().contains("has reserved a key"), "{refused}");
    assert_eq!(replica.status().last_log_index, logged);

    let mixed = replica.write_many(["free", "held", "other"].map(plain_put).into(), context(300)).await;
    assert_eq!(mixed.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);

    let actions = vec![(keyspace.id, write("held"))];
    let request = Request { actions, reservation: Some(reservation), ..Request::default() };
    let (waiting, holder) =
        tokio::join!(replica.write(plain_put("held"), context(1_000)), transactions.transact(request, TIMEOUT));
    assert!(holder.unwrap().version.unwrap() < waiting.unwrap().receipt.version.unwrap());
}

#[tokio::test(start_paused = true)]
async fn holders_that_need_each_others_keys_commit_oldest_first() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let transactions = cluster.nodes[&1].transactions();
    let older = transactions.reserve(vec![(keyspace.id, Action::Get("a".into()))], TIMEOUT).await.unwrap();
    let younger = transactions.reserve(vec![(keyspace.id, Action::Get("b".into()))], TIMEOUT).await.unwrap();
    let write_both = |reservation| {
        let actions = vec![(keyspace.id, write("a")), (keyspace.id, write("b"))];
        let request = Request { actions, reservation: Some(reservation), ..Request::default() };
        Box::pin(transactions.transact(request, TIMEOUT))
    };
    let (first, second) = tokio::join!(write_both(older), write_both(younger));
    assert!(first.unwrap().version.unwrap() < second.unwrap().version.unwrap());
}

/// A request that took the yielded key would wait for the holder in the second shard, and block it in the first.
#[tokio::test(start_paused = true)]
async fn reservation_yields_only_to_older_holders() {
    let (cluster, [first, second]) = with_keyspaces().await;
    let transactions = cluster.nodes[&1].transactions();
    let older = transactions.reserve(vec![(first.id, Action::Get("a".into()))], TIMEOUT).await.unwrap();
    let both_shards = || vec![(first.id, Action::Get("b".into())), (second.id, Action::Get("c".into()))];
    let younger = transactions.reserve(both_shards(), TIMEOUT).await.unwrap();
    let commit = async {
        sleep(Duration::from_millis(50)).await;
        let actions = vec![(first.id, write("a")), (first.id, write("b")), (second.id, write("c"))];
        transactions.transact(Request { actions, reservation: Some(younger), ..Request::default() }, TIMEOUT).await
    };
    let commit_older = async {
        sleep(Duration::from_millis(100)).await;
        let actions = vec![(first.id, write("a"))];
        transactions.transact(Request { actions, reservation: Some(older), ..Request::default() }, TIMEOUT).await
    };
    let queued = transactions.reserve(both_shards(), TIMEOUT);
    let (queued, younger, older) = tokio::join!(Box::pin(queued), Box::pin(commit), Box::pin(commit_older));
    assert!(older.unwrap().version.unwrap() < younger.unwrap().version.unwrap());
    queued.unwrap();
}

#[tokio::test(start_paused = true)]
async fn reservation_lasts_while_it_is_renewed() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let replica = cluster.replica(cluster.wait_for_leader(keyspace.shard).await, keyspace.shard);
    let transactions = cluster.nodes[&1].transactions();
    let reservation = transactions.reserve(vec![(keyspace.id, Action::Get("held".into()))], TIMEOUT).await.unwrap();
    for _ in 0..100 {
        transactions.renew(&reservation).await;
        sleep(Duration::from_millis(500)).await;
    }
    assert!(replica.write(plain_put("held"), context(300)).await.is_err());
    replica.write(plain_put("held"), context(3_000)).await.expect("it is abandoned");
}

/// Otherwise a steady writer could change the key after each read of the holder.
#[tokio::test(start_paused = true)]
async fn reservation_is_granted_after_the_writes_in_flight() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let leader = cluster.wait_for_leader(keyspace.shard).await;
    let replica = cluster.replica(leader, keyspace.shard);
    for follower in [1, 2, 3] {
        cluster.network.delay(leader, follower, Duration::from_millis(50));
    }
    let reserve = async {
        sleep(Duration::from_millis(5)).await;
        let keys = vec![(keyspace.id, Action::Get("held".into()))];
        cluster.nodes[&leader].transactions().reserve(keys, TIMEOUT).await.unwrap();
        replica.shard().state().last_version
    };
    let (written, version_at_grant) = tokio::join!(replica.write(plain_put("held"), context(1_000)), reserve);
    assert_eq!(written.unwrap().receipt.version, Some(version_at_grant));
}

#[tokio::test(start_paused = true)]
async fn retry_of_an_applied_write_passes_a_reservation() {
    let (cluster, [keyspace]) = with_keyspaces().await;
    let replica = cluster.replica(cluster.wait_for_leader(keyspace.shard).await, keyspace.shard);
    let first_sent = replica.shard().state().last_version.stamp;
    let request = Some(RequestId { client: 7, sequence: 1, first_sent, lowest_unanswered: 1 });
    let write = WriteCommand { request, ..plain_put("held") };
    replica.write(write.clone(), context(300)).await.unwrap();
    let keys = vec![(keyspace.id, Action::Get("held".into()))];
    cluster.nodes[&1].transactions().reserve(keys, TIMEOUT).await.unwrap();
    let retried = replica.write(write, context(300)).await.unwrap();
    assert!(matches!(retried.outcome, Outcome::Written { repeated: true, .. }), "{retried:?}");
}
