//! The transaction commands of a CP shard and their outcomes.
//!
//! ```text
//!   participant   Prepare ─▶ locks and intents ─────────────────────────────▶ Resolve ─▶ rows, or nothing
//!   primary                          Commit ─▶ its rows and the commit record ───────────────▶ Forget
//!                                    Abort ──▶ the commit record if there is one, else an abort record
//! ```
//!
//! A transaction within one shard is a `Commit` without participants. `docs/internals/transactions.md` has the rules.
//!
//! **Invariant.** A key that a transaction has read or written does not change until the transaction is resolved. For
//! one id, a primary applies a `Commit` or an `Abort` that finds no commit, never both.

mod footprint;
pub mod lease;
pub mod lock_queue;
pub(crate) mod table;
pub mod watch;

pub use footprint::{Footprint, Hold};
pub use table::{Pending, PendingState, Release};

use crate::{
    command::{Condition, Operation, OperationStatus, Previous, RequestId},
    cp_shard::Row,
    history::{HistoryGrant, HistoryRefusal},
    pages::{CollectionPut, PageRead},
    splice::CollectionSplice,
    split::{Sealed, SplitRefusal},
};
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, ShardId, Stamp, Version,
    limits::{OUTCOME_VALUE_BYTES_MAX, TXN_OPERATIONS_MAX},
};
use std::{fmt, sync::Arc};
use xxhash_rust::xxh3::Xxh3;

/// Bytes of all values that are stored with a request id. Only a large transaction can have more.
const OUTCOME_BYTES_MAX: usize = TXN_OPERATIONS_MAX * OUTCOME_VALUE_BYTES_MAX;

/// One attempt at a transaction: when it began, and its coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxnId(pub Version);

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The tables of a shard that a transaction can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    /// The user's rows, by placement key.
    Data = 0,
    /// Leases and their attached keys; see [`lease`]. Also [`watch`] markers. Has no changelog and no expiry.
    Leases = 1,
}

/// A row of a table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub Table, pub Bytes);

/// A range of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub table: Table,
    /// Whether the bounds apply to what follows the hash, so that every row must be examined.
    pub is_hashed: bool,
    pub bounds: PlacementRange,
}

impl Span {
    /// A range of the table's own keys.
    #[must_use]
    pub fn of(table: Table, bounds: PlacementRange) -> Self {
        Span { table, is_hashed: false, bounds }
    }

    #[must_use]
    pub fn contains(&self, Key(table, key): &Key) -> bool {
        *table == self.table && self.bounds.contains(self.bounded_part(key))
    }

    /// The part of a row's key to which the bounds apply.
    pub(crate) fn bounded_part<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let skipped = if self.is_hashed { kvorum_api::placement::HASH_BYTES } else { 0 };
        key.get(skipped..).unwrap_or_default()
    }
}

/// One operation of a transaction in one shard. Later steps see the writes of earlier ones, except in spans.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Write(Table, Operation),
    Get(Key),
    /// Returns the entry with an empty value and no descriptor.
    Head(Key),
    /// A `Get` if the flag is set, and else a `Head`, that does not count as a use of the row for eviction.
    Inspect(Key, bool),
    Check(Key, Condition),
    /// Gives the row a new version; fails if it is absent.
    Touch(Key),
    /// Deletes the row if it has this version, and does nothing otherwise.
    DeleteVersion(Key, Version),
    /// Returns the first rows of a span in the order of its bounds; a limit of 0 returns all.
    Scan(Span, u32),
    /// Fails unless the rows of the span have this [`fingerprint`].
    CheckSpan(Span, u128),
    /// Notes in the row that the step before has written which lease it is attached to.
    Attach(Key, u64),
    /// Creates the row, empty, unless it exists, and returns its version.
    Ensure(Key),
    /// Deletes the row, and returns the version that it had.
    Remove(Key),
    /// Writes a collection's row and edits its pages.
    PutCollection(Arc<CollectionPut>),
    /// Stands for a `PutCollection`.
    SpliceCollection(Arc<CollectionSplice>),
    /// Returns stored pages, and takes no lock. A repeated outcome lacks them.
    ReadPages(PageRead),
    /// In a commit within one shard. In a prepare it stores the part's verdict instead of its body, if that has a value
    /// or a number.
    Note(Arc<Note>),
}

