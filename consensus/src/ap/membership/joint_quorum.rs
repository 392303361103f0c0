//! Joint quorums: which replicas form a quorum, including during a membership change.
//!
//! ```text
//!   before     1  2  3            a quorum of these is always required
//!   after         2  3  4         and, in the joint state, a quorum of these too
//! ```
//!
//! A joining replica is not required until it is ready. It then moves a majority of the old set into the joint state.
//! Those replicas flag every response, and a coordinator that sees the flag needs a quorum of both sets. So earlier
//! writes are in the data the new replica received, and later ones reach both sets.
//!
//! A local quorum involves only the replicas of one zone; local quorums of different zones do not intersect.
//!
//! **Invariant.** Any two quorums of the same or consecutive epochs intersect, or one coordinator learns that it must
//! retry.

use crate::{metadata::ReplicaState, shared::config::ShardConfig};
use kvorum_api::{ReplicaId, WriteAck};
use std::{borrow::Cow, collections::BTreeSet};

/// A shard's old and new replica sets in one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JointQuorum {
    pub(crate) epoch: u64,
    before: BTreeSet<ReplicaId>,
    after: BTreeSet<ReplicaId>,
    /// The replicas in the coordinator's zone, including itself.
    same_zone: BTreeSet<ReplicaId>,
}

impl JointQuorum {
    /// The sets according to the map, from the point of view of replica `me`.
    pub(crate) fn of(config: &ShardConfig, me: ReplicaId) -> Self {
        let without = |excluded: ReplicaState| {
            let rows = config.replicas.iter().filter(move |row| row.state != excluded);
            rows.map(|row| row.replica).collect()
        };
        let before = without(ReplicaState::Joining);
        let after = without(ReplicaState::Leaving);
        let zones = &config.ap.zones;
        let same_zone = config.replicas.iter().map(|row| row.replica);
        let same_zone = same_zone.filter(|replica| zones.get(replica) == zones.get(&me)).collect();
        JointQuorum { epoch: config.settings.epoch, before, after, same_zone }
    }

    /// Restricts the sets to the replicas that count for `ack`.
    pub(crate) fn for_ack(&self, ack: WriteAck) -> Cow<'_, Self> {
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

    /// Size of the old set, which excludes a joining replica.
    pub(crate) fn len(&self) -> usize {
        self.before.len()
    }

    /// How many of `replica_ids` are in the old set.
    pub(crate) fn count(&self, replica_ids: &BTreeSet<ReplicaId>) -> usize {
        self.before.intersection(replica_ids).count()
    }

    /// All replicas, including joining and leaving ones.
    pub(crate) fn all(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.before.union(&self.after).copied()
    }

    /// Whether `replica_ids` include a majority of the old set.
    pub(crate) fn is_old_majority(&self, replica_ids: &BTreeSet<ReplicaId>) -> bool {
        self.count(replica_ids) > self.before.len() / 2
    }

    /// Whether `replica_ids` include a majority of the new set.
    pub(crate) fn is_new_majority(&self, replica_ids: &BTreeSet<ReplicaId>) -> bool {
        self.after.intersection(replica_ids).count() > self.after.len() / 2
    }

    /// Whether `replica_ids` form a quorum. `needs` maps the size of a set to the number required.
    pub(crate) fn is_quorum(
        &self,
        replica_ids: &BTreeSet<ReplicaId>,
        needs: impl Fn(usize) -> usize,
        is_joint: bool,
    ) -> bool {
        // The new set is empty when a zone's last replica leaves.
        let is_quorum =
            |set: &BTreeSet<ReplicaId>| set.is_empty() || set.intersection(replica_ids).count() >= needs(set.len());
        is_quorum(&self.before) && (!is_joint || is_quorum(&self.after))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::net::handshake::majority;
    use proptest::prelude::*;

    /// Builds the old and new sets of an epoch.
    pub(in crate::ap) fn quorum_of(epoch: u64, before: &[u64], after: &[u64]) -> JointQuorum {
        let set = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let before = set(before);
        let after = set(after);
        JointQuorum { epoch, same_zone: &before | &after, before, after }
    }

    /// The same sets, seen from a zone that contains only `same_zone`.
    pub(in crate::ap) fn in_zone(quorum: JointQuorum, same_zone: &[u64]) -> JointQuorum {
        JointQuorum { same_zone: same_zone.iter().copied().map(ReplicaId).collect(), ..quorum }
    }

    fn some_of(count: u64) -> impl Strategy<Value = BTreeSet<ReplicaId>> {
        proptest::collection::btree_set((1..=count).prop_map(ReplicaId), 0..=count as usize)
    }

    proptest! {
        /// Checks quorums before, during and after a move, an addition and a removal.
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
            let old = quorum_of(1, before, before);
            let moving = quorum_of(2, before, after);
            let new = quorum_of(3, after, after);
            let is_enough =
                |quorum: &JointQuorum, responders, is_joint| quorum.is_quorum(responders, majority, is_joint);
            let is_shared = !one.is_disjoint(&other);
            // Before the joint state, only the old set is required.
            prop_assert!(!(is_enough(&old, &one, false) && is_enough(&moving, &other, false)) || is_shared);
            // In the joint state, both sets are required.
            prop_assert!(!(is_enough(&moving, &one, true) && is_enough(&new, &other, false)) || is_shared);
            prop_assert!(!(is_enough(&moving, &one, true) && is_enough(&old, &other, false)) || is_shared);
            // A pure removal needs no joint state.
            prop_assert!(kind < 2 || !(is_enough(&moving, &one, false) && is_enough(&new, &other, false)) || is_shared);
            // Every quorum of the old set meets the majority that entered the joint state.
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
