//! Writes the undo rows of a shard that records, their index and the holds.
//!
//! ```text
//!   record, for each changed row ─▶ end_entry: one index row, the byte count, the floor, the holds
//! ```
//!
//! **Invariant.** Every undo row is listed in one index row, whose stamp is at least its own. The undo rows of a key
//! have distinct stamps, in the order in which the key was written.

use super::overlay::BatchOverlay;
use crate::{
    codec::history::{encode_holds, encode_undo, encode_undo_index},
    command::Proposal,
    cp_shard::{ShardSpec, ShardState},
    engine::ColumnFamily,
    entry::Entry,
    history::holds::Holds,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::Stamp;
use std::sync::Arc;

// Undo rows need size limits of their own. A delete or an expiry of a few logged bytes copies a whole value, so the
// size of the log does not bound them.

/// A `Maintain` stops once its entry has this many bytes of undo rows.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// A batch takes no further entry once it has this many bytes of undo rows.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// Collects the undo rows of one log entry after another.
pub(super) struct UndoWriter {
    spec: ShardSpec,
    /// The holds as they are stored; `None` if there are none.
    stored_holds: Option<Arc<Holds>>,
    /// The keys of this entry's undo rows.
    keys: Vec<Bytes>,
    /// The bytes of this entry's undo rows, with their values.
    bytes: usize,
    /// The highest stamp of this entry's undo rows.
    stamp: Stamp,
    /// The bytes of the batch's earlier entries.
    batch_bytes: usize,
    /// The lowest stamp of an index row in the batch.
    oldest_index: Option<Stamp>,
}

impl UndoWriter {
    pub(super) fn new(spec: ShardSpec, state: &ShardState) -> Self {
        let stored_holds = holds_of(state).cloned();
        UndoWriter {
            spec,
            stored_holds,
            keys: Vec::new(),
            bytes: 0,
            stamp: Stamp::default(),
            batch_bytes: 0,
            oldest_index: None,
        }
    }

    pub(super) fn oldest_index(&self) -> Option<Stamp> {
        self.oldest_index
    }

    pub(super) fn is_entry_full(&self) -> bool {
        self.bytes >= ENTRY_BYTES_MAX
    }

    pub(super) fn is_batch_full(&self) -> bool {
        self.batch_bytes >= BATCH_BYTES_MAX
    }

    /// Whether the current entry has to be finished with [`UndoWriter::end_entry`].
    pub(super) fn is_active(&self, state: &ShardState) -> bool {
        state.history.is_some() || self.stored_holds.is_some()
    }

    /// Stores what the write with `stamp` replaces, unless that write has replaced the key before.
    pub(super) fn record(&mut self, overlay: &mut BatchOverlay<'_>, key: &[u8], stamp: Stamp, old: Option<&Entry>) {
        self.record_row(overlay, keys::undo_key(self.spec.keyspace, key, stamp), stamp, encode_undo(old));
    }

    /// As [`UndoWriter::record`], for an undo row of any kind.
    pub(super) fn record_row(&mut self, overlay: &mut BatchOverlay<'_>, undo_key: Bytes, stamp: Stamp, value: Bytes) {
        if overlay.is_pending(ColumnFamily::History, &undo_key) {
            return;
        }
        self.bytes += undo_key.len() + value.len();
        self.stamp = self.stamp.max(stamp);
        self.keys.push(undo_key.clone());
        overlay.put_new(ColumnFamily::History, undo_key, value);
    }

    /// Finishes the log entry at `index`.
    pub(super) fn end_entry(
        &mut self,
        overlay: &mut BatchOverlay<'_>,
        state: &mut ShardState,
        proposal: &Proposal,
        index: u64,
    ) {
        if let Some(history) = &mut state.history {
            history.check_clock(proposal.time_ms, state.last_version.stamp.ms().max(state.logged_time_ms));
            if !self.keys.is_empty() {
                let stamp = std::mem::take(&mut self.stamp);
                let key = keys::undo_index_key(self.spec.shard, stamp, index);
                let value = encode_undo_index(&self.keys);
                self.batch_bytes += self.bytes;
                history.count(stamp, (std::mem::take(&mut self.bytes) + key.len() + value.len()) as u64);
                overlay.put_new(ColumnFamily::Meta, key, value);
                self.keys.clear();
                self.oldest_index = Some(self.oldest_index.unwrap_or(stamp).min(stamp));
            }
        }
        state.advance_history();
        let holds = holds_of(state);
        if holds != self.stored_holds.as_ref() {
            let key = keys::meta_key(MetaKind::Holds, self.spec.shard);
            match holds {
                Some(holds) => overlay.put(ColumnFamily::Meta, key, encode_holds(holds)),
                None => overlay.delete(ColumnFamily::Meta, key),
            }
        }
        self.stored_holds = holds.cloned();
    }
}

fn holds_of(state: &ShardState) -> Option<&Arc<Holds>> {
    state.history.as_ref().map(|history| &history.holds).filter(|holds| !holds.is_empty())
}
