//! Keeps a shard within its bound: counts its rows, and evicts those that its leader chose or that expire soonest.
//!
//! ```text
//!   Evict ─▶ the rows that are unchanged and evictable
//!   a write that adds bytes ─▶ find_room ─▶ enough:  the write, then evict
//!                                           too few: refused, and no row changes
//!   Maintain ─▶ counts the rows from before the bound, then shrinks the shard to it, unless it evicts by use
//! ```
//!
//! **Invariant.** A row is not evicted while a transaction holds it, nor by a command that names it. The rows that an
//! entry evicts for writes are bounded by the bytes that it adds, and those that it passes over by its commands.

use super::{ApplyContext, history};
use crate::{
    bounds::{EvictionRule, ExpirySpan, ROW_OVERHEAD_BYTES, Usage, row_bytes},
    command::{ChangeImages, Command, Operation, Outcome, Proposal, Settings},
    cp_shard::{LogPayload, LoggedEntry, Row},
    engine::{ColumnFamily, KeyRange},
    entry::Entry,
    error::StorageError,
    eviction::Victim,
    keys,
    txn::{Footprint, Hold, Key, Step, Table},
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use std::collections::BTreeSet;

/// The most rows that one command counts, or evicts to shrink the shard.
pub const BOUND_STEP_ROWS_MAX: usize = 4_096;

/// A step of counting or shrinking also ends with the row that brings it to this size.
pub(super) const STEP_BYTES_MAX: u64 = 4 << 20;

/// The rows that the evictions of one log entry may pass over.
pub(in crate::cp_shard) const SKIPPED_PER_ENTRY_MAX: usize = 4_096;

/// The rows that one write may pass over, even if earlier writes of its entry have used up the entry's limit.
const SKIPPED_PER_WRITE_MIN: usize = 256;

/// An eviction frees this fraction of the bound more than it must, because each one makes the engine write its buffer.
const SLACK_DIVISOR: u64 = 64;
const SLACK_BYTES_MAX: u64 = 256 << 10;

/// A collection that loses elements can grow when it is converted from pages to JSON. Growth up to this size needs no
/// room, because a full shard could otherwise refuse the removals that drain it.
const CONVERSION_BYTES_MAX: i64 = 256 << 10;

/// The bytes that the change of a stored row needs room for; negative if it frees some.
pub(super) fn growth(key: &[u8], stored: Option<&Entry>, after: Option<&Entry>) -> i64 {
    let growth = row_bytes(key, after).wrapping_sub(row_bytes(key, stored)).cast_signed();
    let count = |entry: Option<&Entry>| entry?.collection.as_ref().map(|descriptor| descriptor.count);
    match (count(stored), count(after)) {
        (Some(before), Some(after)) if after < before && growth <= CONVERSION_BYTES_MAX => growth.min(0),
        _ => growth,
    }
}

/// Whether a change only delivers, acknowledges or removes entries of a stream, or edits its groups.
pub(super) fn consumes_stream(stored: Option<&Entry>, after: Option<&Entry>) -> bool {
    match (stored.and_then(|it| it.collection.as_ref()), after.and_then(|it| it.collection.as_ref())) {
        (Some(stored), Some(after)) => after.only_consumes(stored),
        _ => false,
    }
}

/// Whether changes that only consume a stream fit in a margin above the bound. The margin exists because a consumer
/// group must add pending entries before it can drain a full shard.
pub(super) fn fits_stream_margin(context: &ApplyContext<'_>, growth: u64) -> bool {
    const MARGIN_DIVISOR: u64 = 16;
    const MARGIN_BYTES_MIN: u64 = 256 << 10;
    let bytes_max = context.state.bound_settings().bytes_max;
    let used = context.state.usage.as_ref().map_or(0, |usage| usage.bytes);
    let after = used.saturating_add(growth).saturating_add(context.txns.read().reserved_bytes);
    after.saturating_sub(bytes_max) <= (bytes_max / MARGIN_DIVISOR).max(MARGIN_BYTES_MIN)
}

/// An upper bound of the bytes that these entries need room for.
pub(in crate::cp_shard) fn growth_max(entries: &[LoggedEntry]) -> u64 {
    let mut total = 0;
    for entry in entries {
        if let LogPayload::Commands(proposal) = &entry.payload {
            total += commands_growth_max(&proposal.commands);
        }
    }
    total
}

/// An upper bound of the bytes that these commands need room for.
#[must_use]
pub fn commands_growth_max(commands: &[Command]) -> u64 {
    const NUMBER_BYTES_MAX: usize = 20;
    let operation_bytes = |operation: &Operation| match operation {
        Operation::Put { key, value, .. } | Operation::Edit { key, changes: value, .. } => key.len() + value.len(),
        Operation::Delete { key, .. } | Operation::Increment { key, .. } | Operation::Touch { key, .. } => {
            key.len() + NUMBER_BYTES_MAX
        }
    };
    let step_bytes = |step: &Step| match step {
        Step::Write(_, operation) => operation_bytes(operation),
        Step::PutCollection(put) => put.bytes(),
        Step::SpliceCollection(splice) => splice.expanded_bytes(),
        Step::Ensure(Key(_, key)) => key.len(),
        _ => 0,
    };
    let with_overhead = |bytes: usize| bytes as u64 + ROW_OVERHEAD_BYTES;
    let mut total = 0;
    for command in commands {
        total += match command {
            Command::Write(write) => write.operations.iter().map(operation_bytes).map(with_overhead).sum(),
            other => other.steps().map(step_bytes).map(with_overhead).sum::<u64>(),
        };
    }
    total
}

/// The rows to [`evict`] for a command that adds `growth` bytes, or `None` if too few can be. A shard that is already
/// over its bound frees only what the command adds. The allowance of a split's child evicts too, but refuses nothing.
pub(super) fn find_room(
    context: &mut ApplyContext<'_>,
    growth: i64,
    own: impl FnOnce() -> Footprint,
) -> Result<Option<Vec<Row>>, StorageError> {
    let Some(usage) = &context.state.usage else { return Ok(Some(Vec::new())) };
    let bytes_max = context.state.bound_settings().bytes_max;
    let growth = u64::try_from(growth).unwrap_or(0);
    let added = growth.saturating_add(context.txns.read().reserved_bytes);
    let excess = usage.bytes.saturating_add(added).saturating_sub(bytes_max);
    let needed = if usage.is_counting() { 0 } else { excess.min(growth) };
    let wanted = usage.beyond_allowance(added).clamp(needed, growth);
    if wanted == 0 {
        return Ok(Some(Vec::new()));
    }
    if growth > bytes_max {
        return Ok(None);
    }
    let slack = (bytes_max / SLACK_DIVISOR).min(SLACK_BYTES_MAX);
    context.skips_left = context.skips_left.max(SKIPPED_PER_WRITE_MIN);
    let own = own();
    let mut selection = select(context, wanted, slack, usize::MAX, &own)?;
    if selection.bytes < needed && context.state.bound_settings().eviction == EvictionRule::AllKeysLru {
        select_without_expiry(context, needed.saturating_add(slack), &own, &mut selection)?;
    }
    if selection.bytes >= needed {
        return Ok(Some(selection.rows));
    }
    keep_candidates(context, &selection.rows);
    Ok(None)
}

/// Removes rows as an expiry does, but at a new stamp and without raising the logged time.
pub(super) fn evict(context: &mut ApplyContext<'_>, proposal: &Proposal, rows: Vec<Row>, images: ChangeImages) {
    if rows.is_empty() {
        return;
    }
    let stamp = history::next_stamp(&mut context.state, proposal);
    for Row { key, entry } in rows {
        if context.state.history.is_some() {
            context.undo.record(&mut context.overlay, &key, stamp, Some(&entry));
        }
        let mut evicted = None;
        if !entry.is_expired_at(context.state.logged_time_ms) {
            usage_mut(context).evicted_rows += 1;
            evicted = Some(stamp);
        }
        context.remove_expired(key, entry, evicted, images);
    }
}

/// Starts or stops counting, after a `Configure`.
pub(super) fn configure(context: &mut ApplyContext<'_>, previous_policy: EvictionRule) -> Result<(), StorageError> {
    let state = &mut context.state;
    let bounds = state.bound_settings();
    if bounds.bytes_max == 0 {
        state.usage = None;
    } else if let Some(usage) = &mut state.usage {
        if bounds.eviction != previous_policy {
            usage.change_policy(bounds.eviction);
            count(context)?;
        }
        usage_mut(context).review_allowance(bounds);
    } else {
        state.usage = Some(Box::new(Usage::starting_at(state.last_version.stamp, state.logged_time_ms)));
        count(context)?;
    }
    Ok(())
}

/// Takes one step of counting or shrinking, and returns whether another should follow at once.
pub(super) fn maintain(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    images: ChangeImages,
) -> Result<bool, StorageError> {
    let bounds = context.state.bound_settings();
    let is_by_use = context.state.settings.as_ref().is_some_and(Settings::evicts_by_use);
    let Some(usage) = &context.state.usage else { return Ok(false) };
    if usage.is_counting() {
        count(context)?;
        usage_mut(context).review_allowance(bounds);
    } else {
        let rows = if is_by_use { Vec::new() } else { select_excess(context)? };
        if rows.is_empty() {
            return Ok(false);
        }
        evict(context, proposal, rows, images);
    }
    Ok(usage_mut(context).has_work(bounds))
}

/// Applies an `Evict`. Each victim is checked again, because the leader chose it from an earlier state, and perhaps
/// under other settings.
pub(super) fn evict_chosen(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    victims: &[Victim],
    images: ChangeImages,
) -> Result<Outcome, StorageError> {
    if context.state.usage.as_ref().is_none_or(|usage| usage.is_counting()) {
        return Ok(Outcome::Maintained { removed: 0, more: false });
    }
    let nothing = Footprint::of_steps(&[], Hold::Nothing);
    let mut rows = if victims.is_empty() { select_excess(context)? } else { Vec::new() };
    let mut seen = BTreeSet::new();
    for Victim { key, version } in victims {
        if let Some(entry) = evictable_entry(context, key)?
            && entry.version == *version
            && !is_held(context, key, &nothing)
            && seen.insert(key)
        {
            rows.push(Row { key: key.clone(), entry });
        }
    }
    let removed = rows.len() as u32;
    evict(context, proposal, rows, images);
    Ok(Outcome::Maintained { removed, more: false })
}

/// The rows of one step of shrinking by expiry.
fn select_excess(context: &mut ApplyContext<'_>) -> Result<Vec<Row>, StorageError> {
    let bytes_max = context.state.bound_settings().bytes_max;
    let wanted = usage_mut(context).bytes.saturating_sub(bytes_max).min(STEP_BYTES_MAX);
    if wanted == 0 {
        return Ok(Vec::new());
    }
    let nothing = Footprint::of_steps(&[], Hold::Nothing);
    Ok(select(context, wanted, 0, BOUND_STEP_ROWS_MAX, &nothing)?.rows)
}

/// Counts one step of the rows that were stored before the bound was set. The count never passes a running rebuild of
/// the expiry index, because eviction needs that index.
fn count(context: &mut ApplyContext<'_>) -> Result<(), StorageError> {
    let Some(start) = usage_mut(context).uncounted.take() else { return Ok(()) };
    let Some(own) = context.state.range() else { return Ok(()) };
    let end = context.state.unindexed().cloned();
    let range = keys::data_range(context.spec.keyspace, &own.intersection(&PlacementRange { start, end: end.clone() }));
    usage_mut(context).uncounted = end;
    let mut cursor = context.overlay.cursor(ColumnFamily::Data, range);
    let policy = context.state.bound_settings().eviction;
    let mut rows = 0;
    let mut bytes = 0;
    while let Some((data_key, value)) = cursor.next(&mut context.overlay)? {
        let key = keys::placement_key(&data_key);
        if rows == BOUND_STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
            usage_mut(context).uncounted = Some(Bytes::copy_from_slice(&key));
            break;
        }
        rows += 1;
        bytes += value.len() as u64;
        usage_mut(context).add_row(policy, &key, &Entry::decode(value)?);
    }
    Ok(())
}

