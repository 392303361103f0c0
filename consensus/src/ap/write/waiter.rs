//! Requests that wait for a write round, and their responses.
//!
//! The coordinator decides when to respond.
//!
//! **Invariant.** Each waiter gets exactly one response, with one result per command, in order.

use super::{
    ack_tracker::{AckStatus, AckTracker},
    queue::WriteResults,
};
use crate::{
    ap::{read::replicated_dots::session_vector, replica_core::ReplicaCore},
    replicator::WriteResult,
};
use kvorum_api::{Dot, Receipt, Version, VersionVector, WriteAck, WriteError};
use kvorum_storage::{
    OperationResult, Outcome,
    command::{OperationStatus, Previous},
};
use std::time::Duration;
use tokio::{sync::oneshot, time::Instant};

/// Resends end this long before the deadline, so that the caller learns how many replicas have its write.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// The version and dot that a round assigned to a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedWrite {
    /// The version of the entry, which a touch keeps.
    pub(crate) version: Version,
    pub(crate) dot: Dot,
    /// A CRDT counter's value after the write.
    pub(crate) number: Option<i64>,
}

/// Why a command has written nothing.
pub(crate) enum Unwritten {
    Refused(WriteError),
    /// It does not fit its key's value, as an increment of a word.
    Failed(Box<WriteResult>),
}

impl<E: Into<WriteError>> From<E> for Unwritten {
    fn from(error: E) -> Self {
        Unwritten::Refused(error.into())
    }
}

impl Unwritten {
    fn into_result(self) -> Result<WriteResult, WriteError> {
        match self {
            Unwritten::Refused(error) => Err(error),
            Unwritten::Failed(result) => Ok(*result),
        }
    }
}

/// The result of a command whose operation has failed with `status`.
pub(super) fn failed(status: OperationStatus, receipt: Receipt) -> WriteResult {
    let result = OperationResult { status, previous: Previous::Absent, number: None, version: None };
    WriteResult { outcome: Outcome::Written { applied: false, repeated: false, results: vec![result] }, receipt }
}

/// A request that waits for a round in flight.
pub(crate) struct Waiter {
    pub(crate) ack: WriteAck,
    /// Per command: the planned write, or why there is none.
    pub(crate) writes: Vec<Result<PlannedWrite, Unwritten>>,
    /// When its caller stops waiting.
    pub(crate) deadline: Instant,
    pub(crate) responder: oneshot::Sender<WriteResults>,
}

impl Waiter {
    /// How long a resend may take; zero if the caller would not see its result.
    pub(super) fn time_for_resend(&self) -> Duration {
        if self.responder.is_closed() {
            return Duration::ZERO;
        }
        self.deadline.saturating_duration_since(Instant::now() + RESPONSE_MARGIN)
    }

    /// Fails every planned write with `why`; the other commands keep their own result.
    pub(crate) fn fail(self, why: impl Fn(Version) -> WriteError) {
        let writes = self.writes.into_iter();
        let results = writes.map(|write| write.map_or_else(Unwritten::into_result, |it| Err(why(it.version))));
        let _ = self.responder.send(results.collect());
    }

    /// Responds according to the acknowledgements counted.
    pub(crate) fn respond(self, core: &ReplicaCore, acks: &AckTracker) {
        let ack = self.ack;
        let shard = core.shard_id();
        if acks.status(ack) != AckStatus::Reached {
            let (durable, replicas) = acks.acked_and_total(ack);
            let why = acks.last_error().to_owned();
            return self.fail(|version| WriteError::NotAcknowledged {
                shard,
                ack,
                durable,
                replicas,
                version,
                why: why.clone(),
            });
        }
        let seen = self.session_vector(core);
        let results = self.writes.into_iter().map(|write| match write {
            Ok(planned) => Ok(write_result(core, ack, planned, &seen, acks)),
            Err(unwritten) => unwritten.into_result(),
        });
        let _ = self.responder.send(results.collect());
    }

    /// The writer's session vector, once its writes have been applied locally.
    fn session_vector(&self, core: &ReplicaCore) -> VersionVector {
        let mut seen = session_vector(core, &core.shard.vector(), None);
        for planned in self.writes.iter().flatten() {
            seen.add(planned.dot);
        }
        seen
    }
}

/// The result and receipt of an acknowledged write.
fn write_result(
    core: &ReplicaCore,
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
    let at_risk = Some(core.config().ap.interval).filter(|interval| !interval.is_zero());
    let durable_replicas = if at_risk.is_some() { 0 } else { acks.durable() as u32 };
    let receipt = Receipt { ack: Some(ack), durable_replicas, at_risk, ..core.receipt(Some(version), seen.clone()) };
    WriteResult { outcome, receipt }
}
