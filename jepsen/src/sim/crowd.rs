//! Crowd: a world of many hurried clients and many shards on scarce processors, so that entries leave in convoys.
//!
//! **Invariant.** A function of the seed, with a stream of its own: the other worlds are what they would be without it.

use super::chance::SimRng;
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

/// Clients of a crowded world.
pub const CLIENTS: u64 = 20;

/// Milliseconds that they think at most.
pub const THINK_MS_MAX: u64 = 3;

/// Registers for each first letter: enough for every shard to have some.
pub const REGISTERS: u64 = 16;

/// They hurry for the first milliseconds of every period, and keep still for the rest of it: that is cheaper to
/// simulate, and convoys begin and end again and again.
const BURST_MS: u64 = 150;
const PERIOD_MS: u64 = 700;

/// What makes a world crowded.
#[derive(Clone, Copy, Debug)]
pub struct HighLoad {
    /// Of the keyspace that is sharded by hash.
    pub shards: u32,
    /// A lull comes after fewer milliseconds.
    idle_after_ms: u64,
}

impl HighLoad {
    /// Of a seed that ends in 8; `None` for the others.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, "crowd");
        (seed % 10 == 8).then(|| HighLoad { shards: rng.within(12..17) as u32, idle_after_ms: *rng.pick(&[3, 8, 40]) })
    }
}

/// How long a client that has worked for `elapsed` waits for the next rush.
#[must_use]
pub fn until_burst(elapsed: Duration) -> Duration {
    let at_ms = elapsed.as_millis() as u64 % PERIOD_MS;
    Duration::from_millis(if at_ms < BURST_MS { 0 } else { PERIOD_MS - at_ms })
}

/// The processor of one life of a node; `idle_waits` counts how often it was asked for one.
pub fn idle_probe(high_load: Option<HighLoad>, seed: u64, idle_waits: &Arc<AtomicUsize>) -> IdleProbe {
    let Some(HighLoad { idle_after_ms, .. }) = high_load else { return IdleProbe::idle() };
    let (rng, idle_waits) = (Mutex::new(SimRng::new(seed, "lulls")), Arc::clone(idle_waits));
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
