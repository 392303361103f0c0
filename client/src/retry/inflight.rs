//! Tracks in-flight writes for request deduplication, and derives each shard's ack watermark: the sequence below which
//! the shard may evict outcomes.
//!
//! ```text
//!   sequences      1  2  3  4  5  6  7        of one client, over all its keyspaces
//!   in shard A           ●     ✕              watermark 3; 5 was abandoned, so it must later pass 5
//!   in shard B              ●                 watermark 4: writes open in A do not hold it back
//!   unassigned                    ●           counts in every shard
//! ```
//!
//! **Invariant.** A sequence is open from its allocation until its [`Ticket`] is dropped: when the caller has the
//! outcome, drops the handle of an unknown write, or cancels the call. No shard receives a watermark above a sequence
//! that may still be sent to it. After a write is abandoned, the next frame to its shard carries a watermark above it
//! (unless an older write is open there), so a late copy is rejected.
//!
//! **Invariant.** A shard keeps a bounded number of outcomes per client and evicts the oldest. So a new write waits
//! while its shard has [`OUTCOMES_AHEAD_MAX`] writes from the oldest open one on, and a retry always finds its outcome.
//! If that oldest write is *expendable*, it is abandoned instead, and never resent.
//!
//! A ticket is assigned to the shard its write is sent to. When a keyspace's map changes, its tickets are unassigned
//! until they are resent. Meanwhile they hold back every watermark, since any shard may receive them.

use kvorum_api::{ShardId, limits};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};
use tokio::sync::oneshot;

/// Window size: one client's writes to one shard, counted from the oldest open one. A quarter of the shard's capacity
/// is left for writes that move there when the map changes.
pub(crate) const OUTCOMES_AHEAD_MAX: usize = limits::REQUEST_OUTCOMES_MAX as usize / 4 * 3;

/// The limit's name in errors.
pub(crate) const OUTCOMES_AHEAD_LIMIT: &str = "outcomes_ahead_max";

/// Allocates sequence numbers and tracks the lowest open one per shard.
#[derive(Debug)]
pub(crate) struct InflightWrites {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    next: u64,
    open: BTreeMap<u64, Assignment>,
    /// Open sequences without a shard.
    unassigned: BTreeSet<u64>,
    /// Open sequences that are abandoned as soon as a write has to wait for them.
    expendable: BTreeSet<u64>,
    windows: BTreeMap<ShardId, ShardWindow>,
    window_max: usize,
    /// The highest abandoned sequence per shard, and among unassigned writes.
    abandoned: BTreeMap<ShardId, u64>,
    abandoned_unassigned: u64,
}

/// This client's recent writes to one shard.
#[derive(Debug, Default)]
struct ShardWindow {
    open: BTreeSet<u64>,
    /// Closed writes that are newer than the oldest open one.
    done: BTreeSet<u64>,
    /// Writes waiting for room, in FIFO order. Otherwise a caller that writes again right after its response would
    /// always beat a waiter that must be woken first.
    waiting: VecDeque<Waiter>,
}

/// Is granted its sequence as soon as there is room, even if it is not polled. A stalled caller then holds one slot but
/// does not block the queue.
#[derive(Debug)]
struct Waiter {
    keyspace: Arc<str>,
    granted: oneshot::Sender<u64>,
}

/// The window is full: the write must queue behind earlier ones.
#[derive(Debug)]
pub(crate) struct WindowFull(pub(crate) WindowWait);

/// A position in the queue for a shard's window. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct WindowWait {
    tracker: Arc<InflightWrites>,
    granted: oneshot::Receiver<u64>,
}

impl WindowWait {
    /// Waits for the ticket. Returns `None` if the map changed meanwhile, so that the write must be routed again.
    pub(crate) async fn ticket(mut self) -> Option<Ticket> {
        let sequence = (&mut self.granted).await.ok()?;
        Some(Ticket { tracker: self.tracker.clone(), sequence })
    }
}

impl Drop for WindowWait {
    fn drop(&mut self) {
        self.granted.close();
        if let Ok(sequence) = self.granted.try_recv() {
            // It was never sent.
            self.tracker.state.lock().release(sequence, false);
        }
    }
}

/// Where an open write was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Assignment {
    Shard {
        keyspace: Arc<str>,
        shard: ShardId,
    },
    /// The shard is unknown, or may have changed.
    Unassigned,
}

