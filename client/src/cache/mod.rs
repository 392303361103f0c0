//! Caches with bounded staleness: cache-aside, read-through, write-through and write-behind, over a [`Backend`].
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::cache::CacheError> {
//! use kvorum_client::cache::{CacheOptions, Strategy};
//! use std::time::Duration;
//!
//! let options = CacheOptions::new(Strategy::WriteThrough, Duration::from_millis(200));
//! let prices = client.keyspace("prices").near_cache(options).await?;
//! prices.put("apple", "3").await?;
//! let reply = prices.get("apple").await?;
//! println!("{:?} from {:?}, at most {:?} stale", reply.value, reply.source, reply.staleness);
//! # Ok(())
//! # }
//! ```
//!
//! A read reflects every write that was acknowledged more than the bound before it began, and every write that this
//! cache has acknowledged. An entry is served only while that is proven, by its age or by a progress mark of the
//! backend; otherwise the read goes to the backend.
//!
//! Apart from its backends and a check for suspends, this module uses only tokio's time and tasks, so a simulation can
//! run it.

/// Whether a planted bug acts: constant `false` without the feature `bugs`. `KVORUM_PLANTED` chooses the bugs.
macro_rules! planted {
    ($bug:literal) => {
        cfg!(feature = "bugs") && std::env::var("KVORUM_PLANTED").map_or(true, |names| names.contains($bug))
    };
}

mod backend;
mod error;
mod flush_queue;
mod invalidator;
mod near;
mod options;
#[cfg(feature = "postgres")]
mod postgres;
mod progress;
mod shared;
mod suspend;
mod table;
#[cfg(test)]
mod tests;
mod usage;
mod write_behind;
mod write_buffer;

pub use backend::{Backend, Invalidation, Record, Stored, Subscription};
pub use error::{BackendError, CacheError};
pub use near::{KeyspaceBackend, NearCache};
pub use options::{CacheOptions, Strategy, WriteBehind};
#[cfg(feature = "postgres")]
pub use postgres::{PostgresBackend, PostgresCache, PostgresOptions};
pub use table::Fill;
pub use write_behind::FailedWrites;
pub use write_buffer::FailedWrite;

use crate::IntoBytes;
use bytes::Bytes;
use kvorum_api::{ReadLevel, Version};
use shared::CacheCore;
use std::{
    fmt,
    sync::{Arc, mpsc},
    time::Duration,
};
use suspend::Suspends;
use table::{Miss, Table};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::{self, coop::consume_budget},
    time::Instant,
};
use write_behind::Flusher;
use write_buffer::Write;

/// The answer to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reply {
    /// `None` = the key is absent.
    pub value: Option<Bytes>,
    /// The version of the value, if it is known.
    pub version: Option<Version>,
    /// Where the answer came from.
    pub source: Source,
    /// The answer reflects every write that was acknowledged more than this long before the call began.
    pub staleness: Duration,
}

/// Where an answer came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Source {
    /// A cached entry.
    Cache,
    /// A load, perhaps shared with other readers.
    Backend,
    /// A write of this cache that is not flushed yet.
    Pending,
}

/// The answer to [`Cache::lookup`].
#[derive(Debug)]
pub enum Lookup {
    /// The cache has the key.
    Hit(Reply),
    /// It does not; the application reads the value and fills it in.
    Miss(Fill),
}

/// Counters since the cache was opened, and its current size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Reads answered by an entry.
    pub hits: u64,
    /// The hits that were answered by a negative entry.
    pub negative_hits: u64,
    /// Reads answered by a pending write.
    pub pending_hits: u64,
    /// Reads that found no entry, or one that was expired or not proven to be within the bound.
    pub misses: u64,
    /// Loads that were started, refreshes included.
    pub loads: u64,
    /// Loads that failed.
    pub failed_loads: u64,
    /// Loads that no reader requested.
    pub refreshes: u64,
    /// Entries that were removed because their key was written.
    pub invalidations: u64,
    /// Fills that were dropped because their key was written meanwhile.
    pub dropped_fills: u64,
    /// Progress marks that were sent.
    pub marks: u64,
    /// Times that the subscription ended and every entry was dropped.
    pub resets: u64,
    /// Entries now.
    pub entries: u64,
    /// Their bytes, with overhead.
    pub bytes: u64,
    /// Writes that are pending now.
    pub pending_writes: u64,
    /// Bytes in the write-behind buffer now, with overhead and uncollected failed writes.
    pub buffer_bytes: u64,
    /// Pending writes that were replaced by a later one of their key.
    pub coalesced_writes: u64,
    /// Buffered writes that failed.
    pub failed_writes: u64,
}

