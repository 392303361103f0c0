//! Workloads: the operations that clients run against a real cluster, and the checkers for their histories.
//!
//! Each `Caller` runs one operation at a time through the client library, and a `Recorder` writes the history. To add a
//! workload, implement [`Workload`] in a new file and add a row to [`KINDS`].
//!
//! **Invariant.** Every operation is recorded before it is sent and again when it completes. An error's effect decides
//! between failed and unknown. Written values are unique wherever a checker can use that.

mod adapter;
mod ap;
mod bounded;
mod caller;
mod cas_register;
mod conditional_put;
pub mod converted;
pub mod expiry;
pub mod feed;
mod increment;
mod keys;
mod keyspace_pair;
pub mod open_loop;
pub mod progress;
mod recorder;
mod redis;
mod register;
mod retry;
mod scan;
mod sessions;
mod set;
pub mod snapshot;
pub mod txn;

pub use adapter::Adapters;
pub use ap::ZONED;
pub use caller::{Call, CallError, Caller, CallerConfig, receipt_of, value_of};
pub use recorder::{Recorder, Sample};
pub use redis::{BOUNDED_CACHE, TYPED};
pub use sessions::REDIS_SESSIONS;

use adapter::{Protocol, ViaAdapter};
use anyhow::Result;
use feed::{Aggregates, Caches, ClusterStore, Consumers, IndexLookups, Watches, Webhooks};
use futures::future::BoxFuture;
use kvorum_api::Mode;
use txn::{Bank, Dependencies, LibraryLocks, Model, Mutexes};

/// The behavior of one workload's clients.
pub trait Workload: Send + Sync {
    /// Run once by one client, before any fault.
    fn prepare<'a>(&'a self, _caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// One operation of one client.
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()>;

    /// Run once by one client after healing: the reads that show what survived.
    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>>;
}

/// A kind of workload.
pub struct WorkloadKind {
    /// Its name in experiments.
    pub name: &'static str,
    /// Description for the user.
    pub about: &'static str,
    /// The checkers for its history.
    pub checks: &'static [&'static str],
    /// Default number of clients.
    pub clients: u64,
    pub make: fn() -> Box<dyn Workload>,
}

impl WorkloadKind {
    /// Whether it needs the HTTP or Redis listener.
    #[must_use]
    pub fn uses_adapter(&self) -> bool {
        self.name.starts_with("http-") || self.name.starts_with("redis-")
    }
}

