//! Clients that share keys, each through a cache of its own; together they use every strategy.

use super::{Store, map, next_value, read, read_finally, version_value};
use crate::{
    history::Value,
    workload::{Call, CallError, Caller, Workload, value_of},
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_api::{ReadLevel, Version};
use kvorum_client::cache::{Cache, CacheError, CacheOptions, Lookup, Record, Reply, Strategy, WriteBehind};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

const PREFIX: &str = "cache/";
const KEYS: u32 = 6;
const BOUNDS_MS: [u64; 3] = [100, 300, 1_000];
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The cache workload.
pub struct Caches<S: Store> {
    store: S,
    /// By client.
    caches: Mutex<BTreeMap<u64, Cache<S::Backend>>>,
}

impl From<CacheError> for CallError {
    fn from(error: CacheError) -> Self {
        CallError { effect: error.effect(), reason: error.to_string() }
    }
}

impl<S: Store> Caches<S> {
    /// Without caches; a client opens its own at its first step.
    pub fn new(store: S) -> Self {
        Caches { store, caches: Mutex::default() }
    }

    async fn cache_of(&self, caller: &mut Caller) -> Option<Cache<S::Backend>> {
        if let Some(cache) = self.caches.lock().get(&caller.number) {
            return Some(cache.clone());
        }
        let strategy = match caller.number % 4 {
            0 => Strategy::WriteBehind(WriteBehind::default().flush_timeout(FLUSH_TIMEOUT)),
            1 => Strategy::CacheAside,
            2 => Strategy::WriteThrough,
            _ => Strategy::ReadThrough,
        };
        let bound = Duration::from_millis(BOUNDS_MS[caller.rng.random_range(0..BOUNDS_MS.len())]);
        let refreshes = strategy != Strategy::CacheAside && caller.rng.random();
        let options = CacheOptions::new(strategy, bound).refresh_ahead(refreshes).idle_after(2 * bound);
        let cache = self.store.cache(caller, PREFIX, options).await.ok()?;
        self.caches.lock().insert(caller.number, cache.clone());
        Some(cache)
    }

    async fn get(&self, caller: &mut Caller, cache: &Cache<S::Backend>, key: &str) {
        let level = Some(ReadLevel::Bounded(cache.options().staleness_max));
        let call = Call { operation: "get", level, session: session(caller.number), ..Call::read(key) };
        // A slow application, so that invalidations overtake its fill.
        let load = self.store.read(caller, key);
        let delay = Duration::from_millis(caller.rng.random_range(0..40));
        let made = async {
            let Reply { value, version, source, staleness, .. } = match cache.options().strategy {
                Strategy::CacheAside => match cache.lookup(key)? {
                    Lookup::Hit(reply) => reply,
                    Lookup::Miss(fill) => {
                        let (value, receipt) = load.await?;
                        let record = Record::new(value).version(receipt.version);
                        sleep(delay).await;
                        fill.insert(&record);
                        return Ok((answer(record.value.as_deref(), record.version, "backend", Duration::ZERO), None));
                    }
                },
                _ => cache.get(key).await?,
            };
            Ok((answer(value.as_deref(), version, &format!("{source:?}").to_lowercase(), staleness), None))
        };
        caller.record_with(call, made).await;
    }

    async fn write(&self, caller: &mut Caller, cache: &Cache<S::Backend>, key: &str) {
        let value = next_value(caller);
        let is_buffered = matches!(cache.options().strategy, Strategy::WriteBehind(_));
        let name = match value {
            _ if is_buffered => "buffer",
            Some(_) => "write",
            None => "delete",
        };
        let call = Call::write(name, key, value.map_or(Value::Nil, Value::Int));
        let made = async {
            match value {
                Some(value) => cache.put(key, value.to_string()).await?,
                None => cache.delete(key).await?,
            }
            Ok((Value::Nil, None))
        };
        // A buffer accepts writes during an outage too, so only a flush shows that the store is available.
        caller.record_with(Call { session: session(caller.number), is_write: !is_buffered, ..call }, made).await;
        if is_buffered && caller.rng.random() {
            self.flush(caller, caller.number, cache).await;
            read(&self.store, caller, key).await;
        }
    }

    async fn flush(&self, caller: &mut Caller, owner: u64, cache: &Cache<S::Backend>) {
        let call = Call { operation: "flush", session: session(owner), is_write: true, ..Call::default() };
        caller.record_with(call, async { Ok(cache.flush().await.map(|()| (Value::Nil, None))?) }).await;
        drop(cache.failed_writes().take());
    }
}

fn session(client: u64) -> Option<String> {
    Some(format!("cache {client}"))
}

fn answer(value: Option<&[u8]>, version: Option<Version>, source: &str, staleness: Duration) -> Value {
    map([
        ("value", value.map(value_of).unwrap_or_default()),
        ("version", version.map(version_value).unwrap_or_default()),
        ("source", source.into()),
        // Rounded up, also from a whole millisecond: in a simulation many events share one.
        ("staleness_ms", (staleness.as_millis() as i64 + 1).into()),
    ])
}

impl<S: Store> Workload for Caches<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(cache) = self.cache_of(caller).await else { return };
            let key = format!("{PREFIX}{}", caller.rng.random_range(0..KEYS));
            if caller.rng.random_ratio(1, 5) {
                self.write(caller, &cache, &key).await;
            } else {
                self.get(caller, &cache, &key).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let caches = std::mem::take(&mut *self.caches.lock());
            for (owner, cache) in caches {
                self.flush(caller, owner, &cache).await;
            }
            read_finally(&self.store, caller, (0..KEYS).map(|key| format!("{PREFIX}{key}"))).await
        })
    }
}
