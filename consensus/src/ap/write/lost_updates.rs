//! Counts lost updates: LWW writes overwritten by a concurrent write.
//!
//! The coordinator of the losing write counts it when there is proof that the winner had not seen it:
//!
//! - the loser reaches the winner's coordinator for the first time, which reports this in its response;
//! - the winner arrives, and its coordinator's version vector does not cover the loser.
//!
//! **Invariant.** The count is a lower bound. A write is counted once, and only with such proof. Overwrites through the
//! same coordinator and counts lost in a crash are not included.

use kvorum_api::Version;
use kvorum_storage::ap_shard::ApShard;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// How many recent losses are kept for deduplication, since several replicas may report the same one.
const REMEMBERED_MAX: usize = 10_000;

/// The most recently counted writes.
#[derive(Debug, Default)]
pub(crate) struct LostUpdates(Mutex<BTreeSet<Version>>);

impl LostUpdates {
    /// Counts those of `versions` that this node coordinated as lost updates of `shard`.
    pub(crate) fn record(&self, shard: &ApShard, versions: impl Iterator<Item = Version>) {
        let lost = self.count(versions.filter(|version| version.actor.node == shard.spec().node));
        if lost > 0 {
            shard.add_lost_updates(lost);
        }
    }

    /// Returns how many of these had not been counted yet.
    fn count(&self, lost: impl IntoIterator<Item = Version>) -> u64 {
        let mut known = self.0.lock();
        let mut count = 0;
        for version in lost {
            count += u64::from(known.insert(version));
            if known.len() > REMEMBERED_MAX {
                known.pop_first();
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn lost_update_is_counted_once() {
        let version = |stamp| Version { stamp: Stamp(stamp), ..Version::default() };
        let lost = LostUpdates::default();
        assert_eq!(lost.count([version(1), version(2), version(1)]), 2);
        assert_eq!(lost.count([version(2), version(3)]), 1);
        assert_eq!(lost.count((10..=REMEMBERED_MAX as u64 + 20).map(version)), REMEMBERED_MAX as u64 + 11);
        assert_eq!(lost.0.lock().len(), REMEMBERED_MAX);
    }
}
