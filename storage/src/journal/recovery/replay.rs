//! Replays journal records to rebuild each group's log.
//!
//! Records arrive in queue order, except that the oldest may be missing (recycled) and copied entries arrive late. So
//! entries are collected by index and checked for gaps at the end.
//!
//! **Invariant.** The result equals the index as it was when the last record was queued.

use crate::{
    error::StorageError,
    journal::{
        LogRecord, MetaRecord,
        format::record::{RecordBody, u64_bytes},
        group_log::{GroupLog, LatestMeta, MetaRecordKind, RecordLocation, Slot, SyncState},
        handle::CORRUPTION_ADVICE,
        index::Index,
    },
};
use bytes::Bytes;
use kvorum_api::GroupId;
use std::collections::BTreeMap;

/// All logs being rebuilt.
#[derive(Default)]
pub(crate) struct Replay {
    groups: BTreeMap<GroupId, ReplayedLog>,
}

/// One log being rebuilt.
#[derive(Default)]
struct ReplayedLog {
    group: GroupLog,
    entries: BTreeMap<u64, Slot>,
}

impl Replay {
    pub(crate) fn apply(&mut self, group: GroupId, content: &RecordBody, location: RecordLocation) {
        let log = self.groups.entry(group).or_default();
        match content {
            RecordBody::Entry(record) | RecordBody::EntryCopy(record) => {
                log.entries.insert(record.index, on_disk(record, location));
            }
            RecordBody::Meta(meta) => match meta {
                MetaRecord::Vote(bytes) => log.set(MetaRecordKind::Vote, bytes, location),
                MetaRecord::Committed(bytes) => log.set(MetaRecordKind::Committed, bytes, location),
                MetaRecord::InstallBegin(bytes) => log.set(MetaRecordKind::Installing, bytes, location),
                MetaRecord::NodeState(bytes) => log.set(MetaRecordKind::NodeState, bytes, location),
                MetaRecord::Replica(id) => log.set(MetaRecordKind::Replica, &u64_bytes(*id), location),
                // Two purges raced, and the index kept the higher one.
                MetaRecord::Purged { index, .. } if log.group.purged_index > Some(*index) => {}
                MetaRecord::Purged { index, log_id } => {
                    log.group.purged_index = Some(*index);
                    log.entries = log.entries.split_off(&index.saturating_add(1));
                    log.set(MetaRecordKind::Purged, log_id, location);
                }
                MetaRecord::TruncatedAfter(Some(last)) => {
                    log.entries.split_off(&last.saturating_add(1));
                }
                MetaRecord::TruncatedAfter(None) => log.entries.clear(),
                MetaRecord::InstallDone => *log.group.latest_mut(MetaRecordKind::Installing) = None,
                MetaRecord::ReplicaRemoved => {
                    self.groups.remove(&group);
                }
            },
        }
    }

    /// Builds the index. Fails if a log has a gap.
    pub(crate) fn finish(self, cache_bytes_max: usize, directory: &str) -> Result<Index, StorageError> {
        let mut index = Index::new(cache_bytes_max);
        for (id, ReplayedLog { mut group, entries }) in self.groups {
            for (position, slot) in entries {
                let expected = group.next_index().unwrap_or(position);
                if position != expected {
                    let why = format!(
                        "entry {expected} of group {id} is missing before entry {position}; {CORRUPTION_ADVICE}"
                    );
                    return Err(StorageError::Corrupt { file: directory.to_owned(), offset: 0, why });
                }
                group.push(position, slot);
            }
            if !group.is_empty() {
                index.restore(id, group);
            }
        }
        Ok(index)
    }
}

impl ReplayedLog {
    fn set(&mut self, kind: MetaRecordKind, bytes: &Bytes, location: RecordLocation) {
        // Copy: a slice would keep the whole read window in memory.
        let bytes = Bytes::copy_from_slice(bytes);
        *self.group.latest_mut(kind) = Some(LatestMeta { bytes, sync_state: SyncState::Synced(location) });
    }
}

fn on_disk(record: &LogRecord, location: RecordLocation) -> Slot {
    let payload_bytes = record.payload.len() as u32;
    Slot { term: record.term, sync_state: SyncState::Synced(location), is_copy: false, payload_bytes, payload: None }
}
