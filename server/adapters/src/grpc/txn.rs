//! The `kv.v1.Txn` and `kv.v1.Leases` services.

use super::call::Call;
use kvorum_api::{ReadAt, Refused, Stamp, proto};
use kvorum_server_core::{
    error::Error,
    frontend::convert::from_proto,
    observability::metrics::Op,
    services::{
        snapshot::read_at,
        txn::{TxnOperation, TxnRequest, lock},
    },
};

pub async fn transact(call: &Call, request: proto::TransactRequest) -> Result<proto::TransactReply, Error> {
    let txn = call.txn()?;
    let (request, at) = call.parsed(Op::Txn, transaction(request))?;
    let has_writes = request.operations.iter().any(|it| it.step.written_key().is_some());
    let mut reply = match at {
        None => txn.transact(request).await?,
        Some(at) => {
            call.caller.include_call("Txn/Transact.at");
            Box::pin(txn.transact_at(request, &at)).await?
        }
    };
    call.summaries().screen_transaction(&mut reply, has_writes)?;
    Ok(reply)
}

fn transaction(request: proto::TransactRequest) -> Result<(TxnRequest, Option<ReadAt>), Error> {
    let transaction = TxnRequest {
        operations: operations(request.operations)?,
        id: request.request_id.as_ref().map(from_proto::request_id).transpose()?,
        reservation: request.reservation.map(|reservation| reservation.token),
        stamp: Stamp(request.stamp),
        ..TxnRequest::default()
    };
    Ok((transaction, read_at(request.at.as_ref())?))
}

fn operations<T: TryInto<TxnOperation, Error = Refused>>(messages: Vec<T>) -> Result<Vec<TxnOperation>, Error> {
    Ok(messages.into_iter().map(T::try_into).collect::<Result<_, _>>()?)
}

pub async fn reserve(call: &Call, request: proto::ReserveRequest) -> Result<proto::Reservation, Error> {
    let keys = call.parsed(Op::Reserve, operations(request.keys))?;
    Ok(proto::Reservation { token: call.txn()?.reserve(keys).await? })
}

pub async fn renew(call: &Call, request: proto::Reservation) -> Result<proto::ReservationReply, Error> {
    call.txn()?.renew(request.token).await?;
    Ok(proto::ReservationReply {})
}

pub async fn release(call: &Call, request: proto::Reservation) -> Result<proto::ReservationReply, Error> {
    call.txn()?.release(request.token).await?;
    Ok(proto::ReservationReply {})
}

pub async fn list(call: &Call, request: proto::ListTransactionsRequest) -> Result<proto::ListTransactionsReply, Error> {
    call.txn()?.list_transactions(&request.keyspace).await
}

pub async fn grant_lease(call: &Call, request: proto::GrantLeaseRequest) -> Result<proto::Lease, Error> {
    call.txn()?.grant_lease(&request.keyspace, request.ttl_ms).await
}

pub async fn keep_lease_alive(call: &Call, request: proto::LeaseRequest) -> Result<proto::Lease, Error> {
    call.txn()?.keep_lease_alive(&request.keyspace, request.id).await
}

pub async fn revoke_lease(call: &Call, request: proto::LeaseRequest) -> Result<proto::Lease, Error> {
    call.txn()?.revoke_lease(&request.keyspace, request.id).await
}

pub async fn list_leases(call: &Call, request: proto::ListLeasesRequest) -> Result<proto::ListLeasesReply, Error> {
    Ok(proto::ListLeasesReply { leases: call.txn()?.list_leases(&request.keyspace).await? })
}

pub async fn acquire_lock(call: &Call, request: proto::LockRequest) -> Result<proto::LockReply, Error> {
    lock::acquire(&call.txn()?, request, Box::pin(call.frontend.wait_for_drain())).await
}

pub async fn release_lock(call: &Call, request: proto::UnlockRequest) -> Result<proto::UnlockReply, Error> {
    lock::release(&call.txn()?, request).await
}

pub async fn proclaim(call: &Call, request: proto::ProclaimRequest) -> Result<proto::LockReply, Error> {
    lock::proclaim(&call.txn()?, request).await
}

pub async fn leader(call: &Call, request: proto::GetLeaderRequest) -> Result<proto::GetLeaderReply, Error> {
    lock::leader(&call.txn()?, request).await
}
