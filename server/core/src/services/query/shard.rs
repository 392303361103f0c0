//! One shard's part of a query, on a local replica: by a narrow access path if that finds few rows, else from its
//! mirror if that can answer, else by reading the rows.
//!
//! **Invariant.** A CP receipt names the exact position of the rows, unless they are those of a snapshot. AP rows
//! include at least the writes of their receipt; read repair may have added later ones.

use super::{
    Pool, QueryFailure,
    access_path::{AccessPath, Barrier, Narrowed, Pager, Paths, Rows, Source, is_lookup, receipt_at},
    budget::{Budget, Reservation},
    metrics,
    mirror::{Mirror, MirrorView},
    overlay::Overlay,
    sink::{Fold, LARGE_PARTIAL_BYTES, Page, Sink},
};
use crate::{config::QueryConfig, frontend::convert::response};
use bytes::Bytes;
use kvorum_analytics::{
    aggregate::{Partial, limits_for_memory},
    executor::{Executor, KernelChoice},
    keyspace::{BoundQuery, ColumnType, Plan, Profile, RowKind, View},
    limits::Limits,
    query::QueryError,
};
use kvorum_api::{
    Expiry, MergeRule, Mode, ReadError, ReadLevel, Receipt, Refused, ShardId, Sharding, SnapshotId,
    collection::{Descriptor, Kind},
    proto,
};
use kvorum_consensus::{Replicator, RequestContext, replicator::CommitAge, snapshot::Snapshots};
use kvorum_storage::{
    Entry,
    cp_shard::{Row, ScanRange},
    index::IndexSpec,
};
use std::{borrow::Cow, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// Rows and bytes that one job reads and decodes: a few milliseconds of work.
pub(super) const PAGE_ROWS: usize = 2_048;
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// Rows and bytes of a short query that cost less to compute than to hand over to the pool.
const LIGHT_ROWS_MAX: usize = Executor::LIGHT_ROWS_MAX;
const LIGHT_BYTES_MAX: usize = 16 << 10;

/// Shards of one query that are in flight at once.
pub(super) const FAN_OUT: usize = 64;

/// What to compute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// A partial aggregate and the type counts.
    Aggregate,
    /// Only the type counts.
    Profile,
    /// One page of the rows that pass the filter.
    Filter {
        /// Rows at most.
        limit: u64,
        /// The key after which the page starts; empty = at the start of the range.
        after: Bytes,
        /// Whether to leave the values out.
        keys_only: bool,
    },
}

/// The request that every shard of a query receives.
#[derive(Clone, Debug)]
pub struct Task {
    /// The query.
    pub plan: Arc<Plan>,
    /// What to compute.
    pub job: Job,
    /// The type of each column of the plan. Where there is none, the shard infers it from its first rows.
    pub kinds: Vec<Option<ColumnType>>,
    /// Which kernels compute an aggregate.
    pub executor: KernelChoice,
    /// How fresh the rows must be.
    pub level: ReadLevel,
    /// The snapshot to read instead of the present.
    pub at: Option<SnapshotId>,
    /// What the shards before this one have left of the plan's row limit, if that is known.
    pub remaining_rows: Option<u64>,
}

impl Task {
    /// How many selected rows the shard reads; `None` = all.
    #[must_use]
    pub fn row_limit(&self) -> Option<u64> {
        self.plan.row_limit().map(|limit| self.remaining_rows.unwrap_or(limit))
    }
}

/// A predicate on keys, for bounds that a hash-sharded keyspace cannot express as a range.
pub type KeyFilter = Arc<dyn Fn(&Bytes) -> bool + Send + Sync>;

/// A replica on this node, and which of its rows a query reads.
#[derive(Clone)]
pub struct LocalShard {
    /// The shard.
    pub id: ShardId,
    /// The replica.
    pub replicator: Arc<dyn Replicator>,
    /// The snapshots of its node.
    pub snapshots: Snapshots,
    /// Its mirror, if it has one and the query reads all rows.
    pub mirror: Option<Arc<Mirror>>,
    /// The keyspace's mode.
    pub mode: Mode,
    /// The keyspace's sharding.
    pub sharding: Sharding,
    /// In placement keys. For [`Job::Filter`] it already excludes the keys up to `after`.
    pub range: ScanRange,
    /// Further restricts the range.
    pub keys: Option<KeyFilter>,
    /// The indexes of its keyspace.
    pub indexes: Vec<IndexSpec>,
    /// Session, epoch, and the time for proving the level.
    pub context: RequestContext,
}

