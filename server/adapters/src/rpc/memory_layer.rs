//! Middleware that charges the messages of every call on the client port to its connection's memory account.
//!
//! **Invariant.** A reply is charged until HTTP/2 has written it, and a request until it has arrived whole. A request
//! without room is refused at its first bytes: if it waited, it would fill the window that the others need to finish.

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};
use kvorum_server_core::{
    error::Error,
    memory::{Account, Charge, SMALL_BYTES_MAX},
    tls::ClientConnection,
};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tonic::{Status, body::Body, codegen::http};
use tower::{Layer, Service};

/// Tonic's buffer, which even the smallest reply keeps allocated.
const REPLY_BYTES_MIN: usize = 8 << 10;

/// A request up to this size is charged, but not refused.
const POINT_BYTES_MAX: usize = 64 << 10;

/// A flag and the length precede each message.
const PREFIX_BYTES: usize = 5;

/// The methods that take a stream of requests. Of any other, tonic keeps the message until the body ends.
const STREAMING_METHODS: [&str; 6] =
    ["/Exchange", "/Follow", "/DoPut", "/DoExchange", "/Handshake", "/ServerReflectionInfo"];

/// Wraps a service in `MemoryService`.
#[derive(Clone)]
pub struct MemoryLayer;

/// Expects a [`ClientConnection`] in the extensions of each request.
#[derive(Clone)]
pub struct MemoryService<S>(S);

impl<S> Layer<S> for MemoryLayer {
    type Service = MemoryService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        MemoryService(inner)
    }
}

impl<S> Service<http::Request<Body>> for MemoryService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let connection = request.extensions().get::<ClientConnection>();
        let account = connection.expect("the client port identifies its connections").account.clone();
        if let Err(refused) = account.check_room() {
            return Box::pin(async { Ok(Status::from(Error::from(refused)).into_http()) });
        }
        let charge = account.charge(0);
        let is_streaming = STREAMING_METHODS.iter().any(|method| request.uri().path().ends_with(*method));
        let framing = Framing::default();
        let request = request.map(|body| Body::new(RequestBody { body, framing, charge, is_streaming, received: 0 }));
        let responding = self.0.call(request);
        Box::pin(
            async move { Ok(responding.await?.map(|body| Body::new(ReplyBody { body, account, is_first: true }))) },
        )
    }
}

/// Follows the boundaries of gRPC messages in a stream of chunks.
#[derive(Default)]
struct Framing {
    /// Of the current message, with its prefix.
    received: usize,
    length: u32,
}

impl Framing {
    /// Returns the length of the message that `chunk` leaves unfinished, or 0.
    fn advance(&mut self, mut chunk: &[u8]) -> usize {
        while let Some(first) = chunk.first() {
            let mut taken = 1;
            if self.received < PREFIX_BYTES {
                // The fifth byte shifts the flag out.
                self.length = self.length << 8 | u32::from(*first);
            } else {
                taken = chunk.len().min(PREFIX_BYTES + self.length as usize - self.received);
            }
            chunk = &chunk[taken..];
            self.received += taken;
            if self.received == PREFIX_BYTES + self.length as usize {
                *self = Framing::default();
            }
        }
        if self.received < PREFIX_BYTES { 0 } else { self.length as usize }
    }
}

struct RequestBody {
    body: Body,
    framing: Framing,
    charge: Charge,
    is_streaming: bool,
    /// The bytes of the body so far, unless it is a stream.
    received: usize,
}

impl RequestBody {
    /// Returns the bytes to charge once `chunk` has arrived.
    fn advance(&mut self, chunk: &[u8]) -> usize {
        let unfinished = self.framing.advance(chunk);
        if self.is_streaming {
            return unfinished;
        }
        self.received += chunk.len();
        let kept = self.received.saturating_sub(PREFIX_BYTES).min(super::REQUEST_BYTES_MAX);
        if kept <= SMALL_BYTES_MAX { unfinished } else { unfinished.max(kept) }
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(chunk) = frame.data_ref()
        {
            let bytes = self.advance(chunk);
            if bytes <= POINT_BYTES_MAX {
                self.charge.resize(bytes);
            } else if bytes <= super::REQUEST_BYTES_MAX {
                // The decoder refuses a larger one, and names that limit.
                self.charge.try_resize(bytes).map_err(|refused| Status::from(Error::from(refused)))?;
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

struct ReplyBody {
    body: Body,
    account: Arc<Account>,
    is_first: bool,
}

impl ReplyBody {
    fn hold(&mut self, chunk: Bytes) -> Bytes {
        if std::mem::take(&mut self.is_first) {
            return self.account.charge(chunk.len().max(REPLY_BYTES_MIN)).attach_to(chunk);
        }
        self.account.hold(chunk)
    }
}

impl http_body::Body for ReplyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|chunk| self.hold(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_message_is_found_wherever_the_chunks_end() {
        let bytes = b"\0\0\0\0\0\x01\0\0\0\x02ab\0\0\0\x01\0c";
        for size in 1..=bytes.len() {
            let mut framing = Framing::default();
            let lengths: Vec<_> = bytes.chunks(size).map(|chunk| framing.advance(chunk)).collect();
            assert_eq!(lengths.last(), Some(&256));
            assert_eq!(framing.advance(&[7; 255]), 0);
        }
    }
}
