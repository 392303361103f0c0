//! The columnar mirror of one replica: a table that follows the replica's change feed.
//!
//! ```text
//!   build ─▶ ready: apply changes, compact, hand out views ─▶ fell off the feed, or over budget ─▶ build …
//! ```
//!
//! One task owns the table. A query requests a view from it, which first applies every change the replica has by then.
//!
//! **Invariant.** A view holds exactly the replica's live rows at its point, without those of locks; one at a snapshot
//! holds the rows of that snapshot but for its masked keys. The mirror is never the only copy of anything, and it sends
//! the replica no request that would keep it from hibernating.

use super::{
    budget::{Budget, Reservation},
    metrics,
    overlay::ChangedKeys,
    shard::{PAGE_BYTES, PAGE_ROWS, is_lock_row, shown_value, user_key},
};
use bytes::Bytes;
use futures::FutureExt as _;
use kvorum_analytics::{
    keyspace::{Plan, Table, View},
    schema::Schema,
};
use kvorum_api::{Mode, Sharding, Stamp};
use kvorum_consensus::{
    Clock, Replicator,
    changes::feed::{ChangeBatch, FeedError, Point, Subscription},
};
use kvorum_storage::{Blocking, Entry, cp_shard::ScanRange, planted};
use parking_lot::Mutex;
use std::{convert::Infallible, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

/// Changes are collected for this long before they are applied, unless a query needs them sooner.
const BATCH_DELAY: Duration = Duration::from_millis(15);

/// After this long without a change, the table is compacted for reading.
const IDLE_DELAY: Duration = Duration::from_secs(1);

/// The pause before a rebuild doubles from the first to the second while builds keep failing.
const REBUILD_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(300));

/// The shortest pause after exceeding the budget.
const OVER_BUDGET_DELAY: Duration = Duration::from_secs(10);

/// Mirrors of one node that are built at once.
const BUILDS_MAX: usize = 2;

const WAITING_QUERIES_MAX: usize = 64;

/// What the mirrors of a node share.
#[derive(Clone, Debug)]
pub struct MirrorEnv {
    blocking: Blocking,
    clock: Clock,
    budget: Arc<Budget>,
    builds: Arc<Semaphore>,
    seed: u64,
}

impl MirrorEnv {
    /// `clock` expires the rows of AP keyspaces; `seed` seeds the hash of keys.
    #[must_use]
    pub fn new(blocking: Blocking, clock: Clock, budget: Arc<Budget>, seed: u64) -> Self {
        MirrorEnv { blocking, clock, budget, builds: Arc::new(Semaphore::new(BUILDS_MAX)), seed }
    }
}

/// What a mirror stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorSpec {
    /// The keyspace's mode.
    pub mode: Mode,
    /// The keyspace's sharding.
    pub sharding: Sharding,
    /// The declared columns; `None` = every field.
    pub schema: Option<Schema>,
}

/// Why a mirror cannot answer a query.
#[derive(Debug, thiserror::Error)]
pub enum NoView {
    #[error(transparent)]
    NotReady(MirrorState),
    #[error("the mirror has stopped")]
    Stopped,
    #[error("the mirror does not have the column `{0}`")]
    MissingColumn(String),
    #[error("too many rows have changed since the snapshot, or the mirror was built after it")]
    SnapshotTooOld,
}

/// Whether a mirror can answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
pub enum MirrorState {
    /// It reads the rows, or waits for its turn to.
    #[default]
    #[error("the mirror is being built")]
    Building,
    /// It answers.
    #[error("the mirror is ready")]
    Ready,
    /// It did not fit and was dropped. It is built again later.
    #[error("the mirror does not fit into query.mirror_bytes_max ({0} bytes)")]
    OverBudget(u64),
    /// It lost the feed. It is built again later.
    #[error("the mirror is waiting to be rebuilt: {0}")]
    Unavailable(String),
}

impl From<FeedError> for MirrorState {
    fn from(error: FeedError) -> Self {
        MirrorState::Unavailable(error.to_string())
    }
}

