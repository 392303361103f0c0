//! The entries of a cache, and the fills that race with invalidations.
//!
//! **Invariant.** An entry was current when its fill began, and no newer write of its key has been reported since. So
//! it is also current as of the last progress mark of its partition. A key with a pending write has no entry.
//!
//! Entries change only under the state lock; a hit does not take it.

use super::{
    BackendError, CacheError, CacheOptions, Lookup, Record, Reply, Source, Stats,
    progress::{Progress, Slot},
    usage::{Partition, Usage},
    write_buffer::WriteBuffer,
};
use bytes::Bytes;
use foldhash::fast::FixedState;
use futures::{FutureExt as _, channel::oneshot, future::Shared};
use kvorum_api::Version;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::{OptionsBuilder, Weighter, sync::DefaultLifecycle};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// What an entry costs besides its key and value: its slot, its index and the headers of its allocations.
const ENTRY_OVERHEAD_BYTES: u64 = 256;
/// The table has a lock per segment. An entry must fit into one, so small caches have fewer.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;
const SEGMENTS_MAX: u64 = 16;

pub(super) type LoadResult = Result<Record, BackendError>;

/// Times are nanoseconds since the table's epoch.
#[derive(Clone)]
struct Entry {
    value: Option<Bytes>,
    version: Option<Version>,
    filled_at: u64,
    expires_at: u64,
    slot: Option<Slot>,
    /// Kept only for refresh-ahead.
    had_hit: Option<Arc<AtomicBool>>,
}

#[derive(Clone)]
struct EntryWeigher;

