//! The unary `Kv` gRPC service: get, put, delete, increment, batch and scan.
//!
//! **Invariant.** Every response carries a receipt or an error status with the effect. A write that times out still
//! gets a response with what is known about it.

use super::{access_layer::caller, admin::describe, deadline, error, scan};
use crate::{
    access::{Need, Session},
    frontend::{
        Frontend, RequestHeader,
        convert::{from_proto, to_proto, validate},
        dispatch::{Deadline, Mutations, WriteRequest},
        forward::{can_forward_read, can_forward_write},
    },
    observability::metrics::{Op, RequestMetrics},
};
use bytes::Bytes;
use kvorum_api::{
    ReadError, Stamp,
    frame::{Failure, Operation, Outcome},
    proto,
};
use kvorum_client::forward::Reply;
use prost::Message as _;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::{Extensions, Request, Response, Status, metadata::MetadataMap};
use tracing::Instrument as _;

/// Serves `kv.v1.Kv`.
pub struct KvService {
    frontend: Arc<Frontend>,
    metrics: RequestMetrics,
}

/// A put, delete, increment or batch request.
struct Write {
    op: Op,
    metadata: MetadataMap,
    extensions: Extensions,
    bytes: usize,
    header: Option<proto::RequestHeader>,
    request_id: Option<proto::RequestId>,
    operations: Vec<proto::Operation>,
}

impl KvService {
    #[must_use]
    pub fn new(frontend: Arc<Frontend>) -> Self {
        KvService { frontend, metrics: RequestMetrics::new() }
    }

    fn deadline(&self, metadata: &MetadataMap, bytes: usize) -> Result<Deadline, kvorum_api::Refused> {
        let timeouts = deadline::unary(metadata, &self.frontend.limits, bytes)?;
        Ok(Deadline { shard_timeout: timeouts.shard, expires_at: Instant::now() + timeouts.frontend })
    }

    async fn write(&self, write: Write) -> Result<Response<proto::WriteReply>, Status> {
        let (started, op) = (Instant::now(), write.op);
        let result = self.try_write(write).await.map_err(error::to_status);
        self.metrics.record_unary(op, started, &result);
        result.map(Response::new)
    }

