//! Floor: what every replica has may be forgotten where it says nothing.
//!
//! ```text
//!   floor ────────────────────────────────┐
//!   a  deleted at 3   b  written at 5,    │   c  deleted at 9
//!      goes              expired at 7: goes      stays, and is due when the floor reaches 9
//! ```
//!
//! The rows are swept portion by portion. What came while a sweep was under way is remembered beside it, so that the
//! shard always knows the lowest floor at which something may go: one in which nothing ever will asks nobody for one.
//!
//! **Invariant.** What goes is at or below the floor and shows nothing to anybody, whatever comes later: an entry at or
//! below the floor of a key that is not there is not taken.
//!
//! **Deliberately absent.** How replicas agree on a floor.

use super::ApShard;
use crate::{
    engine::{Batch, ColumnFamily, Direction},
    entry::{Entry, EntryDigest},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, Stamp};

/// The floor at which a shard has nothing to forget.
pub const NEVER: Stamp = Stamp(u64::MAX);

/// Rows are read for a sweep so many bytes at a time.
const SWEEP_BYTES: usize = 2 << 20;

/// What one step of a sweep has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcProgress {
    /// Where the next one begins; `None` = this was the last.
    pub next: Option<Bytes>,
    /// How many rows went.
    pub removed: u64,
    /// The lowest floor at which another of these rows may go; [`NEVER`] = none ever.
    pub gc_due: Stamp,
}

impl Entry {
    /// The floor at which it may be forgotten; [`NEVER`] = as long as it is the newest, it may not. A joined state
    /// never may: what it says of writes that were taken away would be missed by one that begins anew.
    pub(super) fn gc_due(&self) -> Stamp {
        let stamp = self.version.stamp;
        match (&self.value, self.expires_ms) {
            (None, _) => stamp,
            (Some(_), Some(expires_ms)) => stamp.max(Stamp::from_ms(expires_ms.min(NEVER.ms()))),
            (Some(_), None) => NEVER,
        }
    }
}

impl ApShard {
    /// The lowest floor at which something may be forgotten, or one below it; [`NEVER`] = nothing ever. From memory.
    #[must_use]
    pub fn gc_due(&self) -> Stamp {
        self.published.read().gc_due
    }

    /// Whether an entry with that imprint would say anything new, were it offered. May wait for the disk.
    ///
    /// # Errors
    /// As [`ApShard::entry`].
    pub fn lacks(&self, key: &[u8], offered: &EntryDigest) -> Result<bool, StorageError> {
        let gc_watermark = self.published.read().marks.gc_watermark;
        Ok(self.entry(key)?.map_or(offered.version.stamp > gc_watermark, |own| !own.digest().covers(offered)))
    }

    /// A sweep begins: what is merged from now on is remembered beside it.
    pub fn begin_sweep(&self) {
        let _writer = self.writer.lock();
        *self.gc_due_since_sweep.lock() = NEVER;
    }

    /// Forgets what the floor has passed among the next `rows_max` rows, from a placement key on. May wait for the
    /// disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`: nothing of this step is gone then.
    pub fn sweep(&self, start: &[u8], rows_max: usize) -> Result<GcProgress, StorageError> {
        let (garbage, progress) = self.find_garbage(start, rows_max)?;
        let removed = if garbage.is_empty() { 0 } else { self.delete_garbage(&garbage)? };
        Ok(GcProgress { removed, ..progress })
    }

    /// The rows that may go, as the engine names them.
    pub(super) fn find_garbage(&self, start: &[u8], rows_max: usize) -> Result<(Vec<Bytes>, GcProgress), StorageError> {
        let range = PlacementRange { start: Bytes::copy_from_slice(start), end: None };
        let gc_watermark = self.marks().gc_watermark;
        let mut rows = self.view()?.cursor(ColumnFamily::Data, self.rows(&range), Direction::Forward);
        let (mut read, mut bytes, mut garbage) = (0, 0, Vec::new());
        let mut progress = GcProgress { next: None, removed: 0, gc_due: NEVER };
        while let Some((key, row)) = rows.next()? {
            if read >= rows_max || bytes > SWEEP_BYTES {
                progress.next = Some(keys::placement_key(&key));
                break;
            }
            (read, bytes) = (read + 1, bytes + key.len() + row.len());
            match Entry::decode(row)?.gc_due() {
                gc_due if gc_due <= gc_watermark => garbage.push(key),
                gc_due => progress.gc_due = progress.gc_due.min(gc_due),
            }
        }
        Ok((garbage, progress))
    }

    /// Removes rows that may go, unless they were written again since they were looked at.
    pub(super) fn delete_garbage(&self, garbage: &[Bytes]) -> Result<u64, StorageError> {
        let _writer = self.begin_write()?;
        let (mut batch, mut removed, gc_watermark) = (Batch::new(), 0, self.marks().gc_watermark);
        for key in garbage {
            let stored = self.engine.get(ColumnFamily::Data, key)?.map(Entry::decode).transpose()?;
            if stored.is_some_and(|entry| entry.gc_due() <= gc_watermark) {
                batch.delete(ColumnFamily::Data, key.clone());
                removed += 1;
            }
        }
        self.write(batch, self.state())?;
        Ok(removed)
    }

    /// A sweep has ended, and found nothing that may go below `gc_due`.
    pub fn end_sweep(&self, gc_due: Stamp) {
        let _writer = self.writer.lock();
        let since_sweep = *self.gc_due_since_sweep.lock();
        self.published.write().gc_due = gc_due.min(since_sweep);
    }
}