/// How a shard answered.
#[derive(Clone, Debug, Default)]
pub struct ShardStats {
    /// Whether the mirror answered.
    pub is_mirror: bool,
    /// Otherwise, how the rows were found.
    pub path: AccessPath,
    /// Which index was used, or why an index or the mirror was not; then what ran outside `executor`. May be empty.
    pub source_reason: String,
    /// Live rows that were examined, selected or not.
    pub rows: u64,
    /// The kernel that read the most rows; empty if none ran.
    pub executor: String,
    /// Why other kernels did not answer.
    pub fallbacks: Vec<String>,
    /// Time on the shard's node.
    pub elapsed: Duration,
    /// How long ago the replica last applied a cross-shard commit, once the rows were read. `None` = unknown.
    pub commit_age: Option<CommitAge>,
    /// The same for any write.
    pub write_age: Option<CommitAge>,
    /// How often the coordinator queried the shard.
    pub rounds: u32,
}

impl ShardStats {
    /// `mirror`, or the word of the path.
    #[must_use]
    pub fn source(&self) -> &'static str {
        if self.is_mirror { "mirror" } else { self.path.word() }
    }

    pub(super) fn add_reason(&mut self, reason: &str) {
        let separator = if reason.is_empty() || self.source_reason.is_empty() { "" } else { "; " };
        self.source_reason = format!("{reason}{separator}{}", self.source_reason);
    }
}

/// A shard's result.
#[derive(Debug, Default)]
pub enum Payload {
    /// The shard has no rows, or only types were counted.
    #[default]
    None,
    /// The partial aggregate of a local replica.
    Partial(Partial),
    /// The partial aggregate of a remote replica, in wire format.
    Encoded(Vec<u8>),
    /// The query fails on this shard, if the types that it used turn out to be the right ones.
    Failed(QueryFailure),
    /// Rows that pass the filter, and the key to continue after unless the shard has no more.
    Page(Vec<proto::Entry>, Option<Bytes>),
}

impl Payload {
    /// Whether encoding or merging it belongs on the pool.
    #[must_use]
    pub fn is_large(&self) -> bool {
        match self {
            Payload::Partial(partial) => partial.len() > 1_024 || partial.bytes() > LARGE_PARTIAL_BYTES,
            Payload::Encoded(bytes) => bytes.len() > LARGE_PARTIAL_BYTES / 4,
            Payload::None | Payload::Failed(_) | Payload::Page(..) => false,
        }
    }
}

/// Everything that a shard returns.
#[derive(Debug)]
pub struct ShardOutput {
    /// The position of the rows.
    pub receipt: Receipt,
    /// Their type counts.
    pub profile: Profile,
    /// The types that the payload was computed with.
    pub kinds: Vec<ColumnType>,
    /// The result.
    pub payload: Payload,
    /// How it came about.
    pub stats: ShardStats,
    /// Accounts for the payload.
    pub(super) _memory: Reservation,
}

/// Runs the shard tasks of one node. Owns the node's executor, and with it the GPU.
pub struct ShardRunner {
    pub(super) config: QueryConfig,
    pool: Pool,
    executor: Executor,
    memory: Arc<Budget>,
    /// Tasks that are running or waiting.
    tasks: Semaphore,
    /// Scans that hold an engine view.
    scans: Semaphore,
}

impl ShardRunner {
    /// A runner without tasks.
    pub fn new(config: QueryConfig, pool: Pool, executor: Executor) -> Arc<Self> {
        Arc::new(ShardRunner {
            config,
            pool,
            executor: executor.with_memory(config.memory_max as usize, config.threads),
            memory: Budget::new(config.memory_max),
            tasks: Semaphore::new(config.concurrent_max * FAN_OUT),
            scans: Semaphore::new(4 * config.threads),
        })
    }

    /// Its configuration.
    pub fn config(&self) -> &QueryConfig {
        &self.config
    }

    /// Where queries compute.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The memory of running queries.
    pub fn memory(&self) -> &Arc<Budget> {
        &self.memory
    }

    /// The kernels, and the GPU if there is one.
    pub fn executor(&self) -> &Executor {
        &self.executor
    }

    /// Resizes a reservation of query memory.
    pub fn reserve(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), QueryFailure> {
        if reservation.resize(bytes as u64) { Ok(()) } else { Err(QueryFailure::memory(self.config.memory_max)) }
    }

    /// The kernel limits of a query. What they leave open is bounded by its reservations.
    pub(super) fn limits(&self, bound: &BoundQuery) -> Limits {
        let limits = limits_for_memory(bound.program.query(), self.config.memory_max as usize);
        Limits { groups_max: limits.groups_max.min(self.config.groups_max), ..limits }
    }

