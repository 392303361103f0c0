//! Which of this client's writes are still unanswered, and so what each shard may forget.
//!
//! ```text
//!   sequences      1  2  3  4  5  6  7        of one client, over all its keyspaces
//!   in shard A           ●     ✕              floor of A = 3; 5 was given up: A must hear a floor above it
//!   in shard B              ●                 floor of B = 4: what A still owes holds nothing back here
//!   not placed                    ●           counts in every shard
//! ```
//!
//! **Invariant (I2).** A sequence is unanswered from the moment it is given until its [`Ticket`] is dropped: when the
//! caller has the outcome, drops the handle of an unknown write, or cancels the call. No shard is ever told a floor
//! above a sequence that may still be sent to it, and the next frame to a shard after a write to it was given up tells
//! a floor above that write (if nothing older is open there), so that a late copy of it is refused.
//!
//! **Invariant (I1).** A shard remembers so many outcomes of one client and then forgets the oldest. So a new write
//! waits while [`OUTCOMES_AHEAD_MAX`] of this client's lie in its shard between the oldest unanswered one and it: what
//! is asked for again is still known there.
//!
//! A ticket lies in the shard its write is sent to. When a keyspace's map changes, its tickets lie nowhere until each
//! is sent again, and hold every floor back meanwhile: nobody knows yet which shard will see them.

use kvorum_api::{ShardId, limits};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};
use tokio::sync::oneshot;

/// Writes of one client that may lie in one shard from its oldest unanswered one on. A quarter is left for those that
/// move there when the map changes.
pub(crate) const OUTCOMES_AHEAD_MAX: usize = limits::REQUEST_OUTCOMES_MAX as usize / 4 * 3;

/// Its name in errors.
pub(crate) const OUTCOMES_AHEAD_LIMIT: &str = "outcomes_ahead_max";

/// Gives sequences and knows the lowest unanswered one of each shard.
#[derive(Debug)]
pub(crate) struct InflightWrites {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    next: u64,
    open: BTreeMap<u64, Assignment>,
    /// Open ones that lie nowhere.
    unassigned: BTreeSet<u64>,
    windows: BTreeMap<ShardId, ShardWindow>,
    window_max: usize,
    /// The highest sequence given up per shard, and of those that lay nowhere any more.
    abandoned: BTreeMap<ShardId, u64>,
    abandoned_unassigned: u64,
}

/// The writes of one shard.
#[derive(Debug, Default)]
struct ShardWindow {
    open: BTreeSet<u64>,
    /// Sent there after the oldest open one, and not open there any more.
    done: BTreeSet<u64>,
    /// Who waits for room, in the order in which they came: whoever is answered and writes again would else always be
    /// faster than one that has to be woken first, which might wait for ever.
    waiting: VecDeque<Waiter>,
}

/// Gets its sequence as soon as there is room, whether or not its caller looks at it then: who does not go on holds one
/// place, and nobody up.
#[derive(Debug)]
struct Waiter {
    keyspace: Arc<str>,
    granted: oneshot::Sender<u64>,
}

/// A new write has to wait, behind those that came before it.
#[derive(Debug)]
pub(crate) struct WindowFull(pub(crate) WindowWait);

/// A place in the line for room in a shard, until it is dropped.
#[derive(Debug)]
pub(crate) struct WindowWait {
    tracker: Arc<InflightWrites>,
    granted: oneshot::Receiver<u64>,
}

impl WindowWait {
    /// The ticket of the write; `None` if the map has changed meanwhile, and it may belong elsewhere.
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
    /// To a shard that may not be its own any more, or that nobody knew.
    Unassigned,
}

