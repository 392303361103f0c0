//! The coordinator of a query: scatters it to the shards, agrees on column types, and merges in shard order.
//!
//! Each shard computes with the types that it sees and returns its type counts. If the counts of all shards resolve to
//! other types, the shards that guessed wrong run again. The guess comes from the sample or from an earlier query, so a
//! query normally takes one round.
//!
//! **Invariant.** Partials are merged only if every shard answered, with the types that the counts of exactly those
//! answers resolve to, and if those types lose no value.

use super::{
    QueryFailure,
    shard::{FAN_OUT, Job, Payload, ShardOutput, ShardRunner, ShardStats, Task},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_analytics::{
    ValueType,
    aggregate::{Merger, Partial},
    keyspace::{ColumnType, Plan, Profile, Warning},
    limits::Limits,
    query::Usage,
    result::ResultSet,
};
use kvorum_api::{KeyspaceId, Receipt};
use kvorum_consensus::snapshot::{Race, race_during};
use kvorum_storage::planted;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// More rounds than this mean that concurrent writes keep changing the type of a column.
const ROUNDS_MAX: u32 = 5;

/// Column types that a node remembers.
const CACHED_TYPES_MAX: usize = 4_096;

/// The shards of one query, in the order of its result.
pub trait Shards: Sync {
    /// How many there are.
    fn count(&self) -> usize;

    /// Runs a task on some replica of a shard, trying others if one fails.
    fn run(&self, index: usize, task: Task) -> impl Future<Output = Result<ShardOutput, QueryFailure>> + Send;
}

/// The values that a query changed or could not read, as a schema or a `try_cast` asked.
#[derive(Debug, Default)]
pub struct Notices {
    /// Rows whose value is a malformed object.
    pub not_json: u64,
    /// A column, its type, and how many of its values count as null because they have another.
    pub mismatches: Vec<(String, ValueType, u64)>,
    /// The mismatches and all other changes.
    pub warnings: Vec<Warning>,
}

impl Notices {
    /// The notices about the rows of `profile`.
    ///
    /// # Errors
    /// The query changes or drops one of their values unasked.
    pub fn new(plan: &Plan, profile: &Profile, kinds: &[ColumnType]) -> Result<Notices, QueryFailure> {
        let mut notices =
            Notices { not_json: if plan.reads_fields() { profile.not_json } else { 0 }, ..Notices::default() };
        notices.add(plan.check(profile, kinds)?);
        Ok(notices)
    }

    /// Adds warnings, with their mismatches.
    pub fn add(&mut self, warnings: Vec<Warning>) {
        let mismatch = |it: &Warning| Some((it.column.clone(), it.dropped_as?.physical(), it.count));
        self.mismatches.extend(warnings.iter().filter_map(mismatch));
        self.warnings.extend(warnings);
    }
}

/// The result of an aggregate.
#[derive(Debug)]
pub struct AggregateResult {
    /// The rows.
    pub answer: ResultSet,
    /// As [`Plan::unconfirmed_columns`].
    pub unconfirmed_columns: Vec<String>,
    /// For each shard that was read: its receipt, and how it answered.
    pub shards: Vec<(Receipt, ShardStats)>,
    /// What was changed or could not be read.
    pub notices: Notices,
    /// The types of the plan's columns.
    pub kinds: Vec<ColumnType>,
    /// Whether a shard was written while the shards were read.
    pub race: Race,
    /// Accounts for the rows until they are sent.
    _memory: super::budget::Reservation,
}

async fn scatter(
    shards: &impl Shards,
    indices: Vec<usize>,
    task: &Task,
) -> Result<BTreeMap<usize, ShardOutput>, QueryFailure> {
    let run = |index| async move { Ok((index, shards.run(index, task.clone()).await?)) };
    stream::iter(indices).map(run).buffer_unordered(FAN_OUT).try_collect().await
}

/// Keeps the first `limit` accepted rows over all shards, each of which has read up to that many. The rows that decide
/// the types, and that can fail the query, then do not depend on where the shards are split.
async fn keep_first_rows(
    shards: &impl Shards,
    task: &Task,
    limit: u64,
    outputs: &mut BTreeMap<usize, ShardOutput>,
) -> Result<(), QueryFailure> {
    let mut remaining = limit;
    for (index, output) in outputs {
        if remaining == 0 {
            output.profile = Profile::default();
            output.payload = Payload::None;
        } else if remaining < limit && output.profile.accepted_rows >= Some(remaining) {
            let rounds = output.stats.rounds + 1;
            *output = shards.run(*index, Task { remaining_rows: Some(remaining), ..task.clone() }).await?;
            output.stats.rounds = rounds;
        }
        remaining = remaining.saturating_sub(output.profile.accepted_rows.unwrap_or(0));
    }
    Ok(())
}

fn total_profile(outputs: &BTreeMap<usize, ShardOutput>) -> Profile {
    let mut profile = Profile::default();
    for output in outputs.values() {
        profile.add(&output.profile);
    }
    profile
}

/// Counts the types of the plan's columns in all shards, unless they are declared.
///
/// # Errors
/// A shard does not answer.
pub async fn profile(shards: &impl Shards, task: &Task) -> Result<Profile, QueryFailure> {
    if task.plan.is_resolved_by(&Profile::default()) {
        return Ok(Profile::default());
    }
    count_types(shards, task).await
}

/// Runs a [`Job::Profile`] on all shards. For a plan without columns that only waits until each is available.
///
/// # Errors
/// A shard does not answer.
pub async fn count_types(shards: &impl Shards, task: &Task) -> Result<Profile, QueryFailure> {
    let counting = Task { job: Job::Profile, ..task.clone() };
    Ok(total_profile(&scatter(shards, (0..shards.count()).collect(), &counting).await?))
}

/// Runs a [`Job::Aggregate`] on all shards. `task.kinds` is a guess.
///
/// # Errors
/// The query is invalid, exceeds a limit, or a shard does not answer.
pub async fn aggregate(
    runner: &Arc<ShardRunner>,
    shards: &impl Shards,
    mut task: Task,
) -> Result<AggregateResult, QueryFailure> {
    let started = Instant::now();
    let plan = task.plan.clone();
    let mut outputs = BTreeMap::new();
    let mut pending: Vec<usize> = (0..shards.count()).collect();
    for round in 1..=ROUNDS_MAX {
        for (index, mut output) in scatter(shards, pending, &task).await? {
            output.stats.rounds = round;
            outputs.insert(index, output);
        }
        if let Some(limit) = plan.row_limit() {
            Box::pin(keep_first_rows(shards, &task, limit, &mut outputs)).await?;
        }
        let profile = total_profile(&outputs);
        let kinds = plan.resolve_types(&profile)?;
        outputs.retain(|_, output| output.profile.rows == 0 || output.kinds == kinds);
        pending = (0..shards.count()).filter(|index| !outputs.contains_key(index)).collect();
        if pending.is_empty() {
            let is_heavy =
                plan.is_long() || outputs.len() > FAN_OUT || outputs.values().any(|it| it.payload.is_large());
            let commit_ages: Vec<_> = outputs.values().map(|output| output.stats.commit_age).collect();
            let write_ages: Vec<_> = outputs.values().map(|output| output.stats.write_age).collect();
            let query_time = started.elapsed();
            let race = race_during(query_time, if planted!("write-age-ignored") { &commit_ages } else { &write_ages });
            let merging = runner.clone();
            let job = move || merge(&merging, &plan, outputs, &profile, kinds);
            return Ok(AggregateResult { race, ..runner.pool().run_if(is_heavy, job).await? });
        }
        // A shard that runs again may have fewer rows by then, which the later shards must make up for.
        if plan.row_limit().is_some() {
            pending = (0..shards.count()).collect();
        }
        check_types(runner, &plan, &kinds).await?;
        task.kinds = kinds.into_iter().map(Some).collect();
    }
    let message = "concurrent writes keep changing the type of a column: declare it in a schema, or try again";
    Err(QueryFailure::Invalid(message.to_owned()))
}

pub async fn check_types(runner: &ShardRunner, plan: &Arc<Plan>, kinds: &[ColumnType]) -> Result<(), QueryFailure> {
    let plan = plan.clone();
    let kinds = kinds.to_vec();
    Ok(runner.pool().run_if(plan.is_long(), move || plan.bind_types(&kinds).map(drop)).await?)
}

fn merge(
    runner: &ShardRunner,
    plan: &Plan,
    outputs: BTreeMap<usize, ShardOutput>,
    profile: &Profile,
    kinds: Vec<ColumnType>,
) -> Result<AggregateResult, QueryFailure> {
    let bound = plan.bind_types(&kinds)?;
    let mut notices = Notices::new(plan, profile, &kinds)?;
    let limits = runner.limits(&bound);
    let mut merger = Merger::default();
    let mut shards = Vec::new();
    let mut memory = runner.memory().reservation();
    let query = bound.program.query();
    for ShardOutput { receipt, profile, payload, stats, _memory: shard_memory, .. } in outputs.into_values() {
        let unreadable = |why: String| QueryFailure::ShardUnavailable { shard: receipt.shard, why };
        let partial = match payload {
            Payload::Partial(partial) => partial,
            Payload::Encoded(bytes) => Partial::decode(&bytes, query).map_err(|it| unreadable(it.to_string()))?,
            Payload::Failed(failure) => return Err(failure),
            Payload::None if profile.rows == 0 => Partial::new(query),
            Payload::None | Payload::Page(..) => return Err(unreadable("its reply has no aggregate".to_owned())),
        };
        merger.push(partial, &limits).map_err(|error| runner.explain(error))?;
        drop(shard_memory);
        runner.reserve(&mut memory, merger.bytes())?;
        shards.push((receipt, stats));
    }
    let partial = merger.finish(&limits).map_err(|error| runner.explain(error))?;
    let partial = partial.unwrap_or_else(|| Partial::new(query));
    // The rows take over the partial's reservation.
    let partial_bytes = partial.bytes();
    // A result within the configured or the default count of groups is charged no more than its groups, so that a
    // query whose groups fit into memory does not fail in its last step.
    let is_bounded_by_count = runner.config().groups_max < usize::MAX || partial.len() <= Limits::default().groups_max;
    let charge_max =
        if is_bounded_by_count { partial_bytes.max(partial.len() * bound.group_bytes()) } else { usize::MAX };
    let mut answer_bytes = 0;
    let answer = bound.program.finish_within(&partial, |bytes| {
        answer_bytes = bytes.min(charge_max);
        runner.reserve(&mut memory, answer_bytes.max(partial_bytes))
    })?;
    drop(partial);
    runner.reserve(&mut memory, answer_bytes)?;
    let (answer, star_warnings) = plan.complete(&bound, answer)?;
    notices.add(star_warnings);
    Ok(AggregateResult {
        answer,
        unconfirmed_columns: plan.unconfirmed_columns(profile),
        shards,
        notices,
        kinds,
        race: Race::None,
        _memory: memory,
    })
}

impl AggregateResult {
    /// The result of a statement that reads no shard.
    pub fn constant(runner: &ShardRunner, answer: ResultSet) -> AggregateResult {
        AggregateResult {
            answer,
            unconfirmed_columns: Vec::new(),
            shards: Vec::new(),
            notices: Notices::default(),
            kinds: Vec::new(),
            race: Race::None,
            _memory: runner.memory().reservation(),
        }
    }
}

/// The types that columns had in earlier queries. Only a guess: a wrong one costs a round. A query that selects some
/// rows has types of its own, so it neither uses nor changes them, and guesses those of its sample.
#[derive(Debug, Default)]
pub struct TypeCache(Mutex<BTreeMap<(KeyspaceId, String, Usage), ColumnType>>);

impl TypeCache {
    /// The guess for [`Task::kinds`].
    pub fn guess(&self, keyspace: KeyspaceId, plan: &Plan) -> Vec<Option<ColumnType>> {
        if plan.selects_rows() {
            return plan.sampled_types().unwrap_or_default();
        }
        let types = self.0.lock();
        plan.usages().map(|(name, usage)| types.get(&(keyspace, name.to_owned(), usage)).copied()).collect()
    }

    /// Remembers the types of a query that was answered.
    pub fn remember(&self, keyspace: KeyspaceId, plan: &Plan, kinds: &[ColumnType]) {
        if plan.selects_rows() {
            return;
        }
        let mut types = self.0.lock();
        if types.len() > CACHED_TYPES_MAX {
            types.clear();
        }
        types.extend(plan.usages().map(|(name, usage)| (keyspace, name.to_owned(), usage)).zip(kinds.iter().copied()));
    }
}