    /// Names the limit that was really met.
    pub(super) fn explain(&self, error: QueryError) -> QueryFailure {
        match error {
            QueryError::Limit { limit: "groups_max", limit_value, .. } if limit_value < self.config.groups_max => {
                QueryFailure::memory(self.config.memory_max)
            }
            QueryError::Limit { limit: "memory_max", .. } => QueryFailure::memory(self.config.memory_max),
            error => error.into(),
        }
    }

    /// Runs a task on a local replica. Dropping the future cancels it.
    ///
    /// # Errors
    /// The replica cannot serve the level, or a limit is exceeded. Errors that depend on column types are in the
    /// payload instead.
    pub async fn run(self: &Arc<Self>, shard: LocalShard, task: Task) -> Result<ShardOutput, QueryFailure> {
        let overloaded = Refused::Overloaded { limit: "query.concurrent_max", max: self.config.concurrent_max as u64 };
        let _admitted = self.tasks.try_acquire().map_err(|_| overloaded)?;
        let started = Instant::now();
        let barrier = barrier(&shard, &task).await?;
        let mut output = self.run_behind(&barrier, &shard, &task).await?;
        if !is_confirmed(&barrier, &shard, &task).await {
            drop(output);
            output = Box::pin(self.run_behind(&Barrier::NeedsRepair, &shard, &task)).await?;
        }
        output.stats.commit_age = shard.replicator.commit_age();
        output.stats.write_age = shard.replicator.write_age();
        output.stats.elapsed = started.elapsed();
        metrics::shard_answered(&output.stats);
        Ok(output)
    }

    async fn run_behind(
        self: &Arc<Self>,
        barrier: &Barrier,
        shard: &LocalShard,
        task: &Task,
    ) -> Result<ShardOutput, QueryFailure> {
        let paths = Paths { shard, task, barrier, pool: &self.pool, key_limit: task.plan.key_limit() };
        let output = self.run_narrowest(&paths).await?;
        if output.stats.is_mirror || !task.plan.needs_remaining_rows(&output.profile) {
            return Ok(output);
        }
        drop(output);
        let unlimited = Paths { key_limit: None, ..paths };
        let mut output = Box::pin(self.run_narrowest(&unlimited)).await?;
        output.stats.add_reason("all rows decide the types; to stop at the LIMIT, declare the columns or select `*`");
        Ok(output)
    }

    async fn run_narrowest(self: &Arc<Self>, paths: &Paths<'_>) -> Result<ShardOutput, QueryFailure> {
        let Paths { shard, task, .. } = *paths;
        let Narrowed { source, note } = paths.narrow().await?;
        let mut output = match task.job {
            Job::Filter { .. } => {
                let page = Page::new(self.clone(), shard, task.clone());
                Box::pin(self.read(paths, source, page)).await?
            }
            Job::Aggregate | Job::Profile => Box::pin(self.fold(paths, source)).await?,
        };
        output.stats.add_reason(&note);
        Ok(output)
    }

    async fn fold(self: &Arc<Self>, paths: &Paths<'_>, source: Option<Source>) -> Result<ShardOutput, QueryFailure> {
        let Paths { shard, task, barrier, .. } = *paths;
        let fold = Fold::new(self.clone(), shard, task.clone());
        let is_fetched = source.as_ref().is_some_and(|source| matches!(source.rows, Rows::Fetched(_)));
        let has_index = source.as_ref().is_some_and(|source| source.path == AccessPath::Index);
        // Storage finds the first rows at once, unless it must search for those that meet a condition.
        let has_limit = task.plan.row_limit().is_some() || paths.key_limit.is_some();
        let has_condition = task.plan.condition_fields().next().is_some();
        // A mirror cannot stop in the order of the keys, and so would judge other rows than storage does. Nor can it
        // count the rows of a snapshot's overlay in that order.
        let is_order_needed = paths.key_limit.is_some() || task.at.is_some();
        let must_search = has_condition && !has_index && !is_order_needed && task.row_limit() != Some(0);
        if is_fetched || (has_limit && !must_search) {
            return self.read(paths, source, fold).await;
        }
        let mut rows = match from_mirror(shard, barrier, task.plan.clone()).await {
            Ok(rows) => rows,
            Err(reason) => {
                let mut output = self.read(paths, source, fold).await?;
                output.stats.add_reason(&reason);
                return Ok(output);
            }
        };
        drop(source);
        if let Some(limit) = task.row_limit() {
            let plan = task.plan.clone();
            let sharding = shard.sharding;
            let scan_order = move |key: &[u8]| sharding.placement_key(&Bytes::copy_from_slice(key));
            let view = rows.view;
            rows.view = self.pool.run(move || view.select_first(&plan, limit, scan_order)).await;
        }
        let mut output = self.fold_mirror(rows, fold, task.plan.rows_per_call()).await?;
        if has_index {
            output.stats.add_reason("it finds so many rows that the mirror is faster");
        }
        Ok(output)
    }

