//! Watches: a stream of the changes to a key or prefix, which resumes by itself across failures, moves and splits.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use futures::TryStreamExt;
//! use kvorum_client::watch::Event;
//!
//! let mut watch = client.keyspace("orders").watch_prefix("2024-").initial().await?;
//! while let Some(event) = watch.try_next().await? {
//!     if let Event::Change(change) = event {
//!         println!("{} {:?}; resume from {}", change.kind, change.key, change.cursor);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! In a CP keyspace every change arrives once, in order within its shard. In an AP keyspace every write, or a newer one
//! of its key, arrives at least once, and never an older version of a key after a newer one.
//! [`Watch::transactions`] delivers the changes of all CP shards in version order, as whole transactions.

pub(crate) mod connection;
mod cursor;
mod follower;
mod initial;
mod lineage;
mod merger;
#[cfg(feature = "internal")]
pub(crate) mod relay;
mod stream;
mod transactions;

pub use cursor::{Cursor, CursorError};
pub use stream::{Marker, WatchStream};
pub use transactions::{TransactionStream, TransactionWatch};

use crate::{ClientError, Entry, Failure, IntoBytes, Keyspace, kv::get::ReadContext};
use bytes::Bytes;
use futures::{Stream, future::BoxFuture};
use kvorum_api::{KeyFilter, ShardId, Version};
use std::{fmt, str::FromStr};
use thiserror::Error;
use tokio::time::Instant;

/// Where a watch starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// With the next change.
    #[default]
    Now,
    /// With the oldest change that the changelog still has.
    Begin,
    /// Right after the event that had this cursor.
    Cursor(Cursor),
}

impl From<Cursor> for Start {
    fn from(cursor: Cursor) -> Self {
        Start::Cursor(cursor)
    }
}

/// Reads `now`, `begin` or a cursor.
impl FromStr for Start {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        match text {
            "now" => Ok(Start::Now),
            "begin" => Ok(Start::Begin),
            cursor => cursor.parse().map(Start::Cursor),
        }
    }
}

/// What a watch reports.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub enum Event {
    /// A key changed.
    Change(Change),
    /// Every initial row was delivered; only changes follow.
    SnapshotDone,
    /// Every change that was acknowledged before this moment has been delivered. Answers [`Marker::mark`].
    Progress(Instant),
    /// No replica of a shard could be followed for the keyspace handle's timeout. The watch keeps trying and loses
    /// nothing; this repeats while it lasts.
    Stalled(ShardId, Box<Failure>),
    /// A transaction has committed. Only with [`Watch::transactions`], where every `Change` is an initial row.
    Transaction(Transaction),
    /// Nothing is missing up to a time. Only with [`Watch::transactions`].
    Resolved(Resolved),
    /// For near caches only: as `Progress`, for one shard.
    #[doc(hidden)]
    ShardProgress(ShardId, Instant),
    /// For near caches only: a shard that was down when the watch began is followed from now on.
    #[doc(hidden)]
    ShardStarted(ShardId),
}

/// Changes that happened at once: those of a transaction or an atomic batch, or a plain write or an expiry by itself.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Transaction {
    /// Its place in the order, never below that of an earlier one. That of a batch is the version of its last write.
    pub version: Version,
    /// The transaction's id; empty for anything else.
    pub id: String,
    /// Its changes to the watched keys; at least one. Those of one key are in order.
    pub changes: Vec<Change>,
    /// Resumes right after it.
    pub cursor: Cursor,
}

/// A time up to which a watch has delivered every write.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Resolved {
    /// Every later event has a version after this Unix millisecond.
    pub time_ms: u64,
    /// Resumes from there.
    pub cursor: Cursor,
}

/// Either kind of stream, for a program that chooses at run time. The methods are those of [`WatchStream`].
pub trait WatchEvents: Stream<Item = Result<Event, WatchError>> + Send + Unpin {
    /// Resumes after everything that was returned so far.
    fn cursor(&self) -> Cursor;

    /// Whether the next event is known to be a change that has arrived already.
    fn has_buffered_change(&self) -> bool;

    /// Whether a watch from [`Start::Begin`] starts later than the keyspace's first change.
    fn is_history_trimmed(&self) -> bool;
}

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeKind {
    /// It was created, or is a row of the initial snapshot.
    Insert,
    /// It was overwritten.
    Modify,
    /// It was deleted.
    Remove,
    /// Its time to live ended (CP only).
    Expire,
}

impl fmt::Display for ChangeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ChangeKind::Insert => "insert",
            ChangeKind::Modify => "modify",
            ChangeKind::Remove => "remove",
            ChangeKind::Expire => "expire",
        })
    }
}

/// One change to one key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Change {
    /// What happened.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The version of the write; for an expiry, that of the entry that expired.
    pub version: Version,
    /// In AP a touch keeps the entry's version. This is the version of the touch that set the expiry, if any.
    pub touch: Option<Version>,
    /// What the key holds now.
    pub entry: Image,
    /// What it held before.
    pub previous: Image,
    /// Whether this is a row of the initial snapshot.
    pub is_initial: bool,
    /// The user that wrote it; empty without access control, and for an expiry, an initial or a repaired row.
    pub principal: String,
    /// The id of the transaction that wrote it; empty for any other change.
    pub transaction: String,
    /// Resumes right after this change; within a [`Transaction`], right before that.
    pub cursor: Cursor,
}

