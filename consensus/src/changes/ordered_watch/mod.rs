//! One watch in version order on one CP replica: sorts the change feed, and resolves stamps.
//!
//! ```text
//!   last stamp, raised by a barrier if a later one is wanted ─▶ wait for intents ─▶ read to the head ─▶ send in order
//! ```
//!
//! **Invariant.** When a stamp is resolved, every write up to it is below the head: later writes and prepares get
//! larger stamps, and the intents that existed have been decided. Neither needs a clock or the leader. A sealed shard
//! has no intents, and its children write above its last stamp.

mod sorter;

use crate::{
    Node,
    changes::feed::{Change, ChangeKind, Changes, FeedError, Subscription, WatchSpec},
    replicator::{Replicator, RequestContext},
};
use kvorum_api::{
    ReadError, ReadLevel, ShardId, Sharding, Stamp, VersionVector,
    ordered_watch::{CommitOrder, OrderedPosition, OrderedUpdate, ShardCommit},
};
use kvorum_storage::{
    changelog::{ChangeSource, SourceError},
    planted,
    txn::Footprint,
};
use sorter::{Sorter, Step, bytes_of};
use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};
use thiserror::Error;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};

/// Bytes of the changelog that are read at once.
const RUN_BYTES: usize = 128 << 10;
/// Bytes of changes that wait in memory for their turn.
const SORTED_BYTES_MAX: usize = 2 << 20;
/// Bytes of changes after which an update takes no further commit.
const UPDATE_BYTES: usize = 256 << 10;
/// Bytes of values that are looked up for one update. Changes past it are reported without their value.
const FILLED_BYTES_MAX: usize = 32 << 20;
/// The same for the previous values of one commit, which the size of its request does not bound.
const PREVIOUS_BYTES_MAX: usize = 64 << 20;

/// How long a barrier, or the wait for intents, may take before it is reported.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pause between two barriers of a shard. One change may need a barrier in every shard, so it grows with them.
const BARRIER_PAUSE_MIN: Duration = Duration::from_millis(10);
const BARRIER_PAUSE_PER_SHARD: Duration = Duration::from_millis(1);

/// Far more than working clocks let a version run ahead of the logged time.
const STAMP_AHEAD_MS_MAX: u64 = 60_000;

/// Lets the watches of a replica share barriers, and limits their rate. It holds the time of the last one.
#[derive(Debug, Default)]
pub struct BarrierPacer(Mutex<Option<Instant>>);

/// The replica that a watch follows.
#[derive(Clone)]
pub struct OrderedSource {
    pub node: Arc<Node>,
    pub shard: ShardId,
    pub replica: Arc<dyn Replicator>,
    /// One for all watches of the replica.
    pub barriers: Arc<BarrierPacer>,
}

