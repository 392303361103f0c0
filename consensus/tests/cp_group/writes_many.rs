//! Tests of `write_many`: one call, one result per write.

use super::fixture::{GroupCluster, context, increment, put};
use kvorum_api::{Effect, ReadLevel, WriteError};
use kvorum_consensus::{Replicator, RequestContext};
use kvorum_storage::{Outcome, WriteCommand};
use std::time::Duration;
use tokio::task::JoinSet;

fn increments(count: usize) -> Vec<WriteCommand> {
    (0..count).map(|_| increment("n", None)).collect()
}

/// The counter's value at the current leader.
async fn counted(cluster: &GroupCluster) -> usize {
    cluster.value("n").await.map_or(0, |value| value.parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn thousand_writes_in_one_call_use_few_entries_in_order() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let before = group.status().last_log_index;
    let commands = (0..1_000).map(|n| put(&format!("k{:03}", n % 500), &n.to_string())).collect();
    let written = group.write_many(commands, context(5_000)).await;
    assert_eq!(written.len(), 1_000);
    let versions: Vec<_> = written.into_iter().map(|written| written.unwrap().receipt.version.unwrap()).collect();
    assert!(versions.is_sorted_by(|left, right| left < right), "applied in the order of the call");
    let entries = group.status().last_log_index - before;
    assert!(entries <= 4, "1,000 commands took {entries} entries");
    let found = cluster.get(leader, "k007", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(found.entry.unwrap().value.unwrap(), "507", "the later write of the call is the later one");
}

/// While an entry is in flight, the next is proposed only if it is at least as large. Otherwise closed-loop callers
/// would stay split forever.
#[tokio::test(start_paused = true)]
async fn smaller_entry_waits_while_another_is_in_flight() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let before = group.status().last_log_index;
    cluster.net.isolate(leader);
    let mut callers = JoinSet::new();
    for (writes, entries, why) in [(4, 1, "the first"), (1, 1, "one waits behind four"), (3, 2, "four do not")] {
        let group = group.clone();
        callers.spawn(async move { group.write_many(increments(writes), context(5_000)).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(cluster.group(leader).status().last_log_index - before, entries, "{why}");
    }
}

/// A stuck entry does not keep later writes from being refused.
#[tokio::test(start_paused = true)]
async fn write_behind_stuck_entry_is_rejected_in_time() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    cluster.net.isolate(leader);
    let mut stuck = JoinSet::new();
    let entry = group.clone();
    stuck.spawn(async move { entry.write_many(increments(4), context(60_000)).await });
    tokio::time::sleep(Duration::from_secs(5)).await;
    let refused = group.write(increment("n", None), context(20_000)).await.unwrap_err();
    assert!(matches!(refused, WriteError::NoQuorum { .. } | WriteError::NotLeader { .. }), "{refused:?}");
    assert_eq!(refused.effect(), Effect::None);
    assert!(stuck.try_join_next().is_none(), "it may still commit");
}

#[tokio::test(start_paused = true)]
async fn empty_call_returns_no_results() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    assert!(cluster.group(leader).write_many(Vec::new(), context(100)).await.is_empty());
}

/// At the deadline each command gets its own effect. Those still queued have none.
#[tokio::test(start_paused = true)]
async fn timeout_reports_an_effect_per_command() {
    let mut cluster = GroupCluster::new();
    cluster.budget.proposals_in_flight_max = 1;
    cluster.budget.proposal_commands_max = 3;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    cluster.net.isolate(leader);
    let results = cluster.group(leader).write_many(increments(10), context(500)).await;
    let effects: Vec<_> = results.iter().map(|results| results.as_ref().unwrap_err().effect()).collect();
    assert_eq!(effects[..3], [Effect::Unknown; 3], "the first entry was proposed");
    assert_eq!(effects[3..], [Effect::None; 7], "the others waited behind it");
    assert!(results.iter().all(|results| matches!(results, Err(WriteError::DeadlineExceeded { .. }))));
    cluster.net.heal();
    let count = counted(&cluster).await;
    assert!(count == 0 || count == 3, "{count} happened, and the last seven never may");
}

#[tokio::test(start_paused = true)]
async fn effects_are_accurate_after_leader_change_during_call() {
    let mut cluster = GroupCluster::new();
    cluster.budget.proposals_in_flight_max = 1;
    cluster.budget.proposal_commands_max = 2;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let mut acknowledged = 0;
    let mut unknown = 0;
    let mut refused = 0;
    for round in 0..10 {
        let leader = cluster.leader().await;
        let group = cluster.group(leader);
        let interrupts = async {
            tokio::time::sleep(Duration::from_millis(4 + round)).await;
            group.transfer_leadership(Duration::from_secs(3)).await
        };
        let (result, _) = tokio::join!(group.write_many(increments(40), context(3_000)), interrupts);
        for result in result {
            match result.map_err(|error| error.effect()) {
                Ok(_) => acknowledged += 1,
                Err(Effect::Unknown) => unknown += 1,
                Err(Effect::None) => refused += 1,
            }
        }
    }
    let count = counted(&cluster).await;
    assert!(count >= acknowledged && count <= acknowledged + unknown, "{count}: {acknowledged} to {unknown} more");
    assert!(acknowledged > 0 && refused > 0, "{acknowledged} acknowledged, {refused} refused");
}

/// An older epoch is refused before anything is proposed.
#[tokio::test(start_paused = true)]
async fn older_epoch_is_rejected_and_newer_epoch_is_served() {
    let mut cluster = GroupCluster::new();
    cluster.settings.epoch = 4;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let with_epoch = |epoch| RequestContext { epoch: Some(epoch), ..context(1_000) };
    let before = group.status().last_log_index;
    for result in group.write_many(increments(2), with_epoch(3)).await {
        let error = result.unwrap_err();
        assert!(matches!(error, WriteError::StaleEpoch { epoch: 4, .. }), "{error:?}");
        assert_eq!(error.effect(), Effect::None);
    }
    assert_eq!(group.status().last_log_index, before);
    let old = group.get("n".into(), ReadLevel::Local, with_epoch(3)).await.unwrap_err();
    assert!(matches!(old, kvorum_api::ReadError::StaleEpoch { epoch: 4, .. }), "{old:?}");
    let written = group.write(increment("n", None), with_epoch(5)).await.unwrap();
    assert!(matches!(written.outcome, Outcome::Written { applied: true, .. }));
    assert_eq!(written.receipt.epoch, 4);
}
