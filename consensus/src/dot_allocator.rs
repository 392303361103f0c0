//! Allocators of the dots and stamps of AP shards. They belong to the node, because they outlive a replica.
//!
//! **Invariant.** An actor (one boot of a node) issues each dot and version once. A shard that leaves the node and
//! returns continues its counters.

use kvorum_api::{ShardId, Stamp};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// The counters of one shard.
#[derive(Debug, Default)]
pub(crate) struct DotAllocator {
    /// Advanced only by the single task that starts rounds.
    dots: AtomicU64,
    /// The highest stamp issued or observed.
    highest: AtomicU64,
}

impl DotAllocator {
    /// The counter of the next dot.
    pub(crate) fn next_dot(&self) -> u64 {
        self.dots.load(Ordering::Acquire) + 1
    }

    /// Marks the next `dots` dots as used.
    pub(crate) fn advance(&self, dots: usize) {
        self.dots.fetch_add(dots as u64, Ordering::AcqRel);
    }

    pub(crate) fn highest(&self) -> Stamp {
        Stamp(self.highest.load(Ordering::Acquire))
    }

    pub(crate) fn observe(&self, stamp: Stamp) {
        self.highest.fetch_max(stamp.0, Ordering::AcqRel);
    }
}

/// The allocators of every shard this node has held during this boot.
#[derive(Debug, Default)]
pub(crate) struct DotAllocators(Mutex<BTreeMap<ShardId, Arc<DotAllocator>>>);

impl DotAllocators {
    pub(crate) fn of(&self, shard: ShardId) -> Arc<DotAllocator> {
        self.0.lock().entry(shard).or_default().clone()
    }
}