/// Rows that may be evicted, and are no longer among the candidates.
#[derive(Default)]
struct Selection {
    rows: Vec<Row>,
    bytes: u64,
}

/// Takes the rows that expire soonest from the candidates, until they have `needed` bytes. Takes `slack` bytes more if
/// that does not require passing over many rows.
fn select(
    context: &mut ApplyContext<'_>,
    needed: u64,
    slack: u64,
    rows_max: usize,
    own: &Footprint,
) -> Result<Selection, StorageError> {
    let shard = context.spec.shard;
    let mut selection = Selection::default();
    let mut held = Vec::new();
    'spans: while let Some(span) = usage_mut(context).candidates.take_first() {
        let start = keys::expiry_key(shard, span.from_ms, &span.from_key).to_vec();
        let range = KeyRange { start, ..keys::expiry_range(shard, span.from_ms, span.until_ms) };
        let mut cursor = context.overlay.cursor(ColumnFamily::Meta, range);
        while let Some((index_key, _)) = cursor.next(&mut context.overlay)? {
            let (from_ms, key) = keys::parse_expiry_key(&index_key);
            // The slack is sought only while more than half of the entry's skips remain, so that the entry's later
            // writes can still find room.
            let wanted =
                if context.skips_left > SKIPPED_PER_ENTRY_MAX / 2 { needed.saturating_add(slack) } else { needed };
            if selection.bytes >= wanted || selection.rows.len() == rows_max || context.skips_left == 0 {
                let rest = ExpirySpan { from_ms, from_key: Bytes::copy_from_slice(&key), until_ms: span.until_ms };
                usage_mut(context).candidates.put_back(rest);
                break 'spans;
            }
            match evictable_entry(context, &key)? {
                Some(entry) if !is_held(context, &key, own) => {
                    selection.bytes = selection.bytes.saturating_add(row_bytes(&key, Some(&entry)));
                    selection.rows.push(Row { key, entry });
                    continue;
                }
                // A held row goes back to the candidates, which need only its expiry. Its value is dropped, because it
                // may be large.
                Some(entry) => held.push(Row { key, entry: Entry { value: None, ..entry } }),
                None => {}
            }
            context.skips_left -= 1;
        }
    }
    keep_candidates(context, &held);
    Ok(selection)
}

