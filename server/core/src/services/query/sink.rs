//! What a shard does with its rows: fold them into a partial aggregate, or filter them into a page. All of it runs on
//! the query pool.

use super::{
    QueryFailure,
    budget::Reservation,
    overlay::Overlay,
    shard::{
        Job, KeyFilter, LocalShard, PAGE_ROWS, Payload, ShardOutput, ShardRunner, ShardStats, Task, entry_kind,
        is_lock_row, shown_value, user_key,
    },
};
use crate::frontend::convert::to_proto;
use bytes::Bytes;
use kvorum_analytics::{
    aggregate::Merger,
    executor::{CallQueue, ExecuteError, KernelChoice, describe_cpu_steps},
    keyspace::{Batch, ColumnType, Profile, Projection, View},
    limits::{CHUNK_ROWS, Limits},
    query::QueryError,
};
use kvorum_api::{Receipt, Sharding, proto};
use kvorum_storage::cp_shard::Row;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// Decoded columns that a scan holds before it runs the kernel.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// A page ends after this many bytes of output, or this many rows examined.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ROWS_EXAMINED: u64 = 1 << 20;

/// Bytes of a partial above which merging it is handed to the pool.
pub(super) const LARGE_PARTIAL_BYTES: usize = 32 << 10;

/// Consumes the rows of a scan.
pub trait Sink: Send + 'static {
    /// Takes the next rows; none = the end. Returns whether it needs no more.
    fn accept(&mut self, rows: Vec<Row>) -> Result<bool, QueryFailure>;

    fn finish(self, receipt: Receipt) -> Result<ShardOutput, QueryFailure>;
}

/// Counts types and, for [`Job::Aggregate`], aggregates.
pub struct Fold {
    runner: Arc<ShardRunner>,
    task: Task,
    sharding: Sharding,
    keys: Option<KeyFilter>,
    /// Made by the first rows of a scan.
    batch: Option<Box<Batch>>,
    profile: Profile,
    /// Fixed by the first rows. The coordinator repeats the request if they turn out to be wrong.
    kinds: Vec<ColumnType>,
    limits: Limits,
    /// Pieces of a mirror that a GPU gets in one call.
    queue: CallQueue,
    merger: Merger,
    /// After an error only types are counted: the error may be due to wrong types.
    error: Option<QueryError>,
    stats: ShardStats,
    /// The rows that each kernel has read.
    kernels: BTreeMap<&'static str, u64>,
    memory: Reservation,
}

impl Fold {
    pub fn new(runner: Arc<ShardRunner>, shard: &LocalShard, task: Task) -> Fold {
        let sharding = shard.sharding;
        let keys = shard.keys.clone();
        let memory = runner.memory().reservation();
        let (batch, profile, kinds, limits, queue, merger, error, stats, kernels) = Default::default();
        Fold {
            runner,
            task,
            sharding,
            keys,
            batch,
            profile,
            kinds,
            limits,
            queue,
            merger,
            error,
            stats,
            kernels,
            memory,
        }
    }

    /// Adds a piece of a mirror's view. It may only be queued: see [`Fold::is_call_due`].
    pub fn add_mirrored(&mut self, view: View) -> Result<(), QueryFailure> {
        if self.task.plan.selects_rows() {
            let profile = view.profile();
            self.stats.rows += profile.rows;
            let is_whole =
                self.task.job == Job::Aggregate && self.task.plan.ignores_selection_of(&profile, &self.task.kinds);
            let selected = if is_whole { view } else { view.select(&self.task.plan) };
            return self.add_with(&selected, Fold::enqueue);
        }
        self.add_with(&view, Fold::enqueue)?;
        self.stats.rows = self.profile.rows;
        Ok(())
    }

    /// Whether [`Fold::run_queue`] must be called now.
    pub fn is_call_due(&self, is_last_piece: bool) -> bool {
        // Queues leave most of the memory to results, which cannot do with less.
        let budget = self.runner.memory();
        let bytes = self.queue.bytes() as u64;
        let is_memory_short = bytes > 0 && budget.used() + bytes > budget.max() / 4;
        !self.queue.is_empty() && (is_last_piece || is_memory_short || self.queue.is_full())
    }

    pub fn run_queue(&mut self) -> Result<(), QueryFailure> {
        self.error = self.aggregate(None).err();
        self.reserve()
    }

    fn enqueue(&mut self, view: &View) -> Result<(), QueryError> {
        let bound = self.task.plan.bind_types(&self.kinds)?;
        if CallQueue::is_worthwhile(self.runner.executor(), self.task.executor, &bound, view) {
            return self.queue.push(&bound, view);
        }
        self.aggregate(Some(view))
    }

    fn add(&mut self, view: &View) -> Result<(), QueryFailure> {
        self.add_with(view, |fold, view| fold.aggregate(Some(view)))
    }

