//! The stream door: frames of many calls, answers in any order.
//!
//! ```text
//!   frames ──▶ Exchange ─┬─ gets, each by itself ────────────────┐
//!      ▲                 └─ writes of a frame, shard by shard ───┤
//!      │ not read while too much is in flight                    ▼
//!      └───────────────── answers that are ready together ◀── Running
//! ```
//!
//! One task serves one stream: it reads frames, drives what is in flight and writes answers. What becomes ready while a
//! frame of answers waits for the wire rides the next one; there is no timer.
//!
//! **Invariant.** Every call of a frame that was read is answered exactly once, unless the client goes away. A stream
//! that the server ends says why, after everything it read is answered: what is not answered then was not tried.
//!
//! The frames of answers are large, and tonic would copy each once more. So this door speaks gRPC's own framing
//! ([`replies`]), and nothing else of it: requests are read by tonic.
//!
//! **Deliberately absent.** Order between calls in flight. Writes of one frame to one shard are handed over in their
//! order; nothing else is promised.

mod exchange;
mod replies;
mod work;

use super::{REQUEST_BYTES_MAX, door::Frontend};
use exchange::Exchange;
#[cfg(test)]
pub(in crate::rpc) use exchange::tests;
use kvorum_api::{
    frame::{REPLIES, ReplyFormat},
    proto::{StreamFrame, kv_stream_server::SERVICE_NAME},
};
use replies::ReplyBody;
use std::{
    convert::Infallible,
    future::{Ready, ready},
    sync::Arc,
    task::{Context, Poll},
};
use tokio::sync::mpsc;
use tonic::{
    Status, Streaming,
    body::Body,
    codec::Codec as _,
    codegen::http::{self, HeaderMap, header::CONTENT_TYPE},
    metadata::{GRPC_CONTENT_TYPE, MetadataValue},
    server::NamedService,
};
use tonic_prost::ProstCodec;
use tower::Service;

/// Frames of answers that wait for the wire: while one is sent, the next fills.
const FRAMES_WAITING_MAX: usize = 1;

/// The one method.
const METHOD: &str = "/kv.v1.KvStream/Exchange";

/// Where a client says how it compresses what it sends.
const ENCODING: &str = "grpc-encoding";

/// Where a client is told what would have been read.
const ACCEPT_ENCODING: &str = "grpc-accept-encoding";

/// Serves `kv.v1.KvStream`.
#[derive(Clone)]
pub struct StreamService {
    frontend: Arc<Frontend>,
}

impl StreamService {
    /// Behind this door.
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Self {
        StreamService { frontend }
    }

    /// Begins a stream; gives what the client reads.
    fn start(&self, headers: &HeaderMap, body: Body) -> ReplyBody {
        let (sender, frames) = mpsc::channel(FRAMES_WAITING_MAX);
        let replies = headers.get(REPLIES).and_then(|value| value.to_str().ok());
        let exchange = Exchange::new(self.frontend.clone(), sender, ReplyFormat::negotiate(replies));
        let decoder = ProstCodec::<StreamFrame, StreamFrame>::new().decoder();
        self.frontend.tasks.spawn(exchange.run(Streaming::new_request(decoder, body, None, Some(REQUEST_BYTES_MAX))));
        ReplyBody::new(frames)
    }
}

impl NamedService for StreamService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for StreamService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (head, body) = request.into_parts();
        let encoding = head.headers.get(ENCODING).filter(|encoding| *encoding != "identity");
        ready(Ok(if head.uri.path() != METHOD {
            Status::unimplemented(format!("{SERVICE_NAME} has one method, Exchange")).into_http()
        } else if encoding.is_some() {
            let mut refused = Status::unimplemented("compressed frames are not read here: send them as they are");
            refused.metadata_mut().insert(ACCEPT_ENCODING, MetadataValue::from_static("identity"));
            refused.into_http()
        } else {
            let mut response = http::Response::new(Body::new(self.start(&head.headers, body)));
            response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
            response
        }))
    }
}
