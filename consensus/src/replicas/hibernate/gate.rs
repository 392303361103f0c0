//! The in-flight request gate of a replica, which makes hibernation and requests mutually exclusive.
//!
//! ```text
//!   open     enter ──▶ inside ──▶ leave          hibernation needs an empty gate
//!   shut     enter ──▶ waits until it reopens ──▶ finds the group active or hibernated
//! ```
//!
//! **Invariant.** No request is in flight while the gate is shut, so none sees a half-finished transition.

use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// The bit set in the in-flight count while the gate is shut.
const SHUT: usize = 1 << (usize::BITS - 1);

/// Counts a replica's in-flight requests and blocks new ones while shut.
#[derive(Debug, Default)]
pub(crate) struct RequestGate {
    in_flight: AtomicUsize,
    waiting: AtomicUsize,
    reopened: Notify,
    /// Notified when a request starts waiting for the gate to reopen.
    waiter_arrived: Notify,
}

/// Held by an in-flight request.
#[derive(Debug)]
pub(crate) struct GatePermit<'a>(&'a RequestGate);

/// Keeps the gate shut until dropped.
#[derive(Debug)]
pub(crate) struct ShutGuard<'a>(&'a RequestGate);

impl RequestGate {
    /// Enters, waiting for the gate to reopen if it is shut.
    pub(crate) async fn enter(&self) -> GatePermit<'_> {
        loop {
            // Register before checking, so that a reopening in between is not missed.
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

    /// Enters unless the gate is shut.
    pub(crate) fn try_enter(&self) -> Option<GatePermit<'_>> {
        let entered = self
            .in_flight
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |in_flight| (in_flight & SHUT == 0).then(|| in_flight + 1));
        entered.is_ok().then(|| GatePermit(self))
    }

    /// Shuts the gate if no request is in flight.
    pub(crate) fn try_shut(&self) -> Option<ShutGuard<'_>> {
        let shut = self.in_flight.compare_exchange(0, SHUT, Ordering::SeqCst, Ordering::SeqCst);
        shut.is_ok().then(|| ShutGuard(self))
    }

    /// Waits until a request is waiting for the gate to reopen.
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

    pub(crate) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }
}

/// Counts a waiter until dropped, so that cancellation is handled.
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

    #[tokio::test(start_paused = true)]
    async fn request_waits_while_the_gate_is_shut() {
        let gate = RequestGate::default();
        let permit = gate.enter().await;
        assert!(gate.try_shut().is_none(), "a request is in flight");
        drop(permit);
        let shut = gate.try_shut().unwrap();
        assert!(gate.try_enter().is_none());
        assert!(gate.try_shut().is_none(), "the gate is already shut");
        {
            assert!(timeout(Duration::from_secs(1), gate.wait_for_waiter()).await.is_err());
            let mut waits = Box::pin(gate.enter());
            let waiter_arrived =
                async { tokio::join!(timeout(Duration::from_secs(1), &mut waits), gate.wait_for_waiter()) };
            assert!(waiter_arrived.await.0.is_err());
            assert!(gate.has_waiters());
            gate.wait_for_waiter().await;
        }
        assert!(!gate.has_waiters(), "the waiter was cancelled");
        let (entered, ()) = tokio::join!(gate.enter(), async { drop(shut) });
        assert!(gate.try_shut().is_none());
        drop(entered);
        assert!(gate.try_shut().is_some());
    }
}
