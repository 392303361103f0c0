//! The `KvStream` service: multiplexes many calls over one gRPC stream, with responses in any order.
//!
//! ```text
//!   frames ──▶ Exchange ─┬─ gets, one by one ────────────────────┐
//!      ▲                 └─ writes of a frame, shard by shard ───┤
//!      │ not read while too much is in flight                    ▼
//!      └───────────────────────── batched ready responses ◀── calls in flight
//! ```
//!
//! One task per stream reads frames, drives the calls in flight and writes responses. Responses that complete while a
//! frame waits to be sent share the next frame; there is no timer.
//!
//! **Invariant.** Every call of a frame that was read gets exactly one response, unless the client disconnects. When
//! the server ends a stream, it first answers all calls it has read, so an unanswered call was not attempted.
//!
//! Response frames are large and tonic would copy them, so this service writes the gRPC framing itself ([`replies`]).
//! Requests are decoded by tonic.
//!
//! Calls in flight are unordered, except that the writes of one frame to one shard are submitted in order.

mod exchange;
mod replies;

use crate::rpc::{REQUEST_BYTES_MAX, caller, locality, summaries};
use exchange::Exchange;
#[cfg(test)]
pub(super) use exchange::tests;
use futures::future::BoxFuture;
use kvorum_api::{
    frame::{REPLIES, ReplyFormat},
    proto::StreamFrame,
};
use kvorum_server_core::{frontend::Frontend, services::ServerContext};
use replies::ReplyBody;
use std::{future::ready, sync::Arc};
use tokio::sync::mpsc;
use tonic::{
    Status, Streaming,
    body::Body,
    codec::Codec as _,
    codegen::http::{self, header::CONTENT_TYPE},
    metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue},
};
use tonic_prost::ProstCodec;

/// Response frames queued for sending; the next fills while one is sent.
const FRAMES_WAITING_MAX: usize = 1;

/// Request header that names the client's compression.
const ENCODING: &str = "grpc-encoding";

/// Response header that lists the supported encodings.
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";

pub fn exchange(context: Arc<ServerContext>, request: http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> {
    let (head, body) = request.into_parts();
    let response = if head.headers.get(ENCODING).is_some_and(|encoding| encoding != "identity") {
        let mut refused = Status::unimplemented("compressed frames are not supported: send them uncompressed");
        refused.metadata_mut().insert(ACCEPT_ENCODING, MetadataValue::from_static("identity"));
        refused.into_http()
    } else {
        match locality(&MetadataMap::from_headers(head.headers.clone())) {
            Ok(locality) => {
                let mut response = http::Response::new(Body::new(start(&context.frontend, &head, locality.zone, body)));
                response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
                response
            }
            Err(error) => Status::from(error).into_http(),
        }
    };
    Box::pin(ready(response))
}

/// Spawns the task of a stream and returns its response body.
fn start(frontend: &Arc<Frontend>, head: &http::request::Parts, zone: Option<Arc<str>>, body: Body) -> ReplyBody {
    let (sender, frames) = mpsc::channel(FRAMES_WAITING_MAX);
    let replies = head.headers.get(REPLIES).and_then(|value| value.to_str().ok());
    let caller = caller(&frontend.access, &head.extensions);
    let format = ReplyFormat::negotiate(replies);
    let exchange = Exchange::new(frontend.clone(), caller, sender, format, summaries(&head.headers), zone);
    let decoder = ProstCodec::<StreamFrame, StreamFrame>::new().decoder();
    frontend.tasks.spawn(exchange.run(Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))));
    ReplyBody::new(frames)
}
