//! Calls the node's gRPC admin services within the process, as the request's caller.

use super::{problem::Problem, request::Request};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{FutureExt as _, future::BoxFuture};
use hyper::{HeaderMap, header::AUTHORIZATION};
use kvorum_server_core::error::Error;
use std::time::Duration;
use tonic::{
    Extensions, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
};

/// The most that `grpc-timeout` holds in seconds. The services apply their own limits.
const TIMEOUT_MAX: Duration = Duration::from_secs(99_999_999);

/// Sends `message` to a method such as `Keyspaces/Alter`, and returns the encoded reply.
pub async fn call(request: &Request<'_>, method: &str, message: Vec<u8>) -> Result<Bytes, Problem> {
    let mut headers = HeaderMap::new();
    if let Some(credentials) = request.head.headers.get(AUTHORIZATION) {
        headers.insert(AUTHORIZATION, credentials.clone());
    }
    if !request.trace().is_empty() {
        headers.insert("traceparent", request.head.headers["traceparent"].clone());
    }
    let metadata = MetadataMap::from_headers(headers);
    let mut call = tonic::Request::from_parts(metadata, Extensions::new(), Bytes::from(message));
    call.extensions_mut().insert(request.client.clone());
    if let Some(timeout) = request.timeout()? {
        call.set_timeout(timeout.min(TIMEOUT_MAX));
    }
    let path = format!("/kv.v1.{method}").parse().expect("a method name is a valid path");
    let mut grpc = Grpc::new(request.server.admin.clone()).max_decoding_message_size(usize::MAX);
    let reply: BoxFuture<'static, Result<Bytes, Status>> = async move {
        let Ok(()) = grpc.ready().await;
        Ok(grpc.unary(call, path, BytesCodec).await?.into_inner())
    }
    .boxed();
    reply.await.map_err(|status| Problem::of_admin_call(&Error::from(status)))
}

/// Passes encoded messages through.
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = BytesCodec;
    type Decoder = BytesCodec;

    fn encoder(&mut self) -> BytesCodec {
        BytesCodec
    }

    fn decoder(&mut self) -> BytesCodec {
        BytesCodec
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
