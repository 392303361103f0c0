//! Durable consumers: fetches and acknowledges the changes of a CP keyspace, at a position that the cluster keeps.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
//! use kvorum_client::consumer::ConsumerSpec;
//!
//! client.admin().create_consumer(ConsumerSpec::new("mailer", "orders")).await?;
//! let mailer = client.consumer("mailer");
//! loop {
//!     let batch = mailer.next_batch().await?;
//!     for event in &batch.events {
//!         println!("{} {} {:?}", event.id(), event.kind, event.key);
//!     }
//!     mailer.ack(&batch.token).await?;
//! }
//! # }
//! ```
//!
//! Every change arrives at least once, and those of one key in order. Any number of workers may share a consumer: each
//! shard leases one batch at a time.

use crate::{
    Admin, Client, ClientError, FailureKind,
    admin::Poll,
    kv::write::with_timeout,
    options::finite,
    retry::RetryPolicy,
    routing::refresh::refresh_briefly,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::{
    Retry,
    proto::{self, consumers_client::ConsumersClient},
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

pub use kvorum_api::consumer::{
    BacklogPolicy, Batch, BatchToken, CollectionSummary, ConsumerId, ConsumerSpec, ConsumerState, ConsumerStatus,
    Event, EventKind, FetchOptions, Image, ShardStatus, SinkKind, Start,
};

/// The result of [`Admin::replay_consumer`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplaySummary {
    /// Dead letters that the receiver took, and that are deleted.
    pub delivered: u64,
    /// Dead letters that it rejected again, and that are kept.
    pub rejected: u64,
    /// Why dead letters are left, if any are: the failure that ended the replay, or else the last rejection.
    pub problem: Option<String>,
}

/// The longest wait at one node. One that hangs, or is cut off from the shards, looks like one without events.
const POLL_TIME_MAX: Duration = Duration::from_secs(5);

/// A worker's handle to a consumer, from [`Client::consumer`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Consumer {
    admin: Admin,
    name: Arc<str>,
    options: FetchOptions,
    route: Arc<Mutex<Route>>,
}

/// What a handle and its clones have learned from their fetches.
#[derive(Clone, Debug, Default)]
struct Route {
    /// Selects the node that is asked first. It stays while that node has events.
    turn: usize,
    keyspace: Option<Arc<str>>,
}

impl Consumer {
    /// The consumer's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sets the most events in a batch. The default is 1,000.
    #[must_use]
    pub fn with_batch_size(mut self, events_max: usize) -> Self {
        self.options.events_max = events_max;
        self
    }

    /// Sets how long a worker has to acknowledge a batch before it is handed out again. The default is 30 seconds.
    #[must_use]
    pub fn with_lease(mut self, lease: Duration) -> Self {
        self.options.lease = lease;
        self
    }

