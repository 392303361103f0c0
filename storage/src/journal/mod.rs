//! The write-ahead log shared by all groups of a node, with group commit.
//!
//! `file` writes real files from one OS thread; `mem` writes the same format to a simulated disk, inline. Both pass
//! [`suite`].
//!
//! ```text
//!   append(group, entries) ─┐                                    ┌▶ done
//!   append_meta(group, ..) ─┼─▶ queue ─▶ one batch: one write, ──┼▶ done
//!   append(group, entries) ─┘            one sync                └▶ done
//! ```
//!
//! Records that arrive during a sync join the next batch; there is no timer. The journal tracks each group's entries by
//! index and its meta records (vote, commit, purge), of which the latest wins. It can therefore recycle segments on its
//! own, by copying live records forward. Payloads are opaque: it knows nothing of Raft.
//!
//! Write path: `handle` and `state` (admission, queue) → `write` (one batch) → `format` (bytes) → `index` (readable
//! when queued, located when synced) → `recycle` (copied forward or dropped). Startup: `recovery` → `scan` → `replay` →
//! `rewrite`. The format is in `docs/internals/storage.md`.
//!
//! **Invariant.** A record reported durable survives a power loss; recovery truncates only records that were never
//! reported. An entry is readable as soon as `append` returns.

#[cfg(test)]
mod corruption_tests;
mod file;
mod format;
mod fs;
mod group_log;
mod handle;
mod index;
pub(crate) mod inspect;
mod mem;
mod options;
mod recovery;
mod state;
mod write;

#[cfg(any(test, feature = "suite"))]
pub mod suite;

pub use file::FileJournal;
pub use fs::sim::{MemDisk, SECTOR_BYTES, UnsyncedChange};
pub use inspect::contents;
pub use mem::MemJournal;
pub use options::JournalOptions;
pub use write::Step;

use crate::error::StorageError;
use bytes::Bytes;
use kvorum_api::GroupId;
use std::ops::Range;

/// A batch's sequence number. It keeps increasing across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchNumber(pub u64);

/// One entry of one group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    /// Its index in the group's log.
    pub index: u64,
    /// The Raft term under which it was written.
    pub term: u64,
    pub payload: Bytes,
}

/// Per-group metadata in the journal. The latest record of each kind wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaRecord {
    /// The candidate and term of this replica's vote.
    Vote(Bytes),
    /// The commit position known to this replica. With `Completion::None` it triggers no sync and is written with the
    /// next batch.
    Committed(Bytes),
    /// Entries up to `index` are purged.
    Purged {
        /// The last purged index.
        index: u64,
        /// Its log id, encoded by the owner.
        log_id: Bytes,
    },
    /// Removes all entries after this index (`None`: all of them).
    TruncatedAfter(Option<u64>),
    /// A snapshot installation has begun; it is open until [`MetaRecord::InstallDone`].
    InstallBegin(Bytes),
    /// The open snapshot install is complete.
    InstallDone,
    /// The replica was removed: drops its entries and meta records.
    ReplicaRemoved,
    /// The id of the replica that owns the group's log, vote and rows. Written before any of them.
    Replica(u64),
    /// Persistent node state (peer identities, clock bound), stored under [`NODE_GROUP`].
    NodeState(Bytes),
}

/// The pseudo-group that holds the node's own state. It has no entries.
pub const NODE_GROUP: GroupId = GroupId(u64::MAX);

/// The callback that runs when a record is durable. On failure every callback runs.
pub enum Completion {
    None,
    /// On success, runs only if it is the group's last `Watermark` in its batch; it covers the earlier ones.
    Watermark(Box<dyn FnOnce(Result<(), StorageError>) + Send>),
    /// Always runs.
    Signal(Box<dyn FnOnce(Result<(), StorageError>) + Send>),
}

/// One group's state in the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// Newest vote.
    pub vote: Option<Bytes>,
    /// Latest commit position.
    pub committed: Option<Bytes>,
    /// The last purged index and its log id.
    pub purged: Option<(u64, Bytes)>,
    /// First and last index present, both inclusive; `None` = no entries.
    pub entries: Option<(u64, u64)>,
    /// An unfinished snapshot install.
    pub installing: Option<Bytes>,
    /// Latest node state.
    pub node_state: Option<Bytes>,
    /// The replica that owns the data, if recorded.
    pub replica: Option<u64>,
}

/// Journal statistics and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalStatus {
    /// Segments in use.
    pub segments: u64,
    /// Bytes in use, in whole segments.
    pub bytes: u64,
    /// The last batch known durable.
    pub last_synced: BatchNumber,
    /// Syncs since start.
    pub syncs: u64,
    /// Records since start.
    pub records: u64,
    /// How long the oldest record that is due has waited for its sync, in microseconds; 0 if there is none. Used to
    /// detect a stalled disk.
    pub sync_pending_us: u64,
    /// The first failure, after which the journal accepts no records.
    pub poisoned: Option<String>,
}

/// A node's write-ahead log.
///
/// Safe to call from async code: no method waits for a sync, though `entries` may block on a read and `append` may
/// block briefly when the queue exceeds the preallocated space. Completions run on the writer thread or, in a journal
/// without one, on the caller's before the call returns. So a caller must not hold a lock that its completions take.
pub trait Journal: Send + Sync + 'static {
    /// Queues entries of one group, which must be contiguous and follow its last entry. They are readable on return and
    /// durable when `done` runs.
    ///
    /// # Errors
    /// Poisoned, stopped, disk full, or a record larger than a segment. Nothing is queued, and `done` is dropped
    /// without running.
    ///
    /// # Panics
    /// If the entries leave a gap. That is a bug in the caller, and recovery would take the gap for corruption.
    fn append(&self, group: GroupId, entries: Vec<LogRecord>, done: Completion) -> Result<(), StorageError>;

    /// Queues a meta record, ordered with the group's other records. It affects reads immediately.
    ///
    /// # Errors
    /// As [`Journal::append`].
    fn append_meta(&self, group: GroupId, meta: MetaRecord, done: Completion) -> Result<(), StorageError>;

    /// Entries with indexes in `range`, from its start, until `bytes_max` is reached (at least one if there is one).
    ///
    /// # Errors
    /// An I/O failure, or corruption found while reading.
    fn entries(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError>;

    /// A group's state; empty for an unknown group.
    fn group(&self, group: GroupId) -> GroupState;

    /// Every group with data in the journal. Takes time linear in the number of groups; meant for startup.
    fn groups(&self) -> Vec<GroupId>;

    /// Calls `done` once everything queued for `group` up to entry `index` is durable on this node (immediately if it
    /// is already), with the number of the batch that holds it.
    fn when_durable(&self, group: GroupId, index: u64, done: Box<dyn FnOnce(Result<BatchNumber, StorageError>) + Send>);

    /// The last durable batch. Every envelope carries it, so that peers can detect a wiped or restored directory. A
    /// single atomic load.
    fn last_synced(&self) -> BatchNumber;

    /// Statistics and health. The cost does not depend on the number of groups.
    fn status(&self) -> JournalStatus;

    /// The group with the most bytes in the oldest segment, and its last index there; `None` if there is only one
    /// segment. Visits every group; meant for diagnosing why the journal does not shrink.
    fn oldest_held_by(&self) -> Option<(GroupId, u64)>;

    /// Refuses new records, syncs the queued ones and closes the files.
    fn stop(&self);
}
