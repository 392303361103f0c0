//! The `redis-cache` workload: the locks of `redis-lock` in a bounded keyspace that a filler keeps full.
//!
//! The locks expire sooner than any other row. Further locks, queues and counters are never used after their creation,
//! so they are the coldest rows. Each kind would be evicted first if it were not protected.

use super::{Locks, encode, send};
use crate::workload::{
    Caller, Workload,
    adapter::{Connections, Protocol, Route},
    feed::retry_finally,
};
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use kvorum_api::Feature;
use kvorum_client::admin::{BoundOptions, KeyspaceSpec};
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// A bounded CP keyspace of two shards.
pub const BOUNDED_CACHE: &str = "bounded-cache";

/// Its number on the Redis port.
pub(super) const DATABASE: u8 = 1;

const MAX_BYTES: u64 = 256 << 10;
const FILLER_BYTES: usize = 4 << 10;

/// The rows that are written before the run. They exceed the bound.
const INITIAL_ROWS: u64 = 70;

/// How many idle locks, lists, streams and counters there are of each.
const IDLE_KEYS: usize = 4;

/// Longer than any run.
const IDLE_LOCK_SECONDS: &str = "10000000";

/// Longer than the time to live of any lock.
const FILLER_SECONDS: &str = "20000000";

const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The cache workload.
pub struct FullCache {
    locks: Locks,
    fillers: Connections,
    /// The filler's writes that were refused for lack of room.
    refusals: AtomicU64,
    idle_keys: Mutex<Vec<String>>,
}

impl Default for FullCache {
    fn default() -> Self {
        FullCache {
            locks: Locks::in_cache(),
            fillers: Connections::default(),
            refusals: AtomicU64::new(0),
            idle_keys: Mutex::default(),
        }
    }
}

impl FullCache {
    /// Creates the key that is the command's first argument.
    async fn create_idle(&self, route: &Route, words: &[&str]) -> Result<()> {
        let began = Instant::now();
        let commands = [encode(words)];
        while let Err(error) = send(&self.fillers, route, &commands).await {
            // The cluster may be of a release without streams.
            if words[0] == "XADD" && error.reason.starts_with("-ERR") {
                return Ok(());
            }
            retry_finally(began, &format!("{} ({})", words[0], error.reason)).await?;
        }
        self.idle_keys.lock().push(words[1].to_owned());
        Ok(())
    }

    async fn check_idle(&self, route: &Route) -> Result<()> {
        let began = Instant::now();
        let keys = self.idle_keys.lock().clone();
        for key in keys {
            let exists = [encode(&["EXISTS", &key])];
            let count = loop {
                match send(&self.fillers, route, &exists).await {
                    Ok(count) => break count,
                    Err(_) => retry_finally(began, "the read of an idle key").await?,
                }
            };
            ensure!(count.as_int() == Some(1), "{key} was evicted");
        }
        Ok(())
    }

    /// Its writes are not in the history, which has only the locks.
    async fn fill(&self, caller: &mut Caller) {
        let route = Route::of(caller, Protocol::Redis).in_database(DATABASE);
        let value = "f".repeat(FILLER_BYTES);
        let mut commands = Vec::new();
        for _ in 0..2 {
            commands.push(encode(&["SET", &format!("filler/{}", caller.unique()), &value, "EX", FILLER_SECONDS]));
        }
        let written = send(&self.fillers, &route, &commands).await;
        if written.is_err_and(|error| error.reason.starts_with("-OOM")) {
            self.refusals.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Workload for FullCache {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let admin = caller.admin().with_timeout(ADMIN_TIMEOUT);
            let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards: 2, ..KeyspaceSpec::default() };
            admin.create_keyspace_from(BOUNDED_CACHE, caller.settings(spec)).await?;
            admin.configure_bound(BOUNDED_CACHE, BoundOptions::default().max_bytes(MAX_BYTES)).await?;
            let keyspace = caller.application_client(ADMIN_TIMEOUT).keyspace(BOUNDED_CACHE);
            let ttl = Duration::from_secs(FILLER_SECONDS.parse()?);
            for row in 0..INITIAL_ROWS {
                keyspace.put(format!("filler/initial/{row}"), "f".repeat(FILLER_BYTES)).ttl(ttl).await?;
            }
            let route = Route::of(caller, Protocol::Redis).in_database(DATABASE);
            let has_safe_eviction = Feature::SafeEviction.is_in(admin.upgrade_status().await?.behaviour);
            for index in 0..IDLE_KEYS {
                let [lock, list, stream, counter] =
                    ["lock", "list", "stream", "counter"].map(|kind| format!("idle/{kind}/{index}"));
                self.create_idle(&route, &["SET", &lock, "owner", "NX", "EX", IDLE_LOCK_SECONDS]).await?;
                self.create_idle(&route, &["LPUSH", &list, "job"]).await?;
                self.create_idle(&route, &["XADD", &stream, "*", "job", "1"]).await?;
                // Release 0.1.1 evicts counters.
                if has_safe_eviction {
                    self.create_idle(&route, &["INCR", &counter]).await?;
                }
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.fill(caller).await;
            self.locks.step(caller).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let route = Route::of(caller, Protocol::Redis).in_database(DATABASE);
            self.check_idle(&route).await?;
            let refusals = self.refusals.load(Ordering::Relaxed);
            ensure!(refusals == 0, "{refusals} writes were refused although rows could be evicted");
            let admin = caller.admin().with_timeout(ADMIN_TIMEOUT);
            let bound = admin.describe_bound(BOUNDED_CACHE).await?;
            ensure!(bound.evictions > INITIAL_ROWS, "too few rows were evicted to test the locks: {bound:?}");
            ensure!(bound.used_bytes <= MAX_BYTES, "the keyspace exceeds its bound: {bound:?}");

            // The rows are counted too, because the shards' own count could be wrong.
            let keyspace = caller.application_client(ADMIN_TIMEOUT).keyspace(BOUNDED_CACHE);
            let mut rows = keyspace.scan().prefix("filler/".to_owned()).full_scan().keys_only().await?;
            let mut stored_bytes = 0;
            while rows.next().await?.is_some() {
                stored_bytes += FILLER_BYTES as u64;
            }
            let expected = MAX_BYTES / 2..=MAX_BYTES;
            ensure!(expected.contains(&stored_bytes), "the full cache of {MAX_BYTES} bytes holds {stored_bytes}");
            Ok(())
        })
    }
}
