//! The get builder: reads one key at a read level.

use super::{
    operation::check_key,
    reply::{Entry, GetReply, ResponseMeta, entry_from, level_to_proto, meta_from, unexpected_response},
    session::SessionState,
    write::with_timeout,
};
#[cfg(feature = "internal")]
use crate::forward::Header;
use crate::{
    client::Inner,
    error::ClientError,
    failure::Failure,
    options::finite,
    retry::{
        Attempt, Call, RetryPolicy,
        direct::DirectSender,
        hedge::{GetResponse, StartedGet},
    },
    routing::{
        refresh::follow_defaults,
        selector::Route,
        shard_map::{Address, Target},
        zones::{LocalDefaults, mark_local},
    },
    transport::convert,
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
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// Settings shared by all reads through one keyspace handle.
#[derive(Clone, Debug)]
pub(crate) struct ReadContext {
    pub(crate) inner: Arc<Inner>,
    pub(crate) keyspace: Arc<str>,
    pub(crate) timeout: Duration,
    pub(crate) level: Option<ReadLevel>,
    /// Whether `level`, which is then `Quorum`, means `local_quorum`.
    pub(crate) is_local_quorum: bool,
    pub(crate) session: Option<Arc<SessionState>>,
    /// The handle's own session. It is always kept, because the keyspace's default level may become `session`.
    pub(crate) implicit_session: Arc<SessionState>,
}

impl ReadContext {
    pub(crate) fn set_level(&mut self, level: ReadLevel) {
        self.level = Some(level);
        self.is_local_quorum = false;
    }

    /// As [`Call::stays_in_zone`].
    pub(crate) fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        self.is_local_quorum || (self.level.is_none() && defaults.reads)
    }

    /// The level to request in an attempt.
    pub(crate) fn level_sent(&self, elapsed: Duration) -> Option<ReadLevel> {
        self.level.map(|level| level_after(level, elapsed))
    }

    /// The session token to send with an attempt.
    pub(crate) fn session_token(&self, attempt: &Attempt) -> Bytes {
        let route = attempt.shard_route.as_ref();
        match &self.session {
            Some(session) => session.token_for(route),
            None if self.level.is_some() => Bytes::new(),
            None if self.inner.pool.cache.default_level(&self.keyspace) == Some(ReadLevel::Session) => {
                self.implicit_session.implicit_token_for(route)
            }
            None => Bytes::new(),
        }
    }

    /// Rejects level `session` outside a session, where it would guarantee nothing.
    pub(crate) fn check(&self) -> Result<(), Refused> {
        if self.level != Some(ReadLevel::Session) || self.session.is_some() {
            return Ok(());
        }
        let problem = "level session needs a session: read through Keyspace::session() or Session::from_token()";
        Err(Refused::Malformed { field: "level", problem: problem.to_owned() })
    }

    /// The settings for a read at a moment, which takes the place of a session's level.
    pub(crate) fn for_moment(mut self) -> Self {
        if self.session.is_some() && self.level == Some(ReadLevel::Session) {
            self.level = None;
        }
        self
    }

    /// Updates client state from a response that need not be the leader's. Returns `false` if the cached map was of a
    /// dropped keyspace.
    pub(crate) fn observe(&self, delivered: &ResponseMeta) -> bool {
        self.inner.pool.observe_response(&self.keyspace, delivered, self.session_state())
    }

    /// Updates client state from a response, and restores the caller's staleness bound in the receipt.
    pub(crate) fn on_response(&self, target: &Target, delivered: &mut ResponseMeta, served_at: Option<&str>) {
        let is_map_current = self.observe(delivered);
        if is_map_current && matches!(delivered.receipt.level, Some(ReadLevel::Linearizable)) {
            self.inner.pool.update_leader(&self.keyspace, target, served_at, delivered.receipt.node);
        }
        if let (Some(ReadLevel::Bounded(_)), Some(requested @ ReadLevel::Bounded(_))) =
            (delivered.receipt.level, self.level)
        {
            delivered.receipt.level = Some(requested);
        }
    }

    /// Handles a read's final failure. In an AP keyspace, an implicit session may depend on a node that never returns,
    /// so it fails once and is then reset. An explicit session keeps failing.
    pub(crate) fn on_failure(&self, failure: &Failure) {
        let is_leaderless = self.inner.pool.cache.mode(&self.keyspace) == Some(Mode::Ap);
        if is_leaderless && self.session.is_none() && failure.is_session_not_met() {
            self.implicit_session.reset();
        }
    }

    /// The session that tracks responses: the explicit one, or else the implicit one.
    fn session_state(&self) -> &SessionState {
        self.session.as_ref().unwrap_or(&self.implicit_session)
    }
}

