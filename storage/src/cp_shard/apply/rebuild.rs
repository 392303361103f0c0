//! Rebuilds the expiry index and the page count of a split's child, one step in each `Maintain`.
//!
//! Writes maintain the expiry index for all keys meanwhile: adding a row twice, or removing one that it lacks, is
//! harmless. They count only the pages below the cursor.
//!
//! **Invariant.** The expiry index lists no row that does not expire, and every row below the cursor that does.

use super::{
    ApplyContext,
    bounds::{BOUND_STEP_ROWS_MAX, STEP_BYTES_MAX},
};
use crate::{
    engine::{ColumnFamily, KeyRange},
    entry::Entry,
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;

/// Takes one step, and returns whether more remain.
pub(super) fn step(context: &mut ApplyContext<'_>) -> Result<bool, StorageError> {
    let Some(mut rebuild) = context.state.rebuild.take() else { return Ok(false) };
    let Some(own) = context.state.range().cloned() else { return Ok(false) };
    if let Some(start) = rebuild.unindexed.take() {
        rebuild.unindexed = index_expiries(context, &own.intersection(&PlacementRange { start, end: None }))?;
    } else if let Some(start) = rebuild.uncounted_page.take() {
        let range = KeyRange { start: start.to_vec(), ..keys::pages_range(context.spec.keyspace, &own) };
        rebuild.uncounted_page = count_pages(context, range)?;
    }
    if !rebuild.is_done() {
        context.state.rebuild = Some(rebuild);
    }
    Ok(context.state.is_rebuilding())
}

/// Adds one step of the rows in `range` to the expiry index. Returns the placement key at which to continue, or `None`
/// at the end.
fn index_expiries(context: &mut ApplyContext<'_>, range: &PlacementRange) -> Result<Option<Bytes>, StorageError> {
    let mut cursor = context.overlay.cursor(ColumnFamily::Data, keys::data_range(context.spec.keyspace, range));
    let mut budget = StepBudget::default();
    while let Some((data_key, value)) = cursor.next(&mut context.overlay)? {
        let key = keys::placement_key(&data_key);
        if !budget.admit(&value) {
            return Ok(Some(Bytes::copy_from_slice(&key)));
        }
        context.move_expiry(&key, None, Entry::decode(value)?.expires_ms);
    }
    Ok(None)
}

/// Counts one step of the pages in `range`. Returns the key of the page at which to continue, or `None` at the end.
fn count_pages(context: &mut ApplyContext<'_>, range: KeyRange) -> Result<Option<Bytes>, StorageError> {
    let mut cursor = context.overlay.cursor(ColumnFamily::Locks, range);
    let mut budget = StepBudget::default();
    while let Some((page_key, page)) = cursor.next(&mut context.overlay)? {
        if !budget.admit(&page) {
            return Ok(Some(Bytes::copy_from_slice(&page_key)));
        }
        context.state.pages.pages += 1;
    }
    Ok(None)
}

/// What one step has read so far.
#[derive(Default)]
struct StepBudget {
    rows: usize,
    bytes: u64,
}

impl StepBudget {
    /// Counts a row, unless the step is full.
    fn admit(&mut self, value: &[u8]) -> bool {
        if self.rows == BOUND_STEP_ROWS_MAX || self.bytes >= STEP_BYTES_MAX {
            return false;
        }
        self.rows += 1;
        self.bytes += value.len() as u64;
        true
    }
}
