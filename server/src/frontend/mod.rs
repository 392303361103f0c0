//! The frontend: the protocol-independent checks that every request passes before it reaches a shard.
//!
//! ```text
//!   access ─▶ draining? ─▶ HLC stamp ─▶ keyspace ─▶ session token ─▶ key ─▶ shard ─▶ epoch ─▶ permit ─▶ work
//! ```
//!
//! **Invariant.** A request rejected here has had no effect: `Effect::None`.

pub mod admission;
pub mod convert;
pub mod dispatch;
pub mod forward;
pub mod kv;
pub mod multi_get;
pub mod router;
pub(crate) mod scan_plan;
#[cfg(test)]
pub(crate) mod testing;
pub mod txn;

use crate::{access::Access, config::Limits, frontend::{forward::Forwarder, telemetry::Telemetry}, gossip::{GossipState, Rank}, grpc::error};
use admission::{Admission, Permit};
use bytes::Bytes;
use convert::from_proto;
use kvorum_api::{
    ClusterId, KeyspaceId, Mode, NodeId, ReadError, Refused, SessionToken, Stamp, WriteAck, error::LeaderHint,
    frame::Failure, limits, proto,
};
use kvorum_consensus::{
    Node, RequestContext,
    metadata::{NO_NODE, ShardRow},
};
use router::{Keyspace, Router, RoutingTable, ShardRoute};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::TaskTracker;

/// State shared by all request handlers.
pub struct Frontend {
    pub node: Arc<Node>,
    /// Judges a request before anything is looked up for it.
    pub access: Arc<Access>,
    pub router: Router,
    pub admission: Arc<Admission>,
    /// Reaches shards on other nodes.
    pub forwarder: Forwarder,
    /// What other nodes say about themselves.
    pub gossip: GossipState,
    pub telemetry: Telemetry,
    pub cluster: ClusterId,
    /// This node.
    pub id: NodeId,
    pub limits: Limits,
    /// Maximum tolerated clock skew.
    pub clock_offset_max: Duration,
    /// Scan and stream tasks, awaited at graceful shutdown.
    pub tasks: TaskTracker,
    /// Whether new requests are refused.
    pub draining: watch::Sender<bool>,
}

/// A request header, independent of the transport.
#[derive(Clone, Debug, Default)]
pub struct RequestHeader {
    pub keyspace: String,
    /// The highest stamp in the request.
    pub stamp: Stamp,
    /// W3C trace context; empty if none.
    pub trace: String,
    /// Empty if there is no session.
    pub session_token: Bytes,
}

/// The per-call options of a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallOptions {
    /// The client's epoch of the shard; 0 if unknown.
    pub epoch: u64,
    /// How many replicas must acknowledge a write.
    pub ack: Option<WriteAck>,
}

/// A validated header with its keyspace resolved.
#[derive(Clone)]
pub struct ResolvedRequest {
    /// The routing table used throughout this request.
    pub table: Arc<RoutingTable>,
    pub keyspace: Arc<Keyspace>,
    pub stamp: Stamp,
    /// W3C trace context; empty if none.
    pub trace: String,
    /// The session's token for this keyspace.
    pub session: Option<Arc<SessionToken>>,
}

impl RequestHeader {
    /// Converts the header of a unary request.
    ///
    /// # Errors
    /// The header is missing, or its acknowledgement level is unknown.
    pub fn from_proto(header: Option<proto::RequestHeader>) -> Result<(Self, CallOptions), Refused> {
        let header = header.ok_or_else(|| Refused::Malformed {
            field: "header",
            problem: "is missing: it names the keyspace".into(),
        })?;
        let options = CallOptions { epoch: header.epoch, ack: from_proto::write_ack(&header.write_ack)? };
        let request = RequestHeader {
            keyspace: header.keyspace,
            stamp: Stamp(header.stamp),
            trace: header.traceparent,
            session_token: header.session_token,
        };
        Ok((request, options))
    }
}

impl CallOptions {
    /// Returns the epoch of a read.
    ///
    /// # Errors
    /// An acknowledgement level is set, which applies only to writes.
    pub fn read_epoch(self) -> Result<u64, Refused> {
        match self.ack {
            None => Ok(self.epoch),
            Some(ack) => Err(Refused::Malformed {
                field: "header.write_ack",
                problem: format!("is {ack}, and this is a read: leave it out, and name a level"),
            }),
        }
    }
}

