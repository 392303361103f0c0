//! For `kvd` only: requests that a node passes on to the node that can serve them.
//!
//! **Invariant.** A forwarded request always names an epoch or travels in a frame, so the next node redirects it and
//! never forwards it again. A write is repeated only under a request id: the caller's, or else one of this client.

use crate::{
    client::{Client, Inner},
    failure::Failure,
    kv::{
        get::Origin,
        reply::{level_to_proto, unexpected_response},
        scan::{OpenScan, ShardScan},
        write::{Body, Identity, WriteContext, with_timeout},
    },
    retry::{Attempt, Call, CallResponse, RetryPolicy, run, write_call::WriteCall},
    routing::{
        cache::ShardRoute,
        selector::{Health, Route},
        shard_map::{Address, Target},
        zones::{LocalDefaults, mark_local},
    },
    snapshot::{GetAtCall, KeyHistoryCall},
    transport::outcome,
};
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, ReadAt, ReadLevel, SnapshotId, Stamp, WriteAck,
    frame::{self, Outcome},
    proto,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Streaming, metadata::BinaryMetadataValue};

pub use crate::{
    kv::scan::SKIP_LEASED,
    transport::summaries::{COLLECTIONS, STREAMS},
    watch::relay::ShardRelay,
};

/// Binary metadata that names the principal of a forwarded write. A node honours it only from another node.
pub const PRINCIPAL: &str = "kvorum-principal-bin";

/// The header of a request to forward, already validated.
#[derive(Clone, Debug)]
pub struct Header {
    /// The keyspace's name.
    pub keyspace: Arc<str>,
    /// Its number, which distinguishes it from a dropped keyspace of that name.
    pub keyspace_id: KeyspaceId,
    /// The highest stamp in the request.
    pub stamp: Stamp,
    /// W3C trace context; empty = none.
    pub traceparent: String,
    /// The caller's session token; empty = none.
    pub session_token: Bytes,
    /// Who made the request, for the change records of a write.
    pub principal: Option<Arc<str>>,
    /// Whether a read's level `quorum` means `local_quorum`. A write at `local_quorum` then stays in this zone too.
    pub is_local_quorum: bool,
    /// Whether a get does not count as a use of its key.
    pub is_inspection: bool,
}

/// One shard's part of a scan to forward.
#[derive(Debug)]
pub struct ForwardedScan<'a> {
    /// Where the shard starts.
    pub placement: Bytes,
    /// The level to read at.
    pub level: ReadLevel,
    /// `None` reads the present.
    pub snapshot: Option<&'a SnapshotId>,
    /// Its header, level and moment are replaced.
    pub request: proto::ScanRequest,
    /// Whether keys that are attached to a lease are left out.
    pub skips_leased: bool,
}

/// What a node has heard about the others, by client address. It changes only the order in which they are tried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeHints {
    /// Tried after the others, except as the leader of a shard.
    pub impaired: Vec<String>,
    /// Tried last.
    pub dead: Vec<String>,
}

impl Header {
    pub(crate) fn to_proto(&self, sending: &Attempt, ack: Option<WriteAck>) -> Option<proto::RequestHeader> {
        Some(proto::RequestHeader {
            keyspace: self.keyspace.to_string(),
            stamp: self.stamp.0,
            traceparent: self.traceparent.clone(),
            epoch: sending.epoch().max(1),
            session_token: self.session_token.clone(),
            write_ack: ack.map(|ack| ack.to_string()).unwrap_or_default(),
            is_inspection: self.is_inspection,
        })
    }

    /// A frame carries the client's stamp, which must not be lower than the caller's.
    fn observe(&self, inner: &Inner) {
        if self.stamp > Stamp::default() {
            inner.pool.observe(self.stamp);
        }
    }

    async fn run<C: Call>(&self, inner: &Inner, call: &C, within: Duration) -> Result<CallResponse<C::Reply>, Failure> {
        inner.pool.cache.confirm(&self.keyspace, self.keyspace_id);
        run(inner, call, within).await.map_err(|lost| lost.failure)
    }
}

