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
use tokio::runtime::{Handle, Id};

/// A run of the operation. It is cancelled when its last clone is dropped.
pub(crate) type Flight<T> = Shared<BoxFuture<'static, T>>;

/// The unfinished runs of one operation, at most one per key.
pub(crate) struct SingleFlight<K, T> {
    running: Mutex<BTreeMap<K, Run<T>>>,
}

struct Run<T> {
    flight: WeakShared<BoxFuture<'static, T>>,
    /// Only callers in this runtime join the run: its timers panic once the runtime has shut down.
    runtime: Option<Id>,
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
        let runtime = Handle::try_current().ok().map(|handle| handle.id());
        running.retain(|_, run| run.flight.upgrade().is_some_and(|flight| flight.peek().is_none()));
        if let Some(flight) =
            running.get(&key).filter(|run| run.runtime == runtime).and_then(|run| run.flight.upgrade())
        {
            return flight;
        }
        let flight = start().boxed().shared();
        if let Some(weak) = flight.downgrade() {
            running.insert(key, Run { flight: weak, runtime });
        }
        flight
    }
}

impl<K, T> fmt::Debug for SingleFlight<K, T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SingleFlight").finish_non_exhaustive()
    }
}