/// One shard's ack watermark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckWatermark {
    /// The client will not retry any sequence below this on the shard.
    pub(crate) lowest: u64,
    /// The highest sequence abandoned on the shard; 0 if none.
    pub(crate) abandoned: u64,
}

impl InflightWrites {
    pub(crate) fn new() -> Arc<Self> {
        Self::with_window_max(OUTCOMES_AHEAD_MAX)
    }

    fn with_window_max(window_max: usize) -> Arc<Self> {
        let state = State {
            next: 1,
            open: BTreeMap::new(),
            unassigned: BTreeSet::new(),
            expendable: BTreeSet::new(),
            windows: BTreeMap::new(),
            window_max,
            abandoned: BTreeMap::new(),
            abandoned_unassigned: 0,
        };
        Arc::new(InflightWrites { state: Mutex::new(state) })
    }

    /// Allocates the next sequence for a write to `shard`. It stays open until the ticket is dropped.
    ///
    /// # Errors
    /// The shard's window is full, or other writes are already waiting.
    pub(crate) fn open_in(self: &Arc<Self>, keyspace: &Arc<str>, shard: ShardId) -> Result<Ticket, WindowFull> {
        let mut state = self.state.lock();
        let window_max = state.window_max;
        let window = state.windows.entry(shard).or_default();
        if window.used() >= window_max || !window.waiting.is_empty() {
            let (grant, granted) = oneshot::channel();
            window.waiting.push_back(Waiter { keyspace: keyspace.clone(), granted: grant });
            // Earlier waiters may have been cancelled.
            state.advance(shard);
            drop(state);
            return Err(WindowFull(WindowWait { tracker: self.clone(), granted }));
        }
        let sequence = state.open_assigned(keyspace, shard);
        drop(state);
        Ok(Ticket { tracker: self.clone(), sequence })
    }

    /// Allocates the next sequence for a write whose shard is not known yet.
    pub(crate) fn open_unassigned(self: &Arc<Self>) -> Ticket {
        let mut state = self.state.lock();
        let sequence = state.open(Assignment::Unassigned);
        state.unassigned.insert(sequence);
        drop(state);
        Ticket { tracker: self.clone(), sequence }
    }

    /// The watermark of `shard`; for `None`, the lowest of all shards.
    pub(crate) fn watermark(&self, shard: Option<ShardId>) -> AckWatermark {
        self.state.lock().watermark(shard)
    }

    /// The watermarks of several shards, read atomically.
    pub(crate) fn watermarks(&self, shards: &BTreeSet<Option<ShardId>>) -> BTreeMap<Option<ShardId>, AckWatermark> {
        let state = self.state.lock();
        shards.iter().map(|shard| (*shard, state.watermark(*shard))).collect()
    }

    /// Unassigns a keyspace's open writes after its map changed. Must be called before anything is routed by the new
    /// map.
    pub(crate) fn unassign(&self, keyspace: &str) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        // Waiters may now belong to another shard, so they must be routed again.
        for window in state.windows.values_mut() {
            window.waiting.retain(|waiter| *waiter.keyspace != *keyspace);
        }
        for (sequence, assignment) in &mut state.open {
            if let Assignment::Shard { keyspace: of, shard } = assignment
                && **of == *keyspace
            {
                let shard = *shard;
                *assignment = Assignment::Unassigned;
                state.unassigned.insert(*sequence);
                state.windows.entry(shard).or_default().close(*sequence);
            }
        }
    }
}

impl State {
    fn watermark(&self, shard: Option<ShardId>) -> AckWatermark {
        let Some(shard) = shard else {
            let lowest = self.open.first_key_value().map_or(self.next, |(sequence, _)| *sequence);
            let abandoned = self.abandoned.values().copied().max().unwrap_or(0);
            return AckWatermark { lowest, abandoned: abandoned.max(self.abandoned_unassigned) };
        };
        let lowest = self.oldest(shard).unwrap_or(self.next);
        let abandoned = self.abandoned.get(&shard).copied().unwrap_or(0).max(self.abandoned_unassigned);
        AckWatermark { lowest, abandoned }
    }

    fn release(&mut self, sequence: u64, is_abandoned: bool) {
        match self.close(sequence, is_abandoned) {
            Some(Assignment::Unassigned) => self.advance_all(),
            Some(Assignment::Shard { shard, .. }) => self.advance(shard),
            None => {}
        }
    }

