//! The HTTP/JSON adapter. `docs/guide/http.md` describes the API.
//!
//! ```text
//!   connection ─▶ origin ─▶ routes ─▶ credentials ─▶ body ─┬─ keys, scan, txn, query, watch ─▶ frontend and services
//!                                                          └─ admin ─▶ rpc ─▶ the gRPC admin calls
//! ```
//!
//! **Invariant.** No body is read before its caller is authenticated, and every error that a route returns states its
//! effect.

mod admin;
mod body;
mod change;
mod console;
mod consumers;
mod continuation;
mod history;
mod json;
mod keys;
mod leases;
mod locks;
mod many_keys;
mod openapi;
mod origin;
mod precondition;
mod problem;
mod query;
mod receipt;
mod request;
mod routes;
mod rpc;
mod scan;
mod session;
mod snapshots;
mod socket;
mod token;
mod txn;
mod watch;

use crate::rpc::LocalGrpc;
use body::{Budget, Content, Response};
use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::{
    HeaderMap,
    body::Incoming,
    header::{self, HeaderName, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use kvorum_server_core::{config::Config, connection::Connection, services::ServerContext, tls::ClientConnection};
use origin::OriginCheck;
use problem::Problem;
use request::Request;
use routes::Handler;
use socket::Socket;
use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};
use tokio::{sync::watch::Receiver, task::JoinSet, time::sleep};

const HEAD_BYTES_MAX: usize = 64 << 10;
/// How long a stopping node keeps an idle connection. A client that is using it gets `Connection: close` with its next
/// response. Closing at once could cut off a request on its way, and leave its outcome unknown.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Keep a browser from rendering, caching or embedding a response, whatever it holds. The console has its own policy.
const BROWSER_HEADERS: [(HeaderName, &str); 4] = [
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// What the connections of the listener share.
struct Server {
    context: Arc<ServerContext>,
    admin: LocalGrpc,
    origins: OriginCheck,
    /// For the bodies of requests that are not answered yet.
    requests: Budget,
    /// For the bodies of responses that are not sent yet.
    responses: Budget,
    stop: Receiver<bool>,
}

/// Serves the connections of `incoming` until it ends or `stop` is set, then finishes the requests in flight.
pub async fn serve(
    incoming: impl Stream<Item = Connection<ClientConnection>> + Send + 'static,
    context: Arc<ServerContext>,
    admin: LocalGrpc,
    config: &Config,
    stop: Receiver<bool>,
) {
    let bytes_max = config.limits.request_bytes_in_flight_max;
    let requests = Budget::new(bytes_max);
    let responses = Budget::new(bytes_max);
    let origins = OriginCheck::new(config);
    let server = Arc::new(Server { context, admin, origins, requests, responses, stop: stop.clone() });
    let mut incoming = Box::pin(incoming.take_until(grace_ended(stop)));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            connection = incoming.next() => {
                let Some(connection) = connection else { break };
                connections.spawn(serve_connection(server.clone(), connection).boxed());
            }
        }
    }
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

/// The whole response to a connection for which the port has no room.
#[must_use]
pub fn connection_refusal() -> Vec<u8> {
    let detail = "the node has too many connections: use fewer, or raise its limit of open files (ulimit -Hn)";
    let problem = Problem::new(hyper::StatusCode::SERVICE_UNAVAILABLE, "OVERLOADED", detail);
    let body = problem.with("limit", "open_files").with("retry", "later").with("retry_after_ms", 1_000).text();
    let head = format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: {}\r\ncontent-length: {}\r\nretry-after: 1\r\n\
         connection: close\r\n\r\n",
        problem::MEDIA_TYPE,
        body.len(),
    );
    [head.as_bytes(), &body[..]].concat()
}

