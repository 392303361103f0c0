//! The retry loop for gets, writes and scans.
//!
//! A round tries the leader, the other replicas and the endpoints in turn. After a failure, `next_step` chooses to give
//! up, follow a leader hint, try the next node, or pause. A newer shard map reroutes the call immediately. Rounds are
//! separated by exponential backoff with jitter. A call that an overloaded node has refused ends once the client's
//! retry budget is spent.
//!
//! **Invariant.** A request with an unknown effect is resent only if that is harmless: a read, or a write with the same
//! request id. The deadline covers all attempts.

pub(crate) mod attempt_log;
pub(crate) mod budget;
pub(crate) mod direct;
mod failover;
mod framed;
pub(crate) mod hedge;
pub(crate) mod inflight;
pub(crate) mod request_id;
pub(crate) mod state;
pub(crate) mod unknown_write;
pub(crate) mod write_call;

use crate::{
    client::Inner,
    failure::{
        CLIENT_OVERLOADED, DEADLINE_EXCEEDED, DISK_FULL, Failure, OVERLOADED, QUOTA_EXCEEDED, STALE_EPOCH, STAMP_AHEAD,
        UNKNOWN_KEYSPACE,
    },
    kv::reply::unexpected_response,
    routing::{
        cache::ShardRoute,
        selector::{Health, Route},
        shard_map::{Address, Target},
        zones::LocalDefaults,
    },
    transport::connection::Connection,
};
use bytes::Bytes;
use direct::{DirectCall, DirectSender};
use failover::{Failover, SILENCE_MIN};
use framed::FramedCall;
use kvorum_api::{
    Effect, ReadLevel, Retry, WriteAck,
    frame::{Body, Outcome},
};
use state::{CallFailure, RetryState};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout, timeout_at};

/// When a request with an unknown outcome may be resent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The request is read-only.
    Always,
    /// The shard deduplicates it by request id.
    WithSameId,
    /// A second copy could be applied too.
    Never,
}

/// The context of one attempt.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) node: Arc<Connection>,
    pub(crate) shard_route: Option<ShardRoute>,
    /// Time since the call was first sent.
    pub(crate) elapsed: Duration,
    /// This attempt's timeout. Sent with the request, so that the server can report the outcome before it expires.
    pub(crate) budget: Duration,
    /// How long it waits after the connection's last progress.
    silence_max: Duration,
    /// The deadline of the call.
    deadline: Instant,
    /// Whether the node may forward it.
    pub(crate) may_forward: bool,
    /// An earlier attempt of the call may have been applied.
    pub(crate) is_in_doubt: bool,
}

impl Attempt {
    /// The epoch to send. A non-zero epoch requests a redirect instead of forwarding.
    pub(crate) fn epoch(&self) -> u64 {
        match &self.shard_route {
            Some(shard_route) if !self.may_forward => shard_route.epoch,
            _ => 0,
        }
    }

    /// Waits for `response`; `None` after the attempt's timeout. Fails earlier if a silent leader has been replaced.
    async fn wait<C: Call, F: Future + Unpin>(
        &self,
        inner: &Inner,
        call: &C,
        sent_at: Instant,
        mut response: F,
    ) -> Result<Option<F::Output>, Failure> {
        // The only timer of a call that is answered promptly.
        if let Ok(response) = timeout_at(sent_at + self.budget.min(SILENCE_MIN), &mut response).await {
            return Ok(Some(response));
        }
        if call.retry_policy() == RetryPolicy::Never {
            return Ok(Box::pin(self.wait_until_deadline(inner, sent_at, response)).await);
        }
        let waiting = Box::pin(self.wait_until_timeout(sent_at, self.budget, response));
        let failover =
            Failover { inner, node: &self.node.address, shard_route: self.shard_route.as_ref(), since: sent_at };
        Box::pin(failover.race(call, waiting)).await
    }

