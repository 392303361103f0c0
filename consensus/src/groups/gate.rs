//! The gate of one replica: who is inside, and whether others wait.
//!
//! ```text
//!   open     enter ──▶ inside ──▶ leave          closing needs nobody inside
//!   shut     enter ──▶ waits for the verdict ──▶ enters whatever the group has become
//! ```
//!
//! **Invariant.** While the gate is shut nobody is inside: what is decided behind it, no request has seen half of.

use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Set in the count of those inside while the gate is shut.
const SHUT: usize = 1 << (usize::BITS - 1);

/// The gate of one replica.
#[derive(Debug, Default)]
pub(crate) struct RequestGate {
    in_flight: AtomicUsize,
    waiting: AtomicUsize,
    reopened: Notify,
    /// Somebody has begun to wait for the verdict.
    waiter_arrived: Notify,
}

/// One who is inside; leaves when it is dropped.
#[derive(Debug)]
pub(crate) struct GatePermit<'a>(&'a RequestGate);

/// Whoever has shut the gate; it opens when this is dropped.
#[derive(Debug)]
pub(crate) struct ShutGuard<'a>(&'a RequestGate);

impl RequestGate {
    /// Goes in, after the verdict if the gate is shut.
    pub(crate) async fn enter(&self) -> GatePermit<'_> {
        loop {
            // Registered before it looks: a verdict in between is not missed.
            let reopened = self.reopened.notified();
            tokio::pin!(reopened);
            reopened.as_mut().enable();
            if let Some(permit) = self.try_enter() {
                return permit;
            }
            let _waiting = WaiterGuard::new(&self.waiting);
            self.waiter_arrived.notify_waiters();
            reopened.await;
        }
    }

    /// Goes in, unless the gate is shut.
    pub(crate) fn try_enter(&self) -> Option<GatePermit<'_>> {
        let entered = self.in_flight.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |in_flight| {
            (in_flight & SHUT == 0).then(|| in_flight + 1)
        });
        entered.is_ok().then(|| GatePermit(self))
    }

    /// Shuts the gate if nobody is inside.
    pub(crate) fn try_shut(&self) -> Option<ShutGuard<'_>> {
        let shut = self.in_flight.compare_exchange(0, SHUT, Ordering::SeqCst, Ordering::SeqCst);
        shut.is_ok().then(|| ShutGuard(self))
    }

    /// Waits until somebody waits for the verdict.
    pub(crate) async fn wait_for_waiter(&self) {
        loop {
            let waiter_arrived = self.waiter_arrived.notified();
            tokio::pin!(waiter_arrived);
            waiter_arrived.as_mut().enable();
            if self.has_waiters() {
                return;
            }
            waiter_arrived.await;
        }
    }

    /// Whether somebody waits for the verdict.
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }
}

/// Counts one who waits, also if it gives up.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        WaiterGuard(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for GatePermit<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for ShutGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.store(0, Ordering::SeqCst);
        self.0.reopened.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::timeout;

    /// Rule G2.
    #[tokio::test(start_paused = true)]
    async fn request_waits_while_the_gate_is_shut() {
        let gate = RequestGate::default();
        let permit = gate.enter().await;
        assert!(gate.try_shut().is_none(), "somebody is inside");
        drop(permit);
        let shut = gate.try_shut().unwrap();
        assert!(gate.try_enter().is_none());
        assert!(gate.try_shut().is_none(), "one verdict at a time");
        {
            assert!(timeout(Duration::from_secs(1), gate.wait_for_waiter()).await.is_err());
            let mut waits = Box::pin(gate.enter());
            let waiter_arrived =
                async { tokio::join!(timeout(Duration::from_secs(1), &mut waits), gate.wait_for_waiter()) };
            assert!(waiter_arrived.await.0.is_err());
            assert!(gate.has_waiters());
            gate.wait_for_waiter().await;
        }
        assert!(!gate.has_waiters(), "it gave up");
        let (entered, ()) = tokio::join!(gate.enter(), async { drop(shut) });
        assert!(gate.try_shut().is_none());
        drop(entered);
        assert!(gate.try_shut().is_some());
    }
}
