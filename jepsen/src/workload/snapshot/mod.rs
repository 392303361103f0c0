//! The `snapshot` workload: transfers and other writes, and reads of whole keyspaces at one moment through every path.
//!
//! It runs against a [`Store`], so that real nodes and the simulator produce the same history for the same check. Its
//! keys lie in a range-sharded and a hash-sharded keyspace.

mod clients;
mod cluster;
mod flight;
mod keys;
mod replay;

pub use clients::{History, Settings, Snapshots};
pub use cluster::{ClusterStore, SNAPSHOT_HASH, SNAPSHOT_RANGE};
pub use keys::{KEYSPACES, MARK, keys_of};
pub use replay::Replay;

use super::{CallError, Caller, txn::Key};
use anyhow::Result;
use kvorum_api::{ReadAt, Sharding, SnapshotId, Stamp};
use std::{collections::BTreeMap, time::Duration};

/// The workload's rows in one keyspace.
pub type Rows = BTreeMap<String, i64>;

/// A write. Its value is put into all of its keys; without one they are deleted.
#[derive(Clone, Debug)]
pub enum Write {
    /// An atomic batch in one shard.
    Batch { keys: Vec<Key>, value: Option<i64>, ttl: Option<Duration> },
    /// A transaction, which may read another key first.
    Transaction { keys: Vec<Key>, value: Option<i64>, get: Option<Key> },
    /// A transaction of two increments.
    Transfer { from: Key, to: Key, amount: i64 },
}

/// The reply to a write.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    /// Of a batch, that of its last operation.
    pub stamp: Stamp,
    /// What its get found.
    pub seen: Option<i64>,
}

/// A way to read a whole keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    Get,
    Scan,
    Txn,
    Aggregate,
    /// An aggregate from the columnar mirror.
    Mirror,
    Export,
    Flight,
    /// A statement over Flight SQL. It takes half of the turns of [`Path::Flight`].
    FlightSql,
}

/// A read of the workload's rows.
#[derive(Clone, Debug)]
pub struct Read {
    pub path: Path,
    pub keyspace: Sharding,
    /// `None` for the path's default.
    pub at: Option<ReadAt>,
}

/// Rows that are said to be of one moment.
#[derive(Clone, Debug)]
pub struct View {
    pub rows: Rows,
    /// The moment, if the reply names it.
    pub snapshot: Option<SnapshotId>,
    /// Whether a mirror answered for some shard.
    pub is_mirrored: bool,
}

impl View {
    /// A view that no mirror took part in.
    #[must_use]
    pub fn new(rows: Rows, snapshot: Option<SnapshotId>) -> Self {
        View { rows, snapshot, is_mirrored: false }
    }
}

/// Why a call has no result. All but the last are definite answers.
#[derive(Clone, Debug)]
pub enum Failure {
    /// The moment is not kept.
    Refused(String),
    /// The reply says that its rows are not of one moment.
    PerShard(String),
    Error(CallError),
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Failure::Error(error)
    }
}

/// The cluster, as the workload uses it.
pub trait Store: Send + Sync + 'static {
    /// What it is called through.
    type Client: Client;

    /// Creates the keyspaces.
    fn prepare(&self, _caller: &Caller) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// The paths that can read a keyspace.
    fn paths(&self, keyspace: Sharding) -> &'static [Path];

    /// A client for a caller's next operation.
    fn client(&self, caller: &mut Caller) -> Self::Client;
}

/// The calls of one caller. Each ends within a timeout.
pub trait Client: Send + Sync {
    /// Sets a keyspace's history, and waits until its shards record.
    fn configure(&self, history: History) -> impl Future<Output = Result<(), Failure>> + Send;

    /// `None` if it had nothing to change. It is not repeated after an unknown outcome.
    fn write(&self, write: &Write) -> impl Future<Output = Result<Option<Ack>, Failure>> + Send;

    /// Opens a snapshot of both keyspaces, named or transient.
    fn open(&self, keep: Duration, is_named: bool) -> impl Future<Output = Result<SnapshotId, Failure>> + Send;

    fn renew(&self, id: &SnapshotId, keep: Duration) -> impl Future<Output = Result<(), Failure>> + Send;

    fn release(&self, id: &SnapshotId) -> impl Future<Output = Result<(), Failure>> + Send;

    fn read(&self, read: &Read) -> impl Future<Output = Result<View, Failure>> + Send;

    /// Follows a watch of whole transactions from the present rows, for at most `length`.
    fn watch(&self, keyspace: Sharding, length: Duration) -> impl Future<Output = Result<Replay, Failure>> + Send;
}

/// Decodes a stored value. Anything but a number becomes one that no write has.
#[must_use]
pub fn number_of(value: &[u8]) -> i64 {
    super::value_of(value).as_int().unwrap_or(i64::MIN)
}