    /// Waits for the response to a write that cannot be resent, and so can learn its outcome only from this node. If
    /// the node stays silent for the usual timeout of an attempt, other calls avoid it from then on.
    async fn wait_until_deadline<F: Future + Unpin>(
        &self,
        inner: &Inner,
        sent_at: Instant,
        mut response: F,
    ) -> Option<F::Output> {
        if self.silence_max < self.budget {
            if let Some(response) = self.wait_until_timeout(sent_at, self.silence_max, &mut response).await {
                return Some(response);
            }
            if self.node.last_heard().is_none_or(|heard| heard <= sent_at) {
                let address = &self.node.address;
                inner.pool.record_failure(address, &Failure::no_answer(address, self.silence_max), sent_at);
            }
        }
        self.wait_until_timeout(sent_at, self.budget, response).await
    }

    /// Waits for `response` for `budget`, and then while the connection makes progress, at most until the deadline.
    /// The node counts the budget from the arrival of the request, so a shard that is stuck gains no time.
    async fn wait_until_timeout<F: Future + Unpin>(
        &self,
        sent_at: Instant,
        budget: Duration,
        mut response: F,
    ) -> Option<F::Output> {
        let mut expires_at = sent_at + budget;
        loop {
            if let Ok(response) = timeout_at(expires_at, &mut response).await {
                return Some(response);
            }
            let extended = self.deadline.min(self.node.progress.last()? + self.silence_max.min(budget));
            if extended <= expires_at {
                return None;
            }
            expires_at = extended;
        }
    }

    /// `sent_at` is `None` if the time since then is not the node's latency.
    fn succeed<T>(&self, inner: &Inner, reply: T, sent_at: Option<Instant>) -> CallResponse<T> {
        inner.retry_budget.earn();
        self.node.record_success(sent_at);
        CallResponse { reply, node: self.node.address.clone(), may_be_forwarded: self.epoch() == 0 }
    }
}

/// A request that the retry loop can send to one node after another.
pub(crate) trait Call: Sync {
    type Reply: Send;

    fn keyspace(&self) -> &Arc<str>;
    fn target(&self) -> &Target;
    /// Which replicas can serve it in a CP keyspace. `default` is the keyspace's default read level.
    fn route(&self, default: Option<ReadLevel>) -> Route;
    fn retry_policy(&self) -> RetryPolicy;
    /// The bytes it counts against the in-flight limit.
    fn bytes(&self) -> usize;

    /// Whether only the client's zone may serve it, in an AP keyspace with these defaults.
    fn stays_in_zone(&self, _defaults: LocalDefaults) -> bool {
        false
    }

    /// How many times [`crate::Options::attempt_timeout`] the next attempt gets.
    fn attempt_scale(&self) -> u32 {
        1
    }

    /// Called when an attempt has timed out at a node that has failed this call before, or that answers other calls.
    /// The first timeout at a silent node does not count, so that a call gets past hung nodes quickly.
    fn on_timeout(&self) {}

    /// Whether it travels on the connection for scans, whose progress is not observed.
    fn uses_bulk_channel(&self) -> bool {
        false
    }

    /// Whether a write that a full disk refuses is retried until its deadline.
    fn waits_for_disk_space(&self) -> bool {
        true
    }

    /// Whether a retry after this refusal by an overloaded node needs the retry budget.
    fn is_budgeted(&self, _refusal: &Failure) -> bool {
        true
    }

    /// The route of an attempt: `known`, or else the cached one. A write with a ticket always uses the cached one,
    /// and assigns the ticket to the shard.
    fn assign(&self, inner: &Inner, known: Option<ShardRoute>) -> Option<ShardRoute> {
        known.or_else(|| inner.pool.cache.route(self.keyspace(), self.target()))
    }

