//! Newest: what several replicas have under one key, taken together.
//!
//! **Invariant.** What is answered is the newest entry heard of, or all of them together where writes are joined, and
//! it is known who holds exactly that and who is behind.

use super::message::Answer;
use kvorum_api::{ReplicaId, VersionVector};
use kvorum_storage::Entry;
use std::collections::BTreeSet;

/// What has been heard of one key.
#[derive(Clone, Debug)]
pub(super) struct Newest {
    /// The newest entry; `None` = nobody who answered has one.
    pub(super) entry: Option<Entry>,
    /// Whether the asker has it.
    pub(super) is_here: bool,
    /// The others that have it.
    pub(super) holders: Vec<ReplicaId>,
    /// The others that have an older one, or none.
    pub(super) behind: Vec<ReplicaId>,
    /// What all who answered cover together, the asker included: the entry is at least as new.
    pub(super) covers: VersionVector,
    /// What covers the entry.
    pub(super) shows: VersionVector,
    /// What the asker had when it asked: all answers compare themselves with it.
    own: Option<Entry>,
}

impl Newest {
    /// What the asker has, what it covered before it looked and afterwards.
    pub(super) fn here(entry: Option<Entry>, covers: VersionVector, shows: VersionVector) -> Self {
        Newest { own: entry.clone(), entry, is_here: true, holders: Vec::new(), behind: Vec::new(), covers, shows }
    }

    /// Takes another replica's answer in.
    pub(super) fn hear(&mut self, from: ReplicaId, answer: Answer) {
        let theirs = match (answer.newer, answer.is_same) {
            (Some(newer), _) => Some(newer),
            (None, true) => self.own.clone(),
            // Older than what the asker has: which, does not matter.
            (None, false) => None,
        };
        self.covers.join(&answer.covers);
        self.shows.join(&answer.shows);
        let Some(theirs) = theirs else {
            let is_same = answer.is_same && self.entry.is_none();
            return if is_same { self.holders.push(from) } else { self.behind.push(from) };
        };
        let (ours, own) = (self.entry.as_ref().map(Entry::digest), theirs.digest());
        let merged = match self.entry.take() {
            Some(entry) => entry.merge(theirs),
            None => theirs,
        };
        let imprint = merged.digest();
        self.entry = Some(merged);
        if ours != Some(imprint) {
            // Nobody who was heard of before has it.
            self.behind.append(&mut self.holders);
            self.is_here = false;
        }
        if own == imprint { self.holders.push(from) } else { self.behind.push(from) }
    }

    /// How many have answered, the asker included.
    pub(super) fn heard(&self) -> usize {
        1 + self.holders.len() + self.behind.len()
    }

    /// Who has answered, the asker `me` included.
    pub(super) fn heard_from(&self, me: ReplicaId) -> BTreeSet<ReplicaId> {
        self.holders.iter().chain(&self.behind).copied().chain([me]).collect()
    }

    /// Who has the newest entry, be it the asker `me`.
    pub(super) fn held_by(&self, me: ReplicaId) -> BTreeSet<ReplicaId> {
        self.holders.iter().copied().chain(self.is_here.then_some(me)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::message::Word, *};
    use kvorum_api::{Actor, MergeRule, NodeId, Stamp, StartCount, Version};
    use proptest::prelude::*;
    use std::sync::Arc;

    fn entry(stamp: u64) -> Entry {
        let actor = Actor { node: NodeId(1), start: StartCount(1) };
        Entry {
            version: Version { stamp: Stamp(stamp), actor },
            value: Some("v".into()),
            expires_ms: None,
            number: 0,
            rule: MergeRule::Lww,
        }
    }

    /// What a replica that has `theirs` answers to one that has `own`.
    fn answer(own: Option<u64>, theirs: Option<u64>) -> Answer {
        let newer = theirs.filter(|stamp| Some(*stamp) > own).map(entry);
        let word = Word { epoch: 1, has_turned: false };
        Answer { word, newer, is_same: own == theirs, covers: Arc::default(), shows: Arc::default() }
    }

    proptest! {
        #[test]
        fn the_newest_wins_and_everybody_is_where_it_belongs(
            own in proptest::option::of(1u64..4),
            theirs in proptest::collection::vec(proptest::option::of(1u64..4), 0..5),
        ) {
            let mut newest = Newest::here(own.map(entry), VersionVector::new(), VersionVector::new());
            for (theirs, replica) in theirs.iter().zip(0..) {
                newest.hear(ReplicaId(replica), answer(own, *theirs));
            }
            let expected = theirs.iter().copied().chain([own]).max().unwrap();
            prop_assert_eq!(newest.entry.clone(), expected.map(entry));
            prop_assert_eq!(newest.is_here, own == expected);
            let mut holders = newest.holders.clone();
            holders.sort();
            let with_it = theirs.iter().zip(0..).filter(|(theirs, _)| **theirs == expected);
            let expected_holders: Vec<ReplicaId> = with_it.map(|(_, id)| ReplicaId(id)).collect();
            prop_assert_eq!(holders, expected_holders);
            prop_assert_eq!(newest.heard(), 1 + theirs.len());
            let have_it = theirs.iter().chain([&own]).filter(|theirs| **theirs == expected).count();
            const ME: ReplicaId = ReplicaId(9);
            prop_assert_eq!(newest.held_by(ME).len(), have_it);
            prop_assert_eq!(newest.held_by(ME).contains(&ME), newest.is_here);
            prop_assert_eq!(newest.heard_from(ME).len(), newest.heard());
        }
    }
}
