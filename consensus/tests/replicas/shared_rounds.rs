//! Tests of the ReadIndex rounds that the groups of a node share.

use super::context;
use crate::support::{SHARD, Setup, TestCluster, wait_until};
use futures::future::join_all;
use kvorum_api::{NodeId, ReadLevel, ShardId};
use kvorum_consensus::{Replicator as _, net::peers::MessageKind};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A cluster whose shards all have the key `k` and are led by node 1.
async fn led_by_first_node(count: u64) -> (TestCluster, Vec<ShardId>) {
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(count), |cluster| {
        let mut map = cluster.map.lock();
        map.shards.values_mut().for_each(|row| row.preferred_leader = NodeId(1));
        cluster.timing.hibernate_after = Duration::ZERO;
    })
    .await;
    let shards: Vec<ShardId> = (1..=count).map(ShardId).collect();
    wait_until("node 1 leads all", || shards.iter().all(|shard| cluster.leader(*shard) == Some(1))).await;
    for shard in &shards {
        cluster.put_anywhere(*shard, "k", "old").await;
    }
    (cluster, shards)
}

async fn read_all(cluster: &TestCluster, shards: &[ShardId]) {
    let reads = shards.iter().map(|shard| cluster.get(1, *shard, "k", ReadLevel::Linearizable));
    for found in join_all(reads).await {
        assert_eq!(found.expect("node 1 leads").as_deref(), Some("old"));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_of_eight_shards_share_one_message() {
    let (cluster, shards) = led_by_first_node(8).await;
    read_all(&cluster, &shards).await;
    let rounds = || cluster.replica(1, SHARD).group().unwrap().read_rounds();
    let messages = cluster.network.departed(MessageKind::TermCheck);
    let rounds_before = rounds();
    for _ in 0..20 {
        read_all(&cluster, &shards).await;
    }
    assert_eq!(cluster.network.departed(MessageKind::TermCheck) - messages, 20);
    assert_eq!(rounds() - rounds_before, 20, "no read fell back to the group's own round");
}

#[tokio::test(start_paused = true)]
async fn slow_follower_delays_one_read_briefly() {
    for slow in [2, 3] {
        let (cluster, shards) = led_by_first_node(2).await;
        read_all(&cluster, &shards).await;
        cluster.network.delay(1, slow, Duration::from_secs(5));
        for limit_ms in [70, 10, 10] {
            let start = Instant::now();
            read_all(&cluster, &shards).await;
            assert!(start.elapsed() <= Duration::from_millis(limit_ms), "{slow}");
        }
    }
}

/// Only term checks reach the followers, so nothing else tells the leader that it was deposed.
#[tokio::test(start_paused = true)]
async fn follower_that_voted_again_does_not_confirm_the_old_term() {
    let (cluster, _) = led_by_first_node(1).await;
    cluster.network.cut(&[1]);
    wait_until("another leader", || cluster.leader(SHARD) != Some(1)).await;
    while cluster.put(cluster.leader(SHARD).unwrap(), SHARD, "k", "new").await.is_err() {
        sleep(Duration::from_millis(20)).await;
    }
    cluster.network.lose_requests(MessageKind::Append, u32::MAX);
    cluster.network.heal();
    let checks = cluster.network.arrived(MessageKind::TermCheck);
    assert!(cluster.get(1, SHARD, "k", ReadLevel::Linearizable).await.is_err());
    assert!(cluster.network.arrived(MessageKind::TermCheck) > checks);
}

#[tokio::test(start_paused = true)]
async fn multi_get_takes_one_round() {
    let (cluster, _) = led_by_first_node(1).await;
    let replica = cluster.replica(1, SHARD);
    let keys = vec!["k".into(), "absent".into(), "k".into()];
    let before = replica.group().unwrap().read_rounds();
    let found = replica.get_many(keys.clone(), ReadLevel::Linearizable, context()).await.into_per_key();
    let values: Vec<_> = found.into_iter().map(|found| found.unwrap().entry.and_then(|entry| entry.value)).collect();
    assert_eq!(values, [Some("old".into()), None, Some("old".into())]);
    assert_eq!(replica.group().unwrap().read_rounds() - before, 1);
    let on_follower = cluster.replica(2, SHARD).get_many(keys, ReadLevel::Linearizable, context()).await;
    assert_eq!(on_follower.into_per_key().iter().filter(|found| found.is_err()).count(), 3);
}
