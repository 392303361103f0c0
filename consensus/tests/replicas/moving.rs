//! Tests of leader placement, leader transfer and settings changes.

use crate::support::{SHARD, Setup, TestCluster, wait_until};
use kvorum_api::{NodeId, ReadLevel, ShardId};
use kvorum_consensus::{net::peers::MessageKind, node::Timing};
use kvorum_storage::command::ChangeImages;
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn leaders_move_back_after_a_restart() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(3)).await;
    let shards: Vec<ShardId> = (1..=3).map(ShardId).collect();
    let preferred = |shard: &ShardId| 1 + shard.0 % 3;
    wait_for_preferred_leaders(&cluster, &shards).await;
    cluster.stop(preferred(&SHARD)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    assert_ne!(cluster.leader(SHARD), Some(preferred(&SHARD)));
    cluster.start(preferred(&SHARD)).await;
    wait_for_preferred_leaders(&cluster, &shards).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_keeps_failing_gets_its_leader_back_later() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let preferred = 1 + SHARD.0 % 3;
    wait_for_preferred_leaders(&cluster, &[SHARD]).await;
    for seconds_min in [5, 20] {
        cluster.crash(preferred).await;
        cluster.put_anywhere(SHARD, "k", "v").await;
        let returned_at = Instant::now();
        cluster.start(preferred).await;
        wait_for_preferred_leaders(&cluster, &[SHARD]).await;
        assert!((seconds_min..seconds_min + 5).contains(&returned_at.elapsed().as_secs()), "{returned_at:?}");
    }
}

/// Waits until every shard is led on its preferred node. Writes keep the groups active.
async fn wait_for_preferred_leaders(cluster: &TestCluster, shards: &[ShardId]) {
    for _ in 0..60 {
        for shard in shards {
            cluster.put_anywhere(*shard, "k", "v").await;
        }
        if shards.iter().all(|shard| cluster.leader(*shard) == Some(1 + shard.0 % 3)) {
            return;
        }
        sleep(Duration::from_millis(500)).await;
    }
    let leaders: Vec<_> = shards.iter().map(|shard| cluster.leader(*shard)).collect();
    panic!("leaders are on {leaders:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_move_to_an_ineligible_node() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let shards = [SHARD];
    wait_for_preferred_leaders(&cluster, &shards).await;
    let preferred = 1 + SHARD.0 % 3;
    cluster.nodes[&preferred].set_disk_full(Some("no room".to_owned()));
    wait_until("it hands over", || cluster.leader(SHARD).is_some_and(|leader| leader != preferred)).await;
    for _ in 0..40 {
        cluster.put_anywhere(SHARD, "k", "v").await;
        assert_ne!(cluster.leader(SHARD), Some(preferred));
        sleep(Duration::from_millis(500)).await;
    }
    cluster.nodes[&preferred].set_disk_full(None);
    wait_for_preferred_leaders(&cluster, &shards).await;
}

#[tokio::test(start_paused = true)]
async fn leader_applies_the_desired_settings() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(2)).await;
    let open = ShardId(2);
    cluster.wait_hibernated(SHARD).await;
    cluster.put_anywhere(open, "k", "v").await;
    cluster.change(|map| map.keyspaces.values_mut().for_each(|row| row.images = ChangeImages::New)).await;
    wait_until("every replica has the new settings", || {
        [SHARD, open].iter().all(|shard| {
            let images = |id: u64| cluster.status(id, *shard).state.settings.map(|settings| settings.images);
            (1..=3).all(|id| images(id) == Some(ChangeImages::New))
        })
    })
    .await;
    cluster.wait_hibernated(SHARD).await;
}

/// After a failed transfer openraft lets the leader neither propose nor send heartbeats, and the only other live
/// replica does not campaign. The leader must be re-elected.
#[tokio::test(start_paused = true)]
async fn leader_is_reelected_after_failed_transfer() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let transferee = 1 + leader % 3;
    let third = 1 + (leader + 1) % 3;
    cluster.crash(third).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let term = cluster.status(leader, SHARD).term;
    assert_eq!(cluster.leader(SHARD), Some(leader));
    cluster.network.lose_requests(MessageKind::TransferLeader, u32::MAX);
    // The transferee will not campaign, and the leader does not know that yet.
    cluster.machines[&transferee].ahead_ms.store(10_000, Ordering::SeqCst);
    let degraded = || cluster.nodes[&transferee].status().degraded;
    wait_until("the clock is suspect", || degraded().iter().any(|why| why.starts_with("clock_suspect"))).await;
    let moved = cluster.replica(leader, SHARD).transfer(Some(NodeId(transferee)), Duration::from_millis(100)).await;
    assert!(moved.is_err());
    let start = Instant::now();
    while cluster.put(leader, SHARD, "k", "w").await.is_err() {
        assert!(start.elapsed() < Duration::from_secs(10), "the leader is stuck in the transfer");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(cluster.status(leader, SHARD).term > term);
}

/// The transfer request may arrive late. A leader that hibernated and resumed the same term would use the lease that
/// the transfer gave up.
#[tokio::test(start_paused = true)]
async fn group_does_not_hibernate_in_a_term_with_a_transfer() {
    let timing = Timing { hibernate_after: Duration::from_secs(2), ..Timing::default() };
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| cluster.timing = timing).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    // Woken by a read, it has nothing unflushed and would hibernate as soon as it is idle.
    cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.unwrap();
    sleep(Duration::from_millis(1_500)).await;
    let term = cluster.status(leader, SHARD).term;
    let requests = cluster.network.arrived(MessageKind::Hibernate);
    cluster.network.lose_requests(MessageKind::TransferLeader, u32::MAX);
    let to = NodeId(1 + leader % 3);
    // A transfer does not count as use, so the group stays idle.
    assert!(cluster.replica(leader, SHARD).transfer(Some(to), Duration::from_millis(100)).await.is_err());
    while cluster.status(leader, SHARD).term == term {
        assert_eq!(cluster.network.arrived(MessageKind::Hibernate), requests);
        sleep(Duration::from_millis(5)).await;
    }
    let followers = (1..=3).filter(|id| *id != leader);
    for id in followers {
        assert!(cluster.status(id, SHARD).term >= term);
    }
}
