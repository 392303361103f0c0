//! State machine commands and their outcomes.
//!
//! **Invariant.** A command's outcome depends only on the command and the shard's replicated state: no clock,
//! randomness or local configuration. Replicas that apply the same commands are byte-identical.
//!
//! These types are deliberately separate from the client frame's operations (`api/src/frame/request.rs`): keys here are
//! placement keys, and log entries must stay readable forever, while frames evolve with clients.

use crate::{
    backup::BackupCommand,
    bounds::{BoundSettings, EvictionRule},
    consumer::ConsumerCommand,
    eviction::Victim,
    fence::Fence,
    history::{HistoryCommand, HistorySettings},
    split::SplitCommand,
    txn::{Step, TxnCommand, TxnOutcome},
};
use bytes::Bytes;
use kvorum_api::{Actor, PlacementRange, Stamp, Version, VersionVector};
use std::sync::Arc;

/// The idempotency key of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// Chosen once per client instance.
    pub client: u128,
    /// Grows by one per request.
    pub sequence: u64,
    /// The client's stamp when the request was first sent.
    pub first_sent: Stamp,
    /// The client's lowest sequence still awaiting a response. The shard drops its outcomes below this.
    pub lowest_unanswered: u64,
}

/// The precondition of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Unconditional.
    Always,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key has exactly this version.
    Version(Version),
    /// The key is a string with exactly this value.
    Value(Bytes),
    /// A causal context: the write replaces only the siblings that its writer has seen. It never holds in a CP shard,
    /// which has no siblings.
    Seen(VersionVector),
}

/// One change to one key. Keys are placement keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a value.
    Put {
        key: Bytes,
        value: Bytes,
        /// An encoded [`kvorum_api::Expiry`], measured in the shard's logged time.
        ttl_ms: Option<u64>,
        condition: Condition,
        /// Whether the outcome includes the previous entry.
        return_previous: bool,
    },
    /// Removes a key.
    Delete {
        key: Bytes,
        condition: Condition,
        /// Whether the outcome includes the previous entry.
        return_previous: bool,
    },
    /// Adds to a decimal 64-bit signed integer; absent counts as 0; the expiry is kept.
    Increment {
        key: Bytes,
        delta: i64,
        /// Whether the outcome includes the previous entry.
        return_previous: bool,
    },
    /// Sets the expiry of a key of any type, as a put would, and keeps its value. For an absent key it fails with
    /// [`OperationStatus::ConditionFailed`]. Needs the cluster to be at feature version 7.
    Touch {
        key: Bytes,
        /// As a put's.
        ttl_ms: Option<u64>,
        /// An entry with another version counts as absent.
        if_version: Option<Version>,
    },
    /// Changes a key of an AP shard that merges by `typed`. No CP shard logs one.
    Edit {
        key: Bytes,
        /// An encoded [`kvorum_api::frame::edit::Edit`].
        changes: Bytes,
        /// As a put's.
        ttl_ms: Option<u64>,
    },
}

/// An atomic client write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteCommand {
    /// Set if retries must be deduplicated.
    pub request: Option<RequestId>,
    /// The authenticated writer, for change records; not empty, at most 255 bytes. Needs the cluster to be at feature
    /// version 4. The shard's own settings may lag: every build that decodes the command applies it alike.
    pub principal: Option<Arc<str>>,
    /// Applied in order; later operations see earlier ones.
    pub operations: Vec<Operation>,
}

/// A command in the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A client's write.
    Write(WriteCommand),
    /// Advances the shard's logged time and removes a bounded number of entries that expire at or before `up_to_ms`.
    /// It also takes one step of sweeping pages, counting rows, rebuilding after a split, and shrinking to a bound,
    /// unless the shard [evicts by use](Settings::evicts_by_use).
    Maintain {
        /// Unix milliseconds by the leader's clock.
        up_to_ms: u64,
    },
    /// Sets the shard's replicated settings. Every group's first command is a `Configure`.
    Configure(Settings),
    /// A step of a transaction.
    Txn(Arc<TxnCommand>),
    Backup(Arc<BackupCommand>),
    /// A barrier or hold of a snapshot.
    History(HistoryCommand),
    Split(Arc<SplitCommand>),
    /// Changes a row of the consumer table.
    Consumer(ConsumerCommand),
    /// Evicts those of the rows that are unchanged and evictable. Without rows, it takes one step of shrinking the
    /// shard to its bound by expiry.
    Evict(Vec<Victim>),
}

impl Command {
    /// The steps of a transaction that it evaluates.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        let part = if let Command::Txn(command) = self { command.part() } else { None };
        part.into_iter().flat_map(|part| &part.steps).map(|(_, step)| step)
    }

    /// The bytes that its splices expand to.
    #[must_use]
    pub fn expanded_bytes(&self) -> usize {
        self.steps()
            .map(|step| if let Step::SpliceCollection(splice) = step { splice.expanded_bytes() } else { 0 })
            .sum()
    }
}

impl From<TxnCommand> for Command {
    fn from(command: TxnCommand) -> Self {
        Command::Txn(Arc::new(command))
    }
}

