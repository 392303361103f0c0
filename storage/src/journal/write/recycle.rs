//! Segment recycling: frees the oldest segment once it has no live records.
//!
//! ```text
//!   oldest                                        newest
//!   [ · · m · ]  [ e e · m ]  [ e e e e ]  [ e e m    │ ← m, e queued again
//!      │  └ live meta record: re-appended, then synced ────▶┘
//!      └ everything else is superseded by a synced record ──▶ the file becomes a spare
//! ```
//!
//! Oldest-first order keeps truncations and removals correct: the records they voided are in the same or an older
//! segment, so those never outlive them. Only live entries are copied, as *copy* records, which replay puts at their
//! index without affecting other entries.
//!
//! **Invariant.** A segment leaves the log only when it has no live records and the latest record that superseded
//! something in it is synced. The log never has a hole: each removal is durable before the next.

use super::{Writer, prealloc::Spare};
use crate::{
    error::StorageError,
    journal::format::segment::{Epoch, Role, Segment},
    planted,
};
use std::sync::Arc;

/// Entries are copied forward only if at most 1/N of the segment is live, or of the whole journal, so that copying
/// frees more than it writes. The second case is a segment full of an idle group's log, with purged segments behind it.
const LIVE_FRACTION_DIVISOR: u64 = 2;

/// One step copies at most 1/N of a segment, so that it fits into the spares that are kept ready.
const COPY_STEP_DIVISOR: u64 = 8;

/// What to do about the oldest segment.
enum Plan {
    Nothing,
    Recycle(Segment),
    CopyEntries { epoch: Epoch, bytes_max: u64 },
}

impl Writer {
    /// Recycles the segments that are free, and re-queues the few live records that pin the oldest one.
    pub(crate) fn recycle(&mut self) -> Result<(), StorageError> {
        loop {
            match self.plan() {
                Plan::Nothing => return Ok(()),
                Plan::CopyEntries { epoch, bytes_max } => return self.copy_entries(epoch, bytes_max),
                Plan::Recycle(segment) => {
                    tracing::debug!(epoch = segment.epoch.0, "a journal segment is recycled");
                    if let Some(spare) = Spare::retire(segment, Role::Segment, &*self.fs, &self.options)? {
                        self.spares.add(spare);
                    }
                    self.shared.state.lock().space.spares = self.spares.len();
                }
            }
        }
    }

    fn plan(&self) -> Plan {
        let mut state = self.shared.state.lock();
        let Some((epoch, segment)) = state.segments.first_key_value() else { return Plan::Nothing };
        let epoch = *epoch;
        if epoch == self.active.segment.epoch {
            return Plan::Nothing;
        }
        let length = segment.length;
        let has_readers = Arc::strong_count(&segment.file) > 1;
        let live = state.index.live(epoch);
        if live.entries == 0 && live.meta_records > 0 && !planted!("vote-recycled") {
            for (group, meta) in state.index.meta_records_in(epoch) {
                if !state.requeue_meta(group, meta) {
                    break;
                }
            }
            return Plan::Nothing;
        }
        if live.entries == 0 {
            if live.released_by > state.synced || has_readers {
                return Plan::Nothing;
            }
            state.index.remove_segment(epoch);
            return state.segments.remove(&epoch).map_or(Plan::Nothing, Plan::Recycle);
        }
        let bytes: u64 = state.segments.values().map(|segment| segment.length).sum();
        if bytes <= state.bytes_max || self.is_copying_blocked {
            return Plan::Nothing;
        }
        let is_worth_it = live.entry_bytes <= length / LIVE_FRACTION_DIVISOR
            || state.index.entry_bytes() <= bytes / LIVE_FRACTION_DIVISOR;
        let bytes_max = live.entry_bytes.min(length / COPY_STEP_DIVISOR);
        // An estimate, so that a full disk does not list the segment's entries after every batch.
        if is_worth_it && state.has_space_to_copy([bytes_max]) {
            Plan::CopyEntries { epoch, bytes_max }
        } else {
            Plan::Nothing
        }
    }

    /// Re-queues live entries of segment `epoch`: up to `bytes_max`, but at least one. Reads them without holding the
    /// state lock.
    fn copy_entries(&mut self, epoch: Epoch, bytes_max: u64) -> Result<(), StorageError> {
        let (entries, segment) = {
            let state = self.shared.state.lock();
            let Some(segment) = state.segments.get(&epoch).cloned() else { return Ok(()) };
            let mut entries = state.index.entries_in(epoch);
            let mut bytes = 0;
            entries.retain(|(_, _, location)| {
                let is_first = bytes == 0;
                bytes += u64::from(location.bytes);
                is_first || bytes <= bytes_max
            });
            if !state.has_space_to_copy(entries.iter().map(|(_, _, location)| u64::from(location.bytes))) {
                return Ok(());
            }
            (entries, segment)
        };
        for (group, index, location) in entries {
            match self.shared.read_one(group, index, location, &segment) {
                Ok(record) => self.shared.state.lock().queue_copy(group, record, location),
                Err(error) => {
                    // Other replicas still have the entry. Keep the segment, so that a reader gets the same error.
                    tracing::error!(%error, "a live entry cannot be copied forward");
                    self.is_copying_blocked = true;
                    break;
                }
            }
        }
        Ok(())
    }
}
