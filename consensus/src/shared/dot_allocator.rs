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
use tokio::time::Instant;

/// How far one unverified stamp may raise the highest. Stamps that are ahead of the clock grow by one step for each
/// write, so this is room for over six million writes that the replica has missed.
const ALLOWANCE_MAX: u64 = Stamp::from_ms(100).0;

/// The allowance returns at a sixteenth of the speed of time, so the clock catches up whatever clients send.
const ALLOWANCE_PER_MS: u64 = Stamp::from_ms(1).0 / 16;

/// The counters of one shard.
#[derive(Debug, Default)]
pub(crate) struct DotAllocator {
    /// Advanced only by the single task that starts rounds.
    dots: AtomicU64,
    /// The highest stamp issued or observed.
    highest: AtomicU64,
    /// How much of the allowance for unverified stamps was used up, and when.
    used: Mutex<Option<(u64, Instant)>>,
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

    /// Observes a stamp that a client claims to have seen, unless it is too far above the highest. Returns whether it
    /// did.
    pub(crate) fn observe_unverified(&self, stamp: Stamp, now: Instant) -> bool {
        let mut used = self.used.lock();
        let step = stamp.0.saturating_sub(self.highest().0);
        if step == 0 {
            return true;
        }
        let still_used = used.map_or(0, |(steps, at)| {
            steps.saturating_sub(now.saturating_duration_since(at).as_millis() as u64 * ALLOWANCE_PER_MS)
        });
        if step > ALLOWANCE_MAX - still_used {
            return false;
        }
        *used = Some((still_used + step, now));
        self.observe(stamp);
        true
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn forged_stamps_advance_more_slowly_than_time() {
        let allocator = DotAllocator::default();
        let began = Instant::now();
        assert!(!allocator.observe_unverified(Stamp(u64::MAX), began));
        for ms in 0..16_000 {
            let forged = Stamp(allocator.highest().0 + Stamp::from_ms(10).0);
            allocator.observe_unverified(forged, began + Duration::from_millis(ms));
        }
        assert!((1_000..=1_100).contains(&allocator.highest().ms()), "{}", allocator.highest());
    }
}
