//! Applies the barriers of backups, the loads of restores, and the copies and fences of conversions.

use super::{ApplyContext, Author, evaluate::RowChange, history, pages};
use crate::{
    backup::{BackupCommand, CopiedRow, CopyBatch},
    command::{ChangeImages, Outcome, Proposal, RequestId},
    cp_shard::{Row, ShardState},
    engine::ColumnFamily,
    entry::Entry,
    error::StorageError,
    fence::Fence,
    history::{CLOCK_ERROR_MS_MIN, FloorCause},
    keys, planted,
    txn::TxnOutcome,
};
use bytes::Bytes;
use kvorum_api::{Stamp, Version};

/// The base of the client ids of copiers. Combined with the id of a source shard, it gives the client under which the
/// deduplication table orders that shard's batches.
const COPIER_CLIENTS: u128 = u128::MAX << 64;

pub(super) fn apply(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    command: &BackupCommand,
    images: ChangeImages,
) -> Result<Outcome, StorageError> {
    let fence = context.state.fence();
    let mut outcome = TxnOutcome::Done;
    match command {
        BackupCommand::Fence { fence, floor } => {
            raise_fence(&mut context.state, proposal, *fence, *floor);
            return Ok(outcome.into());
        }
        BackupCommand::Copy { batch } => {
            let keys = batch.rows.iter().map(|row| &row.key).chain(batch.pages.iter().map(|page| &page.key));
            if let Some(refused) = refuse_foreign(&context.state, keys) {
                return Ok(refused);
            }
            if batch.epoch < fence.epoch() || is_overtaken(context, batch)? {
                return Ok(TxnOutcome::Aborted.into());
            }
            outcome = TxnOutcome::Copied { missing: copy(context, proposal, &batch.rows, images)? };
            pages::load(context, &batch.pages, |page| page.bytes.is_empty())?;
        }
        BackupCommand::Barrier if fence.is_closed() => return Ok(Outcome::Fenced(fence)),
        BackupCommand::Barrier => return Ok(barrier(&mut context.state, proposal).into()),
        BackupCommand::Load { .. } | BackupCommand::LoadPages { .. } if !fence.is_open() => {
            return Ok(Outcome::Fenced(fence));
        }
        BackupCommand::Load { rows } => {
            if let Some(refused) = refuse_foreign(&context.state, rows.iter().map(|row| &row.key)) {
                return Ok(refused);
            }
            load(context, rows, images)?;
        }
        BackupCommand::LoadPages { pages } => {
            if let Some(refused) = refuse_foreign(&context.state, pages.iter().map(|page| &page.key)) {
                return Ok(refused);
            }
            pages::load(context, pages, |_| false)?;
        }
    }
    // The history is discarded, because loaded rows keep their old versions. They and their pages would otherwise
    // appear in past moments that were already read without them.
    history::discard(&mut context.state, proposal, FloorCause::Load);
    Ok(outcome.into())
}

fn barrier(state: &mut ShardState, proposal: &Proposal) -> TxnOutcome {
    let last = &mut state.last_version;
    let end_ms = proposal.stamp.max(last.stamp.next()).ms() + 1;
    *last = Version { stamp: Stamp(Stamp::from_ms(end_ms).0 - 1), actor: proposal.actor };
    TxnOutcome::Prepared { stamp: last.stamp, verdict: Ok(Vec::new()) }
}

fn load(context: &mut ApplyContext<'_>, rows: &[Row], images: ChangeImages) -> Result<(), StorageError> {
    for (at, Row { key, entry }) in rows.iter().enumerate() {
        let following = rows[at + 1..].iter().map(|row| &row.key);
        if stored_row(context, key, following)?.is_none() {
            let key = key.clone();
            let after = Some(entry.clone());
            let version = entry.version;
            context.state.last_version = context.state.last_version.max(version);
            let row = RowChange { key, stored: None, was_expired: false, after, version, pages: None };
            context.change_row(row, Author::default(), images, true);
        }
    }
    Ok(())
}

/// The current row of `key`. It shares a multi-get with the `following` keys.
fn stored_row<'k>(
    context: &mut ApplyContext<'_>,
    key: &Bytes,
    following: impl Iterator<Item = &'k Bytes>,
) -> Result<Option<Bytes>, StorageError> {
    if context.is_ingesting {
        return Ok(None);
    }
    keys::write_data_key(&mut context.data_key, context.spec.keyspace, key);
    if context.overlay.is_pending(ColumnFamily::Data, &context.data_key) {
        return context.overlay.get(ColumnFamily::Data, &context.data_key);
    }
    context.read_ahead.get(key, following, context.state.range())
}

/// Raises the shard's fence, and its last version to `floor`. The logged time follows `floor`, so that a row which has
/// expired in the source does not come back. The logged time goes only slightly beyond the proposal's time, because a
/// floor from a wrong clock would expire live rows and refuse every request id.
fn raise_fence(state: &mut ShardState, proposal: &Proposal, fence: Fence, floor: Stamp) {
    if let Some(settings) = &mut state.settings {
        settings.fence = settings.fence.max(fence);
    }
    if floor > state.last_version.stamp {
        state.last_version = Version { stamp: floor, actor: proposal.actor };
    }
    state.raise_time(floor.ms().min(proposal.time_ms.saturating_add(CLOCK_ERROR_MS_MIN)));
}

/// Whether a later batch of the same source shard was applied first. A deleted row leaves no version to compare with,
/// so the last sequence is kept as the ack watermark of the source's client. No outcome is stored, because applying the
/// last batch again changes nothing.
fn is_overtaken(context: &mut ApplyContext<'_>, batch: &CopyBatch) -> Result<bool, StorageError> {
    let request = RequestId {
        client: COPIER_CLIENTS | u128::from(batch.source.0),
        sequence: batch.sequence,
        first_sent: Stamp(batch.sequence),
        lowest_unanswered: batch.sequence,
    };
    let refusal = context.dedup.admit(&mut context.overlay, &context.state, &request)?;
    Ok(refusal.is_some() && !planted!("late-copy-applied"))
}

/// Replaces and deletes rows. Returns the keys that it has skipped for lack of their root.
fn copy(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    rows: &[CopiedRow],
    images: ChangeImages,
) -> Result<Vec<Bytes>, StorageError> {
    let mut missing = Vec::new();
    for (at, CopiedRow { key, entry, needs_root }) in rows.iter().enumerate() {
        let following = rows[at + 1..].iter().map(|row| &row.key);
        let stored = stored_row(context, key, following)?.map(Entry::decode).transpose()?;
        let after = entry.clone().filter(|entry| entry.value.is_some());
        let needed = after.as_ref().and_then(Entry::generation).filter(|_| *needs_root);
        if needed.is_some() && needed != stored.as_ref().and_then(Entry::generation) {
            missing.push(key.clone());
        } else if stored != after {
            let version = match &after {
                Some(entry) => entry.version,
                None => Version { stamp: history::next_stamp(&mut context.state, proposal), actor: proposal.actor },
            };
            context.state.last_version = context.state.last_version.max(version);
            let row = RowChange { key: key.clone(), stored, was_expired: false, after, version, pages: None };
            context.change_row(row, Author::default(), images, true);
        }
    }
    Ok(missing)
}

/// The outcome of a load with a key that the shard does not own.
fn refuse_foreign<'k>(state: &ShardState, mut keys: impl Iterator<Item = &'k Bytes>) -> Option<Outcome> {
    let settings = state.settings.as_ref()?;
    keys.any(|key| !settings.range.contains(key)).then_some(Outcome::OutOfRange { epoch: settings.epoch })
}