    /// Sets the total timeout of each call. A fetch has its wait on top of that.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.admin = self.admin.with_timeout(timeout);
        self
    }

    /// Waits for the next batch, however long the consumer is idle or paused, or the cluster unavailable.
    ///
    /// # Errors
    /// As [`Consumer::fetch`], except for those that [`is_transient`] accepts, which are logged and retried.
    pub async fn next_batch(&self) -> Result<Batch, ClientError> {
        loop {
            match self.fetch(POLL_TIME_MAX).await {
                Ok(Some(batch)) => return Ok(batch),
                Ok(None) => {}
                Err(error) if is_transient(&error) => {
                    tracing::warn!(consumer = &*self.name, %error, "cannot fetch, still trying");
                    sleep(self.admin.inner().options.backoff_max).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Leases the next batch of any shard. `None` if there is none within `wait`, as when the consumer is paused or
    /// other workers hold the batches.
    ///
    /// Cancelling it loses nothing, but a batch that was on its way is handed out again only when its lease ends.
    ///
    /// # Errors
    /// [`crate::Failure::is_consumer_lost`] until the consumer is reset; [`FailureKind::Request`] also if it does not
    /// exist or has a sink, or if its keyspace was dropped; [`FailureKind::Denied`] without the grant to read.
    pub async fn fetch(&self, wait: Duration) -> Result<Option<Batch>, ClientError> {
        self.options.validate()?;
        let deadline = Instant::now() + finite(wait);
        loop {
            let Route { turn, keyspace } = self.route.lock().clone();
            let poll = Poll { turn, until: deadline.min(Instant::now() + POLL_TIME_MAX) };
            // A worker may outlive every node that its client knew at the start.
            let refresh = async {
                if let Some(keyspace) = &keyspace {
                    refresh_briefly(self.admin.inner(), keyspace).await;
                }
            };
            let (batch, ()) = tokio::join!(Box::pin(self.poll(poll)), refresh);
            if let Some(batch) = batch? {
                self.route.lock().keyspace = batch.events.first().map(|event| event.keyspace.clone());
                return Ok(Some(batch));
            }
            self.route.lock().turn = turn.wrapping_add(1);
            if Instant::now() >= deadline {
                return Ok(None);
            }
        }
    }

    async fn poll(&self, poll: Poll) -> Result<Option<Batch>, ClientError> {
        let send = async |channel, budget| {
            let mut options = self.options;
            // Rounded up, since the request has whole milliseconds.
            options.wait = poll.time_left() + Duration::from_nanos(999_999);
            stub(channel).fetch(with_timeout(options.to_request(&self.name), budget)).await
        };
        match self.admin.polling(poll).call(RetryPolicy::Always, send).await {
            Ok(reply) => Ok(reply.batch.map(Batch::try_from).transpose()?),
            Err(failure) => Err(failure.without_effect().into()),
        }
    }

    /// Acknowledges a batch, so that its shard hands out the next. Safe to repeat.
    ///
    /// Returns `false` if the token is stale, as it may be after its lease, a failover or a reset. The events may then
    /// come again. So may those of the last acknowledgements before a failover, which are logged lazily.
    ///
    /// # Errors
    /// As [`Consumer::fetch`]. Nothing is lost, so a worker may go on after one that [`is_transient`].
    pub async fn ack(&self, token: &BatchToken) -> Result<bool, ClientError> {
        let request = proto::AckBatchRequest { name: self.name.to_string(), token: token.to_string() };
        let send = async |channel, budget| stub(channel).ack(with_timeout(request.clone(), budget)).await;
        let reply = self.at_last_node().call(RetryPolicy::WithSameId, send).await?;
        Ok(reply.accepted)
    }

    /// Gives a batch back, so that its events are handed out again at once. Returns `false` if the token is stale.
    ///
    /// # Errors
    /// As [`Consumer::ack`].
    pub async fn nack(&self, token: &BatchToken) -> Result<bool, ClientError> {
        self.give_back(token, None).await
    }

    /// Acknowledges the events of a batch that come before `event`, and gives the others back.
    ///
    /// # Errors
    /// As [`Consumer::ack`].
    pub async fn nack_from(&self, token: &BatchToken, event: &Event) -> Result<bool, ClientError> {
        self.give_back(token, Some(proto::EventPlace { seq: event.seq, key: event.key.clone() })).await
    }

    async fn give_back(&self, token: &BatchToken, from: Option<proto::EventPlace>) -> Result<bool, ClientError> {
        let request = proto::NackBatchRequest { name: self.name.to_string(), token: token.to_string(), from };
        let send = async |channel, budget| stub(channel).nack(with_timeout(request.clone(), budget)).await;
        let reply = self.at_last_node().call(RetryPolicy::WithSameId, send).await?;
        Ok(reply.accepted)
    }

    /// Makes a batch's lease end one [lease](Consumer::with_lease) from now. Safe to repeat.
    ///
    /// Returns `false` if the token is stale: stop working on the batch then, because another worker may have it.
    ///
    /// # Errors
    /// As [`Consumer::ack`].
    pub async fn extend(&self, token: &BatchToken) -> Result<bool, ClientError> {
        self.options.validate()?;
        let lease_ms = Some(self.options.lease.as_millis() as u64);
        let request = proto::ExtendBatchRequest { name: self.name.to_string(), token: token.to_string(), lease_ms };
        let send = async |channel, budget| stub(channel).extend(with_timeout(request.clone(), budget)).await;
        let reply = self.at_last_node().call(RetryPolicy::WithSameId, send).await?;
        Ok(reply.accepted)
    }

    fn at_last_node(&self) -> Admin {
        self.admin.polling(Poll { turn: self.route.lock().turn, until: Instant::now() })
    }
}

/// Whether a worker should go on after this error of a fetch or an acknowledgement: the cluster is unavailable or busy.
#[must_use]
pub fn is_transient(error: &ClientError) -> bool {
    let Some(failure) = error.failure() else { return false };
    failure.retry != Retry::Never && matches!(failure.kind, FailureKind::Unavailable | FailureKind::Throttled)
}

impl Client {
    /// Returns a worker's handle to a consumer that [`Admin::create_consumer`] has made. It sends nothing yet.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Consumer {
        Consumer { admin: self.admin(), name: name.into(), options: FetchOptions::default(), route: Arc::default() }
    }
}

pub(crate) fn stub(channel: Channel) -> ConsumersClient<Channel> {
    ConsumersClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}
