//! Routes a gRPC call to its method's handler, and frames its messages.
//!
//! Tonic sees every request as bytes and every reply as a trait object. Its generic code is therefore compiled once,
//! and not for each method as with generated servers.

use super::{
    Replies, Reply,
    call::{Call, NodeCall},
    element_limit,
    methods::METHODS,
    rolling_upgrade,
};
use crate::rpc::{self, AccessLayer, Judge, REQUEST_BYTES_MAX};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture};
use kvorum_server_core::{error::Error, services::ServerContext};
use prost::Message;
use std::{convert::Infallible, sync::Arc};
use tonic::{
    Request, Response, Status,
    body::Body,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http,
    server::Grpc,
    service::Routes,
};
use tower::service_fn;

/// A method of `kv.v1`.
pub struct Method {
    /// As `Kv/Get`. It is also the name of the call in the audit log and in Rego policies.
    pub path: &'static str,
    pub judge: Judge,
    pub handler: Handler,
}

pub enum Handler {
    Unary(fn(NodeCall, Bytes) -> BoxFuture<'static, Reply<AnyMessage>>),
    Stream(fn(NodeCall, Bytes) -> BoxFuture<'static, Reply<Replies<AnyMessage>>>),
    /// For a stream of requests. The handler does its own framing.
    Duplex(fn(Arc<ServerContext>, http::Request<Body>) -> BoxFuture<'static, http::Response<Body>>),
}

/// Every method of the client port, with the path at which it is served.
fn served() -> impl Iterator<Item = (&'static str, &'static Method)> {
    let current = METHODS.iter().map(|method| (method.path, method));
    current.chain(rolling_upgrade::METHODS.iter().map(|(path, method)| (*path, method)))
}

/// Authenticates the calls of the client port, and judges them by `METHODS`.
pub fn access_layer(context: &ServerContext) -> AccessLayer {
    let find_method = |path: &str| {
        let (_, method) = served().find(|(served_at, _)| *served_at == path)?;
        Some((method.path, method.judge))
    };
    AccessLayer { access: context.frontend.access.clone(), find_method }
}

/// All services. They expect [`access_layer`] in front of them.
pub fn routes(context: &Arc<ServerContext>) -> Routes {
    let mut router = Routes::default().into_axum_router();
    for (path, method) in served() {
        let context = context.clone();
        let service = service_fn(move |request: axum::extract::Request| {
            serve(context.clone(), method, request.map(Body::new)).map(Ok::<_, Infallible>)
        });
        router = router.route_service(&format!("/kv.v1.{path}"), service);
    }
    router.into()
}

fn serve(
    context: Arc<ServerContext>,
    method: &Method,
    request: http::Request<Body>,
) -> BoxFuture<'static, http::Response<Body>> {
    let mut grpc = Grpc::new(AnyCodec { path: method.path }).max_decoding_message_size(REQUEST_BYTES_MAX);
    match method.handler {
        Handler::Unary(handle) => {
            let service = service_fn(move |request| start(&context, handle, request));
            Box::pin(async move { grpc.unary(service, request).await })
        }
        Handler::Stream(handle) => {
            let service = service_fn(move |request| start(&context, handle, request));
            Box::pin(async move { grpc.server_streaming(service, request).await })
        }
        Handler::Duplex(handle) => handle(context, request),
    }
}

fn start<T>(context: &Arc<ServerContext>, handle: fn(NodeCall, Bytes) -> T, request: Request<Bytes>) -> T {
    let (metadata, extensions, message) = request.into_parts();
    let frontend = context.frontend.clone();
    let caller = rpc::caller(&frontend.access, &extensions);
    handle(NodeCall { context: context.clone(), call: Call { frontend, caller, metadata } }, message)
}

/// Fails as tonic's own codec does, which the decode error layer rewrites.
pub fn decode<T: Message + Default>(message: Bytes) -> Result<T, Status> {
    T::decode(message).map_err(|error| Status::internal(error.to_string()))
}

pub fn erase<T: Message + 'static>(reply: T) -> Response<AnyMessage> {
    Response::new(Box::new(reply))
}

pub fn erase_stream<T: Message + 'static>(reply: Response<Replies<T>>) -> Response<Replies<AnyMessage>> {
    reply.map(|replies| replies.map_ok(|reply| -> AnyMessage { Box::new(reply) }).boxed())
}

pub type AnyMessage = Box<dyn Encode>;

/// The part of [`Message`] that a trait object can have.
pub trait Encode: Send {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<T: Message> Encode for T {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.encode(buffer)
    }
}

/// A message that was encoded on another thread.
pub struct EncodedMessage(pub Vec<u8>);

impl Encode for EncodedMessage {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        buffer.put_slice(&self.0);
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct AnyCodec {
    path: &'static str,
}

impl Codec for AnyCodec {
    type Encode = AnyMessage;
    type Decode = Bytes;
    type Encoder = AnyCodec;
    type Decoder = AnyCodec;

    fn encoder(&mut self) -> AnyCodec {
        *self
    }

    fn decoder(&mut self) -> AnyCodec {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let message = buffer.copy_to_bytes(buffer.remaining());
        element_limit::check(self.path, &message).map_err(Error::from)?;
        Ok(Some(message))
    }
}
