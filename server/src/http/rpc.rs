//! Calls the node's gRPC services within the process, as the request's caller.

use super::{problem::Problem, request::Request};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{FutureExt as _, future::BoxFuture};
use hyper::{HeaderMap, header::AUTHORIZATION};
use prost::Message;
use std::time::Duration;
use tonic::{
    Extensions, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
};

/// The most that `grpc-timeout` holds in seconds. The services apply their own limits.
const TIMEOUT_MAX: Duration = Duration::from_secs(99_999_999);

/// The replies of one call.
pub struct Replies(Streaming<Bytes>);

/// Sends `message` to a method such as `Kv/Scan`.
pub async fn open(request: &Request<'_>, method: &str, message: Vec<u8>) -> Result<Replies, Problem> {
    let passed_on = request.head.headers.iter().filter(|(name, _)| *name == AUTHORIZATION || *name == "traceparent");
    let metadata =
        MetadataMap::from_headers(HeaderMap::from_iter(passed_on.map(|(name, value)| (name.clone(), value.clone()))));
    let mut call = tonic::Request::from_parts(metadata, Extensions::new(), Bytes::from(message));
    call.extensions_mut().insert(request.client.clone());
    if let Some(timeout) = request.timeout()? {
        call.set_timeout(timeout.min(TIMEOUT_MAX));
    }
    let path = format!("/kv.v1.{method}").parse().expect("a method name is a valid path");
    let mut grpc = Grpc::new(request.server.services.clone()).max_decoding_message_size(usize::MAX);
    let replies: BoxFuture<'static, Result<Streaming<Bytes>, Status>> = async move {
        let Ok(()) = grpc.ready().await;
        Ok(grpc.server_streaming(call, path, BytesCodec).await?.into_inner())
    }
    .boxed();
    Ok(Replies(replies.await?))
}

/// Calls a unary method.
pub async fn call<R: Message + Default>(request: &Request<'_>, method: &str, message: Vec<u8>) -> Result<R, Problem> {
    decode(open(request, method, message).await?.only().await?)
}

fn decode<R: Message + Default>(bytes: Bytes) -> Result<R, Problem> {
    Ok(R::decode(bytes).map_err(|error| Status::internal(error.to_string()))?)
}

impl Replies {
    pub async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Problem> {
        self.0.message().await?.map(decode).transpose()
    }

    pub async fn only(mut self) -> Result<Bytes, Problem> {
        Ok(self.0.message().await?.ok_or_else(|| Status::internal("the call ended without a reply"))?)
    }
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
