//! Tests of a node that misses a split, and still holds the parent's rows when it returns.

use super::{
    check_rows, cluster_with_rows, create_with_rows, is_sealed, letters, move_replica, newest_map,
    recovery::{RECOVER_AFTER, recover_and_check},
    split, write_all,
};
use crate::support::{Setup, TestCluster, wait_until};
use kvorum_api::ShardId;
use kvorum_consensus::{
    metadata::{ClusterMap, KeyspaceSpec},
    net::peers::MessageKind,
};
use kvorum_storage::Journal as _;
use std::time::Duration;
use tokio::time::sleep;

const LATE: u64 = 3;

/// Starts the late node with the newest map, or with the one that it had.
async fn bring_back(cluster: &mut TestCluster, has_new_map: bool) {
    if has_new_map {
        let map = ClusterMap::clone(&newest_map(cluster));
        cluster.saved_maps.insert(LATE, map);
    }
    cluster.start(LATE).await;
}

/// A cluster that keeps no log for a replica that lags.
async fn cluster_without_spare_log() -> (TestCluster, ShardId) {
    let cluster = TestCluster::bootstrapped_with(Setup::Metadata(3), |cluster| {
        cluster.limits.follower_log_bytes_max = 0;
        cluster.limits.journal_bytes_max = 0;
        cluster.limits.recover_after = RECOVER_AFTER;
        cluster.limits.change_age_max = Duration::from_secs(3_600);
    })
    .await;
    let shard = create_with_rows(&cluster, KeyspaceSpec::default()).await;
    (cluster, shard)
}

/// The other nodes restart meanwhile, so no leader remembers that the node lags.
#[tokio::test(start_paused = true)]
async fn late_node_opens_no_child_until_its_parent_is_sealed() {
    let (mut cluster, parent) = cluster_with_rows(3).await;
    cluster.stop(LATE).await;
    let children = split(&cluster, parent, "m").await;
    write_all(&cluster, &letters("new")).await;
    cluster.wait_hibernated(parent).await;
    for id in [1, 2] {
        cluster.stop(id).await;
        cluster.start(id).await;
    }
    cluster.network.cut(&[LATE]);
    bring_back(&mut cluster, true).await;
    sleep(Duration::from_secs(3)).await;
    let late = cluster.nodes[&LATE].clone();
    assert!(!is_sealed(&late, parent) && children.iter().all(|child| late.replica(*child).is_none()));
    let workers = late.status().workers;
    assert!(workers.iter().any(|it| it.name == "reconcile" && it.last_failure.is_none()), "{workers:?}");

    cluster.network.heal();
    wait_until("the seal", || is_sealed(&late, parent)).await;
    check_rows(&cluster, &letters("new")).await;
}

#[tokio::test(start_paused = true)]
async fn late_node_catches_up_over_two_generations_by_log_or_by_snapshot() {
    for (by_snapshot, has_new_map) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut cluster, parent) = match by_snapshot {
            true => cluster_without_spare_log().await,
            false => cluster_with_rows(3).await,
        };
        cluster.crash(LATE).await;
        write_all(&cluster, &letters("before")).await;
        let [low, _] = split(&cluster, parent, "m").await;
        split(&cluster, low, "f").await;
        write_all(&cluster, &letters("new")).await;
        sleep(Duration::from_secs(2)).await;
        let snapshots = cluster.network.arrived(MessageKind::SnapshotFinish);
        bring_back(&mut cluster, has_new_map).await;
        check_rows(&cluster, &letters("new")).await;
        assert!(!by_snapshot || cluster.network.arrived(MessageKind::SnapshotFinish) > snapshots);
        assert!(is_sealed(&cluster.nodes[&LATE], parent) && is_sealed(&cluster.nodes[&LATE], low));
    }
}

