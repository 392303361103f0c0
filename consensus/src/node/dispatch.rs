//! Dispatches inbound peer messages to the handshake, metadata, recovery, transaction, Raft and AP handlers.
//!
//! **Invariant.** A replica whose data may have been wiped does not respond.

use super::{Node, handshakes::handle_handshake};
use crate::{
    cp::codec::term_check::{TermCheck, decode_term_checks, encode_confirmations},
    metadata::ShardStage,
    net::{
        envelope::Refusal,
        handshake::check_may_participate,
        heartbeat::codec::{self, HeartbeatOutcome},
        peers::{Incoming, MessageKind, VerifiedRequest},
    },
    recovery::Participant,
    replicas::{CpReplica, HandleError},
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, ShardId};
use kvorum_storage::StorageError;
use std::time::Duration;
use tokio::time::sleep;

/// How long a message waits for an AP replica that this node is about to open.
const NEW_REPLICA_WAIT: Duration = Duration::from_secs(1);
const NEW_REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn respond(node: &Node, request: VerifiedRequest) -> Bytes {
    if let Some(why) = node.context.peers.send_block_reason(request.kind) {
        return node.context.peers.refuse(&request, Refusal::NotNow, why);
    }
    let result = match request.kind {
        MessageKind::Handshake => return handle_handshake(node, &request).await,
        MessageKind::MetadataSync | MessageKind::MetadataCommand => {
            node.metadata.handle(Incoming::from_request(&request)).await.map_err(refused)
        }
        MessageKind::Append
        | MessageKind::Vote
        | MessageKind::PreVote
        | MessageKind::TransferLeader
        | MessageKind::SnapshotBegin
        | MessageKind::SnapshotChunk
        | MessageKind::SnapshotFinish
        | MessageKind::Hibernate
        | MessageKind::Wake
        | MessageKind::HashCheck
        | MessageKind::ReadIndex => dispatch_to_cp_replica(node, &request).await,
        MessageKind::Replicate
        | MessageKind::Read
        | MessageKind::GetVector
        | MessageKind::Digest
        | MessageKind::Versions
        | MessageKind::ScanDigest
        | MessageKind::DigestRead
        | MessageKind::HighestStamp
        | MessageKind::UncleanRestart
        | MessageKind::EnterJoint
        | MessageKind::GcFence => dispatch_to_ap_replica(node, &request).await,
        MessageKind::Heartbeats => return handle_heartbeats(node, &request).await,
        MessageKind::TermCheck => check_terms(node, request.envelope.payload.clone()).map_err(refused),
        MessageKind::Transaction => node.transactions.handle(request.envelope.payload.clone()).await.map_err(refused),
        MessageKind::Server => match node.server_calls.handle(request.envelope.payload.clone()) {
            Ok(answer) => Ok(answer.await),
            Err(why) => Err(refused(why)),
        },
        MessageKind::Load => Box::pin(node.load.handle(request.envelope.payload.clone())).await.map_err(refused),
        MessageKind::Consumer => {
            Box::pin(node.consumers.handle(request.envelope.payload.clone())).await.map_err(refused)
        }
        MessageKind::Conversion => node.conversions.handle(request.envelope.payload.clone()).await.map_err(refused),
        MessageKind::FetchRows => Box::pin(node.row_source.handle(&node.replicas, &request)).await.map_err(refused),
        MessageKind::Recover => Participant::new(&node.reconciler).handle(&request).await.map_err(refused),
    };
    match result {
        Ok(payload) => node.context.peers.reply(&request, payload),
        Err((refusal, why)) => node.context.peers.refuse(&request, refusal, why),
    }
}

fn not_now(why: impl ToString) -> (Refusal, String) {
    (Refusal::NotNow, why.to_string())
}

fn refused(why: impl ToString) -> (Refusal, String) {
    (Refusal::Replica, why.to_string())
}

/// Handles each heartbeat of a coalesced envelope as a separate request.
async fn handle_heartbeats(node: &Node, request: &VerifiedRequest) -> Bytes {
    let dispatch = |heartbeat| async move {
        match dispatch_to_cp_replica(node, &request.for_heartbeat(heartbeat)).await {
            Ok(payload) => HeartbeatOutcome::Answered(payload),
            Err((Refusal::UnknownReplica | Refusal::Replica, why)) => HeartbeatOutcome::Refused(why),
            Err((_, why)) => HeartbeatOutcome::Unreachable(why),
        }
    };
    match codec::handle_heartbeats(request.envelope.payload.clone(), dispatch).await {
        Ok(payload) => node.context.peers.reply(request, payload),
        Err(error) => node.context.peers.refuse(request, Refusal::Malformed, error.to_string()),
    }
}

