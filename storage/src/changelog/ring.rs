//! The in-memory ring of a shard's newest changes, with full images. It exists only while it has readers.
//!
//! The writer appends and never waits. A batch is dropped once every reader has passed it, or when the ring or the
//! node is over its byte budget; a reader that needed it is then behind and must use the stored changelog.
//!
//! **Invariant.** The ring holds consecutive seqs up to its head, and the head is published before any reader of the
//! shard's state can observe that state. A CP shard never moves the head back.

use super::{Change, Point};
use kvorum_api::Dot;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::sync::watch;

/// Bytes of one ring. The newest batch is kept whatever its size.
const RING_BYTES_MAX: usize = 16 << 20;
/// Bytes that a ring may keep even when the node's budget is used up, so that stalled readers of some shards do not
/// starve the others.
const RING_BYTES_MIN: usize = 256 << 10;

/// The changes of one atomic write to the engine.
#[derive(Debug)]
pub struct ChangeBatch {
    /// In seq order, ending just before `end.next_seq`.
    pub changes: Vec<Change>,
    /// AP with last-writer-wins: the write behind each change. Otherwise empty.
    pub dots: Vec<Dot>,
    /// The replica's position afterwards.
    pub end: Point,
}

impl ChangeBatch {
    fn first_seq(&self) -> u64 {
        self.end.next_seq - self.changes.len() as u64
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.changes.iter().map(Change::memory_bytes).sum::<usize>()
    }
}

/// Consecutive changes, as one read returned them.
#[derive(Debug)]
pub struct Changes {
    /// Changes of the first batch below this seq were read before.
    pub first_seq: u64,
    /// The batches; empty if there was nothing new.
    pub batches: Vec<Arc<ChangeBatch>>,
    /// The replica's position after the last of them.
    pub end: Point,
}

impl Changes {
    /// The changes in seq order.
    pub fn iter(&self) -> impl Iterator<Item = &Change> {
        self.batches.iter().flat_map(|batch| &batch.changes).skip_while(|change| change.seq < self.first_seq)
    }
}

/// The bytes that all rings of a node may hold together.
#[derive(Debug)]
pub struct RingBudget {
    used: AtomicUsize,
    bytes_max: usize,
}

impl RingBudget {
    /// An unused budget.
    #[must_use]
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(RingBudget { used: AtomicUsize::new(0), bytes_max })
    }

    /// Bytes in use.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// A shard's reference to its ring, if it has one.
#[derive(Debug, Default)]
pub(crate) struct RingSlot(Mutex<Weak<Ring>>);

impl RingSlot {
    pub(crate) fn get(&self) -> Option<Arc<Ring>> {
        self.0.lock().upgrade()
    }

    /// A reader at the head. The caller holds the shard's writer lock, so that no batch is in flight.
    pub(crate) fn attach(&self, budget: &Arc<RingBudget>, head: impl FnOnce() -> Point) -> RingReader {
        let mut slot = self.0.lock();
        let ring = slot.upgrade().unwrap_or_else(|| {
            let head = head();
            let tail = watch::Sender::new(tail_of(&head));
            let state = State { batches: VecDeque::new(), bytes: 0, head, readers: BTreeMap::new(), is_closed: false };
            Arc::new(Ring { state: Mutex::new(state), tail, budget: budget.clone() })
        });
        *slot = Arc::downgrade(&ring);
        RingReader::at_head(ring)
    }
}

#[derive(Debug)]
pub(crate) struct Ring {
    state: Mutex<State>,
    /// The head's seq, for readers that wait; `u64::MAX` once closed or sealed.
    tail: watch::Sender<u64>,
    budget: Arc<RingBudget>,
}

#[derive(Debug)]
struct State {
    /// With their sizes in bytes.
    batches: VecDeque<(Arc<ChangeBatch>, usize)>,
    bytes: usize,
    head: Point,
    /// How many readers are at each seq.
    readers: BTreeMap<u64, usize>,
    is_closed: bool,
}

