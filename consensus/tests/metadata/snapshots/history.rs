//! Tests of a keyspace's history: reads by time, its limits, and how it ages out.

use super::{Bank, TIMEOUT, assert_refused};
use crate::{
    metadata::commands::run_command,
    support::{context, wait_until},
};
use kvorum_api::ReadAt;
use kvorum_consensus::{metadata::MetadataCommand, snapshot::SnapshotError};
use kvorum_storage::{
    Engine as _,
    cp_shard::VersionsPage,
    engine::{ColumnFamily, Direction, KeyRange},
};
use std::time::Duration;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn time_reads_the_same_for_ever_and_a_refusal_names_one_that_works() {
    let bank = Bank::new().await;
    let early = bank.resolve(1, ReadAt::Ago(Duration::ZERO)).await.unwrap();
    assert_refused(bank.balances(1, &early).await, "--history");
    sleep(SECOND).await;
    bank.keep_history(HOUR, None).await;
    let Err(SnapshotError::HistoryUnavailable { oldest_ms: Some(oldest_ms), .. }) = bank.balances(2, &early).await
    else {
        panic!("the history began later");
    };
    let status = bank.snapshots(3).history_status(bank.keyspace, TIMEOUT).await.unwrap();
    assert!(status.oldest_ms >= Some(oldest_ms));
    let oldest = bank.resolve(2, ReadAt::UnixMs(status.oldest_ms.unwrap())).await.unwrap();
    assert_eq!(bank.balances(2, &oldest).await.unwrap(), [0, 0]);

    sleep(SECOND).await;
    bank.transfer(1).await;
    sleep(2 * SECOND).await;
    let idle = bank.resolve(3, ReadAt::Ago(SECOND)).await.unwrap();
    assert_eq!(bank.balances(3, &idle).await.unwrap(), [-1, 1]);
    bank.transfer(1).await;
    assert_eq!(bank.balances(1, &idle).await.unwrap(), [-1, 1]);
    assert_refused(bank.resolve(1, ReadAt::UnixMs(idle.stamp.ms() + 5_000)).await, "in the future");
    assert_refused(bank.resolve(1, ReadAt::UnixMs(u64::MAX)).await, "in the future");

    let page = VersionsPage { before: None, versions_max: 10, bytes_max: 1 << 20 };
    let listed = bank.snapshots(2).key_history(bank.low, "a".into(), page, context(5_000)).await.unwrap();
    let values: Vec<_> = listed.versions.into_iter().map(|it| it.entry.unwrap().value.unwrap()).collect();
    assert_eq!(values, ["-2", "-1", "0"]);
}

#[tokio::test(start_paused = true)]
async fn byte_limit_ends_a_snapshot_and_is_named() {
    let bank = Bank::new().await;
    let too_little = MetadataCommand::ConfigureHistory { name: "bank".to_owned(), keep_ms: None, bytes_max: Some(1) };
    assert!(run_command(&bank.cluster.nodes[&1], too_little).await.unwrap_err().to_string().contains("at least"));
    bank.keep_history(HOUR, Some(16 << 10)).await;
    let id = bank.open_named().await;
    for _ in 0..20 {
        bank.put("b", &"x".repeat(1 << 10)).await;
    }
    sleep(SECOND).await;
    assert_refused(bank.get(1, &id, "a").await, "history_bytes_max of 16384");
    let status = bank.snapshots(1).history_status(bank.keyspace, TIMEOUT).await.unwrap();
    assert!(status.is_cut_by_bytes && (1..=16 << 10).contains(&status.bytes), "{status:?}");
    assert!(bank.list().await.is_empty());
    assert!(bank.snapshots(1).release(&id, TIMEOUT).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn history_of_a_hibernated_shard_ages_out_and_is_swept_everywhere() {
    let bank = Bank::new().await;
    bank.keep_history(30 * SECOND, None).await;
    bank.transfer(1).await;
    bank.cluster.wait_hibernated(bank.low).await;
    let has_undo_rows = |node: &u64| {
        let view = bank.cluster.engines[node].view();
        view.cursor(ColumnFamily::History, KeyRange::all(), Direction::Forward).next().unwrap().is_some()
    };
    assert!([1, 2, 3].iter().all(has_undo_rows));
    wait_until("the sweep", || ![1, 2, 3].iter().any(has_undo_rows)).await;
    bank.cluster.wait_hibernated(bank.low).await;
    let logged = bank.cluster.status(1, bank.low).last_log_index;
    sleep(60 * SECOND).await;
    assert_eq!(bank.cluster.status(1, bank.low).last_log_index, logged, "nothing wakes it again");
}
