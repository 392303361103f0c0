//! Applies the barriers of backups and the loads of restores.

use super::{ApplyContext, Author, evaluate::RowChange, history, pages};
use crate::{
    backup::BackupCommand,
    command::{ChangeImages, Outcome, Proposal},
    cp_shard::{Row, ShardState},
    engine::ColumnFamily,
    error::StorageError,
    history::FloorCause,
    keys,
    txn::TxnOutcome,
};
use bytes::Bytes;
use kvorum_api::{Stamp, Version};

pub(super) fn apply(
    context: &mut ApplyContext<'_>,
    proposal: &Proposal,
    command: &BackupCommand,
    images: ChangeImages,
) -> Result<Outcome, StorageError> {
    match command {
        BackupCommand::Barrier => return Ok(barrier(&mut context.state, proposal).into()),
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
            pages::load(context, pages)?;
        }
    }
    // Rows keep their old versions, so they and their pages would appear in moments that were read without them.
    history::discard(&mut context.state, proposal, FloorCause::Load);
    Ok(TxnOutcome::Done.into())
}

fn barrier(state: &mut ShardState, proposal: &Proposal) -> TxnOutcome {
    let last = &mut state.last_version;
    let end_ms = proposal.stamp.max(last.stamp.next()).ms() + 1;
    *last = Version { stamp: Stamp(Stamp::from_ms(end_ms).0 - 1), actor: proposal.actor };
    TxnOutcome::Prepared { stamp: last.stamp, verdict: Ok(Vec::new()) }
}

fn load(context: &mut ApplyContext<'_>, rows: &[Row], images: ChangeImages) -> Result<(), StorageError> {
    for Row { key, entry } in rows {
        keys::write_data_key(&mut context.data_key, context.spec.keyspace, key);
        if context.overlay.get(ColumnFamily::Data, &context.data_key)?.is_none() {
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

/// The outcome of a load with a key that the shard does not own.
fn refuse_foreign<'k>(state: &ShardState, mut keys: impl Iterator<Item = &'k Bytes>) -> Option<Outcome> {
    let settings = state.settings.as_ref()?;
    keys.any(|key| !settings.range.contains(key)).then_some(Outcome::OutOfRange { epoch: settings.epoch })
}
