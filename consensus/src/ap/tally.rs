//! Tally: who has a write, and whether that is enough.
//!
//! ```text
//!   own copy durable and merged? ─┐
//!   others that have said so ─────┼─▶ enough for one │ quorum │ all?  ─▶ answer
//!   others that may still say so ─┘   can it still be enough?        ─▶ else give up
//! ```
//!
//! **Invariant.** Nothing is acknowledged before the coordinator itself has it: who writes through a node reads its
//! write there. Only replicas that are of the coordinator's epoch count.

use super::sets::JointQuorum;
use kvorum_api::{ReplicaId, WriteAck};
use std::collections::BTreeSet;

/// Who has one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AckTracker {
    quorum: JointQuorum,
    /// The coordinator.
    me: ReplicaId,
    /// Who has it, and counts.
    acked: BTreeSet<ReplicaId>,
    missed: BTreeSet<ReplicaId>,
    /// Whether one of them has said that a newcomer is ready.
    is_joint: bool,
    /// Why the last one that missed it did.
    last_error: String,
}

/// What a tally says of an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckStatus {
    /// Enough have it.
    Reached,
    /// Not yet enough.
    Pending,
    /// Too few are left that could say so.
    Failed,
}

impl AckTracker {
    /// Nobody has said anything yet.
    pub(super) fn new(quorum: JointQuorum, me: ReplicaId) -> Self {
        AckTracker {
            quorum,
            me,
            acked: BTreeSet::new(),
            missed: BTreeSet::new(),
            is_joint: false,
            last_error: String::new(),
        }
    }

    /// The epoch in which it counts.
    pub(super) fn epoch(&self) -> u64 {
        self.quorum.epoch
    }

    /// The coordinator has it, and has turned or not.
    pub(super) fn ack_local(&mut self, is_joint: bool) {
        self.ack_from(self.me, is_joint);
    }

    /// Whether the coordinator has it.
    pub(super) fn has_local_ack(&self) -> bool {
        self.acked.contains(&self.me)
    }

    /// That one has it, and has turned or not.
    pub(super) fn ack_from(&mut self, replica: ReplicaId, is_joint: bool) {
        self.acked.insert(replica);
        self.is_joint |= is_joint;
    }

    /// That one has not said that it has it, or does not count, and is not asked any more.
    pub(super) fn fail(&mut self, replica: ReplicaId, last_error: String) {
        self.missed.insert(replica);
        self.last_error = last_error;
    }

    /// How many are known to have it.
    pub(super) fn durable(&self) -> usize {
        self.acked.len()
    }

    /// How many of those whom an acknowledgement is about are known to have it, and how many there are.
    pub(super) fn acked_and_total(&self, ack: WriteAck) -> (usize, usize) {
        let quorum = self.quorum.for_ack(ack);
        (quorum.count(&self.acked), quorum.len())
    }

