//! Finds the writes of recent transactions in a shard's changelog, for unsafe recovery.

use super::ShardState;
use crate::{
    changelog::{Change, page::PageReader},
    engine::{ColumnFamily, Direction, KeyRange, View},
    error::StorageError,
    keys,
};
use kvorum_api::ShardId;
use std::ops::{ControlFlow, RangeInclusive};

/// Implements [`CpShard::visit_changes_backwards`](super::CpShard::visit_changes_backwards). The view must not be older
/// than `state`.
pub(super) fn visit_changes_backwards(
    view: &dyn View,
    shard: ShardId,
    state: &ShardState,
    times_ms: RangeInclusive<u64>,
    mut visit: impl FnMut(Change) -> ControlFlow<()>,
) -> Result<u64, StorageError> {
    let from = |seq| keys::changes_from(shard, seq);
    // Logged time never decreases, so a binary search skips what is newer.
    let mut low = state.change_oldest_seq;
    let mut high = state.change_next_seq;
    while low < high {
        let middle = low.midpoint(high);
        let is_newer = match view.cursor(ColumnFamily::Changes, from(middle), Direction::Forward).next()? {
            Some((key, row)) => PageReader::open(keys::change_seq(&key), row)?.last()?.time_ms > *times_ms.end(),
            None => true,
        };
        if is_newer {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    let range = KeyRange { end: Some(from(high).start), ..from(state.change_oldest_seq) };
    let mut cursor = view.cursor(ColumnFamily::Changes, range, Direction::Reverse);
    let mut complete_from_ms = state.logged_time_ms.min(*times_ms.end()).saturating_add(1);
    while let Some((key, row)) = cursor.next()? {
        let mut page = PageReader::open(keys::change_seq(&key), row)?;
        // The changes of a page are of one log entry, and so of one time.
        while let Some((seq, bytes)) = page.next()? {
            let change = Change::decode(seq, bytes)?;
            complete_from_ms = change.time_ms + 1;
            if change.time_ms < *times_ms.start() || visit(change).is_break() {
                return Ok(complete_from_ms);
            }
        }
    }
    Ok(if state.change_oldest_seq <= 1 { 0 } else { complete_from_ms })
}