/// What a key held on one side of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Image {
    /// This entry.
    Present(Entry),
    /// Nothing.
    Absent,
    /// Only with [`Watch::allow_missing_values`], where the watch would fail with [`WatchError::ValueNotKept`].
    NotKept,
    /// The watch did not request it.
    NotRequested,
}

impl Image {
    /// The entry, if it is there.
    #[must_use]
    pub fn entry(&self) -> Option<&Entry> {
        if let Image::Present(entry) = self { Some(entry) } else { None }
    }
}

/// Why a watch cannot start or go on. The stream ends after it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The cursor does not fit.
    #[error(transparent)]
    Cursor(#[from] CursorError),
    /// Changes that the watch has not delivered were trimmed from the changelog.
    #[error(
        "shard {shard} no longer has the changes after this position (storage.change_age_max, \
         storage.change_bytes_max): start again with the initial rows, or accept the gap and resume from the oldest \
         position"
    )]
    Truncated {
        /// The first shard that was found trimmed.
        shard: ShardId,
        /// Resumes at the oldest change that is left.
        oldest: Cursor,
    },
    /// The next change lacks a value that the watch requested. The cursor is still before that change.
    #[error(
        "the watch cannot give the {} of key \"{}\". Either the change was replayed from a changelog that does not \
         keep it, as `--changes {}` would, or it is a collection's summary that was not requested",
        if *is_previous { "previous value" } else { "value" },
        key.escape_ascii(),
        if *is_previous { "new_and_old" } else { "new" }
    )]
    ValueNotKept {
        /// The key of the change.
        key: Bytes,
        /// Whether only the previous value is missing.
        is_previous: bool,
    },
    /// The request is refused, access was revoked, or at the start a shard could not be reached.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A watch that starts when it is awaited. Once that returns, no later write is missed.
#[derive(Debug)]
#[must_use = "a watch starts when it is awaited"]
pub struct Watch {
    reading: ReadContext,
    filter: KeyFilter,
    start: Start,
    initial: bool,
    previous: bool,
    keys_only: bool,
    allows_missing_values: bool,
    is_by_shard: bool,
}

impl Watch {
    /// Starts there instead of now.
    pub fn from(self, start: impl Into<Start>) -> Self {
        Watch { start: start.into(), ..self }
    }

    /// Starts with the current rows, and continues with their changes without a gap. With a cursor it has no effect:
    /// the cursor knows whether rows are still to come. Refused with [`Start::Begin`].
    pub fn initial(self) -> Self {
        Watch { initial: true, ..self }
    }

    /// Also reports what each change replaced.
    pub fn previous(self) -> Self {
        Watch { previous: true, ..self }
    }

    /// Leaves new values out.
    pub fn keys_only(self) -> Self {
        Watch { keys_only: true, ..self }
    }

    /// Delivers a change with [`Image::NotKept`] instead of failing with [`WatchError::ValueNotKept`].
    pub fn allow_missing_values(self) -> Self {
        Watch { allows_missing_values: true, ..self }
    }

    /// Delivers [`Event::Transaction`]s in version order, and initial rows of one moment. For CP keyspaces. Its
    /// cursors and those of a plain watch do not mix.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use futures::TryStreamExt;
    /// use kvorum_client::watch::Event;
    ///
    /// let mut watch = client.keyspace("accounts").watch_prefix("").transactions().await?;
    /// while let Some(event) = watch.try_next().await? {
    ///     if let Event::Transaction(transaction) = event {
    ///         println!("{} changes; resume from {}", transaction.changes.len(), transaction.cursor);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn transactions(self) -> TransactionWatch {
        TransactionWatch { watch: self, resolved_every: None }
    }

    /// Reports progress for each shard too, and starts without the shards that are down, unless all are. Its cursors
    /// must not be used.
    pub(crate) fn by_shard(self) -> Self {
        Watch { is_by_shard: true, ..self }
    }
}

impl IntoFuture for Watch {
    type Output = Result<WatchStream, WatchError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(WatchStream::open(self))
    }
}

impl<M> Keyspace<M> {
    /// Watches one key. An AP keyspace needs its `changes` setting.
    pub fn watch(&self, key: impl IntoBytes) -> Watch {
        self.watch_filter(KeyFilter::new(key.into_bytes(), false))
    }

    /// Watches every key with a prefix; the empty one matches all.
    pub fn watch_prefix(&self, prefix: impl IntoBytes) -> Watch {
        self.watch_filter(KeyFilter::new(prefix.into_bytes(), true))
    }

    fn watch_filter(&self, filter: KeyFilter) -> Watch {
        Watch {
            reading: self.read_context(),
            filter,
            start: Start::Now,
            initial: false,
            previous: false,
            keys_only: false,
            allows_missing_values: false,
            is_by_shard: false,
        }
    }
}
