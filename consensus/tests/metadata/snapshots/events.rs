//! Tests of snapshots under failures, moves, drops and recoveries.

use super::{Bank, TIMEOUT, assert_refused};
use crate::{
    metadata::commands::run_command,
    support::{Setup, TestCluster, context, wait_until},
};
use kvorum_api::{NodeId, ReadAt, ReadError};
use kvorum_consensus::{
    metadata::{DropCommand, MetadataCommand, OperatorSpec, OperatorState, Origin},
    snapshot::SnapshotError,
    txn::{Action, DropRequest, Request},
};
use kvorum_storage::{Condition, Operation, cp_shard::ScanRange};
use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(start_paused = true)]
async fn snapshot_opens_across_a_failover_and_survives_a_power_loss() {
    let mut bank = Bank::new().await;
    bank.transfer(1).await;
    let leader = bank.cluster.wait_for_leader(bank.high).await;
    bank.cluster.crash(leader).await;
    let id = bank.open_named().await;
    bank.transfer(bank.any_node()).await;
    bank.cluster.start(leader).await;
    assert_eq!(bank.balances(leader, &id).await.unwrap(), [-1, 1]);
    for node in 1..=3 {
        bank.cluster.crash(node).await;
    }
    bank.cluster.start_all().await;
    assert_eq!(bank.balances(1, &id).await.unwrap(), [-1, 1]);
    assert_eq!(bank.list().await[0].id, id);
}

#[tokio::test(start_paused = true)]
async fn moved_replica_takes_the_snapshot_along_and_an_open_scan_goes_on() {
    let configure = |cluster: &mut TestCluster| cluster.limits.joining_log_bytes_max = 0;
    let mut bank = Bank::on(TestCluster::bootstrapped_with(Setup::Metadata(3), configure).await).await;
    let id = bank.open_named().await;
    bank.transfer(1).await;
    let new = bank.cluster.add_node(7).await;
    assert_eq!(bank.balances(new, &id).await.unwrap(), [0, 0], "a node without replicas asks others");
    let mut rows = bank.snapshots(1).scan(&id, bank.low, ScanRange::default(), context(5_000)).await.unwrap();
    let spec = OperatorSpec::Move { from: NodeId(1), to: NodeId(new) };
    let command = MetadataCommand::Operate { shard: bank.low, spec, origin: Origin::User, cause: String::new() };
    let operator = run_command(&bank.cluster.nodes[&2], command).await.unwrap().operator.unwrap();
    bank.cluster.wait_for_operator(operator, OperatorState::Done).await;
    bank.cluster.wait_destroyed(1, bank.low).await;
    assert_eq!(bank.get(new, &id, "a").await.unwrap().as_deref(), Some("0"));
    assert!(matches!(bank.get(1, &id, "a").await, Err(SnapshotError::Read(ReadError::NotLeader { .. }))));
    assert_eq!(rows.next(1 << 20, 10).await.unwrap()[0].entry.value.as_deref(), Some(&b"0"[..]));
}

