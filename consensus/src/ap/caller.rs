//! Callers: who waits for writes of a round, and what they are told.
//!
//! **Invariant.** A caller is answered once, with one answer for each command, in their order.
//!
//! **Deliberately absent.** When: that is for who counts (`coordinate`).

use super::{
    queue::WriteResults,
    replica::ApReplica,
    tally::{AckStatus, AckTracker},
};
use crate::replicator::WriteResult;
use kvorum_api::{Dot, Version, VersionVector, WriteAck, WriteError};
use kvorum_storage::{
    OperationResult, Outcome,
    command::{OperationStatus, Previous},
};
use std::collections::BTreeSet;
use tokio::sync::oneshot;

/// What a round made of a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedWrite {
    /// Of its write in the record.
    pub(super) index: u32,
    pub(super) version: Version,
    /// The number of its dot.
    pub(super) dot: u64,
    /// What a counter says after it.
    pub(super) number: Option<i64>,
}

/// One caller of a round that has begun.
pub(super) struct Waiter {
    pub(super) ack: WriteAck,
    pub(super) is_rewrite: bool,
    /// Per command: what became of it, or why it is none of the round's.
    pub(super) writes: Vec<Result<PlannedWrite, WriteError>>,
    pub(super) responder: oneshot::Sender<WriteResults>,
}

impl Waiter {
    /// Whether it is to be told that a write is there which was beaten, and was promised more than one replica.
    pub(super) fn needs_rewrite(&self, superseded: &BTreeSet<u32>) -> bool {
        let is_superseded = || self.writes.iter().flatten().any(|planned| superseded.contains(&planned.index));
        self.ack != WriteAck::One
            && !self.is_rewrite
            && !superseded.is_empty()
            && !self.responder.is_closed()
            && is_superseded()
    }

    /// Tells why what has a version is not acknowledged, and why the rest was refused.
    pub(super) fn fail(self, why: impl Fn(Version) -> WriteError) {
        let writes = self.writes.into_iter();
        let results = writes.map(|write| Err(write.map_or_else(|refused| refused, |planned| why(planned.version))));
        let _ = self.responder.send(results.collect());
    }
}

impl ApReplica {
    /// Tells a caller what was counted.
    pub(super) fn respond(&self, waiter: Waiter, acks: &AckTracker) {
        let (ack, shard) = (waiter.ack, self.shard_id());
        if acks.status(ack) == AckStatus::Failed {
            let (durable, replicas) = acks.acked_and_total(ack);
            let why = acks.last_error().to_owned();
            return waiter.fail(|version| WriteError::NotAcknowledged {
                shard,
                ack,
                durable,
                replicas,
                version,
                why: why.clone(),
            });
        }
        let seen = self.seen_by_writer(&waiter.writes);
        let writes = waiter.writes.into_iter();
        let results = writes.map(|write| write.map(|planned| self.write_result(ack, planned, &seen, acks)));
        let _ = waiter.responder.send(results.collect());
    }

    /// What a caller of these writes has seen, once they were merged here.
    pub(super) fn seen_by_writer(&self, writes: &[Result<PlannedWrite, WriteError>]) -> VersionVector {
        let mut seen = self.session_vector(&self.shard.vector(), None);
        let own = writes.iter().flatten().map(|planned| Dot { actor: planned.version.actor, number: planned.dot });
        own.for_each(|dot| seen.add(dot));
        seen
    }

    pub(super) fn write_result(
        &self,
        ack: WriteAck,
        planned: PlannedWrite,
        seen: &VersionVector,
        acks: &AckTracker,
    ) -> WriteResult {
        let PlannedWrite { version, number, .. } = planned;
        let result = OperationResult {
            status: OperationStatus::Applied,
            previous: Previous::NotRequested,
            number,
            version: Some(version),
        };
        let outcome = Outcome::Written { applied: true, repeated: false, results: vec![result] };
        WriteResult { outcome, receipt: self.write_receipt(ack, version, seen.clone(), acks.durable()) }
    }
}