impl Frontend {
    /// Returns the routing table for a request of `bytes` bytes to `keyspace`. The local map may lag, so if the
    /// keyspace is unknown this first refreshes the map, for at most `timeout`.
    ///
    /// # Errors
    /// A refresh is needed, but the node is draining or overloaded.
    pub async fn table_for(
        &self,
        keyspace: &str,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Arc<RoutingTable>, Refused> {
        let table = self.router.table();
        if table.keyspace(keyspace).is_ok() {
            return Ok(table);
        }
        if self.is_draining() {
            return Err(Refused::Draining);
        }
        let _permit = self.admit(bytes)?;
        // Boxed so that this rare path does not enlarge every request's future.
        if let Err(why) = Box::pin(self.node.catch_up_with_map(timeout)).await {
            tracing::debug!(keyspace, %why, "cannot refresh the cluster map; the keyspace lookup may be stale");
        }
        self.router.update(&self.node.map());
        Ok(self.router.table())
    }

    /// Like `resolve`, but refreshes the map if the keyspace is unknown. The time spent is subtracted from `remaining`.
    ///
    /// # Errors
    /// As `table_for` and `resolve`.
    pub async fn resolve_or_refresh(
        &self,
        request: RequestHeader,
        bytes: usize,
        remaining: &mut Duration,
    ) -> Result<ResolvedRequest, Refused> {
        if self.router.table().keyspace(&request.keyspace).is_err() {
            let started = Instant::now();
            self.table_for(&request.keyspace, bytes, *remaining).await?;
            *remaining = remaining.saturating_sub(started.elapsed());
        }
        if self.node.time_doubt().is_some() && self.node.observe(request.stamp).is_err() {
            let started = Instant::now();
            self.node.wait_for_clock_check(*remaining).await;
            *remaining = remaining.saturating_sub(started.elapsed());
        }
        self.resolve(request)
    }

    /// Validates a header and resolves its keyspace and session token.
    ///
    /// # Errors
    /// The header is invalid, the keyspace is unknown, or the node is draining.
    pub fn resolve(&self, mut request: RequestHeader) -> Result<ResolvedRequest, Refused> {
        if request.trace.len() > limits::TRACEPARENT_BYTES_MAX {
            return Err(Refused::OverLimit {
                field: "header.traceparent",
                actual: request.trace.len() as u64,
                limit: "traceparent_bytes_max",
                max: limits::TRACEPARENT_BYTES_MAX as u64,
                fix: "a W3C trace context has 55 bytes",
            });
        }
        match self.observe(request.stamp) {
            Err(Refused::StampAhead { .. }) if self.may_ignore_stamp(&request) => request.stamp = Stamp::default(),
            observed => observed?,
        }
        let table = self.router.table();
        let keyspace = table.keyspace(&request.keyspace)?.clone();
        let session = session(&request.session_token, &table, &keyspace)?;
        Ok(ResolvedRequest { table, keyspace, stamp: request.stamp, trace: request.trace, session })
    }

    /// A lone replica's estimate of the time is behind a correct stamp, and it must still serve AP keyspaces. Only a
    /// session is promised that its writes follow what it has seen.
    fn may_ignore_stamp(&self, request: &RequestHeader) -> bool {
        let table = self.router.table();
        let Ok(keyspace) = table.keyspace(&request.keyspace) else { return false };
        if keyspace.row.mode != Mode::Ap || !self.node.is_time_estimated() {
            return false;
        }
        match session(&request.session_token, &table, keyspace) {
            Ok(Some(token)) => self.node.observe(token.stamp).is_ok(),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Refuses work that needs this node's stamp to be the present time, such as making a request id.
    ///
    /// # Errors
    /// `CLOCK_SUSPECT`, if this node does not know the time.
    pub fn check_time(&self) -> Result<(), Failure> {
        match self.node.time_doubt() {
            Some(why) => Err(error::read_failure(&ReadError::ClockSuspect { why }, None)),
            None => Ok(()),
        }
    }

    /// The failure of a refused request. A node that does not know the time cannot judge a stamp, so it sends the
    /// client elsewhere.
    #[must_use]
    pub fn refusal(&self, refused: &Refused) -> Failure {
        if matches!(refused, Refused::StampAhead { .. })
            && let Err(failure) = self.check_time()
        {
            return failure;
        }
        error::refusal(refused)
    }

    /// Advances the hybrid logical clock to a client's stamp; 0 means the client has none yet.
    ///
    /// # Errors
    /// It is too far ahead, or the node is draining.
    pub fn observe(&self, stamp: Stamp) -> Result<(), Refused> {
        if self.is_draining() {
            return Err(Refused::Draining);
        }
        if stamp == Stamp::default() {
            return Ok(());
        }
        self.node
            .observe(stamp)
            .map_err(|ahead_ms| Refused::StampAhead { ahead_ms, max_ms: self.clock_offset_max.as_millis() as u64 })
    }

    /// Acquires an admission permit for a request of `bytes` bytes.
    ///
    /// # Errors
    /// The node is at a limit.
    pub fn admit(&self, bytes: usize) -> Result<Permit, Refused> {
        self.admission.request(bytes as u64)
    }

    /// Whether the node is stopping.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        *self.draining.borrow()
    }

    /// Rejects new requests from now on. Streams end once their calls in flight have completed.
    pub fn drain(&self) {
        self.draining.send_replace(true);
    }

    /// How early to try a node, by gossip and by this node's own handshakes, which also work without UDP.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Rank {
        if self.node.liveness().is_alive(node) { self.gossip.view().rank(node) } else { Rank::Dead }
    }

    /// Picks a node for a shard that has no local replica: the best-ranked member, and of equals the preferred leader.
    #[must_use]
    pub fn redirect_hint(&self, table: &RoutingTable, row: &ShardRow) -> Option<LeaderHint> {
        let holders = row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node);
        let mut candidates: Vec<NodeId> = std::iter::once(row.preferred_leader).chain(holders).collect();
        candidates.retain(|node| ![self.id, NO_NODE].contains(node));
        let best = candidates.iter().min_by_key(|node| match self.rank(**node) {
            // An idle follower would only redirect to the busy leader.
            Rank::Busy if **node == row.preferred_leader => Rank::Good,
            rank => rank,
        })?;
        let address = table.map.nodes.get(best)?.client.clone();
        Some(LeaderHint { node: *best, address })
    }
}

