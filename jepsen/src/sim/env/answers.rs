//! The network's record of which replicas have answered a leader, and when it had sent them the request.
//!
//! **Invariant.** The record comes from the messages alone, so it does not share a node's mistakes in bookkeeping.

use kvorum_api::{GroupId, NodeId, ReplicaId};
use kvorum_consensus::{
    cp::codec::term_check::{decode_confirmations, decode_term_checks},
    net::{
        envelope::Envelope,
        heartbeat::codec::{HeartbeatOutcome, decode_heartbeats, decode_outcomes},
        peers::MessageKind,
    },
};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A point in the order of all requests. Many requests share a simulated millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SendTime {
    pub number: u64,
    pub at: Instant,
}

/// The last request, by send time, that a replica has answered.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// The replica's node.
    pub node: NodeId,
    pub sent: SendTime,
}

/// Answers to appends, heartbeats and term checks, by the node that got them.
#[derive(Default)]
pub struct Answers(BTreeMap<(NodeId, GroupId, ReplicaId), Answer>);

impl Answers {
    /// Records a reply that has reached its caller.
    pub fn record(&mut self, request: &Envelope, reply: &Envelope, sent: SendTime) {
        for (group, replica) in answering_replicas(request, reply) {
            let answer = self.0.entry((request.from, group, replica)).or_insert(Answer { node: request.to, sent });
            answer.sent = answer.sent.max(sent);
        }
    }

    #[must_use]
    pub fn last(&self, leader: NodeId, group: GroupId, replica: ReplicaId) -> Option<Answer> {
        self.0.get(&(leader, group, replica)).copied()
    }
}

fn answering_replicas(request: &Envelope, reply: &Envelope) -> Vec<(GroupId, ReplicaId)> {
    let mut replicas = Vec::new();
    match MessageKind::from_number(request.kind) {
        Some(MessageKind::Append) => replicas.push((request.group, request.to_replica)),
        Some(MessageKind::Heartbeats) => {
            let heartbeats = decode_heartbeats(request.payload.clone()).unwrap_or_default();
            let outcomes = decode_outcomes(reply.payload.clone()).unwrap_or_default();
            for (heartbeat, outcome) in heartbeats.iter().zip(outcomes) {
                if matches!(outcome, HeartbeatOutcome::Answered(_)) {
                    replicas.push((heartbeat.group, heartbeat.to_replica));
                }
            }
        }
        Some(MessageKind::TermCheck) => {
            let checks = decode_term_checks(request.payload.clone()).unwrap_or_default();
            let confirmations = decode_confirmations(reply.payload.clone()).unwrap_or_default();
            for (check, is_confirmed) in checks.iter().zip(confirmations) {
                if is_confirmed {
                    replicas.push((check.group, check.replica));
                }
            }
        }
        _ => {}
    }
    replicas
}
