//! The `kv.v1.SnapshotReads` service: gets, scans and transactions at a moment.

use super::{Replies, Reply, kv, parsed, txn};
use crate::rpc;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::{ReadAt, proto};
use kvorum_server_core::{
    error::Error,
    frontend::{
        Frontend,
        convert::{collection, from_proto, malformed},
    },
    observability::metrics::Op,
    services::{
        scan,
        snapshot::{self, point_read, point_read::VersionsRequest},
        txn::TxnCall,
    },
};
use std::sync::Arc;
use tonic::{Request, Response, metadata::MetadataMap};

pub struct SnapshotReadsService(pub Arc<Frontend>);

/// Joins a wrapped request with its moment, which it must have.
fn with_moment<T>(request: Result<T, Error>, at: Option<proto::ReadAt>) -> Result<(T, ReadAt), Error> {
    let request = request?;
    match snapshot::read_at(at.as_ref())? {
        Some(at) => Ok((request, at)),
        None => Err(malformed("at", "is missing: name a snapshot, a time, an age or new_snapshot").into()),
    }
}

pub(super) fn versions_request(
    request: proto::KeyHistoryRequest,
    metadata: &MetadataMap,
) -> Result<VersionsRequest, Error> {
    let mut header = from_proto::read_header(request.header)?;
    kv::complete(&mut header, metadata)?;
    Ok(VersionsRequest { header, key: request.key, limit: request.limit, before: request.before })
}

#[tonic::async_trait]
impl proto::snapshot_reads_server::SnapshotReads for SnapshotReadsService {
    async fn get_at(&self, request: Request<proto::GetAtRequest>) -> Reply<proto::GetAtReply> {
        let (metadata, extensions, request) = request.into_parts();
        let get = kv::get_request(request.get.unwrap_or_default(), &metadata);
        let (get, at) = parsed(&self.0, Op::Get, with_moment(get, request.at))?;
        let reply = point_read::get(&self.0, &rpc::caller(&self.0.access, &extensions), get, &at).await?;
        if !rpc::accepts_collections(&metadata)
            && let Some(get) = &reply.get
        {
            collection::refuse(&get.entry).map_err(Error::from)?;
        }
        Ok(Response::new(reply))
    }

    type ScanAtStream = Replies<proto::ScanAtReply>;

    async fn scan_at(&self, request: Request<proto::ScanAtRequest>) -> Reply<Self::ScanAtStream> {
        let (metadata, extensions, request) = request.into_parts();
        let scan = kv::scan_request(request.scan.unwrap_or_default(), &metadata);
        let (scan, at) = parsed(&self.0, Op::Scan, with_moment(scan, request.at))?;
        let skips_leased = scan.skips_leased;
        let caller = rpc::caller(&self.0.access, &extensions);
        let (pages, moment) = scan::open_at(&self.0, &caller, scan, Some(&at)).await?;
        let pages = kv::screen_scan(pages, &metadata);
        let mut scope = moment.map(|moment| moment.scope());
        let replies = pages.map_ok(move |page| proto::ScanAtReply { scan: Some(page), scope: scope.take() });
        Ok(kv::scan_response(replies.err_into().boxed(), skips_leased))
    }

    async fn transact_at(&self, request: Request<proto::TransactAtRequest>) -> Reply<proto::TransactAtReply> {
        let (metadata, extensions, request) = request.into_parts();
        let transaction = txn::transaction(request.transact.unwrap_or_default());
        let (transaction, at) = parsed(&self.0, Op::Txn, with_moment(transaction, request.at))?;
        let caller = rpc::caller(&self.0.access, &extensions);
        let timeout = rpc::timeout(&metadata)?;
        let call = TxnCall { frontend: &self.0, caller: &caller, timeout, trace: rpc::traceparent(&metadata) };
        let mut reply = call.transact_at(transaction, &at).await?;
        if !rpc::accepts_collections(&metadata)
            && let Some(transact) = &mut reply.transact
        {
            collection::screen_transaction(transact, false).map_err(Error::from)?;
        }
        Ok(Response::new(reply))
    }
}
