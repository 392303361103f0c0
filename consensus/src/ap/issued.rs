//! Issued: what this node has given out in this life, shard by shard.
//!
//! **Invariant.** A dot and a version are given once in a life, and a life is an actor: a shard that leaves the node
//! and comes back goes on where it was.

use kvorum_api::{ShardId, Stamp};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// What was given out in one shard.
#[derive(Debug, Default)]
pub(crate) struct DotAllocator {
    /// By whoever serves the queue, and there is one at a time.
    dots: AtomicU64,
    /// The highest stamp given out or seen.
    highest: AtomicU64,
}

impl DotAllocator {
    /// The number of the next dot.
    pub(super) fn next_dot(&self) -> u64 {
        self.dots.load(Ordering::Acquire) + 1
    }

    /// So many more were given.
    pub(super) fn advance(&self, dots: usize) {
        self.dots.fetch_add(dots as u64, Ordering::AcqRel);
    }

    pub(super) fn highest(&self) -> Stamp {
        Stamp(self.highest.load(Ordering::Acquire))
    }

    pub(super) fn observe(&self, stamp: Stamp) {
        self.highest.fetch_max(stamp.0, Ordering::AcqRel);
    }
}

/// Of every shard that this node has held in this life.
#[derive(Debug, Default)]
pub(crate) struct DotAllocators(Mutex<BTreeMap<ShardId, Arc<DotAllocator>>>);

impl DotAllocators {
    pub(super) fn of(&self, shard: ShardId) -> Arc<DotAllocator> {
        self.0.lock().entry(shard).or_default().clone()
    }
}