impl Stats {
    /// The share of reads that were answered without the backend; 0 before the first read.
    #[must_use]
    pub fn hit_ratio(&self) -> f64 {
        let hits = self.hits + self.pending_hits;
        hits as f64 / (hits + self.misses).max(1) as f64
    }
}

/// A cache in front of a [`Backend`]; cheap to clone, and clones share their entries.
///
/// Dropping the last clone flushes the pending writes, and then stops its tasks. Outside a task, as at the end of
/// `main`, the drop waits for that if the cache's runtime has several threads. Otherwise the flush goes on in the
/// background for as long as the runtime does. Only [`Cache::flush`] tells whether the writes were stored.
pub struct Cache<B: Backend> {
    owner: Arc<Owner<B>>,
}

/// Held by the handles alone, not by the tasks.
struct Owner<B: Backend> {
    shared: Arc<CacheCore<B>>,
    flusher: Option<Arc<Flusher>>,
    /// Runs the tasks.
    runtime: Handle,
    suspends: Suspends,
}

impl<B: Backend> Drop for Owner<B> {
    fn drop(&mut self) {
        let stop = StopOnDrop { shared: self.shared.clone(), flusher: self.flusher.clone() };
        let Some(flusher) = self.flusher.clone().filter(|_| self.shared.table.stats().pending_writes > 0) else {
            return;
        };
        let (running, ended) = mpsc::channel::<()>();
        self.runtime.spawn(async move {
            // Writes that fail are reported through `FailedWrites`, or logged.
            let _ = flusher.flush().await;
            drop((flusher, stop, running));
        });
        // Within a task, or on the only thread of a runtime, waiting could keep the flush from running.
        if self.runtime.runtime_flavor() == RuntimeFlavor::MultiThread && task::try_id().is_none() {
            let _ = ended.recv();
        }
    }
}

/// Stops the tasks of a cache, and hands back the writes that are still pending.
struct StopOnDrop<B: Backend> {
    shared: Arc<CacheCore<B>>,
    flusher: Option<Arc<Flusher>>,
}

impl<B: Backend> Drop for StopOnDrop<B> {
    fn drop(&mut self) {
        if let Some(flusher) = &self.flusher {
            flusher.close();
        }
        self.shared.abort_tasks();
        self.shared.table.clear();
    }
}

impl<B: Backend> Cache<B> {
    /// Subscribes to the backend's invalidations and starts the cache's tasks on the current runtime.
    ///
    /// # Errors
    /// An option is out of range, or the subscription failed.
    pub async fn new(backend: B, options: CacheOptions) -> Result<Self, CacheError> {
        Self::with_hash_seed(backend, options, 0).await
    }

    /// As [`Cache::new`], with a seed for the hash of keys. Pass a random one if untrusted users choose the keys.
    ///
    /// # Errors
    /// As [`Cache::new`].
    pub async fn with_hash_seed(backend: B, options: CacheOptions, hash_seed: u64) -> Result<Self, CacheError> {
        options.check()?;
        let subscription = backend.subscribe().await?;
        let table = Arc::new(Table::new(options, hash_seed));
        let flusher = table.options.write_behind().map(|options| Arc::new(Flusher::new(table.clone(), options)));
        let shared = Arc::new(CacheCore::new(backend, table));
        shared.spawn(invalidator::run(shared.clone(), subscription));
        if let Some(flusher) = &flusher {
            shared.spawn(flusher.clone().run(shared.clone()));
        }
        Ok(Cache { owner: Arc::new(Owner { shared, flusher, runtime: Handle::current(), suspends: Suspends::new() }) })
    }

