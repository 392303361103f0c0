//! The streaming calls of queries: routing, and restarting one that breaks off.
//!
//! A query may run far longer than a request. The server sends keepalives, so a node is given up when it is silent,
//! not when it is slow.

use crate::{
    client::{Client, Inner},
    failure::{DEADLINE_EXCEEDED, Failure, QUOTA_EXCEEDED},
    kv::{get::ReadContext, reply::level_to_proto},
    retry::{Attempt, Call, RetryPolicy, RetryStep, next_step, run},
    routing::{
        selector::Route,
        shard_map::{Address, Target},
        zones::{LocalDefaults, mark_local},
    },
    transport::{breaker::BreakerFailure, channel::Channel},
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel,
    proto::{self, sql_client::SqlClient},
};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Request, Response, Status, Streaming};

/// Four keepalives.
pub(super) const SILENCE_MIN: Duration = Duration::from_secs(2);

/// How often a call that broke off is restarted after its time for finding a node is over.
const RESTARTS_MAX: u32 = 3;

const REPLY_BYTES_MAX: usize = 64 << 20;

/// A request of the `Sql` service.
pub(super) trait QueryRequest: Clone + Send + Sync {
    type Reply: Send;

    /// Whether it is one shard's part of a query, which has the level that its coordinator has chosen.
    const IS_SHARD_TASK: bool = false;

    /// Fills in what changes from attempt to attempt.
    fn prepare(&mut self, reading: &ReadContext, sending: &Attempt);

    /// Calls the method that takes this request.
    fn open(self, sender: &QuerySender<'_>) -> impl Future<Output = StreamResult<Self::Reply>> + Send;
}

/// Sends the requests of one attempt.
pub(super) struct QuerySender<'a> {
    sending: &'a Attempt,
    deadline: Option<Instant>,
    is_local_quorum: bool,
}

impl QuerySender<'_> {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = mark_local(Request::new(message), self.is_local_quorum);
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        request
    }

    pub(super) fn sql(&self) -> SqlClient<Channel> {
        SqlClient::new(self.sending.node.bulk_channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }
}

pub(super) type StreamResult<T> = Result<Response<Streaming<T>>, Status>;

/// The header and level of a query for a coordinator.
pub(super) fn header(
    reading: &ReadContext,
    sending: &Attempt,
) -> (Option<proto::RequestHeader>, Option<proto::ReadLevel>) {
    let maps = &reading.inner.pool.cache;
    // Without a token an AP keyspace answers at quorum, which also covers the writes of other clients.
    let uses_own = reading.level.is_none()
        && maps.mode(&reading.keyspace) == Some(Mode::Cp)
        && maps.default_level(&reading.keyspace) == Some(ReadLevel::Session)
        && reading.implicit_session.keyspace() == sending.shard_route.as_ref().map(|aim| aim.keyspace);
    let memory = match &reading.session {
        None if uses_own => Some(&reading.implicit_session),
        session => session.as_ref(),
    };
    let token = memory.map(|memory| memory.token_for(None)).unwrap_or_default();
    (Some(reading.inner.header(&reading.keyspace, 0, token)), Some(level_to_proto(reading.level_sent(sending.elapsed))))
}

pub(super) struct QueryCall<Q> {
    reading: ReadContext,
    request: Q,
    target: Target,
    preferred: Option<Address>,
    avoided: Option<Address>,
    /// For the whole query; `None` = as long as the server allows.
    deadline: Option<Instant>,
    /// The last refusal by a node. It explains a timeout better than the attempt that the deadline cuts short.
    refusal: Mutex<Option<String>>,
}

impl<Q: QueryRequest> Call for QueryCall<Q> {
    type Reply = (Option<Q::Reply>, Streaming<Q::Reply>);

    fn keyspace(&self) -> &Arc<str> {
        &self.reading.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Any
    }

    fn stays_in_zone(&self, defaults: LocalDefaults) -> bool {
        if Q::IS_SHARD_TASK { self.reading.is_local_quorum } else { self.reading.stays_in_zone(defaults) }
    }

    fn uses_bulk_channel(&self) -> bool {
        true
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        0
    }

    fn preferred_node(&self) -> Option<&Address> {
        self.preferred.as_ref()
    }

    fn avoided_node(&self) -> Option<&Address> {
        self.avoided.as_ref()
    }

    async fn send(&self, _inner: &Inner, sending: &Attempt) -> Result<Self::Reply, Failure> {
        let mut request = self.request.clone();
        request.prepare(&self.reading, sending);
        let sender = QuerySender { sending, deadline: self.deadline, is_local_quorum: self.reading.is_local_quorum };
        let to_failure = |status| {
            let failure = Failure::from_status(&status, &sending.node.address);
            self.record(&failure);
            failure
        };
        let mut messages = request.open(&sender).await.map_err(to_failure)?.into_inner();
        let first = messages.message().await.map_err(to_failure)?;
        Ok((first, messages))
    }
}

/// The messages of one attempt.
#[derive(Debug)]
pub(super) struct Replies<T> {
    pub(super) node: Address,
    first: Option<T>,
    rest: Streaming<T>,
}

impl<T> Replies<T> {
    pub(super) async fn next(&mut self, silence_max: Duration) -> Result<Option<T>, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        match timeout(silence_max, self.rest.message()).await {
            Ok(message) => message.map_err(|status| Failure::from_status(&status, &self.node)),
            Err(_elapsed) => Err(Failure::no_answer(&self.node, silence_max)),
        }
    }
}