/// Bytes that a commit stores under a request id besides its own, so that it can serve the requests of several senders.
///
/// If the id has a note already, the commit fails and returns that as the value that the step found. If the id has
/// expired, it fails and returns nothing. A sender in doubt therefore commits an empty note: it either learns the first
/// one, or makes sure that there will be none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Selects the shard. Its row is neither read nor locked.
    pub key: Bytes,
    pub request: RequestId,
    pub body: Bytes,
}

/// What a step reads or writes.
pub(crate) enum Target<'a> {
    Row {
        table: Table,
        key: &'a Bytes,
        is_write: bool,
    },
    Span(&'a Span),
    /// The pages or notes under a placement key. They never change, so they need no lock.
    Pages(&'a Bytes),
}

impl Step {
    pub(crate) fn target(&self) -> Target<'_> {
        match self {
            Step::Write(table, operation) => Target::Row { table: *table, key: operation.key(), is_write: true },
            Step::Get(Key(table, key))
            | Step::Head(Key(table, key))
            | Step::Inspect(Key(table, key), _)
            | Step::Check(Key(table, key), _) => Target::Row { table: *table, key, is_write: false },
            Step::Touch(Key(table, key))
            | Step::Ensure(Key(table, key))
            | Step::Remove(Key(table, key))
            | Step::DeleteVersion(Key(table, key), _)
            | Step::Attach(Key(table, key), _) => Target::Row { table: *table, key, is_write: true },
            Step::Scan(span, _) | Step::CheckSpan(span, _) => Target::Span(span),
            Step::SpliceCollection(splice) => Target::Row { table: Table::Data, key: &splice.key, is_write: true },
            Step::PutCollection(put) => Target::Row { table: Table::Data, key: &put.key, is_write: true },
            Step::ReadPages(read) => Target::Pages(&read.key),
            Step::Note(note) => Target::Pages(&note.key),
        }
    }

    /// The placement key of the user's row that it names.
    #[must_use]
    pub fn data_key(&self) -> Option<&Bytes> {
        match self.target() {
            Target::Row { table: Table::Data, key, .. } => Some(key),
            Target::Row { .. } | Target::Span(_) | Target::Pages(_) => None,
        }
    }

    /// Whether its result may hold values.
    #[must_use]
    pub fn returns_rows(&self) -> bool {
        match self {
            Step::Write(_, Operation::Put { return_previous, .. } | Operation::Delete { return_previous, .. }) => {
                *return_previous
            }
            other => matches!(other, Step::Get(_) | Step::Inspect(_, true) | Step::Scan(..) | Step::ReadPages(_)),
        }
    }

    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self.target(), Target::Row { is_write: true, .. })
    }

    /// Whether it writes a user's row for another reason than the end of its lease.
    pub(crate) fn is_user_write(&self) -> bool {
        let is_write = matches!(self.target(), Target::Row { table: Table::Data, is_write: true, .. });
        is_write && !matches!(self, Step::DeleteVersion(..))
    }
}

/// Identifies a set of rows by their keys and versions, in any order. 0 for no rows.
pub fn fingerprint<'a>(rows: impl IntoIterator<Item = &'a Row>) -> u128 {
    rows.into_iter().fold(0, |sum, row| {
        let mut hash = Xxh3::new();
        hash.update(&row.entry.version.to_bytes());
        hash.update(&row.key);
        sum.wrapping_add(hash.digest128())
    })
}

/// The share of a transaction that falls into one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// As in a write command.
    pub principal: Option<Arc<str>>,
    /// The transaction's own reservation, which does not block it.
    pub reservation: Option<TxnId>,
    /// Each with the number of the operation that it belongs to.
    pub steps: Vec<(u32, Step)>,
}