impl Client {
    /// As [`Client::with_zone`], but requests name no zone, and only [`Header::is_local_quorum`] keeps one in it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_preferred_zone(self, zone: &str) -> Self {
        self.inner.pool.prefer_zone(zone);
        self
    }

    /// Replaces the hints about nodes.
    #[doc(hidden)]
    pub fn set_node_hints(&self, hints: &NodeHints) {
        let impaired = hints.impaired.iter().map(|address| (address.as_str(), Health::Slow));
        let dead = hints.dead.iter().map(|address| (address.as_str(), Health::Failed));
        self.inner.pool.set_hints(&impaired.chain(dead).collect());
    }

    /// Replaces the endpoints, unless there are none.
    #[doc(hidden)]
    pub fn set_endpoints(&self, endpoints: &[&str]) {
        if !endpoints.is_empty() {
            self.inner.pool.set_endpoints(endpoints.iter().copied().map(Arc::from).collect());
        }
    }

    /// Forwards a write. Its outcome is [`Outcome::Written`].
    #[doc(hidden)]
    pub async fn forward_write(
        &self,
        header: &Header,
        id: Option<proto::RequestId>,
        ack: Option<WriteAck>,
        operations: Vec<proto::Operation>,
        within: Duration,
    ) -> Result<Outcome, Failure> {
        let inner = &*self.inner;
        let started = Instant::now();
        let identity = if id.is_some() { Identity::None } else { Identity::Fresh };
        let reads_locally = header.is_local_quorum;
        let writing = WriteContext { identity, ack, reads_locally, ..self.keyspace(&header.keyspace).write_context() };
        let write = WriteCall::new(writing, Body::Batch(operations.clone()));
        let mut call = ForwardedWrite { header, id, operations, write };
        inner.pool.cache.confirm(&header.keyspace, header.keyspace_id);
        let mut outcome = run(inner, &call, within).await;
        if call.id.is_none()
            && let Err(lost) = &outcome
            && lost.is_id_refused()
        {
            call.write.renew(&lost.failure);
            outcome = run(inner, &call, within.saturating_sub(started.elapsed())).await;
        }
        let CallResponse { reply, node, .. } = outcome.map_err(|lost| lost.failure)?;
        call.write.complete();
        inner.pool.cache.update_leader(&header.keyspace, call.target(), &node);
        if let Outcome::Written { delivered, .. } = &reply {
            inner.pool.observe(delivered.receipt.stamp);
        }
        Ok(reply)
    }

    /// Forwards a get. Its outcome is [`Outcome::Found`].
    #[doc(hidden)]
    pub async fn forward_get(
        &self,
        header: &Header,
        key: Bytes,
        level: ReadLevel,
        within: Duration,
    ) -> Result<Outcome, Failure> {
        let call = ForwardedGet { header, target: Target::Key(key.clone()), key, level };
        Ok(header.run(&self.inner, &call, within).await?.reply)
    }

    /// Forwards one shard's part of a scan. Returns its first message and the remaining ones.
    #[doc(hidden)]
    pub async fn forward_scan(
        &self,
        header: &Header,
        scan: ForwardedScan<'_>,
        within: Duration,
    ) -> Result<(Option<proto::ScanReply>, ForwardedRows), Failure> {
        let call = ShardScan {
            origin: Origin::Forwarded(header),
            target: Target::Placement(scan.placement),
            level: Some(scan.level),
            request: proto::ScanRequest { at: scan.snapshot.map(at_snapshot), ..scan.request },
            skips_leased: scan.skips_leased,
            avoided: None,
        };
        let CallResponse { reply: OpenScan { first, messages }, node, .. } =
            header.run(&self.inner, &call, within).await?;
        Ok((first, ForwardedRows { messages, node }))
    }

    /// Forwards a get at a snapshot.
    #[doc(hidden)]
    pub async fn forward_get_at(
        &self,
        header: &Header,
        key: Bytes,
        snapshot: &SnapshotId,
        within: Duration,
    ) -> Result<proto::GetReply, Failure> {
        let target = Target::Key(key.clone());
        let get = proto::GetRequest { header: None, key, level: None, at: Some(at_snapshot(snapshot)) };
        let call = GetAtCall { origin: Origin::Forwarded(header), target, get };
        Ok(header.run(&self.inner, &call, within).await?.reply)
    }

    /// Forwards a request for a key's versions.
    #[doc(hidden)]
    pub async fn forward_key_history(
        &self,
        header: &Header,
        request: proto::KeyHistoryRequest,
        within: Duration,
    ) -> Result<proto::KeyHistoryReply, Failure> {
        let call = KeyHistoryCall::new(Origin::Forwarded(header), request);
        Ok(header.run(&self.inner, &call, within).await?.reply)
    }
}

fn at_snapshot(snapshot: &SnapshotId) -> proto::PointInTime {
    proto::PointInTime::from(&ReadAt::Snapshot(snapshot.clone()))
}

/// The messages of a forwarded scan.
#[derive(Debug)]
pub struct ForwardedRows {
    messages: Streaming<proto::ScanReply>,
    node: Arc<str>,
}

impl ForwardedRows {
    /// The next message; `None` at the end. Fails if the other node sends nothing for `silence_max`.
    pub async fn next(&mut self, silence_max: Duration) -> Result<Option<proto::ScanReply>, Failure> {
        let failure = match tokio::time::timeout(silence_max, self.messages.message()).await {
            Ok(Ok(message)) => return Ok(message),
            Ok(Err(status)) => Failure::from_status(&status, &self.node),
            Err(_elapsed) => Failure::no_answer(&self.node, silence_max),
        };
        Err(failure.without_effect())
    }
}

