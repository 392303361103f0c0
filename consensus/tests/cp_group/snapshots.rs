//! Tests of log purging and snapshot transfer to lagging followers.

use super::{
    elections::assert_commits_within,
    fixture::{GroupCluster, SPEC, context, put},
};
use kvorum_api::{GroupId, ReadLevel};
use kvorum_consensus::{Lane, Replicator, net::peers::MessageKind};
use kvorum_storage::{Engine, Journal, StorageError};
use std::time::Duration;

/// Limits under which the log is purged at once and never kept for a follower.
fn with_tight_limits() -> GroupCluster {
    let mut cluster = GroupCluster::new();
    cluster.budget.journal_bytes_max = 0;
    cluster.budget.follower_log_bytes_max = 0;
    cluster.budget.snapshot_chunk_bytes = 1_024;
    cluster
}

async fn fill(cluster: &GroupCluster, from: u32, to: u32) {
    for n in from..to {
        let command = put(&format!("k{n:04}"), &"v".repeat(100));
        while cluster.group(cluster.leader().await).write(command.clone(), context(5_000)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn purged_beyond(cluster: &GroupCluster, node: u64, index: u64) {
    cluster.eventually("the log is purged", || cluster.group(node).status().purged_index >= index).await;
}

/// Nodes 1 and 2 with a purged log. Node 3 has never run and will need a snapshot.
async fn two_nodes_with_purged_log() -> GroupCluster {
    let mut cluster = with_tight_limits();
    cluster.start(1).await;
    cluster.start(2).await;
    cluster.bootstrap().await;
    fill(&cluster, 0, 100).await;
    let leader = cluster.leader().await;
    purged_beyond(&cluster, leader, 90).await;
    cluster
}

/// Whether a node's own replica has a row written by [`fill`].
async fn has_row(cluster: &GroupCluster, node: u64, key: &str) -> bool {
    let found = cluster.get(node, key, ReadLevel::Local).await.unwrap();
    found.entry.and_then(|entry| entry.value).is_some_and(|value| value == "v".repeat(100))
}

#[tokio::test(start_paused = true)]
async fn journal_over_its_limit_is_flushed_and_purged() {
    let mut cluster = with_tight_limits();
    cluster.start_all().await;
    cluster.bootstrap().await;
    fill(&cluster, 0, 50).await;
    for node in 1..=3 {
        purged_beyond(&cluster, node, 40).await;
        let status = cluster.group(node).status();
        assert!(status.purged_index <= status.flushed_index, "{status:?}");
    }
    for node in 1..=3 {
        cluster.crash(node).await;
    }
    cluster.start_all().await;
    assert_eq!(cluster.value("k0000").await, Some("v".repeat(100)));
    fill(&cluster, 50, 60).await;
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_for_a_far_replica_takes_few_round_trips() {
    let mut cluster = two_nodes_with_purged_log().await;
    for node in 1..=2 {
        cluster.net.delay_lane(node, 3, Lane::Bulk, Duration::from_millis(150));
    }
    cluster.start(3).await;
    cluster.converged().await;
    assert!(has_row(&cluster, 3, "k0099").await);
    let chunks = cluster.net.arrived(MessageKind::SnapshotChunk);
    assert!((2..=8).contains(&chunks), "{chunks} chunks for over 10 KiB, of which the first has 1 KiB");
}

/// The leader's snapshot for node 3 takes about a minute, and its entries do not reach the other follower. Returns the
/// leader and that follower.
async fn leave_only_a_slow_snapshot(cluster: &mut GroupCluster) -> (u64, u64) {
    let leader = cluster.leader().await;
    let follower = 3 - leader;
    cluster.net.delay_lane(leader, 3, Lane::Bulk, Duration::from_secs(3));
    cluster.start(3).await;
    cluster.eventually("the snapshot begins", || cluster.net.arrived(MessageKind::SnapshotChunk) > 0).await;
    cluster.net.delay_lane(leader, follower, Lane::Data, Duration::from_secs(3_600));
    assert!(cluster.group(leader).write(put("k", "stuck"), context(100)).await.is_err());
    (leader, follower)
}

#[tokio::test(start_paused = true)]
async fn leader_whose_majority_needs_a_slow_snapshot_lets_another_lead() {
    let mut cluster = two_nodes_with_purged_log().await;
    let (_, follower) = leave_only_a_slow_snapshot(&mut cluster).await;
    assert_commits_within(&cluster, &[follower], 10).await;
}

#[tokio::test(start_paused = true)]
async fn slow_snapshot_finishes_if_no_leader_has_a_faster_way() {
    let mut cluster = two_nodes_with_purged_log().await;
    let (leader, follower) = leave_only_a_slow_snapshot(&mut cluster).await;
    cluster.net.delay_lane(follower, 3, Lane::Bulk, Duration::from_secs(3));
    cluster.net.delay_lane(follower, leader, Lane::Data, Duration::from_secs(3_600));
    assert_commits_within(&cluster, &[leader, follower], 60).await;
}

#[tokio::test(start_paused = true)]
async fn follower_behind_purged_log_gets_a_snapshot() {
    let mut cluster = with_tight_limits();
    cluster.start_all().await;
    cluster.bootstrap().await;
    fill(&cluster, 0, 20).await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.crash(follower).await;
    fill(&cluster, 20, 120).await;
    let last = cluster.group(leader).status().last_log_index;
    purged_beyond(&cluster, leader, last.saturating_sub(3)).await;
    cluster.start(follower).await;
    fill(&cluster, 120, 140).await;
    cluster.converged().await;
    assert!(cluster.net.arrived(MessageKind::SnapshotFinish) >= 1);
    assert!(has_row(&cluster, follower, "k0100").await);
}

#[tokio::test(start_paused = true)]
async fn lost_chunk_replies_do_not_restart_the_snapshot() {
    let mut cluster = two_nodes_with_purged_log().await;
    cluster.net.lose_replies(MessageKind::SnapshotChunk, 3);
    cluster.start(3).await;
    cluster.converged().await;
    assert_eq!(cluster.net.arrived(MessageKind::SnapshotBegin), 1, "lost replies cost a chunk, not the whole");
    assert!(has_row(&cluster, 3, "k0050").await);
    // Log replication continues after the install, including across a restart.
    fill(&cluster, 100, 110).await;
    cluster.crash(3).await;
    cluster.start(3).await;
    fill(&cluster, 110, 120).await;
    cluster.converged().await;
}

/// A transport that cancels a call drops the handler's future. The step continues, and the retry joins it.
#[tokio::test(start_paused = true)]
async fn retried_snapshot_message_joins_the_cancelled_step() {
    let mut cluster = two_nodes_with_purged_log().await;
    cluster.net.cancel_calls(MessageKind::SnapshotBegin, 1);
    cluster.net.cancel_calls(MessageKind::SnapshotChunk, 3);
    cluster.net.cancel_calls(MessageKind::SnapshotFinish, 3);
    cluster.start(3).await;
    cluster.converged().await;
    // The replicas converge on install, while the sender is still retrying.
    cluster.eventually("the repeated finish arrived", || cluster.net.arrived(MessageKind::SnapshotFinish) == 4).await;
    assert_eq!(cluster.net.arrived(MessageKind::SnapshotBegin), 2, "the cancelled message and its retry");
    let competing = cluster.net.competing_begins();
    assert!(!competing.is_empty(), "a newer snapshot began while one was being installed");
    for response in competing {
        assert!(response.as_ref().is_err_and(|why| why.contains("retry later")), "{response:?}");
    }
    assert!(cluster.running[&3].engine.stages().unwrap().is_empty(), "no stage is left behind");
    assert_eq!(cluster.running[&3].health.causes().poisoned, None);
    fill(&cluster, 100, 110).await;
    cluster.converged().await;
}

/// Corrupt input from a peer is not a local disk failure.
#[tokio::test(start_paused = true)]
async fn corrupt_chunk_is_rejected_without_poisoning() {
    let mut cluster = two_nodes_with_purged_log().await;
    cluster.net.damage(MessageKind::SnapshotChunk, 1);
    cluster.start(3).await;
    cluster.converged().await;
    assert_eq!(cluster.net.arrived(MessageKind::SnapshotBegin), 2, "the damaged attempt and the next one");
    assert_eq!(cluster.running[&3].health.causes().poisoned, None);
    cluster.eventually("no stage is left", || cluster.running[&3].engine.stages().unwrap().is_empty()).await;
    assert!(has_row(&cluster, 3, "k0050").await);
}

#[tokio::test(start_paused = true)]
async fn interrupted_install_is_finished_at_next_start() {
    let mut cluster = two_nodes_with_purged_log().await;
    cluster.disks[&3].engine.fail_next_flush(StorageError::Engine("pulled plug".into()));
    cluster.start(3).await;
    cluster.eventually("the installation has failed", || cluster.running[&3].health.causes().poisoned.is_some()).await;
    let group = GroupId::from(SPEC.shard);
    assert!(cluster.running[&3].journal.group(group).installing.is_some(), "it had begun");
    let refused = cluster.get(3, "k0050", ReadLevel::Local).await;
    assert!(refused.is_err(), "a half-installed shard serves no reads");
    cluster.crash(3).await;
    cluster.start(3).await;
    assert!(cluster.running[&3].journal.group(group).installing.is_none());
    assert!(has_row(&cluster, 3, "k0050").await);
    assert!(cluster.running[&3].engine.stages().unwrap().is_empty(), "no stage is left behind");
    fill(&cluster, 100, 110).await;
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn log_needed_by_a_follower_is_retained() {
    let mut cluster = GroupCluster::new();
    cluster.budget.journal_bytes_max = 0;
    cluster.start_all().await;
    cluster.bootstrap().await;
    fill(&cluster, 0, 20).await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    let had = cluster.group(follower).status().last_log_index;
    cluster.crash(follower).await;
    fill(&cluster, 20, 60).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cluster.group(leader).status().purged_index <= had);
    cluster.start(follower).await;
    cluster.converged().await;
    assert_eq!(cluster.net.arrived(MessageKind::SnapshotBegin), 0);
}

#[tokio::test(start_paused = true)]
async fn one_retention_round_trims_a_busy_second_of_changelog() {
    let mut cluster = GroupCluster::new();
    cluster.budget.change_bytes_max = 0;
    cluster.start_all().await;
    cluster.bootstrap().await;
    fill(&cluster, 0, 1).await;
    let group = cluster.group(cluster.leader().await);
    let mut command = put("k", "v");
    command.operations.extend((1..1_000).flat_map(|n| put(&format!("k{n}"), "v").operations));
    for _ in 0..30 {
        group.write(command.clone(), context(5_000)).await.unwrap();
    }
    group.run_retention().await;
    let state = group.shard().state();
    assert!(state.change_next_seq > 30_000);
    assert_eq!(state.change_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn leader_whose_snapshot_stalls_lets_the_connected_majority_elect() {
    let mut cluster = two_nodes_with_purged_log().await;
    let leader = cluster.leader().await;
    let follower = 3 - leader;
    cluster.net.delay_lane(leader, 3, Lane::Bulk, Duration::from_secs(600));
    cluster.start(3).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.net.cut_pair(leader, follower);
    super::elections::assert_commits_within(&cluster, &[follower, 3], 10).await;
}
