//! Middleware that authenticates every call of the client port, and ends streams whose rights are revoked.
//!
//! **Invariant.** A method that neither [`METHODS`] nor [`FLIGHT_METHODS`] lists needs the admin grant on the cluster.

use super::error;
use crate::{
    access::{Access, Caller, Denial, Need},
    tls::ClientConnection,
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::Frame;
use kvorum_api::Permission;
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{
    Extensions, Status,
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
enum Gate {
    /// Its handler, by the request.
    Handler,
    /// Its handler; the response is a stream, which ends with the denial after a revocation.
    Stream,
    /// Its handler, for each subscription; after a revocation the client must subscribe again.
    Subscriptions,
    /// This layer: it needs the action on the cluster.
    Cluster(Permission),
}

/// The methods of `kv.v1`, the most frequent first.
const METHODS: &[(&str, Gate)] = &[
    ("Kv/Get", Gate::Handler),
    ("Kv/Put", Gate::Handler),
    ("Kv/Delete", Gate::Handler),
    ("Kv/Increment", Gate::Handler),
    ("Kv/Batch", Gate::Handler),
    ("Kv/Scan", Gate::Stream),
    ("Kv/Handshake", Gate::Handler),
    ("KvStream/Exchange", Gate::Handler),
    ("Txn/Transact", Gate::Handler),
    ("Txn/Reserve", Gate::Handler),
    ("Txn/Renew", Gate::Handler),
    ("Txn/Release", Gate::Handler),
    ("Txn/ListTransactions", Gate::Handler),
    ("Leases/GrantLease", Gate::Handler),
    ("Leases/KeepLeaseAlive", Gate::Handler),
    ("Leases/RevokeLease", Gate::Handler),
    ("Leases/ListLeases", Gate::Handler),
    ("Locks/ClaimLock", Gate::Handler),
    ("Watch/Watch", Gate::Stream),
    ("ShardWatch/Follow", Gate::Subscriptions),
    ("Query/Aggregate", Gate::Stream),
    ("Query/Filter", Gate::Stream),
    ("Query/Mirrors", Gate::Handler),
    ("Query/RunShard", Gate::Cluster(Permission::Admin)),
    ("Auth/WhoAmI", Gate::Handler),
    ("Auth/CanI", Gate::Handler),
    ("Auth/CreateToken", Gate::Handler),
    ("Auth/Change", Gate::Handler),
    ("Auth/Describe", Gate::Cluster(Permission::Admin)),
    ("Keyspaces/Create", Gate::Handler),
    ("Keyspaces/Alter", Gate::Handler),
    ("Keyspaces/ListOptions", Gate::Handler),
    ("Keyspaces/RowCacheStats", Gate::Cluster(Permission::Monitor)),
    ("Drops/DropWith", Gate::Handler),
    ("Drops/Undrop", Gate::Handler),
    ("Drops/Purge", Gate::Handler),
    ("Drops/Protect", Gate::Handler),
    ("Drops/ListDrops", Gate::Handler),
    ("Backup/Catalog", Gate::Cluster(Permission::Admin)),
    ("Backup/Read", Gate::Stream),
    ("Backup/Record", Gate::Cluster(Permission::Admin)),
    ("Backup/Last", Gate::Cluster(Permission::Monitor)),
    ("Backup/BeginRestore", Gate::Cluster(Permission::Admin)),
    ("Backup/Load", Gate::Cluster(Permission::Admin)),
    ("Backup/FinishRestore", Gate::Cluster(Permission::Admin)),
    ("Backup/RestoreAccess", Gate::Cluster(Permission::Admin)),
    ("Admin/ListKeyspaces", Gate::Handler),
    ("Admin/ListNodes", Gate::Handler),
    ("Admin/Capabilities", Gate::Handler),
    ("Admin/CreateKeyspace", Gate::Handler),
    ("Admin/AlterKeyspace", Gate::Handler),
    ("Admin/DropKeyspace", Gate::Handler),
    ("Admin/NodeStatus", Gate::Cluster(Permission::Monitor)),
    ("Monitor/Sample", Gate::Cluster(Permission::Monitor)),
    ("Diagnostics/Check", Gate::Cluster(Permission::Monitor)),
    ("Diagnostics/InspectNode", Gate::Cluster(Permission::Monitor)),
    ("Diagnostics/BackupStatus", Gate::Cluster(Permission::Monitor)),
    ("Diagnostics/ListEvents", Gate::Cluster(Permission::Monitor)),
    ("Diagnostics/ListEventRecords", Gate::Cluster(Permission::Monitor)),
    ("Gossip/View", Gate::Cluster(Permission::Monitor)),
    ("Admin/ListOperators", Gate::Cluster(Permission::Monitor)),
    ("Admin/UpgradeStatus", Gate::Cluster(Permission::Monitor)),
    ("Admin/ListRecoveries", Gate::Cluster(Permission::Monitor)),
    ("Admin/MoveReplica", Gate::Cluster(Permission::Admin)),
    ("Admin/TransferLeader", Gate::Cluster(Permission::Admin)),
    ("Admin/CancelOperator", Gate::Cluster(Permission::Admin)),
    ("Admin/ChangeNode", Gate::Cluster(Permission::Admin)),
    ("Admin/FinalizeUpgrade", Gate::Cluster(Permission::Admin)),
    ("Admin/StartRepair", Gate::Cluster(Permission::Admin)),
    ("Admin/ForeseeRecovery", Gate::Cluster(Permission::Admin)),
    ("Admin/Recover", Gate::Cluster(Permission::Admin)),
    ("Recoveries/ListTorn", Gate::Cluster(Permission::Admin)),
];

/// The methods of Arrow Flight. The replies to reads are streams, also where the protocol has only one.
const FLIGHT_METHODS: &[(&str, Gate)] = &[
    ("Flight/DoGet", Gate::Stream),
    ("Flight/GetFlightInfo", Gate::Stream),
    ("Flight/GetSchema", Gate::Stream),
    ("Flight/DoPut", Gate::Handler),
    ("Flight/ListFlights", Gate::Handler),
    ("Flight/Handshake", Gate::Handler),
];

/// The caller that the layer found; anonymous for a request that did not pass it.
#[must_use]
pub fn caller(access: &Arc<Access>, extensions: &Extensions) -> Arc<Caller> {
    extensions.get::<Arc<Caller>>().cloned().unwrap_or_else(|| Arc::new(Caller::anonymous(access.clone(), "")))
}

/// Wraps a service in [`AccessService`].
#[derive(Clone)]
pub struct AccessLayer(pub Arc<Access>);

/// Passes on the calls of authenticated callers, with an `Arc<Caller>` in their extensions.
#[derive(Clone)]
pub struct AccessService<S> {
    access: Arc<Access>,
    inner: S,
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        AccessService { access: self.0.clone(), inner }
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
        let access = self.access.clone();
        let clone = self.inner.clone();
        // The instance that was found ready takes the call.
        let mut inner = std::mem::replace(&mut self.inner, clone);
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            if PUBLIC.iter().any(|prefix| head.uri.path().starts_with(prefix)) {
                return inner.call(http::Request::from_parts(head, body)).await;
            }
            let (caller, gate) = match admit(access, &mut head).await {
                Ok(admitted) => admitted,
                Err(denial) => return Ok(Status::from(denial).into_http()),
            };
            head.extensions.insert(caller.clone());
            let response = inner.call(http::Request::from_parts(head, body)).await?;
            if !matches!(gate, Gate::Stream | Gate::Subscriptions) || response.headers().contains_key("grpc-status") {
                return Ok(response);
            }
            let revoked = caller.revoked().map(move |why| if gate == Gate::Stream { why } else { Denial::Changed });
            Ok(response.map(|body| Body::new(RevocableBody(Some((body, revoked.boxed()))))))
        })
    }
}

async fn admit(access: Arc<Access>, head: &mut http::request::Parts) -> Result<(Arc<Caller>, Gate), Denial> {
    let method = head.uri.path().strip_prefix("/kv.v1.");
    let listed = METHODS.iter().find(|(name, _)| Some(*name) == method).or_else(|| {
        let method = head.uri.path().strip_prefix(crate::flight::PATH)?;
        FLIGHT_METHODS.iter().find(|(name, _)| name.strip_prefix("Flight/") == Some(method))
    });
    let (name, gate) = listed.copied().unwrap_or(("unknown", Gate::Cluster(Permission::Admin)));
    let mut caller = Caller::anonymous(access, name);
    if let Some(connection) = head.extensions.get::<ClientConnection>() {
        caller = caller.on(connection, || forwarded_for(&head.headers));
    }
    if let Some(header) = head.headers.remove(AUTHORIZATION) {
        caller.sign_in(header.as_bytes()).await?;
    }
    let session = caller.session()?;
    session.record_sign_in();
    if let Gate::Cluster(action) = gate {
        session.check(Need::cluster(action))?;
    }
    Ok((Arc::new(caller), gate))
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
        let status = error::to_status(denial.into());
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}