/// What one shard is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AckWatermark {
    /// Everything of this client below it has an outcome nobody will ask this shard for.
    pub(crate) lowest: u64,
    /// The highest sequence that was given up in it; 0 = none.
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
            windows: BTreeMap::new(),
            window_max,
            abandoned: BTreeMap::new(),
            abandoned_unassigned: 0,
        };
        Arc::new(InflightWrites { state: Mutex::new(state) })
    }

    /// The next sequence, unanswered until the ticket is dropped, of a write to this shard.
    ///
    /// # Errors
    /// Too many lie there between the oldest unanswered one and this one, or others wait already.
    pub(crate) fn open_in(self: &Arc<Self>, keyspace: &Arc<str>, shard: ShardId) -> Result<Ticket, WindowFull> {
        let mut state = self.state.lock();
        let window_max = state.window_max;
        let window = state.windows.entry(shard).or_default();
        if window.used() >= window_max || !window.waiting.is_empty() {
            let (grant, granted) = oneshot::channel();
            window.waiting.push_back(Waiter { keyspace: keyspace.clone(), granted: grant });
            // Those who came before may have gone.
            state.advance(shard);
            drop(state);
            return Err(WindowFull(WindowWait { tracker: self.clone(), granted }));
        }
        let sequence = state.open_assigned(keyspace, shard);
        drop(state);
        Ok(Ticket { tracker: self.clone(), sequence })
    }

    /// The same of a write that goes to whoever answers: nobody knows yet which shard that is.
    pub(crate) fn open_unassigned(self: &Arc<Self>) -> Ticket {
        let mut state = self.state.lock();
        let sequence = state.open(Assignment::Unassigned);
        state.unassigned.insert(sequence);
        drop(state);
        Ticket { tracker: self.clone(), sequence }
    }

    /// The floor of a shard; of `None`, the lowest of all.
    pub(crate) fn watermark(&self, shard: Option<ShardId>) -> AckWatermark {
        self.state.lock().watermark(shard)
    }

    /// The floors of several shards at one moment.
    pub(crate) fn watermarks(&self, shards: &BTreeSet<Option<ShardId>>) -> BTreeMap<Option<ShardId>, AckWatermark> {
        let state = self.state.lock();
        shards.iter().map(|shard| (*shard, state.watermark(*shard))).collect()
    }

    /// The map of a keyspace changed: its open writes may belong elsewhere now. To be called before anybody routes by
    /// the new map.
    pub(crate) fn unassign(&self, keyspace: &str) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        // Who waits for a place there may need one elsewhere, and asks again.
        state.windows.values_mut().for_each(|window| window.waiting.retain(|waiter| *waiter.keyspace != *keyspace));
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
        let Some(assignment) = self.open.remove(&sequence) else { return };
        match assignment {
            Assignment::Unassigned => {
                self.unassigned.remove(&sequence);
                if is_abandoned {
                    self.abandoned_unassigned = self.abandoned_unassigned.max(sequence);
                }
                self.advance_all();
            }
            Assignment::Shard { shard, .. } => {
                self.windows.entry(shard).or_default().close(sequence);
                if is_abandoned {
                    self.abandon(shard, sequence);
                }
                self.advance(shard);
            }
        }
    }

    fn open(&mut self, assignment: Assignment) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.open.insert(sequence, assignment);
        sequence
    }

    /// The oldest one that may still be sent to this shard.
    fn oldest(&self, shard: ShardId) -> Option<u64> {
        let in_shard = self.windows.get(&shard).and_then(|window| window.open.first());
        in_shard.into_iter().chain(self.unassigned.first()).min().copied()
    }

    fn open_assigned(&mut self, keyspace: &Arc<str>, shard: ShardId) -> u64 {
        let sequence = self.open(Assignment::Shard { keyspace: keyspace.clone(), shard });
        self.windows.entry(shard).or_default().open.insert(sequence);
        sequence
    }

    /// Drops what does not count any more, and lets those go on who wait and for whom there is room.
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
                return;
            }
            let Some(waiter) = window.waiting.pop_front() else { return };
            if waiter.granted.is_closed() {
                continue;
            }
            let sequence = self.open_assigned(&waiter.keyspace, shard);
            if waiter.granted.send(sequence).is_err() {
                // It went just now, and nothing was ever sent under it.
                self.open.remove(&sequence);
                self.windows.entry(shard).or_default().open.remove(&sequence);
            }
        }
    }

    fn advance_all(&mut self) {
        let shards: Vec<ShardId> = self.windows.keys().copied().collect();
        shards.into_iter().for_each(|shard| self.advance(shard));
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

    /// The shard may remember it, but it is not open there any more.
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

    /// Its write goes to this shard now.
    pub(crate) fn assign(&self, keyspace: &Arc<str>, shard: ShardId) {
        let mut state = self.tracker.state.lock();
        let Some(assignment) = state.open.get_mut(&self.sequence) else { return };
        let before = std::mem::replace(assignment, Assignment::Shard { keyspace: keyspace.clone(), shard });
        match before {
            Assignment::Shard { shard: same, .. } if same == shard => return,
            // A copy may still be on its way to the former shard.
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

    /// Its outcome is known, or it provably never happens: dropping it then gives nothing up.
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
mod tests;