impl Weighter<Bytes, Entry> for EntryWeigher {
    fn weight(&self, key: &Bytes, entry: &Entry) -> u64 {
        (key.len() + entry.value.as_ref().map_or(0, Bytes::len)) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Which records are not older than the invalidations seen so far. Ordered from weakest to strictest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Floor {
    Any,
    AtLeast(Version),
    Nothing,
}

impl Floor {
    fn after(invalidation: Option<Version>) -> Self {
        invalidation.map_or(Floor::Nothing, Floor::AtLeast)
    }

    fn admits(self, version: Option<Version>) -> bool {
        self <= version.map_or(Floor::Any, Floor::AtLeast)
    }
}

struct OpenFill {
    id: u64,
    floor: Floor,
    /// Set while other readers may wait for this fill instead of starting their own.
    load: Option<Load>,
}

/// A running load, which any number of readers can await.
#[derive(Clone)]
pub(super) struct Load {
    pub(super) began: Instant,
    pub(super) result: Shared<oneshot::Receiver<LoadResult>>,
}

/// The duty to run a load that was registered.
pub(super) struct LoadJob {
    pub(super) fill: Fill,
    pub(super) result: oneshot::Sender<LoadResult>,
}

/// How a read that found no entry goes on.
pub(super) enum Miss {
    Answered(Reply),
    /// With a job, the caller must run the load.
    Loading(Load, Option<LoadJob>),
}

#[derive(Default)]
pub(super) struct State {
    fills: BTreeMap<Bytes, Vec<OpenFill>>,
    last_fill_id: u64,
    running_loads: Usage,
    pub(super) buffer: WriteBuffer,
    pub(super) stats: Stats,
}

/// On a cache line of their own, apart from what hits only read.
#[derive(Default)]
#[repr(align(64))]
struct HitCounters {
    values: AtomicU64,
    absences: AtomicU64,
}

pub(super) struct Table {
    pub(super) options: CacheOptions,
    entries: quick_cache::sync::Cache<Bytes, Entry, EntryWeigher, FixedState>,
    epoch: Instant,
    progress: Progress,
    hits: HitCounters,
    state: Mutex<State>,
}

impl Table {
    pub(super) fn new(options: CacheOptions, hash_seed: u64) -> Self {
        let segments = 1 << (options.bytes_max / SEGMENT_BYTES_MIN).clamp(1, SEGMENTS_MAX).ilog2();
        let sizes = OptionsBuilder::new()
            .shards(segments as usize)
            .weight_capacity(options.bytes_max / segments * segments)
            .estimated_items_capacity((options.bytes_max / (4 * ENTRY_OVERHEAD_BYTES)).min(1 << 20) as usize)
            .build()
            .expect("both capacities are set");
        let hasher = FixedState::with_seed(hash_seed);
        Table {
            options,
            entries: quick_cache::sync::Cache::with_options(sizes, EntryWeigher, hasher, DefaultLifecycle::default()),
            epoch: Instant::now(),
            progress: Progress::new(),
            hits: HitCounters::default(),
            state: Mutex::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The entry, if it is proven to be less stale than `bound` at `now`.
    #[inline]
    pub(super) fn hit(&self, key: &[u8], now: Instant, bound: Duration) -> Option<Reply> {
        let (entry, progress) = loop {
            let before = self.progress.snapshot();
            let entry = self.entries.get(key)?;
            if let Some(progress) = self.progress.of_entry(&before, entry.slot) {
                break (entry, progress);
            }
        };
        let now = self.time_of(now);
        let staleness = Duration::from_nanos(now.saturating_sub(progress.max(entry.filled_at)));
        let staleness = if planted!("cache-ignores-bound") { staleness.min(bound / 2) } else { staleness };
        if staleness >= bound || now >= entry.expires_at {
            return None;
        }
        if let Some(had_hit) = entry.had_hit.filter(|had_hit| !had_hit.load(Ordering::Relaxed)) {
            had_hit.store(true, Ordering::Relaxed);
        }
        let counter = if entry.value.is_some() { &self.hits.values } else { &self.hits.absences };
        counter.fetch_add(1, Ordering::Relaxed);
        Some(Reply { value: entry.value, version: entry.version, source: Source::Cache, staleness })
    }

    /// After a miss: the pending write, or an entry that has arrived meanwhile, or else a fill for the caller.
    pub(super) fn lookup(self: &Arc<Self>, key: &[u8], partition: Partition, now: Instant, bound: Duration) -> Lookup {
        let mut state = self.lock();
        match self.answer(&mut state, key, now, bound) {
            Some(reply) => Lookup::Hit(reply),
            None => Lookup::Miss(self.open_fill(&mut state, Bytes::copy_from_slice(key), partition, None)),
        }
    }

    /// As [`Table::lookup`], but shares one load between the readers of a key.
    pub(super) fn miss(
        self: &Arc<Self>,
        key: &[u8],
        partition: Partition,
        now: Instant,
        bound: Duration,
    ) -> Result<Miss, CacheError> {
        let mut state = self.lock();
        if let Some(reply) = self.answer(&mut state, key, now, bound) {
            return Ok(Miss::Answered(reply));
        }
        // A load proves only the state at its start, so one that began too long ago cannot serve this reader.
        if let Some(load) = state.newest_load(key).filter(|load| now.saturating_duration_since(load.began) < bound) {
            return Ok(Miss::Loading(load.clone(), None));
        }
        if !state.running_loads.admits(partition, self.options.loads_max) {
            return Err(CacheError::TooManyLoads(state.running_loads.total()));
        }
        let (load, job) = self.open_load(&mut state, Bytes::copy_from_slice(key), partition);
        Ok(Miss::Loading(load, Some(job)))
    }

    /// A load that no reader waits for. These leave half of `loads_max` to readers.
    pub(super) fn refresh(self: &Arc<Self>, key: &[u8], partition: Partition) -> Option<LoadJob> {
        let mut state = self.lock();
        if !state.running_loads.admits(partition, self.options.loads_max.div_ceil(2)) || state.buffer.get(key).is_some()
        {
            return None;
        }
        state.stats.refreshes += 1;
        Some(self.open_load(&mut state, Bytes::copy_from_slice(key), partition).1)
    }

    /// A fill for the value of a write that is about to be sent.
    pub(super) fn begin_write(self: &Arc<Self>, key: Bytes, partition: Partition) -> Fill {
        self.open_fill(&mut self.lock(), key, partition, None)
    }

    /// Applies a reported write. Returns whether refresh-ahead should reload the key.
    pub(super) fn invalidate(&self, state: &mut State, key: &[u8], version: Option<Version>) -> bool {
        let floor = Floor::after(version);
        for fill in state.fills.get_mut(key).into_iter().flatten() {
            fill.floor = fill.floor.max(floor);
        }
        let Some((_, entry)) = self.entries.remove_if(key, |entry| !floor.admits(entry.version)) else { return false };
        state.stats.invalidations += 1;
        entry.had_hit.is_some_and(|had_hit| had_hit.load(Ordering::Relaxed))
    }

    /// As [`Table::invalidate`], for a write of this process: later readers must not join a load from before it.
    pub(super) fn invalidate_own(&self, state: &mut State, key: &[u8], version: Option<Version>) -> bool {
        if let Some(fills) = state.fills.get_mut(key) {
            for fill in fills {
                fill.load = None;
            }
        }
        self.invalidate(state, key, version)
    }

    /// Drops every entry, and the result of every open fill.
    pub(super) fn clear(&self) {
        let mut state = self.lock();
        for fill in state.fills.values_mut().flatten() {
            fill.floor = Floor::Nothing;
            fill.load = None;
        }
        self.entries.clear();
    }

    /// Applies a confirmed mark of one partition, or of all keys.
    pub(super) fn advance(&self, partition: Option<u64>, progress: Instant) {
        match partition {
            Some(partition) => self.progress.advance(partition, self.time_of(progress)),
            None => self.progress.advance_all(self.time_of(progress)),
        }
    }

    pub(super) fn stats(&self) -> Stats {
        let state = self.lock();
        let negative_hits = self.hits.absences.load(Ordering::Relaxed);
        Stats {
            hits: self.hits.values.load(Ordering::Relaxed) + negative_hits,
            negative_hits,
            entries: self.entries.len() as u64,
            bytes: self.entries.weight(),
            pending_writes: state.buffer.pending_writes() as u64,
            buffer_bytes: state.buffer.bytes() as u64,
            failed_writes: state.buffer.failures(),
            ..state.stats
        }
    }

    #[inline]
    fn time_of(&self, instant: Instant) -> u64 {
        nanos(instant.saturating_duration_since(self.epoch))
    }

    fn answer(&self, state: &mut State, key: &[u8], now: Instant, bound: Duration) -> Option<Reply> {
        if let Some(write) = state.buffer.get(key) {
            let value = write.value.clone();
            state.stats.pending_hits += 1;
            return Some(Reply { value, version: None, source: Source::Pending, staleness: Duration::ZERO });
        }
        let hit = self.hit(key, now, bound);
        state.stats.misses += u64::from(hit.is_none());
        hit
    }

    fn open_load(self: &Arc<Self>, state: &mut State, key: Bytes, partition: Partition) -> (Load, LoadJob) {
        let (sender, receiver) = oneshot::channel();
        let load = Load { began: Instant::now(), result: receiver.shared() };
        state.running_loads.add(partition, 1);
        state.stats.loads += 1;
        (load.clone(), LoadJob { fill: self.open_fill(state, key, partition, Some(load)), result: sender })
    }

    fn open_fill(self: &Arc<Self>, state: &mut State, key: Bytes, partition: Partition, load: Option<Load>) -> Fill {
        state.last_fill_id += 1;
        let id = state.last_fill_id;
        let is_load = load.is_some();
        state.fills.entry(key.clone()).or_default().push(OpenFill { id, floor: Floor::Any, load });
        Fill { table: self.clone(), key, partition, id, began: Instant::now(), is_load }
    }

    fn entry_of(&self, record: &Record, fill: &Fill) -> Entry {
        // A value may be a slice of a large network buffer, which the byte bound would not count.
        let value = record.value.as_deref().map(Bytes::copy_from_slice);
        // The first clone of a `Bytes` allocates; this keeps that out of the first hit.
        drop(value.clone());
        let filled_at = self.time_of(fill.began);
        Entry {
            value,
            version: record.version,
            filled_at,
            expires_at: record.ttl.map_or(u64::MAX, |ttl| filled_at.saturating_add(nanos(ttl))),
            slot: self.progress.slot(fill.partition),
            had_hit: if self.options.refresh_ahead { Some(Arc::default()) } else { None },
        }
    }
}

impl State {
    fn floor_of(&mut self, fill: &Fill) -> Option<&mut Floor> {
        self.fills.get_mut(&fill.key)?.iter_mut().find(|open| open.id == fill.id).map(|open| &mut open.floor)
    }

    fn newest_load(&self, key: &[u8]) -> Option<&Load> {
        self.fills.get(key)?.iter().rev().find_map(|fill| fill.load.as_ref())
    }
}

/// The right to fill one key after a miss. It notes the invalidations that arrive while the application reads the
/// value; dropping it leaves the key uncached.
#[must_use = "a miss is cached only by Fill::insert"]
pub struct Fill {
    table: Arc<Table>,
    key: Bytes,
    partition: Partition,
    id: u64,
    began: Instant,
    is_load: bool,
}

impl Fill {
    /// The key that was missed.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Caches a record, which must have been read after the lookup and as [`Backend::load`](super::Backend::load)
    /// reads. Returns `false` if it was dropped, because the key was written meanwhile or negative entries are off.
    pub fn insert(self, record: &Record) -> bool {
        let table = &self.table;
        if record.value.is_none() && !table.options.negative_entries {
            let _state = table.lock();
            table.entries.remove_if(&self.key, |entry| entry.filled_at <= table.time_of(self.began));
            return false;
        }
        let key = Bytes::copy_from_slice(&self.key);
        let entry = table.entry_of(record, &self);
        let mut state = table.lock();
        let is_current = state.floor_of(&self).is_some_and(|floor| floor.admits(record.version));
        if !(is_current || planted!("stale-fill-kept")) || state.buffer.get(&key).is_some() {
            state.stats.dropped_fills += 1;
            return false;
        }
        if table.entries.peek(&key).is_none_or(|cached| cached.filled_at <= entry.filled_at) {
            table.entries.insert(key, entry);
        }
        true
    }

    /// Applies the write that this fill belongs to as an invalidation, to everything but this fill.
    pub(super) fn invalidate_others(&self, version: Option<Version>) -> bool {
        let mut state = self.table.lock();
        let floor = state.floor_of(self).copied();
        let was_hot = self.table.invalidate_own(&mut state, &self.key, version);
        if let Some((own, floor)) = state.floor_of(self).zip(floor) {
            *own = floor;
        }
        was_hot
    }
}

impl Drop for Fill {
    fn drop(&mut self) {
        let mut state = self.table.lock();
        if self.is_load {
            state.running_loads.remove(self.partition, 1);
        }
        let Some(fills) = state.fills.get_mut(&self.key) else { return };
        fills.retain(|fill| fill.id != self.id);
        if fills.is_empty() {
            state.fills.remove(&self.key);
        }
    }
}

impl fmt::Debug for Fill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fill").field("key", &self.key).finish_non_exhaustive()
    }
}

#[inline]
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
