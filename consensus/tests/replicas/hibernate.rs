//! Tests of when a group hibernates.

use super::{context, is_written};
use crate::support::{SHARD, Setup, TestCluster, increment, wait_until};
use kvorum_api::{ReadLevel, ShardId};
use kvorum_consensus::{Replicator as _, net::peers::MessageKind, node::Timing, replicator::Role};
use kvorum_storage::Outcome;
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn group_hibernates_only_when_idle() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(2)).await;
    let used = ShardId(2);
    for round in 0..15 {
        cluster.put_anywhere(used, "k", &round.to_string()).await;
        sleep(Duration::from_secs(2)).await;
        assert!(!cluster.is_hibernated(used));
    }
    assert!(cluster.is_hibernated(SHARD), "it has been idle for half a minute");
    cluster.wait_hibernated(used).await;
    for id in 1..=3 {
        assert_eq!(cluster.get(id, used, "k", ReadLevel::Local).await.unwrap().as_deref(), Some("14"));
    }
}

#[tokio::test(start_paused = true)]
async fn group_never_hibernates_if_disabled() {
    let timing = Timing { hibernate_after: Duration::ZERO, ..Timing::default() };
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| cluster.timing = timing).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.status(leader, SHARD).role, Role::Leader);
}

#[tokio::test(start_paused = true)]
async fn lagging_follower_prevents_hibernation() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let laggard = (1..=3).find(|id| *id != leader).unwrap();
    cluster.nodes[&laggard].set_disk_full(Some("no room".to_owned()));
    cluster.put_anywhere(SHARD, "k", "v").await;
    sleep(Duration::from_secs(40)).await;
    let leader = cluster.leader(SHARD).expect("it stays active");
    assert!(leader != laggard);
    assert_ne!(cluster.status(laggard, SHARD).role, Role::Closed);
    cluster.nodes[&laggard].set_disk_full(None);
    cluster.wait_hibernated(SHARD).await;
    assert!(cluster.is_converged(SHARD));
}

#[tokio::test(start_paused = true)]
async fn write_racing_with_hibernation_is_applied_once() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let mut sum = 0_u64;
    let mut hibernated = 0;
    for round in 0..60_u64 {
        let before = cluster.network.arrived(MessageKind::Hibernate);
        // After ten idle seconds a request is sent every half second. Each round hits a different point of the
        // protocol.
        wait_until("a hibernate request", || cluster.network.arrived(MessageKind::Hibernate) > before).await;
        sleep(Duration::from_micros(97 * round)).await;
        hibernated += u64::from(cluster.is_hibernated(SHARD));
        let written = cluster.replica(leader, SHARD).write(increment("sum", None), context()).await.unwrap();
        assert!(is_written(&written));
        sum += 1;
        assert_eq!(cluster.leader(SHARD), Some(leader), "no election took place");
    }
    assert!(cluster.network.arrived(MessageKind::Hibernate) >= 120);
    assert!(hibernated > 0, "some rounds found it hibernated");
    let last = cluster.replica(leader, SHARD).write(increment("sum", None), context()).await.unwrap();
    let Outcome::Written { results, .. } = last.outcome else { panic!("{last:?}") };
    assert_eq!(results[0].number, Some(sum as i64 + 1));
}

/// A write that arrives while hibernate requests are in flight keeps the group active.
#[tokio::test(start_paused = true)]
async fn waiting_request_aborts_hibernation() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    // Woken by a read, it has nothing unflushed, so the followers will agree to the next request.
    let leader = cluster.wait_hibernated(SHARD).await;
    cluster.get(leader, SHARD, "sum", ReadLevel::Linearizable).await.unwrap();
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    followers.iter().for_each(|follower| cluster.network.delay(leader, *follower, Duration::from_millis(100)));
    let departed = cluster.network.departed(MessageKind::Hibernate);
    let arrived = cluster.network.arrived(MessageKind::Hibernate);
    wait_until("a hibernate request", || cluster.network.departed(MessageKind::Hibernate) == departed + 2).await;
    assert_eq!(cluster.network.arrived(MessageKind::Hibernate), arrived, "it is on its way");
    let replica = cluster.replica(leader, SHARD);
    let mut writing = replica.write(increment("sum", None), context());
    let written = loop {
        tokio::select! {
            biased;
            written = &mut writing => break written.unwrap(),
            () = sleep(Duration::from_millis(1)) => {
                // A restarted Raft instance would have no quorum acknowledgement yet.
                let staleness = cluster.status(leader, SHARD).staleness;
                assert!(staleness.is_some(), "it hibernated although a request was waiting");
            }
        }
    };
    assert!(is_written(&written));
}

/// The leader also wakes the followers that had hibernated.
#[tokio::test(start_paused = true)]
async fn leader_keeps_leading_if_hibernate_responses_are_lost() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    cluster.network.lose_replies(MessageKind::Hibernate, u32::MAX);
    sleep(Duration::from_secs(30)).await;
    assert!(cluster.network.arrived(MessageKind::Hibernate) > 4);
    assert_eq!(cluster.leader(SHARD), Some(leader));
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    cluster.network.lose_replies(MessageKind::Hibernate, 0);
    assert_eq!(cluster.wait_hibernated(SHARD).await, leader);
    assert_eq!(cluster.status(leader, SHARD).term, term);
    assert!(cluster.is_converged(SHARD));
}

#[tokio::test(start_paused = true)]
async fn write_does_not_wait_for_slow_hibernate_response() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let slow = 1 + leader % 3;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let term = cluster.status(leader, SHARD).term;
    sleep(Duration::from_secs(9)).await;
    cluster.network.delay(leader, slow, Duration::from_millis(900));
    let before = cluster.network.arrived(MessageKind::Hibernate);
    wait_until("a hibernate request", || cluster.network.arrived(MessageKind::Hibernate) > before).await;
    let start = Instant::now();
    cluster.put(leader, SHARD, "k", "w").await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(50), "{:?}", start.elapsed());
    cluster.network.heal();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(
        (cluster.leader(SHARD), cluster.status(leader, SHARD).term),
        (Some(leader), term),
        "no election took place"
    );
}

/// A failed attempt wakes the followers that had hibernated, so it is not repeated at once.
#[tokio::test(start_paused = true)]
async fn failed_hibernation_is_retried_with_a_pause() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.wait_for_leader(SHARD).await;
    cluster.network.lose_replies(MessageKind::Hibernate, u32::MAX);
    wait_until("a hibernate request", || cluster.network.arrived(MessageKind::Hibernate) > 0).await;
    let before = cluster.network.arrived(MessageKind::Hibernate);
    sleep(Duration::from_secs(20)).await;
    let requests = cluster.network.arrived(MessageKind::Hibernate) - before;
    assert!((2..=10).contains(&requests), "{requests}: two to every round");
}