/// How a mirror is doing.
#[derive(Clone, Debug, Default)]
pub struct MirrorStatus {
    /// Whether it answers.
    pub state: MirrorState,
    /// Live rows.
    pub rows: u64,
    /// Bytes of memory.
    pub bytes: u64,
    /// Since when the oldest change that is not applied has been waiting.
    pub behind_since: Option<Instant>,
}

/// The rows that a mirror gives a query.
#[derive(Debug)]
pub struct MirrorView {
    /// The plan's columns.
    pub view: View,
    /// The mirror's exact point.
    pub point: Point,
    /// The keys that `view` leaves out, because they have changed since the snapshot.
    pub masked: Vec<Bytes>,
}

struct ViewRequest {
    plan: Arc<Plan>,
    at: Option<Stamp>,
    reply: oneshot::Sender<Result<MirrorView, NoView>>,
}

/// The handle of a mirror. It answers while [`Mirror::run`] is being polled.
pub struct Mirror {
    replicator: Arc<dyn Replicator>,
    spec: MirrorSpec,
    env: MirrorEnv,
    status: Mutex<MirrorStatus>,
    /// Closed unless the mirror is ready.
    requests: Mutex<Option<mpsc::Sender<ViewRequest>>>,
}

impl Mirror {
    /// An empty mirror of a replica.
    #[must_use]
    pub fn new(replicator: Arc<dyn Replicator>, spec: MirrorSpec, env: MirrorEnv) -> Arc<Mirror> {
        Arc::new(Mirror { replicator, spec, env, status: Mutex::default(), requests: Mutex::default() })
    }

    /// Whether it mirrors this replica in this way.
    #[must_use]
    pub fn is_of(&self, replicator: &Arc<dyn Replicator>, spec: &MirrorSpec) -> bool {
        Arc::ptr_eq(&self.replicator, replicator) && self.spec == *spec
    }

    /// How it is doing.
    #[must_use]
    pub fn status(&self) -> MirrorStatus {
        self.status.lock().clone()
    }

    /// The plan's columns with every change that the replica had applied before this call. For a snapshot `at`, the
    /// replica must have applied everything up to it.
    ///
    /// # Errors
    /// Why the caller must scan instead.
    pub async fn view(&self, plan: Arc<Plan>, at: Option<Stamp>) -> Result<MirrorView, NoView> {
        let requests = self.requests.lock().clone();
        let (reply, answer) = oneshot::channel();
        if let Some(requests) = requests
            && requests.send(ViewRequest { plan, at, reply }).await.is_ok()
            && let Ok(answer) = answer.await
        {
            return answer;
        }
        Err(match self.status().state {
            MirrorState::Ready => NoView::Stopped,
            state => NoView::NotReady(state),
        })
    }

    /// Builds the mirror and keeps it current, rebuilding it when needed. Dropping the future frees its memory.
    pub async fn run(self: Arc<Self>) {
        let mut delay = REBUILD_DELAY.0;
        loop {
            let started = Instant::now();
            let Err(state) = self.build_and_follow().await;
            let was_stable = self.status().state == MirrorState::Ready && started.elapsed() > 10 * delay;
            delay = if was_stable { REBUILD_DELAY.0 } else { (2 * delay).min(REBUILD_DELAY.1) };
            if matches!(state, MirrorState::OverBudget(_)) {
                delay = delay.max(OVER_BUDGET_DELAY);
            }
            tracing::info!(shard = %self.replicator.status().shard, reason = %state, ?delay, "columnar mirror dropped");
            *self.status.lock() = MirrorStatus { state, ..MirrorStatus::default() };
            sleep(delay).await;
        }
    }