/// On whose behalf a read is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin<'a> {
    /// A caller of this client.
    Own(&'a ReadContext),
    /// The caller of a node that cannot serve the read.
    #[cfg(feature = "internal")]
    Forwarded(&'a Header),
}

impl Origin<'_> {
    pub(crate) fn keyspace(&self) -> &Arc<str> {
        match self {
            Origin::Own(context) => &context.keyspace,
            #[cfg(feature = "internal")]
            Origin::Forwarded(header) => &header.keyspace,
        }
    }

    pub(crate) fn is_local_quorum(&self) -> bool {
        match self {
            Origin::Own(context) => context.is_local_quorum,
            #[cfg(feature = "internal")]
            Origin::Forwarded(header) => header.is_local_quorum,
        }
    }

    /// The header of an attempt. A forwarded one has its caller's session token instead of `own_token`.
    pub(crate) fn header(&self, attempt: &Attempt, own_token: Bytes) -> Option<proto::RequestHeader> {
        match self {
            Origin::Own(context) => Some(context.inner.header(&context.keyspace, attempt.epoch(), own_token)),
            #[cfg(feature = "internal")]
            Origin::Forwarded(header) => header.to_proto(attempt, None),
        }
    }
}

/// The level to request `elapsed` after the call was first sent.
///
/// `bounded(b)` promises a state that was current at most *b* before the request was sent, on the caller's clock. For a
/// call first sent at *t*, any state as of *t − b* or later will do. A server that receives `bounded(b')` at *t + e*
/// proves a state as of *t + e − b'* or later, which is enough if *b' ≤ b + e*. So a retry may request at most *b + e*;
/// rounding down to milliseconds keeps it within that.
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
    /// For a hedged read: the node that the first request is waiting for.
    avoided: Option<Address>,
    /// Whether the last attempt carried a session token.
    has_token: AtomicBool,
    /// Whether a node has shown that the default level is `session`, which the cached map did not say.
    needs_token: AtomicBool,
}

impl Get {
    pub(crate) fn new(context: ReadContext, key: Bytes) -> Self {
        Get {
            context,
            target: Target::Key(key.clone()),
            key,
            first_node: OnceLock::new(),
            avoided: None,
            has_token: AtomicBool::new(false),
            needs_token: AtomicBool::new(false),
        }
    }

    /// Has the read repeated if it was served at `session` without the handle's token, after a change of the default.
    fn check_token(&self, delivered: &ResponseMeta, node: &str) -> Result<(), Failure> {
        let is_unproven =
            delivered.receipt.level == Some(ReadLevel::Session) && !self.has_token.load(Ordering::Relaxed);
        if is_unproven
            && self.context.implicit_session.keyspace().is_some()
            && !self.needs_token.swap(true, Ordering::Relaxed)
        {
            let message = "the keyspace's default level has become session: read again".to_owned();
            return Err(Failure::not_sent("TOO_STALE", message, Some(node)));
        }
        Ok(())
    }

    /// A copy of this read that avoids the node it was sent to.
    pub(crate) fn hedge(&self) -> Self {
        Get { avoided: self.first_node.get().cloned(), ..Get::new(self.context.clone(), self.key.clone()) }
    }

    /// Validates the read and begins it.
    pub(crate) fn start(&self, sender: &mut DirectSender<'_>) -> Result<StartedGet, ClientError> {
        check_key(&self.key)?;
        self.context.check()?;
        Ok(StartedGet::new(self, sender))
    }

