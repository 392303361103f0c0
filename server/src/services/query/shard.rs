//! One shard's part of a query, on a local replica: from its mirror if that can answer, else by scanning its rows.
//!
//! **Invariant.** A CP receipt names the exact position of the rows, unless they are those of a snapshot. AP rows
//! include at least the writes of their receipt; read repair may have added later ones.

use super::{
    Pool, QueryFailure,
    budget::{Budget, Reservation},
    metrics,
    mirror::{Mirror, MirrorView},
    overlay::Overlay,
    sink::{Fold, LARGE_PARTIAL_BYTES, Page, Sink},
};
use crate::config::QueryConfig;
use bytes::Bytes;
use kvorum_analytics::{
    ValueType,
    aggregate::Partial,
    executor::{Executor, KernelChoice},
    keyspace::{BoundQuery, Plan, Profile, View},
    limits::Limits,
    query::QueryError,
};
use kvorum_api::{
    MergeRule, Mode, ReadError, ReadLevel, Receipt, Refused, ShardId, Sharding, SnapshotId, placement::HASH_BYTES,
    proto,
};
use kvorum_consensus::{
    Replicator, RequestContext,
    feed::{FeedError, Point},
    replicator::{CommitAge, Rows},
    txn::snapshot::{SnapshotReader, Snapshots},
};
use kvorum_storage::{
    Entry, StorageError,
    cp_shard::{Row, ScanRange},
};
use std::{borrow::Cow, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// Rows and bytes that one job reads and decodes: a few milliseconds of work.
pub(super) const PAGE_ROWS: usize = 2_048;
pub(super) const PAGE_BYTES: usize = 1 << 20;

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
    pub kinds: Vec<Option<ValueType>>,
    /// Which kernels compute an aggregate.
    pub executor: KernelChoice,
    /// How fresh the rows must be.
    pub level: ReadLevel,
    /// The snapshot to read instead of the present.
    pub at: Option<SnapshotId>,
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
    /// Session, epoch, and the time for proving the level.
    pub context: RequestContext,
}

/// How a shard answered.
#[derive(Clone, Debug, Default)]
pub struct ShardStats {
    /// Whether the mirror answered.
    pub is_mirror: bool,
    /// Why it did not; empty if there is none.
    pub source_reason: String,
    /// The kernel that ran last; empty if none did.
    pub executor: String,
    /// Why other kernels did not answer.
    pub fallbacks: Vec<String>,
    /// Time on the shard's node.
    pub elapsed: Duration,
    /// How long ago the replica last applied a cross-shard commit, once the rows were read. `None` = unknown.
    pub commit_age: Option<CommitAge>,
    /// How often the coordinator queried the shard.
    pub rounds: u32,
}

impl ShardStats {
    /// `mirror` or `scan`.
    #[must_use]
    pub fn source(&self) -> &'static str {
        if self.is_mirror { "mirror" } else { "scan" }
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
    /// That of a remote replica, in wire format.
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
            Payload::Partial(partial) => partial.groups().len() > 1_024 || partial.bytes() > LARGE_PARTIAL_BYTES,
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
    pub kinds: Vec<ValueType>,
    /// The result.
    pub payload: Payload,
    /// How it came about.
    pub stats: ShardStats,
    /// Accounts for the payload.
    pub(super) _memory: Reservation,
}

/// Runs the shard tasks of one node. Owns the node's executor, and with it the GPU.
pub struct ShardRunner {
    config: QueryConfig,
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
            executor,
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
    pub(super) fn reserve(&self, reservation: &mut Reservation, bytes: usize) -> Result<(), QueryFailure> {
        if reservation.resize(bytes as u64) { Ok(()) } else { Err(QueryFailure::memory(self.config.memory_max)) }
    }

    /// The kernel limits of a query. Kernels count groups, not bytes, so the memory limit becomes one on groups.
    pub(super) fn limits(&self, bound: &BoundQuery) -> Limits {
        let affordable = (self.config.memory_max / bound.group_bytes() as u64).max(1);
        let groups_max = self.config.groups_max.min(affordable as usize);
        // Value counts are bounded by their reservations instead.
        Limits { groups_max, top_values_max: usize::MAX, ..Limits::default() }
    }

