//! One idempotent write: its sequence ticket, its request id and the body that retries resend.
//!
//! ```text
//!   ticket + id ─▶ retry::run ─▶ outcome                 ticket completed: the shard's watermark may rise
//!                       └─▶ UnknownWrite { call }        retry() keeps the id
//! ```
//!
//! **Invariant.** The ticket is held as long as the write may be retried: first in the future, then in the handle.

use super::{
    inflight::{OUTCOMES_AHEAD_LIMIT, OUTCOMES_AHEAD_MAX, Ticket, WindowFull},
    request_id::RequestId,
    state::CallFailure,
    unknown_write::UnknownWrite,
};
use crate::{
    client::Inner,
    error::{ClientError, NotApplied},
    failure::Failure,
    kv::{
        reply::{WriteResponse, Written, unexpected_response, written_from},
        write::{Body, Identity, WriteContext, with_timeout},
    },
    retry::{Attempt, Call, RetryPolicy, run},
    routing::{
        cache::ShardRoute,
        refresh::follow_defaults,
        selector::Route,
        shard_map::{Address, Target},
        zones::LocalDefaults,
    },
    transport::convert,
};
use kvorum_api::{
    Effect, Mode, ReadLevel, WriteAck,
    frame::{self, Outcome, RequestIdSuffix},
    proto,
};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// A write and its identity. Retries resend it unchanged, except for the stamp and the ack watermark.
#[derive(Debug)]
pub(crate) struct WriteCall {
    context: WriteContext,
    body: Body,
    target: Target,
    /// The sequence number. Allocated just before the first send, so a waiting write does not hold back the watermark.
    ticket: OnceLock<Ticket>,
    /// The id as sent. Created once the first stamp is known.
    id: parking_lot::Mutex<Option<RequestId>>,
    /// The pool's count of replaced credentials when the write began.
    credential_changes: usize,
    /// An earlier call left the outcome unknown.
    is_repeat: bool,
    /// The node that refused its first id. After a conversion, that one is certain to have the new map.
    refused_by: Option<Address>,
}

impl WriteCall {
    pub(crate) fn new(context: WriteContext, body: Body) -> Self {
        let id = match context.identity {
            Identity::Given(id) => Some(id),
            Identity::Fresh | Identity::None => None,
        };
        let target = Target::Key(body.key());
        let id = parking_lot::Mutex::new(id);
        let credential_changes = context.inner.pool.credential_changes();
        WriteCall {
            context,
            body,
            target,
            ticket: OnceLock::new(),
            id,
            credential_changes,
            is_repeat: false,
            refused_by: None,
        }
    }

    /// Discards the id and all handshakes, so that the next attempt gets a new id and a fresh stamp.
    pub(crate) fn renew(&mut self, refusal: &Failure) {
        self.refused_by = refusal.node.as_deref().map(Address::from);
        self.context.inner.pool.reset_handshakes();
        self.ticket = OnceLock::new();
        *self.id.lock() = None;
    }

    /// The request id. A fresh id is stamped once, at the first send.
    pub(crate) fn id(&self) -> Option<RequestId> {
        let mut id = self.id.lock();
        if let (None, Some(ticket)) = (*id, self.ticket.get()) {
            let first_sent = self.context.inner.pool.stamp();
            *id = Some(RequestId { client: self.context.inner.client, sequence: ticket.sequence(), first_sent });
        }
        *id
    }

    /// The outer error means the call got no response; the inner result is the shard's response.
    pub(crate) async fn send_until(&self, time_limit: Duration) -> Result<Result<Written, ClientError>, CallFailure> {
        let inner = &self.context.inner;
        let response = run(inner, self, time_limit).await?;
        self.complete();
        let served_at = response.served_at();
        let WriteResponse { meta: delivered, applied, repeated, results } = response.reply;
        let WriteContext { keyspace, session, implicit_session: own, .. } = &self.context;
        if self.context.ack.is_none() && delivered.receipt.mode == Mode::Ap {
            follow_defaults(inner, keyspace, &delivered.receipt);
        }
        if inner.pool.observe_response(keyspace, &delivered, session.as_ref().unwrap_or(own)) {
            inner.pool.update_leader(keyspace, &self.target, served_at.as_deref(), delivered.receipt.node);
        }
        let written = Written { receipt: delivered.receipt, request_id: self.id(), repeated, results };
        Ok(if applied { Ok(written) } else { Err(ClientError::NotApplied(Box::new(NotApplied { answer: written }))) })
    }

