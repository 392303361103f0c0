//! The in-memory index of one group's log.
//!
//! ```text
//!   purged ──┐   first                                   last
//!            ▼   ▼                                       ▼
//!   ░░░░░░░░░░░ [synced][synced][synced][pending][pending]   next append: last + 1
//!                 └ a segment location    └ bytes in memory
//! ```
//!
//! **Invariant.** Entries have no gaps and start right after the purged index. Unsynced entries are always in memory.

use super::{BatchNumber, GroupState, format::segment::Epoch};
use bytes::Bytes;
use std::collections::VecDeque;

/// A record's sequence number in the write queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(pub(super) u64);

/// The location of a synced record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) epoch: Epoch,
    pub(super) offset: u32,
    /// Bytes of the whole record, padding included.
    pub(super) bytes: u32,
    pub(super) batch: BatchNumber,
}

/// Whether a record is durable yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncState {
    /// Queued, perhaps written, not synced.
    Pending(Ticket),
    Synced(RecordLocation),
}

impl SyncState {
    pub(super) fn location(self) -> Option<RecordLocation> {
        match self {
            SyncState::Pending(_) => None,
            SyncState::Synced(location) => Some(location),
        }
    }
}

/// One entry of the log.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) term: u64,
    pub(super) sync_state: SyncState,
    /// Whether it was queued again to free its segment. The first copy stays durable while the new one is pending.
    pub(super) is_copy: bool,
    pub(super) payload_bytes: u32,
    /// Always present while pending; afterwards until the cache evicts it.
    pub(super) payload: Option<Bytes>,
}

/// The latest meta record of one kind.
#[derive(Clone, Debug)]
pub(super) struct LatestMeta {
    pub(super) bytes: Bytes,
    pub(super) sync_state: SyncState,
}

/// The kinds of meta records whose latest value is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetaRecordKind {
    Vote,
    Committed,
    Purged,
    Installing,
    NodeState,
    Replica,
}

impl MetaRecordKind {
    pub(super) const ALL: [MetaRecordKind; 6] = [
        MetaRecordKind::Vote,
        MetaRecordKind::Committed,
        MetaRecordKind::Purged,
        MetaRecordKind::Installing,
        MetaRecordKind::NodeState,
        MetaRecordKind::Replica,
    ];
}

/// How many live entries of a group one segment holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) epoch: Epoch,
    pub(super) entries: u64,
    pub(super) bytes: u64,
    pub(super) index_max: u64,
}

/// One group's entries and meta records.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupLog {
    meta: [Option<LatestMeta>; 6],
    pub(super) purged_index: Option<u64>,
    /// Index of the front of `entries`.
    first: u64,
    entries: VecDeque<Slot>,
    /// In order of creation. A group rarely spans more than two segments.
    spans: Vec<Span>,
}