/// All workloads.
pub const KINDS: &[WorkloadKind] = &[
    WorkloadKind {
        name: "register",
        about: "linearizable reads and writes of unique values",
        checks: &["register", "versions", "receipts"],
        clients: 6,
        make: || Box::new(register::Register::default()),
    },
    WorkloadKind {
        name: "large-register",
        about: "the same with values of up to 1 MiB; give it a low rate",
        checks: &["register", "versions", "receipts"],
        clients: 3,
        make: || Box::new(register::Register::large()),
    },
    WorkloadKind {
        name: "cas-register",
        about: "reads, writes and compare-and-set on few values",
        checks: &["cas-register"],
        clients: 5,
        make: || Box::new(cas_register::CasRegister::default()),
    },
    WorkloadKind {
        name: "set",
        about: "adds of unique elements, and linearizable scans of one shard that show them all",
        checks: &["set"],
        clients: 5,
        make: || Box::new(set::Set::default()),
    },
    WorkloadKind {
        name: "scan",
        about: "full scans over several shards, upwards and downwards, against a known set that grows",
        checks: &["set"],
        clients: 4,
        make: || Box::new(scan::Scans),
    },
    WorkloadKind {
        name: "increment",
        about: "increments that return the new value, and reads",
        checks: &["counter", "linearizable-counter"],
        clients: 5,
        make: || Box::new(increment::Increments::default()),
    },
    WorkloadKind {
        name: "conditional-put",
        about: "unique ids generated with put-if-absent",
        checks: &["unique-ids"],
        clients: 5,
        make: || Box::new(conditional_put::ConditionalPut::default()),
    },
    WorkloadKind {
        name: "retry",
        about: "increments with short timeouts, retried under the same request id: each applies at most once",
        checks: &["counter", "linearizable-counter"],
        clients: 5,
        make: || Box::new(retry::Retries::default()),
    },
    WorkloadKind {
        name: "sessions",
        about: "sessions that go from node to node with their token, at level session",
        checks: &["sessions", "session-values", "cp-sessions", "versions", "receipts"],
        clients: 5,
        make: || Box::new(sessions::Sessions::default()),
    },
    WorkloadKind {
        name: "bounded",
        about: "writes, and reads at bounded staleness and at level local from one node each",
        checks: &["receipts", "versions"],
        clients: 6,
        make: || Box::new(bounded::Bounded),
    },
    WorkloadKind {
        name: "ap-register",
        about: "ap: registers with one writer each, written, deleted and read at quorum through any node",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ap::ApRegisters::default()),
    },
    WorkloadKind {
        name: "ap-shared-register",
        about: "ap: registers that all clients write and read at quorum, which must be linearizable",
        checks: &["register"],
        clients: 8,
        make: || Box::new(ap::ApSharedRegisters::default()),
    },
    WorkloadKind {
        name: "ap-default-register",
        about: "ap: the same at the default levels, without a session",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ap::ApSharedRegisters::with_default_levels()),
    },
    WorkloadKind {
        name: "ap-set",
        about: "ap: adds to sets that one replica acknowledges; in the end every node has them all",
        checks: &["set"],
        clients: 5,
        make: || Box::new(ap::ApSets::default()),
    },
    WorkloadKind {
        name: "ap-counter",
        about: "ap: increments and reads of counters at quorum, through any node",
        checks: &["counter"],
        clients: 5,
        make: || Box::new(ap::ApCounters::default()),
    },
    WorkloadKind {
        name: "redis-ap-typed",
        about: "ap: increments and reads of strings, hash fields and scores at quorum, through any node",
        checks: &["counter"],
        clients: 5,
        make: || Box::new(redis::TypedCounters::default()),
    },
    WorkloadKind {
        name: "ap-sessions",
        about: "ap: sessions that go from node to node with their token",
        checks: &["sessions", "session-values"],
        clients: 5,
        make: || Box::new(ap::ApSessions::default()),
    },
    WorkloadKind {
        name: "ap-zones",
        about: "ap: registers that each zone writes and reads at local_quorum; in the end all zones agree",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ap::ApZones::default()),
    },
    WorkloadKind {
        name: "converted-register",
        about: "reads, writes and deletes in the keyspace of the fault convert, whatever its mode",
        checks: &["register"],
        clients: 6,
        make: || Box::new(converted::Converted::registers()),
    },
    WorkloadKind {
        name: "converted-counter",
        about: "reads of counters in that keyspace, and increments while it is cp",
        checks: &["counter", "linearizable-counter"],
        clients: 3,
        make: || Box::new(converted::Converted::counters()),
    },
    WorkloadKind {
        name: "watch",
        about: "writes, and watches that are polled, confirmed and resumed from their cursors",
        checks: &["watch"],
        clients: 4,
        make: || Box::new(Watches::new(ClusterStore::new(Mode::Cp))),
    },
    WorkloadKind {
        name: "ap-watch",
        about: "ap: writes, and watches that must never go back and must converge",
        checks: &["ap-watch"],
        clients: 4,
        make: || Box::new(Watches::new(ClusterStore::new(Mode::Ap))),
    },
    WorkloadKind {
        name: "cache",
        about: "reads and writes through near caches of every strategy, and flushes of write-behind",
        checks: &["cache"],
        clients: 4,
        make: || Box::new(Caches::new(ClusterStore::new(Mode::Cp))),
    },
    WorkloadKind {
        name: "ap-cache",
        about: "ap: reads, writes and flushes through near caches",
        checks: &["cache"],
        clients: 4,
        make: || Box::new(Caches::new(ClusterStore::new(Mode::Ap))),
    },
    WorkloadKind {
        name: "aggregate",
        about: "writes of JSON rows, and their counts and sums by group, with and without the mirror",
        checks: &["aggregate"],
        clients: 4,
        make: || Box::new(Aggregates(ClusterStore::new(Mode::Cp))),
    },
    WorkloadKind {
        name: "ap-aggregate",
        about: "ap: writes of JSON rows, and their counts and sums at quorum",
        checks: &["aggregate"],
        clients: 4,
        make: || Box::new(Aggregates(ClusterStore::new(Mode::Ap))),
    },
    WorkloadKind {
        name: "index",
        about: "writes of JSON rows, and lookups through an index that is dropped and built again",
        checks: &["aggregate"],
        clients: 4,
        make: || Box::new(IndexLookups::default()),
    },
    WorkloadKind {
        name: "consumer",
        about: "writes, and workers that share two consumers: some are slow, crash or give their batch back",
        checks: &["consumer"],
        clients: 4,
        make: || Box::new(Consumers::pulling()),
    },
    WorkloadKind {
        name: "webhook",
        about: "writes, whose events go to a webhook that is down, slow or rejects some, and to dead letters",
        checks: &["consumer"],
        clients: 2,
        make: || Box::new(Webhooks::default()),
    },
    WorkloadKind {
        name: "list-append",
        about: "transactions that read, scan and append to lists in several shards of two keyspaces",
        checks: &["list-append"],
        clients: 5,
        make: || Box::new(Dependencies::new(txn::ClusterStore, Model::ListAppend)),
    },
    WorkloadKind {
        name: "rw-register",
        about: "transactions that read, scan and write registers in several shards of two keyspaces",
        checks: &["rw-register"],
        clients: 5,
        make: || Box::new(Dependencies::new(txn::ClusterStore, Model::RwRegister)),
    },
    WorkloadKind {
        name: "long-fork",
        about: "keys that are written once, and transactions that must see them appear in one order",
        checks: &["long-fork"],
        clients: 4,
        make: || Box::new(Dependencies::new(txn::ClusterStore, Model::LongFork)),
    },
    WorkloadKind {
        name: "bank",
        about: "transfers between accounts, and reads of all accounts that must show the same total",
        checks: &["bank"],
        clients: 5,
        make: || Box::new(Bank::new(txn::ClusterStore)),
    },
    WorkloadKind {
        name: "snapshot",
        about: "transfers and other writes, read at one moment by scans, queries, exports, Flight and watches",
        checks: &["snapshot"],
        clients: 5,
        make: || Box::new(snapshot::ClusterStore::workload()),
    },
    WorkloadKind {
        name: "mutex",
        about: "locks with leases and fencing tokens, which are released, kept alive or left to expire",
        checks: &["mutex"],
        clients: 4,
        make: || Box::new(LibraryLocks(Mutexes(txn::ClusterStore))),
    },
    WorkloadKind {
        name: "progress",
        about: "requests, watches and lock waiters that must get on in time while a majority is healthy",
        checks: &["progress"],
        clients: 6,
        make: || Box::new(progress::Progress::default()),
    },
    WorkloadKind {
        name: "expiry",
        about: "writes with a time to live, deletes and reads, in CP and AP, judged by the harness's own clock",
        checks: &["expiry"],
        clients: 4,
        make: || Box::new(expiry::Expiry::default()),
    },
    WorkloadKind {
        name: "http-register",
        about: "reads and writes of unique values through HTTP",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ViaAdapter::registers(Protocol::Http)),
    },
    WorkloadKind {
        name: "http-ap-register",
        about: "ap: the same at the default levels, without a session",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ViaAdapter::ap_registers(Protocol::Http)),
    },
    WorkloadKind {
        name: "http-sessions",
        about: "sessions that go from node to node with their last HTTP header, and also run transactions",
        checks: &["session-values", "cp-sessions"],
        clients: 5,
        make: || Box::new(sessions::HttpSessions::default()),
    },
    WorkloadKind {
        name: "redis-sessions",
        about: "Redis connections that read at level session, and also run transactions",
        checks: &["session-values", "cp-sessions"],
        clients: 6,
        make: || Box::new(sessions::RedisSessions::default()),
    },
    WorkloadKind {
        name: "http-increment",
        about: "increments and reads through HTTP",
        checks: &["counter", "linearizable-counter"],
        clients: 6,
        make: || Box::new(ViaAdapter::counters(Protocol::Http)),
    },
    WorkloadKind {
        name: "redis-register",
        about: "reads and writes of unique values through the Redis protocol",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ViaAdapter::registers(Protocol::Redis)),
    },
    WorkloadKind {
        name: "redis-ap-register",
        about: "ap: the same at the default levels, where a read must show other connections' writes",
        checks: &["register"],
        clients: 6,
        make: || Box::new(ViaAdapter::ap_registers(Protocol::Redis)),
    },
    WorkloadKind {
        name: "redis-increment",
        about: "increments and reads through the Redis protocol",
        checks: &["counter", "linearizable-counter"],
        clients: 6,
        make: || Box::new(ViaAdapter::counters(Protocol::Redis)),
    },
    WorkloadKind {
        name: "redis-script",
        about: "Lua scripts that read and append to lists in several shards",
        checks: &["list-append"],
        clients: 4,
        make: || Box::new(redis::Appends::new(redis::Wrapper::Script)),
    },
    WorkloadKind {
        name: "redis-multi",
        about: "MULTI of more than 1,000 keys that reads and appends to lists in several shards",
        checks: &["list-append"],
        clients: 2,
        make: || Box::new(redis::Appends::new(redis::Wrapper::Multi)),
    },
    WorkloadKind {
        name: "redis-lock",
        about: "locks that are taken with SET NX, and released by a script or left to expire",
        checks: &["mutex"],
        clients: 4,
        make: || Box::new(redis::Locks::default()),
    },
    WorkloadKind {
        name: "redis-pubsub",
        about: "a publisher and a subscriber of one channel on each node",
        checks: &["pubsub"],
        clients: 4,
        make: || Box::new(redis::PubSub::default()),
    },
    WorkloadKind {
        name: "redis-queue",
        about: "pushes, and plain and blocking pops and moves, on short lists and on backlogs in pages",
        checks: &["queue"],
        clients: 4,
        make: || Box::new(redis::Queues::default()),
    },
    WorkloadKind {
        name: "redis-shard-queue",
        about: "the same with all lists in one shard",
        checks: &["queue"],
        clients: 4,
        make: || Box::new(redis::Queues::in_one_shard()),
    },
    WorkloadKind {
        name: "redis-pipeline",
        about: "scripts and mixed pipelines that read and append to lists and strings in one shard",
        checks: &["list-append"],
        clients: 4,
        make: || Box::new(redis::Pipelines::default()),
    },
    WorkloadKind {
        name: "redis-stream",
        about: "adds to a stream, plain and blocking reads, and a consumer group",
        checks: &["stream"],
        clients: 4,
        make: || Box::new(redis::Streams::default()),
    },
    WorkloadKind {
        name: "redis-cache",
        about: "the locks of redis-lock in a full bounded keyspace, which must keep its size, locks and queues",
        checks: &["mutex"],
        clients: 4,
        make: || Box::new(redis::FullCache::default()),
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_names_are_unique_and_all_have_checks() {
        let mut names: Vec<&str> = KINDS.iter().map(|kind| kind.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), KINDS.len());
        assert!(KINDS.iter().all(|kind| !kind.checks.is_empty() && kind.clients > 0));
    }
}
