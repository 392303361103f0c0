//! Tests of map synchronization: edits after a short absence, the whole map after a long one.

use super::commands::{bulky, create, drop_keyspace, run_command, small};
use crate::support::{Setup, TestCluster, wait_until};
use futures::future::try_join_all;
use kvorum_api::NodeId;
use kvorum_consensus::{
    metadata::{ClusterMap, ShardStage},
    node::SizeLimits,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Seven initial members; nodes 6 and 7 have no metadata replica.
async fn seven_nodes() -> TestCluster {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(7)).await;
    let map = cluster.nodes[&7].map();
    assert_eq!((map.metadata.len(), map.nodes.len()), (5, 7));
    assert!(map.is_bootstrapped());
    cluster
}

async fn make_changes(cluster: &TestCluster, count: u32) -> u64 {
    let mut revision = 0;
    for number in 0..count / 2 {
        run_command(&cluster.nodes[&1], small("comes-and-goes")).await.expect("a majority lives");
        if number + 1 < count / 2 {
            revision = run_command(&cluster.nodes[&1], drop_keyspace("comes-and-goes"))
                .await
                .expect("a majority lives")
                .revision;
        }
    }
    revision
}

#[tokio::test(start_paused = true)]
async fn node_without_metadata_replica_syncs_and_runs_commands() {
    let cluster = seven_nodes().await;
    let made = run_command(&cluster.nodes[&7], create("orders", 4)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    assert!(cluster.nodes[&6].map().keyspace("orders").is_some());
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_few_changes_receives_edits() {
    let mut cluster = seven_nodes().await;
    let ballast = run_command(&cluster.nodes[&1], bulky("ballast", 60)).await.unwrap();
    cluster.wait_for_revision(ballast.revision).await;
    wait_until("the shards", || cluster.nodes[&7].map().shards.values().all(|row| row.stage == ShardStage::Ready))
        .await;
    cluster.crash(7).await;
    let revision = make_changes(&cluster, 10).await;
    cluster.network.response_bytes.lock().clear();
    cluster.start(7).await;
    cluster.wait_for_revision(revision).await;
    let map_bytes = cluster.nodes[&7].map().encode().len();
    let response_bytes = cluster.network.response_bytes.lock()[&NodeId(7)];
    assert!(response_bytes < map_bytes / 4, "{response_bytes} bytes answered, the whole map has {map_bytes}");
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_500_changes_catches_up() {
    let mut cluster = seven_nodes().await;
    cluster.crash(7).await;
    cluster.crash(3).await;
    let revision = make_changes(&cluster, 500).await;
    assert!(revision > cluster.saved_maps[&7].revision + 1_000);
    let follower = cluster.start(7).await;
    let replica = cluster.start(3).await;
    cluster.wait_for_revision(revision).await;
    assert_eq!(follower.map().keyspaces.len(), 1);
    wait_until("one map", || follower.map() == cluster.nodes[&1].map() && replica.map() == follower.map()).await;
}

/// The changelog no longer reaches back to the node's map, and the cached whole map is no newer than that.
#[tokio::test(start_paused = true)]
async fn node_behind_truncated_changelog_gets_newer_map() {
    let limits = SizeLimits { change_age_max: Duration::from_secs(1), ..SizeLimits::default() };
    let mut cluster = TestCluster::bootstrapped_with(Setup::Metadata(7), |cluster| cluster.limits = limits).await;
    cluster.crash(7).await;
    cluster.saved_maps.clear();
    // It receives a whole map, which the sender caches, and then edits.
    cluster.start(7).await;
    for round in 0..5 {
        let made = run_command(&cluster.nodes[&1], small(&format!("seen-{round}"))).await.unwrap();
        cluster.wait_for_revision(made.revision).await;
    }
    cluster.crash(7).await;
    let mut revision = 0;
    for round in 0..5 {
        sleep(Duration::from_secs(5)).await;
        revision = run_command(&cluster.nodes[&1], small(&format!("missed-{round}"))).await.unwrap().revision;
    }
    sleep(Duration::from_secs(5)).await;
    let node = cluster.start(7).await;
    cluster.wait_for_revision(revision).await;
    let workers = node.status().workers;
    let failure = workers.into_iter().find(|worker| worker.name == "map").unwrap().last_failure;
    assert!(failure.as_ref().is_none_or(|failure| !failure.why.contains("did not advance the map")), "{failure:?}");
}

#[tokio::test(start_paused = true)]
async fn a_large_map_arrives_in_pages() {
    let mut cluster = seven_nodes().await;
    cluster.crash(6).await;
    run_command(&cluster.nodes[&1], bulky("orders", 130)).await.unwrap();
    let node = cluster.start(6).await;
    let revision = cluster.nodes[&1].map().revision;
    cluster.wait_for_revision(revision).await;
    assert_eq!(node.map().shards.len(), 131);
    assert!(node.map().encode().len() > 1 << 20);
}

/// Any metadata replica serves syncs, even without a leader.
#[tokio::test(start_paused = true)]
async fn node_syncs_from_any_live_metadata_replica() {
    let mut cluster = seven_nodes().await;
    cluster.crash(1).await;
    cluster.crash(2).await;
    let made = run_command(&cluster.nodes[&7], create("k", 1)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_keep_their_map_while_metadata_is_down() {
    let mut cluster = seven_nodes().await;
    let made = run_command(&cluster.nodes[&7], create("k", 2)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    for id in 1..=5 {
        cluster.crash(id).await;
    }
    sleep(Duration::from_secs(30)).await;
    let before = cluster.nodes[&6].map();
    cluster.crash(6).await;
    let node = cluster.start(6).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(node.map(), before);
    assert_eq!(node.map().shards_of(made.keyspace.unwrap()).len(), 2);
    for id in 1..=5 {
        cluster.start(id).await;
    }
    let made = run_command(&cluster.nodes[&6], create("later", 2)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
}

/// A catch-up sees all earlier changes. Without a metadata quorum, callers share one failed check instead of each
/// waiting.
#[tokio::test(start_paused = true)]
async fn catch_up_sees_earlier_changes_and_fails_fast_without_quorum() {
    let mut cluster = seven_nodes().await;
    let time_limit = Duration::from_secs(5);
    for round in 0..10 {
        let made = run_command(&cluster.nodes[&(round % 7 + 1)], small(&format!("k{round}"))).await.unwrap();
        let catch_ups = cluster
            .nodes
            .values()
            .flat_map(|node| [node.catch_up_with_map(time_limit), node.catch_up_with_map(time_limit)]);
        try_join_all(catch_ups).await.unwrap();
        assert!(cluster.nodes.values().all(|node| node.map().revision >= made.revision), "round {round}");
    }
    for id in 1..=3 {
        cluster.crash(id).await;
    }
    let began = Instant::now();
    for _ in 0..20 {
        cluster.nodes[&7].catch_up_with_map(time_limit).await.unwrap_err();
    }
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    cluster.start(1).await;
    while cluster.nodes[&7].catch_up_with_map(time_limit).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(60), "three of five hold the metadata again");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Committed changes are restored from the persisted maps or from the log.
#[tokio::test(start_paused = true)]
async fn map_survives_power_loss_on_all_nodes() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    for round in 0..3 {
        let made = run_command(&cluster.nodes[&1], create(&format!("k-{round}"), 4)).await.unwrap();
        cluster.wait_for_revision(made.revision).await;
        let before = ClusterMap::clone(&cluster.nodes[&1].map());
        for id in 1..=3 {
            cluster.crash(id).await;
        }
        if round == 2 {
            // Without the persisted maps, only the log remains.
            cluster.saved_maps.clear();
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
        let shards = |map: &ClusterMap| map.shards.keys().copied().collect::<Vec<_>>();
        let is_same = |map: &ClusterMap| map.keyspaces == before.keyspaces && shards(map) == shards(&before);
        wait_until("the map", || cluster.nodes.values().all(|node| is_same(&node.map()))).await;
    }
}
