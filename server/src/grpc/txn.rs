//! The `Txn`, `Leases` and `Locks` gRPC services.

use super::{access_layer::caller, deadline, error};
use crate::{frontend::{Frontend, txn::TxnCall, telemetry::traceparent}, observability::metrics::{Op, RequestMetrics}};
use kvorum_api::{frame::Failure, proto};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

/// Serves `kv.v1.Txn`, `kv.v1.Leases` and `kv.v1.Locks`.
#[derive(Clone)]
pub struct TxnService {
    frontend: Arc<Frontend>,
    metrics: Arc<RequestMetrics>,
}

impl TxnService {
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Self {
        TxnService { frontend, metrics: Arc::new(RequestMetrics::new()) }
    }
}

/// Admits a request as `$call`, runs `$body` with its message, and records it as operation `$op`.
macro_rules! serve {
    ($service:ident, $op:ident, $request:ident, |$call:ident| $body:expr) => {{
        let started = Instant::now();
        let frontend = &*$service.frontend;
        let (metadata, extensions, $request) = $request.into_parts();
        let run = async {
            let caller = caller(&frontend.access, &extensions);
            let bytes = prost::Message::encoded_len(&$request);
            let session = caller.session()?;
            let timeout = deadline::unary(&metadata, &frontend.limits, bytes).map_err(|it| error::refusal(&it))?;
            let $call = TxnCall::admit(frontend, &session, bytes, timeout.shard)?.with_trace(traceparent(&metadata));
            Result::<_, Failure>::Ok($body)
        };
        let result = run.await.map_err(error::to_status);
        $service.metrics.record_unary(Op::$op, started, &result);
        result.map(Response::new)
    }};
}

#[tonic::async_trait]
impl proto::txn_server::Txn for TxnService {
    async fn transact(&self, request: Request<proto::TransactRequest>) -> Reply<proto::TransactReply> {
        serve!(self, Txn, request, |call| call.transact(request).await?)
    }

    async fn reserve(&self, request: Request<proto::ReserveRequest>) -> Reply<proto::Reservation> {
        serve!(self, Reserve, request, |call| call.reserve(request).await?)
    }

    async fn renew(&self, request: Request<proto::Reservation>) -> Reply<proto::ReservationReply> {
        serve!(self, Reserve, request, |call| call.keep(request, true).await.map(|()| proto::ReservationReply {})?)
    }

    async fn release(&self, request: Request<proto::Reservation>) -> Reply<proto::ReservationReply> {
        serve!(self, Reserve, request, |call| call.keep(request, false).await.map(|()| proto::ReservationReply {})?)
    }

    async fn list_transactions(
        &self,
        request: Request<proto::ListTransactionsRequest>,
    ) -> Reply<proto::ListTransactionsReply> {
        serve!(self, Txn, request, |call| call.list_transactions(&request.keyspace).await?)
    }
}

#[tonic::async_trait]
impl proto::leases_server::Leases for TxnService {
    async fn grant_lease(&self, request: Request<proto::GrantLeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, Lease, request, |call| call.grant_lease(request).await?)
    }

    async fn keep_lease_alive(&self, request: Request<proto::LeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, Lease, request, |call| call.keep_lease(request, true).await?)
    }

    async fn revoke_lease(&self, request: Request<proto::LeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, Lease, request, |call| call.keep_lease(request, false).await?)
    }

    async fn list_leases(&self, request: Request<proto::ListLeasesRequest>) -> Reply<proto::ListLeasesReply> {
        serve!(self, Lease, request, |call| call.list_leases(&request.keyspace).await?)
    }
}

#[tonic::async_trait]
impl proto::locks_server::Locks for TxnService {
    async fn claim_lock(&self, request: Request<proto::ClaimLockRequest>) -> Reply<proto::ClaimLockReply> {
        serve!(self, Lease, request, |call| call.claim_lock(request).await?)
    }
}
