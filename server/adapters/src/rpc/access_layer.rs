//! Middleware that authenticates every call of the client port, and ends streams whose rights are revoked.
//!
//! **Invariant.** A method that neither [`METHODS`] nor [`FLIGHT_METHODS`] lists needs the admin grant on the cluster.

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::Frame;
use kvorum_api::Permission;
use kvorum_server_core::{
    access::{Access, Caller, Denial, Need},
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
enum Judge {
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
const METHODS: &[(&str, Judge)] = &[
    ("Kv/Get", Judge::Handler),
    ("Kv/Put", Judge::Handler),
    ("Kv/Delete", Judge::Handler),
    ("Kv/Increment", Judge::Handler),
    ("Kv/Batch", Judge::Handler),
    ("Kv/Scan", Judge::Stream),
    ("Kv/Handshake", Judge::Handler),
    ("KvStream/Exchange", Judge::Handler),
    ("Txn/Transact", Judge::Handler),
    ("Txn/Reserve", Judge::Handler),
    ("Txn/Renew", Judge::Handler),
    ("Txn/Release", Judge::Handler),
    ("Txn/ListTransactions", Judge::Handler),
    ("Leases/GrantLease", Judge::Handler),
    ("Leases/KeepLeaseAlive", Judge::Handler),
    ("Leases/RevokeLease", Judge::Handler),
    ("Leases/ListLeases", Judge::Handler),
    ("Locks/ClaimLock", Judge::Handler),
    ("Collections/ReadCollection", Judge::Handler),
    ("Collections/WriteCollections", Judge::Handler),
    ("Watch/Watch", Judge::Stream),
    ("TransactionWatch/WatchTransactions", Judge::Stream),
    ("ShardWatch/Follow", Judge::Subscriptions),
    ("Sql/Select", Judge::Stream),
    ("Sql/FilterRows", Judge::Stream),
    ("Sql/RunShardTask", Judge::Cluster(Permission::Admin)),
    ("Query/Aggregate", Judge::Stream),
    ("Query/Filter", Judge::Stream),
    ("Query/Mirrors", Judge::Handler),
    ("Query/RunShard", Judge::Cluster(Permission::Admin)),
    ("SnapshotReads/GetAt", Judge::Handler),
    ("SnapshotReads/ScanAt", Judge::Stream),
    ("SnapshotReads/TransactAt", Judge::Handler),
    ("SnapshotQueries/AggregateAt", Judge::Stream),
    ("SnapshotQueries/FilterAt", Judge::Stream),
    ("SnapshotQueries/RunShardAt", Judge::Cluster(Permission::Admin)),
    ("Snapshots/CreateSnapshot", Judge::Handler),
    ("Snapshots/RenewSnapshot", Judge::Handler),
    ("Snapshots/ReleaseSnapshot", Judge::Handler),
    ("Snapshots/ListSnapshots", Judge::Handler),
    ("History/KeyHistory", Judge::Handler),
    ("History/DescribeHistory", Judge::Handler),
    ("History/ConfigureHistory", Judge::Handler),
    ("Indexes/CreateIndex", Judge::Handler),
    ("Indexes/DropIndex", Judge::Handler),
    ("Indexes/ListIndexes", Judge::Handler),
    ("Bounds/ConfigureBound", Judge::Handler),
    ("Bounds/DescribeBound", Judge::Handler),
    ("Bounds/ListBounds", Judge::Handler),
    ("Splits/CreatePlaced", Judge::Handler),
    ("Splits/AlterPlaced", Judge::Handler),
    ("Splits/ListPlacements", Judge::Handler),
    ("Splits/SplitShard", Judge::Cluster(Permission::Admin)),
    ("Splits/UnpinLeader", Judge::Cluster(Permission::Admin)),
    ("Consumers/Fetch", Judge::Handler),
    ("Consumers/Ack", Judge::Handler),
    ("Consumers/Nack", Judge::Handler),
    ("Consumers/Extend", Judge::Handler),
    ("Consumers/Create", Judge::Handler),
    ("Consumers/Reset", Judge::Handler),
    ("Consumers/Alter", Judge::Handler),
    ("Consumers/Pause", Judge::Handler),
    ("Consumers/Resume", Judge::Handler),
    ("Consumers/Delete", Judge::Handler),
    ("Consumers/Describe", Judge::Handler),
    ("Consumers/List", Judge::Handler),
    ("Hotspots/ListHot", Judge::Handler),
    ("Auth/WhoAmI", Judge::Handler),
    ("Auth/CanI", Judge::Handler),
    ("Auth/CreateToken", Judge::Handler),
    ("Auth/Change", Judge::Handler),
    ("Auth/Describe", Judge::Cluster(Permission::Admin)),
    ("Keyspaces/Create", Judge::Handler),
    ("Keyspaces/Alter", Judge::Handler),
    ("Keyspaces/ListOptions", Judge::Handler),
    ("Keyspaces/RowCacheStats", Judge::Cluster(Permission::Monitor)),
    ("Drops/DropWith", Judge::Handler),
    ("Drops/Undrop", Judge::Handler),
    ("Drops/Purge", Judge::Handler),
    ("Drops/Protect", Judge::Handler),
    ("Drops/ListDrops", Judge::Handler),
    ("Backup/Catalog", Judge::Cluster(Permission::Admin)),
    ("Backup/Read", Judge::Stream),
    ("Backup/Record", Judge::Cluster(Permission::Admin)),
    ("Backup/Last", Judge::Cluster(Permission::Monitor)),
    ("Backup/BeginRestore", Judge::Cluster(Permission::Admin)),
    ("Backup/Load", Judge::Cluster(Permission::Admin)),
    ("Restores/BeginPlaced", Judge::Cluster(Permission::Admin)),
    ("Restores/LoadRecords", Judge::Cluster(Permission::Admin)),
    ("Backup/FinishRestore", Judge::Cluster(Permission::Admin)),
    ("Backup/RestoreAccess", Judge::Cluster(Permission::Admin)),
    ("Admin/ListKeyspaces", Judge::Handler),
    ("Admin/ListNodes", Judge::Handler),
    ("Admin/Capabilities", Judge::Handler),
    ("Admin/CreateKeyspace", Judge::Handler),
    ("Admin/AlterKeyspace", Judge::Handler),
    ("Admin/DropKeyspace", Judge::Handler),
    ("Admin/NodeStatus", Judge::Cluster(Permission::Monitor)),
    ("Monitor/Sample", Judge::Cluster(Permission::Monitor)),
    ("Diagnostics/Check", Judge::Cluster(Permission::Monitor)),
    ("Diagnostics/InspectNode", Judge::Cluster(Permission::Monitor)),
    ("Diagnostics/BackupStatus", Judge::Cluster(Permission::Monitor)),
    ("Diagnostics/ListEvents", Judge::Cluster(Permission::Monitor)),
    ("Diagnostics/ListEventRecords", Judge::Cluster(Permission::Monitor)),
    ("Gossip/View", Judge::Cluster(Permission::Monitor)),
    ("Admin/ListOperators", Judge::Cluster(Permission::Monitor)),
    ("Admin/UpgradeStatus", Judge::Cluster(Permission::Monitor)),
    ("Admin/ListRecoveries", Judge::Cluster(Permission::Monitor)),
    ("Admin/MoveReplica", Judge::Cluster(Permission::Admin)),
    ("Admin/TransferLeader", Judge::Cluster(Permission::Admin)),
    ("Admin/CancelOperator", Judge::Cluster(Permission::Admin)),
    ("Admin/ChangeNode", Judge::Cluster(Permission::Admin)),
    ("Admin/FinalizeUpgrade", Judge::Cluster(Permission::Admin)),
    ("Admin/StartRepair", Judge::Cluster(Permission::Admin)),
    ("Admin/ForeseeRecovery", Judge::Cluster(Permission::Admin)),
    ("Admin/Recover", Judge::Cluster(Permission::Admin)),
    ("Recoveries/ListTorn", Judge::Cluster(Permission::Admin)),
];

/// The methods of Arrow Flight. The replies to reads are streams, also where the protocol has only one.
const FLIGHT_METHODS: &[(&str, Judge)] = &[
    ("Flight/DoGet", Judge::Stream),
    ("Flight/GetFlightInfo", Judge::Stream),
    ("Flight/GetSchema", Judge::Stream),
    ("Flight/DoPut", Judge::Handler),
    ("Flight/ListFlights", Judge::Handler),
    ("Flight/Handshake", Judge::Handler),
];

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
            let (caller, judge) = match authenticate(access, &mut head).await {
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

async fn authenticate(access: Arc<Access>, head: &mut http::request::Parts) -> Result<(Arc<Caller>, Judge), Denial> {
    let method = head.uri.path().strip_prefix("/kv.v1.");
    let listed = METHODS.iter().find(|(name, _)| Some(*name) == method).or_else(|| {
        let method = head.uri.path().strip_prefix(super::FLIGHT_PATH)?;
        FLIGHT_METHODS.iter().find(|(name, _)| name.strip_prefix("Flight/") == Some(method))
    });
    let (name, judge) = listed.copied().unwrap_or(("unknown", Judge::Cluster(Permission::Admin)));
    let mut caller = Caller::anonymous(access, name);
    if let Some(connection) = head.extensions.get::<ClientConnection>() {
        caller = caller.on(connection, || forwarded_for(&head.headers));
    }
    if let Some(header) = head.headers.remove(AUTHORIZATION) {
        caller.sign_in(header.as_bytes()).await?;
    }
    let authorizer = caller.authorizer()?;
    authorizer.record_sign_in();
    if let Judge::Cluster(action) = judge {
        authorizer.require(Need::cluster(action))?;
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