    /// Waits until the call may be sent to its shard.
    fn admit(
        &self,
        _inner: &Inner,
        _node: &str,
        _deadline: Instant,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Ok(()) }
    }

    /// Discards the call's stamp, which a server rejected without effect.
    fn restamp(&self) {}

    /// Called just before the call is sent to a node.
    fn on_send(&self, _node: &Address) {}

    /// The node to try first, if it is healthy.
    fn preferred_node(&self) -> Option<&Address> {
        None
    }

    /// The node to try last.
    fn avoided_node(&self) -> Option<&Address> {
        None
    }

    /// The acknowledgement level, if the call sets one.
    fn ack(&self) -> Option<WriteAck> {
        None
    }

    /// The session token for the target shard.
    fn session_token(&self, _attempt: &Attempt) -> Bytes {
        Bytes::new()
    }

    fn supports_frames(&self) -> bool {
        false
    }

    /// The call's frame form, if it has one.
    fn to_frame(&self, _attempt: &Attempt) -> Option<Body> {
        None
    }

    /// Converts the outcome in a response frame.
    fn decode_outcome(&self, _outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        Err(unexpected_response(node))
    }

    /// Sends the call as its own gRPC request.
    fn send(&self, inner: &Inner, attempt: &Attempt) -> impl Future<Output = Result<Self::Reply, Failure>> + Send;
}

/// A response, and the address it came from.
pub(crate) struct CallResponse<T> {
    pub(crate) reply: T,
    pub(crate) node: Address,
    /// Whether that node may have forwarded the request.
    pub(crate) may_be_forwarded: bool,
}

impl<T> CallResponse<T> {
    /// The address of the node that served the request, if that is known.
    pub(crate) fn served_at(&self) -> Option<Address> {
        if self.may_be_forwarded { None } else { Some(self.node.clone()) }
    }
}

/// What to do after a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RetryStep {
    GiveUp,
    Next,
    Leader(String),
    Pause(Duration),
}

/// Chooses the next step after a failure. Pure.
pub(crate) fn next_step(failure: &Failure, policy: RetryPolicy) -> RetryStep {
    if failure.effect == Effect::Unknown && policy == RetryPolicy::Never {
        return RetryStep::GiveUp;
    }
    // The limit is backpressure, so the caller must see it.
    if failure.is(CLIENT_OVERLOADED) {
        return RetryStep::GiveUp;
    }
    if failure.is_size_quota() {
        return RetryStep::GiveUp;
    }
    match (failure.retry, &failure.leader) {
        (Retry::Never, _) => RetryStep::GiveUp,
        // The next replica may be fresh enough; the leader is tried after it.
        (Retry::Elsewhere, Some(_)) if failure.is_level_not_met() => RetryStep::Next,
        (Retry::Elsewhere | Retry::SameRequestId, Some(leader)) => RetryStep::Leader(leader.address.clone()),
        (Retry::Elsewhere | Retry::SameRequestId, None) => RetryStep::Next,
        (Retry::Later(pause), _) => RetryStep::Pause(pause),
    }
}

/// Retries the call until it gets a response, must not be retried, or reaches its deadline.
pub(crate) async fn run<C: Call>(
    inner: &Inner,
    call: &C,
    time_limit: Duration,
) -> Result<CallResponse<C::Reply>, CallFailure> {
    let mut sender = DirectSender::new(inner);
    let direct = sender.send(call, time_limit);
    let started_at = sender.now;
    drop(sender);
    resume(inner, call, direct, CallTime { started_at, time_limit }).await
}

/// When a call began, and how long all its attempts may take.
#[derive(Clone, Copy)]
struct CallTime {
    started_at: Instant,
    time_limit: Duration,
}

/// As [`run`], for a call whose first attempt may be in flight.
async fn resume<C: Call>(
    inner: &Inner,
    call: &C,
    direct: Option<DirectCall>,
    time: CallTime,
) -> Result<CallResponse<C::Reply>, CallFailure> {
    let failed = match direct {
        Some(mut direct) => match direct.response(inner, call).await {
            Ok(response) => return Ok(response),
            Err(failure) => Some(FailedAttempt::of(direct, failure)),
        },
        None => None,
    };
    // Boxed, so that the future of every request stays small.
    Box::pin(run_rounds(inner, call, failed, time)).await
}

