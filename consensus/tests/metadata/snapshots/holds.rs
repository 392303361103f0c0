//! Tests of named and transient holds: listing, renewal, release, expiry and limits.

use super::{Bank, KEEP, TIMEOUT, assert_refused, wait_ready};
use crate::{
    metadata::commands::{create, run_command},
    support::wait_until,
};
use kvorum_api::{ClusterId, Mode, ReadAt, SnapshotId};
use kvorum_consensus::{
    metadata::{KeyspaceSpec, MetadataCommand},
    snapshot::{OpenRequest, SnapshotError, TRANSIENT_KEEP},
};
use kvorum_storage::history::HOLDS_PER_OWNER_MAX;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[tokio::test(start_paused = true)]
async fn released_snapshot_is_refused_at_once_by_every_replica() {
    let bank = Bank::new().await;
    let other = run_command(&bank.cluster.nodes[&1], create("other", 70)).await.unwrap().keyspace.unwrap();
    wait_ready(&bank.cluster, other).await;
    let request = OpenRequest { keyspaces: vec![other, bank.keyspace], ..bank.request(Some("ada")) };
    let info = bank.snapshots(1).open(request, TIMEOUT).await.unwrap();
    assert_eq!(bank.list().await, std::slice::from_ref(&info));
    assert_eq!(bank.snapshots(2).describe(&info.id, TIMEOUT).await.unwrap().owner, "ada");
    assert!(bank.snapshots(3).release(&info.id, TIMEOUT).await.unwrap());
    for node in 1..=3 {
        assert!(matches!(bank.get(node, &info.id, "a").await, Err(SnapshotError::NotFound { .. })));
    }
    assert!(!bank.snapshots(3).release(&info.id, TIMEOUT).await.unwrap());
    assert!(bank.list().await.is_empty() && !bank.is_recording());
}

#[tokio::test(start_paused = true)]
async fn holds_last_while_they_are_renewed_and_end_in_a_hibernated_shard() {
    let bank = Bank::new().await;
    let keep = Duration::from_secs(20);
    let named = bank.snapshots(1).open(OpenRequest { keep, ..bank.request(Some("")) }, TIMEOUT).await.unwrap().id;
    bank.snapshots(2).renew(&named, 2 * keep, TIMEOUT).await.unwrap();
    let transient = bank.resolve(1, ReadAt::NewSnapshot).await.unwrap();
    let keep_alive = bank.snapshots(1).keep_alive(&transient, true);
    bank.transfer(1).await;
    sleep(keep + keep / 2).await;
    assert_eq!(bank.balances(3, &named).await.unwrap(), [0, 0]);
    sleep(keep).await;
    assert_refused(bank.balances(3, &named).await, "expired");
    assert_refused(bank.snapshots(2).renew(&named, keep, TIMEOUT).await, "expired");
    assert_eq!(bank.balances(3, &transient).await.unwrap(), [0, 0]);
    drop(keep_alive);
    sleep(TRANSIENT_KEEP).await;
    wait_until("the recording ends", || !bank.is_recording()).await;
    assert_refused(bank.balances(3, &transient).await, "--history");
}

#[tokio::test(start_paused = true)]
async fn half_open_snapshot_is_never_listed_and_leaves_no_hold() {
    let bank = Bank::new().await;
    for cancel_ms in 1..4 {
        let open = bank.snapshots(1).open(bank.request(Some("")), TIMEOUT);
        assert!(timeout(Duration::from_millis(cancel_ms), open).await.is_err());
        assert!(bank.list().await.is_empty());
    }
    wait_until("the holds are gone", || !bank.is_recording()).await;
}

#[tokio::test(start_paused = true)]
async fn bad_requests_name_their_cause_and_never_stop_a_transient_snapshot() {
    let bank = Bank::new().await;
    let open = |request| bank.snapshots(1).open(request, TIMEOUT);
    for _ in 0..HOLDS_PER_OWNER_MAX {
        open(bank.request(Some("ada"))).await.unwrap();
    }
    assert_refused(open(bank.request(Some("ada"))).await, "snapshots_per_user_max");
    open(bank.request(Some("bob"))).await.unwrap();
    let id = open(bank.request(None)).await.unwrap().id;
    assert_refused(open(OpenRequest { keep: 7 * KEEP, ..bank.request(None) }).await, "at most an hour");

    let spec = KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() };
    let create_ap = MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec };
    let carts = run_command(&bank.cluster.nodes[&1], create_ap).await.unwrap().keyspace.unwrap();
    wait_ready(&bank.cluster, carts).await;
    assert_refused(open(OpenRequest { keyspaces: vec![carts], ..bank.request(None) }).await, "--mode cp");

    let foreign = SnapshotId::new(ClusterId([1; 16]), id.stamp, None, id.keyspaces.clone());
    assert_refused(bank.get(1, &foreign, "a").await, "another cluster");
    let mut changed = id.clone();
    changed.keyspaces = vec![carts];
    assert_refused(bank.get(1, &changed, "a").await, "not in the snapshot");
    let mut changed = id;
    changed.stamp = kvorum_api::Stamp::from_ms(changed.stamp.ms() + 60_000);
    assert_refused(bank.get(1, &changed, "a").await, "in the future");
}
