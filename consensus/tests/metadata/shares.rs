//! Tests of how the shares of a bound and of a history limit follow use.

use super::{
    commands::run_command,
    splits::{NAME, create_with_rows, current_node, newest_map, split},
};
use crate::support::{Setup, TestCluster, WAIT_TIMEOUT, context, put, wait_until};
use kvorum_api::{ReadLevel, ShardId};
use kvorum_consensus::{
    Replicator as _,
    metadata::{KeyspaceSpec, METADATA_SHARD, MetadataCommand},
};
use kvorum_storage::{CpShard, Outcome};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// Room for about 125 rows.
pub const LIMIT: u64 = 512 << 10;
pub const VALUE_BYTES: usize = 4 << 10;
pub const DAY_MS: u64 = 86_400_000;

async fn four_ranges() -> TestCluster {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let spec = KeyspaceSpec { split_at: vec!["g".into(), "m".into(), "s".into()], ..KeyspaceSpec::default() };
    create_with_rows(&cluster, spec).await;
    cluster
}

pub async fn configure(cluster: &TestCluster, command: MetadataCommand) {
    run_command(current_node(cluster), command).await.expect("it is valid");
    sleep(Duration::from_secs(3)).await;
}

pub fn bound(bytes: u64) -> MetadataCommand {
    MetadataCommand::ConfigureBound { name: NAME.to_owned(), bytes_max: Some(bytes), default_ttl_ms: None }
}

pub fn shard_ids(cluster: &TestCluster) -> Vec<ShardId> {
    let map = newest_map(cluster);
    map.shards_of(map.keyspace(NAME).expect("it was created").id).iter().map(|row| row.shard).collect()
}

/// The furthest replica of each shard.
pub fn shards(cluster: &TestCluster) -> Vec<Arc<CpShard>> {
    let furthest = |shard: ShardId| {
        let replicas = cluster.nodes.values().filter_map(|node| node.replica(shard));
        replicas.map(|replica| replica.shard().clone()).max_by_key(|shard| shard.state().applied.position)
    };
    shard_ids(cluster).into_iter().filter_map(furthest).collect()
}

pub fn evictions(cluster: &TestCluster) -> Vec<u64> {
    shards(cluster).iter().map(|shard| shard.state().usage.expect("it has a bound").evicted_rows).collect()
}

async fn write(cluster: &TestCluster, shard: ShardId, key: &str) -> Outcome {
    loop {
        sleep(Duration::from_millis(2)).await;
        for id in cluster.nodes.keys() {
            let command = put(key, &"v".repeat(VALUE_BYTES), Some(DAY_MS));
            if let Ok(written) = cluster.replica(*id, shard).write(command, context(5_000)).await {
                return written.outcome;
            }
        }
    }
}

/// Writes rows to the range at `at`, and checks the shares of the bound after each.
async fn fill(cluster: &TestCluster, at: usize, prefix: &str, rows: usize) {
    let shard = shard_ids(cluster)[at];
    for number in 0..rows {
        let outcome = timeout(WAIT_TIMEOUT, write(cluster, shard, &format!("{prefix}{number}"))).await;
        assert!(matches!(outcome, Ok(Outcome::Written { applied: true, .. })), "{outcome:?}");
        let fills: Vec<_> = shards(cluster).iter().map(|shard| shard.bound_fill()).collect();
        assert!(fills.iter().map(|fill| fill.share.max(fill.used)).sum::<u64>() <= LIMIT, "{fills:?}");
    }
}

/// Reads rows of the range at `at` from its leader. All must exist.
async fn read_all(cluster: &TestCluster, at: usize, prefix: &str, rows: usize) {
    let shard = shard_ids(cluster)[at];
    for number in 0..rows {
        let key = format!("{prefix}{number}");
        let mut is_found = false;
        for id in cluster.nodes.keys() {
            let read =
                cluster.replica(*id, shard).get(key.clone().into(), ReadLevel::Linearizable, context(5_000)).await;
            is_found |= read.is_ok_and(|read| read.entry.is_some());
        }
        assert!(is_found, "{key} is evicted");
    }
}

#[tokio::test(start_paused = true)]
async fn room_follows_the_writes_comes_from_the_oldest_rows_and_then_rests() {
    let cluster = four_ranges().await;
    configure(&cluster, bound(LIMIT)).await;
    fill(&cluster, 0, "a", 80).await;
    fill(&cluster, 1, "h", 20).await;
    assert_eq!(evictions(&cluster), [0; 4]);
    sleep(Duration::from_secs(10)).await;
    fill(&cluster, 3, "t", 50).await;
    let evicted = evictions(&cluster);
    assert!((20..50).contains(&evicted[0]) && evicted[1..] == [0; 3], "{evicted:?}");

    let is_idle = || shard_ids(&cluster).into_iter().all(|shard| cluster.is_hibernated(shard));
    sleep(Duration::from_secs(3)).await;
    wait_until("hibernation", is_idle).await;
    let keyspaces = newest_map(&cluster).keyspaces.clone();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(newest_map(&cluster).keyspaces, keyspaces);
    assert!(is_idle());
}

#[tokio::test(start_paused = true)]
async fn room_comes_from_the_least_read_shard_and_its_least_read_rows() {
    let cluster = four_ranges().await;
    configure(&cluster, bound(LIMIT)).await;
    fill(&cluster, 0, "a", 20).await;
    fill(&cluster, 1, "h", 80).await;
    sleep(Duration::from_secs(7)).await;
    for round in 0..10 {
        sleep(Duration::from_millis(1_500)).await;
        read_all(&cluster, 0, "a", 20).await;
        read_all(&cluster, 1, "h", 5).await;
        fill(&cluster, 3, &format!("t{round}-"), 5).await;
    }
    let evicted = evictions(&cluster);
    assert!(evicted[0] == 0 && evicted[1] >= 20, "{evicted:?}");
}

#[tokio::test(start_paused = true)]
async fn skewed_rows_that_fit_outlive_a_new_bound_a_lower_one_a_split_and_a_failover() {
    let mut cluster = four_ranges().await;
    fill(&cluster, 0, "a", 70).await;
    configure(&cluster, bound(2 * LIMIT)).await;
    configure(&cluster, bound(LIMIT)).await;
    split(&cluster, shard_ids(&cluster)[0], "b").await;
    let leader = cluster.wait_for_leader(METADATA_SHARD).await;
    cluster.crash(leader).await;
    sleep(Duration::from_secs(10)).await;
    fill(&cluster, 4, "t", 30).await;
    assert_eq!(evictions(&cluster), [0; 5]);
}

#[tokio::test(start_paused = true)]
async fn one_shard_keeps_most_of_the_history_limit_across_splits_of_others() {
    let cluster = four_ranges().await;
    let name = NAME.to_owned();
    configure(&cluster, MetadataCommand::ConfigureHistory { name, keep_ms: Some(DAY_MS), bytes_max: Some(LIMIT) })
        .await;
    fill(&cluster, 0, "a", 80).await;
    fill(&cluster, 0, "a", 80).await;
    for (at, key) in [(3, "t"), (4, "u")] {
        split(&cluster, shard_ids(&cluster)[at], key).await;
    }
    sleep(Duration::from_secs(3)).await;
    let fills: Vec<_> = shards(&cluster).iter().map(|shard| shard.history_fill()).collect();
    assert!(fills[0].used >= 80 * VALUE_BYTES as u64, "{fills:?}");
    assert!(fills.iter().map(|fill| fill.share).sum::<u64>() <= LIMIT, "{fills:?}");
}