/// A direct first attempt that failed.
struct FailedAttempt {
    address: Address,
    credential_changes: usize,
    failure: Failure,
}

impl FailedAttempt {
    fn of(direct: DirectCall, failure: Failure) -> Self {
        FailedAttempt {
            address: direct.attempt.node.address.clone(),
            credential_changes: direct.credential_changes,
            failure,
        }
    }
}

async fn run_rounds<C: Call>(
    inner: &Inner,
    call: &C,
    mut failed: Option<FailedAttempt>,
    time: CallTime,
) -> Result<CallResponse<C::Reply>, CallFailure> {
    let CallTime { started_at, time_limit } = time;
    let deadline = started_at + time_limit;
    let mut state = RetryState::new(&inner.options, started_at, time_limit);
    if let Some(failed) = &failed {
        state.begin_round(round(inner, call), !inner.pool.cache.can_route(call.keyspace()));
        state.try_next(failed.address.clone());
        state.first_sent = Some(started_at);
        state.credential_changes = failed.credential_changes;
        state.record_send(started_at);
    }
    loop {
        let address = match state.round.pop_front() {
            Some(address) => address,
            None if state.rounds == 0 || state.back_off(inner, deadline).await => {
                let is_unrouted = !inner.pool.cache.can_route(call.keyspace());
                state.begin_round(round(inner, call), is_unrouted);
                continue;
            }
            None => return Err(state.into_failure(time_limit, true)),
        };
        if failed.is_none() && state.is_too_late_to_resend(call.retry_policy(), deadline, time_limit) {
            return Err(state.into_failure(time_limit, true));
        }
        let started_at = if failed.is_some() { started_at } else { Instant::now() };
        let mut failure = match failed.take() {
            Some(failed) => failed.failure,
            None => match try_node(inner, call, &address, deadline, &mut state).await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {
                    state.reroute(round(inner, call));
                    continue;
                }
                Err(failure) => failure,
            },
        };
        if failure.effect == Effect::Unknown && call.retry_policy() == RetryPolicy::Never {
            // The write has no request id under which its caller could repeat it.
            failure.retry = Retry::Never;
        }
        tracing::debug!(node = &*address, reason = failure.reason, "attempt failed");
        state.record_failure(&inner.pool, &address, started_at, &failure, call.retry_policy());
        // A write whose outcome is unknown goes on, because only this call can resolve it.
        if state.indeterminate.is_none() && is_final_refusal(inner, call, &failure) {
            return Err(state.into_failure(time_limit, false));
        }
        if failure.breaker_failure().is_some() && needs_forwarding(inner, call) {
            inner.pool.prefer_reached(&mut state.round);
        }
        if !apply_failure(inner, call, &address, &failure, &mut state) {
            match next_step(&failure, call.retry_policy()) {
                RetryStep::GiveUp => return Err(state.into_failure(time_limit, false)),
                RetryStep::Next => {}
                RetryStep::Leader(leader) => follow_leader_hint(inner, call, leader, &mut state),
                RetryStep::Pause(pause) => state.pause(pause, &address, &failure),
            }
        }
        if Instant::now() >= deadline {
            return Err(state.into_failure(time_limit, true));
        }
    }
}

/// Whether a call ends at a refusal, although the node advises a retry.
fn is_final_refusal<C: Call>(inner: &Inner, call: &C, failure: &Failure) -> bool {
    if failure.is(OVERLOADED) {
        return call.is_budgeted(failure) && !inner.retry_budget.try_spend(Instant::now());
    }
    failure.is(DISK_FULL) && !call.waits_for_disk_space()
}