/// Why a watch has no update.
#[derive(Debug, Error)]
pub enum OrderedError {
    /// With the oldest position from which this replica has every transaction's part.
    #[error("the changelog no longer reaches back that far")]
    Truncated(Box<OrderedPosition>),
    /// No later stamp can be resolved now. The watch is intact.
    #[error("{0}")]
    Unresolved(String),
    /// The shard is sealed, and everything was sent. Its children continue from the position.
    #[error("the shard was split")]
    Split,
    /// The replica cannot serve.
    #[error(transparent)]
    Unavailable(#[from] ReadError),
}

/// A watch in version order on one replica.
pub struct OrderedWatch {
    source: OrderedSource,
    reader: Subscription,
    /// Never read: its position keeps what was not delivered in the ring, with its values.
    anchor: Subscription,
    sorter: Sorter,
    /// What it watches. It waits only for the transactions on these keys.
    keys: Arc<Footprint>,
    wants_values: bool,
    barrier_pause: Duration,
    /// A stamp whose writes all lie below a seq, while they are being sent.
    horizon: Option<(Stamp, u64)>,
    /// Every write up to this was sent.
    resolved: Stamp,
}

/// Whole batches of the changelog.
struct Batches {
    pages: Vec<Changes>,
    end_seq: u64,
}

impl Batches {
    fn iter(&self) -> impl Iterator<Item = &Change> {
        self.pages.iter().flat_map(Changes::iter).take_while(|change| change.seq < self.end_seq)
    }
}

impl OrderedWatch {
    /// Continues at `start`, or without one begins at the replica's newest change. Pass a linearizable read barrier
    /// first. Once this returns, no later write lies before the position.
    ///
    /// # Errors
    /// The position is too old for this replica, the shard takes no barrier, or only its children have more for this
    /// watch.
    pub async fn open(
        source: OrderedSource,
        spec: WatchSpec,
        start: Option<OrderedPosition>,
    ) -> Result<Self, OrderedError> {
        let map = source.node.map();
        let keyspace = map.shards.get(&source.shard).map(|row| row.keyspace);
        let shards = map.serving_shards().filter(|row| Some(row.keyspace) == keyspace).count() as u32;
        let mut anchor = source.replica.subscribe().await?;
        let head = anchor.head();
        if head.is_sealed && start.is_none_or(|start| start.next_seq >= head.next_seq) {
            return Err(OrderedError::Split);
        }
        let start = start.unwrap_or(OrderedPosition {
            after: CommitOrder::end_of(head.last_stamp),
            next_seq: head.next_seq,
            ..OrderedPosition::default()
        });
        anchor.seek(start.next_seq);
        let mut watch = OrderedWatch {
            reader: source.replica.subscribe().await?,
            anchor,
            keys: Arc::new(Footprint::of_key_ranges(spec.sharding, [spec.filter.placement_range(Sharding::Range)])),
            wants_values: spec.wants_values,
            sorter: Sorter::new(source.shard, spec, start, SORTED_BYTES_MAX),
            barrier_pause: BARRIER_PAUSE_MIN.max(BARRIER_PAUSE_PER_SHARD * shards),
            source,
            horizon: None,
            resolved: Stamp::default(),
        };
        watch.reader.seek(start.next_seq);
        let locate = move |source: &dyn ChangeSource| source.locate(start.next_seq, &VersionVector::new());
        let located = watch.reader.blocking(locate).await;
        if let Err(error) = located {
            return Err(watch.explain(error).await);
        }
        if !head.is_sealed {
            watch.reach(start.after.resolved()).await?;
        } else if head.last_stamp < start.after.resolved() {
            Box::pin(watch.advance_descendants(start.after.resolved())).await?;
        }
        Ok(watch)
    }

    /// The position after the last update.
    #[must_use]
    pub fn position(&self) -> OrderedPosition {
        self.sorter.position()
    }

    /// The replica's seq that it reads next.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.sorter.next_seq()
    }

    /// Moves ahead to the end of a batch. The caller has checked that no change in between matches.
    pub fn skip_to(&mut self, next_seq: u64) {
        self.sorter.skip_to(next_seq);
        self.release_ring();
    }

    /// Whether [`OrderedWatch::next`] has work to do.
    #[must_use]
    pub fn is_ready(&self, wanted: Stamp) -> bool {
        self.horizon.is_some()
            || self.reader.is_sealed()
            || wanted > self.resolved
            || self.reader.head().next_seq > self.sorter.next_seq()
            || self.sorter.next_stamp(self.now_ms()).is_some()
    }

    /// Waits until the replica has a change that was not read. Cancel-safe.
    pub async fn wait(&self) {
        self.reader.wait().await;
    }

    /// A bounded step towards resolving `wanted` and the changes so far. It waits for no new change. Not cancel-safe.
    ///
    /// # Errors
    /// As [`OrderedError`] says.
    pub async fn next(&mut self, wanted: Stamp) -> Result<OrderedUpdate<Change>, OrderedError> {
        let (stamp, end_seq) = match self.horizon {
            Some(horizon) => horizon,
            None if self.reader.is_sealed() => self.last_horizon()?,
            None => self.resolve(wanted).await?,
        };
        self.horizon = Some((stamp, end_seq));
        let commits = match self.sorted_commits(stamp, end_seq).await {
            Ok(commits) => commits,
            Err(error) => return Err(self.explain(error).await),
        };
        self.release_ring();
        Ok(OrderedUpdate { commits, position: self.position(), resolved: self.resolved })
    }

    /// The time that places expiries. A sealed shard can resolve no later stamp, so its expiries wait for none.
    fn now_ms(&self) -> u64 {
        if self.reader.is_sealed() { 0 } else { self.source.node.clock().now_ms() }
    }

    /// The horizon that covers all changes of a sealed shard, unless they were all sent.
    fn last_horizon(&self) -> Result<(Stamp, u64), OrderedError> {
        let end = self.reader.head();
        match self.sorter.next_stamp(self.now_ms()) {
            None if self.sorter.next_seq() >= end.next_seq => Err(OrderedError::Split),
            pending => Ok((end.last_stamp.max(pending.unwrap_or_default()), end.next_seq)),
        }
    }

