//! Lost updates: writes that one who had not seen them has replaced.
//!
//! Where the last writer wins, one of two writes that did not know of each other is gone without a word. Whoever
//! coordinated the loser counts it, when one of two things proves that the winner had not seen it:
//!
//! - the loser reaches the winner's coordinator for the first time, which says so in its answer;
//! - the winner comes, and the vector of its coordinator lacks the loser.
//!
//! **Invariant.** The count is a lower bound: a write is counted once, and only with that proof. What one coordinator
//! was told to write over, or what a crash took out of the count, is not in it.

use super::replica::ApReplica;
use kvorum_api::Version;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// So many of the last losses are remembered: several may tell of one.
const REMEMBERED_MAX: usize = 10_000;

/// The last writes that were counted.
#[derive(Debug, Default)]
pub(super) struct LostUpdates(Mutex<BTreeSet<Version>>);

impl LostUpdates {
    /// How many of these were not counted yet.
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

impl ApReplica {
    /// Those of these writes that were coordinated on this node are lost.
    pub(super) fn count_lost_updates(&self, versions: impl Iterator<Item = Version>) {
        let own = versions.filter(|version| version.actor.node == self.shared.me());
        let lost = self.lost_updates.count(own);
        if lost > 0 {
            self.shard.add_lost_updates(lost);
        }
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
