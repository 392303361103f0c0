//! The streaming calls of queries: routing, and restarting one that breaks off.
//!
//! A query may run far longer than a request. The server sends keepalives, so a node is given up when it is silent,
//! not when it is slow.

use crate::{
    admin::keyspace_options::needs_upgrade,
    client::{Client, Inner},
    failure::{DEADLINE_EXCEEDED, Failure, QUOTA_EXCEEDED},
    kv::{get::ReadContext, reply::level_to_proto},
    retry::{Attempt, Call, RetryPolicy, RetryStep, next_step, run},
    routing::{
        selector::Route,
        shard_map::{Address, Target},
        zones::{LocalDefaults, mark_local},
    },
    snapshot::{
        failure_from,
        messages::{Messages, ReplyAt},
    },
    transport::{breaker::BreakerFailure, channel::Channel},
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel, live,
    proto::{self, query_client::QueryClient, snapshot_queries_client::SnapshotQueriesClient, sql_client::SqlClient},
};
use parking_lot::Mutex;
use rand::Rng as _;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Request, Response, Status, Streaming};

/// Four keepalives.
pub(super) const SILENCE_MIN: Duration = Duration::from_secs(2);

/// How often a call that broke off is restarted after its time for finding a node is over.
const RESTARTS_MAX: u32 = 3;

const REPLY_BYTES_MAX: usize = 64 << 20;

/// A request of the `Sql` service. Without a moment and parameters, the `Query` service takes it too.
pub(super) trait QueryRequest: Clone + Send + Sync {
    type Reply: ReplyAt;

    /// Whether it is one shard's part of a query, which has the level that its coordinator has chosen.
    const IS_SHARD_TASK: bool = false;

    /// Fills in what changes from attempt to attempt.
    fn prepare(&mut self, reading: &ReadContext, sending: &Attempt);