    /// Names the limit that was really met.
    pub(super) fn explain(&self, error: QueryError) -> QueryFailure {
        match error {
            QueryError::Limit { limit: "groups_max", limit_value, .. } if limit_value < self.config.groups_max => {
                QueryFailure::memory(self.config.memory_max)
            }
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
        let mut output = match task.job {
            Job::Filter { .. } => {
                let barrier = barrier(&shard, &task).await?;
                let page = Page::new(self.clone(), &shard, task.clone());
                Box::pin(self.scan(&shard, &task, barrier, page)).await?
            }
            Job::Aggregate | Job::Profile => self.fold(&shard, task).await?,
        };
        output.stats.commit_age = shard.replicator.commit_age();
        output.stats.elapsed = started.elapsed();
        metrics::shard_answered(&output.stats, output.profile.rows);
        Ok(output)
    }

    async fn fold(self: &Arc<Self>, shard: &LocalShard, task: Task) -> Result<ShardOutput, QueryFailure> {
        let barrier = barrier(shard, &task).await?;
        let mut fold = Fold::new(self.clone(), shard, task.clone());
        let MirrorRows { view, overlay, receipt } = match from_mirror(shard, barrier, task.plan.clone()).await {
            Ok(rows) => rows,
            Err(NoMirror { barrier, reason }) => {
                let mut output = Box::pin(self.scan(shard, &task, barrier, fold)).await?;
                output.stats.source_reason = reason;
                return Ok(output);
            }
        };
        for piece in view.split(task.plan.rows_per_call()) {
            fold = self.pool.run(move || fold.add(&piece).map(|()| fold)).await?;
        }
        if let Some(overlay) = overlay {
            fold = self.pool.run(move || fold.add_overlay(overlay).map(|()| fold)).await?;
        }
        let mut output = self.pool.run_if(fold.is_large(), move || fold.finish(receipt)).await?;
        output.stats.is_mirror = true;
        Ok(output)
    }

    async fn scan<S: Sink>(
        &self,
        shard: &LocalShard,
        task: &Task,
        barrier: Barrier,
        mut sink: S,
    ) -> Result<ShardOutput, QueryFailure> {
        let _slot = self.scans.acquire().await.expect("the semaphore is never closed");
        let keys_only = task.plan.reads_only_keys() && !matches!(task.job, Job::Filter { .. });
        let (mut source, receipt) = open(shard, ScanRange { keys_only, ..shard.range.clone() }, task, barrier).await?;
        loop {
            let is_done;
            (source, sink, is_done) = match source {
                RowSource::Pinned(mut next) => {
                    let job = move || sink.accept(next()?).map(|is_done| (RowSource::Pinned(next), sink, is_done));
                    self.pool.run(job).await?
                }
                RowSource::Repairing(mut source) => {
                    let rows = source.next(PAGE_BYTES, PAGE_ROWS).await?;
                    let (is_done, sink) = self.pool.run(move || (sink.accept(rows), sink)).await;
                    (RowSource::Repairing(source), sink, is_done?)
                }
            };
            if is_done {
                return self.pool.run(move || sink.finish(receipt)).await;
            }
        }
    }
}

/// A shard's rows from its mirror.
pub struct MirrorRows {
    /// The columns of the plan.
    pub view: View,
    /// The rows that `view` lacks, if it is of a snapshot.
    pub overlay: Option<Overlay>,
    receipt: Receipt,
}

/// Why the rows must be scanned, and the barrier to scan behind.
struct NoMirror {
    barrier: Barrier,
    reason: String,
}

async fn from_mirror(shard: &LocalShard, barrier: Barrier, plan: Arc<Plan>) -> Result<MirrorRows, NoMirror> {
    let (receipt, at) = match &barrier {
        Barrier::Present(receipt) => (receipt.clone(), None),
        Barrier::Snapshot(reader) => (reader.receipt().clone(), Some(reader.stamp())),
        Barrier::NeedsRepair => {
            let reason = "the replica lacks writes, so it scans with read repair".to_owned();
            return Err(NoMirror { barrier, reason });
        }
    };
    let Some(mirror) = &shard.mirror else { return Err(NoMirror { barrier, reason: String::new() }) };
    let MirrorView { view, point, masked } = match mirror.view(plan, at).await {
        Ok(view) => view,
        Err(why) => return Err(NoMirror { barrier, reason: why.to_string() }),
    };
    let overlay = match barrier {
        Barrier::Snapshot(reader) if !masked.is_empty() => {
            Some(Overlay { reader: *reader, sharding: shard.sharding, keys: masked })
        }
        _ => None,
    };
    Ok(MirrorRows { view, overlay, receipt: receipt_at(receipt, point) })
}

/// The rows that `task` reads, as the columns of `plan`; `None` unless the shard's mirror can answer.
pub(super) async fn mirror_rows(shard: &LocalShard, task: &Task, plan: Arc<Plan>) -> Option<MirrorRows> {
    shard.mirror.as_ref()?;
    let rows = from_mirror(shard, barrier(shard, task).await.ok()?, plan).await.ok()?;
    metrics::shard_answered(&ShardStats { is_mirror: true, ..ShardStats::default() }, rows.view.rows() as u64);
    Some(rows)
}

enum RowSource {
    /// Reads the next page of an engine view, on the calling thread.
    Pinned(Box<dyn FnMut() -> Result<Vec<Row>, ReadError> + Send>),
    Repairing(Box<dyn Rows>),
}

/// What a task may read once it has waited.
enum Barrier {
    /// The local rows satisfy the level.
    Present(Receipt),
    /// The replica has everything up to the snapshot.
    Snapshot(Box<SnapshotReader>),
    /// An AP replica cannot satisfy the level without read repair.
    NeedsRepair,
}

async fn barrier(shard: &LocalShard, task: &Task) -> Result<Barrier, QueryFailure> {
    if let Some(id) = &task.at {
        let reader = Box::pin(shard.snapshots.reader(id, shard.id, shard.context.clone())).await?;
        return Ok(Barrier::Snapshot(Box::new(reader)));
    }
    let can_repair =
        shard.mode == Mode::Ap && matches!(task.level, ReadLevel::Quorum | ReadLevel::All | ReadLevel::Bounded(_));
    match shard.replicator.read_barrier(task.level, shard.context.clone()).await {
        Err(ReadError::NoQuorum { .. } | ReadError::TooStale { .. }) if can_repair => Ok(Barrier::NeedsRepair),
        outcome => Ok(Barrier::Present(outcome?)),
    }
}

async fn open(
    shard: &LocalShard,
    range: ScanRange,
    task: &Task,
    barrier: Barrier,
) -> Result<(RowSource, Receipt), ReadError> {
    match barrier {
        Barrier::Present(receipt) => {
            // Unlike `Replicator::scan`, these rows can be read on the low-priority pool.
            let mut rows = shard.replicator.subscribe().await?.snapshot(range).await.map_err(|error| match error {
                FeedError::Unavailable(error) => error,
                error => ReadError::Storage { shard: shard.id, why: error.to_string() },
            })?;
            let receipt = receipt_at(receipt, rows.point.clone());
            let shard = shard.id;
            let unreadable = move |error: StorageError| ReadError::Storage { shard, why: error.to_string() };
            Ok((RowSource::Pinned(Box::new(move || rows.next(PAGE_BYTES, PAGE_ROWS).map_err(unreadable))), receipt))
        }
        Barrier::Snapshot(reader) => {
            let receipt = reader.receipt().clone();
            // Opening the scan may wait for the disk, so the first page does it.
            let mut rows = None;
            let next = move || rows.get_or_insert_with(|| reader.scan(&range)).next(PAGE_BYTES, PAGE_ROWS);
            Ok((RowSource::Pinned(Box::new(next)), receipt))
        }
        Barrier::NeedsRepair => {
            // The scan's own vector is an upper bound, which may name writes that its rows lack.
            let before = shard.replicator.read_barrier(ReadLevel::One, shard.context.clone()).await?;
            let rows = shard.replicator.scan(range, task.level, shard.context.clone()).await?;
            let receipt = Receipt { seen: before.seen, ..rows.receipt().clone() };
            Ok((RowSource::Repairing(rows), receipt))
        }
    }
}

fn receipt_at(barrier: Receipt, point: Point) -> Receipt {
    Receipt { position: point.position.unwrap_or_default(), seen: point.vector, ..barrier }
}

/// The value that a get would return. For a counter that is its sum in decimal.
pub(super) fn shown_value(entry: &Entry) -> Cow<'_, [u8]> {
    match entry.crdt() {
        Some(state) => state.visible_values(entry.rule).pop().unwrap_or_default().to_vec().into(),
        None => entry.value.as_deref().unwrap_or_default().into(),
    }
}

/// As [`Sharding::key`], without touching a reference count for every row.
pub(super) fn user_key(sharding: Sharding, placement: &[u8]) -> &[u8] {
    match sharding {
        Sharding::Range => placement,
        Sharding::Hash => &placement[HASH_BYTES..],
    }
}

/// Checks that a keyspace has one value for each key.
///
/// # Errors
/// It merges by set or siblings.
pub fn check_merge_rule(rule: MergeRule) -> Result<(), QueryFailure> {
    match rule {
        MergeRule::Lww | MergeRule::Counter => Ok(()),
        MergeRule::Siblings | MergeRule::Set => Err(QueryFailure::Invalid(format!(
            "a keyspace that merges by {rule} has several values for each key, so it cannot be queried: use `scan`, or \
             a keyspace that merges by lww or counter"
        ))),
    }
}
