//! # Peers: who talks to us, and whether it is who it says
//!
//! ```text
//!   call ──▶ wrap ──▶ transport ──▶ peer: receive ──▶ replica
//!                                                        │
//!   payload ◀── check ◀── transport ◀── reply / refuse ◀─┘
//! ```
//!
//! Wraps every message into an envelope (cluster, node, life, last synced batch, clocks, trace) and checks every
//! request and every answer, refusing whom it must (invariant 9, rules J7, T1, T4).
//!
//! **Invariant.** Nothing is refused for an epoch: replicas are addressed by ids that are never reused. A node that its
//! peers refuse for good falls silent at once, whatever its replicas try. A refusal is believed only from a peer that
//! is itself who it says it is; that the *cluster* is another one, only from a majority. A new life of a node is known
//! only from a hello that proves it (rule J7): until then nothing else of it is answered, believed or remembered.

mod merger;
mod roll;

use crate::{
    env::{Clock, Env},
    envelope::{Envelope, EnvelopeForm, Refusal},
    health::Health,
    heartbeats::Heartbeat,
    hello::Handshake,
    hlc::Hlc,
    identity::{BootId, Identity},
    transport::{Lane, Transport, TransportError},
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::{Journal, journal::NODE_GROUP};
use merger::HeartbeatCoalescer;
use parking_lot::Mutex;
use roll::{PeerTable, RejectReason, not_in_cluster_message};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

pub use roll::PeerState;

pub use crate::message::{CallError, Incoming, MessageKind, Outgoing};

tokio::task_local! {
    /// The W3C trace context of the request under way: it travels with every message sent within its scope.
    pub static TRACE: Bytes;
}

/// How long a refusal that may not be believed yet counts as a doubt: who means it repeats it at every hello.
const UNVERIFIED_REJECTION_TTL: Duration = Duration::from_secs(2);

/// A request that passed every check of its sender.
#[derive(Clone, Debug)]
pub struct VerifiedRequest {
    /// As it came.
    pub envelope: Envelope,
    /// What it is.
    pub kind: MessageKind,
}

impl VerifiedRequest {
    /// One heartbeat of a merged envelope, as if it had come alone.
    #[must_use]
    pub fn for_heartbeat(&self, heartbeat: Heartbeat) -> VerifiedRequest {
        let Heartbeat { group, from_replica, to_replica, payload } = heartbeat;
        let kind = MessageKind::Append;
        let envelope = Envelope { group, from_replica, to_replica, payload, kind: kind as u8, ..self.envelope.clone() };
        VerifiedRequest { envelope, kind }
    }
}

impl Incoming {
    /// What a replica sees of a request.
    pub(crate) fn from_request(request: &VerifiedRequest) -> Self {
        let Envelope { from, from_replica, payload, .. } = &request.envelope;
        Incoming { from: *from, from_replica: *from_replica, kind: request.kind, payload: payload.clone() }
    }
}

/// Every other node, as this one knows it.
pub struct Peers {
    me: Identity,
    transport: Arc<dyn Transport>,
    journal: Arc<dyn Journal>,
    hlc: Arc<Hlc>,
    /// The clock on the wall: what peers are shown, so that they can tell how wrong it is (rule T4).
    wall: Clock,
    health: Arc<Health>,
    is_admitted: AtomicBool,
    /// When a peer that has not proven its own life last refused this one, and why.
    unverified_rejection: Mutex<Option<(Instant, String)>>,
    table: Mutex<PeerTable>,
    coalescer: HeartbeatCoalescer,
}

impl Peers {
    /// Knows `nodes` (itself may be among them), and remembers the lives that an earlier life of this node has seen.
    /// Replicas stay silent until [`Peers::admit`].
    pub fn new(
        me: Identity,
        nodes: &BTreeSet<NodeId>,
        remembered: &BTreeMap<NodeId, BootId>,
        env: &Env,
        hlc: Arc<Hlc>,
        health: Arc<Health>,
    ) -> Arc<Peers> {
        let others = nodes.iter().copied().filter(|node| *node != me.node).collect();
        Arc::new(Peers {
            me,
            transport: Arc::clone(&env.transport),
            journal: Arc::clone(&env.journal),
            hlc,
            wall: env.clock.clone(),
            health,
            is_admitted: AtomicBool::new(false),
            unverified_rejection: Mutex::default(),
            table: Mutex::new(PeerTable::new(&others, remembered)),
            coalescer: HeartbeatCoalescer::default(),
        })
    }

    /// From now on these are the nodes of the cluster (this one may be among them). A node that is new is known at
    /// once; one that goes is refused as unknown, and its life stays remembered.
    /// Only `holders` count where a majority is asked: a node that joined, holds nothing and never came back must not
    /// keep the others from serving.
    pub fn set_nodes(&self, nodes: &BTreeSet<NodeId>, holders: BTreeSet<NodeId>) {
        let others = nodes.iter().copied().filter(|node| *node != self.me.node).collect();
        let mut table = self.table.lock();
        table.set(&others);
        table.holders = holders;
    }

    /// These nodes are lost for good: from now on they are told that they were forgotten, and nothing is sent to them,
    /// whatever the map says (rule G9).
    pub fn fence(&self, lost: &BTreeSet<NodeId>) {
        self.table.lock().fence(lost);
    }

    /// Ids below this one were given to nodes: whoever has such an id and is none of the cluster was forgotten.
    pub fn note_allocated_ids(&self, next_node: NodeId) {
        let mut table = self.table.lock();
        table.next_node = table.next_node.max(next_node);
    }

    /// The other nodes of whom a majority is asked.
    pub fn quorum_nodes(&self) -> BTreeSet<NodeId> {
        self.table.lock().quorum_nodes()
    }

    /// Lets replicas speak: enough peers have confirmed in this life who this node is.
    pub fn admit(&self) {
        self.is_admitted.store(true, Ordering::Release);
    }

    /// Sends one message and gives the payload of its answer.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(&self, message: Outgoing) -> Result<Bytes, CallError> {
        self.exchange(message).await.map(|response| response.payload)
    }

    /// Says hello to a node, measures its clock, and remembers its answer.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn handshake(&self, to: NodeId, local: &Handshake, timeout: Duration) -> Result<(), CallError> {
        let sent = (Instant::now(), self.wall.now_ms());
        let response = self
            .exchange(Outgoing {
                to,
                lane: Lane::Control,
                group: NODE_GROUP,
                from_replica: ReplicaId(0),
                to_replica: ReplicaId(0),
                kind: MessageKind::Handshake,
                payload: local.encode(),
                timeout,
            })
            .await?;
        let hello = Handshake::decode(&response.payload).map_err(CallError::Refused)?;
        let round_trip = sent.0.elapsed();
        let middle_ms = sent.1 + (round_trip.as_millis() / 2) as u64;
        let mut table = self.table.lock();
        // It may have left the cluster while it answered.
        let peer = table.peers.get_mut(&to).ok_or_else(|| CallError::Unreachable(not_in_cluster_message(to)))?;
        peer.hello = Some((hello, Instant::now()));
        // The error is at most half a round trip: a slow answer says nothing about the clock.
        if round_trip <= Duration::from_millis(kvorum_api::limits::CLOCK_OFFSET_MS_MAX) {
            let offset_ms = i128::from(response.physical_ms) - i128::from(middle_ms);
            let offset_ms = offset_ms.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64;
            peer.clock = Some((offset_ms, Instant::now()));
        }
        Ok(())
    }

    /// Checks a request.
    ///
    /// # Errors
    /// The refusal that answers it.
    pub fn receive(&self, bytes: &Bytes) -> Result<VerifiedRequest, Bytes> {
        let envelope = Envelope::decode(bytes).map_err(|error| {
            tracing::warn!(%error, "bytes of a peer are no envelope");
            self.encode_response(None, EnvelopeForm::Refusal, Refusal::Malformed as u8, error.to_string().into())
        })?;
        match self.check_request(&envelope) {
            Ok(kind) => Ok(VerifiedRequest { envelope, kind }),
            Err((refusal, why)) => {
                tracing::warn!(from = %envelope.from, ?refusal, why, "refused a peer");
                Err(self.encode_response(Some(&envelope), EnvelopeForm::Refusal, refusal as u8, why.into()))
            }
        }
    }

    /// The reply to a request.
    pub fn reply(&self, request: &VerifiedRequest, payload: Bytes) -> Bytes {
        self.encode_response(Some(&request.envelope), EnvelopeForm::Reply, request.envelope.kind, payload)
    }

    /// The refusal of a request.
    pub fn refuse(&self, request: &VerifiedRequest, refusal: Refusal, why: String) -> Bytes {
        self.encode_response(Some(&request.envelope), EnvelopeForm::Refusal, refusal as u8, why.into())
    }

    /// Why a replica of this node must not send `kind`, or answer it.
    pub fn send_block_reason(&self, kind: MessageKind) -> Option<String> {
        if let Some(why) = &self.table.lock().refused {
            return Some(format!("this node was refused by its peers: {why}"));
        }
        if kind == MessageKind::Handshake {
            return None;
        }
        // Asking another replica to lead promises nothing: it is how a poisoned leader gives up.
        if self.health.is_poisoned() && kind != MessageKind::TransferLeader {
            return Some("this node is poisoned".to_owned());
        }
        // Asking for the map, or handing it on, promises nothing either, and it may say whose majority is to be met. A
        // majority that is lost is met by nobody.
        let needs_no_majority = matches!(kind, MessageKind::MetadataSync | MessageKind::Recover);
        if !self.is_admitted.load(Ordering::Acquire) && !needs_no_majority {
            return Some("this node has not met a majority of its cluster since it started".to_owned());
        }
        None
    }

    /// Every other node.
    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        self.table.lock().peers.clone()
    }

    /// The answers to this life's hellos.
    pub fn handshakes(&self) -> BTreeMap<NodeId, Handshake> {
        let table = self.table.lock();
        table.peers.iter().filter_map(|(node, peer)| Some((*node, peer.hello.as_ref()?.0.clone()))).collect()
    }

    /// The highest life ever seen of every peer, for the node's note; the revision grows when one is new.
    pub fn boots(&self) -> (BTreeMap<NodeId, BootId>, u64) {
        let table = self.table.lock();
        (table.boots(), table.boots_revision)
    }

    /// Set when peers refused this node for good: the process must end with this sentence.
    pub fn rejection(&self) -> Option<String> {
        self.table.lock().refused.clone()
    }

    /// Why this node may be an old copy of itself, until a majority has confirmed that it is not. Such a copy knows
    /// only former lives of its peers, so it cannot believe their refusals at once; and what it acknowledges is lost.
    pub(crate) fn identity_doubt(&self) -> Option<String> {
        if self.is_admitted.load(Ordering::Acquire) {
            return None;
        }
        self.unverified_rejection
            .lock()
            .clone()
            .filter(|(at, _)| at.elapsed() < UNVERIFIED_REJECTION_TTL)
            .map(|(_, why)| why)
    }

    async fn exchange(&self, message: Outgoing) -> Result<Envelope, CallError> {
        if let Some(why) = self.send_block_reason(message.kind) {
            return Err(CallError::Unreachable(why));
        }
        if !self.table.lock().peers.contains_key(&message.to) {
            return Err(CallError::Unreachable(not_in_cluster_message(message.to)));
        }
        let request = self.wrap(EnvelopeForm::Request, message.to, message.kind as u8, message.payload);
        let request = Envelope {
            group: message.group,
            from_replica: message.from_replica,
            to_replica: message.to_replica,
            trace: TRACE.try_with(Bytes::clone).unwrap_or_default(),
            ..request
        };
        let response = self.transport.call(message.to, message.lane, request.encode(), message.timeout).await;
        let response = response.map_err(|error| match error {
            TransportError::Unreachable { .. } => CallError::Unreachable(error.to_string()),
            TransportError::Timeout { after, .. } => CallError::Timeout(after),
        })?;
        let response = Envelope::decode(&response).map_err(|error| CallError::Unreachable(error.to_string()))?;
        self.check_response(message.to, &response)?;
        Ok(response)
    }

    fn check_request(&self, envelope: &Envelope) -> Result<MessageKind, (Refusal, String)> {
        let me = self.me;
        if envelope.cluster != me.cluster {
            let why = format!("node {} belongs to cluster {}, not to {}", me.node, me.cluster, envelope.cluster);
            return Err((Refusal::WrongCluster, why));
        }
        if envelope.to != me.node {
            let why = format!("this is node {}, the message is for node {}", me.node, envelope.to);
            return Err((Refusal::WrongAddressee, why));
        }
        if envelope.from == me.node {
            let why = format!("node {} is this process already: give the other one its own id and directory", me.node);
            return Err((Refusal::Identity, why));
        }
        let mut table = self.table.lock();
        if let Some(why) = &table.refused {
            return Err((Refusal::NotNow, format!("node {} was refused by its peers: {why}", me.node)));
        }
        table.verify(envelope).map_err(|reason| match reason {
            RejectReason::Unknown(why) => (Refusal::UnknownNode, format!("{why}, as node {} knows it", me.node)),
            RejectReason::Removed(why) => (Refusal::Forgotten, why),
            RejectReason::Unproven(why) => (Refusal::NotNow, why),
            RejectReason::Refused(why) => (Refusal::Identity, why),
        })?;
        drop(table);
        self.observe(envelope);
        match (envelope.form, MessageKind::from_number(envelope.kind)) {
            (EnvelopeForm::Request, Some(kind)) => Ok(kind),
            (form, _) => {
                Err((Refusal::Malformed, format!("{form:?} of kind {} is not known to this build", envelope.kind)))
            }
        }
    }

    fn check_response(&self, to: NodeId, response: &Envelope) -> Result<(), CallError> {
        let me = self.me;
        let mut table = self.table.lock();
        if response.cluster != me.cluster {
            let why = format!("node {to} belongs to cluster {}, this one to {}", response.cluster, me.cluster);
            return Err(table.on_membership_rejection(to, Refusal::WrongCluster, why, &self.health));
        }
        if response.from != to {
            let why = format!("node {} answers at the address of node {to}", response.from);
            if let Some(peer) = table.peers.get_mut(&to) {
                peer.refused = Some(why.clone());
            }
            return Err(CallError::Unreachable(why));
        }
        let message_text = || String::from_utf8_lossy(&response.payload).into_owned();
        let refusal = Refusal::from_number(response.kind);
        match table.verify(response) {
            Ok(()) => {}
            // Whoever takes this one for a stranger never says hello to it; it counts only with a majority.
            Err(RejectReason::Unproven(_)) if is_membership_rejection(response) => {
                return Err(table.on_membership_rejection(to, refusal, message_text(), &self.health));
            }
            Err(RejectReason::Unproven(why))
                if matches!((response.form, refusal), (EnvelopeForm::Refusal, Refusal::Identity)) =>
            {
                *self.unverified_rejection.lock() = Some((Instant::now(), message_text()));
                return Err(CallError::Unreachable(why));
            }
            Err(RejectReason::Unknown(why) | RejectReason::Removed(why) | RejectReason::Unproven(why)) => {
                return Err(CallError::Unreachable(why));
            }
            Err(RejectReason::Refused(why)) => {
                tracing::warn!(node = %to, why, "refused the answer of a peer");
                return Err(CallError::Unreachable(why));
            }
        }
        let result = match (response.form, refusal) {
            (EnvelopeForm::Reply, _) => Ok(()),
            (EnvelopeForm::Refusal, Refusal::UnknownReplica | Refusal::Replica) => {
                Err(CallError::Refused(message_text()))
            }
            (EnvelopeForm::Refusal, Refusal::NotNow | Refusal::WrongAddressee | Refusal::Malformed) => {
                Err(CallError::Unreachable(message_text()))
            }
            (EnvelopeForm::Refusal, Refusal::WrongCluster | Refusal::UnknownNode | Refusal::Forgotten) => {
                Err(table.on_membership_rejection(to, refusal, message_text(), &self.health))
            }
            (EnvelopeForm::Refusal, Refusal::Identity) => {
                table.reject_permanently(&self.health, message_text());
                Err(CallError::Unreachable(message_text()))
            }
            (EnvelopeForm::Request, _) => Err(CallError::Unreachable(format!("node {to} answered with a request"))),
        };
        if !is_membership_rejection(response)
            && let Some(peer) = table.peers.get_mut(&to)
        {
            peer.rejects_us_since = None;
        }
        drop(table);
        self.observe(response);
        result
    }

    /// The highest stamp of the other side is adopted unless it is too far ahead, which costs the message nothing.
    fn observe(&self, envelope: &Envelope) {
        if let Err(ahead_ms) = self.hlc.observe(envelope.stamp) {
            tracing::debug!(from = %envelope.from, ahead_ms, "stamp of a peer is too far ahead to be adopted");
        }
    }

    fn wrap(&self, form: EnvelopeForm, to: NodeId, kind: u8, payload: Bytes) -> Envelope {
        Envelope {
            form,
            cluster: self.me.cluster,
            from: self.me.node,
            to,
            boot: BootId {
                start: self.me.start,
                boot_nonce: self.me.boot_nonce,
                last_synced: self.journal.last_synced(),
            },
            stamp: self.hlc.advertised(),
            physical_ms: self.wall.now_ms(),
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind,
            trace: Bytes::new(),
            payload,
        }
    }

    fn encode_response(&self, request: Option<&Envelope>, form: EnvelopeForm, kind: u8, payload: Bytes) -> Bytes {
        let mut response = self.wrap(form, request.map_or(NodeId(0), |request| request.from), kind, payload);
        if let Some(request) = request {
            response.group = request.group;
            response.from_replica = request.to_replica;
            response.to_replica = request.from_replica;
        }
        response.encode()
    }
}

fn is_membership_rejection(response: &Envelope) -> bool {
    let refusal = Refusal::from_number(response.kind);
    response.form == EnvelopeForm::Refusal
        && matches!(refusal, Refusal::WrongCluster | Refusal::UnknownNode | Refusal::Forgotten)
}
