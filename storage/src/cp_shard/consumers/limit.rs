//! Finds the consumers whose backlog is over the changelog's byte limit, or no longer in the changelog.
//!
//! **Invariant.** The result is local to a replica, so `apply` never uses it. The leader acts on it by logging
//! `MarkLost`, or by not logging a write.

use crate::{
    consumer::{ConsumerAction, ConsumerCommand, ConsumerRow, FullPolicy, LossCause, OLDEST_SEQ},
    cp_shard::CpShard,
    engine::{ColumnFamily, Direction},
    error::StorageError,
    keys,
};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The last measurement of a replica's changelog.
#[derive(Default)]
pub(super) struct BacklogLimit {
    /// The changes from this seq on fit into the limit; 0 if all do.
    fits_from_seq: AtomicU64,
    measured: Mutex<Option<Measured>>,
}

/// What a measurement depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Measured {
    oldest_seq: u64,
    next_seq: u64,
    bytes_max: u64,
}

impl BacklogLimit {
    fn is_exceeded_by(&self, row: &ConsumerRow) -> bool {
        row.lost.is_none() && row.position.next_seq < self.fits_from_seq.load(Ordering::Relaxed)
    }
}

impl CpShard {
    /// Finds out which positions have more than `bytes_max` of changelog after them. Call it after trimming: it reads
    /// the pages that are over the limit. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn measure_backlogs(&self, bytes_max: u64) -> Result<(), StorageError> {
        let limit = &self.consumers.limit;
        let mut measured = limit.measured.lock();
        let state = self.state();
        if !self.has_consumers() || state.change_bytes <= bytes_max {
            limit.fits_from_seq.store(0, Ordering::Relaxed);
            *measured = None;
            return Ok(());
        }
        let current = Measured { oldest_seq: state.change_oldest_seq, next_seq: state.change_next_seq, bytes_max };
        if *measured != Some(current) {
            limit.fits_from_seq.store(self.first_seq_within(bytes_max)?, Ordering::Relaxed);
            *measured = Some(current);
        }
        Ok(())
    }

    fn first_seq_within(&self, bytes_max: u64) -> Result<u64, StorageError> {
        let (view, state) = self.pinned()?;
        let range = keys::changes_from(self.spec.shard, state.change_oldest_seq);
        let mut cursor = view.cursor(ColumnFamily::Changes, range, Direction::Forward);
        let mut bytes = state.change_bytes;
        let mut seq = 0;
        while bytes > bytes_max
            && let Some((key, page)) = cursor.next()?
        {
            bytes = bytes.saturating_sub((key.len() + page.len()) as u64);
            seq = keys::change_seq(&key) + 1;
        }
        Ok(seq)
    }

    /// The `MarkLost` commands for the consumers that are over the measured limit and do not refuse writes, and for
    /// those whose next change this replica lacks. No I/O.
    #[must_use]
    pub fn consumers_to_lose(&self) -> Vec<ConsumerCommand> {
        // Before the table is read: trimming may follow an acknowledgement that an older table lacks.
        let oldest_seq = self.state.read().change_oldest_seq;
        let mut commands = Vec::new();
        for (id, row) in self.consumers.table.read().iter() {
            let next_seq = row.position.next_seq;
            let cause = if row.when_full == FullPolicy::Lose && self.consumers.limit.is_exceeded_by(row) {
                LossCause::BacklogFull
            } else if row.lost.is_none() && next_seq != OLDEST_SEQ && next_seq < oldest_seq {
                LossCause::ChangesMissing
            } else {
                continue;
            };
            commands.push(ConsumerCommand { id: *id, run: row.run, action: ConsumerAction::MarkLost(cause) });
        }
        commands
    }

    /// The id of a consumer that is over the measured limit and refuses writes. One atomic load if the changelog fits.
    #[inline]
    #[must_use]
    pub fn refusing_consumer(&self) -> Option<u64> {
        let limit = &self.consumers.limit;
        if limit.fits_from_seq.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let table = self.consumers.table.read();
        let (id, _) = table.iter().find(|(_, row)| row.when_full == FullPolicy::Refuse && limit.is_exceeded_by(row))?;
        Some(*id)
    }
}
