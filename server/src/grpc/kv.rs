//! The unary `Kv` gRPC service: get, put, delete, increment, batch and scan.
//!
//! **Invariant.** Every response carries a receipt or an error status with the effect. A write that times out still
//! gets a response with what is known about it.

use super::{access_layer::caller, admin::describe, deadline, error, scan};
use crate::{access::Session, frontend::{Frontend, kv::{Timeout, Write}, telemetry::traceparent}, observability::metrics::{Op, RequestMetrics}};
use kvorum_api::{
    Mode, ReadError, Refused, Stamp,
    proto::{self, operation::Kind},
};
use kvorum_client::forward::SKIP_LEASED;
use prost::Message;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataMap};

/// Serves `kv.v1.Kv`.
pub struct KvService {
    frontend: Arc<Frontend>,
    metrics: RequestMetrics,
}

impl KvService {
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Self {
        KvService { frontend, metrics: RequestMetrics::new() }
    }

    async fn write<R: Message>(
        &self,
        op: Op,
        request: Request<R>,
        parts: impl FnOnce(R) -> (Option<proto::RequestHeader>, Option<proto::RequestId>, Vec<proto::Operation>),
    ) -> Result<Response<proto::WriteReply>, Status> {
        let started = Instant::now();
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let (mut header, request_id, operations) = parts(request);
        add_trace(&mut header, &metadata);
        let write = Write { op, bytes, header, request_id, operations };
        let result = async {
            let caller = caller(&self.frontend.access, &extensions);
            self.frontend.write(&caller, write, timeout(&metadata)?).await.map_err(error::to_status)
        };
        let result = result.await;
        self.metrics.record_unary(op, started, &result);
        result.map(Response::new)
    }

    async fn try_get(&self, request: Request<proto::GetRequest>) -> Result<proto::GetReply, Status> {
        let (metadata, extensions, mut request) = request.into_parts();
        add_trace(&mut request.header, &metadata);
        let caller = caller(&self.frontend.access, &extensions);
        self.frontend.get(&caller, request, timeout(&metadata)?).await.map_err(error::to_status)
    }

    async fn try_scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<scan::ScanStream>, Status> {
        let (metadata, extensions, mut request) = request.into_parts();
        add_trace(&mut request.header, &metadata);
        let caller = caller(&self.frontend.access, &extensions);
        let skips_leased = metadata.contains_key(SKIP_LEASED);
        let stream = scan::open(&self.frontend, &caller, request, timeout(&metadata)?, skips_leased).await?;
        let mut response = Response::new(stream);
        if skips_leased {
            response.metadata_mut().insert(SKIP_LEASED, tonic::metadata::MetadataValue::from_static("1"));
        }
        Ok(response)
    }

    async fn try_handshake(
        &self,
        session: &Session<'_>,
        request: &proto::HandshakeRequest,
        time_limit: Timeout,
    ) -> Result<proto::HandshakeReply, ReadError> {
        let node = &self.frontend.node;
        node.wait_for_clock_check(time_limit.unwrap_or(self.frontend.limits.request_timeout_default)).await;
        let time_doubt = node.time_doubt();
        let has_later_stamp = match self.frontend.observe(Stamp(request.stamp)) {
            Ok(()) => false,
            // This node cannot judge the stamp, and the client keeps the later of the two.
            Err(Refused::StampAhead { .. }) if time_doubt.is_some() => true,
            Err(refused) => return Err(refused.into()),
        };
        let mut table = self.frontend.router.table();
        if let Some(unknown) = request.keyspaces.iter().find(|name| session.sees(name) && table.keyspace(name).is_err())
        {
            let timeout = self.frontend.limits.request_timeout_default;
            table = self.frontend.table_for(unknown, request.encoded_len(), timeout).await?;
        }
        // The client would date its request ids by this node's stamp. AP keyspaces take none.
        let is_cp = |name: &String| session.sees(name) && table.keyspace(name).is_ok_and(|it| it.row.mode == Mode::Cp);
        if let Some(why) = time_doubt
            && !has_later_stamp
            && request.keyspaces.iter().any(is_cp)
        {
            return Err(ReadError::ClockSuspect { why });
        }
        let mut keyspaces = describe::keyspaces(&table, &request.keyspaces);
        keyspaces.retain(|keyspace| session.sees(&keyspace.name));
        Ok(proto::HandshakeReply {
            cluster: self.frontend.cluster.to_string(),
            node: self.frontend.id.0,
            stamp: node.stamp().0,
            keyspaces,
            build: crate::BUILD.to_owned(),
            nodes: describe::nodes(&table),
            map_revision: table.map.revision,
        })
    }
}

fn timeout(metadata: &MetadataMap) -> Result<Timeout, Status> {
    deadline::grpc_timeout(metadata).map_err(|refused| error::refused(&refused))
}

/// A header without a trace context gets that of the call's metadata.
fn add_trace(header: &mut Option<proto::RequestHeader>, metadata: &MetadataMap) {
    if let Some(header) = header.as_mut().filter(|header| header.traceparent.is_empty()) {
        header.traceparent = traceparent(metadata);
    }
}

fn single_operation(kind: Kind) -> Vec<proto::Operation> {
    vec![proto::Operation { kind: Some(kind) }]
}

#[tonic::async_trait]
impl proto::kv_server::Kv for KvService {
    async fn handshake(
        &self,
        request: Request<proto::HandshakeRequest>,
    ) -> Result<Response<proto::HandshakeReply>, Status> {
        let started = Instant::now();
        let caller = caller(&self.frontend.access, request.extensions());
        let time_limit = timeout(request.metadata())?;
        let result = self.try_handshake(&caller.session()?, request.get_ref(), time_limit).await;
        let result = result.map_err(|error| error::read_error(&error));
        self.metrics.record_unary(Op::Handshake, started, &result);
        result.map(Response::new)
    }

    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetReply>, Status> {
        let started = Instant::now();
        let result = self.try_get(request).await;
        self.metrics.record_unary(Op::Get, started, &result);
        result.map(Response::new)
    }

    async fn put(&self, request: Request<proto::PutRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let put = |put: Option<_>| single_operation(Kind::Put(put.unwrap_or_default()));
        self.write(Op::Put, request, |request| (request.header, request.request_id, put(request.put))).await
    }

    async fn delete(&self, request: Request<proto::DeleteRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let delete = |delete: Option<_>| single_operation(Kind::Delete(delete.unwrap_or_default()));
        self.write(Op::Delete, request, |request| (request.header, request.request_id, delete(request.delete))).await
    }

    async fn increment(
        &self,
        request: Request<proto::IncrementRequest>,
    ) -> Result<Response<proto::WriteReply>, Status> {
        let add = |increment: Option<_>| single_operation(Kind::Increment(increment.unwrap_or_default()));
        self.write(Op::Increment, request, |request| (request.header, request.request_id, add(request.increment))).await
    }

    async fn batch(&self, request: Request<proto::BatchRequest>) -> Result<Response<proto::WriteReply>, Status> {
        self.write(Op::Batch, request, |request| (request.header, request.request_id, request.operations)).await
    }

    type ScanStream = scan::ScanStream;

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let started = Instant::now();
        let result = self.try_scan(request).await;
        self.metrics.record_unary(Op::Scan, started, &result);
        result
    }
}