    async fn build_and_follow(&self) -> Result<Infallible, MirrorState> {
        *self.status.lock() = MirrorStatus::default();
        let mut follower = self.build().await?;
        let (sender, mut requests) = mpsc::channel(WAITING_QUERIES_MAX);
        *self.requests.lock() = Some(sender);
        self.status.lock().state = MirrorState::Ready;
        let mut is_idle = false;
        loop {
            let is_behind = follower.subscription.wait().now_or_never().is_some();
            let wakes_up = !is_idle || follower.table().next_expiry().is_some();
            tokio::select! {
                biased;
                Some(request) = requests.recv() => is_idle &= !follower.answer(request, &mut requests).await?,
                () = follower.subscription.wait() => {
                    let since = if is_behind { follower.caught_up } else { Instant::now() };
                    self.status.lock().behind_since = Some(since);
                    match timeout(BATCH_DELAY, requests.recv()).await {
                        Ok(Some(request)) => follower.answer(request, &mut requests).await?,
                        Ok(None) | Err(_) => follower.catch_up().await?,
                    };
                    is_idle = false;
                }
                () = std::future::ready(()), if follower.table().needs_compaction(is_idle) => {}
                () = sleep(IDLE_DELAY), if wakes_up => {
                    follower.settle().await?;
                    is_idle = true;
                }
            }
            follower.compact(is_idle).await?;
        }
    }

    async fn build(&self) -> Result<Follower<'_>, MirrorState> {
        let _turn = self.env.builds.acquire().await.expect("the semaphore is never closed");
        metrics::mirror_build_started();
        let mut subscription = self.replicator.subscribe().await.map_err(FeedError::from)?;
        let mut snapshot = subscription.snapshot(ScanRange::default()).await?;
        let mut follower = Follower {
            mirror: self,
            subscription,
            table: Some(Table::new(self.spec.schema.as_ref(), self.env.seed)),
            // The table lacks the rows that had expired by the logged time.
            changed: ChangedKeys::new(snapshot.point.last_stamp.max(Stamp::from_ms(snapshot.point.time_ms))),
            point: snapshot.point.clone(),
            caught_up: Instant::now(),
            memory: self.env.budget.reservation(),
        };
        loop {
            let sharding = self.spec.sharding;
            let load = move |table: &mut Table| {
                let rows = snapshot.next(PAGE_BYTES, PAGE_ROWS);
                for row in rows.iter().flatten() {
                    put(table, user_key(sharding, &row.key), &row.entry);
                }
                (snapshot, rows.map(|rows| rows.is_empty()))
            };
            let is_end;
            (snapshot, is_end) = follower.update(load).await?;
            follower.compact(false).await?;
            if is_end.map_err(|error| MirrorState::Unavailable(error.to_string()))? {
                follower.catch_up().await?;
                return Ok(follower);
            }
        }
    }
}

fn put(table: &mut Table, key: &[u8], entry: &Entry) {
    if is_lock_row(entry) {
        table.delete(key);
    } else {
        let (value, kind) = shown_value(entry);
        table.put_as(key, &value, kind, entry.own_expires_ms());
    }
}

/// A built table and its position in the feed.
struct Follower<'a> {
    mirror: &'a Mirror,
    subscription: Subscription,
    /// `None` only while a job has it.
    table: Option<Table>,
    changed: ChangedKeys,
    point: Point,
    /// When it last had every change.
    caught_up: Instant,
    memory: Reservation,
}