    /// Keeps the shards that have taken over a sealed one's keys from writing at or below `stamp`.
    async fn advance_descendants(&self, stamp: Stamp) -> Result<(), OrderedError> {
        let node = &self.source.node;
        let map = node.metadata().routing_map();
        // Until the map shows the split this is the sealed shard itself, which refuses.
        for row in map.serving_descendants(self.source.shard) {
            if let Err(error) = node.snapshots().advance(row.shard, stamp, RESOLVE_TIMEOUT).await {
                return Err(OrderedError::Unresolved(format!("shard {} cannot log a barrier: {error}", row.shard)));
            }
        }
        Ok(())
    }

    fn release_ring(&mut self) {
        self.anchor.seek(self.sorter.position().next_seq);
        self.reader.seek(self.sorter.next_seq());
    }

    /// A stamp of at least `wanted`, and a seq above all its writes.
    async fn resolve(&self, wanted: Stamp) -> Result<(Stamp, u64), OrderedError> {
        let pending = self.sorter.next_stamp(self.now_ms()).unwrap_or_default();
        let stamp = self.reach(wanted.max(pending)).await?;
        if self.source.replica.has_locks() && !planted!("watch-ignores-intents") {
            // Without a session this level only waits for the intents.
            let passed = self.source.replica.read_barrier(ReadLevel::Session, context(self.keys.clone())).await;
            if let Err(error) = passed {
                let why = format!("it waits for an undecided transaction, which `kvctl txn list` shows: {error}");
                return Err(OrderedError::Unresolved(why));
            }
        }
        Ok((stamp, self.reader.head().next_seq))
    }

    /// The replica's last stamp, once that is at least `stamp`.
    async fn reach(&self, stamp: Stamp) -> Result<Stamp, OrderedError> {
        if self.last_stamp() < stamp {
            let logged = timeout(2 * RESOLVE_TIMEOUT + self.barrier_pause, Box::pin(self.log_barrier(stamp))).await;
            if let Err(why) = logged.unwrap_or_else(|_| Err("it timed out".to_owned())) {
                return Err(OrderedError::Unresolved(format!("it cannot log a barrier: {why}")));
            }
        }
        Ok(self.last_stamp())
    }

    fn last_stamp(&self) -> Stamp {
        self.reader.head().last_stamp
    }

