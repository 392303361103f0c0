//! Sets: of whom a quorum is needed, also while the replicas of a shard change.
//!
//! ```text
//!   before     1  2  3            asked of a quorum of these
//!   after         2  3  4         and, once 4 is ready, of a quorum of these, too
//! ```
//!
//! Nobody needs a newcomer before it is ready. Then it has a majority of those before it *turn*: whoever has turned
//! says so in every answer, and who hears it needs a quorum of both. So whatever was done before is in what the
//! newcomer was given, and whatever is done afterwards is seen by both.
//!
//! An acknowledgement in one zone is about the replicas there alone: two such, in two zones, share none.
//!
//! **Invariant.** Any two sets that are enough for a quorum, in one epoch or in two that follow each other, share a
//! replica, or one of them knows that it must ask again.

use crate::{config::ShardConfig, metadata::ReplicaState};
use kvorum_api::{ReplicaId, WriteAck};
use std::{borrow::Cow, collections::BTreeSet};

/// The replicas of a shard, as one epoch has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct JointQuorum {
    pub(super) epoch: u64,
    before: BTreeSet<ReplicaId>,
    after: BTreeSet<ReplicaId>,
    /// Those in the zone of who asks, itself among them.
    same_zone: BTreeSet<ReplicaId>,
}

impl JointQuorum {
    /// As the map has them, and as replica `me` sees them.
    pub(super) fn of(config: &ShardConfig, me: ReplicaId) -> Self {
        let without = |excluded: ReplicaState| {
            let rows = config.replicas.iter().filter(move |row| row.state != excluded);
            rows.map(|row| row.replica).collect()
        };
        let (before, after) = (without(ReplicaState::Joining), without(ReplicaState::Leaving));
        let zones = &config.ap.zones;
        let same_zone = config.replicas.iter().map(|row| row.replica);
        let same_zone = same_zone.filter(|replica| zones.get(replica) == zones.get(&me)).collect();
        JointQuorum { epoch: config.settings.epoch, before, after, same_zone }
    }

    /// Those whom an acknowledgement is about.
    pub(super) fn for_ack(&self, ack: WriteAck) -> Cow<'_, Self> {
        let same_zone = |set: &BTreeSet<ReplicaId>| set.intersection(&self.same_zone).copied().collect();
        match ack {
            WriteAck::LocalQuorum => Cow::Owned(JointQuorum {
                before: same_zone(&self.before),
                after: same_zone(&self.after),
                ..self.clone()
            }),
            WriteAck::One | WriteAck::Quorum | WriteAck::All => Cow::Borrowed(self),
        }
    }

    /// How many replicas the shard has, without who is still to come.
    pub(super) fn len(&self) -> usize {
        self.before.len()
    }

    /// How many of these are replicas of the shard, without who is still to come.
    pub(super) fn count(&self, replica_ids: &BTreeSet<ReplicaId>) -> usize {
        self.before.intersection(replica_ids).count()
    }

    /// Everybody, be it one that comes or one that goes.
    pub(super) fn all(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.before.union(&self.after).copied()
    }

    /// Whether a majority of those before are among these.
    pub(super) fn is_old_majority(&self, replica_ids: &BTreeSet<ReplicaId>) -> bool {
        self.count(replica_ids) > self.before.len() / 2
    }

    /// Whether these are enough, when so many of that many replicas are needed.
    pub(super) fn is_quorum(
        &self,
        replica_ids: &BTreeSet<ReplicaId>,
        needs: impl Fn(usize) -> usize,
        is_joint: bool,
    ) -> bool {
        // A zone from which the last replica goes has none afterwards.
        let is_quorum =
            |set: &BTreeSet<ReplicaId>| set.is_empty() || set.intersection(replica_ids).count() >= needs(set.len());
        is_quorum(&self.before) && (!is_joint || is_quorum(&self.after))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::hello::majority;
    use proptest::prelude::*;

    /// The sets of an epoch: who is there before, and who afterwards.
    pub(in crate::ap) fn quorum_of(epoch: u64, before: &[u64], after: &[u64]) -> JointQuorum {
        let set = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let (before, after) = (set(before), set(after));
        JointQuorum { epoch, same_zone: &before | &after, before, after }
    }

    /// The same, seen from a zone in which only these are.
    pub(in crate::ap) fn in_zone(quorum: JointQuorum, same_zone: &[u64]) -> JointQuorum {
        JointQuorum { same_zone: same_zone.iter().copied().map(ReplicaId).collect(), ..quorum }
    }

    fn some_of(count: u64) -> impl Strategy<Value = BTreeSet<ReplicaId>> {
        proptest::collection::btree_set((1..=count).prop_map(ReplicaId), 0..=count as usize)
    }

    proptest! {
        /// A move, a replica more and one less: what was enough before the change, while it lasts and after it.
        #[test]
        fn quorums_intersect_across_membership_changes(
            count in 1u64..6,
            kind in 0usize..3,
            (one, other) in (some_of(7), some_of(7)),
        ) {
            let all: Vec<u64> = (1..=count + 1).collect();
            let (before, after) = match kind {
                0 => (&all[..count as usize], &all[1..]),
                1 => (&all[..count as usize], &all[..]),
                _ => (&all[..], &all[1..]),
            };
            let (old, moving, new) = (quorum_of(1, before, before), quorum_of(2, before, after), quorum_of(3, after, after));
            let is_enough = |quorum: &JointQuorum, responders, is_joint| quorum.is_quorum(responders, majority, is_joint);
            let is_shared = !one.is_disjoint(&other);
            // Nobody has turned: the newcomer is not needed, and the old ones are.
            prop_assert!(!(is_enough(&old, &one, false) && is_enough(&moving, &other, false)) || is_shared);
            // Whoever has turned makes everybody ask both.
            prop_assert!(!(is_enough(&moving, &one, true) && is_enough(&new, &other, false)) || is_shared);
            prop_assert!(!(is_enough(&moving, &one, true) && is_enough(&old, &other, false)) || is_shared);
            // Who only goes need not be turned away from.
            prop_assert!(kind < 2 || !(is_enough(&moving, &one, false) && is_enough(&new, &other, false)) || is_shared);
            // A majority that has turned is met by whoever asks those before.
            if moving.is_old_majority(&one) && is_enough(&moving, &other, false) {
                prop_assert!(is_shared);
            }
        }
    }

    #[test]
    fn joining_replica_is_not_required_until_joint_state() {
        let moving = quorum_of(2, &[1, 2, 3], &[2, 3, 4]);
        let replica_ids = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        assert!(moving.is_quorum(&replica_ids(&[1, 2]), majority, false));
        assert!(!moving.is_quorum(&replica_ids(&[1, 2]), majority, true));
        assert!(moving.is_quorum(&replica_ids(&[1, 2, 4]), majority, true));
        assert!(!moving.is_quorum(&replica_ids(&[2, 4]), majority, true));
        assert!(!moving.is_quorum(&replica_ids(&[1, 2, 3]), |replicas| replicas, true));
        assert_eq!((moving.len(), moving.all().count()), (3, 4));
    }
}
