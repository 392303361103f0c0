//! Watches that deliver whole transactions: `kv.v1.Watch/WatchTransactions`.

use super::{
    Replies, Reply,
    call::Call,
    watch::{REPLY_BYTES, event, last_reply, request_from},
};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use kvorum_api::{Refused, proto};
use kvorum_client::watch::{Event, Transaction, WatchError, WatchEvents};
use kvorum_server_core::{
    error::Error,
    frontend::convert::to_proto,
    services::watch::{self, Watch, WatchRequest},
};
use prost::Message as _;
use std::time::Duration;
use tonic::{Response, Status};

type Message = Result<proto::TransactionsReply, Status>;

pub async fn watch(call: &Call, request: proto::TransactionsRequest) -> Reply<Replies<proto::TransactionsReply>> {
    let frontend = &call.frontend;
    let proto::TransactionsRequest { watch: plain, resolved_every_ms } = request;
    let resolved_every = resolved_every_ms.map(Duration::from_millis);
    let request = WatchRequest { transactions: true, resolved_every, ..request_from(plain.unwrap_or_default()) };
    let watch = match watch::open(frontend, &call.caller, request).await {
        Ok(watch) => watch,
        Err(failure) => return Ok(Response::new(stream::iter([Ok(wrap(last_reply(failure)?))]).boxed())),
    };
    let first = wrap(proto::WatchReply { cursor: watch.events.cursor().to_string(), ..Default::default() });
    let open = OpenWatch { watch, drain: frontend.wait_for_drain().boxed() };
    let rest = stream::unfold(Some(open), |open| async move { open?.next().await }).flat_map(stream::iter);
    let summaries = call.summaries();
    let rest = rest.map_ok(move |mut reply: proto::TransactionsReply| {
        if let Some(watch) = &mut reply.watch {
            summaries.screen_events(&mut watch.events);
        }
        reply
    });
    Ok(Response::new(stream::iter([Ok(first)]).chain(rest).boxed()))
}

struct OpenWatch {
    watch: Watch,
    drain: BoxFuture<'static, ()>,
}

impl OpenWatch {
    /// The next replies, and the watch unless they end it.
    async fn next(mut self) -> Option<(Vec<Message>, Option<Self>)> {
        let replies = tokio::select! {
            biased;
            () = &mut self.drain => return Some((vec![Err(Error::from(Refused::Draining).into())], None)),
            replies = next_replies(&mut self.watch.events) => replies?,
        };
        match replies {
            Ok(replies) => Some((replies.into_iter().map(Ok).collect(), Some(self))),
            Err(error) => Some((vec![last_reply(error.into()).map(wrap)], None)),
        }
    }
}

fn wrap(reply: proto::WatchReply) -> proto::TransactionsReply {
    proto::TransactionsReply { watch: Some(reply), ..Default::default() }
}

/// Waits for an event. To an initial row it adds those that are ready behind it.
async fn next_replies(events: &mut Box<dyn WatchEvents>) -> Option<Result<Vec<proto::TransactionsReply>, WatchError>> {
    let mut reply = proto::WatchReply::default();
    let mut resolved_ms = 0;
    let mut bytes = 0;
    let mut next = Some(events.next().await?);
    while let Some(received) = next.take() {
        match received {
            Ok(Event::Change(row)) => {
                let row = event(row);
                bytes += row.encoded_len();
                reply.events.push(row);
                if bytes < REPLY_BYTES {
                    next = events.next().now_or_never().flatten();
                }
            }
            Ok(Event::Transaction(transaction)) => return Some(Ok(replies_of(transaction))),
            Ok(Event::Resolved(resolved)) => resolved_ms = resolved.time_ms,
            Ok(Event::SnapshotDone) => reply.snapshot_done = true,
            Ok(Event::Stalled(shard, failure)) => reply.stalled = format!("shard {shard}: {failure}"),
            Ok(_) => {}
            Err(error) => return Some(Err(error)),
        }
    }
    reply.cursor = events.cursor().to_string();
    Some(Ok(vec![proto::TransactionsReply { resolved_ms, ..wrap(reply) }]))
}

/// Splits a large transaction, because gRPC clients limit the size of a message.
fn replies_of(transaction: Transaction) -> Vec<proto::TransactionsReply> {
    let Transaction { version, id, changes, cursor, .. } = transaction;
    let version = Some(to_proto::version(version));
    let end = proto::TransactionBoundary { version, transaction: id, changes: changes.len() as u32 };
    let mut replies = Vec::new();
    let mut reply = proto::WatchReply::default();
    let mut bytes = 0;
    for change in changes {
        if bytes >= REPLY_BYTES {
            replies.push(wrap(std::mem::take(&mut reply)));
            bytes = 0;
        }
        let change = event(change);
        bytes += change.encoded_len();
        reply.events.push(change);
    }
    reply.cursor = cursor.to_string();
    replies.push(proto::TransactionsReply { end: Some(end), ..wrap(reply) });
    replies
}
