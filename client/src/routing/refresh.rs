//! Periodic refresh of the shard map and the list of nodes, for watches and kept leases.
//!
//! Gets and writes learn of a move from a redirect. A watch or a lease can stay with one node while all others are
//! replaced, and would know no live address when that one stops.

use super::shard_map::{Address, KeyspaceMap};
use crate::client::Inner;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A large map costs more to send, so the interval grows by its minimum for each this many shards.
const SHARDS_PER_INTERVAL: usize = 64;
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// What the refreshes of one client share, so that many watches cost no more than one.
#[derive(Debug, Default)]
pub(crate) struct Refreshes {
    /// When the last one began, by keyspace.
    began: Mutex<BTreeMap<Arc<str>, Instant>>,
    /// The nodes that did not answer their last one, and are asked last.
    silent: Mutex<BTreeSet<Address>>,
}

impl Refreshes {
    fn try_begin(&self, keyspace: &Arc<str>, interval: Duration) -> bool {
        let mut began = self.began.lock();
        if began.get(keyspace).is_some_and(|last| last.elapsed() < interval) {
            return false;
        }
        began.retain(|_, last| last.elapsed() < INTERVAL_MAX);
        began.insert(keyspace.clone(), Instant::now());
        true
    }
}

/// Never returns.
pub(crate) async fn keep_map_fresh(inner: Arc<Inner>, keyspace: Arc<str>) {
    loop {
        let shards = inner.pool.cache.read(&keyspace, KeyspaceMap::shard_count).unwrap_or(1);
        let interval = INTERVAL_MAX.min(INTERVAL_MIN * shards.div_ceil(SHARDS_PER_INTERVAL) as u32);
        sleep(interval).await;
        if inner.refreshes.try_begin(&keyspace, interval) {
            Box::pin(refresh(&inner, &keyspace)).await;
        }
    }
}

async fn refresh(inner: &Inner, keyspace: &str) {
    let silent = &inner.refreshes.silent;
    let mut addresses = inner.pool.routable_addresses();
    addresses.sort_by_cached_key(|address| silent.lock().contains(address));
    for address in addresses {
        match inner.pool.refresh_map(&address, keyspace).await {
            Ok(()) => {
                silent.lock().remove(&address);
                return;
            }
            Err(failure) if failure.is_access_refusal() => return,
            Err(_) => drop(silent.lock().insert(address)),
        }
    }
}
