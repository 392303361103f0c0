//! Callers: who waits for writes of a round, and what they are told.
//!
//! **Invariant.** A caller is answered once, with one answer for each command, in their order.
//!
//! **Deliberately absent.** When: that is for who counts (`coordinate`).

use super::{
    queue::Answers,
    replica::LeaderlessReplica,
    tally::{Standing, Tally},
};
use crate::replicator::Written;
use kvorum_api::{Dot, Version, VersionVector, WriteAck, WriteError};
use kvorum_storage::{
    OperationResult, Outcome,
    command::{OperationStatus, Previous},
};
use std::collections::BTreeSet;
use tokio::sync::oneshot;

/// What a round made of a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Planned {
    /// Of its write in the record.
    pub(super) place: u32,
    pub(super) version: Version,
    /// The number of its dot.
    pub(super) dot: u64,
    /// What a counter says after it.
    pub(super) number: Option<i64>,
}

/// One caller of a round that has begun.
pub(super) struct Caller {
    pub(super) ack: WriteAck,
    pub(super) is_again: bool,
    /// Per command: what became of it, or why it is none of the round's.
    pub(super) writes: Vec<Result<Planned, WriteError>>,
    pub(super) answer: oneshot::Sender<Answers>,
}

impl Caller {
    /// Whether it is to be told that a write is there which was beaten, and was promised more than one replica.
    pub(super) fn is_beaten(&self, beaten: &BTreeSet<u32>) -> bool {
        let has_lost = || self.writes.iter().flatten().any(|planned| beaten.contains(&planned.place));
        self.ack != WriteAck::One && !self.is_again && !beaten.is_empty() && !self.answer.is_closed() && has_lost()
    }

    /// Tells why what has a version is not acknowledged, and why the rest was refused.
    pub(super) fn fail(self, why: impl Fn(Version) -> WriteError) {
        let writes = self.writes.into_iter();
        let answers = writes.map(|write| Err(write.map_or_else(|refused| refused, |planned| why(planned.version))));
        let _ = self.answer.send(answers.collect());
    }
}

impl LeaderlessReplica {
    /// Tells a caller what was counted.
    pub(super) fn tell(&self, caller: Caller, tally: &Tally) {
        let (ack, shard) = (caller.ack, self.shard_id());
        if tally.standing(ack) == Standing::Failed {
            let (durable, replicas) = tally.counted(ack);
            let why = tally.why().to_owned();
            return caller.fail(|version| WriteError::NotAcknowledged {
                shard,
                ack,
                durable,
                replicas,
                version,
                why: why.clone(),
            });
        }
        let seen = self.seen_by_writer(&caller.writes);
        let writes = caller.writes.into_iter();
        let answers = writes.map(|write| write.map(|planned| self.written(ack, planned, &seen, tally)));
        let _ = caller.answer.send(answers.collect());
    }

    /// What a caller of these writes has seen, once they were merged here.
    pub(super) fn seen_by_writer(&self, writes: &[Result<Planned, WriteError>]) -> VersionVector {
        let mut seen = self.shown(&self.shard.vector(), None);
        let own = writes.iter().flatten().map(|planned| Dot { actor: planned.version.actor, number: planned.dot });
        own.for_each(|dot| seen.add(dot));
        seen
    }

    pub(super) fn written(&self, ack: WriteAck, planned: Planned, seen: &VersionVector, tally: &Tally) -> Written {
        let Planned { version, number, .. } = planned;
        let result = OperationResult {
            status: OperationStatus::Applied,
            previous: Previous::NotRequested,
            number,
            version: Some(version),
        };
        let outcome = Outcome::Written { applied: true, repeated: false, results: vec![result] };
        Written { outcome, receipt: self.write_receipt(ack, version, seen.clone(), tally.durable()) }
    }
}