    async fn try_write(&self, write: Write) -> Result<proto::WriteReply, Failure> {
        let refused = |error| error::refusal(&error);
        let (mut header, options) = RequestHeader::from_proto(write.header).map_err(refused)?;
        let mut id = write.request_id.as_ref().map(from_proto::request_id).transpose().map_err(refused)?;
        let operations = write.operations.iter().cloned().map(from_proto::operation);
        let operations: Vec<Operation> = operations.collect::<Result<_, _>>().map_err(refused)?;
        let caller = caller(&self.frontend.access, &write.extensions);
        let session = caller.session()?;
        session.authorize_write(&header.keyspace, &operations)?;
        let _share = session.admit_request(write.bytes)?;
        id.iter_mut().for_each(|id| id.client = session.bind_client(id.client, &operations));
        // Check the first attempt's stamp against the clock too: one from the future would outlive the deduplication
        // window.
        header.stamp = header.stamp.max(id.map_or(Stamp::default(), |id| id.parts.first_sent));
        let mut deadline = self.deadline(&write.metadata, write.bytes).map_err(refused)?;
        let resolved = &self
            .frontend
            .resolve_or_refresh(header, write.bytes, &mut deadline.shard_timeout)
            .await
            .map_err(refused)?;
        session.check_room(&resolved.keyspace.row, &operations)?;
        let permit = self.frontend.admit(write.bytes).map_err(refused)?;
        let keys: Vec<Bytes> = operations.iter().map(|operation| operation.key().clone()).collect();
        let local = async {
            let (mutations, author) = (Mutations::Batch(operations), session.author());
            let call = self.frontend.prepare_write(resolved, WriteRequest { id, mutations, author, options })?;
            let span = tracing::debug_span!(
                "write", op = write.op.as_str(), keyspace = %resolved.keyspace.row.name, shard = %call.route.row.shard,
                trace = %resolved.trace
            );
            call.run(resolved, deadline).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Reply::Framed(outcome),
            Err(error) if options.epoch == 0 && can_forward_write(&error) => {
                let bound = |(sent, id): (_, from_proto::FullRequestId)| proto::RequestId {
                    client: id.client.to_be_bytes().to_vec().into(),
                    ..sent
                };
                let id = write.request_id.zip(id).map(bound);
                let (size, options) = ((write.op, write.bytes), (id, options.ack, session.author()));
                Box::pin(self.frontend.forwarder.write(resolved, size, options, write.operations, deadline)).await?
            }
            Err(error) => return Err(error::write_failure(&error, Some(&resolved.table))),
        };
        match reply {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Written { delivered: wire_receipt, applied, repeated, results }) => {
                Ok(proto::WriteReply {
                    receipt: Some(to_proto::receipt(&wire_receipt)),
                    applied,
                    results: keys.into_iter().zip(results).map(|(key, result)| to_proto::result(key, result)).collect(),
                    repeated_request: repeated,
                })
            }
            Reply::Framed(_) => unreachable!("a write has a write outcome"),
        }
    }

    async fn try_get(&self, request: Request<proto::GetRequest>) -> Result<proto::GetReply, Failure> {
        let refused = |error| error::refusal(&error);
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let (header, options) = RequestHeader::from_proto(request.header).map_err(refused)?;
        let caller = caller(&self.frontend.access, &extensions);
        let session = caller.session()?;
        session.authorize(Need::read(&header.keyspace, &request.key))?;
        let _share = session.admit_request(bytes)?;
        let mut deadline = self.deadline(&metadata, bytes).map_err(refused)?;
        let resolved =
            &self.frontend.resolve_or_refresh(header, bytes, &mut deadline.shard_timeout).await.map_err(refused)?;
        let permit = self.frontend.admit(bytes).map_err(refused)?;
        let level = from_proto::read_level(request.level).map_err(refused)?;
        let (epoch, key, keyspace) = (options.read_epoch().map_err(refused)?, request.key, &resolved.keyspace);
        let local = async {
            let call = self.frontend.prepare_get(resolved, &key, level, epoch)?.into_owned(epoch);
            let span = tracing::debug_span!(
                "get", keyspace = %keyspace.row.name, shard = %call.route.row.shard, level = %call.level,
                trace = %resolved.trace
            );
            call.run(resolved, deadline).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Reply::Framed(outcome),
            Err(error) if epoch == 0 && can_forward_read(&error) => {
                let level = validate::read_level(level, &keyspace.row).map_err(refused)?;
                let shard = keyspace.shard_of(&keyspace.row.sharding.placement_key(&key)).row.shard;
                Box::pin(self.frontend.forwarder.get(resolved, (shard, key.clone()), level, deadline)).await?
            }
            Err(error) => return Err(error::read_failure(&error, Some(&resolved.table))),
        };
        match reply {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Found { delivered: wire_receipt, entry, context }) => Ok(proto::GetReply {
                receipt: Some(to_proto::receipt(&wire_receipt)),
                entry: entry.map(|entry| to_proto::entry(key, entry)),
                context,
            }),
            Reply::Framed(_) => unreachable!("a read has a read outcome"),
        }
    }

    async fn try_handshake(
        &self,
        session: &Session<'_>,
        request: &proto::HandshakeRequest,
    ) -> Result<proto::HandshakeReply, ReadError> {
        self.frontend.observe(Stamp(request.stamp))?;
        let mut table = self.frontend.router.table();
        if let Some(unknown) = request.keyspaces.iter().find(|name| session.sees(name) && table.keyspace(name).is_err())
        {
            let timeout = self.frontend.limits.request_timeout_default;
            table = self.frontend.table_for(unknown, request.encoded_len(), timeout).await?;
        }
        let mut keyspaces = describe::keyspaces(&table, &request.keyspaces);
        keyspaces.retain(|keyspace| session.sees(&keyspace.name));
        Ok(proto::HandshakeReply {
            cluster: self.frontend.cluster.to_string(),
            node: self.frontend.id.0,
            stamp: self.frontend.node.stamp().0,
            keyspaces,
            build: crate::BUILD.to_owned(),
            nodes: describe::nodes(&table),
            map_revision: table.map.revision,
        })
    }
}

fn single_operation(kind: proto::operation::Kind) -> Vec<proto::Operation> {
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
        let result = self.try_handshake(&caller.session()?, request.get_ref()).await;
        let result = result.map_err(|error| error::read_error(&error));
        self.metrics.record_unary(Op::Handshake, started, &result);
        result.map(Response::new)
    }

    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetReply>, Status> {
        let started = Instant::now();
        let result = self.try_get(request).await.map_err(error::to_status);
        self.metrics.record_unary(Op::Get, started, &result);
        result.map(Response::new)
    }

    async fn put(&self, request: Request<proto::PutRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = single_operation(proto::operation::Kind::Put(request.put.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Put, metadata, extensions, bytes, header, request_id, operations }).await
    }

    async fn delete(&self, request: Request<proto::DeleteRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = single_operation(proto::operation::Kind::Delete(request.delete.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Delete, metadata, extensions, bytes, header, request_id, operations }).await
    }

    async fn increment(
        &self,
        request: Request<proto::IncrementRequest>,
    ) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = single_operation(proto::operation::Kind::Increment(request.increment.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Increment, metadata, extensions, bytes, header, request_id, operations }).await
    }

    async fn batch(&self, request: Request<proto::BatchRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let bytes = request.encoded_len();
        let (header, request_id, operations) = (request.header, request.request_id, request.operations);
        self.write(Write { op: Op::Batch, metadata, extensions, bytes, header, request_id, operations }).await
    }

    type ScanStream = scan::ScanStream;

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let started = Instant::now();
        let result = scan::open(&self.frontend, request).await;
        self.metrics.record_unary(Op::Scan, started, &result);
        result.map(Response::new)
    }
}
