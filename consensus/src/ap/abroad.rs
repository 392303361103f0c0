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

use super::replica::LeaderlessReplica;
use kvorum_api::{Actor, VersionVector};
use kvorum_storage::Entry;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// More than so many are not left out: then this copy is alone for long, and whoever asks it depends on it.
const ALONE_MAX: u64 = 256;

/// Writes of this life that are elsewhere.
#[derive(Debug, Default)]
pub(super) struct Abroad {
    dots: Mutex<VersionVector>,
    /// All up to this number.
    up_to: AtomicU64,
}

impl Abroad {
    /// Another replica has all of these.
    pub(super) fn learn(&self, actor: Actor, theirs: &VersionVector) {
        let mut dots = self.dots.lock();
        dots.join(theirs);
        self.up_to.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }

    /// Another replica has these: the first, and so many behind it.
    pub(super) fn add(&self, actor: Actor, first: u64, count: usize) {
        let mut dots = self.dots.lock();
        dots.add_run(actor, first, first + (count as u64) - 1);
        self.up_to.fetch_max(dots.contiguous_max(actor), Ordering::AcqRel);
    }
}

impl LeaderlessReplica {
    /// What whoever is shown these entries has seen, when so much was there.
    pub(super) fn shown<'a>(
        &self,
        there: &VersionVector,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> VersionVector {
        let (mut seen, own) = (there.clone(), self.shared.actor);
        let up_to = self.abroad.up_to.load(Ordering::Acquire);
        let alone = there.last_of(own).saturating_sub(up_to);
        if (1..=ALONE_MAX).contains(&alone) && !self.others().is_empty() {
            seen.cut(own, up_to);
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
    fn only_what_has_no_gap_counts() {
        let (abroad, actor) = (Abroad::default(), Actor { node: NodeId(1), start: StartCount(2) });
        let up_to = || abroad.up_to.load(Ordering::Acquire);
        abroad.add(actor, 4, 3);
        assert_eq!(up_to(), 0);
        abroad.add(actor, 1, 2);
        assert_eq!(up_to(), 2);
        let mut theirs = VersionVector::new();
        theirs.add_run(actor, 1, 3);
        abroad.learn(actor, &theirs);
        assert_eq!(up_to(), 6);
    }
}