    async fn fold_mirror(
        &self,
        rows: MirrorRows,
        mut fold: Fold,
        rows_max: usize,
    ) -> Result<ShardOutput, QueryFailure> {
        let MirrorRows { view, overlay, receipt } = rows;
        let pieces = view.split(rows_max);
        let count = pieces.len();
        for (index, piece) in pieces.into_iter().enumerate() {
            fold = self.pool.run(move || fold.add_mirrored(piece).map(|()| fold)).await?;
            while fold.is_call_due(index + 1 == count) {
                fold = self.pool.run(move || fold.run_queue().map(|()| fold)).await?;
            }
        }
        if let Some(overlay) = overlay {
            fold = self.pool.run(move || fold.add_overlay(overlay).map(|()| fold)).await?;
        }
        let mut output = self.pool.run_if(fold.is_large(), move || fold.finish(receipt)).await?;
        output.stats.is_mirror = true;
        Ok(output)
    }

    /// Passes the rows of `source`, or else of a scan, to the sink.
    async fn read<S: Sink>(
        &self,
        paths: &Paths<'_>,
        source: Option<Source>,
        mut sink: S,
    ) -> Result<ShardOutput, QueryFailure> {
        // A lookup must not wait behind long scans.
        let _slot = match &source {
            Some(Source { rows: Rows::Fetched(_), .. }) => None,
            _ => Some(self.scans.acquire().await.expect("the semaphore is never closed")),
        };
        let Source { rows, receipt, path } = match source {
            Some(source) => source,
            None => paths.scan().await?,
        };
        let mut output = match rows {
            Rows::Fetched(rows) => {
                let is_heavy = !is_light(paths.task, &rows);
                self.pool.run_if(is_heavy, move || consume(sink, rows, receipt)).await?
            }
            Rows::Pinned(pager) => self.drain(pager, sink, receipt).await?,
            Rows::Repairing(mut pages) => loop {
                let rows = pages.next(PAGE_BYTES, PAGE_ROWS).await?;
                let is_done;
                (is_done, sink) = self.pool.run(move || (sink.accept(rows), sink)).await;
                if is_done? {
                    // The session token must cover every page.
                    let receipt = pages.receipt().clone();
                    break self.pool.run(move || sink.finish(receipt)).await?;
                }
            },
        };
        output.stats.path = path;
        Ok(output)
    }

    async fn drain<S: Sink>(
        &self,
        mut pager: Pager,
        mut sink: S,
        receipt: Receipt,
    ) -> Result<ShardOutput, QueryFailure> {
        loop {
            let is_done;
            let job = move || sink.accept(pager()?).map(|is_done| (pager, sink, is_done));
            (pager, sink, is_done) = self.pool.run(job).await?;
            if is_done {
                return self.pool.run(move || sink.finish(receipt)).await;
            }
        }
    }
}

fn is_light(task: &Task, rows: &[Row]) -> bool {
    let is_small = rows.len() <= LIGHT_ROWS_MAX && rows.iter().map(Row::bytes).sum::<usize>() <= LIGHT_BYTES_MAX;
    is_small && !task.plan.is_long() && task.executor != KernelChoice::Cuda
}

/// Passes all rows of a shard to the sink.
fn consume(mut sink: impl Sink, rows: Vec<Row>, receipt: Receipt) -> Result<ShardOutput, QueryFailure> {
    if !sink.accept(rows)? {
        sink.accept(Vec::new())?;
    }
    sink.finish(receipt)
}

/// A shard's rows from its mirror.
pub struct MirrorRows {
    /// The columns of the plan.
    pub view: View,
    /// The rows that `view` lacks, if it is of a snapshot.
    pub overlay: Option<Overlay>,
    receipt: Receipt,
}

/// The error says why the rows must be read instead; it is empty if there is no mirror.
async fn from_mirror(shard: &LocalShard, barrier: &Barrier, plan: Arc<Plan>) -> Result<MirrorRows, String> {
    let (receipt, at) = match barrier {
        Barrier::Present(receipt) => (receipt.clone(), None),
        Barrier::Snapshot(reader) => (reader.receipt().clone(), Some(reader.stamp())),
        Barrier::NeedsRepair => return Err("a replica lacks writes, so it scans with read repair".to_owned()),
    };
    let Some(mirror) = &shard.mirror else { return Err(String::new()) };
    let MirrorView { view, point, masked } = mirror.view(plan, at).await.map_err(|why| why.to_string())?;
    let overlay = match barrier {
        Barrier::Snapshot(reader) if !masked.is_empty() => {
            Some(Overlay { reader: reader.clone(), sharding: shard.sharding, keys: masked })
        }
        _ => None,
    };
    Ok(MirrorRows { view, overlay, receipt: receipt_at(receipt, point) })
}

