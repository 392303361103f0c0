//! The journal's in-memory index: the location of every live record.
//!
//! It holds each group's log, a bounded cache of synced entries, and the count of live records per segment. It is
//! updated when a record is queued, which makes the record readable, and again when it is synced, which gives it a
//! location. It does no I/O.
//!
//! **Invariant.** A segment is reusable only when all its records are superseded by synced ones. `released_by` is the
//! latest record that superseded something in it, and the segment stays until that record is synced.

use super::{
    GroupState, LogRecord, MetaRecord,
    format::{
        record::{be_u64, u64_bytes},
        segment::Epoch,
    },
    group_log::{GroupLog, LatestMeta, MetaRecordKind, RecordLocation, Slot, SyncState, Ticket},
};
use bytes::Bytes;
use kvorum_api::GroupId;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

/// The live records of one segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveCounts {
    pub(super) entries: u64,
    pub(super) entry_bytes: u64,
    pub(super) meta_records: u64,
    pub(super) released_by: Ticket,
}

/// Where a requested entry is read from.
#[derive(Clone, Debug)]
pub(super) enum EntrySource {
    Memory(LogRecord),
    Disk { index: u64, location: RecordLocation },
}

/// The index of all groups.
#[derive(Debug, Default)]
pub(super) struct Index {
    groups: BTreeMap<GroupId, GroupLog>,
    live: BTreeMap<Epoch, LiveCounts>,
    cache: Cache,
}

/// The synced entries that are still in memory, oldest first.
#[derive(Debug, Default)]
struct Cache {
    bytes_max: usize,
    bytes: usize,
    entries: usize,
    /// May list removed entries; compacted when they are the majority.
    order: VecDeque<(GroupId, u64)>,
}

impl Index {
    pub(super) fn new(cache_bytes_max: usize) -> Self {
        Index { cache: Cache { bytes_max: cache_bytes_max, ..Cache::default() }, ..Index::default() }
    }

    pub(super) fn group(&self, group: GroupId) -> Option<&GroupLog> {
        self.groups.get(&group)
    }

    pub(super) fn state(&self, group: GroupId) -> GroupState {
        self.groups.get(&group).map(GroupLog::state).unwrap_or_default()
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.groups.iter().filter(|(_, log)| !log.is_empty()).map(|(group, _)| *group).collect()
    }

    pub(super) fn live(&self, epoch: Epoch) -> LiveCounts {
        self.live.get(&epoch).copied().unwrap_or_default()
    }

    /// The bytes of the live entries of all segments.
    pub(super) fn entry_bytes(&self) -> u64 {
        self.live.values().map(|live| live.entry_bytes).sum()
    }

    /// Drops the counters of a segment that has left the log.
    pub(super) fn remove_segment(&mut self, epoch: Epoch) {
        self.live.remove(&epoch);
    }

    /// Panics unless entries with these indexes may be appended to `group`.
    pub(super) fn assert_follows(&self, group: GroupId, indexes: impl Iterator<Item = u64>) {
        let mut next = self.groups.get(&group).and_then(GroupLog::next_index);
        for index in indexes {
            let expected = next.unwrap_or(index);
            assert_eq!(index, expected, "entries of group {group} must be contiguous");
            next = Some(expected + 1);
        }
    }

    /// Adds a queued entry, which is readable immediately.
    pub(super) fn append(&mut self, group: GroupId, record: &LogRecord, ticket: Ticket) {
        let slot = Slot {
            term: record.term,
            sync_state: SyncState::Pending(ticket),
            is_copy: false,
            payload_bytes: record.payload.len() as u32,
            payload: Some(record.payload.clone()),
        };
        self.groups.entry(group).or_default().push(record.index, slot);
    }

    /// Applies a queued meta record, which takes effect immediately.
    pub(super) fn meta(&mut self, group: GroupId, meta: &MetaRecord, ticket: Ticket) {
        match meta {
            MetaRecord::Vote(bytes) => self.set_latest(group, MetaRecordKind::Vote, bytes, ticket),
            MetaRecord::Committed(bytes) => self.set_latest(group, MetaRecordKind::Committed, bytes, ticket),
            MetaRecord::InstallBegin(bytes) => self.set_latest(group, MetaRecordKind::Installing, bytes, ticket),
            MetaRecord::NodeState(bytes) => self.set_latest(group, MetaRecordKind::NodeState, bytes, ticket),
            MetaRecord::Replica(id) => self.set_latest(group, MetaRecordKind::Replica, &u64_bytes(*id), ticket),
            MetaRecord::Purged { index, log_id } => {
                let log = self.groups.entry(group).or_default();
                if log.purged_index > Some(*index) {
                    // Two purges raced: the higher index wins.
                    return;
                }
                log.purged_index = Some(*index);
                let removed = log.take_through(*index);
                self.drop_entries(group, removed, ticket);
                self.set_latest(group, MetaRecordKind::Purged, log_id, ticket);
            }
            MetaRecord::TruncatedAfter(last) => {
                let removed = self.groups.get_mut(&group).map(|log| log.take_after(*last)).unwrap_or_default();
                self.drop_entries(group, removed, ticket);
            }
            MetaRecord::InstallDone => self.clear_latest(group, MetaRecordKind::Installing, ticket),
            MetaRecord::ReplicaRemoved => self.remove_group(group, ticket),
        }
    }

