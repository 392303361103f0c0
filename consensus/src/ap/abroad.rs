//! Abroad: which writes of this life another replica has, too.
//!
//! ```text
//!   coordinated here   1 2 3 4 5 6 7 8 9          another replica has 1 to 5, and 8
//!   what readers are told that they have seen: 1 to 5, and the write that they were shown
//! ```
//!
//! A session is held to what it has seen. If that were all that this replica has at a moment, a session would be bound
//! to writes that nobody else has yet and that it knows nothing of, and after the loss of the node nobody could serve
//! it.
//!
//! **Invariant.** What is left out is on this replica alone and was not shown.

use super::replica::ApReplica;
use kvorum_api::{Actor, VersionVector};
use kvorum_storage::Entry;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// More than so many are not left out: then this copy is alone for long, and whoever asks it depends on it.
const UNREPLICATED_DOTS_MAX: u64 = 256;

/// Writes of this life that are elsewhere.
#[derive(Debug, Default)]
pub(super) struct ReplicatedDots {
    dots: Mutex<VersionVector>,
    /// All up to this number.
    contiguous_max: AtomicU64,
}

impl ReplicatedDots {
    /// Another replica has all of these.
    pub(super) fn merge_peer_vector(&self, actor: Actor, theirs: &VersionVector) {
        let mut dots = self.dots.lock();
        dots.join(theirs);
        self.contiguous_max.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }

    /// Another replica has these: the first, and so many behind it.
    pub(super) fn add(&self, actor: Actor, first: u64, count: usize) {
        let mut dots = self.dots.lock();
        dots.add_run(actor, first, first + (count as u64) - 1);
        self.contiguous_max.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }
}

impl ApReplica {
    /// What whoever is shown these entries has seen, when so much was there.
    pub(super) fn session_vector<'a>(
        &self,
        local: &VersionVector,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> VersionVector {
        let (mut seen, own) = (local.clone(), self.shared.actor);
        let contiguous_max = self.replicated_dots.contiguous_max.load(Ordering::Acquire);
        let unreplicated = local.last_of(own).saturating_sub(contiguous_max);
        if (1..=UNREPLICATED_DOTS_MAX).contains(&unreplicated) && !self.others().is_empty() {
            seen.cut(own, contiguous_max);
        }
        entries.into_iter().for_each(|entry| entry.add_dots_to(&mut seen));
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{NodeId, StartCount};

    #[test]
    fn watermark_stops_at_first_gap() {
        let (abroad, actor) = (ReplicatedDots::default(), Actor { node: NodeId(1), start: StartCount(2) });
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
