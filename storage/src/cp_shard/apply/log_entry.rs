//! A decoded Raft log entry, ready to be applied.

use crate::{
    backup::{BackupCommand, Run},
    command::{Command, Proposal},
    journal::BatchNumber,
    txn::TxnCommand,
};
use bytes::Bytes;
use kvorum_api::LogPosition;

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

    /// The run of a bulk load, if that is the entry's only command.
    #[inline]
    #[must_use]
    pub fn run(&self) -> Option<&Run> {
        let LogPayload::Commands(proposal) = &self.payload else { return None };
        match &proposal.commands[..] {
            [Command::Backup(command)] if let BackupCommand::Ingest { run } = &**command => Some(run),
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

/// The payload of a log entry.
#[derive(Clone, Debug)]
pub enum LogPayload {
    /// A no-op that only advances the position (a new leader's first entry).
    Blank,
    /// A membership change, encoded by the consensus crate and stored with the position.
    Membership(Bytes),
    Commands(Proposal),
}
