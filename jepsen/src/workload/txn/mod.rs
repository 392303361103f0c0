//! Workloads of transactions and leases: list-append, rw-register, long-fork, bank and mutex.
//!
//! They run against a [`Store`], so that real nodes and the simulator produce the same histories for the same checks.
//! Their keys lie in several shards of two keyspaces, one sharded by range and one by hash.

mod bank;
mod cluster;
mod dependencies;
mod lock_calls;
mod mutex;
mod steps;

pub use bank::Bank;
pub use cluster::{ClusterStore, LibraryLocks, TXN_HASH, TXN_RANGE};
pub use dependencies::{Dependencies, Model};
pub use mutex::Mutexes;
pub use steps::{Attempt, Reads, Step, run_steps};

use super::{CallError, Caller};
use anyhow::Result;
use kvorum_api::Sharding;
use std::{collections::BTreeMap, time::Duration};

/// The time to live of every lease: the shortest that is granted.
pub const LEASE_TTL: Duration = Duration::from_secs(1);

/// A key. Its keyspace is identified by how it is sharded.
#[derive(Clone, Debug)]
pub struct Key {
    pub keyspace: Sharding,
    /// Unique across both keyspaces.
    pub name: String,
}

/// The keys from `start` up to but not including `end`.
#[derive(Clone, Debug)]
pub struct Range {
    pub keyspace: Sharding,
    pub start: String,
    pub end: String,
}

/// One operation of a one-shot transaction.
#[derive(Clone, Debug)]
pub enum Op {
    Get(Key),
    Scan(Range),
    /// Requires this value.
    Check(Key, String),
    Put(Key, String),
    /// A put that requires the first value, or an absent key.
    Swap(Key, Option<String>, String),
    /// A put with this lease that requires an absent key.
    Claim(Key, String, u64),
    Increment(Key, i64),
}

/// Values by key name: what a get or a scan found, or the result of an increment.
pub type Rows = BTreeMap<String, String>;

/// `None` if a condition failed, so that nothing was written.
pub type Outcome<T> = Result<Option<T>, CallError>;

/// The cluster, as the workloads use it.
pub trait Store: Send + Sync + 'static {
    /// What it is called through.
    type Client: Client;

    /// Creates the keyspaces if they do not exist.
    fn prepare(&self, _caller: &Caller) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// A client for a caller's next operation.
    fn client(&self, caller: &mut Caller) -> Self::Client;

    /// Waits until no transaction holds locks. The simulator checks that on every replica instead.
    fn wait_until_resolved(&self, _caller: &Caller) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// The calls of one caller. Each ends within a timeout.
pub trait Client: Send + Sync {
    /// Runs a one-shot transaction, and returns the rows of each operation. After an unknown outcome it is repeated
    /// under its request id through other nodes.
    fn execute(&self, ops: &[Op]) -> impl Future<Output = Outcome<Vec<Rows>>> + Send;

    /// Runs a get, a put, a swap or a scan of one shard outside any transaction, at `linearizable`.
    fn plain(&self, op: &Op) -> impl Future<Output = Outcome<Rows>> + Send;

    /// Runs [`run_steps`] as an interactive transaction, again after each conflict.
    fn transact(&self, steps: &[Step]) -> impl Future<Output = Outcome<Reads>> + Send;

    /// Grants a lease of [`LEASE_TTL`].
    fn grant(&self, keyspace: Sharding) -> impl Future<Output = Result<u64, CallError>> + Send;

    /// Restarts a lease's time to live.
    fn keep_alive(&self, keyspace: Sharding, lease: u64) -> impl Future<Output = Outcome<()>> + Send;

    /// Ends a lease and deletes its keys.
    fn revoke(&self, keyspace: Sharding, lease: u64) -> impl Future<Output = Outcome<()>> + Send;
}

/// Keys that transactions combine.
const GROUP_KEYS: usize = 8;

/// A group of a workload's keys, in key order within each keyspace. The range keyspace is split at `h` and `p`, so its
/// first two keys share a shard, and a scan of more covers the keys of other groups too.
fn group(workload: &str, number: u64) -> Vec<Key> {
    let key = |(at, letter)| {
        let keyspace = if at < GROUP_KEYS / 2 { Sharding::Range } else { Sharding::Hash };
        Key { keyspace, name: format!("{letter}/{workload}/{number}/{at}") }
    };
    "bbmtbbbb".chars().enumerate().map(key).collect()
}

/// A key at which the range keyspace may be split, chosen by `draw`. None lies within a group's keys of one letter,
/// which plain scans and batches count on.
#[must_use]
pub fn split_point(draw: u64) -> String {
    const LETTERS: [char; 3] = ['b', 'm', 't'];
    const SUFFIXES: [&str; 8] = ["", "-r0", "-r1", "-t1", "/", "/c", "/list-append/2", "/s"];
    let draw = draw as usize;
    format!("{}{}", LETTERS[draw % LETTERS.len()], SUFFIXES[draw / LETTERS.len() % SUFFIXES.len()])
}

/// Decodes a stored key or value.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
