//! Single flight: concurrent callers share one run of an operation, such as a handshake.
//!
//! **Invariant.** Every caller drives the shared run, so none depends on another being polled. An async lock would not
//! do: an application may leave a watch unpolled in the middle of reconnecting, while it awaits a put.

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt};

/// A run of the operation. It is cancelled when its last clone is dropped.
pub(crate) type Flight<T> = Shared<BoxFuture<'static, T>>;

/// The unfinished runs of one operation, at most one per key.
pub(crate) struct SingleFlight<K, T> {
    running: Mutex<BTreeMap<K, WeakShared<BoxFuture<'static, T>>>>,
}

impl<K: Ord, T: Clone> SingleFlight<K, T> {
    pub(crate) fn new() -> Self {
        SingleFlight { running: Mutex::default() }
    }

    /// The unfinished run for `key`, or else a new one made by `start`.
    pub(crate) fn join<F>(&self, key: K, start: impl FnOnce() -> F) -> Flight<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut running = self.running.lock();
        running.retain(|_, flight| flight.upgrade().is_some_and(|flight| flight.peek().is_none()));
        if let Some(flight) = running.get(&key).and_then(WeakShared::upgrade) {
            return flight;
        }
        let flight = start().boxed().shared();
        if let Some(weak) = flight.downgrade() {
            running.insert(key, weak);
        }
        flight
    }
}

impl<K, T> fmt::Debug for SingleFlight<K, T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SingleFlight").finish_non_exhaustive()
    }
}
