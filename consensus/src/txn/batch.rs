//! Runs a batch whose keys lie in several shards as a transaction, and gives it the result of a batch.
//!
//! **Invariant.** The outcome is kept in the shard of the first key, as that of a batch within one shard is. So a retry
//! finds it, whichever of the two ways its first attempt took.

use super::{
    TxnError,
    coordinator::{Coordinator, Outcome},
    parts::Parts,
    plan::{Shards, check_failure, is_converted, plan_error, with_version},
    recall::Recall,
    run::Run,
};
use crate::{
    metadata::ClusterMap,
    replicator::{RequestContext, WriteResult},
};
use kvorum_admission::Priority;
use kvorum_api::{Effect, KeyspaceId, Mode, ReadLevel, Receipt, ShardId, Version, VersionVector, WriteAck, WriteError};
use kvorum_storage::{
    Condition, Operation, OperationResult, Outcome as WriteOutcome, WriteCommand,
    command::{OperationStatus, Previous},
    txn::{Cause, FinalOutcome, Key, Step, StepResult, Table},
};
use std::sync::Arc;
use tokio::time::Instant;

pub(super) async fn write(
    coordinator: &Arc<Coordinator>,
    keyspace: KeyspaceId,
    command: WriteCommand,
    context: RequestContext,
) -> Result<WriteResult, WriteError> {
    let node = &coordinator.router.context;
    if let Some(why) = node.health.time_doubt() {
        return Err(WriteError::ClockSuspect { why });
    }
    // The frontend has validated the stamp.
    let _ = node.hlc.observe(context.stamp);
    let deadline = Instant::now() + context.timeout;
    if let Some(result) = Box::pin(recall(coordinator, keyspace, &command, deadline)).await? {
        return Ok(result);
    }
    let mut run = Run::new(coordinator, command.request, Priority::New, deadline);
    let mut home = ShardId(0);
    loop {
        let map = coordinator.router.map();
        let shards = Shards::of(&map, keyspace)
            .map_err(|refused| write_error(run.fail(plan_error(&map, [keyspace], refused)), home))?;
        home = shards.holding(command.operations[0].key());
        let parts = parts_of(&map, &shards, home, &command);
        let executed = run.execute(parts).await.map_err(|error| write_error(error, home))?;
        if let Some(outcome) = executed {
            return result_of(coordinator, &map, home, &command.operations, outcome);
        }
    }
}

/// The result that the write had before its keyspace was converted.
pub(super) async fn recall(
    coordinator: &Coordinator,
    keyspace: KeyspaceId,
    command: &WriteCommand,
    deadline: Instant,
) -> Result<Option<WriteResult>, WriteError> {
    let Some((id, first)) = command.request.zip(command.operations.first()) else { return Ok(None) };
    let map = coordinator.router.map();
    let Some(shards) = Shards::even_if_dropped(&map, keyspace) else { return Ok(None) };
    let home = shards.holding(first.key());
    if is_converted(&map, keyspace) {
        return Err(WriteError::Paused { shard: home });
    }
    let key = shards.sharding.key(first.key());
    let recall = Recall { coordinator, map: &map, deadline };
    let outcome = recall.write(keyspace, &key, id, home).await.map_err(|error| write_error(error, home))?;
    let Some(mut outcome) = outcome else { return Ok(None) };
    let parts = parts_of(&map, &shards, home, command);
    Box::pin(recall.pinned_results(&parts, &mut outcome.finished)).await.map_err(|error| write_error(error, home))?;
    let mut result = result_of(coordinator, &map, home, &command.operations, outcome)?;
    if map.mode_of(home) == Mode::Ap {
        // The conversion has copied its effect to every replica.
        let durable_replicas = map.replicas_of(home).len() as u32;
        result.receipt =
            Receipt { mode: Mode::Ap, level: None, ack: Some(WriteAck::All), durable_replicas, ..result.receipt };
    } else if command.operations.len() == 1 {
        // A level marks a write across shards.
        result.receipt.level = None;
    }
    Ok(Some(result))
}

fn parts_of(map: &ClusterMap, shards: &Shards<'_>, home: ShardId, command: &WriteCommand) -> Parts {
    let mut parts = Parts::of_batch(home);
    for (at, operation) in (0u32..).zip(&command.operations) {
        let part = parts.entry(map, shards.holding(operation.key()));
        part.principal.clone_from(&command.principal);
        part.steps.push((at, step_of(operation)));
    }
    parts
}

