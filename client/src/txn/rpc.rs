//! Routing and retries of the calls that any node can coordinate: transactions, reservations and leases.

use crate::{
    admin::ChannelRequest,
    client::Inner,
    failure::Failure,
    retry::{Attempt, Call, RetryPolicy, run},
    routing::{selector::Route, shard_map::Target},
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::{
    IN_DOUBT_HEADER, ReadLevel, Retry,
    proto::{leases_client::LeasesClient, txn_client::TxnClient},
};
use std::{
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tonic::metadata::{MetadataMap, MetadataValue};

pub(super) fn txn(channel: Channel) -> TxnClient<Channel> {
    TxnClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

pub(super) fn leases(channel: Channel) -> LeasesClient<Channel> {
    LeasesClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Asks the coordinator to run a repeat before new transactions. A refusal would leave its outcome unknown.
pub(crate) fn mark_in_doubt(metadata: &mut MetadataMap) {
    metadata.insert(IN_DOUBT_HEADER, MetadataValue::from_static("1"));
}

/// How often the time of a call's attempts has doubled, because earlier ones ran out of it.
#[derive(Debug, Default)]
pub(crate) struct Stalls(AtomicU32);

impl Stalls {
    /// An attempt that ends gives up its locks and its place in their queues. So the next gets more time, or a
    /// transaction over many busy shards would starve.
    pub(crate) fn attempt_scale(&self) -> u32 {
        2_u32.saturating_pow(self.0.load(Ordering::Relaxed))
    }

    /// Counts an attempt without an answer. A busy coordinator reports that it ran out of time only after the client
    /// has stopped waiting.
    pub(crate) fn record_timeout(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Decodes an attempt's error. A coordinator that ran out of time may be cut off from the others, and never
    /// redirects: the next node is tried, and its handshake refreshes the leaders.
    pub(crate) fn failure(&self, inner: &Inner, status: &tonic::Status, node: &str) -> Failure {
        let failure = Failure::from_status(status, node);
        if !failure.is("TXN_UNAVAILABLE") {
            return failure;
        }
        self.0.fetch_add(2, Ordering::Relaxed);
        inner.pool.reset_handshakes();
        if matches!(failure.retry, Retry::Later(_)) { Failure { retry: Retry::Elsewhere, ..failure } } else { failure }
    }
}

/// The shard whose leader is tried first. Any node can serve the call; that one saves a hop.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) keyspace: Arc<str>,
    pub(super) target: Target,
}

impl Destination {
    /// The shard with the highest id, which decides a transaction. A keyspace without a cached map comes before it, so
    /// that the call fetches the map.
    pub(super) fn primary<'a>(inner: &Inner, keys: impl Iterator<Item = (&'a str, Target)>) -> Self {
        let rank = |(keyspace, target): &(&str, Target)| {
            inner.pool.cache.route(keyspace, target).map_or(u64::MAX, |route| route.shard.0)
        };
        let (keyspace, target) = keys.max_by_key(rank).unwrap_or(("", Target::Placement(bytes::Bytes::new())));
        Destination { keyspace: keyspace.into(), target }
    }

    /// Sends a request that is harmless to repeat. With [`RetryPolicy::Always`] a failure has no effect.
    pub(super) async fn call<T: Send, F: ChannelRequest<T, Reply: Send> + Sync>(
        &self,
        inner: &Inner,
        policy: RetryPolicy,
        timeout: Duration,
        send: F,
    ) -> Result<T, Failure> {
        let call = Rpc { destination: self, policy, send, stalls: Stalls::default(), reply: PhantomData };
        let response = Box::pin(run(inner, &call, timeout)).await;
        response.map(|response| response.reply).map_err(|error| error.failure)
    }
}

struct Rpc<'a, T, F> {
    destination: &'a Destination,
    policy: RetryPolicy,
    send: F,
    stalls: Stalls,
    reply: PhantomData<fn() -> T>,
}

impl<T: Send, F: ChannelRequest<T, Reply: Send> + Sync> Call for Rpc<'_, T, F> {
    type Reply = T;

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
        0
    }

    fn attempt_scale(&self) -> u32 {
        self.stalls.attempt_scale()
    }

    fn on_timeout(&self) {
        self.stalls.record_timeout();
    }

    /// A lease, lock or reservation must not end or stay held because other calls have spent the budget. Only a new
    /// one meets the coordinator's limit.
    fn is_budgeted(&self, refusal: &Failure) -> bool {
        refusal.limit.as_deref() == Some(kvorum_admission::LIMIT)
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<T, Failure> {
        let reply = (self.send)(attempt.node.channel(), attempt.budget).await;
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| self.stalls.failure(inner, &status, &attempt.node.address))
    }
}