    fn set_latest(&mut self, group: GroupId, kind: MetaRecordKind, bytes: &Bytes, ticket: Ticket) {
        let latest = LatestMeta { bytes: bytes.clone(), sync_state: SyncState::Pending(ticket) };
        let old = self.groups.entry(group).or_default().latest_mut(kind).replace(latest);
        self.release_meta(old, ticket);
    }

    fn clear_latest(&mut self, group: GroupId, kind: MetaRecordKind, ticket: Ticket) {
        let old = self.groups.get_mut(&group).and_then(|log| log.latest_mut(kind).take());
        self.release_meta(old, ticket);
    }

    fn release_meta(&mut self, old: Option<LatestMeta>, ticket: Ticket) {
        if let Some(location) = old.and_then(|latest| latest.sync_state.location()) {
            let live = self.live.entry(location.epoch).or_default();
            live.meta_records -= 1;
            live.released_by = live.released_by.max(ticket);
        }
    }

    fn drop_entries(&mut self, group: GroupId, removed: Vec<Slot>, ticket: Ticket) {
        for slot in removed {
            let Some(location) = slot.sync_state.location() else { continue };
            self.cache.remove(&slot);
            self.release_entry(group, location, ticket);
        }
    }

    fn release_entry(&mut self, group: GroupId, location: RecordLocation, ticket: Ticket) {
        self.groups.get_mut(&group).expect("entries belong to a known group").release(location);
        let live = self.live.entry(location.epoch).or_default();
        live.entries -= 1;
        live.entry_bytes -= u64::from(location.bytes);
        live.released_by = live.released_by.max(ticket);
    }

    fn remove_group(&mut self, group: GroupId, ticket: Ticket) {
        let removed = self.groups.get_mut(&group).map(|log| log.take_after(None)).unwrap_or_default();
        self.drop_entries(group, removed, ticket);
        for kind in MetaRecordKind::ALL {
            self.clear_latest(group, kind, ticket);
        }
        self.groups.remove(&group);
    }

    /// Records that the entry queued as `ticket` is synced at `location`, unless it was removed meanwhile.
    pub(super) fn entry_synced(&mut self, group: GroupId, index: u64, ticket: Ticket, location: RecordLocation) {
        let Some(log) = self.groups.get_mut(&group) else { return };
        let Some(slot) = log.slot_mut(index).filter(|slot| slot.sync_state == SyncState::Pending(ticket)) else {
            return;
        };
        slot.sync_state = SyncState::Synced(location);
        self.cache.add(slot);
        log.hold(index, location);
        self.cache.order.push_back((group, index));
        self.count_entry(location);
        self.evict();
    }

    /// Records that the meta record queued as `ticket` is synced at `location`, unless it was superseded meanwhile.
    pub(super) fn meta_synced(
        &mut self,
        group: GroupId,
        kind: MetaRecordKind,
        ticket: Ticket,
        location: RecordLocation,
    ) {
        let Some(log) = self.groups.get_mut(&group) else { return };
        let latest = log.latest_mut(kind).as_mut().filter(|latest| latest.sync_state == SyncState::Pending(ticket));
        let Some(latest) = latest else { return };
        latest.sync_state = SyncState::Synced(location);
        self.live.entry(location.epoch).or_default().meta_records += 1;
    }

    fn count_entry(&mut self, location: RecordLocation) {
        let live = self.live.entry(location.epoch).or_default();
        live.entries += 1;
        live.entry_bytes += u64::from(location.bytes);
    }

    /// Adds a group found by recovery: all synced, nothing cached.
    pub(super) fn restore(&mut self, group: GroupId, mut log: GroupLog) {
        if let Some((first, last)) = log.range() {
            for index in first..=last {
                let location =
                    log.slot(index).and_then(|slot| slot.sync_state.location()).expect("recovered entries are on disk");
                log.hold(index, location);
                self.count_entry(location);
            }
        }
        for location in MetaRecordKind::ALL.into_iter().filter_map(|kind| log.latest(kind)?.sync_state.location()) {
            self.live.entry(location.epoch).or_default().meta_records += 1;
        }
        self.groups.insert(group, log);
    }

