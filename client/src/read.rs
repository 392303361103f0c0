//! Gets: one key, at a level.

use crate::{
    error::ClientError,
    failure::Failure,
    framed,
    inner::Inner,
    map::{Address, Target},
    operation::check_key,
    reply::{Entry, GetReply, ResponseMeta, entry_from, level_to_proto, meta_from, unexpected_response},
    retry::{Attempt, Call, RetryPolicy},
    routing::Route,
    session::SessionState,
    speculate::run_get,
    write::with_timeout,
};
use bytes::Bytes;
use kvorum_api::{
    Effect, Mode, ReadLevel, Refused,
    frame::{Body, Outcome},
    proto,
};
use std::{
    future::IntoFuture,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// What every read of one keyspace shares.
#[derive(Clone, Debug)]
pub(crate) struct ReadContext {
    pub(crate) inner: Arc<Inner>,
    pub(crate) keyspace: Arc<str>,
    pub(crate) timeout: Duration,
    pub(crate) level: Option<ReadLevel>,
    pub(crate) session: Option<Arc<SessionState>>,
    /// Of the handle itself, for a keyspace that is read at level `session` unless said otherwise.
    pub(crate) implicit_session: Arc<SessionState>,
}

impl ReadContext {
    /// The level one attempt asks for.
    pub(crate) fn level_sent(&self, elapsed: Duration) -> Option<ReadLevel> {
        self.level.map(|level| level_after(level, elapsed))
    }

    /// What the session has seen, for the levels that ask.
    pub(crate) fn session_token(&self, attempt: &Attempt) -> Bytes {
        let route = attempt.shard_route.as_ref();
        match &self.session {
            Some(session) => session.token_for(route),
            None if self.level.is_some() => Bytes::new(),
            None => self
                .session_state()
                .map_or_else(Bytes::new, |implicit_session| implicit_session.implicit_token_for(route)),
        }
    }

    /// A read of level `session` is one of a session, or it promises nothing.
    pub(crate) fn check(&self) -> Result<(), Refused> {
        if self.level != Some(ReadLevel::Session) || self.session.is_some() {
            return Ok(());
        }
        let problem = "session is the level of a session: read through Keyspace::session() or Session::from_token()";
        Err(Refused::Malformed { field: "level", problem: problem.to_owned() })
    }

    /// Takes note of an answer, and says in its receipt what the call asked for.
    pub(crate) fn on_response(&self, target: &Target, delivered: &mut ResponseMeta, served_at: Option<&str>) {
        let pool = &self.inner.pool;
        let is_map_current = pool.observe_response(&self.keyspace, delivered, self.session_state());
        if is_map_current && matches!(delivered.receipt.level, Some(ReadLevel::Linearizable)) {
            pool.update_leader(&self.keyspace, target, served_at, delivered.receipt.node);
        }
        if let (Some(ReadLevel::Bounded(_)), Some(requested @ ReadLevel::Bounded(_))) =
            (delivered.receipt.level, self.level)
        {
            delivered.receipt.level = Some(requested);
        }
    }

    /// Takes note of a read that failed for good. What a handle has seen that nobody asked to be a session may be on a
    /// node that never comes back: it is told so once, and begins anew. A session that was asked for stays refused.
    pub(crate) fn on_failure(&self, failure: &Failure) {
        let is_leaderless = self.inner.pool.cache.mode(&self.keyspace) == Some(Mode::Ap);
        if is_leaderless && self.session.is_none() && failure.is_session_not_met() {
            self.implicit_session.reset();
        }
    }

    /// What the answers are noted in, and reads of level `session` go by.
    fn session_state(&self) -> Option<&SessionState> {
        self.inner.pool.session_state(&self.keyspace, self.session.as_ref(), &self.implicit_session)
    }
}

/// What a level means `elapsed` after the call was first sent.
///
/// `bounded(b)` promises the newest state at some moment no earlier than *b* before the request was sent, on the
/// asker's clock (R1). For a call first sent at *t*, any state as of *t − b* or later will do. A server that is asked
/// at *t + e* for `bounded(b')` proves a state as of *t + e − b'* or later; that is enough if *b' ≤ b + e*. So a
/// repeated call may ask for *b + e* and no more; rounded down to milliseconds, it never asks for more.
fn level_after(level: ReadLevel, elapsed: Duration) -> ReadLevel {
    match level {
        ReadLevel::Bounded(bound) => {
            let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
            ReadLevel::Bounded(Duration::from_millis(millis(bound).saturating_add(millis(elapsed))))
        }
        other => other,
    }
}

/// A get that has not been sent: set its options, then `.await` it.
#[must_use = "a get is sent when it is awaited"]
#[derive(Debug)]
pub struct Get {
    pub(crate) context: ReadContext,
    pub(crate) target: Target,
    pub(crate) key: Bytes,
    /// The first node it was sent to.
    first_node: OnceLock<Address>,
    /// The node that another sending of the same read waits for.
    avoided: Option<Address>,
}

impl Get {
    pub(crate) fn new(context: ReadContext, key: Bytes) -> Self {
        Get { context, target: Target::Key(key.clone()), key, first_node: OnceLock::new(), avoided: None }
    }

    /// The same read, for another node than the one it was sent to.
    pub(crate) fn hedge(&self) -> Self {
        Get { avoided: self.first_node.get().cloned(), ..Get::new(self.context.clone(), self.key.clone()) }
    }

    /// How fresh the answer must be.
    pub fn level(mut self, level: ReadLevel) -> Self {
        self.context.level = Some(level);
        self
    }

    /// Total time over all attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.context.timeout = timeout;
        self
    }
}

