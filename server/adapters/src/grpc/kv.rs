//! The unary `kv.v1.Kv` service: handshake, get, put, delete, increment, batch and scan.

use super::{Replies, Reply, parsed};
use crate::rpc;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::proto::{self, operation::Kind};
use kvorum_client::forward::SKIP_LEASED;
use kvorum_server_core::{
    error::Error,
    frontend::{
        Frontend, GetRequest, RequestHeader, ScanRequest, WriteRequest,
        convert::{collection, from_proto},
    },
    observability::metrics::Op,
    services::{
        handshake::handshake,
        scan::{self, ScanStream},
    },
};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{
    Request, Response,
    metadata::{MetadataMap, MetadataValue},
};

pub struct KvService(pub Arc<Frontend>);

/// Adds what travels as the call's metadata: the timeout, and the trace context unless the header has one.
pub(super) fn complete(header: &mut RequestHeader, metadata: &MetadataMap) -> Result<(), Error> {
    header.timeout = rpc::timeout(metadata)?;
    if header.trace.is_empty() {
        header.trace = rpc::traceparent(metadata);
    }
    Ok(())
}

pub(super) fn get_request(request: proto::GetRequest, metadata: &MetadataMap) -> Result<GetRequest, Error> {
    let mut header = from_proto::read_header(request.header)?;
    complete(&mut header, metadata)?;
    Ok(GetRequest { header, key: request.key, level: from_proto::read_level(request.level)? })
}

fn write_request(op: Op, request: proto::BatchRequest, metadata: &MetadataMap) -> Result<WriteRequest, Error> {
    let (mut header, ack) = from_proto::write_header(request.header)?;
    complete(&mut header, metadata)?;
    let id = request.request_id.as_ref().map(from_proto::request_id).transpose()?;
    let operations = request.operations.into_iter().map(from_proto::operation).collect::<Result<_, _>>()?;
    Ok(WriteRequest { header, operations, id, ack, op })
}

pub(super) fn scan_request(request: proto::ScanRequest, metadata: &MetadataMap) -> Result<ScanRequest, Error> {
    let mut request = ScanRequest { skips_leased: metadata.contains_key(SKIP_LEASED), ..from_proto::scan(request)? };
    complete(&mut request.header, metadata)?;
    Ok(request)
}

/// Ends a scan at the first collection, unless the caller accepts those.
pub(super) fn screen_scan(pages: ScanStream, metadata: &MetadataMap) -> ScanStream {
    if rpc::accepts_collections(metadata) {
        return pages;
    }
    let screen = |page: Result<proto::ScanReply, Error>| -> Result<proto::ScanReply, Error> {
        let page = page?;
        collection::refuse(&page.entries)?;
        Ok(page)
    };
    pages.map(screen).boxed()
}

/// Confirms that leased keys are left out, which an older node would not.
pub(super) fn scan_response<T>(replies: Replies<T>, skips_leased: bool) -> Response<Replies<T>> {
    let mut response = Response::new(replies);
    if skips_leased {
        response.metadata_mut().insert(SKIP_LEASED, MetadataValue::from_static("1"));
    }
    response
}

fn batch_of(
    header: Option<proto::RequestHeader>,
    request_id: Option<proto::RequestId>,
    kind: Kind,
) -> proto::BatchRequest {
    proto::BatchRequest { header, request_id, operations: vec![proto::Operation { kind: Some(kind) }] }
}

impl KvService {
    async fn write(&self, op: Op, request: Request<proto::BatchRequest>) -> Reply<proto::WriteReply> {
        let (metadata, extensions, request) = request.into_parts();
        let request = parsed(&self.0, op, write_request(op, request, &metadata))?;
        let mut reply = self.0.write(&rpc::caller(&self.0.access, &extensions), request).await?;
        if !rpc::accepts_collections(&metadata) {
            collection::screen_write(&mut reply);
        }
        Ok(Response::new(reply))
    }
}

#[tonic::async_trait]
impl proto::kv_server::Kv for KvService {
    async fn handshake(&self, request: Request<proto::HandshakeRequest>) -> Reply<proto::HandshakeReply> {
        let started = Instant::now();
        let caller = rpc::caller(&self.0.access, request.extensions());
        let reply = handshake(&self.0, &caller, request.get_ref(), rpc::timeout(request.metadata())?).await;
        self.0.metrics.record_result(Op::Handshake, started, &reply);
        Ok(Response::new(reply?))
    }

    async fn get(&self, request: Request<proto::GetRequest>) -> Reply<proto::GetReply> {
        let (metadata, extensions, request) = request.into_parts();
        let request = parsed(&self.0, Op::Get, get_request(request, &metadata))?;
        let reply = self.0.get(&rpc::caller(&self.0.access, &extensions), request).await?;
        if !rpc::accepts_collections(&metadata) {
            collection::refuse(&reply.entry).map_err(Error::from)?;
        }
        Ok(Response::new(reply))
    }

    async fn put(&self, request: Request<proto::PutRequest>) -> Reply<proto::WriteReply> {
        let batch = request.map(|it| batch_of(it.header, it.request_id, Kind::Put(it.put.unwrap_or_default())));
        self.write(Op::Put, batch).await
    }

    async fn delete(&self, request: Request<proto::DeleteRequest>) -> Reply<proto::WriteReply> {
        let batch = request.map(|it| batch_of(it.header, it.request_id, Kind::Delete(it.delete.unwrap_or_default())));
        self.write(Op::Delete, batch).await
    }

    async fn increment(&self, request: Request<proto::IncrementRequest>) -> Reply<proto::WriteReply> {
        let batch =
            request.map(|it| batch_of(it.header, it.request_id, Kind::Increment(it.increment.unwrap_or_default())));
        self.write(Op::Increment, batch).await
    }

    async fn batch(&self, request: Request<proto::BatchRequest>) -> Reply<proto::WriteReply> {
        self.write(Op::Batch, request).await
    }

    type ScanStream = Replies<proto::ScanReply>;

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Reply<Self::ScanStream> {
        let (metadata, extensions, request) = request.into_parts();
        let request = parsed(&self.0, Op::Scan, scan_request(request, &metadata))?;
        let skips_leased = request.skips_leased;
        let stream = scan::open(&self.0, &rpc::caller(&self.0.access, &extensions), request).await?;
        Ok(scan_response(screen_scan(stream, &metadata).err_into().boxed(), skips_leased))
    }
}
