//! The consumer table of a CP shard: how far each durable consumer has acknowledged the changelog.
//!
//! ```text
//!   Open ─▶ row ─▶ Ack … ─▶ Close              Seal ─▶ each child: the row, waiting ─▶ Release ─▶ Ack …
//!            └───▶ MarkLost                         └▶ the parent: Ack … to its last change ─▶ Close
//! ```
//!
//! `docs/internals/consumers.md` has the rules.
//!
//! **Invariant.** The table is replicated state, and no command reads the changelog, which differs between replicas.
//! Every replica keeps the changes from the lowest position of the rows that are not lost. Only a full disk
//! drops some, and only of rows with the policy `Lose`.

use crate::{backup::BackupCommand, changelog::Change, command::Command, cp_shard::Row, txn::Step};
use bytes::Bytes;
use kvorum_api::Sharding;
use std::collections::BTreeMap;

/// As [`ConsumerPosition::next_seq`]: a run from `Begin` whose first change is not logged yet. No change has this seq.
pub const OLDEST_SEQ: u64 = 0;

/// The rows of a shard, by consumer id.
pub type ConsumerTable = BTreeMap<u64, ConsumerRow>;

/// What a consumer has yet to get from a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerPosition {
    /// The first change that it lacks, or [`OLDEST_SEQ`].
    pub next_seq: u64,
    /// The first placement key that its scan has not covered; `None` if it has no scan, or has finished it.
    pub scan: Option<Bytes>,
}

impl ConsumerPosition {
    /// Moves forward to `other`. Neither the seq nor the scan ever moves back.
    pub fn advance(&mut self, other: &ConsumerPosition) {
        self.next_seq = self.next_seq.max(other.next_seq);
        if self.scan.is_some() && (other.scan.is_none() || other.scan > self.scan) {
            self.scan.clone_from(&other.scan);
        }
    }
}

/// Where a run starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// With the first change after the `Open`.
    Now,
    /// With the oldest change that the leader still keeps, which it logs as `SetStart`.
    Begin,
    /// As `Now`, and with a scan of the rows.
    Initial,
}

/// What happens when a consumer's backlog is over the changelog's byte limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FullPolicy {
    /// The leader marks the consumer lost.
    Lose,
    /// The leader refuses writes.
    Refuse,
}

/// Why a consumer cannot get every change of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossCause {
    #[error("its backlog grew beyond storage.change_bytes_max")]
    BacklogFull,
    #[error("the shard's leader lacks changes that it needs: they were trimmed, have no values, or met a full disk")]
    ChangesMissing,
    #[error("it was lost in the shard that this one was split from")]
    ParentLost,
}

/// A consumer's state in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRow {
    pub run: u64,
    pub when_full: FullPolicy,
    /// What is acknowledged. The scan of a sealed shard stays where it was at the seal: its children continue it.
    pub position: ConsumerPosition,
    /// Set from a split until `Release`. The shard must deliver nothing meanwhile.
    pub waits_for_parent: bool,
    /// Once it is set, the row keeps no changes, and only a higher run continues.
    pub lost: Option<LossCause>,
}

/// A change of one row of the table. Each is idempotent, and does nothing to a row of another run, except as `Open`
/// says. The outcome is `Done` unless `Open` says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerCommand {
    pub id: u64,
    pub run: u64,
    pub action: ConsumerAction,
}

/// What a [`ConsumerCommand`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsumerAction {
    /// Creates the row, or replaces that of a lower run. The outcome is `KeepsOnlyKeys` if the shard's changes have no
    /// values. A sealed shard only removes the row of a lower run, and answers `OutOfRange`.
    Open { start: StartAt, when_full: FullPolicy },
    /// Replaces [`OLDEST_SEQ`] by this seq. The first one stays, so a later leader cannot start elsewhere.
    SetStart(u64),
    /// Advances the position. Ignored if the row is lost or waits, or if the shard has not reached the position.
    Ack(ConsumerPosition),
    /// The first cause stays.
    MarkLost(LossCause),
    /// Ends the wait for the parent.
    Release,
    /// Removes the row.
    Close,
    /// From feature version 7.
    SetPolicy(FullPolicy),
}

/// A request for a consumer's next batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRead {
    /// The acknowledged position, or the end of an earlier batch.
    pub from: ConsumerPosition,
    /// That of the keyspace.
    pub sharding: Sharding,
    /// Of the user's keys; empty for all.
    pub prefix: Bytes,
    /// Changes and rows together.
    pub events_max: usize,
    /// The first event is returned whatever its size.
    pub bytes_max: usize,
}

/// Consecutive changes, and then a page of the scan. Keys are placement keys.
///
/// A batch without events can still advance: past keys without the prefix, or to the end of the scan. There is nothing
/// more to read only if `end` is the position that was read from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerBatch {
    pub changes: Vec<Change>,
    /// The rows as they were right after the last change before `end`, so they must be delivered after `changes`.
    pub rows: Vec<Row>,
    /// The position to acknowledge, and to read on from.
    pub end: ConsumerPosition,
}

/// The changes of a shard from some position on, whatever their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    pub changes: u64,
    /// The logged time of the first one.
    pub oldest_time_ms: Option<u64>,
}

/// Whether a full backlog refuses a command. What ends a transaction, a lease or a time to live is never refused: it
/// adds at most one change for each row or intent that exists.
#[must_use]
pub fn is_refused_when_full(command: &Command) -> bool {
    match command {
        Command::Write(_) => true,
        Command::Txn(_) => command.steps().any(Step::is_user_write),
        Command::Backup(command) => matches!(**command, BackupCommand::Load { .. }),
        Command::Maintain { .. }
        | Command::Evict(_)
        | Command::Configure(_)
        | Command::History(_)
        | Command::Split(_)
        | Command::Consumer(_) => false,
    }
}

/// The first seq that a table needs; `None` if it needs no changes.
pub(crate) fn first_needed_seq(table: &ConsumerTable) -> Option<u64> {
    table.values().filter(|row| row.lost.is_none()).map(|row| row.position.next_seq).min()
}
