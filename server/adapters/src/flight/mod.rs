//! # Arrow Flight on the client port: reads of a keyspace shard by shard, and bulk loads
//!
//! ```text
//!   GetFlightInfo ─▶ plan ─▶ snapshot, query coordinator (type counts) ─▶ schema, and a ticket for each shard
//!   DoGet ─────────▶ get ──▶ mirror, or pages of a filtered scan, at the ticket's snapshot ─▶ encode
//!                        └─▶ lookup (through an index, without a snapshot) ─────────────────────▶ encode
//!   DoPut ─────────▶ put ──▶ decode ─▶ frontend writes
//! ```
//!
//! A descriptor or a ticket of Flight SQL goes to `sql` instead. Every call that reads or stores rows is admitted as
//! a query.
//!
//! **Invariant.** Every call is authorized by its own credentials: a ticket grants nothing.

mod command;
mod decode;
mod encode;
mod get;
mod holds;
mod ipc;
mod plan;
mod proto;
mod put;
mod sql;

use crate::rpc::{self, FLIGHT_PATH, REQUEST_BYTES_MAX};
use command::{GetRequest, Read};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use holds::TicketHolds;
use http_body::Body as _;
use kvorum_server_core::{
    access::Caller,
    error::Error,
    services::{
        ServerContext,
        query::{QueryCall, Replies, need_of, send},
    },
};
use plan::Purpose;
use proto::{Action, FlightData, FlightDescriptor, FlightInfo, Opaque};
use sql::{Command, Execution};
use std::{
    convert::Infallible,
    future::{poll_fn, ready},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{
    Extensions, Request, Response, Status, Streaming,
    body::Body,
    codegen::http::{self, header::AUTHORIZATION},
    server::{Grpc, NamedService},
};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

/// Bytes of a descriptor or a ticket.
const COMMAND_BYTES_MAX: usize = 1 << 20;

/// How long a handshake waits for the end of its request.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Serves `arrow.flight.protocol.FlightService`.
#[derive(Clone)]
pub struct FlightService {
    context: Arc<ServerContext>,
    holds: Arc<TicketHolds>,
}

impl FlightService {
    pub fn new(context: Arc<ServerContext>) -> Self {
        FlightService { context, holds: Arc::default() }
    }

    fn caller(&self, extensions: &Extensions) -> Arc<Caller> {
        rpc::caller(&self.context.frontend.access, extensions)
    }

    fn list(&self, request: Request<Opaque>) -> Result<Replies<FlightInfo>, Error> {
        if !request.get_ref().bytes.is_empty() {
            return Err(command::malformed("criteria", "are not supported: leave them empty").into());
        }
        let caller = self.caller(request.extensions());
        let authorizer = caller.authorizer()?;
        let table = self.context.frontend.router.table();
        let mut flights = Vec::new();
        for keyspace in table.keyspaces().filter(|keyspace| authorizer.sees(&keyspace.row.name)) {
            let path = vec![keyspace.row.name.clone()];
            let descriptor = Some(FlightDescriptor { kind: FlightDescriptor::PATH, path, ..Default::default() });
            flights.push(FlightInfo { descriptor, total_records: -1, total_bytes: -1, ..Default::default() });
        }
        Ok(stream::iter(flights).map(Ok).boxed())
    }

    fn execution<T>(&self, request: &Request<T>) -> Result<Execution, Error> {
        Execution::new(self.context.queries.clone(), self.caller(request.extensions()), request.metadata())
    }

    fn info(&self, request: Request<FlightDescriptor>, scheme: &'static str) -> Result<Replies<FlightInfo>, Error> {
        if Command::parse(&request.get_ref().cmd)?.is_some() {
            return Ok(stream::iter([sql::flight_info(request.into_inner())]).map(Ok).boxed());
        }
        self.plan(request, Purpose::Rows, scheme)
    }

    /// Plans a read. The reply is a stream of one.
    fn plan(
        &self,
        request: Request<FlightDescriptor>,
        purpose: Purpose,
        scheme: &'static str,
    ) -> Result<Replies<FlightInfo>, Error> {
        let (metadata, extensions, descriptor) = request.into_parts();
        let read: Read = command::parse(&descriptor)?;
        let scan = read.scan()?;
        let caller = self.caller(&extensions);
        let timeout = rpc::timeout(&metadata)?;
        let call = QueryCall { caller: &caller, name: "flight_plan", need: need_of(&scan), timeout };
        self.context.queries.start(call, move |queries, sender| async move {
            let plan = Box::pin(plan::plan(&queries, read, purpose)).await?;
            let info = plan.into_info(&queries.frontend, scheme)?;
            send(&sender, FlightInfo { descriptor: Some(descriptor), ..info }).await;
            Ok(())
        })
    }

    fn schema(&self, request: Request<FlightDescriptor>, scheme: &'static str) -> Result<Replies<Opaque>, Error> {
        if let Some(command) = Command::parse(&request.get_ref().cmd)? {
            let replies = self.execution(&request)?.run(command, Purpose::Schema);
            return Ok(replies.map_ok(|message| Opaque { bytes: ipc::schema_bytes(&message) }).boxed());
        }
        Ok(self.plan(request, Purpose::Schema, scheme)?.map_ok(|info| Opaque { bytes: info.schema }).boxed())
    }

    fn get(&self, request: Request<Opaque>) -> Result<Replies<FlightData>, Error> {
        if let Some(command) = Command::parse(&request.get_ref().bytes)? {
            return Ok(self.execution(&request)?.run(command, Purpose::Rows));
        }
        let (metadata, extensions, ticket) = request.into_parts();
        let request = GetRequest::parse(&ticket.bytes)?;
        let scan = request.read().scan()?;
        let caller = self.caller(&extensions);
        let timeout = rpc::timeout(&metadata)?;
        let call = QueryCall { caller: &caller, name: "flight_get", need: need_of(&scan), timeout };
        let holds = self.holds.clone();
        self.context.queries.start(call, move |queries, sender| Box::pin(get::get(queries, holds, request, sender)))
    }

    /// Replies once, at the end: a client that reads no replies while it sends could otherwise block itself.
    async fn put(self, request: Request<Streaming<FlightData>>) -> Result<Response<Opaque>, Status> {
        let loader = put::Loader::new(self.context.queries.clone(), self.caller(request.extensions()));
        let mut messages = request.into_inner();
        let (first, waiting) = loader.open(&mut messages).await?;
        let cmd = first.descriptor.as_ref().map(|descriptor| descriptor.cmd.clone()).unwrap_or_default();
        if let Some(command) = Command::parse(&cmd)? {
            let bytes = sql::bind(&self.context.queries, command, first, messages).await.map_err(Error::from)?;
            return Ok(Response::new(Opaque { bytes }));
        }
        drop(waiting);
        let rows = Box::pin(loader.run(first, messages)).await?;
        Ok(Response::new(Opaque { bytes: serde_json::json!({ "rows": rows }).to_string().into() }))
    }

    async fn route(self, request: http::Request<Body>) -> http::Response<Body> {
        let scheme = if request.uri().scheme_str() == Some("https") { "grpc+tls" } else { "grpc+tcp" };
        match request.uri().path().strip_prefix(FLIGHT_PATH).unwrap_or_default() {
            "GetFlightInfo" => answer(request, move |request| self.info(request, scheme)).await,
            "GetSchema" => answer(request, move |request| self.schema(request, scheme)).await,
            "DoGet" => answer(request, move |request| self.get(request)).await,
            "ListFlights" => answer(request, move |request| self.list(request)).await,
            "DoPut" => {
                let mut grpc = Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
                grpc.client_streaming(service_fn(move |request| self.clone().put(request).boxed()), request).await
            }
            "DoAction" => answer(request, act).await,
            "Handshake" => handshake(self.caller(request.extensions()), request).await,
            _ => {
                let served =
                    "only Handshake, ListFlights, GetFlightInfo, GetSchema, DoGet, DoPut and DoAction are served";
                Status::unimplemented(served).into_http()
            }
        }
    }
}

fn act(request: Request<Action>) -> Result<Replies<Opaque>, Error> {
    Ok(stream::iter(sql::act(request.get_ref())?).map(Ok).boxed())
}

/// Returns the header that the client must send from now on. The access layer has checked the one that it has sent.
async fn handshake(caller: Arc<Caller>, request: http::Request<Body>) -> http::Response<Body> {
    let (head, mut body) = request.into_parts();
    // Arrow's C++ client fails if the call ends before it has closed its side.
    let closed = async { while let Some(Ok(_)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {} };
    let _ = tokio::time::timeout(HANDSHAKE_WAIT_MAX, closed).await;
    let mut response: http::Response<Body> = Status::ok("").into_http();
    if let Some(sent) = head.headers.get(AUTHORIZATION) {
        let mut credential = session_header(&caller, sent).unwrap_or_else(|| sent.clone());
        credential.set_sensitive(true);
        response.headers_mut().insert(AUTHORIZATION, credential);
    }
    response
}

/// The C++ and Java clients take only a `Bearer` header. A session token gets no new one, or it would never end.
fn session_header(caller: &Caller, sent: &http::HeaderValue) -> Option<http::HeaderValue> {
    if !sent.as_bytes().get(..5)?.eq_ignore_ascii_case(b"basic") {
        return None;
    }
    http::HeaderValue::from_str(&format!("Bearer {}", caller.session_token()?)).ok()
}

/// Serves a method with one request. On the wire, a single reply is a stream of one.
fn answer<Q, R>(
    request: http::Request<Body>,
    handle: impl Fn(Request<Q>) -> Result<Replies<R>, Error> + Send + 'static,
) -> BoxFuture<'static, http::Response<Body>>
where
    Q: prost::Message + Default + 'static,
    R: prost::Message + 'static,
{
    let mut grpc = Grpc::new(ProstCodec::<R, Q>::default()).max_decoding_message_size(COMMAND_BYTES_MAX);
    let service = service_fn(move |request| {
        ready(match handle(request) {
            Ok(replies) => Ok(Response::new(replies.map_err(Status::from).boxed())),
            Err(error) => Err(Status::from(error)),
        })
    });
    async move { grpc.server_streaming(service, request).await }.boxed()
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
