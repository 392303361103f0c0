//! Replaced: writes of this node that those of another one have taken the place of, perhaps without having seen them.
//!
//! **Invariant.** Only the last writer's rule loses anything, and only where something is owed can a coordinator have
//! missed what it replaces; while nothing is, nothing is noted.
//!
//! **Deliberately absent.** Whether it had seen them: its vector says so, and `consensus` asks for that.

use super::ApShard;
use crate::entry::Entry;
use kvorum_api::{Dot, MergeRule, NodeId, Version};
use std::sync::atomic::Ordering;

/// So many are remembered: a count that misses some is still a lower bound.
const OVERWRITTEN_MAX: usize = 100_000;

/// A write that was coordinated here and is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverwrittenWrite {
    /// Its name.
    pub dot: Dot,
    /// Its version.
    pub version: Version,
    /// The node that coordinated what took its place.
    pub by: NodeId,
}

impl ApShard {
    /// Notes a write of this node that is about to be replaced by one of another.
    pub(super) fn record_overwritten(&self, stored: &Entry, incoming: &Entry) {
        let (here, by) = (self.spec.node, incoming.version.actor.node);
        if stored.version.actor.node != here
            || by == here
            || incoming.version <= stored.version
            || incoming.rule != MergeRule::Lww
        {
            return;
        }
        let has_hints = self
            .hints
            .lock()
            .values()
            .any(|pending| pending.peer_hints.keys > 0 || pending.peer_hints.needs_full_repair);
        if let Some(dot) = stored.dot().filter(|_| has_hints) {
            let mut recorded = self.overwritten.lock();
            if recorded.len() < OVERWRITTEN_MAX {
                recorded.push(OverwrittenWrite { dot, version: stored.version, by });
            }
        }
    }

    /// Writes of this node that those of that one have replaced since this was last asked.
    pub fn take_overwritten(&self, by: NodeId) -> Vec<OverwrittenWrite> {
        self.overwritten.lock().extract_if(.., |write| write.by == by).collect()
    }

    /// So many more writes that were coordinated here have lost to one that had not seen them.
    pub fn add_lost_updates(&self, count: u64) {
        self.lost_updates.fetch_add(count, Ordering::Relaxed);
    }
}