    /// Closes a sequence without sliding any window. Returns `None` if it was not open.
    fn close(&mut self, sequence: u64, is_abandoned: bool) -> Option<Assignment> {
        let assignment = self.open.remove(&sequence)?;
        self.expendable.remove(&sequence);
        match assignment {
            Assignment::Unassigned => {
                self.unassigned.remove(&sequence);
                if is_abandoned {
                    self.abandoned_unassigned = self.abandoned_unassigned.max(sequence);
                }
            }
            Assignment::Shard { shard, .. } => {
                self.windows.entry(shard).or_default().close(sequence);
                if is_abandoned {
                    self.abandon(shard, sequence);
                }
            }
        }
        Some(assignment)
    }

    fn open(&mut self, assignment: Assignment) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.open.insert(sequence, assignment);
        sequence
    }

    /// The oldest sequence that may still be sent to this shard.
    fn oldest(&self, shard: ShardId) -> Option<u64> {
        let in_shard = self.windows.get(&shard).and_then(|window| window.open.first());
        in_shard.into_iter().chain(self.unassigned.first()).min().copied()
    }

    fn open_assigned(&mut self, keyspace: &Arc<str>, shard: ShardId) -> u64 {
        let sequence = self.open(Assignment::Shard { keyspace: keyspace.clone(), shard });
        self.windows.entry(shard).or_default().open.insert(sequence);
        sequence
    }

    /// Slides the shard's window, and grants sequences to waiters while there is room.
    fn advance(&mut self, shard: ShardId) {
        loop {
            let oldest = self.oldest(shard).unwrap_or(self.next);
            let Some(window) = self.windows.get_mut(&shard) else { return };
            while window.done.first().is_some_and(|first| *first < oldest) {
                window.done.pop_first();
            }
            if window.open.is_empty() && window.done.is_empty() && window.waiting.is_empty() {
                self.windows.remove(&shard);
                return;
            }
            if window.used() >= self.window_max {
                if window.waiting.is_empty() || !self.expendable.contains(&oldest) {
                    return;
                }
                self.close(oldest, true);
                continue;
            }
            let Some(waiter) = window.waiting.pop_front() else { return };
            if waiter.granted.is_closed() {
                continue;
            }
            let sequence = self.open_assigned(&waiter.keyspace, shard);
            if waiter.granted.send(sequence).is_err() {
                // The waiter was just cancelled, so the sequence was never sent.
                self.open.remove(&sequence);
                self.windows.entry(shard).or_default().open.remove(&sequence);
            }
        }
    }

    fn advance_all(&mut self) {
        let shards: Vec<ShardId> = self.windows.keys().copied().collect();
        for shard in shards {
            self.advance(shard);
        }
    }

    fn abandon(&mut self, shard: ShardId, sequence: u64) {
        let highest = self.abandoned.entry(shard).or_default();
        *highest = (*highest).max(sequence);
    }
}

impl ShardWindow {
    fn used(&self) -> usize {
        self.open.len() + self.done.len()
    }

    /// Closes a sequence. It still counts, because the shard may keep its outcome.
    fn close(&mut self, sequence: u64) {
        self.open.remove(&sequence);
        self.done.insert(sequence);
    }
}

/// Holds one sequence open.
#[derive(Debug)]
pub(crate) struct Ticket {
    tracker: Arc<InflightWrites>,
    sequence: u64,
}

impl Ticket {
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Assigns the write to the shard it is about to be sent to.
    pub(crate) fn assign(&self, keyspace: &Arc<str>, shard: ShardId) {
        let mut state = self.tracker.state.lock();
        let Some(assignment) = state.open.get_mut(&self.sequence) else { return };
        let before = std::mem::replace(assignment, Assignment::Shard { keyspace: keyspace.clone(), shard });
        match before {
            Assignment::Shard { shard: same, .. } if same == shard => return,
            // A copy may still be in flight to the former shard.
            Assignment::Shard { shard: former, .. } => {
                state.windows.entry(former).or_default().close(self.sequence);
                state.abandon(former, self.sequence);
                state.advance(former);
            }
            Assignment::Unassigned => {
                state.unassigned.remove(&self.sequence);
                state.abandoned_unassigned = state.abandoned_unassigned.max(self.sequence);
            }
        }
        let window = state.windows.entry(shard).or_default();
        window.done.remove(&self.sequence);
        window.open.insert(self.sequence);
        if before == Assignment::Unassigned {
            // It held every shard back.
            state.advance_all();
        }
    }

