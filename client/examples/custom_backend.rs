//! A cache in front of a store of your own: here a map in memory, which reports its writes to subscribers.
//!
//! ```sh
//! cargo run -p kvorum-client --example custom_backend
//! ```

use bytes::Bytes;
use futures::channel::mpsc;
use kvorum_client::cache::{
    Backend, BackendError, Cache, CacheError, CacheOptions, Invalidation, Record, Stored, Strategy, Subscription,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;

#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Values, and when they expire.
    rows: BTreeMap<Bytes, (Bytes, Option<Instant>)>,
    subscribers: Vec<mpsc::Sender<Invalidation>>,
}

impl State {
    /// A subscriber that would miss an event is dropped. Its cache then forgets its entries and subscribes again.
    fn publish(&mut self, event: Invalidation) {
        self.subscribers.retain_mut(|subscriber| subscriber.try_send(event.clone()).is_ok());
    }
}

impl MemoryStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Backend for MemoryStore {
    async fn load(&self, key: Bytes) -> Result<Record, BackendError> {
        let now = Instant::now();
        Ok(match self.state().rows.get(&key) {
            Some((value, None)) => Record::new(Some(value.clone())),
            Some((value, Some(expiry))) if *expiry > now => Record::new(Some(value.clone())).ttl(Some(*expiry - now)),
            _ => Record::new(None),
        })
    }

    async fn store(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<Stored, BackendError> {
        let expiry = ttl.and_then(|ttl| Instant::now().checked_add(ttl));
        let mut state = self.state();
        state.rows.insert(key.clone(), (value, expiry));
        state.publish(Invalidation::Key(key, None));
        Ok(Stored::Newest(None))
    }

    async fn delete(&self, key: Bytes) -> Result<Stored, BackendError> {
        let mut state = self.state();
        state.rows.remove(&key);
        state.publish(Invalidation::Key(key, None));
        Ok(Stored::Newest(None))
    }

    async fn subscribe(&self) -> Result<Subscription, BackendError> {
        let (sender, events) = mpsc::channel(1_024);
        self.state().subscribers.push(sender);
        // A mark is confirmed in the same stream, behind the invalidations of all earlier writes.
        let store = self.clone();
        let mark = move || store.state().publish(Invalidation::Progress(Instant::now()));
        Ok(Subscription::new(events, mark))
    }
}

#[tokio::main]
pub async fn main() -> Result<(), CacheError> {
    let bound = Duration::from_millis(200);
    let store = MemoryStore::default();
    let cache = Cache::new(store.clone(), CacheOptions::new(Strategy::ReadThrough, bound)).await?;
    cache.put("apple", "3").await?;
    assert_eq!(cache.get("apple").await?.value, Some("3".into()));

    // A write that bypasses the cache is seen within the bound.
    store.store("apple".into(), "4".into(), None).await?;
    tokio::time::sleep(bound).await;
    assert_eq!(cache.get("apple").await?.value, Some("4".into()));
    Ok(())
}