/// Answers from the replicas' saved votes, without waking their tasks. A wiped replica has no vote to confirm.
fn check_terms(node: &Node, payload: Bytes) -> Result<Bytes, StorageError> {
    let confirms = |check: &TermCheck| {
        let group = node.replicas.get(check.group).and_then(|replica| replica.group());
        group.is_some_and(|group| group.replica() == check.replica && group.confirms_term(check.term))
    };
    let confirmations: Vec<bool> = decode_term_checks(payload)?.iter().map(confirms).collect();
    Ok(encode_confirmations(&confirmations))
}

/// A write may follow the creation of its keyspace so closely that this node has not opened its replica yet.
async fn wait_for_new_ap_replica(node: &Node, shard: ShardId, replica: ReplicaId) {
    let mut waited = Duration::ZERO;
    while node.replicas.ap_replica(shard).is_none() && waited < NEW_REPLICA_WAIT {
        let map = node.map();
        let is_expected = match map.shards.get(&shard) {
            Some(row) => row.replicas.iter().any(|row| row.replica == replica),
            None => shard >= map.counters.next_shard,
        };
        if !is_expected {
            return;
        }
        sleep(NEW_REPLICA_POLL_INTERVAL).await;
        waited += NEW_REPLICA_POLL_INTERVAL;
    }
}

/// Needs no wipe check: AP replica ids are never reused and a wiped directory holds no replica, so any correctly
/// addressed replica may respond.
async fn dispatch_to_ap_replica(node: &Node, request: &VerifiedRequest) -> Result<Bytes, (Refusal, String)> {
    let envelope = &request.envelope;
    wait_for_new_ap_replica(node, envelope.group.into(), envelope.to_replica).await;
    let found = node.replicas.ap_replica(envelope.group.into()).filter(|replica| {
        envelope.to_replica == replica.id() && replica.has_peer((envelope.from_replica, envelope.from))
    });
    let Some(replica) = found else {
        let why = format!(
            "unknown replica: node {} has no replica of ap shard {} with id {} that knows replica {} on node {}",
            node.context.me(),
            envelope.group,
            envelope.to_replica,
            envelope.from_replica,
            envelope.from,
        );
        return Err((Refusal::UnknownReplica, why));
    };
    if node.context.health.is_poisoned() {
        return Err(not_now("this node is poisoned"));
    }
    replica.handle(Incoming::from_request(request)).await.map_err(refused)
}

async fn dispatch_to_cp_replica(node: &Node, request: &VerifiedRequest) -> Result<Bytes, (Refusal, String)> {
    let envelope = &request.envelope;
    if matches!(request.kind, MessageKind::Vote | MessageKind::PreVote) {
        Box::pin(node.replicas.wait_for_child(&node.map(), envelope.group.into())).await;
    }
    let Some(replica) = node.replicas.get(envelope.group) else {
        let why = format!("unknown replica: node {} has no replica of group {}", node.context.me(), envelope.group);
        return Err((Refusal::UnknownReplica, why));
    };
    let sender = (envelope.from_replica, envelope.from);
    if envelope.to_replica != replica.id() || !replica.is_group_member(sender) {
        let why = format!(
            "unknown replica: group {} has replica {} on node {}, and the message goes from replica {} on node {} \
             to replica {}",
            envelope.group,
            replica.id(),
            node.context.me(),
            envelope.from_replica,
            envelope.from,
            envelope.to_replica,
        );
        return Err((Refusal::UnknownReplica, why));
    }
    check_may_respond(node, &replica, request)?;
    replica.handle(Incoming::from_request(request)).await.map_err(|unanswered| match unanswered {
        HandleError::Unavailable(why) => (Refusal::NotNow, why),
        HandleError::Refused(why) => (Refusal::Replica, why),
    })
}

fn check_may_respond(node: &Node, replica: &CpReplica, request: &VerifiedRequest) -> Result<(), (Refusal, String)> {
    if node.context.health.is_poisoned() {
        return Err(not_now("this node is poisoned"));
    }
    if request.kind == MessageKind::TransferLeader && !node.eligibility.is_eligible() {
        return Err(not_now("this node is currently not eligible for leadership"));
    }
    let assignment = replica.assignment();
    // After bootstrap, node fencing guarantees that no replica rejoins with a wiped directory.
    if replica.is_admitted() || assignment.stage == ShardStage::Ready || !assignment.is_pinned {
        return Ok(());
    }
    let is_pristine = replica.is_pristine();
    let group = request.envelope.group;
    let me = node.context.me();
    check_may_participate(group, is_pristine, &assignment.config.initial_members, me, &node.context.peers.handshakes())
        .map_err(not_now)?;
    if !is_pristine {
        replica.admit();
    }
    Ok(())
}
