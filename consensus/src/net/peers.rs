//! The peer RPC layer: wraps messages in envelopes and verifies each sender's identity.
//!
//! ```text
//!   call ──▶ wrap ──▶ transport ──▶ peer: receive ──▶ replica
//!                                                        │
//!   payload ◀── check ◀── transport ◀── reply / refuse ◀─┘
//! ```
//!
//! An envelope carries the cluster, node, boot id, last synced batch, clocks and trace context. Every request and
//! response is checked.
//!
//! **Invariant.** No message is refused for its epoch, because replica ids are never reused. A node that its peers
//! refuse permanently stops sending at once, whatever its replicas try. A refusal is trusted only from a peer whose
//! own identity is verified, and a claim of a different *cluster* only from a majority. A node's new boot is accepted
//! only from a handshake that proves it. Until then its other messages are not handled, trusted or recorded.

use super::{
    envelope::{Envelope, EnvelopeForm, Refusal},
    fencing::{BootId, Identity},
    handshake::{Handshake, has_met_majority},
    heartbeat::{coalescer::HeartbeatCoalescer, codec::Heartbeat},
    peer_table::{PeerTable, RejectReason, not_in_cluster_message},
    transport::{Lane, Transport, TransportError},
};
use crate::shared::{
    clock::hlc::Hlc,
    env::{Clock, Env},
    health::Health,
    span::{self, Kind, Span},
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, limits::CLOCK_OFFSET_MS_MAX};
use kvorum_storage::{Journal, journal::NODE_GROUP};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

pub use super::peer_table::PeerState;

pub use super::message::{CallError, Incoming, MessageKind, Outgoing};

tokio::task_local! {
    /// The W3C trace context of the current request, sent with every message in its scope.
    pub static TRACE: Bytes;
}

/// How long a refusal from an unverified peer keeps this node's identity in doubt. A real one is repeated with every
/// handshake.
const UNVERIFIED_REJECTION_TTL: Duration = Duration::from_secs(2);

/// How long a starting node waits for all peers before it votes or campaigns. Only one of them may have seen the boot
/// that an old copy of the data directory lacks.
const ALL_PEERS_WAIT: Duration = Duration::from_secs(1);

const NOT_ADMITTED: &str = "this node has not met a majority of its cluster since it started";

/// A request whose sender passed all checks.
#[derive(Clone, Debug)]
pub struct VerifiedRequest {
    /// The envelope as received.
    pub envelope: Envelope,
    /// The decoded message kind.
    pub kind: MessageKind,
}

impl VerifiedRequest {
    /// One heartbeat of a coalesced envelope, as a request of its own.
    #[must_use]
    pub fn for_heartbeat(&self, heartbeat: Heartbeat) -> VerifiedRequest {
        let Heartbeat { group, from_replica, to_replica, payload } = heartbeat;
        let kind = MessageKind::Append;
        let envelope = Envelope { group, from_replica, to_replica, payload, kind: kind as u8, ..self.envelope.clone() };
        VerifiedRequest { envelope, kind }
    }
}

impl Incoming {
    /// Extracts what a replica needs from a request.
    pub(crate) fn from_request(request: &VerifiedRequest) -> Self {
        let Envelope { from, from_replica, payload, .. } = &request.envelope;
        Incoming { from: *from, from_replica: *from_replica, kind: request.kind, payload: payload.clone() }
    }
}

/// This node's RPC interface to all other nodes.
pub struct Peers {
    pub(crate) me: Identity,
    transport: Arc<dyn Transport>,
    journal: Arc<dyn Journal>,
    pub(crate) hlc: Arc<Hlc>,
    /// The raw wall clock, sent to peers so that they can measure its skew.
    wall: Clock,
    pub(crate) health: Arc<Health>,
    is_admitted: AtomicBool,
    has_met_all: AtomicBool,
    /// Since when this node has waited to meet all peers.
    waiting_since: OnceLock<Instant>,
    /// When and why a peer with an unverified boot last refused this node.
    unverified_rejection: Mutex<Option<(Instant, String)>>,
    table: Mutex<PeerTable>,
    pub(super) coalescer: HeartbeatCoalescer,
}