impl Part {
    #[must_use]
    pub fn writes(&self) -> bool {
        self.steps.iter().any(|(_, step)| step.is_write() || matches!(step, Step::Note(_)))
    }

    /// Its notes, each with the number of its operation.
    pub fn notes(&self) -> impl Iterator<Item = (u32, &Note)> {
        self.steps.iter().filter_map(|(at, step)| if let Step::Note(note) = step { Some((*at, &**note)) } else { None })
    }
}

/// The primary's command: evaluates its own part and decides the whole transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    pub id: TxnId,
    /// Required if any shard writes: it keeps a command that is sent again from being applied again.
    pub request: Option<RequestId>,
    pub part: Part,
    /// The other shards with intents, which must learn the decision.
    pub participants: Vec<ShardId>,
    /// The highest prepare stamp.
    pub after: Stamp,
    /// The verdict of the other shards, to be stored for a repeated request.
    pub others: Verdict,
}

/// A transaction command in the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnCommand {
    /// Evaluates a part, and holds its locks and intents until it is resolved.
    Prepare {
        id: TxnId,
        primary: ShardId,
        part: Part,
    },
    Commit(Commit),
    /// Applies the intents of a prepared part with this version, or drops them.
    Resolve {
        id: TxnId,
        commit: Option<Version>,
    },
    /// Makes sure that the transaction cannot commit, unless it has.
    Abort {
        id: TxnId,
    },
    /// Drops commit records whose participants are all resolved.
    Forget {
        ids: Vec<TxnId>,
    },
    /// Keeps writers and other transactions away. Affects liveness only.
    Reserve {
        id: TxnId,
        footprint: Footprint,
    },
    /// Ends a reservation.
    Release {
        id: TxnId,
    },
    /// Raises the shard's drop epoch. While that is odd the shard is frozen: it takes no new intent or commit record.
    SetDropEpoch {
        epoch: u64,
    },
}

impl TxnCommand {
    /// The steps that it evaluates.
    #[must_use]
    pub fn part(&self) -> Option<&Part> {
        match self {
            TxnCommand::Prepare { part, .. } | TxnCommand::Commit(Commit { part, .. }) => Some(part),
            TxnCommand::Resolve { .. }
            | TxnCommand::Abort { .. }
            | TxnCommand::Forget { .. }
            | TxnCommand::Reserve { .. }
            | TxnCommand::Release { .. }
            | TxnCommand::SetDropEpoch { .. } => None,
        }
    }

    /// What must be free of conflicting locks for it to be applied.
    #[must_use]
    pub fn footprint(&self) -> Option<Footprint> {
        if let TxnCommand::Reserve { footprint, .. } = self {
            return Some(footprint.clone());
        }
        let hold = if matches!(self, TxnCommand::Prepare { .. }) { Hold::Locks } else { Hold::Nothing };
        self.part().map(|part| Footprint::of_steps(&part.steps, hold))
    }
}

/// The results of the steps that have one, or the step that failed.
pub type Verdict = Result<Vec<StepResult>, Failure>;

/// What a step returns. An entry that the transaction itself wrote has the default version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepResult {
    /// The number of its operation.
    pub at: u32,
    /// The row before the step.
    pub found: Previous,
    /// Increments: the new value.
    pub number: Option<i64>,
    /// Scans.
    pub rows: Vec<Row>,
    /// The answer to a [`PageRead`].
    pub pages: Vec<Option<Bytes>>,
}

impl StepResult {
    /// Bytes of keys, values and pages.
    #[must_use]
    pub fn bytes(&self) -> usize {
        if let Previous::Found(entry) = &self.found {
            return entry.value_bytes();
        }
        let pages: usize = self.pages.iter().flatten().map(Bytes::len).sum();
        pages + self.rows.iter().map(Row::bytes).sum::<usize>()
    }