impl Follower<'_> {
    fn table(&self) -> &Table {
        self.table.as_ref().expect("no job is running")
    }

    /// Runs `job` where blocking is allowed, then charges the table to the budget.
    async fn update<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Result<T, MirrorState> {
        let mut table = self.table.take().expect("no job is running");
        let (result, table) = self.mirror.env.blocking.run(move || (job(&mut table), table)).await;
        self.table = Some(table);
        self.charge().map(|()| result)
    }

    fn charge(&mut self) -> Result<(), MirrorState> {
        let rows = self.table().rows();
        let table_bytes = self.table().bytes();
        self.changed.trim(self.point.floor, table_bytes);
        let bytes = table_bytes + self.changed.bytes();
        if !self.memory.resize(bytes) {
            return Err(MirrorState::OverBudget(self.mirror.env.budget.max()));
        }
        let mut status = self.mirror.status.lock();
        status.rows = rows;
        status.bytes = bytes;
        Ok(())
    }

    /// Applies at least the changes that the replica has now. Returns whether there were any.
    async fn catch_up(&mut self) -> Result<bool, MirrorState> {
        let started = Instant::now();
        let head = self.subscription.head().next_seq;
        let sharding = self.mirror.spec.sharding;
        let before = self.point.next_seq;
        loop {
            let changes = self.subscription.read_live(PAGE_BYTES)?;
            self.point = changes.end.clone();
            if !changes.batches.is_empty() {
                self.mirror.status.lock().behind_since.get_or_insert(self.caught_up.max(started - BATCH_DELAY));
                for batch in &changes.batches {
                    self.track(batch);
                }
                let apply = move |table: &mut Table| {
                    for change in changes.iter() {
                        match &change.new {
                            Some(entry) => put(table, user_key(sharding, &change.key), entry),
                            None if planted!("mirror-keeps-deleted") => {}
                            None => table.delete(user_key(sharding, &change.key)),
                        }
                    }
                };
                self.update(apply).await?;
            }
            if self.point.next_seq >= head {
                break;
            }
        }
        self.caught_up = started;
        let behind_since = self.mirror.status.lock().behind_since.take();
        if let Some(since) = behind_since {
            metrics::mirror_caught_up(since.elapsed());
        }
        Ok(self.point.next_seq > before)
    }

    /// Remembers the keys of a batch, if a snapshot may be read from before it.
    fn track(&mut self, batch: &ChangeBatch) {
        if batch.end.floor.is_none() {
            self.changed.skip(batch.end.last_stamp);
            return;
        }
        for change in &batch.changes {
            self.changed.insert(user_key(self.mirror.spec.sharding, &change.key), batch.end.last_stamp);
        }
    }

    /// The time at which a read would hide expired rows.
    fn now_ms(&self) -> u64 {
        match self.mirror.spec.mode {
            Mode::Cp => self.point.time_ms,
            Mode::Ap => self.mirror.env.clock.now_ms(),
        }
    }

    async fn settle(&mut self) -> Result<(), MirrorState> {
        let now_ms = self.now_ms();
        // Queries cache converted columns in the table, so its size changes without a job too.
        if self.table().is_settled(now_ms) {
            return self.charge();
        }
        // The table removes a row before the shard does, and an earlier snapshot still has it.
        let mut changed = std::mem::replace(&mut self.changed, ChangedKeys::new(Stamp(u64::MAX)));
        let is_recording = self.point.floor.is_some();
        let settle = move |table: &mut Table| {
            table.settle_with(now_ms, |key, expires_ms| {
                if is_recording {
                    changed.insert(key, Stamp::from_ms(expires_ms));
                } else {
                    changed.skip(Stamp::from_ms(expires_ms));
                }
            });
            changed
        };
        self.changed = self.update(settle).await?;
        self.charge()
    }

    fn view(&self, plan: &Plan, at: Option<Stamp>) -> Result<MirrorView, NoView> {
        let (view, masked) = match at {
            Some(stamp) if !planted!("mirror-ignores-snapshot") => {
                let masked = self.changed.above(stamp).ok_or(NoView::SnapshotTooOld)?;
                (self.table().view_without(plan, &masked, stamp.ms()), masked)
            }
            _ => (self.table().view(plan), Vec::new()),
        };
        let view = view.map_err(|name| NoView::MissingColumn(name.to_owned()))?;
        Ok(MirrorView { view, point: self.point.clone(), masked })
    }

    /// One step only, so that changes and queries do not wait for a long compaction.
    async fn compact(&mut self, is_idle: bool) -> Result<(), MirrorState> {
        if self.table().needs_compaction(is_idle) {
            self.update(move |table| table.compact(is_idle)).await?;
        }
        Ok(())
    }

    /// Answers this request and those that wait behind it. Returns whether there were changes.
    async fn answer(
        &mut self,
        first: ViewRequest,
        more: &mut mpsc::Receiver<ViewRequest>,
    ) -> Result<bool, MirrorState> {
        // Taken before catching up: a later request may need later changes.
        let waiting = std::iter::from_fn(|| more.try_recv().ok()).take(WAITING_QUERIES_MAX);
        let requests: Vec<ViewRequest> = std::iter::once(first).chain(waiting).collect();
        let has_changed = !planted!("mirror-not-caught-up") && self.catch_up().await?;
        self.settle().await?;
        for ViewRequest { plan, at, reply } in requests {
            // The query may have been cancelled.
            let _ = reply.send(self.view(&plan, at));
        }
        Ok(has_changed)
    }
}
