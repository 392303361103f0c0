//! Reconciles the responses of several replicas to a quorum read of one key.
//!
//! **Invariant.** The result is the newest entry received (for CRDTs, the merge of all), and every responder is
//! classified as holding exactly that entry or as stale.

use crate::ap::codec::ReadResponse;
use kvorum_api::{ReplicaId, VersionVector};
use kvorum_storage::Entry;
use std::collections::BTreeSet;

/// The responses received so far for one key.
#[derive(Clone, Debug)]
pub(crate) struct ReadResolver {
    /// The newest entry; `None` if no responder has one.
    pub(crate) entry: Option<Entry>,
    /// Whether the coordinator has that entry.
    pub(crate) is_held_locally: bool,
    /// Peers that have it.
    pub(crate) holders: Vec<ReplicaId>,
    /// Peers that have an older entry or none.
    pub(crate) stale: Vec<ReplicaId>,
    /// Union of the version vectors of all responders and the coordinator; the entry is at least as new.
    pub(crate) covers: VersionVector,
    /// A version vector that covers the entry.
    pub(crate) shows: VersionVector,
    /// The coordinator's entry when it sent the request. Responses are relative to it.
    own: Option<Entry>,
}

impl ReadResolver {
    /// Starts from the local entry and the local version vectors before and after reading it.
    pub(crate) fn from_local(entry: Option<Entry>, covers: VersionVector, shows: VersionVector) -> Self {
        ReadResolver {
            own: entry.clone(),
            entry,
            is_held_locally: true,
            holders: Vec::new(),
            stale: Vec::new(),
            covers,
            shows,
        }
    }

    pub(crate) fn add_response(&mut self, from: ReplicaId, response: ReadResponse) {
        let theirs = match (response.newer, response.is_same) {
            (Some(newer), _) => Some(newer),
            (None, true) => self.own.clone(),
            // The peer's entry is older than the coordinator's, so its exact version does not matter.
            (None, false) => None,
        };
        self.covers.join(&response.covers);
        self.shows.join(&response.shows);
        let Some(theirs) = theirs else {
            let is_same = response.is_same && self.entry.is_none();
            return if is_same { self.holders.push(from) } else { self.stale.push(from) };
        };
        let ours = self.entry.as_ref().map(Entry::digest);
        let own = theirs.digest();
        let merged = match self.entry.take() {
            Some(entry) => entry.merge(theirs),
            None => theirs,
        };
        let digest = merged.digest();
        self.entry = Some(merged);
        if ours != Some(digest) {
            // No earlier responder has the merged entry.
            self.stale.append(&mut self.holders);
            self.is_held_locally = false;
        }
        if own == digest { self.holders.push(from) } else { self.stale.push(from) }
    }

    /// Number of responders, including the coordinator.
    pub(crate) fn responder_count(&self) -> usize {
        1 + self.holders.len() + self.stale.len()
    }

    /// The responders, including the coordinator `me`.
    pub(crate) fn responders(&self, me: ReplicaId) -> BTreeSet<ReplicaId> {
        self.holders.iter().chain(&self.stale).copied().chain([me]).collect()
    }

    /// The replicas that have the newest entry, possibly including the coordinator `me`.
    pub(crate) fn held_by(&self, me: ReplicaId) -> BTreeSet<ReplicaId> {
        self.holders.iter().copied().chain(self.is_held_locally.then_some(me)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ap::codec::ReplyHeader;
    use kvorum_api::{Actor, NodeId, Stamp, StartCount, Version};
    use proptest::prelude::*;
    use std::sync::Arc;

    fn entry(stamp: u64) -> Entry {
        let actor = Actor { node: NodeId(1), start: StartCount(1) };
        Entry::plain(Version { stamp: Stamp(stamp), actor }, Some("v".into()), None)
    }

    /// The response of a replica that has `theirs` to a coordinator that has `own`.
    fn response(own: Option<u64>, theirs: Option<u64>) -> ReadResponse {
        let newer = theirs.filter(|stamp| Some(*stamp) > own).map(entry);
        let header = ReplyHeader { epoch: 1, is_joint: false };
        ReadResponse {
            header,
            newer,
            is_same: own == theirs,
            covers: Arc::default(),
            shows: Arc::default(),
            has_overflow: false,
        }
    }

    proptest! {
        #[test]
        fn newest_entry_wins_and_responders_are_classified(
            own in proptest::option::of(1u64..4),
            theirs in proptest::collection::vec(proptest::option::of(1u64..4), 0..5),
        ) {
            let mut resolver = ReadResolver::from_local(own.map(entry), VersionVector::new(), VersionVector::new());
            for (theirs, replica) in theirs.iter().zip(0..) {
                resolver.add_response(ReplicaId(replica), response(own, *theirs));
            }
            let expected = theirs.iter().copied().chain([own]).max().unwrap();
            prop_assert_eq!(resolver.entry.clone(), expected.map(entry));
            prop_assert_eq!(resolver.is_held_locally, own == expected);
            let mut holders = resolver.holders.clone();
            holders.sort();
            let with_it = theirs.iter().zip(0..).filter(|(theirs, _)| **theirs == expected);
            let expected_holders: Vec<ReplicaId> = with_it.map(|(_, id)| ReplicaId(id)).collect();
            prop_assert_eq!(holders, expected_holders);
            prop_assert_eq!(resolver.responder_count(), 1 + theirs.len());
            let have_it = theirs.iter().chain([&own]).filter(|theirs| **theirs == expected).count();
            const ME: ReplicaId = ReplicaId(9);
            prop_assert_eq!(resolver.held_by(ME).len(), have_it);
            prop_assert_eq!(resolver.held_by(ME).contains(&ME), resolver.is_held_locally);
            prop_assert_eq!(resolver.responders(ME).len(), resolver.responder_count());
        }
    }
}