/// Settings that change what `apply` does: replicated state, changed only through the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The feature version of `apply`. A replica that does not support it stops applying and reports an error.
    pub feature_version: u32,
    /// Which images a change record carries.
    pub images: ChangeImages,
    /// How long request ids are deduplicated, in milliseconds of logged time.
    pub request_window_ms: u64,
    /// Maximum number of outcomes kept per client.
    pub request_outcomes_max: u32,
    /// The placement keys that the shard owns. Writes outside it are refused.
    pub range: PlacementRange,
    /// Grows with every change of the range.
    pub epoch: u64,
    /// Whether the leader may serve linearizable reads under its lease.
    pub has_leases: bool,
    pub history: HistorySettings,
    pub bounds: BoundSettings,
    /// Never lowered: a `Configure` with a lower one leaves it as it is.
    pub fence: Fence,
}

/// The feature version from which a leader chooses the rows to evict. Log entries of a lower version are replayed with
/// eviction by expiry, as they were first applied.
const EVICTION_BY_USE_VERSION: u32 = 6;

impl Settings {
    /// Whether the shard has a bound for which its leader chooses the rows to evict.
    #[must_use]
    pub fn evicts_by_use(&self) -> bool {
        self.bounds.bytes_max > 0
            && self.feature_version >= EVICTION_BY_USE_VERSION
            && !matches!(self.bounds.eviction, EvictionRule::VolatileTtl | EvictionRule::NoEviction)
    }
}

/// Which images a change record carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ChangeImages {
    /// The key and the version.
    Keys = 1,
    /// The key, the version and the new value.
    New = 2,
    /// The key, the version and both the new and the old value.
    NewAndOld = 3,
}

/// The commands of one log entry, with the non-deterministic inputs that their evaluation needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leader's physical clock, Unix milliseconds: the shard's logged time is the highest seen.
    pub time_ms: u64,
    /// The leader's HLC stamp. Only a hint: `apply` assigns strictly increasing versions.
    pub stamp: Stamp,
    /// The proposer.
    pub actor: Actor,
    /// In order.
    pub commands: Vec<Command>,
}

/// The outcome of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A write was evaluated.
    Written {
        /// False if an operation failed, in which case nothing was written.
        applied: bool,
        /// Whether this is the stored outcome of an earlier attempt.
        repeated: bool,
        /// One per operation, in order.
        results: Vec<OperationResult>,
    },
    /// The request can no longer be deduplicated. This attempt had no effect, but an earlier one may have been applied.
    RequestIdExpired { why: RequestExpiry },
    /// The result of `Maintain` or `Evict`.
    Maintained {
        /// Entries removed by this command.
        removed: u32,
        /// Whether more entries, or more steps of other work, are due.
        more: bool,
    },
    /// `Configure` took effect.
    Configured,
    /// A write has a placement key outside the shard's range. It had no effect and its request id is not recorded, so a
    /// retry can succeed once the shard owns the key.
    OutOfRange {
        /// The shard's epoch.
        epoch: u64,
    },
    /// `Configure` had an older epoch, or a different range in the same epoch. Nothing changed.
    ConfigureRefused {
        /// The shard's epoch.
        epoch: u64,
    },
    /// A transaction holds a key of this write. It had no effect and its request id is not recorded; the command is
    /// returned so that the leader can propose it again.
    Locked(Box<WriteCommand>),
    /// The result of a command of a transaction, a backup, a snapshot, a split or a consumer.
    Txn(Box<TxnOutcome>),
    /// A write adds more bytes than eviction can make room for. It had no effect.
    OutOfMemory,
    /// The shard is read-only or closed. The command had no effect, and its request id is not recorded.
    Fenced(Fence),
}

impl From<TxnOutcome> for Outcome {
    fn from(outcome: TxnOutcome) -> Self {
        Outcome::Txn(Box::new(outcome))
    }
}

/// Why a request id was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestExpiry {
    /// First sent before the deduplication window, by the shard's logged time.
    TooOld,
    /// Below the client's ack watermark, or evicted because of the per-client outcome limit.
    BelowWatermark,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationResult {
    pub status: OperationStatus,
    /// The previous entry; set on request and when a condition failed.
    pub previous: Previous,
    /// Increments: the new value.
    pub number: Option<i64>,
    /// Version of what was written.
    pub version: Option<Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum OperationStatus {
    Applied = 0,
    /// Its condition did not hold.
    ConditionFailed = 1,
    /// An increment of something that is not a decimal 64-bit integer.
    NotANumber = 2,
    /// An increment beyond 64 bits.
    Overflow = 3,
    /// Not applied because another operation of the same command failed.
    Skipped = 4,
    /// An increment of a collection.
    WrongType = 5,
}

/// A key's entry before an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    NotRequested,
    Absent,
    Found(crate::Entry),
    /// Returned for a duplicate request whose previous value was too large to store with its outcome.
    VersionOnly(Version),
}

impl Operation {
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Operation::Put { key, .. }
            | Operation::Delete { key, .. }
            | Operation::Increment { key, .. }
            | Operation::Touch { key, .. }
            | Operation::Edit { key, .. } => key,
        }
    }

    pub fn key_mut(&mut self) -> &mut Bytes {
        match self {
            Operation::Put { key, .. }
            | Operation::Delete { key, .. }
            | Operation::Increment { key, .. }
            | Operation::Touch { key, .. }
            | Operation::Edit { key, .. } => key,
        }
    }
}
