//! A watch that resumes on a replica which merged the writes of a key in another order.
#![allow(clippy::unwrap_used, reason = "helpers of tests panic as tests do")]

use super::fixture::{ApCluster, delete};
use crate::support::{put, wait_until};
use bytes::Bytes;
use kvorum_api::{KeyFilter, Sharding, Version, WatchPosition, WriteAck};
use kvorum_consensus::{
    Replicator as _,
    changes::feed::{ShardWatch, WatchSpec, WatchStart},
    node::Timing,
};
use kvorum_storage::{WriteCommand, changelog::ChangeSource as _};
use std::time::Duration;
use tokio::time::sleep;

/// Three replicas with changelogs, of which the first is cut off.
async fn partitioned() -> ApCluster {
    let mut table = ApCluster::empty();
    table.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.options.ap_changelog = true);
    table.timing = Timing { gc_grace: Duration::from_secs(30), ..Timing::default() };
    table.start_all().await;
    sleep(Duration::from_secs(1)).await;
    table.network.cut(&[1]);
    table
}

async fn write(table: &ApCluster, node: u64, command: WriteCommand) -> Version {
    sleep(Duration::from_millis(10)).await;
    table.write(node, command, WriteAck::One).await.unwrap().receipt.version.unwrap()
}

/// The versions that a watch on that node delivers at once, and its position after them.
async fn watch(table: &ApCluster, node: u64, start: WatchStart) -> (Vec<Version>, WatchPosition) {
    let spec = WatchSpec { filter: KeyFilter::new(Bytes::new(), true), sharding: Sharding::Range, wants_values: true };
    let mut watch = ShardWatch::open(table.replica(node).subscribe().await.unwrap(), spec, start).await.unwrap();
    let mut versions = Vec::new();
    while watch.is_ready() {
        versions.extend(watch.next().await.unwrap().events.iter().map(|event| event.change.version));
    }
    (versions, watch.position().clone())
}

async fn until_collected(table: &ApCluster) {
    wait_until("the row is collected", || table.replica(2).shard().entry(b"k").unwrap().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn write_that_lost_to_one_before_the_start_is_not_delivered() {
    let table = partitioned().await;
    write(&table, 2, put("k", "older", None)).await;
    write(&table, 1, put("k", "newer", None)).await;
    let (_, position) = watch(&table, 1, WatchStart::Now).await;
    table.network.heal();
    table.wait_converged().await;
    assert_eq!(watch(&table, 2, WatchStart::At(position)).await.0, []);
}

#[tokio::test(start_paused = true)]
async fn superseded_delete_is_not_replayed_after_its_row_was_collected() {
    let table = partitioned().await;
    write(&table, 2, delete("k")).await;
    let seen = write(&table, 1, put("k", "v", None)).await;
    let (delivered, position) = watch(&table, 1, WatchStart::Snapshot).await;
    assert_eq!(delivered, [seen]);
    table.network.heal();
    table.wait_converged().await;
    let last = write(&table, 2, delete("k")).await;
    until_collected(&table).await;
    assert_eq!(watch(&table, 2, WatchStart::At(position)).await.0, [last]);
}

#[tokio::test(start_paused = true)]
async fn newest_write_is_replayed_after_it_expired_and_was_collected() {
    let table = partitioned().await;
    write(&table, 1, put("k", "lasting", None)).await;
    let (_, position) = watch(&table, 1, WatchStart::Snapshot).await;
    let last = write(&table, 2, put("k", "expiring", Some(1_000))).await;
    table.network.heal();
    table.wait_converged().await;
    until_collected(&table).await;
    assert_eq!(watch(&table, 2, WatchStart::At(position)).await.0, [last]);
}

#[tokio::test(start_paused = true)]
async fn replicas_that_receive_a_write_record_its_principal() {
    let table = partitioned().await;
    write(&table, 2, put("a", "v", None)).await;
    write(&table, 2, WriteCommand { principal: Some("al".into()), ..put("b", "v", None) }).await;
    table.network.heal();
    table.wait_converged().await;
    for node in [2, 3] {
        let changes = table.replica(node).shard().read_stored(1, 3, usize::MAX).unwrap();
        assert_eq!(changes.iter().map(|change| change.principal.clone()).collect::<Vec<_>>(), ["", "al"]);
    }
}
