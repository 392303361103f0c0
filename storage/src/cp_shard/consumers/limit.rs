//! Finds the consumers whose backlog is over the changelog's byte limit, or no longer in the changelog.
//!
//! **Invariant.** The result is local to a replica, so `apply` never uses it. The leader acts on it by logging
//! `MarkLost`, or by not logging a write.

use crate::{
    consumer::{ConsumerRow, FullPolicy, LossCause, OLDEST_SEQ},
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
    pub(super) fn is_exceeded_by(&self, row: &ConsumerRow) -> bool {
        row.lost.is_none() && row.position.next_seq < self.fits_from_seq.load(Ordering::Relaxed)
    }

    pub(super) fn measure(&self, shard: &CpShard, bytes_max: u64) -> Result<(), StorageError> {
        let mut measured = self.measured.lock();
        let state = shard.state();
        if !shard.has_consumers() || state.change_bytes <= bytes_max {
            self.fits_from_seq.store(0, Ordering::Relaxed);
            *measured = None;
            return Ok(());
        }
        let current = Measured { oldest_seq: state.change_oldest_seq, next_seq: state.change_next_seq, bytes_max };
        if *measured != Some(current) {
            self.fits_from_seq.store(first_seq_within(shard, bytes_max)?, Ordering::Relaxed);
            *measured = Some(current);
        }
        Ok(())
    }

    /// Whether the whole changelog fits into the limit.
    #[inline]
    pub(super) fn all_fit(&self) -> bool {
        self.fits_from_seq.load(Ordering::Relaxed) == 0
    }

    /// Why a consumer must be marked lost, if this replica's changelog begins at `oldest_seq`.
    pub(super) fn loss_cause(&self, row: &ConsumerRow, oldest_seq: u64) -> Option<LossCause> {
        let next_seq = row.position.next_seq;
        if row.when_full == FullPolicy::Lose && self.is_exceeded_by(row) {
            Some(LossCause::BacklogFull)
        } else if row.lost.is_none() && next_seq != OLDEST_SEQ && next_seq < oldest_seq {
            Some(LossCause::ChangesMissing)
        } else {
            None
        }
    }
}

fn first_seq_within(shard: &CpShard, bytes_max: u64) -> Result<u64, StorageError> {
    let (view, state) = shard.pinned()?;
    let range = keys::changes_from(shard.spec.shard, state.change_oldest_seq);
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
