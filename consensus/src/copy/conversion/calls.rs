//! Sends the calls of a conversion to this node, to another, or to all.

use super::{
    participant::Participant,
    wire::{Answer, Call, Failure, Report, Request, Response, decode_response},
};
use crate::{
    metadata::{ClusterMap, ConversionStep, NodeState},
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
};
use futures::future::{BoxFuture, join_all};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::journal::NODE_GROUP;
use std::{collections::BTreeSet, time::Duration};

/// The extra time that a caller waits for an answer. A call that times out at its receiver can then still report what
/// it was waiting for.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

pub(super) fn call(node: &Participant, to: NodeId, call: Call, timeout: Duration) -> BoxFuture<'_, Response> {
    Box::pin(async move {
        let answer = tokio::time::timeout(timeout + ANSWER_MARGIN, deliver(node, to, call, timeout)).await;
        answer.unwrap_or_else(|_| Err(Failure::Retry(format!("node {to} does not answer"))))
    })
}

async fn deliver(node: &Participant, to: NodeId, call: Call, timeout: Duration) -> Response {
    if to == node.context.me() {
        return node.serve(call, timeout).await;
    }
    if node.context.liveness.is_lost(to) {
        return Err(Failure::Retry(format!("node {to} is down")));
    }
    let is_bulk = matches!(call, Call::Load { .. } | Call::Digests { .. } | Call::Clients { .. });
    let request = Outgoing {
        to,
        lane: if is_bulk { Lane::Bulk } else { Lane::Data },
        group: NODE_GROUP,
        from_replica: ReplicaId(0),
        to_replica: ReplicaId(0),
        kind: MessageKind::Conversion,
        payload: Request { timeout_ms: timeout.as_millis() as u64, call }.encode(),
        timeout: timeout + ANSWER_MARGIN,
    };
    match node.context.peers.call(request).await {
        Ok(payload) => decode_response(payload)?,
        Err(error) => Err(Failure::Retry(format!("node {to} does not answer ({error})"))),
    }
}

/// One call for each node, to be run concurrently.
pub(super) fn call_each<'a>(
    node: &'a Participant,
    nodes: &BTreeSet<NodeId>,
    request: &Call,
    timeout: Duration,
) -> Vec<BoxFuture<'a, Response>> {
    nodes.iter().map(|to| call(node, *to, request.clone(), timeout)).collect()
}

/// The nodes that a conversion needs: all that are not being forgotten. A node without a replica in the map counts too,
/// because it may still serve a replica that was moved away.
pub(super) fn required_nodes(map: &ClusterMap) -> BTreeSet<NodeId> {
    map.nodes.values().filter(|row| row.state != NodeState::Forgetting).map(|row| row.node).collect()
}

/// Sums the reports of all nodes with a replica of the source or the target. A node that returns no report counts as an
/// obstacle and as still copying, so that the copy is not taken for complete.
pub(super) async fn gather(node: &Participant, step: ConversionStep, scanners: u32, timeout: Duration) -> Report {
    let map = node.metadata.map();
    let nodes = &map.nodes_of(step.source) | &map.nodes_of(step.target);
    let status = Call::Status { target: step.target, scanners };
    let mut sum = Report::default();
    for response in join_all(call_each(node, &nodes, &status, timeout)).await {
        sum.add(match response {
            Ok(Answer::Status(report)) => report,
            other => {
                let failure = other.err().unwrap_or_else(Failure::wrong_answer);
                Report { copying: 1, obstacle: Some(failure), ..Report::default() }
            }
        });
    }
    sum
}
