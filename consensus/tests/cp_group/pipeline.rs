//! Tests of append pipelining and lazy followers.

use super::fixture::GroupCluster;
use crate::cp_group::reads_levels::session_context;
use futures::future::join_all;
use kvorum_api::ReadLevel;
use kvorum_consensus::{Replicator as _, net::peers::MessageKind, node::Timing};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The one-way delay to the followers. The return path takes a millisecond.
const FAR: Duration = Duration::from_millis(50);

async fn distant_followers() -> (GroupCluster, u64) {
    let mut cluster = GroupCluster::new();
    cluster.budget.proposals_in_flight_max = 16;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    for follower in (1..=3).filter(|node| *node != leader) {
        cluster.net.delay(leader, follower, FAR);
    }
    // One write with the new delay, so that the links pipeline.
    cluster.put(leader, "first", "1").await.unwrap();
    (cluster, leader)
}

/// The latencies of `count` writes started 10 ms apart.
async fn staggered(cluster: &GroupCluster, leader: u64, count: u64) -> Vec<Duration> {
    let writes = (0..count).map(|number| async move {
        sleep(Duration::from_millis(10 * number)).await;
        let start = Instant::now();
        cluster.put(leader, &format!("key {number}"), "v").await.unwrap();
        start.elapsed()
    });
    join_all(writes).await
}

/// A write does not wait for the round trip of the one before it.
#[tokio::test(start_paused = true)]
async fn writes_over_slow_link_take_one_round_trip_each() {
    let (cluster, leader) = distant_followers().await;
    let start = Instant::now();
    let latencies = staggered(&cluster, leader, 40).await;
    let slowest = latencies.iter().max().unwrap();
    assert!(*slowest < FAR + FAR / 2, "one round trip is 51 ms, a write took {slowest:?}");
    assert!(start.elapsed() < 12 * FAR, "40 round trips one after the other are 2 s: {:?}", start.elapsed());
    cluster.converged().await;
}

/// Appends after a lost one hit a gap and are resent.
#[tokio::test(start_paused = true)]
async fn lost_append_is_resent() {
    let (cluster, leader) = distant_followers().await;
    let losing = async {
        for _ in 0..4 {
            sleep(Duration::from_millis(75)).await;
            cluster.net.lose_requests(MessageKind::Append, 1);
        }
    };
    let (_, latencies) = tokio::join!(losing, staggered(&cluster, leader, 40));
    assert_eq!(latencies.len(), 40);
    cluster.net.heal();
    cluster.converged().await;
    for number in 0..40 {
        assert_eq!(cluster.value(&format!("key {number}")).await.as_deref(), Some("v"));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_append_replies_only_cost_time() {
    let (cluster, leader) = distant_followers().await;
    let losing = async {
        for _ in 0..4 {
            sleep(Duration::from_millis(75)).await;
            cluster.net.lose_replies(MessageKind::Append, 2);
        }
    };
    let (_, latencies) = tokio::join!(losing, staggered(&cluster, leader, 40));
    assert_eq!(latencies.len(), 40);
    cluster.net.heal();
    cluster.converged().await;
}

/// A group after 50 writes. Returns its leader, near follower and far follower.
async fn busy() -> (GroupCluster, [u64; 3]) {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let near = cluster.follower_of(leader);
    let far = 6 - leader - near;
    cluster.net.delay(leader, far, Duration::from_millis(2));
    sequential_writes(&cluster, leader, 50).await;
    (cluster, [leader, near, far])
}

/// The latencies of `count` sequential writes, longest first.
async fn sequential_writes(cluster: &GroupCluster, leader: u64, count: usize) -> Vec<Duration> {
    let mut took = Vec::new();
    for _ in 0..count {
        took.extend(staggered(cluster, leader, 1).await);
    }
    took.sort_by(|one, other| other.cmp(one));
    took
}

#[tokio::test(start_paused = true)]
async fn lazy_follower_gets_all_entries_in_fewer_messages() {
    let (cluster, [leader, near, far]) = busy().await;
    let before = [near, far].map(|to| cluster.net.sent(leader, to));
    let took = sequential_writes(&cluster, leader, 200).await;
    let to_near = cluster.net.sent(leader, near) - before[0];
    let to_far = cluster.net.sent(leader, far) - before[1];
    assert!(to_near >= 200 && to_far < 50, "{to_near} and {to_far} messages");
    assert!(took[0] < Duration::from_millis(10), "no write waits for the lazy follower: {:?}", took[0]);
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn stalled_quorum_follower_delays_one_write_once() {
    let (cluster, [leader, near, _]) = busy().await;
    cluster.net.delay(leader, near, Duration::from_millis(700));
    let took = sequential_writes(&cluster, leader, 400).await;
    let usual = Duration::from_millis(10);
    assert!(took[0] < Timing::default().lazy_follower_delay_max + usual && took[1] < usual, "{:?}", &took[..3]);
}

#[tokio::test(start_paused = true)]
async fn follower_with_waiting_session_reads_is_not_lazy() {
    let (cluster, [leader, _, far]) = busy().await;
    let reading = async {
        let mut longest = Duration::ZERO;
        for _ in 0..20 {
            let written = cluster.put(leader, "k", "v").await.unwrap();
            let start = Instant::now();
            cluster
                .group(far)
                .get("k".into(), ReadLevel::Session, session_context(&written.receipt, 1_000))
                .await
                .unwrap();
            longest = longest.max(start.elapsed());
        }
        longest
    };
    let (longest, _) = tokio::join!(reading, sequential_writes(&cluster, leader, 300));
    assert!(longest < Duration::from_millis(12), "a reader waited {longest:?}");
}