/// A dropped sender also means shutdown.
async fn stopped(stop: &mut Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

async fn grace_ended(mut stop: Receiver<bool>) {
    stopped(&mut stop).await;
    sleep(STOP_GRACE).await;
}

async fn serve_connection(server: Arc<Server>, connection: Connection<ClientConnection>) {
    let mut stopping = pin!(grace_ended(server.stop.clone()));
    let idle_timeout = server.context.config.http_idle_timeout;
    let client = Arc::new(connection.info.clone());
    let service = service_fn(move |request| {
        let server = server.clone();
        let client = client.clone();
        async move { Ok::<_, Infallible>(server.respond(&client, request).await) }
    });
    let mut builder = http1::Builder::new();
    // Without `writev`, hyper would copy a response out of the buffer that the budget counts.
    builder.timer(TokioTimer::new()).max_buf_size(HEAD_BYTES_MAX).writev(true);
    // It runs from the end of the previous response, so it also closes idle connections.
    builder.header_read_timeout(idle_timeout);
    let mut http = builder.serve_connection(TokioIo::new(Socket::new(connection)), service);
    tokio::select! {
        biased;
        ended = &mut http => {
            if let Err(error) = ended {
                tracing::debug!(%error, "HTTP connection failed");
            }
            let socket = http.into_parts().io.into_inner();
            futures::future::select(pin!(socket.linger()), stopping).await;
        }
        () = &mut stopping => {
            std::pin::Pin::new(&mut http).graceful_shutdown();
            drop(http.await);
        }
    }
}

impl Server {
    async fn respond(
        &self,
        client: &ClientConnection,
        request: hyper::Request<Incoming>,
    ) -> hyper::Response<axum::body::Body> {
        let is_read = request.method().is_safe() || request.uri().path().ends_with("/query");
        let is_from_script = request.headers().contains_key("x-requested-with");
        let response = self.handle(client, request).await.unwrap_or_else(Problem::into_response);
        let (mut head, content) = response.into_parts();
        let body = match content {
            Content::Events(events) => {
                let account = client.account.clone();
                axum::body::Body::from_stream(events.map(move |chunk| Ok::<_, Infallible>(account.hold(chunk))))
            }
            Content::Full(bytes) => match self.responses.hold(bytes) {
                Ok(bytes) => client.account.hold(bytes).into(),
                Err(refused) => {
                    let problem = Problem::from(refused);
                    let problem = if is_read { problem } else { problem.with_unknown_effect() };
                    let response = problem.into_text_response().into_parts();
                    head = response.0;
                    response.1.into()
                }
            },
        };
        for (name, value) in BROWSER_HEADERS {
            head.headers.entry(name).or_insert(HeaderValue::from_static(value));
        }
        if *self.stop.borrow() {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        // A challenge for a password would make the browser open its own dialog over the page.
        if is_from_script && head.status == hyper::StatusCode::UNAUTHORIZED {
            head.headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"kvorum\""));
        }
        hyper::Response::from_parts(head, body)
    }

    async fn handle(&self, client: &ClientConnection, request: hyper::Request<Incoming>) -> Result<Response, Problem> {
        let (head, body) = request.into_parts();
        if let Some(file) = console::file(&head) {
            return Ok(file);
        }
        self.origins.check(&head)?;
        let (route, captures) = routes::find(head.method.as_str(), head.uri.path())?;
        let result = match Request::new(self, client, &head, route, captures).await {
            Ok(request) => Self::dispatch(request, body).await,
            Err(problem) => Err(problem),
        };
        match result {
            Err(problem) if route.handler == Handler::Watch && problem.is_transient() && watch::reconnects(&head) => {
                Ok(watch::retry_later(&head, problem))
            }
            result => result,
        }
    }

    async fn dispatch(mut request: Request<'_>, body: Incoming) -> Result<Response, Problem> {
        let _held = request.read_body(body).await?;
        if request.head.headers.contains_key("idempotency-key") {
            // Its request id is dated by this node.
            let frontend = request.frontend();
            frontend.node.wait_for_clock_check(frontend.limits.request_timeout_default).await;
        }
        // Only the most frequent routes are left unboxed, to keep this future small.
        let result = match request.route.handler {
            Handler::Get => keys::get(&request).await,
            Handler::Put | Handler::Delete | Handler::Increment | Handler::Patch => keys::write(&request).boxed().await,
            Handler::Scan => request.until_revoked(scan::page(&request)).boxed().await,
            Handler::GetMany => many_keys::get(&request).boxed().await,
            Handler::DeleteRange => many_keys::delete_range(&request).boxed().await,
            Handler::Transact => txn::transact(&request).boxed().await,
            Handler::GrantLease => leases::grant(&request).boxed().await,
            Handler::KeepLeaseAlive => leases::keep_alive(&request).boxed().await,
            Handler::RevokeLease => leases::revoke(&request).boxed().await,
            Handler::ListLeases => leases::list(&request).boxed().await,
            Handler::Lock => locks::acquire(&request).boxed().await,
            Handler::Unlock => locks::release(&request).boxed().await,
            Handler::Proclaim => locks::proclaim(&request).boxed().await,
            Handler::GetLeader => locks::leader(&request).boxed().await,
            Handler::CreateSnapshot => snapshots::create(&request).boxed().await,
            Handler::RenewSnapshot => snapshots::renew(&request).boxed().await,
            Handler::ReleaseSnapshot => snapshots::release(&request).boxed().await,
            Handler::ListSnapshots => snapshots::list(&request).boxed().await,
            Handler::KeyHistory => history::versions(&request).boxed().await,
            Handler::FetchBatch => consumers::fetch(&request).boxed().await,
            Handler::Query => request.until_revoked(query::run(&request)).boxed().await,
            Handler::Watch => watch::open(&request).boxed().await,
            Handler::Admin { bound } => admin::call(&request, bound).boxed().await,
            Handler::OpenApi => Ok(body::response(body::JSON, openapi::text(), HeaderMap::new())),
        };
        // Also for an error: an absent key or a failed condition is something that the session has seen.
        let session = receipt::session_header(&request);
        match result {
            Ok(mut response) => {
                response.headers_mut().extend(session);
                Ok(response)
            }
            Err(problem) => Err(problem.with_headers(session.into_iter().collect())),
        }
    }
}