#[tokio::test(start_paused = true)]
async fn dropped_keyspace_is_refused_until_an_undrop_brings_its_history_back() {
    let bank = Bank::new().await;
    bank.keep_history(HOUR, None).await;
    let id = bank.open_named().await;
    bank.transfer(1).await;
    let node = &bank.cluster.nodes[&1];
    let request = DropRequest { name: "bank".to_owned(), is_immediate: false, is_forced: false };
    let dropped = node.transactions().drop_keyspace(request, TIMEOUT).await.unwrap();
    bank.cluster.wait_for_revision(dropped.revision).await;
    assert_refused(bank.get(2, &id, "a").await, "was dropped");
    let drop = node.map().keyspaces[&bank.keyspace].drop_id();
    let undrop = MetadataCommand::Drop(DropCommand::Undrop { id: drop, name: "bank".to_owned() });
    bank.cluster.wait_for_revision(run_command(node, undrop).await.unwrap().revision).await;
    assert_eq!(bank.balances(2, &id).await.unwrap(), [0, 0]);
    assert_eq!(node.map().keyspaces[&bank.keyspace].options.history.keep_ms, 3_600_000);
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_a_dropped_keyspace_can_be_released() {
    let bank = Bank::new().await;
    let id = bank.open_named().await;
    let node = &bank.cluster.nodes[&1];
    let request = DropRequest { name: "bank".to_owned(), is_immediate: false, is_forced: false };
    let dropped = node.transactions().drop_keyspace(request, TIMEOUT).await.unwrap();
    bank.cluster.wait_for_revision(dropped.revision).await;
    assert_eq!(bank.snapshots(1).describe(&id, TIMEOUT).await.unwrap().id, id);
    bank.cluster.network.isolate(1);
    bank.snapshots(1).release(&id, TIMEOUT).await.unwrap_err();
    bank.cluster.network.heal();
    sleep(Duration::from_secs(5)).await;
    bank.snapshots(1).release(&id, TIMEOUT).await.unwrap();
    let drop = node.map().keyspaces[&bank.keyspace].drop_id();
    let undrop = MetadataCommand::Drop(DropCommand::Undrop { id: drop, name: "bank".to_owned() });
    bank.cluster.wait_for_revision(run_command(node, undrop).await.unwrap().revision).await;
    assert!(bank.list().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn unsafe_recovery_ends_holds_and_history() {
    let configure = |cluster: &mut TestCluster| cluster.limits.recover_after = Duration::from_secs(5);
    let mut bank = Bank::on(TestCluster::bootstrapped_with(Setup::Metadata(3), configure).await).await;
    bank.keep_history(HOUR, None).await;
    let named = bank.open_named().await;
    let time = bank.resolve(1, ReadAt::Ago(Duration::ZERO)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    bank.cluster.crash(2).await;
    bank.cluster.crash(3).await;
    sleep(Duration::from_secs(6)).await;
    let lost = BTreeSet::from([NodeId(2), NodeId(3)]);
    bank.cluster.nodes[&1].recover(&lost, false, 2 * TIMEOUT).await.unwrap();
    bank.transfer(1).await;
    assert_refused(bank.balances(1, &named).await, "unsafe recovery");
    assert_refused(bank.balances(1, &time).await, "unsafe recovery");
    assert_eq!(bank.balances(1, &bank.open_named().await).await.unwrap(), [-1, 1]);
}

#[tokio::test(start_paused = true)]
async fn full_disks_refuse_a_new_snapshot_and_allow_what_frees_space() {
    let bank = Bank::new().await;
    bank.keep_history(HOUR, None).await;
    let id = bank.open_named().await;
    for node in bank.cluster.nodes.values() {
        node.set_disk_full(Some("no space".to_owned()));
    }
    sleep(Duration::from_secs(3)).await;
    assert!(matches!(bank.resolve(1, ReadAt::NewSnapshot).await, Err(SnapshotError::DiskFull { .. })));
    assert_eq!(bank.balances(2, &id).await.unwrap(), [0, 0]);
    let delete = Operation::Delete { key: "a".into(), condition: Condition::Always, return_previous: false };
    let request = Request { actions: vec![(bank.keyspace, Action::Write(delete.clone(), None))], ..Request::default() };
    let refused = bank.cluster.nodes[&1].transactions().transact(request, TIMEOUT).await.unwrap_err();
    assert!(refused.to_string().contains("a delete frees nothing"), "{refused}");
    assert!(bank.snapshots(3).release(&id, TIMEOUT).await.unwrap());
    bank.keep_history(Duration::ZERO, None).await;
    wait_until("the recording ends", || !bank.is_recording()).await;
    bank.write(1, vec![delete]).await;
}

#[tokio::test(start_paused = true)]
async fn delete_on_full_disks_ends_the_snapshot_of_a_read() {
    let bank = Bank::new().await;
    let id = bank.resolve(1, ReadAt::NewSnapshot).await.unwrap();
    for node in bank.cluster.nodes.values() {
        node.set_disk_full(Some("no space".to_owned()));
    }
    sleep(Duration::from_secs(3)).await;
    assert_eq!(bank.balances(2, &id).await.unwrap(), [0, 0]);
    let delete = Operation::Delete { key: "a".into(), condition: Condition::Always, return_previous: false };
    bank.write(1, vec![delete]).await;
    sleep(Duration::from_secs(1)).await;
    assert!(bank.balances(2, &id).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn node_with_a_wrong_clock_neither_ends_a_hold_nor_mistakes_an_age() {
    let bank = Bank::new().await;
    bank.keep_history(HOUR, None).await;
    let id = bank.open_named().await;
    bank.cluster.machines[&3].ahead_ms.store(7_200_000, Ordering::SeqCst);
    sleep(Duration::from_secs(10)).await;
    bank.transfer(1).await;
    assert_eq!(bank.balances(3, &id).await.unwrap(), [0, 0]);
    match bank.resolve(3, ReadAt::Ago(Duration::from_secs(5))).await {
        Ok(earlier) => assert_eq!(bank.balances(1, &earlier).await.unwrap(), [0, 0]),
        Err(error) => assert!(matches!(error, SnapshotError::Read(ReadError::ClockSuspect { .. })), "{error}"),
    }
}