    fn add_with(
        &mut self,
        view: &View,
        aggregate: fn(&mut Fold, &View) -> Result<(), QueryError>,
    ) -> Result<(), QueryFailure> {
        let is_first = self.profile.rows == 0;
        let profile = view.profile();
        self.profile.add(&profile);
        if self.task.row_limit().is_some() {
            *self.profile.accepted_rows.get_or_insert_default() += view.accepted_rows(&self.task.plan);
        }
        if is_first {
            self.kinds = self.task.plan.types(&self.profile, &self.task.kinds);
        }
        if self.task.job == Job::Aggregate && self.error.is_none() && profile.rows > 0 {
            if is_first && let Ok(bound) = self.task.plan.bind_types(&self.kinds) {
                self.stats.add_reason(&describe_cpu_steps(&bound, view).unwrap_or_default());
            }
            self.error = aggregate(self, view).err();
        }
        self.reserve()
    }

    /// A queue for which there is no room fails no query: it is due instead.
    fn reserve(&mut self) -> Result<(), QueryFailure> {
        if self.error.is_some() {
            self.merger = Merger::default();
            self.queue = CallQueue::default();
        }
        if self.memory.resize((self.merger.bytes() + self.queue.bytes()) as u64) {
            return Ok(());
        }
        self.runner.reserve(&mut self.memory, self.merger.bytes())
    }

    /// Adds the rows that the views of a mirror lacked.
    pub fn add_overlay(&mut self, mut overlay: Overlay) -> Result<(), QueryFailure> {
        while let Some(view) = overlay.next_view(&self.task.plan)? {
            self.stats.rows += view.rows() as u64;
            self.add(&view)?;
        }
        Ok(())
    }

    /// Runs the kernel over `view`, or else over the queue.
    fn aggregate(&mut self, view: Option<&View>) -> Result<(), QueryError> {
        let bound = self.task.plan.bind_types(&self.kinds)?;
        let started = Instant::now();
        self.limits = self.runner.limits(&bound);
        let clock = || started.elapsed();
        let mut choice = self.task.executor;
        let (partial, explain) = loop {
            let executor = self.runner.executor();
            let outcome = match view {
                Some(view) => executor.execute_view(&bound, view, choice, &self.limits, &clock),
                None => self.queue.run(executor, &bound, choice, &self.limits, &clock),
            };
            match outcome {
                Ok(result) => break result,
                Err(ExecuteError::Query(error)) => return Err(error),
                Err(ExecuteError::NotThere { name, reason }) => {
                    note(&mut self.stats.fallbacks, format!("{name}: {reason}"));
                    choice = KernelChoice::Cpu;
                }
            }
        };
        *self.kernels.entry(explain.executor).or_default() += explain.cost.rows;
        for fallback in explain.fallbacks {
            note(&mut self.stats.fallbacks, fallback);
        }
        self.merger.push(partial, &self.limits)
    }

    /// Whether [`Sink::finish`] has much to merge.
    pub fn is_large(&self) -> bool {
        self.merger.bytes() > LARGE_PARTIAL_BYTES
    }
}

fn note(fallbacks: &mut Vec<String>, fallback: String) {
    if fallbacks.len() < 4 && !fallbacks.contains(&fallback) {
        fallbacks.push(fallback);
    }
}

impl Sink for Fold {
    fn accept(&mut self, rows: Vec<Row>) -> Result<bool, QueryFailure> {
        // Most shards of a lookup have no row, and need no decoder.
        if rows.is_empty() && self.batch.is_none() {
            return Ok(true);
        }
        let new_batch = || Box::new(Batch::new(&self.task.plan).with_row_limit(self.task.row_limit()));
        let batch = self.batch.get_or_insert_with(new_batch);
        for row in &rows {
            if batch.is_at_limit() {
                break;
            }
            let is_within_bounds = self.keys.as_ref().is_none_or(|is_wanted| is_wanted(&self.sharding.key(&row.key)));
            if is_within_bounds && !is_lock_row(&row.entry) {
                let (value, kind) = shown_value(&row.entry);
                batch.push_as(user_key(self.sharding, &row.key), &value, kind);
                self.stats.rows += 1;
            }
        }
        let is_end = rows.is_empty() || batch.is_at_limit();
        let only_types = self.task.job == Job::Profile;
        let is_full = batch.rows() + PAGE_ROWS > CHUNK_ROWS || batch.bytes() > BATCH_BYTES_MAX;
        if is_end || is_full || only_types {
            let view = batch.take();
            self.add(&view)?;
        }
        Ok(is_end || (only_types && self.task.plan.is_resolved_by(&self.profile)))
    }

