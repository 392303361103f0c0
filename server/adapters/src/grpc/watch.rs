//! The `kv.v1.Watch` service.

use super::{Replies, Reply, call::Call};
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{self, BoxFuture},
    stream,
};
use kvorum_api::{
    Refused,
    proto::{self, watch_event::Kind},
};
use kvorum_client::{
    Entry,
    watch::{Change, ChangeKind, Event, Image, WatchError, WatchEvents},
};
use kvorum_server_core::{
    error::Error,
    frontend::convert::to_proto,
    memory::Charge,
    services::watch::{self, Watch, WatchFailure, WatchRequest},
};
use prost::Message as _;
use tonic::{Response, Status};

/// Bytes of events after which a reply is sent even though more are ready.
pub(super) const REPLY_BYTES: usize = 256 << 10;

pub async fn watch(call: &Call, request: proto::WatchRequest) -> Reply<Replies<proto::WatchReply>> {
    let frontend = &call.frontend;
    let request = request_from(request);
    let watch = match watch::open(frontend, &call.caller, request).await {
        Ok(watch) => watch,
        Err(failure) => return Ok(Response::new(stream::iter([Ok(last_reply(failure)?)]).boxed())),
    };
    let first = proto::WatchReply { cursor: watch.events.cursor().to_string(), ..Default::default() };
    let read_ahead = frontend.account(&call.caller).charge(0);
    let open = OpenWatch { watch, read_ahead, drain: frontend.wait_for_drain().boxed() };
    let rest = stream::unfold(Some(open), |open| async move { open?.next().await });
    let summaries = call.summaries();
    let rest = rest.map_ok(move |mut reply: proto::WatchReply| {
        summaries.screen_events(&mut reply.events);
        reply
    });
    Ok(Response::new(stream::once(future::ok(first)).chain(rest).boxed()))
}

pub(super) fn request_from(request: proto::WatchRequest) -> WatchRequest {
    let proto::WatchRequest { keyspace, key, prefix, from, initial, previous, keys_only, allow_missing_values } =
        request;
    WatchRequest {
        keyspace,
        key,
        prefix,
        from,
        initial,
        previous,
        keys_only,
        allow_missing_values,
        ..WatchRequest::default()
    }
}

struct OpenWatch {
    watch: Watch,
    /// For the events that arrive until the next reply is asked for.
    read_ahead: Charge,
    drain: BoxFuture<'static, ()>,
}

impl OpenWatch {
    /// The next reply, and the watch unless that reply ends it.
    async fn next(mut self) -> Option<(Result<proto::WatchReply, Status>, Option<Self>)> {
        self.read_ahead.resize(0);
        let reply = tokio::select! {
            biased;
            () = &mut self.drain => return Some((Err(Error::from(Refused::Draining).into()), None)),
            reply = next_reply(&mut self.watch.events) => reply?,
        };
        // A full reply shows a backlog. Any other waits for a moment whenever a connection has many watches.
        if reply.as_ref().is_ok_and(|reply| reply.encoded_len() >= REPLY_BYTES / 2) {
            self.read_ahead.resize(watch::READ_AHEAD_BYTES);
        }
        Some((reply.or_else(|error| last_reply(error.into())), Some(self)))
    }
}

/// Waits for an event, and adds the changes that are ready behind it.
async fn next_reply(watch: &mut Box<dyn WatchEvents>) -> Option<Result<proto::WatchReply, WatchError>> {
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

pub(super) fn event(change: Change) -> proto::WatchEvent {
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
        touch: change.touch.map(to_proto::version),
    }
}

pub(super) fn last_reply(failure: WatchFailure) -> Result<proto::WatchReply, Status> {
    match failure {
        WatchFailure::Truncated { oldest, .. } => {
            Ok(proto::WatchReply { cursor: oldest, truncated: true, ..Default::default() })
        }
        WatchFailure::Failed(error) => Err(error.into()),
    }
}
