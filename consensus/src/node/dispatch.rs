//! Dispatches inbound peer messages to the handshake, metadata, recovery, Raft and AP handlers.
//!
//! **Invariant.** A handshake is answered only after the sender's boot id is durable. A replica whose data may have
//! been wiped does not respond.

use crate::{
    metadata::ShardStage,
    net::{
        envelope::Refusal,
        handshake::check_may_participate,
        heartbeat::codec::{self, HeartbeatOutcome},
        peers::{Incoming, MessageKind, VerifiedRequest},
    },
    node::{HANDSHAKE_TIMEOUT, Node},
    replicas::{CpReplica, HandleError},
};
use bytes::Bytes;
use std::sync::atomic::Ordering;

impl Node {
    pub(crate) async fn respond(&self, request: VerifiedRequest) -> Bytes {
        if let Some(why) = self.peers.send_block_reason(request.kind) {
            return self.peers.refuse(&request, Refusal::NotNow, why);
        }
        match request.kind {
            MessageKind::Handshake => self.handle_handshake(&request).await,
            MessageKind::MetadataSync | MessageKind::MetadataCommand => match self.handle_metadata(&request).await {
                Ok(payload) => self.peers.reply(&request, payload),
                Err(why) => self.peers.refuse(&request, Refusal::Replica, why),
            },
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
            | MessageKind::ReadIndex => match self.dispatch_to_cp_replica(&request).await {
                Ok(payload) => self.peers.reply(&request, payload),
                Err((refusal, why)) => self.peers.refuse(&request, refusal, why),
            },
            MessageKind::Replicate
            | MessageKind::Read
            | MessageKind::GetVector
            | MessageKind::Digest
            | MessageKind::Versions
            | MessageKind::ScanDigest
            | MessageKind::DigestRead
            | MessageKind::UncleanRestart
            | MessageKind::EnterJoint
            | MessageKind::GcFence => match self.dispatch_to_ap_replica(&request).await {
                Ok(payload) => self.peers.reply(&request, payload),
                Err((refusal, why)) => self.peers.refuse(&request, refusal, why),
            },
            MessageKind::Heartbeats => self.handle_heartbeats(&request).await,
            MessageKind::Recover => match self.handle_recovery(&request).await {
                Ok(payload) => self.peers.reply(&request, payload),
                Err(why) => self.peers.refuse(&request, Refusal::Replica, why),
            },
        }
    }

    /// Responds only once the sender's boot id is durable, so that a later wipe of its data directory is detected.
    async fn handle_handshake(&self, request: &VerifiedRequest) -> Bytes {
        if !self.is_open.load(Ordering::Acquire) {
            return self.peers.refuse(request, Refusal::NotNow, "this node is starting".to_owned());
        }
        let (_, revision) = self.peers.boots();
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, self.hard_state.wait_persisted(revision)).await {
            Ok(()) => self.peers.reply(request, self.handshake().encode()),
            Err(_) => {
                let why = "this node cannot persist the identities of its peers".to_owned();
                self.peers.refuse(request, Refusal::NotNow, why)
            }
        }
    }

    /// Handles each heartbeat of a coalesced envelope as a separate request.
    async fn handle_heartbeats(&self, request: &VerifiedRequest) -> Bytes {
        let dispatch = |heartbeat| async move {
            match self.dispatch_to_cp_replica(&request.for_heartbeat(heartbeat)).await {
                Ok(payload) => HeartbeatOutcome::Answered(payload),
                Err((Refusal::UnknownReplica | Refusal::Replica, why)) => HeartbeatOutcome::Refused(why),
                Err((_, why)) => HeartbeatOutcome::Unreachable(why),
            }
        };
        match codec::handle_heartbeats(request.envelope.payload.clone(), dispatch).await {
            Ok(payload) => self.peers.reply(request, payload),
            Err(error) => self.peers.refuse(request, Refusal::Malformed, error.to_string()),
        }
    }

    /// Needs no wipe check: AP replica ids are never reused and a wiped directory holds no replica, so any correctly
    /// addressed replica may respond.
    async fn dispatch_to_ap_replica(&self, request: &VerifiedRequest) -> Result<Bytes, (Refusal, String)> {
        let envelope = &request.envelope;
        let found = self.replicas.ap_replica(envelope.group.into()).filter(|replica| {
            envelope.to_replica == replica.id() && replica.has_member((envelope.from_replica, envelope.from))
        });
        let Some(replica) = found else {
            let why = format!(
                "unknown replica: node {} has no replica of ap shard {} with id {} that knows replica {} on node {}",
                self.config.node, envelope.group, envelope.to_replica, envelope.from_replica, envelope.from,
            );
            return Err((Refusal::UnknownReplica, why));
        };
        if self.health.is_poisoned() {
            return Err((Refusal::NotNow, "this node is poisoned".to_owned()));
        }
        replica.handle(Incoming::from_request(request)).await.map_err(|why| (Refusal::Replica, why.to_string()))
    }

    async fn dispatch_to_cp_replica(&self, request: &VerifiedRequest) -> Result<Bytes, (Refusal, String)> {
        let envelope = &request.envelope;
        let Some(replica) = self.replicas.get(envelope.group) else {
            let why = format!("unknown replica: node {} has no replica of group {}", self.config.node, envelope.group);
            return Err((Refusal::UnknownReplica, why));
        };
        let sender = (envelope.from_replica, envelope.from);
        if envelope.to_replica != replica.id() || !replica.is_group_member(sender) {
            let why = format!(
                "unknown replica: group {} has replica {} on node {}, and the message goes from replica {} on node {} \
                 to replica {}",
                envelope.group,
                replica.id(),
                self.config.node,
                envelope.from_replica,
                envelope.from,
                envelope.to_replica,
            );
            return Err((Refusal::UnknownReplica, why));
        }
        self.check_may_respond(&replica, request).map_err(|why| (Refusal::NotNow, why))?;
        replica.handle(Incoming::from_request(request)).await.map_err(|unanswered| match unanswered {
            HandleError::Unavailable(why) => (Refusal::NotNow, why),
            HandleError::Refused(why) => (Refusal::Replica, why),
        })
    }

    fn check_may_respond(&self, replica: &CpReplica, request: &VerifiedRequest) -> Result<(), String> {
        if self.health.is_poisoned() {
            return Err("this node is poisoned".to_owned());
        }
        if request.kind == MessageKind::TransferLeader && !self.eligibility.lock().is_eligible {
            return Err("this node is currently not eligible for leadership".to_owned());
        }
        let assignment = replica.assignment();
        // After bootstrap, node fencing guarantees that no replica rejoins with a wiped directory.
        if replica.is_admitted() || assignment.stage == ShardStage::Ready || !assignment.is_pinned {
            return Ok(());
        }
        let is_pristine = replica.is_pristine();
        let (group, me) = (request.envelope.group, self.config.node);
        check_may_participate(group, is_pristine, &assignment.config.initial_members, me, &self.peers.handshakes())?;
        if !is_pristine {
            replica.admit();
        }
        Ok(())
    }
}