    /// Reads a key within the cache's staleness bound, and loads it on a miss.
    ///
    /// # Errors
    /// The load failed, too many are running, or the strategy is cache-aside.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Reply, CacheError> {
        self.get_at(key, ReadLevel::Bounded(self.options().staleness_max)).await
    }

    /// As [`Cache::get`], with another bound for this read. A bound of zero always loads, unless a write is pending.
    ///
    /// # Errors
    /// As [`Cache::get`]; or the level is not [`ReadLevel::Bounded`].
    pub async fn get_at(&self, key: impl AsRef<[u8]>, level: ReadLevel) -> Result<Reply, CacheError> {
        let ReadLevel::Bounded(bound) = level else { return Err(CacheError::Level(level)) };
        if self.options().strategy == Strategy::CacheAside {
            return Err(CacheError::CacheAside);
        }
        let shared = &self.owner.shared;
        let now = self.begin_read();
        match shared.table.hit(key.as_ref(), now, bound) {
            Some(reply) => Ok(reply),
            None => self.load(key.as_ref(), now, bound).await,
        }
    }

    /// Returns the time of the read. After a suspend the age of every entry is unknown, so all are dropped.
    fn begin_read(&self) -> Instant {
        let Owner { shared, suspends, .. } = &*self.owner;
        let now = Instant::now();
        suspends.check(now.into_std(), || shared.table.clear());
        shared.activity.note_read();
        now
    }

    async fn load(&self, key: &[u8], request: Instant, bound: Duration) -> Result<Reply, CacheError> {
        let shared = &self.owner.shared;
        shared.backend.check(key, None)?;
        let (load, job) = match shared.table.miss(key, shared.partition(key), request, bound)? {
            Miss::Answered(reply) => {
                // A loop that reads a pending write would keep the flush task from running.
                consume_budget().await;
                return Ok(reply);
            }
            Miss::Loading(load, job) => (load, job),
        };
        if let Some(job) = job {
            shared.spawn_load(job);
        }
        let Record { value, version, .. } = load.result.await.map_err(|_| CacheError::Stopped)??;
        Ok(Reply { value, version, source: Source::Backend, staleness: request.saturating_duration_since(load.began) })
    }

    /// Reads a key within the cache's staleness bound without loading it: the read of cache-aside.
    ///
    /// # Errors
    /// The backend refuses the key.
    pub fn lookup(&self, key: impl AsRef<[u8]>) -> Result<Lookup, CacheError> {
        let shared = &self.owner.shared;
        let key = key.as_ref();
        let now = self.begin_read();
        let bound = self.options().staleness_max;
        if let Some(reply) = shared.table.hit(key, now, bound) {
            return Ok(Lookup::Hit(reply));
        }
        shared.backend.check(key, None)?;
        Ok(shared.table.lookup(key, shared.partition(key), now, bound))
    }

    /// Stores a value; with write-behind, buffers it.
    ///
    /// # Errors
    /// The backend failed, and the key is invalidated; or the buffer stayed full. See [`CacheError::effect`].
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<(), CacheError> {
        self.write(key.into_bytes(), Some(value.into_bytes()), None).await
    }

    /// As [`Cache::put`], for a value that expires `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`Cache::put`].
    pub async fn put_with_ttl(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        ttl: Duration,
    ) -> Result<(), CacheError> {
        self.write(key.into_bytes(), Some(value.into_bytes()), Some(ttl)).await
    }

    /// Removes a key; with write-behind, buffers its removal.
    ///
    /// # Errors
    /// As [`Cache::put`].
    pub async fn delete(&self, key: impl IntoBytes) -> Result<(), CacheError> {
        self.write(key.into_bytes(), None, None).await
    }

    async fn write(&self, key: Bytes, value: Option<Bytes>, ttl: Option<Duration>) -> Result<(), CacheError> {
        let Owner { shared, flusher, .. } = &*self.owner;
        shared.backend.check(&key, value.as_deref())?;
        let write = Write { partition: shared.partition(&key), key, value, ttl };
        if let Some(flusher) = flusher {
            return flusher.enqueue(write).await;
        }
        let key = write.key.clone();
        let written = shared.store(write, None).await?;
        if self.options().strategy == Strategy::WriteThrough {
            shared.cache_written(written);
        } else if written.was_hot {
            shared.refresh(&key);
        }
        Ok(())
    }

    /// Drops the entry of a key. After a write that bypassed the cache, this makes the next read see it.
    pub fn invalidate(&self, key: impl AsRef<[u8]>) {
        let table = &self.owner.shared.table;
        table.invalidate_own(&mut table.lock(), key.as_ref(), None);
    }

    /// Drops every entry. Pending writes stay.
    pub fn clear(&self) {
        self.owner.shared.table.clear();
    }

    /// Waits until every write that was accepted before the call is stored, or replaced by a later one that is. Without
    /// write-behind it returns at once.
    ///
    /// # Errors
    /// [`CacheError::Unflushed`] if a write failed during the call, or earlier and was not collected from
    /// [`Cache::failed_writes`].
    pub async fn flush(&self) -> Result<(), CacheError> {
        match &self.owner.flusher {
            Some(flusher) => flusher.flush().await,
            None => Ok(()),
        }
    }

    /// The handle from which failed write-behind writes are collected.
    #[must_use]
    pub fn failed_writes(&self) -> FailedWrites {
        FailedWrites(self.owner.flusher.clone())
    }

    /// Its counters and size.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.owner.shared.table.stats()
    }

    /// The options in force.
    #[must_use]
    pub fn options(&self) -> &CacheOptions {
        &self.owner.shared.table.options
    }
}

impl<B: Backend> Clone for Cache<B> {
    fn clone(&self) -> Self {
        Cache { owner: self.owner.clone() }
    }
}

impl<B: Backend> fmt::Debug for Cache<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("options", self.options()).finish_non_exhaustive()
    }
}