    /// Lets the write be abandoned as soon as another has to wait for it.
    pub(crate) fn make_expendable(&self) {
        let mut state = self.tracker.state.lock();
        if state.open.contains_key(&self.sequence) {
            state.expendable.insert(self.sequence);
            state.advance_all();
        }
    }

    /// Ends [`Ticket::make_expendable`] before the write is resent. Returns `false` if it was abandoned.
    pub(crate) fn reclaim(&self) -> bool {
        let mut state = self.tracker.state.lock();
        state.expendable.remove(&self.sequence);
        state.open.contains_key(&self.sequence)
    }

    /// Closes the sequence without abandoning it: its outcome is known, or it can never be applied.
    pub(crate) fn complete(&self) {
        self.tracker.state.lock().release(self.sequence, false);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.tracker.state.lock().release(self.sequence, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const A: ShardId = ShardId(1);
    const B: ShardId = ShardId(2);

    fn lowest(tracker: &InflightWrites, shard: ShardId) -> u64 {
        tracker.watermark(Some(shard)).lowest
    }

    #[test]
    fn dropped_ticket_raises_watermark_above_it() {
        let tracker = InflightWrites::new();
        let orders: Arc<str> = "orders".into();
        assert_eq!(lowest(&tracker, A), 1);
        let first = tracker.open_in(&orders, A).unwrap();
        let second = tracker.open_in(&orders, A).unwrap();
        assert_eq!((first.sequence(), second.sequence(), lowest(&tracker, A)), (1, 2, 1));
        drop(second);
        assert_eq!(tracker.watermark(Some(A)), AckWatermark { lowest: 1, abandoned: 2 }, "an older one is still open");
        drop(first);
        assert_eq!(tracker.watermark(Some(A)), AckWatermark { lowest: 3, abandoned: 2 });
    }

    #[test]
    fn open_write_does_not_hold_back_other_shards() {
        let tracker = InflightWrites::new();
        let orders: Arc<str> = "orders".into();
        let held = tracker.open_unassigned();
        assert_eq!((lowest(&tracker, A), lowest(&tracker, B)), (1, 1), "unassigned: it may go to any shard");
        held.assign(&orders, A);
        let other = tracker.open_in(&orders, B).unwrap();
        assert_eq!((lowest(&tracker, A), lowest(&tracker, B), tracker.watermark(None).lowest), (1, 2, 1));
        other.complete();
        drop(other);
        assert_eq!(lowest(&tracker, B), 3, "answered");
    }

    #[test]
    fn map_change_holds_all_watermarks_until_write_is_resent() {
        let tracker = InflightWrites::new();
        let orders: Arc<str> = "orders".into();
        let carts: Arc<str> = "carts".into();
        let moved = tracker.open_in(&orders, A).unwrap();
        let _other = tracker.open_in(&carts, ShardId(9)).unwrap();
        tracker.unassign("orders");
        assert_eq!((lowest(&tracker, A), lowest(&tracker, B), lowest(&tracker, ShardId(9))), (1, 1, 1));
        moved.assign(&orders, B);
        assert_eq!((lowest(&tracker, A), lowest(&tracker, B), lowest(&tracker, ShardId(9))), (3, 1, 2));
        // A copy may still be in flight to its former shard.
        assert_eq!(tracker.watermark(Some(A)).abandoned, 1);
        drop(tracker.open_unassigned());
        assert_eq!(tracker.watermark(Some(B)).abandoned, 3, "sent without a map: to any shard");
    }

    /// The outcome of an open write must not be evicted. Only writes to the same shard wait.
    #[tokio::test]
    async fn write_waits_until_full_window_advances() {
        let tracker = InflightWrites::with_window_max(4);
        let orders: Arc<str> = "orders".into();
        let held = tracker.open_in(&orders, A).unwrap();
        for _ in 0..3 {
            tracker.open_in(&orders, A).unwrap().complete();
        }
        assert!(tracker.open_in(&orders, B).is_ok(), "another shard");
        let WindowFull(first) = tracker.open_in(&orders, A).unwrap_err();
        let WindowFull(second) = tracker.open_in(&orders, A).unwrap_err();
        held.complete();
        drop((first.ticket().await.unwrap(), second.ticket().await.unwrap()));
        assert!(tracker.open_in(&orders, A).is_ok());
        assert!(tracker.state.lock().windows.is_empty(), "completed writes leave no state");
    }

    /// A caller that writes again right after its response must not take the room it just freed.
    #[tokio::test]
    async fn waiting_writes_proceed_in_fifo_order() {
        let tracker = InflightWrites::with_window_max(2);
        let orders: Arc<str> = "orders".into();
        let held = [(); 2].map(|()| tracker.open_in(&orders, A).unwrap());
        let [unpolled, cancelled, third, fourth] = [(); 4].map(|()| tracker.open_in(&orders, A).unwrap_err().0);
        drop(cancelled);
        drop(held);
        let third = third.ticket().await.unwrap();
        let WindowFull(last) = tracker.open_in(&orders, A).unwrap_err();
        third.complete();
        assert_eq!(lowest(&tracker, A), 3, "an unpolled waiter holds its slot");
        drop(unpolled);
        drop((fourth.ticket().await.unwrap(), last.ticket().await.unwrap()));
        assert!(tracker.state.lock().open.is_empty() && tracker.state.lock().windows.is_empty());
    }

    #[tokio::test]
    async fn map_change_cancels_waiters() {
        let tracker = InflightWrites::with_window_max(1);
        let orders: Arc<str> = "orders".into();
        let _held = tracker.open_in(&orders, A).unwrap();
        let WindowFull(waiting) = tracker.open_in(&orders, A).unwrap_err();
        tracker.unassign("orders");
        assert!(waiting.ticket().await.is_none());
    }

    proptest! {
        #[test]
        fn window_never_exceeds_its_limit(
            steps in prop::collection::vec((0..8_u8, any::<u8>(), 1..3_u64), 1..300),
        ) {
            let tracker = InflightWrites::with_window_max(5);
            let orders: Arc<str> = "orders".into();
            let mut open: Vec<(Ticket, u64)> = Vec::new();
            let mut sent: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
            for (step, which, shard) in steps {
                let at = usize::from(which) % open.len().max(1);
                match step {
                    0..=4 => if let Ok(ticket) = tracker.open_in(&orders, ShardId(shard)) {
                        sent.entry(shard).or_default().insert(ticket.sequence());
                        open.push((ticket, shard));
                    },
                    5 | 6 if !open.is_empty() => drop(open.swap_remove(at)),
                    7 => {
                        // The map was refreshed and is unchanged.
                        tracker.unassign("orders");
                        if let Some((ticket, shard)) = open.get(at) {
                            ticket.assign(&orders, ShardId(*shard));
                        }
                    }
                    _ => {}
                }
                for (shard, sent) in &sent {
                    let own = open.iter().filter(|(_, assigned)| assigned == shard);
                    let oldest = own.map(|(ticket, _)| ticket.sequence()).min();
                    let in_window = oldest.map_or(0, |oldest| sent.range(oldest..).count());
                    prop_assert!(in_window <= 5, "{in_window} in shard {shard}");
                }
            }
            open.clear();
            prop_assert!(tracker.state.lock().windows.is_empty());
        }

        #[test]
        fn watermark_never_passes_a_sequence_that_may_be_sent(
            steps in prop::collection::vec((0..6_u8, any::<u8>(), 1..4_u64), 1..200),
        ) {
            let tracker = InflightWrites::new();
            let orders: Arc<str> = "orders".into();
            let mut open: Vec<(Ticket, Option<u64>)> = Vec::new();
            let mut given = 0;
            for (step, which, shard) in steps {
                let at = usize::from(which) % open.len().max(1);
                match step {
                    0 | 1 => {
                        open.push((tracker.open_unassigned(), None));
                        given += 1;
                    }
                    2 | 3 if !open.is_empty() => {
                        open[at].0.assign(&orders, ShardId(shard));
                        open[at].1 = Some(shard);
                    }
                    4 if !open.is_empty() => drop(open.swap_remove(at)),
                    5 => {
                        tracker.unassign("orders");
                        for (_, shard) in &mut open { *shard = None; }
                    }
                    _ => {}
                }
                for shard in 1..4 {
                    let may_go = open.iter().filter(|(_, assigned)| assigned.is_none_or(|assigned| assigned == shard));
                    let expected = may_go.map(|(ticket, _)| ticket.sequence()).min().unwrap_or(given + 1);
                    prop_assert_eq!(lowest(&tracker, ShardId(shard)), expected);
                }
                let all = open.iter().map(|(ticket, _)| ticket.sequence()).min().unwrap_or(given + 1);
                prop_assert_eq!(tracker.watermark(None).lowest, all);
            }
        }
    }
}