impl<Q: QueryRequest> QueryCall<Q> {
    /// A call to any node that holds a part of the keyspace.
    pub(super) fn to_coordinator(reading: ReadContext, request: Q, deadline: Option<Instant>) -> Self {
        let placement: [u8; 2] = reading.inner.rng.lock().random();
        let target = Target::Placement(Bytes::copy_from_slice(&placement));
        QueryCall { reading, request, target, preferred: None, avoided: None, deadline, refusal: Mutex::default() }
    }

    fn record(&self, failure: &Failure) {
        if !failure.is_timeout() && failure.breaker_failure().is_none() {
            *self.refusal.lock() = Some(failure.message.clone());
        }
    }

    /// Tries nodes until one has sent its first message.
    pub(super) async fn open(&self) -> Result<Replies<Q::Reply>, Failure> {
        let answered = run(&self.reading.inner, self, self.reading.timeout).await.map_err(|lost| lost.failure)?;
        let (first, rest) = answered.reply;
        Ok(Replies { node: answered.node, first, rest })
    }

    /// All messages of one complete attempt, and the node that sent them.
    pub(super) async fn collect(mut self) -> Result<(Vec<Q::Reply>, Address), Failure> {
        let started = Instant::now();
        let Some(deadline) = self.deadline else { return self.collect_with_restarts(started).await };
        // A little later than the other timers, whose errors are more specific.
        let outcome = timeout_at(deadline + Duration::from_millis(100), self.collect_with_restarts(started)).await;
        let message = format!("the query did not finish within {:?}: raise its timeout", self.reading.timeout);
        let mut failure = match outcome {
            Ok(Ok(messages)) => return Ok(messages),
            // A node that is still computing looks silent.
            Ok(Err(failure))
                if failure.breaker_failure() == Some(BreakerFailure::TimedOut) && Instant::now() >= deadline =>
            {
                Failure { message: format!("{message} ({})", failure.message), ..failure }
            }
            Ok(Err(failure)) => failure,
            Err(_elapsed) => Failure::not_sent(DEADLINE_EXCEEDED, message, None),
        };
        if let Some(refusal) = self.refusal.into_inner()
            && failure.is_timeout()
            && !failure.message.contains(&refusal)
        {
            failure.message = format!("{}; an earlier attempt failed: {refusal}", failure.message);
        }
        Err(failure)
    }

    async fn collect_with_restarts(&mut self, started: Instant) -> Result<(Vec<Q::Reply>, Address), Failure> {
        let inner = self.reading.inner.clone();
        let mut restarts = 0;
        loop {
            let mut replies = self.open().await?;
            let mut messages = Vec::new();
            let request = Instant::now();
            let failure = loop {
                match replies.next(inner.options.attempt_timeout.max(SILENCE_MIN)).await {
                    Ok(Some(message)) => messages.push(message),
                    Ok(None) => return Ok((messages, replies.node)),
                    Err(failure) => break failure,
                }
            };
            inner.pool.record_failure(&replies.node, &failure, request);
            self.record(&failure);
            restarts += 1;
            let has_time = |pause| started.elapsed() + pause < self.reading.timeout;
            match next_step(&failure, RetryPolicy::Always) {
                RetryStep::Pause(pause) if has_time(pause) => sleep(pause).await,
                RetryStep::Next | RetryStep::Leader(_) if restarts <= RESTARTS_MAX => {}
                RetryStep::GiveUp | RetryStep::Pause(_) | RetryStep::Next | RetryStep::Leader(_) => {
                    return Err(failure);
                }
            }
            let node = Some(replies.node);
            (self.preferred, self.avoided) = if failure.is(QUOTA_EXCEEDED) { (node, None) } else { (None, node) };
        }
    }
}

impl QueryRequest for proto::ShardTaskRequest {
    type Reply = proto::ShardTaskReply;

    const IS_SHARD_TASK: bool = true;

    fn prepare(&mut self, _reading: &ReadContext, sending: &Attempt) {
        let scan = self.query.as_mut().and_then(|query| query.rows.as_mut()?.scan.as_mut());
        if let Some(header) = scan.and_then(|scan| scan.header.as_mut()) {
            header.epoch = sending.epoch();
        }
    }

    async fn open(self, sender: &QuerySender<'_>) -> StreamResult<Self::Reply> {
        sender.sql().run_shard_task(sender.request(self)).await
    }
}

impl Client {
    /// For `kvd` only: runs one shard's part of a query on a replica of the shard that starts at `placement`, trying
    /// `preferred` first and looking for a replica for at most `timeout`.
    #[doc(hidden)]
    pub async fn run_shard_task(
        &self,
        keyspace: &str,
        placement: Bytes,
        request: proto::ShardTaskRequest,
        preferred: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<proto::ShardTaskReply>, Failure> {
        let reading = self.keyspace(keyspace).with_timeout(timeout).read_context();
        let target = Target::Placement(placement);
        let preferred = preferred.map(Address::from);
        let mut call =
            QueryCall { reading, request, target, preferred, avoided: None, deadline: None, refusal: Mutex::default() };
        let outcome = match Box::pin(call.collect_with_restarts(Instant::now())).await {
            // The cached routing table was of a dropped keyspace of the same name.
            Err(failure) if failure.is_foreign_shard() => {
                self.inner.pool.cache.evict(keyspace);
                Box::pin(call.collect_with_restarts(Instant::now())).await
            }
            outcome => outcome,
        };
        outcome.map(|(messages, _)| messages)
    }
}

/// For `kvd` only: decodes the receipt in a reply of [`Client::run_shard_task`].
#[must_use]
pub fn read_receipt(receipt: Option<proto::Receipt>) -> Option<kvorum_api::Receipt> {
    crate::kv::reply::meta_from(receipt, "").ok().map(|delivered| delivered.receipt)
}