/// Adds rows that the expiry index does not list, until the selection has `wanted` bytes. It goes round the shard from
/// the command's first key, so that evictions do not all pass the same tombstones.
fn select_without_expiry(
    context: &mut ApplyContext<'_>,
    wanted: u64,
    own: &Footprint,
    selection: &mut Selection,
) -> Result<(), StorageError> {
    let Some(owned) = context.state.range().cloned() else { return Ok(()) };
    let first = own.keys.first().map_or_else(Bytes::new, |(key, _)| key.1.clone());
    let above = PlacementRange { start: first.clone(), end: None };
    let below = PlacementRange { start: Bytes::new(), end: Some(first) };
    for part in [above, below] {
        let range = keys::data_range(context.spec.keyspace, &owned.intersection(&part));
        let mut cursor = context.overlay.cursor(ColumnFamily::Data, range);
        while let Some((data_key, value)) = cursor.next(&mut context.overlay)? {
            if selection.bytes >= wanted || context.skips_left == 0 {
                return Ok(());
            }
            let key = keys::placement_key(&data_key);
            let entry = Entry::decode(value)?;
            if entry.expires_ms.is_none()
                && usage_mut(context).is_evictable(EvictionRule::AllKeysLru, &entry)
                && !is_held(context, &key, own)
            {
                selection.bytes = selection.bytes.saturating_add(row_bytes(&key, Some(&entry)));
                selection.rows.push(Row { key, entry });
            } else {
                context.skips_left -= 1;
            }
        }
    }
    Ok(())
}

