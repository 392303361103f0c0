//! Periodic refresh of the shard map and the list of nodes, for watches, kept leases and Arrow Flight.
//!
//! Gets and writes learn of a move from a redirect. A watch or a lease can stay with one node while all others are
//! replaced, and would know no live address when that one stops. Nothing redirects a call after a change of its
//! keyspace's default levels either, so the receipts of calls that use them are checked.

use super::shard_map::{Address, KeyspaceMap};
use crate::client::Inner;
use kvorum_api::Receipt;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    runtime::{Handle, Id},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

/// A large map costs more to send, so the interval grows by its minimum for each this many shards.
const SHARDS_PER_INTERVAL: usize = 64;
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(30);

const BRIEF_WAIT: Duration = Duration::from_millis(250);

/// What the refreshes of one client share, so that many watches cost no more than one.
#[derive(Debug, Default)]
pub(crate) struct Refreshes {
    /// By keyspace.
    last: Mutex<BTreeMap<Arc<str>, LastRefresh>>,
    /// The nodes that did not answer their last one, and are asked last unless it is their turn.
    silent: Mutex<BTreeSet<Address>>,
}

#[derive(Debug)]
struct LastRefresh {
    began: Instant,
    turn: usize,
}

impl Refreshes {
    /// The addresses to ask, in order, or `None` if no refresh is due. Each address is first in turn, because a node
    /// that is cut off from the others still answers, with an old map.
    fn try_begin(&self, keyspace: &Arc<str>, interval: Duration, mut addresses: Vec<Address>) -> Option<Vec<Address>> {
        let mut last = self.last.lock();
        let turn = match last.get(keyspace) {
            Some(refresh) if refresh.began.elapsed() < interval => return None,
            Some(refresh) => refresh.turn + 1,
            None => 0,
        };
        // A keyspace that is refreshed at the longest interval must keep its turn.
        last.retain(|_, refresh| refresh.began.elapsed() < 4 * INTERVAL_MAX);
        last.insert(keyspace.clone(), LastRefresh { began: Instant::now(), turn });
        drop(last);
        let first = turn.checked_rem(addresses.len())?;
        addresses.rotate_left(first);
        let silent = self.silent.lock();
        addresses[1..].sort_by_key(|address| silent.contains(address));
        Some(addresses)
    }
}

/// Runs [`keep_map_fresh`] until it is dropped, for an owner that may move between runtimes.
pub(crate) struct MapRefresher {
    inner: Arc<Inner>,
    keyspace: Arc<str>,
    /// One task in each runtime that has used the owner, since any of them may end or go idle.
    running: Vec<(Id, AbortHandle)>,
    tasks: JoinSet<()>,
}

impl MapRefresher {
    pub(crate) fn start(inner: Arc<Inner>, keyspace: Arc<str>) -> Self {
        let mut refresher = MapRefresher { inner, keyspace, running: Vec::new(), tasks: JoinSet::new() };
        refresher.ensure_running();
        refresher
    }

    /// Spawns a task in the caller's runtime, unless one runs there. That check takes no lock.
    pub(crate) fn ensure_running(&mut self) {
        let Ok(current) = Handle::try_current() else { return };
        self.running.retain(|(_, task)| !task.is_finished());
        if self.running.iter().any(|(runtime, _)| *runtime == current.id()) {
            return;
        }
        while self.tasks.try_join_next().is_some() {}
        let task = self.tasks.spawn(keep_map_fresh(self.inner.clone(), self.keyspace.clone()));
        self.running.push((current.id(), task));
    }
}

/// Never returns.
pub(crate) async fn keep_map_fresh(inner: Arc<Inner>, keyspace: Arc<str>) {
    loop {
        let shards = inner.pool.cache.read(&keyspace, KeyspaceMap::shard_count).unwrap_or(1);
        let interval = INTERVAL_MAX.min(INTERVAL_MIN * shards.div_ceil(SHARDS_PER_INTERVAL) as u32);
        sleep(interval).await;
        if let Some(addresses) = inner.refreshes.try_begin(&keyspace, interval, inner.pool.routable_addresses()) {
            Box::pin(refresh(&inner, &keyspace, addresses)).await;
        }
    }
}

/// Refreshes the map if that is due, for a caller that can also do without.
pub(crate) async fn refresh_briefly(inner: &Inner, keyspace: &Arc<str>) {
    if let Some(addresses) = inner.refreshes.try_begin(keyspace, INTERVAL_MIN, inner.pool.routable_addresses()) {
        let _ = timeout(BRIEF_WAIT, Box::pin(refresh(inner, keyspace, addresses))).await;
    }
}

/// Takes the receipt of a get or write that named no level, before a session observes it. Refreshes the map in the
/// background if its default levels may be outdated.
#[inline]
pub(crate) fn follow_defaults(inner: &Arc<Inner>, keyspace: &Arc<str>, receipt: &Receipt) {
    if !inner.pool.cache.check_defaults(keyspace, receipt) {
        spawn_refresh(inner, keyspace);
    }
}

#[cold]
fn spawn_refresh(inner: &Arc<Inner>, keyspace: &Arc<str>) {
    if let Some(addresses) = inner.refreshes.try_begin(keyspace, INTERVAL_MIN, inner.pool.routable_addresses()) {
        let owner = inner.clone();
        let keyspace = keyspace.clone();
        inner.pool.spawn(async move { refresh(&owner, &keyspace, addresses).await });
    }
}

async fn refresh(inner: &Inner, keyspace: &str, addresses: Vec<Address>) {
    let silent = &inner.refreshes.silent;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_is_asked_first_in_turn_for_every_keyspace() {
        let refreshes = Refreshes::default();
        refreshes.silent.lock().insert(Address::from("b"));
        let begin = |keyspace: &str, interval| {
            let addresses = ["a", "b", "c"].map(Address::from).to_vec();
            refreshes.try_begin(&Arc::from(keyspace), interval, addresses).map(|order| order.join(""))
        };
        for expected in ["acb", "bca", "cab", "acb"] {
            for keyspace in ["x", "y", "z"] {
                assert_eq!(begin(keyspace, Duration::ZERO).as_deref(), Some(expected));
            }
        }
        assert_eq!(begin("x", Duration::MAX), None);
    }
}
