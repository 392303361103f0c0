//! Replaces the unreadable rows of an AP replica with those of its peers.
//!
//! The replica's version vector says that it has certain writes, and peers will not send those again. So the peers'
//! rows may stand in only if their vectors together cover it. They may also be ahead: those rows are merged as a repair
//! would merge them, so that watchers see them. A peer may have collected a tombstone that this replica had, so its GC
//! watermark comes with its rows.
//!
//! **Invariant.** No row is given up while this replica has a write that no peer has.

use super::{ApRecord, ApShard, ApWrite, DurableMarks, NEVER, PeerHints};
use crate::{
    engine::{Batch, ColumnFamily},
    entry::Entry,
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{MergeRule, PlacementRange, ReplicaId, VersionVector};
use std::collections::BTreeMap;

/// The most rows in one copy.
const COPY_ROWS_MAX: usize = 4_096;

impl ApShard {
    /// The first rows of `range` for [`ApShard::restore_rows`], and the key at which they end. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn copy_rows(&self, range: &PlacementRange) -> Result<(ApRecord, Option<Bytes>), StorageError> {
        let covered = VersionVector::clone(&self.vector());
        let page = self.scan_page(range, false, COPY_ROWS_MAX)?;
        let DurableMarks { gc_watermark, crdt_watermark, .. } = self.marks();
        let marks = DurableMarks { gc_watermark, crdt_watermark, ..DurableMarks::default() };
        let writes = page.rows.into_iter().map(|(key, entry)| ApWrite { key, entry }).collect();
        Ok((ApRecord { writes, covered, marks, ..ApRecord::default() }, page.range.end))
    }

    /// Durably replaces the rows of `range` with the `copies` of the peers `sources`, each of which spans it. Nothing
    /// may have been merged since they were requested. The replica adopts their marks, so it must have merged every
    /// write below their watermarks. May block on disk I/O.
    ///
    /// # Errors
    /// `Refused` if the peers lack a write; an engine error, or `Installing`.
    pub fn restore_rows(
        &self,
        range: &PlacementRange,
        sources: &[ReplicaId],
        copies: Vec<ApRecord>,
    ) -> Result<(), StorageError> {
        let range = self.spec.range.intersection(range);
        let mut covered = VersionVector::new();
        let mut newer = ApRecord::default();
        let mut rows: BTreeMap<Bytes, Entry> = BTreeMap::new();
        for copy in copies {
            covered.join(&copy.covered);
            newer.marks.join(copy.marks);
            for ApWrite { key, entry } in copy.writes.into_iter().filter(|write| range.contains(&write.key)) {
                let merged = match rows.remove(&key) {
                    Some(other) => other.merge(entry),
                    None => entry,
                };
                rows.insert(key, merged);
            }
        }
        let mut log = self.begin_write()?;
        let vector = self.vector();
        if !covered.covers(&vector) || self.has_unnamed_writes_for(sources) {
            let why = "it has writes that no replica that answers has yet; replacing the node may lose them";
            return Err(StorageError::Refused(why.to_owned()));
        }
        let mut batch = Batch::new();
        let replaced = self.rows(&range);
        batch.delete_range(ColumnFamily::Data, replaced.start, replaced.end.expect("the last keyspace is reserved"));
        let mut gc_due = NEVER;
        let gc_watermark = self.marks().gc_watermark;
        for (key, entry) in rows {
            let is_known = entry.rule == MergeRule::Lww && entry.dot().is_some_and(|dot| vector.has(dot));
            let data_key = keys::data_key(self.spec.keyspace, &key);
            if is_known || entry.last_write().stamp <= gc_watermark {
                gc_due = gc_due.min(entry.gc_due());
                batch.put(ColumnFamily::Data, data_key, entry.encode());
                continue;
            }
            if entry.version.stamp <= gc_watermark {
                // The touch is new here, and the merge would ignore it if its value were absent.
                batch.put(ColumnFamily::Data, data_key, Entry { touch: None, ..entry.clone() }.encode());
            }
            newer.writes.push(ApWrite { key, entry });
        }
        self.merge_onto(&mut log, batch, gc_due, &[(self.merged(), newer)], false)?;
        // The log does not have these rows.
        self.engine.flush()
    }

    /// Whether all `sources` may lack rows whose dots were trimmed from the vector. A peer that was added after the
    /// trim has no overflow, and gets those rows only with its full repair.
    fn has_unnamed_writes_for(&self, sources: &[ReplicaId]) -> bool {
        let peers = self.state().hints;
        let has_all_rows = |(peer, hints): (&ReplicaId, &PeerHints)| {
            sources.contains(peer) && !self.has_overflow_for(*peer) && !hints.needs_full_repair
        };
        peers.keys().any(|peer| self.has_overflow_for(*peer)) && !peers.iter().any(has_all_rows)
    }

    /// Whether the engine has met damage, in this shard or another, that is not repaired yet. No I/O.
    #[must_use]
    pub fn may_be_damaged(&self) -> bool {
        self.engine.integrity().is_some_and(|integrity| integrity.damage().is_some())
    }

    /// Writes the replica's state anew without reading it, and deletes its changelog and hints. Every peer gets a full
    /// repair in place of its hints. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn reset_local_records(&self) -> Result<(), StorageError> {
        let mut log = self.begin_write()?;
        let merged = self.merged();
        for pending in self.hints.lock().values_mut() {
            pending.record_unhinted_miss(merged);
            pending.peer_hints.keys = 0;
        }
        let mut batch = Batch::new();
        for (column, range) in keys::own_ranges(self.spec.shard) {
            batch.delete_range(column, range.start, range.end.expect("the last shard is reserved"));
        }
        log.reset(&mut batch, self.spec.shard, &self.vector());
        self.write(batch, self.state())
    }
}