fn route<C: Call>(inner: &Inner, call: &C) -> Route {
    let cache = &inner.pool.cache;
    match cache.local_defaults(call.keyspace()) {
        Some(defaults) if call.stays_in_zone(defaults) => Route::Local,
        Some(_) => Route::Nearest,
        None => call.route(cache.default_level(call.keyspace())),
    }
}

fn needs_forwarding<C: Call>(inner: &Inner, call: &C) -> bool {
    inner.pool.needs_forwarding(call.keyspace(), call.target(), || route(inner, call))
}

fn round<C: Call>(inner: &Inner, call: &C) -> std::collections::VecDeque<Address> {
    let mut round = inner.pool.round(call.keyspace(), call.target(), route(inner, call));
    if needs_forwarding(inner, call) {
        inner.pool.prefer_reached(&mut round);
    }
    if let Some(preferred) = call.preferred_node().filter(|address| inner.pool.health(address) <= Health::Slow) {
        round.retain(|address| address != preferred);
        round.push_front(preferred.clone());
    }
    if let Some(avoided) = call.avoided_node().and_then(|avoided| round.iter().position(|address| address == avoided)) {
        let avoided = round.remove(avoided);
        round.extend(avoided);
    }
    round
}

/// One attempt on one node. Returns `None` without sending if the handshake supplied the map that the round lacked.
async fn try_node<C: Call>(
    inner: &Inner,
    call: &C,
    address: &Address,
    deadline: Instant,
    state: &mut RetryState,
) -> Result<Option<CallResponse<C::Reply>>, Failure> {
    let left = || deadline.saturating_duration_since(Instant::now());
    if state.indeterminate.is_none() {
        state.credential_changes = inner.pool.credential_changes();
    }
    let shard_route = inner.pool.cache.route(call.keyspace(), call.target());
    let failover = Failover { inner, node: address, shard_route: shard_route.as_ref(), since: Instant::now() };
    let node = {
        let connecting = pin!(inner.pool.connect_fast(address, call.keyspace(), left()));
        failover.race(call, connecting).await.map_err(Failure::before_request)??
    };
    if state.indeterminate.is_some() {
        inner.pool.check_same_credentials(state.credential_changes, address)?;
    }
    if state.is_unrouted && inner.pool.cache.can_route(call.keyspace()) {
        return Ok(None);
    }
    if let Some(unknown) = &state.unknown_keyspace
        && !inner.pool.cache.can_route(call.keyspace())
    {
        return Err(unknown.clone());
    }
    if route(inner, call) == Route::Local {
        inner.pool.check_local(&node)?;
    }
    call.admit(inner, address, deadline).await?;
    // Calls in a frame are never forwarded.
    let may_forward = needs_forwarding(inner, call);
    let is_framed = call.supports_frames() && !may_forward && !crate::trace::is_call_sampled();
    let stream = if is_framed {
        let opening = pin!(inner.pool.stream(&node, left()));
        failover.race(call, opening).await.map_err(Failure::before_request)??
    } else {
        None
    };
    let budget = attempt_budget(inner, call, left());
    if budget.is_zero() {
        let text = "the deadline passed before the request was sent".to_owned();
        return Err(Failure::not_sent(DEADLINE_EXCEEDED, text, Some(address)));
    }
    let limiter = if may_forward { &node.forward_limiter } else { &node.limiter };
    let is_in_doubt = state.indeterminate.is_some();
    let _permit =
        if is_in_doubt { limiter.acquire_again(call.bytes()) } else { limiter.acquire(call.bytes(), address).await? };
    let now = Instant::now();
    let elapsed = now.saturating_duration_since(*state.first_sent.get_or_insert(now));
    state.record_send(now);
    call.on_send(address);
    let attempt = Attempt {
        shard_route: call.assign(inner, None),
        elapsed,
        budget,
        silence_max: attempt_timeout(inner, call),
        deadline,
        node,
        may_forward,
        is_in_doubt,
    };
    let reply = match stream {
        Some(stream) => FramedCall::send(call, &attempt, stream, now)?.response(inner, call, &attempt).await,
        None => {
            let sending = pin!(call.send(inner, &attempt));
            let response = if call.uses_bulk_channel() {
                timeout(budget, sending).await.ok()
            } else {
                attempt.wait(inner, call, now, sending).await?
            };
            response.unwrap_or_else(|| Err(Failure::no_answer(address, budget)))
        }
    };
    let is_busy = || attempt.node.last_heard().is_some_and(|heard| heard > now + budget / 2);
    if reply.as_ref().is_err_and(Failure::is_timeout) && (state.has_failed_at(address) || is_busy()) {
        call.on_timeout();
    }
    Ok(Some(attempt.succeed(inner, reply?, Some(now))))
}

