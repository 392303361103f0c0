//! The watch stream to one node, shared by all subscriptions of a client.
//!
//! The queues here have no limit of their own: a node sends a subscription no more than its window, so one watch that
//! is not read never blocks the others.

use crate::{
    failure::Failure,
    transport::{channel::Channel, lazy_channel::is_foreign},
};
use futures::{
    StreamExt as _,
    channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded},
};
use kvorum_api::proto::{self, follow_request::Kind, shard_watch_client::ShardWatchClient};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    runtime::{Handle, Id},
    sync::Notify,
    time::Instant,
};
use tonic::Streaming;

/// Bytes of one update: a batch of the largest size with its previous values.
const UPDATE_BYTES_MAX: usize = 256 << 20;

#[derive(Debug)]
pub(crate) struct WatchConnection {
    address: Arc<str>,
    requests: UnboundedSender<proto::FollowRequest>,
    routes: Mutex<Routes>,
    closing: Notify,
    /// The runtime that delivers the updates.
    runtime: Id,
}

#[derive(Debug, Default)]
struct Routes {
    next_id: u64,
    subscriptions: BTreeMap<u64, UnboundedSender<proto::ShardUpdate>>,
    /// Why the stream has ended.
    failure: Option<Failure>,
    ended_at: Option<Instant>,
    /// The time of the first subscribe since the last update.
    unanswered_since: Option<Instant>,
}

/// One subscription; dropping it cancels it.
#[derive(Debug)]
pub(super) struct Subscription {
    connection: Arc<WatchConnection>,
    id: u64,
    updates: UnboundedReceiver<proto::ShardUpdate>,
    window_bytes: u64,
    /// Consumed, and not yet reported to the node.
    consumed_bytes: u64,
}

impl WatchConnection {
    /// Opens the stream. The returned future delivers its updates, and must be run.
    pub(crate) async fn open(
        channel: Channel,
        address: Arc<str>,
    ) -> Result<(Arc<Self>, impl Future<Output = ()> + Send + 'static), Failure> {
        let (requests, outgoing) = unbounded();
        let mut client = ShardWatchClient::new(channel).max_decoding_message_size(UPDATE_BYTES_MAX);
        let updates = client.follow(outgoing).await.map_err(|status| Failure::from_status(&status, &address))?;
        let runtime = Handle::current().id();
        let connection =
            Arc::new(WatchConnection { address, requests, routes: Mutex::default(), closing: Notify::new(), runtime });
        let deliver = connection.clone().deliver(updates.into_inner());
        let guard = EndOnDrop(connection.clone());
        Ok((connection, async move {
            let _guard = guard;
            // Without a handle the channel would count as idle, and send no pings.
            let _channel = client;
            deliver.await;
        }))
    }

    pub(crate) fn is_open(&self) -> bool {
        self.routes.lock().failure.is_none()
    }

    pub(crate) fn close(&self) {
        self.closing.notify_one();
    }

    /// Ends the stream if it belongs to another runtime, and has delivered nothing for `time_limit` after a subscribe.
    /// A runtime that is not driven sends no pings either, so nothing else would end it.
    pub(crate) fn end_if_stuck(&self, time_limit: Duration) {
        let is_silent = self.routes.lock().unanswered_since.is_some_and(|since| since.elapsed() >= time_limit);
        if is_silent && is_foreign(self.runtime) {
            self.end(Failure::broken(&self.address, "its runtime delivers nothing"));
            self.close();
        }
    }

    pub(super) fn subscribe(self: Arc<Self>, request: proto::ShardSubscribe) -> Subscription {
        let (sender, updates) = unbounded();
        let mut routes = self.routes.lock();
        routes.unanswered_since.get_or_insert_with(Instant::now);
        routes.next_id += 1;
        let id = routes.next_id;
        let window_bytes = request.window_bytes.into();
        if routes.failure.is_none() {
            routes.subscriptions.insert(id, sender);
        }
        drop(routes);
        let subscription = Subscription { connection: self, id, updates, window_bytes, consumed_bytes: 0 };
        subscription.send(Kind::Subscribe(request));
        subscription
    }

    async fn deliver(self: Arc<Self>, mut updates: Streaming<proto::ShardUpdate>) {
        let forward = async {
            loop {
                match updates.message().await {
                    Ok(Some(update)) => {
                        let mut routes = self.routes.lock();
                        routes.unanswered_since = None;
                        if let Some(subscription) = routes.subscriptions.get(&update.id) {
                            let _ = subscription.unbounded_send(update);
                        }
                    }
                    Ok(None) => break Failure::broken(&self.address, "the node ended it"),
                    Err(status) => break Failure::from_status(&status, &self.address),
                }
            }
        };
        let failure = tokio::select! {
            biased;
            () = self.closing.notified() => Failure::broken(&self.address, "it was closed"),
            failure = forward => failure,
        };
        self.end(failure);
    }

    fn end(&self, failure: Failure) {
        self.requests.close_channel();
        let mut routes = self.routes.lock();
        routes.failure.get_or_insert(failure);
        routes.ended_at.get_or_insert_with(Instant::now);
        routes.subscriptions.clear();
    }
}

/// Ends the subscriptions when the task that delivers their updates is dropped, as it is with its runtime.
struct EndOnDrop(Arc<WatchConnection>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end(Failure::broken(&self.0.address, "its runtime shut down"));
    }
}

impl Subscription {
    pub(super) fn address(&self) -> &Arc<str> {
        &self.connection.address
    }

    /// When its stream ended, if it has. All subscriptions of a stream give the same time.
    pub(super) fn stream_ended_at(&self) -> Option<Instant> {
        self.connection.routes.lock().ended_at
    }

    /// The next update. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<proto::ShardUpdate, Failure> {
        let Some(mut update) = self.updates.next().await else {
            let failure = self.connection.routes.lock().failure.clone();
            return Err(failure.unwrap_or_else(|| Failure::broken(self.address(), "it was closed")));
        };
        if let Some(proto::ShardFailure { code, reason, message, metadata }) = update.failure.take() {
            let failure = kvorum_api::frame::Failure {
                code: code as u8,
                reason,
                message,
                metadata: metadata.into_iter().collect(),
            };
            return Err(Failure::from_frame(&failure, self.address()));
        }
        self.consumed_bytes += u64::from(update.bytes);
        if 2 * self.consumed_bytes >= self.window_bytes {
            let consumed_bytes = std::mem::take(&mut self.consumed_bytes);
            self.send(Kind::CreditBytes(consumed_bytes));
        }
        Ok(update)
    }

    pub(super) fn mark(&self, mark: u64) {
        self.send(Kind::Mark(mark));
    }

    /// A stream that has ended reports that through [`Subscription::next`].
    fn send(&self, kind: Kind) {
        let _ = self.connection.requests.unbounded_send(proto::FollowRequest { id: self.id, kind: Some(kind) });
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.connection.routes.lock().subscriptions.remove(&self.id);
        self.send(Kind::Cancel(true));
    }
}