/// The node applies `Seal`, which writes the state of a child that is no longer its own. Or its parent is gone too.
#[tokio::test(start_paused = true)]
async fn late_node_erases_what_was_moved_away_and_nothing_else() {
    for (moves_parent, has_new_map) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut cluster, parent) = cluster_with_rows(4).await;
        cluster.stop(LATE).await;
        let [low, _] = split(&cluster, parent, "m").await;
        write_all(&cluster, &letters("new")).await;
        move_replica(&cluster, low, LATE, 4).await;
        if moves_parent {
            move_replica(&cluster, parent, LATE, 4).await;
        }
        bring_back(&mut cluster, has_new_map).await;
        check_rows(&cluster, &letters("new")).await;
        cluster.crash(LATE).await;
        cluster.start(LATE).await;
        check_rows(&cluster, &letters("new")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn parent_leaves_the_map_after_the_retention_and_a_late_node_catches_up() {
    for has_new_map in [false, true] {
        let (mut cluster, parent) = cluster_without_spare_log().await;
        cluster.stop(LATE).await;
        split(&cluster, parent, "m").await;
        write_all(&cluster, &letters("new")).await;
        for is_expired in [false, true] {
            for id in [1, 2] {
                cluster.stop(id).await;
            }
            sleep(Duration::from_secs(2_000)).await;
            for id in [1, 2] {
                cluster.start(id).await;
            }
            sleep(Duration::from_secs(10)).await;
            assert_eq!(newest_map(&cluster).shards.contains_key(&parent), !is_expired);
        }
        bring_back(&mut cluster, has_new_map).await;
        check_rows(&cluster, &letters("new")).await;
        for id in cluster.nodes.keys() {
            wait_until("the parent is gone", || !cluster.journals[id].groups().contains(&parent.into())).await;
        }
        // They would run on through the long sleeps of the next round.
        for id in 1..=3 {
            cluster.stop(id).await;
        }
    }
}

/// No leader remembers that the node lags, because the others restart.
#[tokio::test(start_paused = true)]
async fn retired_parent_keeps_its_log_for_a_late_node() {
    let (mut cluster, parent) = cluster_with_rows(3).await;
    cluster.stop(LATE).await;
    for id in [1, 2] {
        cluster.stop(id).await;
        cluster.start(id).await;
    }
    write_all(&cluster, &letters("missed")).await;
    split(&cluster, parent, "m").await;
    sleep(Duration::from_secs(10)).await;
    bring_back(&mut cluster, false).await;
    check_rows(&cluster, &letters("missed")).await;
    assert_eq!(cluster.network.arrived(MessageKind::SnapshotBegin), 0);
}

/// Node 1 gives up the parent for a sealed snapshot, or because it has left the map. The others are lost before it has
/// a snapshot of any child.
#[tokio::test(start_paused = true)]
async fn late_node_keeps_its_rows_for_a_recovery_until_it_has_newer_ones() {
    for has_left_the_map in [false, true] {
        let (mut cluster, parent) = cluster_without_spare_log().await;
        check_rows(&cluster, &letters("old")).await;
        cluster.stop(1).await;
        write_all(&cluster, &letters("lost")).await;
        let [low, high] = split(&cluster, parent, "m").await;
        split(&cluster, low, "f").await;
        if has_left_the_map {
            cluster.stop(2).await;
            cluster.stop(3).await;
            sleep(Duration::from_secs(4_000)).await;
            cluster.start(2).await;
            cluster.start(3).await;
        }
        sleep(Duration::from_secs(15)).await;
        assert_eq!(newest_map(&cluster).shards.contains_key(&parent), !has_left_the_map);
        for id in [2, 3] {
            cluster.network.delay(id, 1, Duration::from_millis(50));
        }
        let late = cluster.start(1).await;
        wait_until("an empty child", || late.replica(high).is_some()).await;
        cluster.network.cut(&[2, 3]);
        assert_eq!(cluster.status(1, high).state.settings, None);
        for id in 1..=3 {
            cluster.crash(id).await;
        }
        cluster.start(1).await;
        recover_and_check(&cluster, &letters("old")).await;
        cluster.stop(1).await;
    }
}
