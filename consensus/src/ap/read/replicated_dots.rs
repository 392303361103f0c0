//! Tracks which dots (write ids) of this boot have reached a second replica.
//!
//! ```text
//!   coordinated here   1 2 3 4 5 6 7 8 9          replicated: 1 to 5, and 8
//!   reported to a reader as seen: 1 to 5, and the write it read
//! ```
//!
//! Later reads of a session must cover what it has seen. Reporting the whole local version vector would tie the session
//! to unreplicated writes it never read, and no replica could serve it if this node were lost.
//!
//! A replica that is catching up has hundreds of gaps in its vector, which no token has room for. It reports only the
//! first run of each actor.
//!
//! **Invariant.** A dot that was returned to the reader is never omitted.

use crate::ap::replica_core::ReplicaCore;
use kvorum_api::{Actor, VersionVector};
use kvorum_storage::Entry;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// With more unreplicated dots than this, the session vector omits none. The replica has then been isolated for long,
/// and its sessions depend on it.
const UNREPLICATED_DOTS_MAX: u64 = 256;

/// If one actor has this many runs of dots, the session vector keeps only the first run of each actor, so that it fits
/// into a token.
const SESSION_RUNS_LIMIT: usize = 4;

/// Dots of this boot that another replica also has.
#[derive(Debug, Default)]
pub(crate) struct ReplicatedDots {
    dots: Mutex<VersionVector>,
    /// All dots up to this counter are replicated.
    contiguous_max: AtomicU64,
}

impl ReplicatedDots {
    /// Records that another replica has every dot in `theirs`.
    pub(crate) fn merge_peer_vector(&self, actor: Actor, theirs: &VersionVector) {
        let mut dots = self.dots.lock();
        dots.join(theirs);
        self.contiguous_max.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }

    /// Records that another replica has the `count` dots starting at `first`.
    pub(crate) fn add(&self, actor: Actor, first: u64, count: usize) {
        let mut dots = self.dots.lock();
        dots.add_run(actor, first, first + (count as u64) - 1);
        self.contiguous_max.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }
}

/// The version vector to report to a session that read `entries` when the replica had `local`.
pub(crate) fn session_vector<'a>(
    core: &ReplicaCore,
    local: &VersionVector,
    entries: impl IntoIterator<Item = &'a Entry>,
) -> VersionVector {
    let mut seen = local.clone();
    let own = core.node.actor;
    let contiguous_max = core.replicated_dots.contiguous_max.load(Ordering::Acquire);
    let unreplicated = local.last_of(own).saturating_sub(contiguous_max);
    if (1..=UNREPLICATED_DOTS_MAX).contains(&unreplicated) && !core.others().is_empty() {
        seen.cut(own, contiguous_max);
    }
    if seen.is_full(SESSION_RUNS_LIMIT) {
        seen.trim(1);
    }
    for entry in entries {
        entry.add_dots_to(&mut seen);
    }
    seen
}

/// Returns a vector that covers the rows which the local vector omits and a peer may lack. A session that reads a range
/// must add it to its token, or a later read on that peer could miss rows that the session has seen.
pub(super) fn trimmed_dots(core: &ReplicaCore) -> VersionVector {
    for (replica, node) in core.others() {
        // A peer always has the writes that its own node coordinated, so only the dots of other nodes matter.
        if let Some(bound) = core.shard.overflow_bound(replica)
            && bound.actors().any(|actor| actor.node != node)
        {
            return bound;
        }
    }
    VersionVector::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{NodeId, StartCount};

    #[test]
    fn watermark_stops_at_first_gap() {
        let abroad = ReplicatedDots::default();
        let actor = Actor { node: NodeId(1), start: StartCount(2) };
        let contiguous_max = || abroad.contiguous_max.load(Ordering::Acquire);
        abroad.add(actor, 4, 3);
        assert_eq!(contiguous_max(), 0);
        abroad.add(actor, 1, 2);
        assert_eq!(contiguous_max(), 2);
        let mut theirs = VersionVector::new();
        theirs.add_run(actor, 1, 3);
        abroad.merge_peer_vector(actor, &theirs);
        assert_eq!(contiguous_max(), 6);
    }
}