struct ForwardedWrite<'a> {
    header: &'a Header,
    /// The caller's request id.
    id: Option<proto::RequestId>,
    operations: Vec<proto::Operation>,
    /// Routes the write, and gives it an id if the caller has none.
    write: WriteCall,
}

impl Call for ForwardedWrite<'_> {
    type Reply = Outcome;

    fn keyspace(&self) -> &Arc<str> {
        &self.header.keyspace
    }

    fn target(&self) -> &Target {
        self.write.target()
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        if self.id.is_some() { RetryPolicy::WithSameId } else { self.write.retry_policy() }
    }

    fn bytes(&self) -> usize {
        self.write.bytes()
    }

    fn assign(&self, inner: &Inner, known: Option<ShardRoute>) -> Option<ShardRoute> {
        self.write.assign(inner, known)
    }

    async fn admit(&self, inner: &Inner, node: &str, deadline: Instant) -> Result<(), Failure> {
        self.header.observe(inner);
        self.write.admit(inner, node, deadline).await
    }

    fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        self.write.stays_in_zone(defaults)
    }

    fn preferred_node(&self) -> Option<&Address> {
        self.write.preferred_node()
    }

    fn restamp(&self) {
        self.write.restamp();
    }

    fn ack(&self) -> Option<WriteAck> {
        self.write.ack()
    }

    /// A frame names one client, one trace context and no principal.
    fn supports_frames(&self) -> bool {
        self.id.is_none() && self.header.traceparent.is_empty() && self.header.principal.is_none()
    }

    fn to_frame(&self, sending: &Attempt) -> Option<frame::Body> {
        self.write.to_frame(sending)
    }

    fn decode_outcome(&self, outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        if matches!(outcome, Outcome::Written { .. }) { Ok(outcome) } else { Err(unexpected_response(node)) }
    }

    async fn send(&self, inner: &Inner, sending: &Attempt) -> Result<Self::Reply, Failure> {
        let request = proto::BatchRequest {
            header: self.header.to_proto(sending, self.ack()),
            request_id: self.id.clone().or_else(|| self.write.id_on_wire(inner, sending)),
            operations: self.operations.clone(),
        };
        let mut request = with_timeout(request, sending.budget);
        if let Some(principal) = &self.header.principal {
            request.metadata_mut().insert_bin(PRINCIPAL, BinaryMetadataValue::from_bytes(principal.as_bytes()));
        }
        let node = &*sending.node.address;
        let reply = sending.node.kv().batch(request).await.map_err(|status| Failure::from_status(&status, node))?;
        outcome::of_write(reply.into_inner(), self.header.keyspace_id, node)
    }
}

/// Unlike the client's own get, it is not hedged.
struct ForwardedGet<'a> {
    header: &'a Header,
    target: Target,
    key: Bytes,
    level: ReadLevel,
}

impl Call for ForwardedGet<'_> {
    type Reply = Outcome;

    fn keyspace(&self) -> &Arc<str> {
        &self.header.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::of(Some(self.level))
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    async fn admit(&self, inner: &Inner, _node: &str, _deadline: Instant) -> Result<(), Failure> {
        self.header.observe(inner);
        Ok(())
    }

    fn session_token(&self, _sending: &Attempt) -> Bytes {
        self.header.session_token.clone()
    }

    fn stays_in_zone(&self, _defaults: LocalDefaults) -> bool {
        self.header.is_local_quorum
    }

    fn supports_frames(&self) -> bool {
        self.header.traceparent.is_empty() && !self.header.is_local_quorum && !self.header.is_inspection
    }

    fn to_frame(&self, _sending: &Attempt) -> Option<frame::Body> {
        Some(frame::Body::Get { key: self.key.clone(), level: Some(self.level) })
    }

    fn decode_outcome(&self, outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        if matches!(outcome, Outcome::Found { .. }) { Ok(outcome) } else { Err(unexpected_response(node)) }
    }

    async fn send(&self, _inner: &Inner, sending: &Attempt) -> Result<Self::Reply, Failure> {
        let header = self.header.to_proto(sending, None);
        let level = Some(level_to_proto(Some(self.level)));
        let request =
            with_timeout(proto::GetRequest { header, key: self.key.clone(), level, at: None }, sending.budget);
        let node = &*sending.node.address;
        let reply = sending.node.kv().get(mark_local(request, self.header.is_local_quorum)).await;
        let reply = reply.map_err(|status| Failure::from_status(&status, node))?;
        outcome::of_get(reply.into_inner(), self.header.keyspace_id, node)
    }
}