    fn open(self, sender: &QuerySender<'_>) -> impl Future<Output = Result<Messages<Self::Reply>, Failure>> + Send;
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

    pub(super) fn queries(&self) -> QueryClient<Channel> {
        QueryClient::new(self.sending.node.bulk_channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    fn queries_at(&self) -> SnapshotQueriesClient<Channel> {
        SnapshotQueriesClient::new(self.sending.node.bulk_channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    pub(super) fn sql(&self) -> SqlClient<Channel> {
        SqlClient::new(self.sending.node.bulk_channel()).max_decoding_message_size(REPLY_BYTES_MAX)
    }

    /// Decodes the response to a call of [`QuerySender::queries`].
    pub(super) fn messages<R: ReplyAt>(&self, response: StreamResult<R::Plain>) -> Result<Messages<R>, Failure> {
        match response {
            Ok(response) => Ok(Messages::Plain(response.into_inner())),
            Err(status) => Err(needs_upgrade(Failure::from_status(&status, &self.sending.node.address))),
        }
    }

    /// Decodes the response to a call of [`QuerySender::sql`] or [`QuerySender::queries_at`].
    pub(super) fn messages_at<R: ReplyAt>(&self, response: StreamResult<R>) -> Result<Messages<R>, Failure> {
        match response {
            Ok(response) => Ok(Messages::At(response.into_inner())),
            Err(status) => Err(failure_from(&status, &self.sending.node.address)),
        }
    }
}

type StreamResult<T> = Result<Response<Streaming<T>>, Status>;

/// Fails if a query has parameters, because the node that answered `unknown_method` takes none.
pub(super) fn refuse_parameters(parameters: &[proto::QueryParameter], unknown_method: Failure) -> Result<(), Failure> {
    if parameters.is_empty() { Ok(()) } else { Err(needs_upgrade(unknown_method)) }
}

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
    type Reply = (Option<Q::Reply>, Messages<Q::Reply>);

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
        let mut messages = request.open(&sender).await.inspect_err(|failure| self.record(failure))?;
        let first = messages.next().await.map_err(|status| Failure::from_status(&status, &sending.node.address));
        Ok((first.inspect_err(|failure| self.record(failure))?, messages))
    }
}

/// The messages of one attempt.
#[derive(Debug)]
pub(super) struct Replies<T: ReplyAt> {
    pub(super) node: Address,
    first: Option<T>,
    rest: Messages<T>,
}

impl<T: ReplyAt> Replies<T> {
    pub(super) async fn next(&mut self, silence_max: Duration) -> Result<Option<T>, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        match timeout(silence_max, self.rest.next()).await {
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

fn set_epoch(header: Option<&mut proto::RequestHeader>, sending: &Attempt) {
    if let Some(header) = header {
        header.epoch = sending.epoch();
    }
}

impl QueryRequest for live::ShardTaskRequest {
    type Reply = proto::ShardTaskReply;

    const IS_SHARD_TASK: bool = true;

    fn prepare(&mut self, _reading: &ReadContext, sending: &Attempt) {
        set_epoch(self.query.as_mut().and_then(|query| query.rows.as_mut()?.scan.as_mut()?.header.as_mut()), sending);
    }

    async fn open(self, sender: &QuerySender<'_>) -> Result<Messages<Self::Reply>, Failure> {
        let channel = sender.sending.node.bulk_channel();
        let mut sql = live::sql_client::SqlClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
        sender.messages_at(sql.run_shard_task(sender.request(self)).await)
    }
}

impl QueryRequest for proto::ShardQueryAtRequest {
    type Reply = proto::ShardQueryAtReply;

    const IS_SHARD_TASK: bool = true;

    fn prepare(&mut self, _reading: &ReadContext, sending: &Attempt) {
        set_epoch(self.query.as_mut().and_then(|query| query.rows.as_mut()?.scan.as_mut()?.header.as_mut()), sending);
    }

    async fn open(self, sender: &QuerySender<'_>) -> Result<Messages<Self::Reply>, Failure> {
        match sender.messages_at(sender.queries_at().run_shard_at(sender.request(self.clone())).await) {
            Err(failure) if failure.is_unknown_method() && self.snapshot.is_empty() => {}
            messages => return messages,
        }
        sender.messages(sender.queries().run_shard(sender.request(self.query.unwrap_or_default())).await)
    }
}

impl Client {
    /// For `kvd` only: runs one shard's part of a query on a replica of the shard that starts at `placement`, trying
    /// `preferred` first and looking for a replica for at most `timeout`. A request without bindings also reaches a
    /// node of an older build, which reads only the present, and reports no commit age.
    #[doc(hidden)]
    pub async fn run_shard_task(
        &self,
        keyspace: &str,
        placement: Bytes,
        request: proto::ShardTaskRequest,
        preferred: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<proto::ShardTaskReply>, Failure> {
        self.run_live_shard_task(keyspace, placement, live::convert(&request), preferred, timeout).await
    }

    /// As [`Client::run_shard_task`], with the fields that the released request lacks.
    #[doc(hidden)]
    pub async fn run_live_shard_task(
        &self,
        keyspace: &str,
        placement: Bytes,
        request: live::ShardTaskRequest,
        preferred: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<proto::ShardTaskReply>, Failure> {
        if request.bindings.is_some() {
            return Box::pin(self.call_shard(keyspace, placement, request, preferred, timeout)).await;
        }
        let query = request.query.as_ref().map(live::convert);
        let request = proto::ShardQueryAtRequest { query, snapshot: request.snapshot };
        let replies = Box::pin(self.call_shard(keyspace, placement, request, preferred, timeout)).await?;
        Ok(replies.into_iter().map(proto::ShardTaskReply::wrap).collect())
    }

    async fn call_shard<Q: QueryRequest>(
        &self,
        keyspace: &str,
        placement: Bytes,
        request: Q,
        preferred: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<Q::Reply>, Failure> {
        let reading = self.keyspace(keyspace).with_timeout(timeout).read_context();
        let target = Target::Placement(placement);
        let preferred = preferred.map(Address::from);
        let mut call =
            QueryCall { reading, request, target, preferred, avoided: None, deadline: None, refusal: Mutex::default() };
        let outcome = match call.collect_with_restarts(Instant::now()).await {
            // The cached routing table was of a dropped keyspace of the same name.
            Err(failure) if failure.is_foreign_shard() => {
                self.inner.pool.cache.evict(keyspace);
                call.collect_with_restarts(Instant::now()).await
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