    /// What those said who have missed it.
    pub(super) fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Whether an acknowledgement can be given.
    pub(super) fn status(&self, ack: WriteAck) -> AckStatus {
        let quorum = self.quorum.for_ack(ack);
        let possible = quorum.all().filter(|replica| !self.missed.contains(replica)).collect();
        let are_enough = |these| quorum.is_quorum(these, |replicas| ack.needs(replicas), self.is_joint);
        if !are_enough(&possible) {
            // Nobody is told how many have it before the coordinator itself does.
            if self.has_local_ack() { AckStatus::Failed } else { AckStatus::Pending }
        } else if self.has_local_ack() && are_enough(&self.acked) {
            AckStatus::Reached
        } else {
            AckStatus::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::sets::tests::{in_zone, quorum_of},
        *,
    };

    const ME: ReplicaId = ReplicaId(1);
    const TWO: ReplicaId = ReplicaId(2);
    const THREE: ReplicaId = ReplicaId(3);
    const NEW: ReplicaId = ReplicaId(4);

    /// At `one`, `quorum` and `all`.
    fn statuses(acks: &AckTracker) -> [AckStatus; 3] {
        [WriteAck::One, WriteAck::Quorum, WriteAck::All].map(|ack| acks.status(ack))
    }

    fn of_three() -> AckTracker {
        AckTracker::new(quorum_of(1, &[1, 2, 3], &[1, 2, 3]), ME)
    }

    #[test]
    fn ack_needs_local_write_and_enough_peers() {
        use AckStatus::{Failed, Pending, Reached};
        let mut acks = of_three();
        acks.ack_from(TWO, false);
        acks.ack_from(THREE, false);
        assert_eq!(statuses(&acks), [Pending, Pending, Pending], "two have it, and the coordinator may still lose it");
        acks.ack_local(false);
        assert_eq!(statuses(&acks), [Reached, Reached, Reached]);
        let mut acks = of_three();
        acks.ack_local(false);
        assert_eq!(statuses(&acks), [Reached, Pending, Pending]);
        acks.fail(TWO, "silent".into());
        assert_eq!(statuses(&acks), [Reached, Pending, Failed]);
        acks.fail(THREE, "silent too".into());
        assert_eq!((statuses(&acks), acks.durable(), acks.last_error()), ([Reached, Failed, Failed], 1, "silent too"));
    }

    /// A caller that is given up is told how many have its write: the coordinator's own copy is one of them.
    #[test]
    fn failure_is_not_reported_before_local_write() {
        let mut acks = of_three();
        acks.fail(TWO, "lost".into());
        acks.fail(THREE, "lost".into());
        assert_eq!(statuses(&acks), [AckStatus::Pending; 3]);
        acks.ack_local(false);
        assert_eq!((statuses(&acks), acks.durable()), ([AckStatus::Reached, AckStatus::Failed, AckStatus::Failed], 1));
    }

    /// Replicas 1 and 2 stand in one zone, 3 in another one.
    #[test]
    fn local_quorum_counts_only_own_zone() {
        use AckStatus::{Failed, Pending, Reached};
        let mut acks = AckTracker::new(in_zone(quorum_of(1, &[1, 2, 3], &[1, 2, 3]), &[1, 2]), ME);
        let local = |acks: &AckTracker| acks.status(WriteAck::LocalQuorum);
        acks.ack_local(false);
        acks.ack_from(THREE, false);
        assert_eq!(
            (local(&acks), acks.acked_and_total(WriteAck::LocalQuorum)),
            (Pending, (1, 2)),
            "what is far counts elsewhere"
        );
        assert_eq!((acks.status(WriteAck::Quorum), acks.acked_and_total(WriteAck::Quorum)), (Reached, (2, 3)));
        let mut silent = acks.clone();
        silent.fail(TWO, "silent".into());
        assert_eq!((local(&silent), silent.status(WriteAck::Quorum)), (Failed, Reached));
        acks.ack_from(TWO, false);
        assert_eq!(local(&acks), Reached);
        // The zone is given up: nobody there is asked afterwards.
        let mut last = AckTracker::new(in_zone(quorum_of(2, &[1, 2, 3], &[2, 3]), &[1]), ME);
        last.ack_local(true);
        assert_eq!(local(&last), Reached);
    }

    #[test]
    fn a_single_replica_is_its_own_quorum() {
        let mut acks = AckTracker::new(quorum_of(1, &[1], &[1]), ME);
        assert_eq!(statuses(&acks), [AckStatus::Pending; 3]);
        acks.ack_local(false);
        assert_eq!(statuses(&acks), [AckStatus::Reached; 3]);
    }

    /// While replica 3 goes and replica 4 comes.
    #[test]
    fn joint_state_requires_quorum_of_both_sets() {
        use AckStatus::{Failed, Pending, Reached};
        let mut acks = AckTracker::new(quorum_of(2, &[1, 2, 3], &[1, 2, 4]), ME);
        acks.ack_local(false);
        acks.ack_from(THREE, false);
        assert_eq!(statuses(&acks), [Reached, Reached, Pending], "nobody needs the newcomer");
        acks.ack_from(THREE, true);
        assert_eq!(statuses(&acks), [Reached, Pending, Pending]);
        acks.fail(TWO, "silent".into());
        assert_eq!(statuses(&acks), [Reached, Pending, Failed]);
        acks.ack_from(NEW, true);
        assert_eq!(statuses(&acks), [Reached, Reached, Failed]);
    }
}