/// The timeout of the next attempt, with `left` until the call's deadline. A write that cannot be resent gets all of
/// it, because an earlier end would only leave its outcome unknown. So does any call while nodes have a backlog, to
/// which its copies would add.
fn attempt_budget<C: Call>(inner: &Inner, call: &C, left: Duration) -> Duration {
    if call.retry_policy() == RetryPolicy::Never || inner.timeout_budget.is_spent() {
        return left;
    }
    left.min(attempt_timeout(inner, call).saturating_add(kvorum_api::limits::transfer_time(call.bytes())))
}

/// The timeout of an attempt without the time for the request's size.
fn attempt_timeout<C: Call>(inner: &Inner, call: &C) -> Duration {
    inner.options.attempt_timeout.saturating_mul(call.attempt_scale())
}

/// Updates the clock and routing cache from a failure. Returns `true` if that determined the next step.
fn apply_failure<C: Call>(
    inner: &Inner,
    call: &C,
    address: &Address,
    failure: &Failure,
    state: &mut RetryState,
) -> bool {
    let keyspace = call.keyspace();
    if failure.is(QUOTA_EXCEEDED) {
        // A hedge would use another node's share of the quota.
        inner.hedge_budget.clear();
    }
    if failure.is_timeout() && failure.breaker_failure().is_none() {
        inner.timeout_budget.spend(Instant::now());
    }
    if failure.is(STAMP_AHEAD) && state.allow_new_stamp() {
        inner.pool.reset_clock();
        if failure.effect == Effect::None && state.sent == 1 {
            call.restamp();
        }
        state.try_next(address.clone());
        return true;
    }
    if failure.is(UNKNOWN_KEYSPACE) && state.unknown_keyspace.is_none() {
        state.unknown_keyspace = Some(failure.clone());
        // The node may not know the keyspace yet, or our map is of a dropped one. The next handshake shows which.
        inner.pool.cache.evict(keyspace);
        inner.pool.reset_handshake(address);
        state.is_unrouted = true;
        return true;
    }
    if failure.is_foreign_token() && state.allow_new_map() {
        // Our map or the node's is of a dropped keyspace with this name, so try other nodes first.
        inner.pool.cache.evict(keyspace);
        inner.pool.reset_handshake(address);
        state.reroute(round(inner, call));
        state.try_last(address);
        state.is_unrouted = true;
        return true;
    }
    if failure.is(STALE_EPOCH) && state.may_follow_hint() {
        let fits = failure.shard_entry().is_some_and(|shard| inner.pool.cache.replace(keyspace, &shard));
        state.reroute(round(inner, call));
        if !fits {
            // The node's map is newer: fetch all of it, then reroute.
            inner.pool.reset_handshake(address);
            state.try_next(address.clone());
            state.is_unrouted = true;
        }
        return true;
    }
    if failure.is_level_not_met() && state.level_not_met() {
        let known = inner.pool.cache.route(keyspace, call.target()).and_then(|shard_route| shard_route.leader);
        let hinted = failure.leader.as_ref().map(|leader| Address::from(leader.address.as_str()));
        if let Some(leader) = hinted.or(known).filter(|leader| leader != address)
            && state.may_follow_hint()
        {
            state.try_next(leader);
        }
        return true;
    }
    false
}