impl ResolvedRequest {
    /// Builds the context passed to a shard.
    #[must_use]
    pub fn context(&self, route: &ShardRoute, epoch: u64, timeout: Duration) -> RequestContext {
        RequestContext {
            timeout,
            stamp: self.stamp,
            trace: self.trace.clone(),
            session: self.session.as_ref().map(|token| token.of_shard(route.row.shard)),
            epoch: (epoch > 0).then_some(epoch),
            ack: WriteAck::default(),
            keys: None,
        }
    }

    #[must_use]
    pub fn keyspace_id(&self) -> KeyspaceId {
        self.keyspace.row.id
    }
}

/// Decodes a session token and checks that it belongs to this keyspace.
fn session(token: &Bytes, table: &RoutingTable, keyspace: &Keyspace) -> Result<Option<Arc<SessionToken>>, Refused> {
    if token.is_empty() {
        return Ok(None);
    }
    let malformed = |problem: String| Refused::Malformed { field: "session_token", problem };
    let token = SessionToken::decode(token).map_err(|error| malformed(error.0))?;
    let requested = &keyspace.row;
    if token.keyspace == requested.id {
        return Ok(Some(Arc::new(token)));
    }
    let fix = "begin a new session, or pass a token from a response of this keyspace";
    Err(malformed(match table.map.keyspaces.get(&token.keyspace).filter(|row| !row.is_dropped()) {
        // With access control, not every caller may see every name.
        Some(_) if !table.map.access.is_empty() => format!("is of another keyspace than {}: {fix}", requested.name),
        Some(other) => format!(
            "is of keyspace {} (number {}), this request is for {} (number {}): {fix}",
            other.name, other.id, requested.name, requested.id
        ),
        None => format!(
            "is of a keyspace that was dropped (number {}), this request is for {} (number {}): {fix}",
            token.keyspace, requested.name, requested.id
        ),
    }))
}
