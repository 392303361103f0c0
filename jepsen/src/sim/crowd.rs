//! Crowd: a world of many hurried clients and many shards on scarce processors, so that entries leave in convoys.
//!
//! **Invariant.** A function of the seed, with a stream of its own: the other worlds are what they would be without it.

use super::chance::Chance;
use kvorum_consensus::Processor;
use parking_lot::Mutex;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::time::sleep;

/// Of a thousand worlds, those that are crowded.
const CROWDED_PER_MILLE: u32 = 120;

/// Clients of a crowded world, and the milliseconds that they think at most.
pub const CLIENTS: u64 = 10;
pub const THINKS_MS: u64 = 10;

/// What makes a world crowded.
#[derive(Clone, Copy, Debug)]
pub struct Crowd {
    /// Of the keyspace that is sharded by hash.
    pub shards: u32,
    /// A lull comes after fewer milliseconds.
    lull_ms: u64,
}

impl Crowd {
    /// `None` = the world of this seed is not crowded.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        let mut chance = Chance::new(seed, "crowd");
        let is_crowded = chance.hits(CROWDED_PER_MILLE);
        is_crowded.then(|| Crowd { shards: chance.within(12..17) as u32, lull_ms: *chance.pick(&[2, 6, 40]) })
    }
}

/// The processor of one life of a node; `lulls` counts how often it was asked for one.
pub fn processor(crowd: Option<Crowd>, seed: u64, lulls: &Arc<AtomicUsize>) -> Processor {
    let Some(Crowd { lull_ms, .. }) = crowd else { return Processor::idle() };
    let (chance, lulls) = (Mutex::new(Chance::new(seed, "lulls")), Arc::clone(lulls));
    Processor::new(move |_| {
        lulls.fetch_add(1, Ordering::Relaxed);
        Box::pin(sleep(chance.lock().millis(0..lull_ms)))
    })
}

impl fmt::Display for Crowd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "crowded: {CLIENTS} clients, lulls within {} ms", self.lull_ms)
    }
}