impl Ring {
    /// Appends a batch. One that does not follow the head (a snapshot was installed) restarts the ring.
    pub(crate) fn push(&self, batch: ChangeBatch) {
        let bytes = batch.bytes();
        let new_tail = tail_of(&batch.end);
        let mut state = self.state.lock();
        if batch.first_seq() != state.head.next_seq {
            self.evict_while(&mut state, |_| true);
        }
        state.head = batch.end.clone();
        if !batch.changes.is_empty() {
            state.bytes += bytes;
            self.budget.used.fetch_add(bytes, Ordering::Relaxed);
            state.batches.push_back((Arc::new(batch), bytes));
        }
        self.evict_while(&mut state, |state| {
            let bytes_max = if self.budget.used() > self.budget.bytes_max { RING_BYTES_MIN } else { RING_BYTES_MAX };
            state.batches.len() > 1 && state.bytes > bytes_max
        });
        drop(state);
        self.tail.send_if_modified(|tail| std::mem::replace(tail, new_tail) != new_tail);
    }

    pub(crate) fn head_seq(&self) -> u64 {
        self.state.lock().head.next_seq
    }

    /// Ends the ring: its shard is being removed.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.tail.send_replace(u64::MAX);
    }

    fn evict_while(&self, state: &mut State, must_go: impl Fn(&State) -> bool) {
        while !state.batches.is_empty() && must_go(state) {
            let bytes = state.batches.pop_front().map_or(0, |(_, bytes)| bytes);
            state.bytes -= bytes;
            self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    /// Moves one reader's registration, and drops what no reader needs any more.
    fn move_reader(&self, state: &mut State, from: u64, to: Option<u64>) {
        if let Some(to) = to {
            *state.readers.entry(to).or_default() += 1;
        }
        if let Some(count) = state.readers.get_mut(&from) {
            *count -= 1;
            if *count == 0 {
                state.readers.remove(&from);
            }
        }
        let slowest = state.readers.keys().next().copied().unwrap_or(u64::MAX);
        self.evict_while(state, |state| state.batches[0].0.end.next_seq <= slowest);
    }
}

/// No reader waits at the end of a shard that has split.
fn tail_of(head: &Point) -> u64 {
    if head.is_sealed { u64::MAX } else { head.next_seq }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

/// Why the ring cannot serve a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingMiss {
    /// The reader's next change is no longer in memory; the ring starts at this seq.
    Behind(u64),
    /// The shard was removed.
    Closed,
}

/// A position in a ring. The ring keeps what lies ahead of it, within its budget.
#[derive(Debug)]
pub struct RingReader {
    ring: Arc<Ring>,
    next_seq: u64,
}

impl RingReader {
    pub(crate) fn at_head(ring: Arc<Ring>) -> Self {
        let next_seq = {
            let mut state = ring.state.lock();
            let next_seq = state.head.next_seq;
            *state.readers.entry(next_seq).or_default() += 1;
            next_seq
        };
        RingReader { ring, next_seq }
    }

    /// The seq of the change it reads next.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// The replica's current position.
    #[must_use]
    pub fn head(&self) -> Point {
        self.ring.state.lock().head.clone()
    }

    /// Whether a read would return a change or an error, or the shard has split.
    #[must_use]
    pub fn has_more(&self) -> bool {
        *self.ring.tail.borrow() > self.next_seq
    }

    /// Waits until [`RingReader::has_more`]. Cancel-safe.
    pub async fn wait(&self) {
        // The sender is owned by the ring that this reader holds.
        let _ = self.ring.tail.subscribe().wait_for(|tail| *tail > self.next_seq).await;
    }

    /// Continues at another seq, which may be ahead of the head.
    pub fn seek(&mut self, next_seq: u64) {
        if next_seq != self.next_seq {
            self.ring.move_reader(&mut self.ring.state.lock(), self.next_seq, Some(next_seq));
            self.next_seq = next_seq;
        }
    }

    /// The next whole batches below `until_seq`: at least one if there is one, then up to `bytes_max`.
    ///
    /// # Errors
    /// The next change was evicted, or the shard was removed.
    pub fn read(&mut self, bytes_max: usize, until_seq: u64) -> Result<Changes, RingMiss> {
        let mut state = self.ring.state.lock();
        let oldest = state.batches.front().map_or(state.head.next_seq, |(batch, _)| batch.first_seq());
        if state.is_closed {
            return Err(RingMiss::Closed);
        }
        if self.next_seq < oldest {
            return Err(RingMiss::Behind(oldest));
        }
        let first = state.batches.partition_point(|(batch, _)| batch.end.next_seq <= self.next_seq);
        let mut batches = Vec::new();
        let mut bytes = 0;
        for (batch, size) in state.batches.range(first..) {
            bytes += size;
            if batch.first_seq() >= until_seq || bytes > bytes_max && !batches.is_empty() {
                break;
            }
            batches.push(batch.clone());
        }
        let end = match batches.last() {
            _ if first + batches.len() == state.batches.len() => state.head.clone(),
            Some(last) => last.end.clone(),
            None => Point { next_seq: self.next_seq, ..Point::default() },
        };
        let first_seq = self.next_seq;
        if end.next_seq > first_seq {
            self.ring.move_reader(&mut state, first_seq, Some(end.next_seq));
            self.next_seq = end.next_seq;
        }
        Ok(Changes { first_seq, batches, end })
    }
}

impl Drop for RingReader {
    fn drop(&mut self) {
        self.ring.move_reader(&mut self.ring.state.lock(), self.next_seq, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changelog::tests::sample;

    fn point(next_seq: u64) -> Point {
        Point { next_seq, ..Point::default() }
    }

    fn push(slot: &RingSlot, seqs: std::ops::Range<u64>, key_bytes: usize) {
        let change = |seq| Change { seq, key: vec![0; key_bytes].into(), ..sample() };
        let batch = ChangeBatch { end: point(seqs.end), changes: seqs.map(change).collect(), dots: Vec::new() };
        slot.get().unwrap().push(batch);
    }

    fn seqs(reader: &mut RingReader) -> Result<Vec<u64>, RingMiss> {
        Ok(reader.read(usize::MAX, u64::MAX)?.iter().map(|change| change.seq).collect())
    }

    #[test]
    fn memory_is_released_once_every_reader_has_passed() {
        let slot = RingSlot::default();
        let budget = RingBudget::new(1 << 30);
        let mut fast = slot.attach(&budget, || point(1));
        let mut slow = slot.attach(&budget, || point(1));
        push(&slot, 1..3, 1);
        push(&slot, 3..5, 1);
        assert_eq!(seqs(&mut fast), Ok(vec![1, 2, 3, 4]));
        assert!(budget.used() > 0);
        slow.seek(2);
        assert_eq!(seqs(&mut slow), Ok(vec![2, 3, 4]));
        assert_eq!(budget.used(), 0);
        drop((fast, slow));
        assert!(slot.get().is_none());
    }

    #[test]
    fn stalled_reader_falls_behind_and_memory_stays_within_the_budget() {
        let slot = RingSlot::default();
        let budget = RingBudget::new(1 << 20);
        let mut live = slot.attach(&budget, || point(1));
        let mut stalled = slot.attach(&budget, || point(1));
        for seq in 1..100 {
            push(&slot, seq..seq + 1, 100_000);
            assert!(budget.used() <= 1 << 20);
            assert_eq!(seqs(&mut live), Ok(vec![seq]));
        }
        assert!(matches!(seqs(&mut stalled), Err(RingMiss::Behind(_))));
    }

    #[test]
    fn jump_in_seqs_is_not_hidden_from_readers() {
        let slot = RingSlot::default();
        let budget = RingBudget::new(1 << 20);
        let mut reader = slot.attach(&budget, || point(1));
        push(&slot, 1..2, 1);
        push(&slot, 9..9, 1);
        assert_eq!(seqs(&mut reader), Err(RingMiss::Behind(9)));
        slot.get().unwrap().close();
        assert_eq!(seqs(&mut reader), Err(RingMiss::Closed));
    }
}