    /// Entries of `range` from its start until `bytes_max` is reached, at least one if there is one.
    pub(super) fn find(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> Vec<EntrySource> {
        let Some(log) = self.groups.get(&group) else { return Vec::new() };
        let Some((first, last)) = log.range() else { return Vec::new() };
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in range.start.max(first)..range.end.min(last + 1) {
            let slot = log.slot(index).expect("entries have no gaps");
            bytes += slot.payload_bytes as usize;
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(match (&slot.payload, slot.sync_state) {
                (Some(payload), _) => {
                    EntrySource::Memory(LogRecord { index, term: slot.term, payload: payload.clone() })
                }
                (None, SyncState::Synced(location)) => EntrySource::Disk { index, location },
                (None, SyncState::Pending(_)) => unreachable!("unsynced entries are in memory"),
            });
        }
        found
    }

    /// The live meta records in segment `epoch`, ready to be queued again.
    pub(super) fn meta_records_in(&self, epoch: Epoch) -> Vec<(GroupId, MetaRecord)> {
        let is_here =
            |latest: &&LatestMeta| latest.sync_state.location().is_some_and(|location| location.epoch == epoch);
        let mut meta_records = Vec::new();
        for (group, log) in &self.groups {
            for kind in MetaRecordKind::ALL {
                let Some(latest) = log.latest(kind).filter(is_here) else { continue };
                let bytes = latest.bytes.clone();
                let meta = match kind {
                    MetaRecordKind::Vote => MetaRecord::Vote(bytes),
                    MetaRecordKind::Committed => MetaRecord::Committed(bytes),
                    MetaRecordKind::Purged => {
                        let index = log.purged_index.expect("a purge mark has an index");
                        MetaRecord::Purged { index, log_id: bytes }
                    }
                    MetaRecordKind::Installing => MetaRecord::InstallBegin(bytes),
                    MetaRecordKind::NodeState => MetaRecord::NodeState(bytes),
                    MetaRecordKind::Replica => MetaRecord::Replica(be_u64(&bytes)),
                };
                meta_records.push((*group, meta));
            }
        }
        meta_records
    }

    /// The live entries of `epoch`.
    pub(super) fn entries_in(&self, epoch: Epoch) -> Vec<(GroupId, u64, RecordLocation)> {
        let groups = self.groups.iter();
        groups.flat_map(|(group, log)| log.entries_in(epoch).into_iter().map(|(i, p)| (*group, i, p))).collect()
    }

    /// Records that the entry at `location` is queued again as `ticket`. Returns false if it was removed meanwhile.
    pub(super) fn copy_queued(
        &mut self,
        group: GroupId,
        record: &LogRecord,
        location: RecordLocation,
        ticket: Ticket,
    ) -> bool {
        let slot = self.groups.get_mut(&group).and_then(|log| log.slot_mut(record.index));
        let Some(slot) = slot.filter(|slot| slot.sync_state == SyncState::Synced(location)) else { return false };
        self.cache.remove(slot);
        slot.sync_state = SyncState::Pending(ticket);
        slot.is_copy = true;
        slot.payload = Some(record.payload.clone());
        self.release_entry(group, location, ticket);
        true
    }

    /// The group with the most live bytes in segment `epoch`, and its last index there.
    pub(super) fn holder(&self, epoch: Epoch) -> Option<(GroupId, u64)> {
        let spans = self.groups.iter().flat_map(|(group, log)| log.spans().iter().map(move |span| (group, log, span)));
        let (group, log, span) =
            spans.filter(|(_, _, span)| span.epoch == epoch).max_by_key(|(.., span)| span.bytes)?;
        let last = log.range().map_or(span.index_max, |(_, last)| last);
        Some((*group, span.index_max.min(last)))
    }

    fn evict(&mut self) {
        while self.cache.bytes > self.cache.bytes_max {
            let Some((group, index)) = self.cache.order.pop_front() else { break };
            let slot = self.groups.get_mut(&group).and_then(|log| log.slot_mut(index));
            let Some(slot) = slot.filter(|slot| slot.sync_state.location().is_some()) else { continue };
            self.cache.remove(slot);
            slot.payload = None;
        }
        if self.cache.order.len() > self.cache.entries * 2 + 1024 {
            let groups = &self.groups;
            let is_cached = |(group, index): &(GroupId, u64)| {
                let slot = groups.get(group).and_then(|log| log.slot(*index));
                slot.is_some_and(|slot| slot.sync_state.location().is_some() && slot.payload.is_some())
            };
            self.cache.order.retain(is_cached);
        }
    }
}

impl Cache {
    /// Accounts for a newly cached entry.
    fn add(&mut self, slot: &Slot) {
        self.bytes += slot.payload_bytes as usize;
        self.entries += 1;
    }

    /// Accounts for an entry leaving the cache, if it was cached.
    fn remove(&mut self, slot: &Slot) {
        if slot.payload.is_some() {
            self.bytes -= slot.payload_bytes as usize;
            self.entries -= 1;
        }
    }
}