    /// Converts a failed call to an error. A caller-supplied id may have been sent before, so its effect is unknown.
    pub(crate) fn into_error(self, into_error: CallFailure, timeout: Duration) -> ClientError {
        let mut failure = into_error.failure;
        if matches!(self.context.identity, Identity::Given(_)) {
            failure.effect = Effect::Unknown;
        }
        let id = if failure.effect == Effect::Unknown { self.id() } else { None };
        match id {
            Some(id) => {
                let call = WriteCall { is_repeat: true, ..self };
                ClientError::Unknown(Box::new(UnknownWrite::new(call, id, failure, timeout)))
            }
            None => {
                if failure.effect == Effect::None {
                    self.complete();
                }
                failure.into()
            }
        }
    }

    pub(super) fn ticket(&self) -> Option<&Ticket> {
        self.ticket.get()
    }

    pub(crate) fn complete(&self) {
        if let Some(ticket) = self.ticket.get() {
            ticket.complete();
        }
    }

    /// The request id for a unary call.
    pub(crate) fn id_on_wire(&self, inner: &Inner, attempt: &Attempt) -> Option<proto::RequestId> {
        // With another client's id we do not know that client's open writes, so watermark 1 lets the shard evict
        // nothing.
        let shard = attempt.shard_route.as_ref().map(|route| route.shard);
        let lowest = self.ticket.get().map_or(1, |_ticket| inner.inflight.watermark(shard).lowest);
        self.id().map(|id| id.to_proto(lowest))
    }

    async fn send_one(&self, inner: &Inner, attempt: &Attempt) -> Result<proto::WriteReply, Status> {
        let write_ack = self.context.ack.map(|ack| ack.to_string()).unwrap_or_default();
        let header = inner.header(&self.context.keyspace, attempt.epoch(), self.session_token(attempt));
        let header = Some(proto::RequestHeader { write_ack, ..header });
        let request_id = self.id_on_wire(inner, attempt);
        let mut client = attempt.node.kv();
        let budget = attempt.budget;
        let reply = match &self.body {
            Body::Put(put) => {
                let request = proto::PutRequest { header, request_id, put: Some(put.clone()) };
                client.put(with_timeout(request, budget)).await?
            }
            Body::Delete(delete) => {
                let request = proto::DeleteRequest { header, request_id, delete: Some(delete.clone()) };
                client.delete(with_timeout(request, budget)).await?
            }
            Body::Increment(increment) => {
                let increment = Some(increment.clone());
                client
                    .increment(with_timeout(proto::IncrementRequest { header, request_id, increment }, budget))
                    .await?
            }
            Body::Touch(touch) => {
                let request = proto::TouchRequest { header, request_id, touch: Some(touch.clone()) };
                client.touch(with_timeout(request, budget)).await?
            }
            Body::Batch(operations) => {
                let operations = operations.clone();
                client.batch(with_timeout(proto::BatchRequest { header, request_id, operations }, budget)).await?
            }
        };
        Ok(reply.into_inner())
    }
}

impl Call for WriteCall {
    type Reply = WriteResponse;

    fn keyspace(&self) -> &Arc<str> {
        &self.context.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        match self.context.identity {
            Identity::Given(_) => RetryPolicy::WithSameId,
            Identity::Fresh if self.ticket.get().is_some() => RetryPolicy::WithSameId,
            // No id: the write has not been sent yet, or the keyspace does not deduplicate (AP).
            Identity::Fresh | Identity::None => RetryPolicy::Never,
        }
    }

