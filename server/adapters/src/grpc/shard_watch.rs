//! The `kv.v1.ShardWatch` service. It has a codec of its own, so that an update for many subscriptions is encoded once.
//!
//! **Invariant.** The bytes are those of the generated encoder: `id` is an update's first field, and the shared fields
//! follow it.

use super::{Replies, Reply};
use crate::rpc;
use bytes::{BufMut as _, Bytes};
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{self, BoxFuture, Either, Ready},
    stream::{self, Stream},
};
use kvorum_api::proto;
use kvorum_server_core::{
    frontend::AcceptedSummaries,
    services::{ServerContext, watch::Outgoing},
};
use prost::Message as _;
use std::sync::Arc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codec::{Codec, EncodeBuf, Encoder},
    codegen::http,
    server::{Grpc, StreamingService},
};
use tonic_prost::{ProstCodec, ProstDecoder};

pub fn follow(context: Arc<ServerContext>, request: http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> {
    Box::pin(async move { Grpc::new(UpdateCodec).streaming(Follow(context), request).await })
}

struct Follow(Arc<ServerContext>);

impl StreamingService<proto::FollowRequest> for Follow {
    type Response = Update;
    type ResponseStream = Replies<Update>;
    type Future = Ready<Reply<Replies<Update>>>;

    fn call(&mut self, request: Request<Streaming<proto::FollowRequest>>) -> Self::Future {
        let caller = rpc::caller(&self.0.frontend.access, request.extensions());
        let summaries = rpc::summaries(request.metadata().as_ref());
        let requests = tokio_stream::StreamExt::map_while(request.into_inner(), Result::ok);
        let queue = ReceiverStream::new(self.0.watches.serve(caller, requests)).err_into::<Status>();
        let updates = queue.map_ok(move |outgoing| updates_of(outgoing, summaries)).try_flatten();
        future::ok(Response::new(updates.boxed()))
    }
}

/// A `ShardUpdate` on its way to the encoder.
enum Update {
    Single(Box<proto::ShardUpdate>),
    /// `fields` are all the others, already encoded.
    Shared {
        id: u64,
        fields: Bytes,
    },
}

/// Lazy, so that a stream which is not read holds no copies.
fn updates_of(outgoing: Outgoing, summaries: AcceptedSummaries) -> impl Stream<Item = Result<Update, Status>> {
    match outgoing {
        Outgoing::Single(mut update, _charge) => {
            summaries.screen_events(&mut update.events);
            Either::Left(stream::iter([Ok(Update::Single(update))]))
        }
        Outgoing::Shared { update, ids } => {
            let fields = update.encoded(summaries);
            Either::Right(stream::iter(ids).map(move |id| Ok(Update::Shared { id, fields: fields.clone() })))
        }
    }
}

struct UpdateCodec;

impl Codec for UpdateCodec {
    type Encode = Update;
    type Decode = proto::FollowRequest;
    type Encoder = UpdateCodec;
    type Decoder = ProstDecoder<proto::FollowRequest>;

    fn encoder(&mut self) -> Self::Encoder {
        UpdateCodec
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<proto::ShardUpdate, proto::FollowRequest>::new().decoder()
    }
}

impl Encoder for UpdateCodec {
    type Item = Update;
    type Error = Status;

    fn encode(&mut self, update: Update, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let encoded = match update {
            Update::Single(update) => update.encode(buffer),
            Update::Shared { id, fields } => {
                // As a message, a `u64` is that number in field 1.
                let encoded = id.encode(buffer);
                buffer.put_slice(&fields);
                encoded
            }
        };
        encoded.map_err(|error| Status::internal(error.to_string()))
    }
}
