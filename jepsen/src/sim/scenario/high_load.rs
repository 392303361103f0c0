//! High-load scenario: many fast clients and many shards on busy CPUs, which triggers cross-shard batching.
//!
//! **Invariant.** Derived from the seed with its own random stream, so it does not affect other scenarios.

use crate::sim::env::rng::SimRng;
use kvorum_consensus::IdleProbe;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;

/// Number of clients under high load.
pub const CLIENTS: u64 = 20;

/// Maximum think time of a client.
pub const THINK_MS_MAX: u64 = 3;

/// Registers per first letter: enough that every shard has some.
pub const REGISTERS: u64 = 16;

/// Clients are active only for this long at the start of each period. That is cheaper to simulate, and makes
/// cross-shard batching start and stop repeatedly.
const BURST_MS: u64 = 150;
const PERIOD_MS: u64 = 700;

/// Parameters of the high-load scenario.
#[derive(Clone, Copy, Debug)]
pub struct HighLoad {
    /// Shard count of the hash-sharded keyspace.
    pub shards: u32,
    /// Upper bound on the time until the CPU becomes idle.
    idle_after_ms: u64,
}

impl HighLoad {
    /// `Some` for seeds that end in 8.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, "crowd");
        (seed % 10 == 8).then(|| HighLoad { shards: rng.within(12..17) as u32, idle_after_ms: *rng.pick(&[3, 8, 40]) })
    }
}

/// Time from `elapsed` to the next burst; zero during a burst.
#[must_use]
pub fn until_burst(elapsed: Duration) -> Duration {
    let at_ms = elapsed.as_millis() as u64 % PERIOD_MS;
    Duration::from_millis(if at_ms < BURST_MS { 0 } else { PERIOD_MS - at_ms })
}

/// The CPU idle probe for one boot of a node. `idle_waits` counts the waits on it.
pub fn idle_probe(high_load: Option<HighLoad>, seed: u64, idle_waits: &Arc<AtomicUsize>) -> IdleProbe {
    let Some(HighLoad { idle_after_ms, .. }) = high_load else { return IdleProbe::idle() };
    let rng = Mutex::new(SimRng::new(seed, "lulls"));
    let idle_waits = Arc::clone(idle_waits);
    IdleProbe::new(move |_| {
        idle_waits.fetch_add(1, Ordering::Relaxed);
        Box::pin(sleep(rng.lock().millis(0..idle_after_ms)))
    })
}

impl fmt::Display for HighLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crowded: {CLIENTS} clients, lulls within {} ms", self.idle_after_ms)
    }
}
