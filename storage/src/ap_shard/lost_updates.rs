//! Lost-update accounting: records local writes that another node's writes overwrote, possibly without having seen
//! them.
//!
//! Only LWW loses updates, and a coordinator can have missed a write only while hints or a full repair are pending, so
//! nothing is recorded otherwise. The `consensus` crate checks the other node's version vector to decide whether it had
//! seen the write.

use super::ApShard;
use crate::entry::Entry;
use kvorum_api::{Dot, MergeRule, NodeId, Version};
use std::sync::atomic::Ordering;

/// The most overwritten writes that are kept. The count is a lower bound, so dropping some is safe.
const OVERWRITTEN_MAX: usize = 100_000;

/// A locally coordinated write that was overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverwrittenWrite {
    pub dot: Dot,
    pub version: Version,
    /// The node that coordinated the winning write.
    pub by: NodeId,
}

impl ApShard {
    /// Records a local write that another node's write is about to overwrite.
    pub(super) fn record_overwritten(&self, stored: &Entry, incoming: &Entry) {
        let here = self.spec.node;
        let by = incoming.version.actor.node;
        if stored.version.actor.node != here
            || by == here
            || stored.touch.is_some()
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
        if has_hints && let Some(dot) = stored.dot() {
            let mut recorded = self.overwritten.lock();
            if recorded.len() < OVERWRITTEN_MAX {
                recorded.push(OverwrittenWrite { dot, version: stored.version, by });
            }
        }
    }

    /// Takes the local writes that node `by` has overwritten since the last call.
    pub fn take_overwritten(&self, by: NodeId) -> Vec<OverwrittenWrite> {
        self.overwritten.lock().extract_if(.., |write| write.by == by).collect()
    }

    /// Counts local writes that lost to a write that had not seen them.
    pub fn add_lost_updates(&self, count: u64) {
        self.lost_updates.fetch_add(count, Ordering::Relaxed);
    }
}