    /// A caller that names no zone, and does not read at `local_quorum`, keeps its failover to other zones.
    fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        let context = &self.context;
        let is_local = context.ack.map_or(defaults.writes, |ack| ack == WriteAck::LocalQuorum);
        is_local && (context.reads_locally || defaults.reads || context.inner.pool.names_zone())
    }

    fn preferred_node(&self) -> Option<&Address> {
        self.refused_by.as_ref()
    }

    fn waits_for_disk_space(&self) -> bool {
        self.context.waits_for_disk_space
    }

    fn ack(&self) -> Option<WriteAck> {
        self.context.ack
    }

    /// A token of another keyspace id is sent whole, because only the node can tell a conversion, after which the
    /// session goes on, from another keyspace, where it would silently lose its guarantees.
    fn session_token(&self, attempt: &Attempt) -> bytes::Bytes {
        match (&self.context.session, &attempt.shard_route) {
            (Some(session), Some(route)) if session.keyspace().is_some_and(|seen| seen != route.keyspace) => {
                session.token_for(None)
            }
            (Some(session), route) if self.body.has_touch() => session.token_for(route.as_ref()),
            (None, Some(route)) if self.body.has_touch() => {
                self.context.implicit_session.implicit_token_for(Some(route))
            }
            (session, route) => {
                session.as_ref().unwrap_or(&self.context.implicit_session).token_for_write(route.as_ref())
            }
        }
    }

    fn bytes(&self) -> usize {
        self.body.bytes()
    }

    fn assign(&self, inner: &Inner, known: Option<ShardRoute>) -> Option<ShardRoute> {
        match self.ticket.get() {
            Some(ticket) => inner.pool.cache.route_write(&self.context.keyspace, &self.target, ticket),
            None => known.or_else(|| inner.pool.cache.route(&self.context.keyspace, &self.target)),
        }
    }

    /// Waits for room in the shard's window, so that the shard keeps the outcome of every write that may be retried. AP
    /// keyspaces keep no outcomes.
    async fn admit(&self, inner: &Inner, node: &str, deadline: Instant) -> Result<(), Failure> {
        if self.is_repeat {
            inner.pool.check_same_credentials(self.credential_changes, node)?;
        }
        let is_leaderless = inner.pool.cache.mode(&self.context.keyspace) == Some(Mode::Ap);
        if is_leaderless || !matches!(self.context.identity, Identity::Fresh) {
            return Ok(());
        }
        while self.ticket.get().is_none() {
            let ticket = match inner.pool.cache.open_write(&self.context.keyspace, &self.target) {
                Ok(ticket) => Some(ticket),
                Err(WindowFull(wait)) => {
                    let too_far = |_elapsed| Failure::window_full(OUTCOMES_AHEAD_LIMIT, OUTCOMES_AHEAD_MAX);
                    timeout_at(deadline, wait.ticket()).await.map_err(too_far)?
                }
            };
            if let Some(ticket) = ticket {
                drop(self.ticket.set(ticket));
            }
        }
        Ok(())
    }

    fn restamp(&self) {
        if self.ticket.get().is_some() {
            *self.id.lock() = None;
        }
    }

    /// A frame carries one client id and one ack watermark, so a caller-supplied id needs a unary call.
    fn supports_frames(&self) -> bool {
        !matches!(self.context.identity, Identity::Given(_))
    }

    fn to_frame(&self, _sending: &Attempt) -> Option<frame::Body> {
        let request = self.id().map(|id| RequestIdSuffix { sequence: id.sequence, first_sent: id.first_sent });
        let operation = match &self.body {
            Body::Put(put) => convert::put(put),
            Body::Delete(delete) => convert::delete(delete),
            Body::Increment(increment) => convert::increment(increment),
            Body::Touch(touch) => convert::touch(touch),
            Body::Batch(operations) => {
                let operations = operations.iter().filter_map(convert::operation).collect();
                return Some(frame::Body::Batch { request, operations });
            }
        };
        Some(frame::Body::Single { request, operation })
    }

    fn decode_outcome(&self, outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        match outcome {
            Outcome::Written { delivered, applied, repeated, results } => {
                let keys = self.body.keys();
                let results = keys.zip(results).map(|(key, result)| convert::result(key, result)).collect();
                Ok(WriteResponse { meta: delivered.into(), applied, repeated, results })
            }
            Outcome::Found { .. } | Outcome::Failed(_) => Err(unexpected_response(node)),
        }
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let node = &*attempt.node.address;
        let reply = self.send_one(inner, attempt).await;
        written_from(reply.map_err(|status| Failure::from_status(&status, node))?, node)
    }
}
