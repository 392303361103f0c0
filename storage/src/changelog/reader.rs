//! Changelog reader: catches up from a seq, then follows the tail. Resyncs from a full scan if its position was
//! trimmed.
//!
//! ```text
//!        read ──▶ changes ──▶ read … ──▶ nothing more ──▶ wait ──▶ read
//!          │
//!          └──▶ Truncated ──▶ resync: a pinned scan, and the seq to resume from
//! ```
//!
//! **Invariant.** Seqs are returned without gaps or duplicates. A reader ahead of the changelog (it moved from a more
//! advanced replica) waits.

use super::{Change, page::PageReader};
use crate::{
    cp_shard::{CpShard, Scan, ScanRange},
    engine::{ColumnFamily, Direction},
    error::StorageError,
    keys,
};
use kvorum_api::LogPosition;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::watch;

/// A changelog read failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ChangesError {
    /// The requested seq was trimmed.
    #[error("truncated: the oldest change is {oldest}")]
    Truncated {
        /// The oldest seq this replica has.
        oldest: u64,
    },
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A consistent scan of the whole shard and the changelog position that follows it.
pub struct Resync {
    /// All rows, in pages.
    pub scan: Scan,
    /// The replica's applied log position.
    pub position: Option<LogPosition>,
    /// The seq of the first change that the scan does not include.
    pub next_seq: u64,
}

/// A cursor over a shard's changelog.
pub struct ChangeReader {
    shard: Arc<CpShard>,
    next_seq: u64,
    tail: watch::Receiver<u64>,
}

impl ChangeReader {
    pub(crate) fn new(shard: Arc<CpShard>, next_seq: u64, tail: watch::Receiver<u64>) -> Self {
        ChangeReader { shard, next_seq, tail }
    }

    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Waits until the changelog has a change at or after `next_seq`.
    pub async fn wait(&mut self) {
        let next_seq = self.next_seq;
        // Cannot fail: the sender is owned by the shard, which this reader keeps alive.
        let _ = self.tail.wait_for(|tail| *tail > next_seq).await;
    }

    /// Returns the next changes, up to `bytes_max` and `changes_max` but at least one if any exists. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// [`ChangesError::Truncated`] if the position was trimmed, or an engine error.
    pub fn read(&mut self, bytes_max: usize, changes_max: usize) -> Result<Vec<Change>, ChangesError> {
        let changes = Self::read_from(&self.shard, self.next_seq, bytes_max, changes_max)?;
        self.next_seq += changes.len() as u64;
        Ok(changes)
    }

    pub(crate) fn read_from(
        shard: &CpShard,
        from_seq: u64,
        bytes_max: usize,
        changes_max: usize,
    ) -> Result<Vec<Change>, ChangesError> {
        if shard.has_no_change_from(from_seq) {
            return Ok(Vec::new());
        }
        let (view, state) = shard.pinned()?;
        if from_seq < state.change_oldest_seq {
            return Err(ChangesError::Truncated { oldest: state.change_oldest_seq });
        }
        let mut changes = Vec::new();
        if from_seq >= state.change_next_seq {
            return Ok(changes);
        }
        let range = keys::changes_from(shard.spec().shard, from_seq);
        let mut cursor = view.cursor(ColumnFamily::Changes, range, Direction::Forward);
        let mut bytes = 0;
        let mut next_seq = from_seq;
        let mut is_full = false;
        while !is_full && let Some((key, row)) = cursor.next()? {
            let mut page = PageReader::open(keys::change_seq(&key), row)?;
            if page.next_seq() > next_seq {
                let found = format!("seq {} where {next_seq} was expected", page.next_seq());
                return Err(StorageError::UnknownFormat { what: "changelog", found }.into());
            }
            while !is_full && let Some((seq, change)) = page.next()? {
                if seq < next_seq {
                    continue;
                }
                bytes += change.len();
                if bytes > bytes_max && !changes.is_empty() {
                    is_full = true;
                    break;
                }
                changes.push(Change::decode(seq, change)?);
                next_seq += 1;
                is_full = changes.len() >= changes_max;
            }
        }
        Ok(changes)
    }

    /// Returns a pinned scan of the whole shard and moves the reader to the first change after it. For a new or
    /// truncated reader.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn resync(&mut self) -> Result<Resync, StorageError> {
        let (view, state) = self.shard.pinned()?;
        let scan = Scan::over(&*view, self.shard.spec(), &state, &ScanRange::default());
        self.next_seq = state.change_next_seq;
        Ok(Resync { scan, position: state.applied.position, next_seq: state.change_next_seq })
    }
}