    fn finish(mut self, receipt: Receipt) -> Result<ShardOutput, QueryFailure> {
        let busiest = self.kernels.iter().max_by_key(|(_, rows)| **rows).map_or("", |(name, _)| *name);
        busiest.clone_into(&mut self.stats.executor);
        for (name, rows) in &self.kernels {
            if *name != busiest && *rows > 0 {
                self.stats.add_reason(&format!("{name} read {rows} of the rows"));
            }
        }
        let payload = match self.error.map_or_else(|| self.merger.finish(&self.limits), Err) {
            Ok(partial) => partial.map_or(Payload::None, Payload::Partial),
            Err(error) => Payload::Failed(self.runner.explain(error)),
        };
        Ok(ShardOutput {
            receipt,
            profile: self.profile,
            kinds: self.kinds,
            payload,
            stats: self.stats,
            _memory: self.memory,
        })
    }
}

/// Collects one page of the rows that pass the filter.
pub struct Page {
    runner: Arc<ShardRunner>,
    task: Task,
    sharding: Sharding,
    keys: Option<KeyFilter>,
    batch: Box<Batch>,
    projection: Option<Box<Projection>>,
    profile: Profile,
    examined: u64,
    entries: Vec<proto::Entry>,
    bytes: usize,
    /// The last key examined, if the page ended before the shard did.
    resume_after: Option<Bytes>,
}

impl Page {
    pub fn new(runner: Arc<ShardRunner>, shard: &LocalShard, task: Task) -> Page {
        let batch = Box::new(Batch::new(&task.plan));
        let projection = task.plan.projection().map(Box::new);
        let sharding = shard.sharding;
        let keys = shard.keys.clone();
        let (profile, examined, entries, bytes, resume_after) = Default::default();
        Page { runner, task, sharding, keys, batch, projection, profile, examined, entries, bytes, resume_after }
    }

    fn decode(&mut self, entries: &[proto::Entry]) -> View {
        for entry in entries {
            self.batch.push_as(&entry.key, &entry.value, entry_kind(entry));
        }
        self.batch.take()
    }

    fn matching(&self, view: &View) -> Result<Vec<usize>, QueryError> {
        let kinds = self.task.plan.types(&self.profile, &self.task.kinds);
        let bound = self.task.plan.bind_types(&kinds)?;
        match view.typed_chunks(&kinds).first() {
            Some(chunk) => bound.program.matching(chunk),
            None => Ok(Vec::new()),
        }
    }
}

impl Sink for Page {
    fn accept(&mut self, rows: Vec<Row>) -> Result<bool, QueryFailure> {
        let Job::Filter { limit, keys_only, .. } = self.task.job else { unreachable!("a page is made for a filter") };
        let Some(mut last_key) = rows.last().map(|row| self.sharding.key(&row.key)) else { return Ok(true) };
        let data = rows.into_iter().filter(|row| !is_lock_row(&row.entry));
        let mut entries: Vec<proto::Entry> = data.map(|row| to_proto::row(row, self.sharding)).collect();
        entries.retain(|entry| self.keys.as_ref().is_none_or(|is_wanted| is_wanted(&entry.key)));
        let mut view = self.decode(&entries);
        let mut examined = entries.len();
        let mut is_full = false;
        for index in self.matching(&view)? {
            let entry = &entries[index];
            let value = match &mut self.projection {
                _ if keys_only => Bytes::new(),
                Some(projection) => projection.apply(&entry.key, entry_kind(entry).readable(&entry.value)).into(),
                None => entry.value.clone(),
            };
            // Only a whole value is still a collection.
            let values = if keys_only || self.projection.is_some() { Vec::new() } else { entry.values.clone() };
            let descriptor_bytes: usize = values.iter().map(Bytes::len).sum();
            self.bytes += entry.key.len() + value.len() + descriptor_bytes + size_of::<proto::Entry>();
            self.entries.push(proto::Entry { value, values, ..entry.clone() });
            if self.bytes >= PAGE_BYTES || self.entries.len() as u64 >= limit {
                // The next page examines the rest, and must not count it twice.
                examined = index + 1;
                view = self.decode(&entries[..examined]);
                last_key = entry.key.clone();
                is_full = true;
                break;
            }
        }
        self.profile.add(&view.profile());
        self.examined += examined as u64;
        self.resume_after = (is_full || self.examined >= PAGE_ROWS_EXAMINED).then_some(last_key);
        Ok(self.resume_after.is_some())
    }

    fn finish(self, receipt: Receipt) -> Result<ShardOutput, QueryFailure> {
        let mut memory = self.runner.memory().reservation();
        self.runner.reserve(&mut memory, self.bytes)?;
        let payload = Payload::Page(self.entries, self.resume_after);
        let stats = ShardStats { rows: self.examined, ..ShardStats::default() };
        Ok(ShardOutput { receipt, profile: self.profile, kinds: Vec::new(), payload, stats, _memory: memory })
    }
}