fn step_of(operation: &Operation) -> Step {
    match operation {
        // The result must tell whether there was a row.
        Operation::Delete { key, condition: Condition::Always, return_previous: false } => {
            Step::Remove(Key(Table::Data, key.clone()))
        }
        other => Step::Write(Table::Data, other.clone()),
    }
}

fn write_error(error: TxnError, shard: ShardId) -> WriteError {
    match error {
        TxnError::Write(error) => error,
        error if error.effect() == Effect::None => WriteError::NoQuorum { shard, why: error.to_string() },
        error => WriteError::LeadershipLost { shard, why: error.to_string() },
    }
}

fn result_of(
    coordinator: &Coordinator,
    map: &ClusterMap,
    home: ShardId,
    operations: &[Operation],
    outcome: Outcome,
) -> Result<WriteResult, WriteError> {
    let Outcome { finished, positions, stored_batch } = outcome;
    let outcome = match stored_batch {
        Some(stored) => stored,
        None => outcome_of(finished, operations, home).map_err(|error| write_error(error, home))?,
    };
    let version = match &outcome {
        WriteOutcome::Written { results, .. } => results.iter().filter_map(|result| result.version).max(),
        _ => None,
    };
    let node = &coordinator.router.context;
    let row = &map.shards[&home];
    let members = row.replicas.iter().filter(|replica| replica.is_member()).count();
    let receipt = Receipt {
        mode: Mode::Cp,
        level: Some(ReadLevel::Linearizable),
        ack: None,
        shard: home,
        epoch: row.epoch,
        incarnation: row.incarnation,
        node: node.me(),
        version,
        position: positions.get(&home).copied().unwrap_or_default(),
        seen: VersionVector::new(),
        staleness: None,
        durable_replicas: members as u32 / 2 + 1,
        at_risk: None,
        stamp: node.hlc.now_advertised().max(version.unwrap_or_default().stamp),
    };
    Ok(WriteResult { outcome, receipt })
}

fn outcome_of(finished: FinalOutcome, operations: &[Operation], home: ShardId) -> Result<WriteOutcome, TxnError> {
    let FinalOutcome { version, repeated, verdict, .. } = finished;
    let bare = |status| OperationResult { status, previous: Previous::NotRequested, number: None, version: None };
    let failure = match verdict {
        Ok(steps) => {
            let mut by_operation: Vec<Option<StepResult>> = vec![None; operations.len()];
            for step in steps {
                // A request id that is reused for other operations returns the results of the first ones.
                if let Some(slot) = by_operation.get_mut(step.at as usize) {
                    *slot = Some(step);
                }
            }
            let results =
                operations.iter().zip(by_operation).map(|(operation, step)| applied(operation, step, version));
            return Ok(WriteOutcome::Written { applied: true, repeated, results: results.collect() });
        }
        Err(failure) => failure,
    };
    check_failure(&failure, home)?;
    let status = match failure.cause {
        Cause::NotANumber => OperationStatus::NotANumber,
        Cause::Overflow => OperationStatus::Overflow,
        _ => OperationStatus::ConditionFailed,
    };
    let mut results = vec![bare(OperationStatus::Skipped); operations.len()];
    if let Some(result) = results.get_mut(failure.at as usize) {
        *result = OperationResult { previous: failure.found, ..bare(status) };
    }
    Ok(WriteOutcome::Written { applied: false, repeated, results })
}

/// The result of an operation that was applied. A delete that found nothing has no version.
fn applied(operation: &Operation, step: Option<StepResult>, commit: Option<Version>) -> OperationResult {
    let number = step.as_ref().and_then(|step| step.number);
    let found = step.map_or(Previous::NotRequested, |step| with_version(step.found, commit));
    let found_nothing = match operation {
        Operation::Delete { condition, .. } => *condition == Condition::Absent || found == Previous::Absent,
        Operation::Put { .. } | Operation::Increment { .. } | Operation::Touch { .. } | Operation::Edit { .. } => false,
    };
    let is_unrequested = matches!(operation, Operation::Delete { return_previous: false, .. });
    OperationResult {
        status: OperationStatus::Applied,
        previous: if is_unrequested { Previous::NotRequested } else { found },
        number,
        version: if found_nothing { None } else { commit },
    }
}
