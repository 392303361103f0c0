//! The background task for shards that have split: reports seals, catches up replicas that missed one, purges sealed
//! logs, and has retired shards removed from the map.
//!
//! **Invariant.** A retired shard keeps its log until a majority of each child has its state, and then while the
//! journal is within its limit. It stays in the map while it has a commit record or a consumer, and while its changelog
//! or a transaction that named it may be in use.

use crate::{
    cp::{
        Group, maintenance,
        split::{self, child_plan, members_in},
    },
    metadata::{ClusterMap, LostSplit, MetadataCommand, MetadataService, OperatorResult, ShardStage, SplitCommand},
    replicas::{CpReplica, ReplicaRegistry},
    shared::worker::{StepResult, join_failures},
};
use futures::future::join_all;
use kvorum_api::{WriteError, limits};
use kvorum_storage::{
    command::Settings,
    split::{SPLIT_VERSION, Sealed, SplitPlan},
};
use std::{sync::Arc, time::Duration};

/// The timeout of one change of the map. The next round repeats it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Retired shards whose removal one round requests.
const REMOVALS_PER_ROUND_MAX: usize = 16;

/// One round of the `splits` task.
pub(crate) async fn run_splits(replicas: &ReplicaRegistry, metadata: &MetadataService) -> StepResult {
    let map = metadata.map();
    let mut commands = Vec::new();
    let mut removals = 0;
    let mut retired = Vec::new();
    for replica in replicas.all() {
        if let Some(sealed) = replica.shard.sealed() {
            commands.extend(seal_report(&map, &replica, &sealed));
            if removals < REMOVALS_PER_ROUND_MAX && has_expired(&map, &replica) {
                commands.push(MetadataCommand::Split(SplitCommand::RemoveParent(replica.shard_id())));
                removals += 1;
            }
        }
        if replica.assignment().stage == ShardStage::Retired {
            retired.push(replica);
        }
    }
    let changes = join_all(commands.into_iter().map(|command| metadata.command(command, COMMAND_TIMEOUT)));
    let rounds = join_all(retired.iter().map(|replica| maintain_retired(&map, replica)));
    let (changes, rounds) = tokio::join!(biased; changes, rounds);
    let mut failures: Vec<String> = changes.into_iter().filter_map(Result::err).map(|it| it.to_string()).collect();
    failures.extend(rounds.into_iter().filter_map(Result::err).map(|it| it.to_string()));
    join_failures(failures)
}

/// The command that records a seal in the map, unless the map has it or is older than its plan.
fn seal_report(map: &ClusterMap, replica: &CpReplica, sealed: &Sealed) -> Option<MetadataCommand> {
    let shard = replica.shard_id();
    if let Some(operator) = map.operator_of(shard) {
        let done = MetadataCommand::OperatorEnded { operator: operator.id, result: OperatorResult::Done };
        return (operator.id == sealed.plan.operator).then_some(done);
    }
    if !map.shards.get(&shard)?.is_serving() || !map.has_forgotten(sealed.children()[0]) {
        return None;
    }
    let children = sealed.plan.children.iter().map(|child| (child.shard, members_in(&child.membership))).collect();
    Some(MetadataCommand::Split(SplitCommand::Restore(LostSplit { shard, at: sealed.plan.key.clone(), children })))
}

/// Whether nothing needs a sealed shard any more. It gains no commit records or consumers, so any replica can tell.
fn has_expired(map: &ClusterMap, replica: &CpReplica) -> bool {
    let shard = replica.shard_id();
    let context = &replica.context;
    let Some(split) = map.splits.get(&shard) else { return false };
    let retention_ms = limits::REQUEST_ID_AGE_MS_MAX.max(context.size_limits.change_age_max.as_millis() as u64);
    context.hlc.physical_ms() >= split.sealed_ms.saturating_add(retention_ms)
        && context.health.time_doubt().is_none()
        && map.has_ready_children(shard)
        && map.retired_ancestors(shard).is_empty()
        && map.operator_of(shard).is_none()
        && replica.shard.pending_transactions().is_empty()
        && !replica.shard.has_consumers()
}

/// Whether the journal needs the room of the entries before the seal.
fn must_purge_log(replica: &CpReplica, sealed: &Sealed) -> bool {
    let purged = replica.context.env.journal.group(replica.group_id()).purged;
    purged.is_none_or(|(index, _)| index + 1 < sealed.index) && maintenance::is_journal_over_limit(&replica.context)
}

async fn maintain_retired(map: &ClusterMap, replica: &Arc<CpReplica>) -> Result<(), WriteError> {
    let lineage = replica.assignment().lineage;
    if let Some(sealed) = replica.shard.sealed() {
        if lineage.has_ready_children {
            if replica.is_hibernated() && must_purge_log(replica, &sealed) {
                replica.wake_group();
            }
            replica.run_if_active(async |group| maintenance::purge_sealed_log(&group).await).await;
        } else if replica.is_hibernated() {
            // After a restart. Another member may still need the log.
            replica.wake_group();
        }
        return Ok(());
    }
    if lineage.is_rowless {
        return Ok(());
    }
    // No request wakes a retired shard, and this node's children wait for the seal.
    replica.wake_group();
    replica.run_if_active(async |group| seal_again(map, &group).await).await.unwrap_or(Ok(()))
}

/// Seals a retired shard whose `Seal` was lost in an unsafe recovery, so that children which lost all their data can
/// continue from its rows. The states name no members: a child that kept its data must not get a second beginning.
async fn seal_again(map: &ClusterMap, group: &Group) -> Result<(), WriteError> {
    let shard = group.core.shard_id();
    let state = group.shard().state();
    let (term, _) = group.core.known_leader();
    let is_current = group.core.is_leading() && state.applied.position.is_some_and(|applied| applied.term == term);
    let (Some(row), Some(split)) = (map.shards.get(&shard), map.splits.get(&shard)) else { return Ok(()) };
    let Some((_, second_range)) = map.extent_of(split.children[1]) else { return Ok(()) };
    if !is_current || state.sealed.is_some() {
        return Ok(());
    }
    let Some(settings) = state.settings else { return Ok(()) };
    if settings.feature_version < SPLIT_VERSION {
        group.writes.configure(Settings { feature_version: SPLIT_VERSION, ..settings }).await?;
    }
    let plan = SplitPlan {
        // Above every operator that the log may have cancelled.
        operator: map.counters.next_operator,
        key: second_range.start.clone(),
        children: split.children.map(|child| child_plan(child, row.epoch + 1, &[])),
    };
    let outcome = split::seal(group, plan, split::LOCK_WAIT_MIN).await?;
    // The outcome holds the split point, which is a key.
    let is_sealed = matches!(outcome, kvorum_storage::txn::TxnOutcome::Sealed(_));
    tracing::info!(%shard, is_sealed, "tried to seal a recovered shard again");
    Ok(())
}