    /// Updates the client's state from the end of the read, and converts it for the caller.
    pub(crate) fn finish(&self, response: GetResponse) -> Result<GetReply, ClientError> {
        let response = response.inspect_err(|error| self.context.on_failure(&error.failure));
        let response = response.map_err(|error| Failure { effect: Effect::None, ..error.failure })?;
        let served_at = if response.may_be_forwarded { None } else { Some(&*response.node) };
        let (mut delivered, entry, context) = response.reply;
        if self.context.level.is_none() {
            follow_defaults(&self.context.inner, &self.context.keyspace, &delivered.receipt);
        }
        self.context.on_response(&self.target, &mut delivered, served_at);
        Ok(GetReply { entry, receipt: delivered.receipt, context })
    }

    /// Sets the read level: how fresh the result must be.
    pub fn level(mut self, level: ReadLevel) -> Self {
        self.context.set_level(level);
        self
    }

    /// Sets the total timeout over all attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.context.timeout = finite(timeout);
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
        if self.needs_token.load(Ordering::Relaxed) {
            return self.context.session_state().implicit_token_for(attempt.shard_route.as_ref());
        }
        let token = self.context.session_token(attempt);
        self.has_token.store(!token.is_empty(), Ordering::Relaxed);
        token
    }

    fn on_send(&self, node: &Address) {
        let _ = self.first_node.set(node.clone());
    }

    fn avoided_node(&self) -> Option<&Address> {
        self.avoided.as_ref()
    }

    fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        self.context.stays_in_zone(defaults)
    }

    /// A frame cannot name the level `local_quorum`.
    fn supports_frames(&self) -> bool {
        !self.context.is_local_quorum
    }

    fn to_frame(&self, attempt: &Attempt) -> Option<Body> {
        Some(Body::Get { key: self.key.clone(), level: self.context.level_sent(attempt.elapsed) })
    }

    fn decode_outcome(&self, outcome: Outcome, node: &str) -> Result<Self::Reply, Failure> {
        match outcome {
            Outcome::Found { delivered, entry, context } => {
                let delivered = delivered.into();
                self.check_token(&delivered, node)?;
                Ok((delivered, entry.map(|entry| convert::entry(&self.key, entry)), context))
            }
            Outcome::Written { .. } | Outcome::Failed(_) => Err(unexpected_response(node)),
        }
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let header = inner.header(&self.context.keyspace, attempt.epoch(), self.session_token(attempt));
        let level = Some(level_to_proto(self.context.level_sent(attempt.elapsed)));
        let request = proto::GetRequest { header: Some(header), key: self.key.clone(), level, at: None };
        let node = &*attempt.node.address;
        let is_local = self.context.is_local_quorum;
        let reply = attempt.node.kv().get(mark_local(with_timeout(request, attempt.budget), is_local)).await;
        let reply = reply.map_err(|status| Failure::from_status(&status, node))?.into_inner();
        let delivered = meta_from(reply.receipt, node)?;
        self.check_token(&delivered, node)?;
        Ok((delivered, reply.entry.map(entry_from), reply.context))
    }
}

impl IntoFuture for Get {
    type Output = Result<GetReply, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let started = self.start(&mut DirectSender::new(&self.context.inner))?;
            self.finish(started.response(&self).await)
        })
    }
}

/// A key that a caller with a grant on `prefix` may read.
pub(crate) fn probe_key(prefix: &Bytes) -> Bytes {
    if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix.clone() }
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
        /// A retry never accepts an older state than the first attempt would have.
        #[test]
        fn retried_bounded_read_keeps_original_bound(
            bound_ms in 0..10_000_u64, elapsed_micros in 0..60_000_000_u64, more_micros in 0..1_000_000_u64,
        ) {
            let bound = Duration::from_millis(bound_ms);
            let elapsed = Duration::from_micros(elapsed_micros);
            let first_sent = Duration::from_secs(100);
            let requested = |elapsed| match level_after(ReadLevel::Bounded(bound), elapsed) {
                ReadLevel::Bounded(bound) => bound,
                other => panic!("{other}"),
            };
            // The server proves a state as of this moment, on the caller's clock.
            let proven = first_sent + elapsed - requested(elapsed);
            prop_assert!(proven >= first_sent - bound);
            prop_assert!(
                proven < first_sent - bound + Duration::from_millis(1), "the bound is no stricter than needed"
            );
            prop_assert!(requested(elapsed + Duration::from_micros(more_micros)) >= requested(elapsed));
        }
    }
}