/// The stored entry of a key, if the shard owns it and its policy may evict it.
fn evictable_entry(context: &mut ApplyContext<'_>, key: &Bytes) -> Result<Option<Entry>, StorageError> {
    let policy = context.state.bound_settings().eviction;
    let is_own = context.state.range().is_some_and(|range| range.contains(key));
    let stored = if is_own { context.stored(key)? } else { None };
    Ok(stored.filter(|entry| usage_mut(context).is_evictable(policy, entry)))
}

/// Whether the current command names the key, or a transaction has locked or reserved it.
fn is_held(context: &ApplyContext<'_>, key: &Bytes, own: &Footprint) -> bool {
    let removal = Footprint::new(Hold::Nothing, vec![(Key(Table::Data, key.clone()), true)], Vec::new());
    own.conflicts_with(&removal)
        || context.txns.has_locks() && context.txns.read().blocks(&removal, None, context.state.logged_time_ms)
}

fn keep_candidates(context: &mut ApplyContext<'_>, rows: &[Row]) {
    let policy = context.state.bound_settings().eviction;
    for row in rows {
        usage_mut(context).add_candidate(policy, &row.key, &row.entry);
    }
}

fn usage_mut<'a>(context: &'a mut ApplyContext<'_>) -> &'a mut Usage {
    context.state.usage.as_mut().expect("only a shard with a bound counts and evicts")
}
