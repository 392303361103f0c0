//! The `kv.v1.Txn`, `kv.v1.Leases` and `kv.v1.Locks` services.

use super::{Reply, parsed};
use crate::rpc;
use kvorum_api::{Refused, Stamp, proto};
use kvorum_server_core::{
    error::Error,
    frontend::{
        Frontend,
        convert::{collection, from_proto},
    },
    observability::metrics::Op,
    services::txn::{Step, TxnCall, TxnOperation, TxnRequest},
};
use std::sync::Arc;
use tonic::{Request, Response};

#[derive(Clone)]
pub struct TxnService(pub Arc<Frontend>);

/// Evaluates `$body` with `$request` as the message, and `$call` as the caller's `TxnCall`.
macro_rules! serve {
    ($service:ident, $request:ident, |$call:ident| $body:expr) => {{
        let (metadata, extensions, $request) = $request.into_parts();
        let caller = rpc::caller(&$service.0.access, &extensions);
        let timeout = rpc::timeout(&metadata)?;
        let $call = TxnCall { frontend: &$service.0, caller: &caller, timeout, trace: rpc::traceparent(&metadata) };
        Ok(Response::new($body))
    }};
}

fn operations<T: TryInto<TxnOperation, Error = Refused>>(messages: Vec<T>) -> Result<Vec<TxnOperation>, Error> {
    Ok(messages.into_iter().map(T::try_into).collect::<Result<_, _>>()?)
}

pub(super) fn transaction(request: proto::TransactRequest) -> Result<TxnRequest, Error> {
    Ok(TxnRequest {
        operations: operations(request.operations)?,
        id: request.request_id.as_ref().map(from_proto::request_id).transpose()?,
        reservation: request.reservation.map(|reservation| reservation.token),
        stamp: Stamp(request.stamp),
        omits_deleted_values: false,
    })
}

#[tonic::async_trait]
impl proto::txn_server::Txn for TxnService {
    async fn transact(&self, request: Request<proto::TransactRequest>) -> Reply<proto::TransactReply> {
        let accepts_collections = rpc::accepts_collections(request.metadata());
        serve!(self, request, |call| {
            let transaction = parsed(&self.0, Op::Txn, transaction(request))?;
            let has_writes = transaction.operations.iter().any(|it| matches!(it.step, Step::Write { .. }));
            let mut reply = call.transact(transaction).await?;
            if !accepts_collections {
                collection::screen_transaction(&mut reply, has_writes).map_err(Error::from)?;
            }
            reply
        })
    }

    async fn reserve(&self, request: Request<proto::ReserveRequest>) -> Reply<proto::Reservation> {
        serve!(self, request, |call| {
            let keys = parsed(&self.0, Op::Reserve, operations(request.keys))?;
            proto::Reservation { token: call.reserve(keys).await? }
        })
    }

    async fn renew(&self, request: Request<proto::Reservation>) -> Reply<proto::ReservationReply> {
        serve!(self, request, |call| call.renew(request.token).await.map(|()| proto::ReservationReply {})?)
    }

    async fn release(&self, request: Request<proto::Reservation>) -> Reply<proto::ReservationReply> {
        serve!(self, request, |call| call.release(request.token).await.map(|()| proto::ReservationReply {})?)
    }

    async fn list_transactions(
        &self,
        request: Request<proto::ListTransactionsRequest>,
    ) -> Reply<proto::ListTransactionsReply> {
        serve!(self, request, |call| call.list_transactions(&request.keyspace).await?)
    }
}

#[tonic::async_trait]
impl proto::leases_server::Leases for TxnService {
    async fn grant_lease(&self, request: Request<proto::GrantLeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, request, |call| call.grant_lease(&request.keyspace, request.ttl_ms).await?)
    }

    async fn keep_lease_alive(&self, request: Request<proto::LeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, request, |call| call.keep_lease_alive(&request.keyspace, request.id).await?)
    }

    async fn revoke_lease(&self, request: Request<proto::LeaseRequest>) -> Reply<proto::Lease> {
        serve!(self, request, |call| call.revoke_lease(&request.keyspace, request.id).await?)
    }

    async fn list_leases(&self, request: Request<proto::ListLeasesRequest>) -> Reply<proto::ListLeasesReply> {
        serve!(self, request, |call| proto::ListLeasesReply { leases: call.list_leases(&request.keyspace).await? })
    }
}

#[tonic::async_trait]
impl proto::locks_server::Locks for TxnService {
    async fn claim_lock(&self, request: Request<proto::ClaimLockRequest>) -> Reply<proto::ClaimLockReply> {
        serve!(self, request, |call| call.claim_lock(&request.keyspace, &request.name, request.lease).await?)
    }
}
