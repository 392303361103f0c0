//! One `Transact` call: its request id, its retries, and the handle for an unknown outcome.
//!
//! **Invariant.** A client id serves one transaction at a time, so a shard never evicts the outcome of a transaction
//! that may still be retried. An id whose outcome is unknown does not return to the pool.

use super::{
    Committed, Transaction, TxnError,
    admission::{Admitted, admit, shards_of},
    error::TXN_CONFLICT,
    lease::LEASE_NOT_FOUND,
    reply::outcome_from,
    rpc::{self, Destination, Stalls},
};
use crate::{
    Failure, ReadScope, RequestId,
    client::Inner,
    failure::REQUEST_ID_EXPIRED,
    kv::{
        reply::unexpected_response,
        write::{Identity, with_timeout},
    },
    retry::{Attempt, Call, RetryPolicy, request_id::CLIENT_BYTES, run, state::CallFailure},
    routing::{selector::Route, shard_map::Target},
};
use kvorum_api::{Effect, ReadLevel, Retry, SessionToken, Stamp, proto};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{fmt, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The last request id of each idle client id. It holds at most as many as transactions ran at once.
#[derive(Debug, Default)]
pub(crate) struct ClientIdPool(Mutex<Vec<RequestId>>);

impl ClientIdPool {
    pub(crate) fn take(&self, inner: &Inner) -> RequestId {
        let idle = self.0.lock().pop();
        let fresh = || (inner.rng.lock().random::<[u8; CLIENT_BYTES]>(), 1);
        let (client, sequence) = idle.map_or_else(fresh, |last| (last.client, last.sequence + 1));
        RequestId { client, sequence, first_sent: inner.pool.stamp() }
    }

    /// Returns an id whose outcome is known.
    pub(crate) fn put_back(&self, id: RequestId) {
        self.0.lock().push(id);
    }
}

struct CommitCall {
    transaction: Transaction,
    destination: Destination,
    policy: RetryPolicy,
    progress: Mutex<Progress>,
    stalls: Stalls,
    /// The pool's count of replaced credentials when the call began.
    credential_changes: usize,
    /// An earlier call left the outcome unknown.
    is_repeat: bool,
}

struct Progress {
    /// A fresh id is taken at the first send, when a stamp is known.
    id: Option<RequestId>,
    reservation: Option<proto::Reservation>,
    sends: u32,
}

/// Sends a validated transaction.
pub(super) async fn start(mut transaction: Transaction) -> Result<Committed, TxnError> {
    let mut admitted = Admitted::default();
    if is_new_work(&transaction) {
        let shards = shards_of(&transaction.inner, transaction.targets());
        admitted = admit(&transaction.inner.admissions.transactions, shards, transaction.timeout).await?;
    }
    let timeout = transaction.timeout.saturating_sub(admitted.waited);
    let started = Instant::now();
    let (policy, id) = match transaction.identity {
        _ if transaction.is_read_only() => (RetryPolicy::Always, None),
        Identity::Fresh => (RetryPolicy::WithSameId, None),
        Identity::Given(id) => (RetryPolicy::WithSameId, Some(id)),
        Identity::None => (RetryPolicy::Never, None),
    };
    let call = CommitCall {
        destination: Destination::primary(&transaction.inner, transaction.targets()),
        policy,
        progress: Mutex::new(Progress { id, reservation: transaction.reservation.take(), sends: 0 }),
        credential_changes: transaction.inner.pool.credential_changes(),
        is_repeat: false,
        stalls: Stalls::default(),
        transaction,
    };
    let mut outcome = call.send_until(timeout).await;
    // As for a write: an id that is expired at its first send (the machine was suspended) was never executed.
    if id.is_none() && outcome.as_ref().is_err_and(|error| error.sent == 1 && error.failure.is(REQUEST_ID_EXPIRED)) {
        call.transaction.inner.pool.reset_handshakes();
        call.restamp();
        outcome = call.send_until(timeout.saturating_sub(started.elapsed())).await;
    }
    if outcome.is_ok() {
        admitted.finish();
    }
    outcome.unwrap_or_else(|error| Err(call.into_error(error.failure)))
}

/// Whether a transaction must be admitted. Others may be waiting for the holder of a reservation or a lease, and an id
/// that the caller gave may belong to an attempt in doubt.
fn is_new_work(transaction: &Transaction) -> bool {
    !transaction.is_read_only()
        && !matches!(transaction.identity, Identity::Given(_))
        && transaction.reservation.is_none()
        && transaction.operations.iter().all(|operation| operation.lease == 0)
}

impl CommitCall {
    /// The outer error means that the call got no response.
    async fn send_until(&self, timeout: Duration) -> Result<Result<Committed, TxnError>, CallFailure> {
        let Transaction { inner, sessions, lock_checks, .. } = &self.transaction;
        let response = run(inner, self, timeout).await?;
        self.return_id();
        let (reply, scope) = match response.reply {
            Ok(answer) => answer,
            Err(failure) => return Ok(Err(failure.into())),
        };
        inner.pool.observe(Stamp(reply.stamp));
        for keyspace in sessions {
            let token = reply.session_tokens.get(&*keyspace.name).and_then(|token| SessionToken::decode(token).ok());
            if let Some((session, token)) = keyspace.session.as_ref().zip(token) {
                session.merge(token);
            }
        }
        let id = self.progress.lock().id;
        Ok(outcome_from(reply, id, scope).map_err(|failed| {
            if lock_checks.contains(&failed.operation) { TxnError::LockLost } else { TxnError::NotCommitted(failed) }
        }))
    }

    fn has_own_id(&self) -> bool {
        self.policy == RetryPolicy::WithSameId && matches!(self.transaction.identity, Identity::Fresh)
    }

    fn return_id(&self) {
        let id = self.progress.lock().id;
        if let Some(id) = id
            && self.has_own_id()
        {
            self.transaction.inner.txn_ids.put_back(id);
        }
    }

    /// An id that the caller gave may have been sent before, so only an outcome proves that it had no effect.
    fn into_error(self, mut failure: Failure) -> TxnError {
        if self.is_repeat || matches!(self.transaction.identity, Identity::Given(_)) {
            failure.effect = Effect::Unknown;
        }
        let id = self.progress.lock().id;
        match id {
            Some(id) if failure.effect == Effect::Unknown => {
                TxnError::Unknown(Box::new(UnknownCommit { call: CommitCall { is_repeat: true, ..self }, id, failure }))
            }
            _ => {
                self.return_id();
                failure.into()
            }
        }
    }

    /// Returns the request, and whether it was sent before.
    fn request(&self, inner: &Inner) -> (proto::TransactRequest, bool) {
        let mut progress = self.progress.lock();
        if progress.id.is_none() && self.has_own_id() {
            progress.id = Some(inner.txn_ids.take(inner));
        }
        progress.sends += 1;
        // The other requests of a client id that the caller gave are not known, so the shard may evict none.
        let lowest_unanswered = |id: RequestId| if self.has_own_id() { id.sequence } else { 1 };
        let request = proto::TransactRequest {
            operations: self.transaction.operations.clone(),
            request_id: progress.id.map(|id| id.to_proto(lowest_unanswered(id))),
            stamp: inner.pool.stamp().0,
            reservation: progress.reservation.clone(),
            at: self.transaction.at.as_ref().map(proto::PointInTime::from),
        };
        (request, progress.sends > 1)
    }

    /// Sends the request once. Only a transaction at a moment has a scope.
    async fn transact(
        &self,
        inner: &Inner,
        attempt: &Attempt,
        request: proto::TransactRequest,
    ) -> Result<(proto::TransactReply, Option<ReadScope>), Failure> {
        let node = &*attempt.node.address;
        let mut request = with_timeout(request, attempt.budget);
        crate::trace::add_to(request.metadata_mut(), &inner.options);
        if attempt.is_in_doubt || self.is_repeat {
            rpc::mark_in_doubt(request.metadata_mut());
        }
        let reply = rpc::txn(attempt.node.channel()).transact(request).await;
        let mut reply = reply.map_err(|status| self.stalls.failure(inner, &status, node))?.into_inner();
        if self.transaction.at.is_none() {
            return Ok((reply, None));
        }
        let scope = ReadScope::of_moment(reply.scope.take(), node)?;
        Ok((reply, Some(scope)))
    }
}

impl Call for CommitCall {
    /// The failure is the transaction's final outcome.
    type Reply = Result<(proto::TransactReply, Option<ReadScope>), Failure>;

    fn keyspace(&self) -> &Arc<str> {
        &self.destination.keyspace
    }

    fn target(&self) -> &Target {
        &self.destination.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        self.policy
    }

    fn bytes(&self) -> usize {
        self.transaction.cost_bytes()
    }

    fn attempt_scale(&self) -> u32 {
        self.stalls.attempt_scale()
    }

    fn on_timeout(&self) {
        self.stalls.record_timeout();
    }

    async fn admit(&self, inner: &Inner, node: &str, _deadline: Instant) -> Result<(), Failure> {
        if self.is_repeat { inner.pool.check_same_credentials(self.credential_changes, node) } else { Ok(()) }
    }

    fn restamp(&self) {
        if self.has_own_id() && !self.is_repeat {
            self.progress.lock().id = None;
        }
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let node = &*attempt.node.address;
        let (request, was_sent) = self.request(inner);
        let operations = self.transaction.operations.len();
        match self.transact(inner, attempt, request).await {
            Ok((reply, scope)) if reply.committed && reply.results.len() == operations => Ok(Ok((reply, scope))),
            Ok((reply, scope)) if !reply.committed && reply.failure.is_some() => Ok(Ok((reply, scope))),
            Ok(_) => Err(unexpected_response(node)),
            // The shard stores this outcome under the request id, so no earlier copy has committed, or ever will.
            Err(failure)
                if (failure.is(LEASE_NOT_FOUND) || failure.is("WRONG_TYPE")) && failure.effect == Effect::None =>
            {
                Ok(Err(failure))
            }
            // The earlier copy may have committed and released the reservation. Without one, the answer is definite.
            Err(failure) if failure.is(TXN_CONFLICT) && was_sent && self.policy == RetryPolicy::WithSameId => {
                self.progress.lock().reservation = None;
                Err(Failure { retry: Retry::Elsewhere, ..failure })
            }
            Err(failure) if failure.is(TXN_CONFLICT) => Err(Failure { retry: Retry::Never, ..failure }),
            Err(failure) => Err(failure),
        }
    }
}

/// A transaction with an unknown outcome: it may have committed, and may still commit.
pub struct UnknownCommit {
    call: CommitCall,
    id: RequestId,
    failure: Failure,
}

impl UnknownCommit {
    /// The request id, with which another process can repeat the transaction.
    #[must_use]
    pub fn request_id(&self) -> RequestId {
        self.id
    }

    /// The failure that left the outcome unknown.
    #[must_use]
    pub fn failure(&self) -> &Failure {
        &self.failure
    }

    /// Resends it with the same id and timeout. It commits at most once, and a duplicate returns the original outcome.
    ///
    /// # Errors
    /// As the original call. For an interactive transaction, [`TxnError::NotCommitted`] means that it lost a conflict
    /// and may be run again. Without a response the outcome stays unknown.
    pub async fn retry(self) -> Result<Committed, TxnError> {
        let outcome = Box::pin(self.call.send_until(self.call.transaction.timeout)).await;
        outcome.unwrap_or_else(|error| Err(self.call.into_error(error.failure)))
    }
}

impl fmt::Display for UnknownCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "outcome unknown: {}; request id {}", self.failure, self.id)
    }
}

impl fmt::Debug for UnknownCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnknownCommit").field("id", &self.id).field("failure", &self.failure).finish_non_exhaustive()
    }
}
