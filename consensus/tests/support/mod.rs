//! Shared test fixtures: a cluster, simulated machines with disks and clocks, write commands and a wait helper.

mod cluster;
mod network;
mod shards;

pub use cluster::{CLUSTER, Setup, TestCluster};
pub use network::{Port, Receiver, TestNetwork};
pub use shards::{SHARD, first_replica_of, keyspace_of, map_of, node_row, settings, shard_config};

use bytes::Bytes;
use kvorum_consensus::{Clock, Env, IdleProbe, RequestContext, replicator::ReadResult};
use kvorum_storage::{
    Blocking, Condition, Engine, Operation, RequestId, WriteCommand, engine,
    journal::{self, JournalOptions, MemJournal},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Unix milliseconds when a test begins.
pub const BEGIN_MS: u64 = 1_700_000_000_000;

/// The default wait timeout. Time is paused, so waiting costs nothing.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a machine that outlives a process.
#[derive(Clone, Default)]
pub struct Machine {
    pub engine: engine::mem::MemDisk,
    pub journal: journal::MemDisk,
    /// How many times a process was started here.
    pub starts: u64,
    /// Its clock offset.
    pub ahead_ms: Arc<AtomicI64>,
    /// How long its CPU takes to become idle.
    pub idle_after: Duration,
}

impl Machine {
    /// A new machine with a copy of the data directory, as restored from a backup.
    pub fn image(&self) -> Machine {
        Machine {
            engine: self.engine.duplicate(),
            journal: self.journal.image(),
            starts: self.starts,
            ahead_ms: Arc::default(),
            idle_after: self.idle_after,
        }
    }

    /// Discards everything that is not durable.
    pub fn lose_power(&self) {
        self.engine.lose_power();
        self.journal.lose_power(|_| false);
    }

    /// The environment of a process on this machine, and its journal.
    pub fn env(
        &self,
        engine: Arc<dyn Engine>,
        port: Port,
        started_at: Instant,
        options: JournalOptions,
    ) -> (Env, Arc<MemJournal>) {
        let journal = MemJournal::open(self.journal.clone(), options).expect("the journal opens");
        let ahead_ms = Arc::clone(&self.ahead_ms);
        let idle_after = self.idle_after;
        let env = Env {
            engine,
            journal: journal.clone(),
            seed: port.from.0,
            transport: Arc::new(port),
            clock: Clock::new(move || {
                let true_time_ms = BEGIN_MS + started_at.elapsed().as_millis() as u64;
                true_time_ms.saturating_add_signed(ahead_ms.load(Ordering::SeqCst))
            }),
            blocking: Blocking::inline(),
            idle_probe: if idle_after.is_zero() {
                IdleProbe::idle()
            } else {
                IdleProbe::new(move |_| Box::pin(sleep(idle_after)))
            },
        };
        (env, journal)
    }
}

/// A nonce that is unique per process start.
pub fn boot_nonce() -> u64 {
    static NONCES: AtomicU64 = AtomicU64::new(1_000);
    NONCES.fetch_add(1, Ordering::Relaxed)
}

pub fn context(timeout_ms: u64) -> RequestContext {
    RequestContext { timeout: Duration::from_millis(timeout_ms), ..RequestContext::default() }
}

pub fn put(key: &str, value: &str, ttl_ms: Option<u64>) -> WriteCommand {
    let operation = Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ttl_ms,
        condition: Condition::Always,
        return_previous: false,
    };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

pub fn increment(key: &str, request: Option<RequestId>) -> WriteCommand {
    let key = Bytes::copy_from_slice(key.as_bytes());
    WriteCommand {
        request,
        principal: None,
        operations: vec![Operation::Increment { key, delta: 1, return_previous: false }],
    }
}

/// The value that a read found.
pub fn text_of(found: ReadResult) -> Option<String> {
    Some(String::from_utf8(found.entry?.value?.to_vec()).expect("tests write UTF-8"))
}

/// Polls until `holds` is true, and fails the test after `WAIT_TIMEOUT`.
pub async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out after {WAIT_TIMEOUT:?} waiting for: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}
