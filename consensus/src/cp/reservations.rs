//! The reservations of a shard: keys that its leader keeps free for one client's next transaction.
//!
//! They are kept in the leader's memory, so taking and ending one costs no replication. A new leader starts without
//! any, and their holders may then lose one more conflict.
//!
//! **Invariant.** Reservations affect liveness only: a commit still checks everything that its transaction read.

use kvorum_storage::txn::{Footprint, Pending, PendingState, Release, TxnId};
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// A transaction or reservation that was not renewed for this long is taken for abandoned.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// The longest that a reservation lasts under one leader.
pub(crate) const RESERVATION_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Reservations {
    held: Mutex<BTreeMap<TxnId, Reservation>>,
    /// False only if there is no reservation. A write to a shard without reservations then costs one atomic load and
    /// takes no lock.
    may_have_any: AtomicBool,
}

struct Reservation {
    footprint: Footprint,
    taken: Instant,
    renewed: Instant,
    /// Whether the holders of older reservations may pass this one.
    has_yielded: bool,
    /// Wakes the requests that wait for the reservation, when it yields or is dropped.
    signal: watch::Sender<()>,
}

impl Reservations {
    pub(super) fn insert(&self, id: TxnId, footprint: Footprint) {
        let now = Instant::now();
        let mut held = self.held.lock();
        let signal = watch::Sender::new(());
        held.insert(id, Reservation { footprint, taken: now, renewed: now, has_yielded: false, signal });
        self.may_have_any.store(true, Ordering::SeqCst);
    }

    pub(crate) fn release(&self, id: TxnId) {
        self.held.lock().remove(&id);
    }

    pub(super) fn release_all(&self) {
        self.held.lock().clear();
    }

    /// Renews a reservation, so that it is not taken for abandoned. Returns whether the reservation still exists.
    pub(crate) fn renew(&self, id: TxnId) -> bool {
        match self.live().get_mut(&id) {
            Some(reservation) => {
                reservation.renewed = Instant::now();
                true
            }
            None => false,
        }
    }

    pub(super) fn may_have_any(&self) -> bool {
        self.may_have_any.load(Ordering::SeqCst)
    }

    /// The oldest reservation that conflicts with `footprint`, other than `own` and those that have yielded to it.
    pub(super) fn blocker(&self, footprint: &Footprint, own: Option<TxnId>) -> Option<Release> {
        if !self.may_have_any() {
            return None;
        }
        for (id, reservation) in self.live().iter() {
            let may_pass = own.is_some_and(|own| own == *id || (own < *id && reservation.has_yielded));
            if !may_pass && reservation.footprint.conflicts_with(footprint) {
                return Some(Release::of(&reservation.signal));
            }
        }
        None
    }

    /// Lets the holders of older reservations pass `own`, if the holder of `own` needs a key of an older reservation.
    /// The older holder may in turn be waiting for `own`. The youngest in any cycle of waiting holders yields in this
    /// way, so holders cannot deadlock within a shard.
    ///
    /// The reservation still holds back all other requests, because one that took its keys could deadlock with its
    /// holder in another shard.
    pub(super) fn yield_to_older(&self, own: TxnId, needed: &Footprint) {
        let mut held = self.live();
        let needs_older = held.range(..own).any(|(_, older)| older.footprint.conflicts_with(needed));
        if needs_older
            && let Some(reservation) = held.get_mut(&own)
            && !reservation.has_yielded
        {
            reservation.has_yielded = true;
            reservation.signal.send_replace(());
        }
    }

    /// Each reservation with its age in milliseconds.
    pub(crate) fn list(&self) -> Vec<(Pending, u64)> {
        let mut listed = Vec::new();
        for (id, reservation) in self.live().iter() {
            let pending = Pending { id: *id, state: PendingState::Reserved, locks: reservation.footprint.lock_count() };
            listed.push((pending, reservation.taken.elapsed().as_millis() as u64));
        }
        listed
    }

    /// Locks the table and removes the reservations that are abandoned or too old. No timer is needed for that, because
    /// a waiter checks again twice a second.
    fn live(&self) -> MutexGuard<'_, BTreeMap<TxnId, Reservation>> {
        let now = Instant::now();
        let mut held = self.held.lock();
        let count = held.len();
        held.retain(|_, it| now < it.renewed + ABANDONED_AFTER && now < it.taken + RESERVATION_AGE_MAX);
        if held.len() < count {
            metrics::counter!("kv_consensus_abandoned_transactions_total").increment((count - held.len()) as u64);
        }
        self.may_have_any.store(!held.is_empty(), Ordering::SeqCst);
        held
    }
}