    async fn log_barrier(&self, stamp: Stamp) -> Result<(), String> {
        let source = &self.source;
        let mut last = source.barriers.0.lock().await;
        if let Some(last) = *last
            && self.last_stamp() < stamp
        {
            sleep_until(last + self.barrier_pause).await;
        }
        // Another watch's barrier, or a write, may have raised it meanwhile.
        if self.last_stamp() >= stamp {
            return Ok(());
        }
        *last = Some(Instant::now());
        let logged = source.node.snapshots().advance(source.shard, stamp, RESOLVE_TIMEOUT).await;
        logged.map_err(|error| error.to_string())?;
        if self.last_stamp() < stamp {
            let no_keys = Arc::new(Footprint::of_key_ranges(Sharding::Range, []));
            let applied = source.replica.read_barrier(ReadLevel::Linearizable, context(no_keys)).await;
            applied.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Reads one run on the way to `end_seq`. Once that is reached, takes the first commits up to `stamp`.
    async fn sorted_commits(&mut self, stamp: Stamp, end_seq: u64) -> Result<Vec<ShardCommit<Change>>, FeedError> {
        let first_seq = self.sorter.next_seq();
        if first_seq < end_seq {
            let batches = self.read(first_seq..end_seq, first_seq + 1).await?;
            self.sorter.push(batches.end_seq, batches.iter());
        }
        let mut commits = Vec::new();
        let mut bytes = 0;
        let now_ms = self.now_ms();
        while self.sorter.next_seq() >= end_seq && bytes < UPDATE_BYTES {
            match self.sorter.next(stamp, now_ms) {
                Step::Commit(mut commit) => {
                    limit_previous(&mut commit.changes);
                    bytes += bytes_of(&commit.changes);
                    commits.push(commit);
                }
                Step::Reload(seqs) => {
                    let batches = self.read(seqs.clone(), seqs.end).await?;
                    self.sorter.reload(seqs.start, batches.iter());
                    bytes += RUN_BYTES;
                }
                Step::Done => {
                    self.resolved = self.resolved.max(stamp);
                    self.horizon = None;
                    break;
                }
            }
        }
        if self.wants_values && commits.iter().flat_map(|commit| &commit.changes).any(lacks_value) {
            return self.reader.blocking(move |source| fill_values(source, commits)).await;
        }
        Ok(commits)
    }

    /// The first batches of `seqs`, which ends with a batch, at least up to `end_seq_min`.
    async fn read(&mut self, seqs: Range<u64>, end_seq_min: u64) -> Result<Batches, FeedError> {
        self.reader.seek(seqs.start);
        let mut batches = Batches { pages: Vec::new(), end_seq: seqs.start };
        while batches.end_seq < end_seq_min {
            let page = self.reader.read(RUN_BYTES, seqs.end).await?;
            if page.iter().next().is_none() {
                let why = "its changelog ends within a batch".to_owned();
                return Err(ReadError::Stopped { shard: self.source.shard, why }.into());
            }
            if let Some(last) = page.iter().filter(|change| change.is_last_of_batch && change.seq < seqs.end).last() {
                batches.end_seq = last.seq + 1;
            }
            batches.pages.push(page);
        }
        Ok(batches)
    }

    async fn explain(&mut self, error: FeedError) -> OrderedError {
        match error {
            FeedError::Unavailable(error) => error.into(),
            FeedError::Split => OrderedError::Split,
            FeedError::Truncated(oldest) => OrderedError::Truncated(Box::new(self.oldest(oldest.next_seq).await)),
            FeedError::Behind => unreachable!("a watch that is behind reads the stored changelog"),
        }
    }

    /// The position at the start of the changelog, after every write that was trimmed.
    async fn oldest(&mut self, next_seq: u64) -> OrderedPosition {
        let head = self.reader.head();
        let mut stamp = head.last_stamp;
        self.reader.seek(next_seq);
        if next_seq < head.next_seq
            && let Ok(page) = self.reader.read(RUN_BYTES, head.next_seq).await
            && let Some(bound) = bound_of_earlier(&page)
        {
            stamp = stamp.min(bound);
        }
        let position = self.position();
        OrderedPosition { after: position.after.max(CommitOrder::end_of(stamp)), next_seq, ..position }
    }
}

fn context(keys: Arc<Footprint>) -> RequestContext {
    RequestContext { timeout: RESOLVE_TIMEOUT, keys: Some(keys), ..RequestContext::default() }
}

/// A stamp above the writes that precede the page in the log: that of the first write that was evaluated within it.
fn bound_of_earlier(page: &Changes) -> Option<Stamp> {
    let mut earlier_keys = BTreeSet::new();
    let mut batch_keys = Vec::new();
    for change in page.iter() {
        batch_keys.push(&change.key);
        if !change.is_last_of_batch {
            continue;
        }
        // Only the primary's part has a request id. Another part was prepared after the last write of its keys.
        let is_evaluated_within = change.transaction.is_none()
            || change.request.is_some()
            || batch_keys.iter().any(|key| earlier_keys.contains(key));
        if is_evaluated_within && change.kind != ChangeKind::Expire {
            return Some(change.version.stamp);
        }
        earlier_keys.extend(batch_keys.drain(..));
    }
    let last = page.iter().last()?;
    Some(Stamp::from_ms(last.time_ms.max(last.version.stamp.ms()) + STAMP_AHEAD_MS_MAX))
}

/// A commit is sent in one message, and one that a client cannot take would stop the watch for good.
fn limit_previous(changes: &mut [Change]) {
    let mut bytes = 0;
    for change in changes {
        bytes += change.old.as_ref().and_then(|old| old.value.as_ref()).map_or(0, |value| value.len());
        if bytes > PREVIOUS_BYTES_MAX {
            change.old = None;
        }
    }
}

fn lacks_value(change: &Change) -> bool {
    change.new.is_none() && matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify)
}

/// Gives the changes that were stored without a value that of their row, if it still has their version.
fn fill_values(
    source: &dyn ChangeSource,
    mut commits: Vec<ShardCommit<Change>>,
) -> Result<Vec<ShardCommit<Change>>, SourceError> {
    let mut filled_bytes = 0;
    for change in commits.iter_mut().flat_map(|commit| &mut commit.changes) {
        if lacks_value(change) && filled_bytes < FILLED_BYTES_MAX {
            change.new = source.current_row(&change.key)?.filter(|row| row.version == change.version);
            filled_bytes += change.new.as_ref().and_then(|row| row.value.as_ref()).map_or(0, |value| value.len());
        }
    }
    Ok(commits)
}