fn follow_leader_hint<C: Call>(inner: &Inner, call: &C, leader: String, state: &mut RetryState) {
    if !inner.pool.cache.update_leader(call.keyspace(), call.target(), &leader) {
        inner.pool.reset_handshake(&leader);
    }
    // Followers keep naming a hung leader until they elect another.
    if inner.pool.health(&leader) == Health::Unresponsive {
        inner.pool.record_leader_hint(&leader, call.keyspace());
    } else if state.may_follow_hint() {
        state.try_next(leader.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{NodeId, error::LeaderHint};

    fn failure(effect: Effect, retry: Retry) -> Failure {
        Failure { effect, retry, ..Failure::not_sent("R", "text".to_owned(), Some("n1")) }
    }

    #[test]
    fn only_safe_requests_are_retried() {
        use Effect::{None as Nothing, Unknown};
        let pause = Duration::from_millis(7);
        let table = [
            // effect, retry, repeat, expected
            (Nothing, Retry::Never, RetryPolicy::Always, RetryStep::GiveUp),
            (Nothing, Retry::Never, RetryPolicy::WithSameId, RetryStep::GiveUp),
            (Nothing, Retry::Elsewhere, RetryPolicy::Always, RetryStep::Next),
            (Nothing, Retry::Elsewhere, RetryPolicy::WithSameId, RetryStep::Next),
            (Nothing, Retry::Elsewhere, RetryPolicy::Never, RetryStep::Next),
            (Nothing, Retry::Later(pause), RetryPolicy::WithSameId, RetryStep::Pause(pause)),
            (Nothing, Retry::Later(pause), RetryPolicy::Never, RetryStep::Pause(pause)),
            (Unknown, Retry::SameRequestId, RetryPolicy::Always, RetryStep::Next),
            (Unknown, Retry::SameRequestId, RetryPolicy::WithSameId, RetryStep::Next),
            (Unknown, Retry::SameRequestId, RetryPolicy::Never, RetryStep::GiveUp),
            (Unknown, Retry::Later(pause), RetryPolicy::Never, RetryStep::GiveUp),
            (Unknown, Retry::Elsewhere, RetryPolicy::Never, RetryStep::GiveUp),
            (Unknown, Retry::Never, RetryPolicy::WithSameId, RetryStep::GiveUp),
            (Unknown, Retry::Later(pause), RetryPolicy::WithSameId, RetryStep::Pause(pause)),
        ];
        for (effect, retry, policy, expected) in table {
            assert_eq!(next_step(&failure(effect, retry), policy), expected, "{effect:?} {retry:?} {policy:?}");
        }
    }

    #[test]
    fn leader_hint_is_followed_immediately() {
        let leader = Some(Box::new(LeaderHint { node: NodeId(2), address: "n2".to_owned() }));
        let hinted = Failure { leader, ..failure(Effect::None, Retry::Elsewhere) };
        assert_eq!(next_step(&hinted, RetryPolicy::WithSameId), RetryStep::Leader("n2".to_owned()));
    }

    #[test]
    fn unmet_level_tries_next_replica_before_leader() {
        let leader = Some(Box::new(LeaderHint { node: NodeId(2), address: "n2".to_owned() }));
        let hinted = Failure { leader, reason: "TOO_STALE".to_owned(), ..failure(Effect::None, Retry::Elsewhere) };
        assert_eq!(next_step(&hinted, RetryPolicy::Always), RetryStep::Next);
    }

    #[test]
    fn client_overload_is_not_retried() {
        let overloaded = Failure::overloaded("in_flight_bytes_max", 7, "n1");
        assert_eq!(next_step(&overloaded, RetryPolicy::WithSameId), RetryStep::GiveUp);
    }
}
