//! Middleware that authenticates every call of the client port, and ends streams whose rights are revoked.
//!
//! **Invariant.** A method that is not listed needs the admin grant on the cluster.

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::Frame;
use kvorum_api::Permission;
use kvorum_server_core::{
    access::{Access, Caller, Credential, Denial, Need},
    error::Error,
    tls::ClientConnection,
};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{
    Status,
    body::Body,
    codegen::http::{self, HeaderMap, header::AUTHORIZATION},
    metadata::MetadataMap,
};
use tower::{Layer, Service};

/// The user that a node forwards a write for.
const FORWARDED_FOR: &str = "kvorum-principal-bin";

/// Health checks and reflection reveal nothing about the data, and need no credentials.
const PUBLIC: [&str; 2] = ["/grpc.health.v1.", "/grpc.reflection."];

/// Who judges a call once its caller is authenticated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Judge {
    /// Its handler, by the request.
    Handler,
    /// Its handler; the response is a stream, which ends with the denial after a revocation.
    Stream,
    /// Its handler, for each subscription; after a revocation the client must subscribe again.
    Subscriptions,
    /// This layer: it needs the action on the cluster.
    Cluster(Permission),
    /// This layer: only another node may call it.
    Node,
}

/// The methods of Arrow Flight. The replies to reads are streams, also where the protocol has only one.
const FLIGHT_METHODS: &[(&str, Judge)] = &[
    ("Flight/DoGet", Judge::Stream),
    ("Flight/GetFlightInfo", Judge::Stream),
    ("Flight/GetSchema", Judge::Stream),
    ("Flight/DoPut", Judge::Handler),
    ("Flight/ListFlights", Judge::Handler),
    ("Flight/DoAction", Judge::Handler),
    (FLIGHT_HANDSHAKE, Judge::Handler),
];

/// The only method whose handler sees the credential, which it returns to the caller.
const FLIGHT_HANDSHAKE: &str = "Flight/Handshake";

/// Wraps a service in `AccessService`.
#[derive(Clone)]
pub struct AccessLayer {
    pub access: Arc<Access>,
    /// The name and the judge of a method of `kv.v1`, by a path such as `Kv/Get`.
    pub find_method: fn(&str) -> Option<(&'static str, Judge)>,
}

/// Passes on the calls of authenticated callers, with an `Arc<Caller>` in their extensions.
#[derive(Clone)]
pub struct AccessService<S> {
    layer: AccessLayer,
    inner: S,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        AccessService { layer: self.clone(), inner }
    }
}

impl<S, B> Service<http::Request<B>> for AccessService<S>
where
    S: Service<http::Request<B>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    B: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let layer = self.layer.clone();
        let clone = self.inner.clone();
        // The instance that was found ready takes the call.
        let mut inner = std::mem::replace(&mut self.inner, clone);
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            if PUBLIC.iter().any(|prefix| head.uri.path().starts_with(prefix)) {
                return inner.call(http::Request::from_parts(head, body)).await;
            }
            let (caller, judge) = match authenticate(layer, &mut head).await {
                Ok(found) => found,
                Err(denial) => return Ok(Status::from(Error::from(denial)).into_http()),
            };
            head.extensions.insert(caller.clone());
            let response = inner.call(http::Request::from_parts(head, body)).await?;
            if !matches!(judge, Judge::Stream | Judge::Subscriptions) || response.headers().contains_key("grpc-status")
            {
                return Ok(response);
            }
            let revoked = caller.revoked().map(move |why| if judge == Judge::Stream { why } else { Denial::Changed });
            Ok(response.map(|body| Body::new(RevocableBody(Some((body, revoked.boxed()))))))
        })
    }
}

async fn authenticate(layer: AccessLayer, head: &mut http::request::Parts) -> Result<(Arc<Caller>, Judge), Denial> {
    let method = head.uri.path().strip_prefix("/kv.v1.");
    let listed = method.and_then(layer.find_method).or_else(|| {
        let method = head.uri.path().strip_prefix(super::FLIGHT_PATH)?;
        FLIGHT_METHODS.iter().find(|(name, _)| name.strip_prefix("Flight/") == Some(method)).copied()
    });
    let (name, judge) = listed.unwrap_or(("unknown", Judge::Cluster(Permission::Admin)));
    let mut caller = Caller::anonymous(layer.access, name);
    if let Some(connection) = head.extensions.get::<ClientConnection>() {
        caller = caller.on(connection, || forwarded_for(&head.headers));
    }
    if let Some(header) = head.headers.remove(AUTHORIZATION) {
        caller.sign_in(header.as_bytes()).await?;
        if name == FLIGHT_HANDSHAKE {
            head.headers.insert(AUTHORIZATION, header);
        }
    }
    let authorizer = caller.authorizer()?;
    authorizer.record_sign_in();
    if let Judge::Cluster(action) = judge {
        authorizer.require(Need::cluster(action))?;
    }
    if judge == Judge::Node && !matches!(caller.credential, Credential::Node(_)) {
        let fix = "upgrade the library or kvctl, or generate the client from the current .proto files";
        return Err(authorizer.forbid(&format!("called a method that is served only to nodes: {fix}, and call {name}")));
    }
    Ok((Arc::new(caller), judge))
}

fn forwarded_for(headers: &HeaderMap) -> Option<Arc<str>> {
    let header =
        HeaderMap::from_iter([(http::HeaderName::from_static(FORWARDED_FOR), headers.get(FORWARDED_FOR)?.clone())]);
    let name = MetadataMap::from_headers(header).get_bin(FORWARDED_FOR)?.to_bytes().ok()?;
    str::from_utf8(&name).ok().filter(|name| (1..256).contains(&name.len())).map(Arc::from)
}

/// A response body and the future that cuts it short; `None` once it has ended.
struct RevocableBody(Option<(Body, BoxFuture<'static, Denial>)>);

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some((body, revoked)) = &mut self.0 else { return Poll::Ready(None) };
        let Poll::Ready(denial) = revoked.poll_unpin(context) else { return Pin::new(body).poll_frame(context) };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        let status = Status::from(Error::from(denial));
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}
