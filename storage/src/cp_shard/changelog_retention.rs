//! Changelog retention: trims a CP shard's changelog by age and size.
//!
//! Trimming is local to each replica. It stops at the lowest position that a consumer has acknowledged. On a full
//! disk it stops only at the consumers that refuse writes.

use super::{CpShard, consumers::Consumers};
use crate::{
    changelog::page::PageReader,
    consumer::FullPolicy,
    engine::{Batch, ColumnFamily, Direction},
    error::StorageError,
    keys, planted,
};
use parking_lot::Mutex;

/// A call stops at the next page boundary after removing this many changes.
const TRIMMED_MAX: u64 = 4_096;

/// The oldest remaining page, cached so that it need not be re-read to check its age.
#[derive(Clone, Copy, Debug, Default)]
struct OldestPage {
    seq: u64,
    time_ms: u64,
}

/// Whose unacknowledged changes stay.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepFor {
    AllConsumers,
    RefusingConsumers,
}

/// The result of one trimming call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrimResult {
    /// Changes removed.
    pub changes: u64,
    /// Bytes they took.
    pub bytes: u64,
    /// Whether there may be more to remove.
    pub more: bool,
}

/// Trims the changelog of one replica.
#[derive(Default)]
pub(super) struct ChangelogTrimmer {
    /// This lock also serializes trimming.
    oldest: Mutex<OldestPage>,
}

impl ChangelogTrimmer {
    /// Chooses the pages without the writer lock, so that reading them holds up no write. It then takes the lock,
    /// checks that no snapshot was installed and no consumer opened meanwhile, and deletes them in one batch.
    pub(super) fn trim(
        &self,
        shard: &CpShard,
        age_ms_max: u64,
        bytes_max: u64,
        keep_for: KeepFor,
    ) -> Result<TrimResult, StorageError> {
        let mut oldest = self.oldest.lock();
        // Delete page by page: a range delete would write the buffer of every shard back.
        let mut batch = Batch::new();
        let installs = shard.installs.count();
        let kept_seq = first_kept_seq(&shard.consumers, keep_for);
        // No writer lock is needed for the scan: concurrent appends come after the removed pages.
        let (state, trimmed) = shard.unless_installing(|| {
            let state = shard.state();
            let cutoff_ms = state.logged_time_ms.saturating_sub(age_ms_max);
            let mut trimmed = TrimResult::default();
            let is_known = oldest.seq == state.change_oldest_seq && oldest.time_ms >= cutoff_ms;
            if state.change_next_seq.min(kept_seq) <= state.change_oldest_seq
                || is_known && state.change_bytes <= bytes_max
            {
                return Ok((state, trimmed));
            }
            let range = keys::changes_from(shard.spec.shard, state.change_oldest_seq);
            let mut cursor = shard.engine.view().cursor(ColumnFamily::Changes, range, Direction::Forward);
            while let Some((key, row)) = cursor.next()? {
                if keys::change_seq(&key) >= kept_seq {
                    break;
                }
                let bytes = (key.len() + row.len()) as u64;
                let page = PageReader::open(keys::change_seq(&key), row)?;
                let seq = page.next_seq();
                let changes = keys::change_seq(&key) + 1 - page.next_seq();
                let is_over = state.change_bytes - trimmed.bytes > bytes_max;
                if !is_over {
                    // A page's age is that of its newest change.
                    let time_ms = page.last()?.time_ms;
                    if time_ms >= cutoff_ms {
                        *oldest = OldestPage { seq, time_ms };
                        break;
                    }
                }
                if trimmed.changes >= TRIMMED_MAX {
                    trimmed.more = true;
                    break;
                }
                trimmed.changes += changes;
                trimmed.bytes += bytes;
                batch.delete(ColumnFamily::Changes, key);
            }
            Ok((state, trimmed))
        })?;
        if trimmed.changes == 0 {
            return Ok(trimmed);
        }
        let oldest_seq = state.change_oldest_seq + trimmed.changes;
        let _writer = shard.writer.lock();
        let mut state = shard.state();
        if shard.installs.count() != installs {
            return Err(StorageError::Installing);
        }
        if first_kept_seq(&shard.consumers, keep_for) < oldest_seq {
            // A consumer was opened during the scan.
            return Ok(TrimResult { more: true, ..TrimResult::default() });
        }
        state.change_oldest_seq = oldest_seq;
        state.change_bytes -= trimmed.bytes;
        state.put_changelog_bounds_into(&mut batch, shard.spec.shard);
        shard.engine.write_consuming(batch)?;
        shard.consumers.note_trimmed(trimmed.bytes);
        shard.publish(state);
        Ok(trimmed)
    }
}

/// The first seq that a consumer needs.
fn first_kept_seq(consumers: &Consumers, keep_for: KeepFor) -> u64 {
    if planted!("trim-ignores-consumers") {
        return u64::MAX;
    }
    let mut kept_seq = u64::MAX;
    for row in consumers.table().values() {
        if row.lost.is_none() && (keep_for == KeepFor::AllConsumers || row.when_full == FullPolicy::Refuse) {
            kept_seq = kept_seq.min(row.position.next_seq);
        }
    }
    kept_seq
}
