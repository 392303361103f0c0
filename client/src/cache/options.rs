//! The strategies of a cache, and its limits.

use super::CacheError;
use std::time::Duration;

pub(super) const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);

/// How reads and writes pass through a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Strategy {
    /// The application fills a miss ([`Cache::lookup`](super::Cache::lookup)). A write is stored, then invalidates.
    CacheAside,
    /// The cache loads a miss. A write is stored, then invalidates.
    ReadThrough,
    /// The cache loads a miss. A write is stored, then cached.
    WriteThrough,
    /// The cache loads a miss. A write is buffered, and stored later.
    WriteBehind(WriteBehind),
}

/// The options of a cache.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheOptions {
    /// How reads and writes pass through it.
    pub strategy: Strategy,
    /// A read reflects every write that was acknowledged more than this long before it began.
    pub staleness_max: Duration,
    /// Bytes of cached keys and values, with overhead. Default 64 MiB.
    pub bytes_max: u64,
    /// Whether absent keys are cached. Default on.
    pub negative_entries: bool,
    /// Whether an invalidated entry is reloaded at once if it had a hit since it was loaded. Default off.
    pub refresh_ahead: bool,
    /// Loads that may run at once; one more fails, unless its shard has less than an even share. Default 1,024.
    pub loads_max: usize,
    /// Progress marks stop this long after the last read. Default 5 s.
    pub idle_after: Duration,
}

impl CacheOptions {
    /// A strategy and its staleness bound; the other options have their defaults.
    #[must_use]
    pub fn new(strategy: Strategy, staleness_max: Duration) -> Self {
        CacheOptions {
            strategy,
            staleness_max,
            bytes_max: 64 << 20,
            negative_entries: true,
            refresh_ahead: false,
            loads_max: 1_024,
            idle_after: Duration::from_secs(5),
        }
    }

    /// Sets the byte bound.
    #[must_use]
    pub fn bytes_max(self, bytes_max: u64) -> Self {
        CacheOptions { bytes_max, ..self }
    }

    /// Switches negative entries on or off.
    #[must_use]
    pub fn negative_entries(self, negative_entries: bool) -> Self {
        CacheOptions { negative_entries, ..self }
    }

    /// Switches refresh-ahead on or off.
    #[must_use]
    pub fn refresh_ahead(self, refresh_ahead: bool) -> Self {
        CacheOptions { refresh_ahead, ..self }
    }

    /// Sets how many loads may run at once.
    #[must_use]
    pub fn loads_max(self, loads_max: usize) -> Self {
        CacheOptions { loads_max, ..self }
    }

    /// Sets when progress marks stop.
    #[must_use]
    pub fn idle_after(self, idle_after: Duration) -> Self {
        CacheOptions { idle_after, ..self }
    }

    pub(super) fn write_behind(&self) -> Option<WriteBehind> {
        if let Strategy::WriteBehind(options) = self.strategy { Some(options) } else { None }
    }

    pub(super) fn check(&self) -> Result<(), CacheError> {
        let is_in_range = (Duration::from_millis(1)..=DURATION_MAX).contains(&self.staleness_max);
        require(is_in_range, "staleness_max", "must be between 1 ms and 24 h; for fresh reads, use no cache")?;
        require(self.bytes_max >= 1 << 10, "bytes_max", "must be at least 1 KiB")?;
        require(self.loads_max > 0, "loads_max", "must be at least 1")?;
        let can_refresh = !self.refresh_ahead || self.strategy != Strategy::CacheAside;
        require(can_refresh, "refresh_ahead", "needs a strategy that loads, and cache-aside does not")?;
        match self.write_behind() {
            Some(options) => options.check(),
            None => Ok(()),
        }
    }
}

/// The options of write-behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteBehind {
    /// A batch is flushed when its oldest write has waited this long. Default 50 ms.
    pub flush_interval: Duration,
    /// A batch is flushed when it has this many bytes. Default 1 MiB.
    pub flush_bytes: usize,
    /// Writes that are sent at once. The shards that have writes share it evenly, and each gets at least one. With 1,
    /// all writes are stored strictly in order, so one that is retried holds back the others. Default 64.
    pub flush_concurrency: usize,
    /// How long a write is retried before it is handed back. Default 30 s.
    pub flush_timeout: Duration,
    /// Bytes of pending writes, and of failed ones that were not collected, with overhead. Default 16 MiB.
    pub buffer_bytes_max: usize,
    /// How long a write waits for room in a full buffer before it fails. Default 5 s.
    pub buffer_timeout: Duration,
}

impl Default for WriteBehind {
    fn default() -> Self {
        WriteBehind {
            flush_interval: Duration::from_millis(50),
            flush_bytes: 1 << 20,
            flush_concurrency: 64,
            flush_timeout: Duration::from_secs(30),
            buffer_bytes_max: 16 << 20,
            buffer_timeout: Duration::from_secs(5),
        }
    }
}

impl WriteBehind {
    /// Sets the age at which a batch is flushed.
    #[must_use]
    pub fn flush_interval(self, flush_interval: Duration) -> Self {
        WriteBehind { flush_interval, ..self }
    }

    /// Sets the size at which a batch is flushed.
    #[must_use]
    pub fn flush_bytes(self, flush_bytes: usize) -> Self {
        WriteBehind { flush_bytes, ..self }
    }

    /// Sets how many writes are sent at once.
    #[must_use]
    pub fn flush_concurrency(self, flush_concurrency: usize) -> Self {
        WriteBehind { flush_concurrency, ..self }
    }

    /// Sets how long a write is retried.
    #[must_use]
    pub fn flush_timeout(self, flush_timeout: Duration) -> Self {
        WriteBehind { flush_timeout, ..self }
    }

    /// Sets the size of the buffer.
    #[must_use]
    pub fn buffer_bytes_max(self, buffer_bytes_max: usize) -> Self {
        WriteBehind { buffer_bytes_max, ..self }
    }

    /// Sets how long a write waits for room.
    #[must_use]
    pub fn buffer_timeout(self, buffer_timeout: Duration) -> Self {
        WriteBehind { buffer_timeout, ..self }
    }

    pub(super) fn is_strictly_ordered(&self) -> bool {
        self.flush_concurrency == 1
    }

    fn check(&self) -> Result<(), CacheError> {
        require(self.flush_concurrency > 0, "flush_concurrency", "must be at least 1")?;
        require(self.buffer_bytes_max >= 1 << 10, "buffer_bytes_max", "must be at least 1 KiB")?;
        require(!self.flush_timeout.is_zero(), "flush_timeout", "must not be zero")?;
        require(self.flush_timeout <= DURATION_MAX, "flush_timeout", "must be at most 24 h")?;
        require(self.flush_interval <= DURATION_MAX, "flush_interval", "must be at most 24 h")?;
        require(self.buffer_timeout <= DURATION_MAX, "buffer_timeout", "must be at most 24 h")
    }
}

pub(super) fn require(holds: bool, option: &'static str, problem: &'static str) -> Result<(), CacheError> {
    if holds { Ok(()) } else { Err(CacheError::Options { option, problem }) }
}
