//! Counts the acknowledgements of a write and decides whether its ack level is reached or has become unreachable.
//!
//! **Invariant.** No write is acknowledged before the coordinator has applied it, so a client reads its own write on
//! the same node. Only replicas in the coordinator's epoch count.

use crate::ap::membership::joint_quorum::JointQuorum;
use kvorum_api::{ReplicaId, WriteAck};
use std::collections::BTreeSet;

/// The acknowledgements of one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AckTracker {
    quorum: JointQuorum,
    /// The coordinator.
    me: ReplicaId,
    /// Replicas whose acknowledgement counts.
    acked: BTreeSet<ReplicaId>,
    missed: BTreeSet<ReplicaId>,
    /// Whether any replica that acknowledged is in the joint state.
    is_joint: bool,
    /// The most recent replica failure.
    last_error: String,
}

/// Whether an ack level has been reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckStatus {
    /// Enough replicas have acknowledged.
    Reached,
    /// Not enough yet.
    Pending,
    /// Too few replicas remain to reach it.
    Failed,
}

impl AckTracker {
    pub(crate) fn new(quorum: JointQuorum, me: ReplicaId) -> Self {
        AckTracker {
            quorum,
            me,
            acked: BTreeSet::new(),
            missed: BTreeSet::new(),
            is_joint: false,
            last_error: String::new(),
        }
    }

    /// The epoch in which acknowledgements count.
    pub(crate) fn epoch(&self) -> u64 {
        self.quorum.epoch
    }

    /// Records the coordinator's own write.
    pub(crate) fn ack_local(&mut self, is_joint: bool) {
        self.ack_from(self.me, is_joint);
    }

    /// Whether the coordinator has applied the write.
    pub(crate) fn has_local_ack(&self) -> bool {
        self.acked.contains(&self.me)
    }

    /// Records a replica's acknowledgement.
    pub(crate) fn ack_from(&mut self, replica: ReplicaId, is_joint: bool) {
        self.acked.insert(replica);
        self.is_joint |= is_joint;
    }

    /// Records that a replica failed or does not count. It is not waited for.
    pub(crate) fn fail(&mut self, replica: ReplicaId, last_error: String) {
        self.missed.insert(replica);
        self.last_error = last_error;
    }

    /// Number of replicas that acknowledged.
    pub(crate) fn durable(&self) -> usize {
        self.acked.len()
    }

    /// Of the replicas that count for `ack`: how many acknowledged, and how many there are.
    pub(crate) fn acked_and_total(&self, ack: WriteAck) -> (usize, usize) {
        let quorum = self.quorum.for_ack(ack);
        (quorum.count(&self.acked), quorum.len())
    }

    pub(crate) fn last_error(&self) -> &str {
        &self.last_error
    }

    pub(crate) fn status(&self, ack: WriteAck) -> AckStatus {
        let quorum = self.quorum.for_ack(ack);
        let possible = quorum.all().filter(|replica| !self.missed.contains(replica)).collect();
        let are_enough = |these| quorum.is_quorum(these, |replicas| ack.needs(replicas), self.is_joint);
        if !are_enough(&possible) {
            // Wait for the local write, so that the count in the error includes it.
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
    use super::*;
    use crate::ap::membership::joint_quorum::tests::{in_zone, quorum_of};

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

    /// The error reports how many replicas have the write, which must include the coordinator.
    #[test]
    fn failure_is_not_reported_before_local_write() {
        let mut acks = of_three();
        acks.fail(TWO, "lost".into());
        acks.fail(THREE, "lost".into());
        assert_eq!(statuses(&acks), [AckStatus::Pending; 3]);
        acks.ack_local(false);
        assert_eq!((statuses(&acks), acks.durable()), ([AckStatus::Reached, AckStatus::Failed, AckStatus::Failed], 1));
    }

    /// Replicas 1 and 2 are in one zone, 3 is in another.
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
            "a replica in another zone does not count"
        );
        assert_eq!((acks.status(WriteAck::Quorum), acks.acked_and_total(WriteAck::Quorum)), (Reached, (2, 3)));
        let mut silent = acks.clone();
        silent.fail(TWO, "silent".into());
        assert_eq!((local(&silent), silent.status(WriteAck::Quorum)), (Failed, Reached));
        acks.ack_from(TWO, false);
        assert_eq!(local(&acks), Reached);
        // The zone's last replica leaves, so its new set is empty.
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

    /// Replica 3 is leaving and replica 4 is joining.
    #[test]
    fn joint_state_requires_quorum_of_both_sets() {
        use AckStatus::{Failed, Pending, Reached};
        let mut acks = AckTracker::new(quorum_of(2, &[1, 2, 3], &[1, 2, 4]), ME);
        acks.ack_local(false);
        acks.ack_from(THREE, false);
        assert_eq!(statuses(&acks), [Reached, Reached, Pending], "the joining replica is not required yet");
        acks.ack_from(THREE, true);
        assert_eq!(statuses(&acks), [Reached, Pending, Pending]);
        acks.fail(TWO, "silent".into());
        assert_eq!(statuses(&acks), [Reached, Pending, Failed]);
        acks.ack_from(NEW, true);
        assert_eq!(statuses(&acks), [Reached, Reached, Failed]);
    }
}