/// The rows that `task` reads, as the columns of `plan` and before its selection; `None` unless the shard's mirror can
/// answer, or if a lookup is faster.
pub(super) async fn mirror_rows(shard: &LocalShard, task: &Task, plan: Arc<Plan>) -> Option<MirrorRows> {
    if shard.mirror.is_none() || is_lookup(&task.plan) {
        return None;
    }
    let barrier = barrier(shard, task).await.ok()?;
    let rows = from_mirror(shard, &barrier, plan).await.ok()?;
    if !is_confirmed(&barrier, shard, task).await {
        return None;
    }
    metrics::shard_answered(&ShardStats { is_mirror: true, rows: rows.view.rows() as u64, ..ShardStats::default() });
    Some(rows)
}

async fn barrier(shard: &LocalShard, task: &Task) -> Result<Barrier, QueryFailure> {
    if let Some(id) = &task.at {
        let reader = Box::pin(shard.snapshots.reader(id, shard.id, shard.context.clone())).await?;
        return Ok(Barrier::Snapshot(Arc::new(reader)));
    }
    let can_repair =
        shard.mode == Mode::Ap && matches!(task.level, ReadLevel::Quorum | ReadLevel::All | ReadLevel::Bounded(_));
    match shard.replicator.read_barrier(task.level, shard.context.clone()).await {
        Err(ReadError::NoQuorum { .. } | ReadError::TooStale { .. }) if can_repair => Ok(Barrier::NeedsRepair),
        outcome => Ok(Barrier::Present(outcome?)),
    }
}

/// Whether a later query at this level will find the rows that were just read behind `barrier`.
async fn is_confirmed(barrier: &Barrier, shard: &LocalShard, task: &Task) -> bool {
    match barrier {
        Barrier::Present(_) => {
            let mut context = shard.context.clone();
            context.timeout /= 2;
            shard.replicator.confirm_local_reads(task.level, context).await
        }
        Barrier::Snapshot(_) | Barrier::NeedsRepair => true,
    }
}

/// Whether the lock recipe has flagged the row as its own. Such a row is not data.
pub(super) fn is_lock_row(entry: &Entry) -> bool {
    entry.expires_ms == Some(Expiry::LOCK_ROW_MS)
}

/// The value that a get would return, and how it is read. For a counter that is its sum in decimal.
#[inline]
pub(super) fn shown_value(entry: &Entry) -> (Cow<'_, [u8]>, RowKind) {
    if entry.rule == MergeRule::Lww {
        return (entry.value.as_deref().unwrap_or_default().into(), row_kind(entry.collection.as_deref()));
    }
    let shown = response::entry(entry.clone());
    (shown.value.to_vec().into(), row_kind(shown.descriptor().as_ref()))
}

/// How the value of a row with this descriptor is read.
pub fn row_kind(descriptor: Option<&Descriptor>) -> RowKind {
    match descriptor {
        Some(Descriptor { kind: Kind::Hash, paging: None, .. }) => RowKind::Hash,
        Some(Descriptor { kind: Kind::Hash, .. }) => RowKind::LargeHash,
        Some(Descriptor { paging: Some(_), .. }) => RowKind::LargeArray,
        _ => RowKind::Plain,
    }
}

/// As [`row_kind`], for an entry of a page.
pub fn entry_kind(entry: &proto::Entry) -> RowKind {
    row_kind(entry.descriptor().as_ref())
}

/// As [`Sharding::key`], without touching a reference count for every row.
pub(super) fn user_key(sharding: Sharding, placement: &[u8]) -> &[u8] {
    &placement[sharding.prefix_bytes()..]
}

/// Checks that a keyspace has one value for each key.
///
/// # Errors
/// It merges by set or siblings.
pub fn check_merge_rule(rule: MergeRule) -> Result<(), QueryFailure> {
    match rule {
        MergeRule::Lww | MergeRule::Counter | MergeRule::Typed => Ok(()),
        MergeRule::Siblings | MergeRule::Set => Err(QueryFailure::Invalid(format!(
            "a keyspace that merges by {rule} has several values for each key, so it cannot be queried: use `scan`, or \
             a keyspace that merges by lww, typed or counter"
        ))),
    }
}