impl Peers {
    /// `nodes` may include this node. `remembered` holds the peer boots recorded by an earlier run. Replicas cannot
    /// send until [`Peers::admit`].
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
            has_met_all: AtomicBool::new(false),
            waiting_since: OnceLock::new(),
            unverified_rejection: Mutex::default(),
            table: Mutex::new(PeerTable::new(&others, remembered)),
            coalescer: HeartbeatCoalescer::default(),
        })
    }

    /// Sets the cluster's nodes, which may include this one. A new node is accepted at once. A removed one is refused
    /// as unknown, but its boot stays recorded. Only `holders` count towards a majority, so that a node that joined,
    /// holds nothing and never returned cannot keep the others from serving.
    pub fn set_nodes(&self, nodes: &BTreeSet<NodeId>, holders: BTreeSet<NodeId>) {
        let others = nodes.iter().copied().filter(|node| *node != self.me.node).collect();
        let mut table = self.table.lock();
        table.set(&others);
        table.holders = holders;
    }

    /// Permanently fences off these nodes, regardless of the map: they are notified of their removal, and nothing is
    /// sent to them.
    pub fn fence(&self, lost: &BTreeSet<NodeId>) {
        self.table.lock().fence(lost);
    }

    /// Records that ids below `next_node` were allocated. A non-member with such an id was removed.
    pub fn note_allocated_ids(&self, next_node: NodeId) {
        let mut table = self.table.lock();
        table.next_node = table.next_node.max(next_node);
    }

    /// Marks every peer that refuses a connection as exited, and then notifies `changed`.
    pub(crate) fn watch_exits(self: &Arc<Self>, changed: Arc<Notify>) {
        let peers = Arc::downgrade(self);
        self.transport.on_refused_connection(Arc::new(move |node| {
            let Some(peers) = peers.upgrade() else { return };
            peers.table.lock().peers.entry(node).and_modify(|peer| peer.has_exited = true);
            changed.notify_one();
        }));
    }

    /// The raw wall clock, in Unix milliseconds.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.wall.now_ms()
    }

    /// The other nodes that count towards a majority.
    pub fn quorum_nodes(&self) -> BTreeSet<NodeId> {
        self.table.lock().quorum_nodes()
    }

    /// Lets replicas send, once enough peers have confirmed this node's identity in this run.
    pub fn admit(&self) {
        self.is_admitted.store(true, Ordering::Release);
    }

    /// Why a request at `local_quorum` must go to another node of the zone, if so. A zone cannot admit a node by
    /// itself: only the other zones may have seen the boot that an old copy of its data directory lacks.
    pub(crate) fn local_quorum_refusal(&self) -> Option<String> {
        if self.is_admitted.load(Ordering::Acquire) { None } else { Some(format!("{NOT_ADMITTED}: ask another node")) }
    }

    /// Lets the replicas take part once a majority has confirmed this node's identity.
    pub(crate) fn admit_if_known(&self) {
        let voting_peers = self.quorum_nodes();
        let responded = self.handshakes().keys().filter(|node| voting_peers.contains(node)).count();
        self.waiting_since.get_or_init(Instant::now);
        self.has_met_all.fetch_or(responded == voting_peers.len(), Ordering::AcqRel);
        if has_met_majority(voting_peers.len() + 1, responded) {
            self.admit();
        }
    }

    /// Sends one message and returns the payload of its response.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(&self, message: Outgoing) -> Result<Bytes, CallError> {
        self.exchange(message).await.map(|response| response.payload)
    }

    /// Exchanges a handshake with a node, measures its clock offset and records its response.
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
        let hello = Handshake::decode(&response.payload).map_err(|error| CallError::Refused(error.to_string()))?;
        let round_trip = sent.0.elapsed();
        let middle_ms = sent.1 + (round_trip.as_millis() / 2) as u64;
        let mut table = self.table.lock();
        // It may have left the cluster during the call.
        let peer = table.peers.get_mut(&to).ok_or_else(|| CallError::Unreachable(not_in_cluster_message(to)))?;
        peer.hello = Some((hello, Instant::now()));
        peer.has_exited = false;
        peer.round_trip = round_trip.min(peer.round_trip * 3 / 2 + Duration::from_millis(1));
        let offset_ms = i128::from(response.physical_ms) - i128::from(middle_ms);
        let offset_ms = offset_ms.clamp(i128::from(i64::MIN), i128::from(i64::MAX)) as i64;
        // The measurement error is up to half a round trip, so a slow response counts only if it proves a disagreement.
        let round_trip_ms = round_trip.as_millis() as u64;
        if round_trip_ms <= CLOCK_OFFSET_MS_MAX || offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX + round_trip_ms {
            peer.clock = Some((offset_ms, Instant::now()));
        }
        if round_trip_ms <= CLOCK_OFFSET_MS_MAX {
            peer.time = Some((response.physical_ms, sent.0 + round_trip / 2));
        }
        Ok(())
    }

    /// Decodes and verifies a request.
    ///
    /// # Errors
    /// The encoded refusal to send back.
    pub fn receive(&self, bytes: &Bytes) -> Result<VerifiedRequest, Bytes> {
        let envelope = Envelope::decode(bytes).map_err(|error| {
            tracing::warn!(%error, "could not decode a peer's envelope");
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

    /// Encodes the reply to a request.
    pub fn reply(&self, request: &VerifiedRequest, payload: Bytes) -> Bytes {
        self.encode_response(Some(&request.envelope), EnvelopeForm::Reply, request.envelope.kind, payload)
    }

    /// Encodes the refusal of a request.
    pub fn refuse(&self, request: &VerifiedRequest, refusal: Refusal, why: String) -> Bytes {
        self.encode_response(Some(&request.envelope), EnvelopeForm::Refusal, refusal as u8, why.into())
    }

    /// Why this node's replicas must not send or handle a message of `kind`, if so.
    pub fn send_block_reason(&self, kind: MessageKind) -> Option<String> {
        if let Some(why) = &self.table.lock().refused {
            return Some(format!("this node was refused by its peers: {why}"));
        }
        if kind == MessageKind::Handshake {
            return None;
        }
        // A leader transfer promises nothing, and is how a poisoned leader steps down.
        if self.health.is_poisoned() && kind != MessageKind::TransferLeader {
            return Some("this node is poisoned".to_owned());
        }
        // Map exchange promises nothing either, and may reveal which nodes form the majority. Unsafe recovery runs when
        // there is no majority.
        let needs_no_majority = matches!(kind, MessageKind::MetadataSync | MessageKind::Recover);
        if !self.is_admitted.load(Ordering::Acquire) && !needs_no_majority {
            return Some(NOT_ADMITTED.to_owned());
        }
        if matches!(kind, MessageKind::Vote | MessageKind::PreVote)
            && !self.has_met_all.load(Ordering::Acquire)
            && self.waiting_since.get().is_some_and(|since| since.elapsed() < ALL_PEERS_WAIT)
        {
            return Some("this node has just started, and waits a moment for all its peers".to_owned());
        }
        None
    }

    /// The state of every other node.
    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        self.table.lock().peers.clone()
    }

    /// The round trip to a node; zero until it is known.
    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.table.lock().peers.get(&node).map_or(Duration::ZERO, |peer| peer.round_trip)
    }

    /// The handshake responses received in this run.
    pub fn handshakes(&self) -> BTreeMap<NodeId, Handshake> {
        let table = self.table.lock();
        table.peers.iter().filter_map(|(node, peer)| Some((*node, peer.hello.as_ref()?.0.clone()))).collect()
    }

    /// The latest boot seen of every peer, for the node's hard state, and a revision that grows with each new one.
    pub fn boots(&self) -> (BTreeMap<NodeId, BootId>, u64) {
        let table = self.table.lock();
        (table.boots(), table.boots_revision)
    }

    /// The message with which the process must exit, if its peers refused it permanently.
    pub fn rejection(&self) -> Option<String> {
        self.table.lock().refused.clone()
    }

    /// Why this node may be running on an old copy of its data directory, until a majority confirms otherwise. Such a
    /// copy knows only earlier boots of its peers, so it cannot verify their refusals at once, and writes that it
    /// acknowledges would be lost.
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
        let Some(seen_before) = self.table.lock().peers.get(&message.to).map(|peer| peer.boot) else {
            return Err(CallError::Unreachable(not_in_cluster_message(message.to)));
        };
        let mut trace = span::current();
        let mut span = Span::enter("peer.call", Kind::Client, &mut trace);
        if span.context().is_some() {
            span.text("kvorum.message", format_args!("{:?}", message.kind));
            span.number("kvorum.peer", message.to.0);
        }
        let request = self.wrap(EnvelopeForm::Request, message.to, message.kind as u8, message.payload);
        let request = Envelope {
            group: message.group,
            from_replica: message.from_replica,
            to_replica: message.to_replica,
            trace,
            ..request
        };
        let response = self.transport.call(message.to, message.lane, request.encode(), message.timeout).await;
        if response.is_err() {
            span.fail("no_response");
        }
        let response = response.map_err(|error| match error {
            TransportError::Unreachable { .. } => CallError::Unreachable(error.to_string()),
            TransportError::Timeout { after, .. } => CallError::Timeout(after),
        })?;
        let response = Envelope::decode(&response).map_err(|error| CallError::Unreachable(error.to_string()))?;
        if seen_before.is_some_and(|seen| response.boot.is_behind(seen)) {
            self.table.lock().peers.entry(message.to).and_modify(|peer| peer.is_rolled_back = true);
        }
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
            // A peer that does not know this node never sends it a handshake. Its refusal counts only as part of a
            // majority.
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
                tracing::warn!(node = %to, why, "rejected the response of a peer");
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

    /// Advances the HLC to the sender's stamp unless that is too far ahead. The message is accepted either way.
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
