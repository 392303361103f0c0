//! Applies consumer commands to the consumer table, and hands the table to the children of a split.
//!
//! **Invariant.** A command depends on the table, the settings and the next seq, and never on which changes this
//! replica still has.

use super::ApplyContext;
use crate::{
    codec::consumer::encode_table,
    command::{ChangeImages, Outcome},
    consumer::{ConsumerAction, ConsumerCommand, ConsumerPosition, ConsumerRow, ConsumerTable, OLDEST_SEQ, StartAt},
    cp_shard::ShardState,
    engine::ColumnFamily,
    keys::{self, MetaKind},
    txn::TxnOutcome,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ShardId};
use std::sync::Arc;

/// Applies one command to the batch of `context`.
pub(super) fn apply(context: &mut ApplyContext<'_>, command: &ConsumerCommand) -> Outcome {
    let table = &mut context.consumers.get_or_insert_default().table;
    let before = table.get(&command.id);
    let mut row = before.cloned();
    let outcome = change_row(&mut row, command, &context.state);
    if row.as_ref() == before {
        return outcome;
    }
    let table = Arc::make_mut(table);
    match row {
        Some(row) => table.insert(command.id, row),
        None => table.remove(&command.id),
    };
    let key = keys::meta_key(MetaKind::Consumers, context.spec.shard);
    if table.is_empty() {
        context.overlay.delete(ColumnFamily::Meta, key);
    } else {
        context.overlay.put(ColumnFamily::Meta, key, encode_table(table));
    }
    outcome
}

fn change_row(slot: &mut Option<ConsumerRow>, command: &ConsumerCommand, state: &ShardState) -> Outcome {
    let run = command.run;
    let is_newer = slot.as_ref().is_none_or(|row| row.run < run);
    match (&command.action, slot.as_mut().filter(|row| row.run == run)) {
        (ConsumerAction::Open { start, when_full }, _) if is_newer => {
            if let Some(sealed) = &state.sealed {
                *slot = None;
                return Outcome::OutOfRange { epoch: sealed.epoch() };
            }
            if state.settings.as_ref().is_none_or(|settings| settings.images == ChangeImages::Keys) {
                return TxnOutcome::KeepsOnlyKeys.into();
            }
            *slot = Some(ConsumerRow {
                run,
                when_full: *when_full,
                position: first_position(*start, state),
                waits_for_parent: false,
                lost: None,
            });
        }
        (ConsumerAction::Open { .. }, _) | (_, None) => {}
        (ConsumerAction::SetStart(seq), Some(row)) => {
            if row.position.next_seq == OLDEST_SEQ {
                row.position.next_seq = *seq;
            }
        }
        (ConsumerAction::Ack(position), Some(row)) => acknowledge(row, position, state),
        (ConsumerAction::MarkLost(cause), Some(row)) => row.lost = row.lost.or(Some(*cause)),
        (ConsumerAction::Release, Some(row)) => row.waits_for_parent = false,
        (ConsumerAction::SetPolicy(policy), Some(row)) => row.when_full = *policy,
        (ConsumerAction::Close, Some(_)) => *slot = None,
    }
    TxnOutcome::Done.into()
}

fn first_position(start: StartAt, state: &ShardState) -> ConsumerPosition {
    match start {
        StartAt::Now => ConsumerPosition { next_seq: state.change_next_seq, scan: None },
        StartAt::Begin => ConsumerPosition { next_seq: OLDEST_SEQ, scan: None },
        StartAt::Initial => ConsumerPosition { next_seq: state.change_next_seq, scan: Some(Bytes::new()) },
    }
}

fn acknowledge(row: &mut ConsumerRow, position: &ConsumerPosition, state: &ShardState) {
    if row.lost.is_some() || row.waits_for_parent || position.next_seq > state.change_next_seq {
        return;
    }
    if state.sealed.is_some() {
        row.position.next_seq = row.position.next_seq.max(position.next_seq);
    } else {
        row.position.advance(position);
    }
}

/// Writes the consumer table of the child with `range`. The row is not hashed, because the hashes of parent and child
/// already cover its content.
pub(super) fn inherit(context: &mut ApplyContext<'_>, child: ShardId, range: &PlacementRange) {
    let Some(parent) = &context.consumers else { return };
    let mut table = ConsumerTable::clone(&parent.table);
    for row in table.values_mut() {
        row.waits_for_parent = true;
        row.position.next_seq = context.state.change_next_seq;
        row.position.scan.take_if(|key| range.end.as_ref().is_some_and(|end| *key >= *end));
    }
    if !table.is_empty() {
        let key = keys::meta_key(MetaKind::Consumers, child);
        context.overlay.unhashed().put(ColumnFamily::Meta, key, encode_table(&table));
    }
}
