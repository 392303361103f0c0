//! # Arrow Flight on the client port: reads of a keyspace shard by shard, and bulk loads
//!
//! ```text
//!   GetFlightInfo ─▶ plan ─▶ query coordinator (type counts) ─▶ schema, and a ticket for each shard
//!   DoGet ─────────▶ get ──▶ mirror, or pages of a filtered scan ─▶ encode
//!   DoPut ─────────▶ put ──▶ decode ─▶ frontend writes
//! ```
//!
//! Every call but `ListFlights` is admitted as a query.
//!
//! **Invariant.** Every call is authorized by its own credentials: a ticket grants nothing.

mod command;
mod decode;
mod encode;
mod get;
mod plan;
mod proto;
mod put;

use crate::grpc::{
    REQUEST_BYTES_MAX,
    access_layer::caller,
    admin::node_status::AdminContext,
    error,
    query::{QueryService, Replies, send},
    scan::need_of,
};
use command::{Read, Ticket};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use kvorum_api::Refused;
use proto::{FlightData, FlightDescriptor, FlightInfo, Opaque};
use std::{
    convert::Infallible,
    future::ready,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{
    Extensions, Request, Response, Status, Streaming,
    body::Body,
    codegen::http,
    server::{Grpc, NamedService},
};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

/// What the path of every method starts with.
pub const PATH: &str = "/arrow.flight.protocol.FlightService/";

/// Bytes of a descriptor or a ticket.
const COMMAND_BYTES_MAX: usize = 1 << 20;

type Reply<T> = Result<Response<Replies<T>>, Status>;

/// Serves `arrow.flight.protocol.FlightService`.
#[derive(Clone)]
pub struct FlightService(pub Arc<AdminContext>);

fn refused(refused: Refused) -> Status {
    error::refused(&refused)
}

impl FlightService {
    fn authorize(&self, extensions: &Extensions, read: &Read) -> Result<QueryService, Status> {
        let queries = QueryService::new(self.0.clone());
        queries.authorize(extensions, need_of(&read.scan().map_err(refused)?))?;
        Ok(queries)
    }

    fn list(&self, request: Request<Opaque>) -> Reply<FlightInfo> {
        if !request.get_ref().bytes.is_empty() {
            return Err(refused(command::malformed("criteria", "are not supported: leave them empty")));
        }
        let caller = caller(&self.0.frontend.access, request.extensions());
        let table = self.0.frontend.router.table();
        let session = caller.session()?;
        let names = table.keyspaces().map(|keyspace| keyspace.row.name.clone()).filter(|name| session.sees(name));
        let info = |name| {
            let descriptor = FlightDescriptor { kind: FlightDescriptor::PATH, path: vec![name], ..Default::default() };
            Ok(FlightInfo { descriptor: Some(descriptor), total_records: -1, total_bytes: -1, ..Default::default() })
        };
        Ok(Response::new(stream::iter(names.map(info).collect::<Vec<_>>()).boxed()))
    }

    /// Plans a read, and replies with what `part` takes of the plan.
    fn plan<T: Send + 'static>(
        &self,
        request: Request<FlightDescriptor>,
        scheme: &'static str,
        part: fn(FlightInfo) -> T,
    ) -> Reply<T> {
        let (metadata, extensions, descriptor) = request.into_parts();
        let read: Read = command::parse(&descriptor).map_err(refused)?;
        let queries = self.authorize(&extensions, &read)?;
        let work = move |context, sender| async move {
            let info = Box::pin(plan::plan(context, read, scheme)).await?;
            send(&sender, part(FlightInfo { descriptor: Some(descriptor), ..info })).await;
            Ok(())
        };
        queries.run(Some("flight_plan"), &metadata, || None, work)
    }

    fn get(&self, request: Request<Opaque>) -> Reply<FlightData> {
        let (metadata, extensions, ticket) = request.into_parts();
        let ticket = Ticket::parse(&ticket.bytes).map_err(refused)?;
        let queries = self.authorize(&extensions, &ticket.read)?;
        queries.run(Some("flight_get"), &metadata, || None, |context, sender| get::get(context, ticket, sender))
    }

    /// Replies once, at the end: a client that reads no replies while it sends could otherwise block itself.
    async fn put(self, request: Request<Streaming<FlightData>>) -> Result<Response<Opaque>, Status> {
        let _permit = QueryService::new(self.0.clone()).admit("flight_put")?;
        let loader = put::Loader::new(self.0.clone(), caller(&self.0.frontend.access, request.extensions()));
        let rows = loader.run(request.into_inner()).await?;
        Ok(Response::new(Opaque { bytes: serde_json::json!({ "rows": rows }).to_string().into() }))
    }

    async fn route(self, request: http::Request<Body>) -> http::Response<Body> {
        let scheme = if request.uri().scheme_str() == Some("https") { "grpc+tls" } else { "grpc+tcp" };
        let schema = |info: FlightInfo| Opaque { bytes: info.schema };
        match request.uri().path().strip_prefix(PATH).unwrap_or_default() {
            "GetFlightInfo" => answer(request, move |request| self.plan(request, scheme, |info| info)).await,
            "GetSchema" => answer(request, move |request| self.plan(request, scheme, schema)).await,
            "DoGet" => answer(request, move |request| self.get(request)).await,
            "ListFlights" => answer(request, move |request| self.list(request)).await,
            "DoPut" => {
                let mut grpc = Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                grpc.client_streaming(service_fn(move |request| self.clone().put(request).boxed()), request).await
            }
            "Handshake" => {
                Status::unimplemented("there is no handshake: send `authorization` with each call").into_http()
            }
            _ => Status::unimplemented("only ListFlights, GetFlightInfo, GetSchema, DoGet and DoPut are served")
                .into_http(),
        }
    }
}

/// Serves a method with one request. On the wire, a single reply is a stream of one.
fn answer<Q, R>(
    request: http::Request<Body>,
    handle: impl Fn(Request<Q>) -> Reply<R> + Send + 'static,
) -> BoxFuture<'static, http::Response<Body>>
where
    Q: prost::Message + Default + 'static,
    R: prost::Message + 'static,
{
    let mut grpc = Grpc::new(ProstCodec::<R, Q>::default()).max_decoding_message_size(COMMAND_BYTES_MAX);
    async move { grpc.server_streaming(service_fn(move |request| ready(handle(request))), request).await }.boxed()
}

impl NamedService for FlightService {
    const NAME: &'static str = "arrow.flight.protocol.FlightService";
}

impl Service<http::Request<Body>> for FlightService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.clone().route(request).map(Ok).boxed()
    }
}
