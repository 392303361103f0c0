//! A decoded Raft log entry, ready to be applied.

use crate::{
    backup::BackupCommand,
    command::{Command, Operation, Proposal},
    entry::Entry,
    journal::BatchNumber,
    run::Run,
    txn::TxnCommand,
};
use bytes::Bytes;
use kvorum_api::{LogPosition, limits::BATCH_OPERATIONS_MAX};

/// A client waits for the syncs of an ingestion, so its smaller batches go through the write buffer.
const BATCH_RUN_BYTES_MIN: usize = 512 << 10;

#[derive(Clone, Debug)]
pub struct LoggedEntry {
    pub position: LogPosition,
    /// The journal batch that holds the entry on this node.
    pub batch: BatchNumber,
    pub payload: LogPayload,
}

impl LoggedEntry {
    /// Whether the entry may write a row. Barriers, holds and the passing of time do not count.
    #[must_use]
    pub fn may_write(&self) -> bool {
        let LogPayload::Commands(proposal) = &self.payload else { return false };
        proposal.commands.iter().any(|command| match command {
            Command::Txn(command) => !matches!(**command, TxnCommand::Forget { .. }),
            Command::Backup(command) => command.is_load(),
            Command::Write(_) | Command::Split(_) | Command::Evict(_) => true,
            Command::Maintain { .. } | Command::Configure(_) | Command::History(_) | Command::Consumer(_) => false,
        })
    }

    /// The run of the entry's only command, if that is a bulk load or a large batch.
    #[inline]
    #[must_use]
    pub fn run(&self) -> Option<Run<'_>> {
        let LogPayload::Commands(proposal) = &self.payload else { return None };
        match &proposal.commands[..] {
            [Command::Write(write)] if write.operations.len() > 1 => run_of_batch(&write.operations),
            [Command::Backup(command)] => run_of_load(command),
            _ => None,
        }
    }

    /// Whether the entry may make visible this shard's part of a transaction that also uses other shards.
    #[must_use]
    pub fn has_cross_shard_commit(&self) -> bool {
        let LogPayload::Commands(proposal) = &self.payload else { return false };
        proposal.commands.iter().any(|command| match command {
            Command::Txn(command) => match &**command {
                TxnCommand::Commit(commit) => !commit.participants.is_empty(),
                other => matches!(other, TxnCommand::Resolve { commit: Some(_), .. }),
            },
            _ => false,
        })
    }
}

fn run_of_batch(operations: &[Operation]) -> Option<Run<'_>> {
    let value_bytes = |operation: &Operation| match operation {
        Operation::Put { value, .. } => value.len(),
        _ => 0,
    };
    let run = Run::of(operations.iter().map(|operation| (operation.key(), value_bytes(operation))))?;
    if run.bytes >= BATCH_RUN_BYTES_MIN || operations.len() > BATCH_OPERATIONS_MAX { Some(run) } else { None }
}

fn run_of_load(command: &BackupCommand) -> Option<Run<'_>> {
    match command {
        BackupCommand::Load { rows } => Run::of(rows.iter().map(|row| (&row.key, row.entry.encoded_bytes()))),
        BackupCommand::Copy { batch } => {
            Run::of(batch.rows.iter().map(|row| (&row.key, row.entry.as_ref().map_or(0, Entry::encoded_bytes))))
        }
        BackupCommand::Barrier | BackupCommand::LoadPages { .. } | BackupCommand::Fence { .. } => None,
    }
}

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub enum LogPayload {
    /// A no-op that only advances the position (a new leader's first entry).
    Blank,
    /// A membership change, encoded by the consensus crate and stored with the position.
    Membership(Bytes),
    Commands(Proposal),
}