impl Call for Get {
    type Reply = (ResponseMeta, Option<Entry>, Bytes);

    fn keyspace(&self) -> &Arc<str> {
        &self.context.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, default: Option<ReadLevel>) -> Route {
        Route::of(self.context.level.or(default))
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn session_token(&self, attempt: &Attempt) -> Bytes {
        self.context.session_token(attempt)
    }

    fn on_send(&self, node: &Address) {
        let _ = self.first_node.set(node.clone());
    }

    fn avoided_node(&self) -> Option<&Address> {
        self.avoided.as_ref()
    }

    fn supports_frames(&self) -> bool {
        true
    }

    fn to_frame(&self, attempt: &Attempt) -> Option<Body> {
        Some(Body::Get { key: self.key.clone(), level: self.context.level_sent(attempt.elapsed) })
    }

    fn decode_outcome(&self, outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        match outcome {
            Outcome::Found { delivered, entry, context } => {
                Ok((delivered.into(), entry.map(|entry| framed::entry(&self.key, entry)), context))
            }
            Outcome::Written { .. } | Outcome::Failed(_) => Err(unexpected_response(node)),
        }
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let header = inner.header(&self.context.keyspace, attempt.epoch(), self.session_token(attempt));
        let level = Some(level_to_proto(self.context.level_sent(attempt.elapsed)));
        let request = proto::GetRequest { header: Some(header), key: self.key.clone(), level };
        let node = &*attempt.node.address;
        let reply = attempt.node.kv().get(with_timeout(request, attempt.budget)).await;
        let reply = reply.map_err(|status| Failure::from_status(&status, node))?.into_inner();
        Ok((meta_from(reply.receipt, node)?, reply.entry.map(entry_from), reply.context))
    }
}

impl IntoFuture for Get {
    type Output = Result<GetReply, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            check_key(&self.key)?;
            self.context.check()?;
            let response = run_get(&self).await.inspect_err(|error| self.context.on_failure(&error.failure));
            let response = response.map_err(|error| Failure { effect: Effect::None, ..error.failure })?;
            let served_at = response.served_at();
            let (mut delivered, entry, context) = response.reply;
            self.context.on_response(&self.target, &mut delivered, served_at.as_deref());
            Ok(GetReply { entry, receipt: delivered.receipt, context })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn other_levels_do_not_change_on_retry() {
        for level in [ReadLevel::Linearizable, ReadLevel::Session, ReadLevel::Local] {
            assert_eq!(level_after(level, Duration::from_secs(9)), level);
        }
    }

    proptest! {
        /// R1: what a repeated call is answered is never older than what its first sending asked for.
        #[test]
        fn retried_bounded_read_keeps_original_bound(
            bound_ms in 0..10_000_u64, elapsed_micros in 0..60_000_000_u64, more_micros in 0..1_000_000_u64,
        ) {
            let (bound, elapsed) = (Duration::from_millis(bound_ms), Duration::from_micros(elapsed_micros));
            let first_sent = Duration::from_secs(100);
            let requested = |elapsed| match level_after(ReadLevel::Bounded(bound), elapsed) {
                ReadLevel::Bounded(bound) => bound,
                other => panic!("{other}"),
            };
            // The server proves a state as of this moment, on the asker's clock.
            let proven = first_sent + elapsed - requested(elapsed);
            prop_assert!(proven >= first_sent - bound);
            prop_assert!(proven < first_sent - bound + Duration::from_millis(1), "it asks for no more than it needs");
            prop_assert!(requested(elapsed + Duration::from_micros(more_micros)) >= requested(elapsed));
        }
    }
}