impl GroupLog {
    pub(super) fn state(&self) -> GroupState {
        let bytes = |kind| self.latest(kind).map(|latest| latest.bytes.clone());
        GroupState {
            vote: bytes(MetaRecordKind::Vote),
            committed: bytes(MetaRecordKind::Committed),
            purged: self.purged_index.zip(bytes(MetaRecordKind::Purged)),
            entries: self.range(),
            installing: bytes(MetaRecordKind::Installing),
            node_state: bytes(MetaRecordKind::NodeState),
            replica: bytes(MetaRecordKind::Replica).map(|id| super::format::record::be_u64(&id)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.meta.iter().all(Option::is_none)
    }

    pub(super) fn latest(&self, kind: MetaRecordKind) -> Option<&LatestMeta> {
        self.meta[kind as usize].as_ref()
    }

    pub(super) fn latest_mut(&mut self, kind: MetaRecordKind) -> &mut Option<LatestMeta> {
        &mut self.meta[kind as usize]
    }

    /// First and last index.
    pub(super) fn range(&self) -> Option<(u64, u64)> {
        (!self.entries.is_empty()).then(|| (self.first, self.first + self.entries.len() as u64 - 1))
    }

    pub(super) fn slot(&self, index: u64) -> Option<&Slot> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(super) fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.entries.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// The index that the next entry must have; `None` if any index is allowed.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.range().map(|(_, last)| last + 1).or(self.purged_index.map(|purged| purged + 1))
    }

    /// Appends an entry; the caller has checked that it follows.
    pub(super) fn push(&mut self, index: u64, slot: Slot) {
        if self.entries.is_empty() {
            self.first = index;
        }
        self.entries.push_back(slot);
    }

    /// Removes and returns all entries at or below `index`.
    pub(super) fn take_through(&mut self, index: u64) -> Vec<Slot> {
        let Some((first, last)) = self.range().filter(|(first, _)| *first <= index) else { return Vec::new() };
        let count = (index.min(last) - first + 1) as usize;
        self.first += count as u64;
        let taken = self.entries.drain(..count).collect();
        if self.entries.len() * 4 < self.entries.capacity() {
            self.entries.shrink_to(self.entries.len() * 2);
        }
        taken
    }

    /// Removes and returns all entries above `last_kept` (`None`: all).
    pub(super) fn take_after(&mut self, last_kept: Option<u64>) -> Vec<Slot> {
        let kept = last_kept.map_or(0, |last| (last + 1).saturating_sub(self.first));
        let kept = usize::try_from(kept).unwrap_or(usize::MAX).min(self.entries.len());
        self.entries.split_off(kept).into()
    }

    pub(super) fn spans(&self) -> &[Span] {
        &self.spans
    }

    /// Counts a synced entry in its segment's span.
    pub(super) fn hold(&mut self, index: u64, location: RecordLocation) {
        let position = self.spans.iter().rposition(|span| span.epoch == location.epoch).unwrap_or_else(|| {
            self.spans.push(Span { epoch: location.epoch, entries: 0, bytes: 0, index_max: index });
            self.spans.len() - 1
        });
        let span = &mut self.spans[position];
        span.entries += 1;
        span.bytes += u64::from(location.bytes);
        span.index_max = span.index_max.max(index);
    }

    /// Removes an entry from its segment's span.
    pub(super) fn release(&mut self, location: RecordLocation) {
        let position = self.spans.iter().position(|span| span.epoch == location.epoch);
        let position = position.expect("a released entry was held");
        let span = &mut self.spans[position];
        span.entries -= 1;
        span.bytes -= u64::from(location.bytes);
        if span.entries == 0 {
            self.spans.remove(position);
        }
    }

    /// The indexes and locations of the entries in segment `epoch`.
    pub(super) fn entries_in(&self, epoch: Epoch) -> Vec<(u64, RecordLocation)> {
        if !self.spans.iter().any(|span| span.epoch == epoch) {
            return Vec::new();
        }
        let locations = self.entries.iter().zip(self.first..);
        locations
            .filter_map(|(slot, index)| Some((index, slot.sync_state.location()?)))
            .filter(|(_, p)| p.epoch == epoch)
            .collect()
    }

    /// The ticket of this group's latest unsynced record.
    pub(super) fn last_pending(&self) -> Option<Ticket> {
        let meta = self.meta.iter().flatten().map(|latest| latest.sync_state);
        let sync_states = meta.chain(self.entries.back().map(|slot| slot.sync_state));
        let pending = sync_states.filter_map(|sync_state| match sync_state {
            SyncState::Pending(ticket) => Some(ticket),
            SyncState::Synced(_) => None,
        });
        pending.max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(ticket: u64) -> Slot {
        Slot {
            term: 1,
            sync_state: SyncState::Pending(Ticket(ticket)),
            is_copy: false,
            payload_bytes: 0,
            payload: Some(Bytes::new()),
        }
    }

    fn group(first: u64, last: u64) -> GroupLog {
        let mut group = GroupLog::default();
        for index in first..=last {
            group.push(index, pending(index));
        }
        group
    }

    #[test]
    fn taking_through_and_after_keeps_the_middle() {
        let mut log = group(5, 10);
        assert_eq!(log.take_through(6).len(), 2);
        assert_eq!(log.take_after(Some(8)).len(), 2);
        assert_eq!(log.range(), Some((7, 8)));
        assert_eq!(log.next_index(), Some(9));
        assert_eq!(log.take_after(Some(3)).len(), 2, "a truncation below the first entry takes all");
        assert_eq!(log.range(), None);
        assert_eq!(log.take_through(100).len(), 0);
    }

    #[test]
    fn log_continues_after_the_purged_index() {
        let mut log = group(0, 3);
        assert_eq!(log.take_through(u64::MAX).len(), 4);
        log.purged_index = Some(90);
        assert_eq!(log.next_index(), Some(91));
        log.push(91, pending(1));
        assert_eq!(log.range(), Some((91, 91)));
    }

    #[test]
    fn spans_count_what_a_segment_holds() {
        let mut log = group(1, 2);
        let location = |epoch| RecordLocation { epoch: Epoch(epoch), offset: 0, bytes: 64, batch: BatchNumber(1) };
        log.hold(1, location(1));
        log.hold(2, location(1));
        log.hold(3, location(2));
        assert_eq!(log.spans()[0].index_max, 2);
        log.release(location(1));
        assert_eq!((log.spans()[0].entries, log.spans()[0].bytes), (1, 64));
        log.release(location(1));
        assert_eq!(log.spans().len(), 1);
    }
}
