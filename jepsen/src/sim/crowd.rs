//! Crowd: a world of many hurried clients and many shards on scarce processors, so that entries leave in convoys.
//!
//! **Invariant.** A function of the seed, with a stream of its own: the other worlds are what they would be without it.

use super::chance::Chance;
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
pub const THINKS_MS: u64 = 3;

/// Registers for each first letter: enough for every shard to have some.
pub const REGISTERS: u64 = 16;

/// They hurry for the first milliseconds of every period, and keep still for the rest of it: that is cheaper to
/// simulate, and convoys begin and end again and again.
const RUSH_MS: u64 = 150;
const PERIOD_MS: u64 = 700;

/// What makes a world crowded.
#[derive(Clone, Copy, Debug)]
pub struct Crowd {
    /// Of the keyspace that is sharded by hash.
    pub shards: u32,
    /// A lull comes after fewer milliseconds.
    lull_ms: u64,
}

impl Crowd {
    /// Of a seed that ends in 8; `None` for the others.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        let mut chance = Chance::new(seed, "crowd");
        (seed % 10 == 8).then(|| Crowd { shards: chance.within(12..17) as u32, lull_ms: *chance.pick(&[3, 8, 40]) })
    }
}

/// How long a client that has worked for `elapsed` waits for the next rush.
#[must_use]
pub fn until_rush(elapsed: Duration) -> Duration {
    let at_ms = elapsed.as_millis() as u64 % PERIOD_MS;
    Duration::from_millis(if at_ms < RUSH_MS { 0 } else { PERIOD_MS - at_ms })
}

/// The processor of one life of a node; `lulls` counts how often it was asked for one.
pub fn processor(crowd: Option<Crowd>, seed: u64, lulls: &Arc<AtomicUsize>) -> IdleProbe {
    let Some(Crowd { lull_ms, .. }) = crowd else { return IdleProbe::idle() };
    let (chance, lulls) = (Mutex::new(Chance::new(seed, "lulls")), Arc::clone(lulls));
    IdleProbe::new(move |_| {
        lulls.fetch_add(1, Ordering::Relaxed);
        Box::pin(sleep(chance.lock().millis(0..lull_ms)))
    })
}

impl fmt::Display for Crowd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crowded: {CLIENTS} clients, lulls within {} ms", self.lull_ms)
    }
}
