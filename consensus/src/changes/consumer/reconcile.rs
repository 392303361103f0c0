//! The background task that keeps the consumer tables of the shards led here in step with the map and with splits.
//!
//! **Invariant.** A sealed shard closes a live run only after both children have logged that they may deliver, or that
//! they are lost. It releases them only after its last acknowledgement is logged.

use super::{
    leader::{Leader, children_of, delivering, full_policy, is_in_charge, log, open_command, start_command},
    router::Router,
    wire::{Call, ShardError},
};
use crate::{
    metadata::ClusterMap,
    replicas::CpReplica,
    shared::worker::{StepResult, join_failures},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{ConsumerId, Feature};
use kvorum_storage::consumer::{ConsumerAction, ConsumerCommand, ConsumerPosition, ConsumerRow, FullPolicy, LossCause};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long one shard's steps may take. The next round repeats the rest.
const STEPS_TIMEOUT: Duration = Duration::from_secs(2);

/// Shards that take steps at the same time.
const CONCURRENCY: usize = 64;

enum Step {
    Log(ConsumerCommand),
    /// Logs the policy that the newest map has for this run. An older map could bring back `lose`, and a loss is for
    /// good.
    SetPolicy {
        id: ConsumerId,
        run: u64,
    },
    /// Logs the command in both children, and then closes the row here.
    HandOver(ConsumerCommand),
    /// Moves this consumer past the changes outside its prefix.
    Skip(ConsumerId),
}

/// One round of the `consumers` task.
pub(super) async fn run_round(router: &Router) -> StepResult {
    let leader = &router.leader;
    let map = leader.metadata.map();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();
    for replica in leader.replicas.all() {
        if map.consumers.is_empty() && !replica.shard().has_consumers() {
            continue;
        }
        if has_sink_backlog(&map, &replica) {
            replica.hibernation.touch();
            // After a restart, the replica may lack changes that only a leader can send it.
            if replica.is_hibernated() && !replica.is_hibernated_and_current() {
                replica.wake_group();
            }
        }
        if !is_in_charge(&replica) {
            continue;
        }
        let steps = plan(leader, &map, &replica);
        if steps.is_empty() {
            continue;
        }
        running.push(run_steps(router, replica, steps));
        if running.len() >= CONCURRENCY
            && let Some(failed) = running.next().await
        {
            failures.extend(failed);
        }
    }
    while let Some(failed) = running.next().await {
        failures.extend(failed);
    }
    join_failures(failures)
}

/// Whether the shard has events that a sink can deliver now.
fn has_sink_backlog(map: &ClusterMap, replica: &CpReplica) -> bool {
    let shard = replica.shard();
    shard.consumers().iter().any(|(id, row)| {
        let has_sink = delivering(map, ConsumerId(*id)).is_some_and(|consumer| consumer.sink.is_some());
        has_sink && row.lost.is_none() && shard.has_backlog(&row.position)
    })
}

/// What a shard has to do. Also repeats acknowledgements that were not logged.
fn plan(leader: &Arc<Leader>, map: &ClusterMap, replica: &Arc<CpReplica>) -> Vec<Step> {
    let shard = replica.shard();
    let is_sealed = shard.sealed().is_some();
    let has_split = children_of(map, replica).is_some();
    let table = shard.consumers();
    let mut steps: Vec<Step> = shard.consumers_to_lose().into_iter().map(Step::Log).collect();
    for consumer in map.consumers_of(shard.spec().keyspace) {
        if !has_split && table.get(&consumer.id.0).is_none_or(|row| row.run < consumer.run) {
            steps.push(Step::Log(open_command(consumer)));
        }
        let policy = full_policy(consumer);
        let is_altered =
            table.get(&consumer.id.0).is_some_and(|row| row.run == consumer.run && row.when_full != policy);
        if is_altered && map.has(Feature::BacklogPolicies) {
            // A loss that the former policy calls for is decided again in the next round.
            steps.retain(|step| !matches!(step, Step::Log(command) if command.id == consumer.id.0));
            steps.push(Step::SetPolicy { id: consumer.id, run: consumer.run });
        }
    }
    for (id, row) in table.iter() {
        let id = ConsumerId(*id);
        let command = |action| ConsumerCommand { id: id.0, run: row.run, action };
        if map.has_ended_run(id, row.run) {
            // Otherwise the new run replaces the row.
            if has_split || !map.consumers.contains_key(&id) {
                steps.push(Step::Log(command(ConsumerAction::Close)));
            }
        } else if row.lost.is_some() {
            if is_sealed {
                steps.push(Step::HandOver(command(ConsumerAction::MarkLost(LossCause::ParentLost))));
            }
        } else if let Some(start) = start_command(replica, id, row.run) {
            steps.push(Step::Log(start));
        } else if shard.is_drained(row) {
            // Rows of the scan may still be with a worker, which must not deliver them after the children's events.
            if leader.with_cursor(replica, id, row.run, |it| it.revoke_ended_lease(Instant::now())) != Some(false) {
                steps.push(Step::HandOver(command(ConsumerAction::Release)));
            }
        } else if !row.waits_for_parent {
            leader.log_position_soon(replica, id, row.run);
            if may_skip(leader, map, replica, id, row) {
                steps.push(Step::Skip(id));
            }
        }
    }
    steps
}

/// Whether the next change may lie outside the consumer's prefix. A hibernated shard gets no new ones.
fn may_skip(leader: &Leader, map: &ClusterMap, replica: &CpReplica, id: ConsumerId, row: &ConsumerRow) -> bool {
    if map.consumers.get(&id).is_none_or(|consumer| consumer.prefix.is_empty()) {
        return false;
    }
    if replica.is_hibernated() && replica.shard().sealed().is_none() {
        return false;
    }
    let now = Instant::now();
    let is_busy = leader.with_cursor(replica, id, row.run, |it| it.is_at_event || it.leased_until(now).is_some());
    let next_seq = leader.position(replica, id, row).next_seq;
    is_busy != Some(true) && replica.shard().has_backlog(&ConsumerPosition { next_seq, scan: None })
}

/// Returns the failures, except those that a new leader takes care of.
async fn run_steps(router: &Router, replica: Arc<CpReplica>, steps: Vec<Step>) -> Vec<String> {
    let deadline = Instant::now() + STEPS_TIMEOUT;
    let mut failures = Vec::new();
    for step in steps {
        let result = match step {
            Step::Log(command) => log(&replica, command, deadline).await,
            Step::SetPolicy { id, run } => set_policy(&router.leader, &replica, id, run, deadline).await,
            Step::HandOver(command) => hand_over(router, &replica, command, deadline).await,
            Step::Skip(id) => router.leader.skip_unwanted(&replica, id, deadline).await,
        };
        if let Err(ShardError::Unavailable(why)) = result {
            failures.push(format!("shard {}: {why}", replica.shard_id()));
        }
    }
    failures
}

async fn set_policy(
    leader: &Leader,
    replica: &CpReplica,
    id: ConsumerId,
    run: u64,
    deadline: Instant,
) -> Result<(), ShardError> {
    let caught_up = leader.metadata.catch_up(STEPS_TIMEOUT / 2).await;
    let policy = leader.metadata.map().consumers.get(&id).filter(|consumer| consumer.run == run).map(full_policy);
    let Some(policy) = policy else { return Ok(()) };
    if policy == FullPolicy::Lose {
        caught_up.map_err(|error| ShardError::Unavailable(format!("cannot confirm the map: {error}")))?;
    }
    log(replica, ConsumerCommand { id: id.0, run, action: ConsumerAction::SetPolicy(policy) }, deadline).await
}

async fn hand_over(
    router: &Router,
    replica: &CpReplica,
    command: ConsumerCommand,
    deadline: Instant,
) -> Result<(), ShardError> {
    let Some([low, high]) = replica.shard().sealed().map(|sealed| sealed.children()) else { return Ok(()) };
    let call = Call::Log { run: command.run, action: command.action.clone() };
    let to_low = router.call(ConsumerId(command.id), low, call.clone(), deadline);
    let to_high = router.call(ConsumerId(command.id), high, call, deadline);
    let (from_low, from_high) = tokio::join!(biased; to_low, to_high);
    from_low.and(from_high).map_err(|error| ShardError::Unavailable(format!("a child did not answer: {error}")))?;
    log(replica, ConsumerCommand { action: ConsumerAction::Close, ..command }, deadline).await
}
