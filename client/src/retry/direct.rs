//! The first attempt of a call whose shard is known and healthy: queued on an open stream at once, without the state of
//! the retry loop.
//!
//! **Invariant.** It goes to the node that the retry loop would try first. If it fails, the loop continues as if it had
//! made the attempt itself.

use super::{Attempt, Call, CallResponse, FramedCall, attempt_budget, attempt_timeout, route};
use crate::{
    client::Inner,
    failure::Failure,
    routing::cache::ShardRoute,
    transport::{limiter::Permit, pool::OpenStream},
};
use futures::FutureExt as _;
use kvorum_api::{Mode, ShardId};
use std::time::Duration;
use tokio::time::Instant;

/// A first attempt in flight.
pub(crate) struct DirectCall {
    pub(super) attempt: Attempt,
    pub(super) framed: FramedCall,
    /// The pool's count of replaced credentials before the connection was chosen.
    pub(super) credential_changes: usize,
    /// The lowest mean latency among the shard's replicas.
    pub(super) best_latency: Option<Duration>,
    _permit: Permit,
}

/// Where the calls of a shard go; `None` if they need the retry loop.
type Choice = (ShardId, Option<OpenStream>);

/// Sends calls of one keyspace and level that start together, and chooses a node once per shard.
pub(crate) struct DirectSender<'a> {
    inner: &'a Inner,
    pub(crate) now: Instant,
    credential_changes: usize,
    is_leaderless: Option<bool>,
    /// Apart from the earlier ones, so that a single call allocates nothing.
    last_choice: Option<Choice>,
    earlier_choices: Vec<Choice>,
}

impl<'a> DirectSender<'a> {
    pub(crate) fn new(inner: &'a Inner) -> Self {
        let credential_changes = inner.pool.credential_changes();
        DirectSender {
            inner,
            now: Instant::now(),
            credential_changes,
            is_leaderless: None,
            last_choice: None,
            earlier_choices: Vec::new(),
        }
    }

    /// Whether the calls' keyspace is known to be AP.
    pub(super) fn is_leaderless(&mut self, keyspace: &str) -> bool {
        let cache = &self.inner.pool.cache;
        *self.is_leaderless.get_or_insert_with(|| cache.mode(keyspace) == Some(Mode::Ap))
    }

    fn choose<C: Call>(&mut self, call: &C, shard_route: &ShardRoute) -> Option<OpenStream> {
        for (shard, open) in self.last_choice.iter().chain(&self.earlier_choices) {
            if *shard == shard_route.shard {
                return open.clone();
            }
        }
        let open = self.inner.pool.open_stream(shard_route, route(self.inner, call), self.now);
        if let Some(earlier) = self.last_choice.replace((shard_route.shard, open.clone())) {
            self.earlier_choices.push(earlier);
        }
        open
    }

    /// Sends the call, unless it needs the retry loop for its first attempt.
    pub(crate) fn send<C: Call>(&mut self, call: &C, time_limit: Duration) -> Option<DirectCall> {
        let inner = self.inner;
        let now = self.now;
        let has_preference = call.preferred_node().or(call.avoided_node()).is_some();
        if !call.supports_frames() || has_preference || time_limit.is_zero() || crate::trace::is_call_sampled() {
            return None;
        }
        let shard_route = inner.pool.cache.route(call.keyspace(), call.target())?;
        let OpenStream { node, stream, best_latency } = self.choose(call, &shard_route)?;
        let permit = node.limiter.try_acquire(call.bytes(), &node.address).ok()?;
        call.admit(inner, &node.address, now + time_limit).now_or_never()?.ok()?;
        let attempt = Attempt {
            shard_route: call.assign(inner, Some(shard_route)),
            elapsed: Duration::ZERO,
            budget: attempt_budget(inner, call, time_limit),
            silence_max: attempt_timeout(inner, call),
            deadline: now + time_limit,
            node,
            may_forward: false,
            is_in_doubt: false,
        };
        let framed = FramedCall::send(call, &attempt, stream, now).ok()?;
        call.on_send(&attempt.node.address);
        Some(DirectCall { attempt, framed, credential_changes: self.credential_changes, best_latency, _permit: permit })
    }
}

impl DirectCall {
    /// Waits for the response until the attempt's timeout. Cancel-safe.
    pub(super) async fn response<C: Call>(
        &mut self,
        inner: &Inner,
        call: &C,
    ) -> Result<CallResponse<C::Reply>, Failure> {
        // A response that is already here may have waited while the caller collected a slower node's.
        let sent_at = if self.framed.is_answered() { None } else { Some(self.framed.sent_at) };
        let reply = self.framed.response(inner, call, &self.attempt).await?;
        Ok(self.attempt.succeed(inner, reply, sent_at))
    }
}
