//! Tombstone garbage collection for AP shards.
//!
//! ```text
//!   GC watermark ─────────────────────────┐
//!   a  deleted at 3   b  written at 5,    │   c  deleted at 9
//!      removed           expired at 7: removed   kept until the watermark reaches 9
//! ```
//!
//! A sweep goes through the rows in steps. Entries merged during a sweep are tracked separately, so the shard always
//! knows the lowest watermark at which something can be collected. A shard with nothing to collect starts no GC round.
//! The `consensus` crate agrees on the watermark. Deleted CRDT values and touched entries have their own, the CRDT
//! watermark.
//!
//! **Invariant.** A collected entry is invisible and at or below the watermark, and its key cannot be resurrected: a
//! write at or below the watermark to an absent key is ignored.

use super::{ApShard, DurableMarks};
use crate::{
    crdt::StateReader,
    engine::{Batch, ColumnFamily, Direction},
    entry::{Entry, EntryDigest},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{MergeRule, PlacementRange, Stamp};

/// The `gc_due` value of a shard or entry with nothing to collect.
pub const NEVER: Stamp = Stamp(u64::MAX);

/// The most bytes that one step of a sweep reads.
const SWEEP_BYTES: usize = 2 << 20;

/// The result of one step of a sweep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcProgress {
    /// Where the next step starts; `None` after the last.
    pub next: Option<Bytes>,
    /// The number of rows removed.
    pub removed: u64,
    /// The lowest watermark at which one of the remaining rows can be collected, or [`NEVER`].
    pub gc_due: Stamp,
}

impl Entry {
    /// The watermark at which this entry can be collected; [`NEVER`] for a live value.
    pub(super) fn gc_due(&self) -> Stamp {
        let stamp = self.last_write().stamp;
        match (&self.value, self.expires_ms) {
            (None, _) => stamp,
            (Some(_), Some(expires_ms)) => stamp.max(Stamp::from_ms(expires_ms.min(NEVER.ms()))),
            (Some(_), None) if self.rule != MergeRule::Lww && self.is_deleted() => stamp,
            (Some(_), None) => NEVER,
        }
    }

    /// Whether a sweep under `marks` removes this entry.
    #[must_use]
    pub fn is_collectable(&self, marks: &DurableMarks) -> bool {
        let watermark = marks.watermark_of(self);
        // The stamp first, which spares decoding a recent CRDT state.
        self.version.stamp <= watermark && self.gc_due() <= watermark
    }

    /// The stamp that the CRDT watermark must pass, in a GC round, before a write drops this key's reset records.
    pub(super) fn resets_due(&self) -> Option<Stamp> {
        let has_resets = self.rule == MergeRule::Typed && self.inspect_state(StateReader::has_resets) == Some(true);
        if has_resets { Some(self.version.stamp) } else { None }
    }
}

impl ApShard {
    /// A lower bound of the watermark at which something can be collected, or [`NEVER`]. No I/O.
    #[must_use]
    pub fn gc_due(&self) -> Stamp {
        self.published.read().gc_due
    }

    /// Whether the offered entry would add anything to this replica. May block on disk I/O.
    ///
    /// # Errors
    /// As [`ApShard::entry`].
    pub fn lacks(&self, key: &[u8], offered: &EntryDigest) -> Result<bool, StorageError> {
        let gc_watermark = self.published.read().marks.gc_watermark;
        Ok(self.entry(key)?.map_or(offered.version.stamp > gc_watermark, |own| !own.digest().covers(offered)))
    }

    /// Starts a sweep. Entries merged from now on are tracked separately.
    pub fn begin_sweep(&self) {
        let _writer = self.writer.lock();
        *self.gc_due_since_sweep.lock() = NEVER;
    }

    /// Collects the garbage among the next `rows_max` rows from the placement key `start`. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`. This step removes nothing then.
    pub fn sweep(&self, start: &[u8], rows_max: usize) -> Result<GcProgress, StorageError> {
        let (garbage, progress) = self.find_garbage(start, rows_max)?;
        let removed = if garbage.is_empty() { 0 } else { self.delete_garbage(&garbage)? };
        Ok(GcProgress { removed, ..progress })
    }

    /// The engine keys of the collectable rows of one step.
    pub(super) fn find_garbage(&self, start: &[u8], rows_max: usize) -> Result<(Vec<Bytes>, GcProgress), StorageError> {
        let range = PlacementRange { start: Bytes::copy_from_slice(start), end: None };
        let marks = self.marks();
        let mut rows = self.view()?.cursor(ColumnFamily::Data, self.rows(&range), Direction::Forward);
        let mut read = 0;
        let mut bytes = 0;
        let mut garbage = Vec::new();
        let mut progress = GcProgress { next: None, removed: 0, gc_due: NEVER };
        while let Some((key, row)) = rows.next()? {
            if read >= rows_max || bytes > SWEEP_BYTES {
                progress.next = Some(keys::placement_key(&key));
                break;
            }
            read += 1;
            bytes += key.len() + row.len();
            let entry = Entry::decode(row)?;
            match entry.gc_due() {
                gc_due if gc_due <= marks.watermark_of(&entry) => garbage.push(key),
                gc_due => progress.gc_due = progress.gc_due.min(gc_due),
            }
            if let Some(due) = entry.resets_due().filter(|due| *due > marks.crdt_watermark) {
                progress.gc_due = progress.gc_due.min(due);
            }
        }
        Ok((garbage, progress))
    }

    /// Deletes collectable rows, unless they were overwritten since they were found.
    pub(super) fn delete_garbage(&self, garbage: &[Bytes]) -> Result<u64, StorageError> {
        let _writer = self.begin_write()?;
        let mut batch = Batch::new();
        let mut removed = 0;
        let marks = self.marks();
        for key in garbage {
            let stored = self.engine.get(ColumnFamily::Data, key)?.map(Entry::decode).transpose()?;
            if stored.is_some_and(|entry| entry.is_collectable(&marks)) {
                batch.delete(ColumnFamily::Data, key.clone());
                removed += 1;
            }
        }
        self.write(batch, self.state())?;
        Ok(removed)
    }

    /// Ends a sweep that found nothing collectable below `gc_due`.
    pub fn end_sweep(&self, gc_due: Stamp) {
        let _writer = self.writer.lock();
        let since_sweep = *self.gc_due_since_sweep.lock();
        self.published.write().gc_due = gc_due.min(since_sweep);
    }
}