    /// Whether the step returns nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.found == Previous::NotRequested && self.number.is_none() && self.rows.is_empty() && self.pages.is_empty()
    }
}

/// The step that made a transaction fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The number of its operation.
    pub at: u32,
    pub cause: Cause,
    /// The row that it found.
    pub found: Previous,
}

/// Why a step failed. The numbers are stored on disk: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Cause {
    Condition = 1,
    NotANumber = 2,
    Overflow = 3,
    /// The steps read more than `TXN_BYTES_MAX`.
    TooManyBytes = 4,
    /// The spans have more than `TXN_RANGE_ROWS_MAX` rows.
    TooManyRows = 5,
    /// The keyspace has `LEASES_MAX` leases.
    TooManyLeases = 6,
    /// A check or renewal of a lease that has ended.
    NoLease = 7,
    /// The rows of a large transaction hold more than `LARGE_TXN_STORED_BYTES_MAX`.
    TooManyStoredBytes = 8,
    /// An increment of a collection, or a lease for one.
    WrongType = 9,
    /// The part adds more bytes than eviction can make room for.
    OutOfMemory = 10,
}

impl From<OperationStatus> for Cause {
    fn from(status: OperationStatus) -> Self {
        match status {
            OperationStatus::NotANumber => Cause::NotANumber,
            OperationStatus::Overflow => Cause::Overflow,
            OperationStatus::WrongType => Cause::WrongType,
            OperationStatus::ConditionFailed | OperationStatus::Applied | OperationStatus::Skipped => Cause::Condition,
        }
    }
}

/// A verdict without its pages, and the values that are too large to be stored with a request id, alone or together.
pub fn without_large_values(verdict: &Verdict) -> Verdict {
    let mut bytes_left = OUTCOME_BYTES_MAX;
    let mut trim = |found: &Previous| {
        if let Previous::Found(entry) = found {
            let bytes = entry.value_bytes();
            if bytes > OUTCOME_VALUE_BYTES_MAX.min(bytes_left) {
                return Previous::VersionOnly(entry.version);
            }
            bytes_left -= bytes;
        }
        found.clone()
    };
    match verdict {
        Ok(results) => Ok(results
            .iter()
            .map(|it| StepResult { found: trim(&it.found), pages: Vec::new(), ..it.clone() })
            .collect()),
        Err(failure) => Err(Failure { found: trim(&failure.found), ..*failure }),
    }
}

/// The final outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalOutcome {
    /// The attempt that produced it.
    pub id: TxnId,
    /// The version of its writes; `None` if it failed or is read-only.
    pub version: Option<Version>,
    /// Whether this is the stored outcome of an earlier command.
    pub repeated: bool,
    pub verdict: Verdict,
}

/// The outcome of a [`TxnCommand`], and of the commands of backups, snapshots, splits and consumers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// A part was evaluated. It holds locks only if it passed. Every version in the shard is at most `stamp`.
    Prepared {
        stamp: Stamp,
        verdict: Verdict,
    },
    Finished(FinalOutcome),
    /// Another transaction holds a conflicting lock. Nothing happened.
    Locked,
    /// This attempt can never commit.
    Aborted,
    /// The answer to `Abort`: the commit version, if it came too late.
    Decided(Option<Version>),
    Done,
    /// The shard is frozen for a drop of its keyspace. Nothing happened.
    Frozen,
    /// The answer to `History`.
    History(Result<HistoryGrant, HistoryRefusal>),
    /// The shard has split: the answer to `Seal`, and to a `CancelSplit` that came too late.
    Sealed(Arc<Sealed>),
    /// This `Seal` can never be applied. Nothing happened.
    SplitRefused(SplitRefusal),
    /// A consumer cannot be opened until the shard's changes have values. Nothing happened.
    KeepsOnlyKeys,
    /// The body of a [`Note`], as it is stored under its request id.
    Noted(Bytes),
    /// A `Copy` was applied, except for the rows with these keys, which lack their root.
    Copied {
        missing: Vec<Bytes>,
    },
}
