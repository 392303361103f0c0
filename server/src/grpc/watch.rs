//! The `kv.v1.Watch` and `kv.v1.ShardWatch` services.
//!
//! `Watch` is the client library's watch, run inside the node for clients that do not route by themselves.

use super::{access_layer::caller, error};
use crate::{access::{Caller, Denial, Need, Resource}, frontend::{Frontend, convert::to_proto}, services::watch::Watches};
use futures::{
    StreamExt as _, future,
    stream::{self, BoxStream},
};
use kvorum_api::{
    Refused,
    frame::Failure,
    proto::{self, watch_event::Kind},
};
use kvorum_client::{
    ClientError, Entry, FailureKind,
    watch::{Change, ChangeKind, Event, Image, Start, WatchError, WatchStream},
};
use prost::Message as _;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

/// Bytes of events after which a reply is sent even though more are ready.
const REPLY_BYTES: usize = 256 << 10;

/// Serves both services.
#[derive(Clone)]
pub struct WatchService {
    /// The node's request frontend.
    pub frontend: Arc<Frontend>,
    /// Its subscriptions.
    pub watches: Arc<Watches>,
}

#[tonic::async_trait]
impl proto::shard_watch_server::ShardWatch for WatchService {
    type FollowStream = ReceiverStream<Result<proto::ShardUpdate, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<proto::FollowRequest>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let caller = caller(&self.frontend.access, request.extensions());
        Ok(Response::new(self.watches.serve(caller, request.into_inner()).into()))
    }
}

#[tonic::async_trait]
impl proto::watch_server::Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<proto::WatchReply, Status>>;

    async fn watch(&self, request: Request<proto::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.authorize(&caller(&self.frontend.access, request.extensions()), request.get_ref())?;
        let (first, watch) = match self.open(request.into_inner()).await {
            Ok(watch) => {
                (Ok(proto::WatchReply { cursor: watch.cursor().to_string(), ..Default::default() }), Some(watch))
            }
            Err(error) => (Ok(last_reply(error)?), None),
        };
        let draining = self.frontend.draining.subscribe();
        let replies = stream::unfold((watch, draining), |(watch, mut draining)| async move {
            let mut watch = watch?;
            let reply = tokio::select! {
                biased;
                () = async { drop(draining.wait_for(|is_draining| *is_draining).await) } => {
                    return Some((Err(error::refused(&Refused::Draining)), (None, draining)));
                }
                reply = next_reply(&mut watch) => reply?,
            };
            Some((reply.or_else(last_reply), (Some(watch), draining)))
        });
        Ok(Response::new(stream::once(future::ready(first)).chain(replies).boxed()))
    }
}

impl WatchService {
    /// Authorizes and admits a watch, for as long as `caller` lives.
    pub(crate) fn authorize(&self, caller: &Caller, request: &proto::WatchRequest) -> Result<(), Denial> {
        let proto::WatchRequest { keyspace, key, prefix, .. } = request;
        let shards = self.frontend.router.table().keyspace(keyspace).map_or(1, |keyspace| keyspace.shards().len());
        let amount = (Resource::Watches, if *prefix { shards as u64 } else { 1 });
        caller.session()?.open_stream(Need::read(keyspace, key), amount)
    }

    pub(crate) async fn open(&self, request: proto::WatchRequest) -> Result<WatchStream, WatchError> {
        let start: Start = if request.from.is_empty() { Start::Now } else { request.from.parse()? };
        let frontend = &self.frontend;
        let timeout = self.frontend.limits.request_timeout_default;
        let table = frontend.table_for(&request.keyspace, request.encoded_len(), timeout).await;
        let table = table.and_then(|table| table.keyspace(&request.keyspace).map(drop).map(|()| table));
        let keyspace = self.frontend.forwarder.client(&*table.map_err(ClientError::from)?)?.keyspace(&request.keyspace);
        let watch = if request.prefix { keyspace.watch_prefix(request.key) } else { keyspace.watch(request.key) };
        let watch = if request.initial { watch.initial() } else { watch };
        let watch = if request.previous { watch.previous() } else { watch };
        let watch = if request.keys_only { watch.keys_only() } else { watch };
        watch.from(start).await
    }
}

/// Waits for an event, and adds the changes that are ready behind it.
async fn next_reply(watch: &mut WatchStream) -> Option<Result<proto::WatchReply, WatchError>> {
    let mut reply = proto::WatchReply::default();
    let mut bytes = 0;
    loop {
        match watch.next().await? {
            Ok(Event::Change(change)) => {
                let event = event(change);
                bytes += event.encoded_len();
                reply.events.push(event);
            }
            Ok(Event::SnapshotDone) => reply.snapshot_done = true,
            Ok(Event::Stalled(shard, failure)) => reply.stalled = format!("shard {shard}: {failure}"),
            Ok(_) => {}
            Err(error) => return Some(Err(error)),
        }
        if bytes >= REPLY_BYTES || !watch.has_buffered_change() {
            return Some(Ok(proto::WatchReply { cursor: watch.cursor().to_string(), ..reply }));
        }
    }
}

fn event(change: Change) -> proto::WatchEvent {
    let kind = match change.kind {
        ChangeKind::Insert => Kind::Insert,
        ChangeKind::Remove => Kind::Remove,
        ChangeKind::Expire => Kind::Expire,
        _ => Kind::Modify,
    };
    let encode = |Entry { key, value, values, version, expires_ms }| proto::Entry {
        key,
        value,
        values,
        version: Some(to_proto::version(version)),
        expires_ms,
    };
    let entry = change.entry.entry().cloned().map(encode);
    let bare = proto::Entry { key: change.key, version: Some(to_proto::version(change.version)), ..Default::default() };
    proto::WatchEvent {
        kind: kind.into(),
        has_value: entry.is_some(),
        entry: entry.or(Some(bare)),
        previous_absent: change.previous == Image::Absent,
        previous: change.previous.entry().cloned().map(encode),
        initial: change.is_initial,
        seq: 0,
        principal: change.principal,
        transaction: change.transaction,
    }
}

pub(crate) fn last_reply(error: WatchError) -> Result<proto::WatchReply, Status> {
    match error {
        WatchError::Truncated { oldest, .. } => {
            Ok(proto::WatchReply { cursor: oldest.to_string(), truncated: true, ..Default::default() })
        }
        WatchError::Client(ClientError::Refused(refused)) => Err(error::refused(&refused)),
        WatchError::Client(ClientError::Failed(failure)) => {
            let (code, retry) = match failure.kind {
                FailureKind::Request if failure.reason == "UNKNOWN_KEYSPACE" => (Code::NotFound, "never"),
                FailureKind::Request => (Code::InvalidArgument, "never"),
                FailureKind::Throttled => (Code::ResourceExhausted, "later"),
                _ => (Code::Unavailable, "later"),
            };
            let metadata =
                [("effect", "none"), ("retry", retry)].map(|(name, word)| (name.to_owned(), word.to_owned()));
            let message = failure.to_string();
            Err(error::to_status(Failure {
                code: code as u8,
                reason: failure.reason,
                message,
                metadata: metadata.into(),
            }))
        }
        error => Err(error::refused(&Refused::Malformed { field: "from", problem: error.to_string() })),
    }
}
