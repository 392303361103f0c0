//! The front door: get, put, delete, increment, batch, scan.
//!
//! **Invariant.** Every answer carries a receipt or a status that says its effect; a write whose deadline passes is
//! answered with what is known of it, never by silence.

use super::{
    calls::{AskedWrite, Changes, Patience},
    convert::{asked, command, proto_out},
    deadline, describe,
    door::{Asked, Door},
    scan, status,
};
use crate::{
    frontend::forward::{can_forward_read, can_forward_write},
    metrics::{Op, RequestFigures},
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
use tonic::{Request, Response, Status, metadata::MetadataMap};
use tracing::Instrument as _;

/// Serves `kv.v1.Kv`.
pub struct KvService {
    door: Arc<Door>,
    figures: RequestFigures,
}

/// A write of any shape.
struct Write {
    op: Op,
    metadata: MetadataMap,
    bytes: usize,
    header: Option<proto::RequestHeader>,
    request_id: Option<proto::RequestId>,
    operations: Vec<proto::Operation>,
}

impl KvService {
    /// Behind this door.
    #[must_use]
    pub fn new(door: Arc<Door>) -> Self {
        KvService { door, figures: RequestFigures::new() }
    }

    fn patience(&self, metadata: &MetadataMap, bytes: usize) -> Result<Patience, kvorum_api::Refused> {
        let budget = deadline::unary(metadata, &self.door.limits, bytes)?;
        Ok(Patience { shard: budget.shard, until: Instant::now() + budget.door })
    }

    async fn write(&self, write: Write) -> Result<Response<proto::WriteReply>, Status> {
        let (started, op) = (Instant::now(), write.op);
        let result = self.try_write(write).await.map_err(status::of);
        self.figures.request(op, started, &result);
        result.map(Response::new)
    }

    async fn try_write(&self, write: Write) -> Result<proto::WriteReply, Failure> {
        let refused = |error| status::refusal(&error);
        let (mut header, terms) = Asked::of(write.header).map_err(refused)?;
        let id = write.request_id.as_ref().map(asked::request_id).transpose().map_err(refused)?;
        // The first attempt's stamp is a stamp like any other: one from the future would outlive the window of its id.
        header.stamp = header.stamp.max(id.map_or(Stamp::default(), |id| id.parts.first_sent));
        let mut patience = self.patience(&write.metadata, write.bytes).map_err(refused)?;
        let entered = &self.door.enter_surely(header, write.bytes, &mut patience.shard).await.map_err(refused)?;
        let permit = self.door.admit(write.bytes).map_err(refused)?;
        let operations = write.operations.iter().cloned().map(asked::operation);
        let operations: Vec<Operation> = operations.collect::<Result<_, _>>().map_err(refused)?;
        let keys: Vec<Bytes> = operations.iter().map(|operation| operation.key().clone()).collect();
        let local = async {
            let call =
                self.door.prepare_write(entered, AskedWrite { id, changes: Changes::Batch(operations), terms })?;
            let span = tracing::debug_span!(
                "write", op = write.op.as_str(), keyspace = %entered.keyspace.row.name, shard = %call.route.row.shard,
                trace = %entered.trace
            );
            call.run(entered, patience).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Reply::Framed(outcome),
            Err(error) if terms.epoch == 0 && can_forward_write(&error) => {
                let (size, terms) = ((write.op, write.bytes), (write.request_id, terms.ack));
                Box::pin(self.door.forwarder.write(entered, size, terms, write.operations, patience)).await?
            }
            Err(error) => return Err(status::write_failure(&error, Some(&entered.hall))),
        };
        match reply {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Written { delivered, applied, repeated, results }) => Ok(proto::WriteReply {
                receipt: Some(proto_out::receipt(&delivered)),
                applied,
                results: keys.into_iter().zip(results).map(|(key, result)| proto_out::result(key, result)).collect(),
                repeated_request: repeated,
            }),
            Reply::Framed(_) => unreachable!("a write is answered as one"),
        }
    }

    async fn try_get(&self, request: Request<proto::GetRequest>) -> Result<proto::GetReply, Failure> {
        let refused = |error| status::refusal(&error);
        let (metadata, _, request) = request.into_parts();
        let bytes = request.encoded_len();
        let (header, terms) = Asked::of(request.header).map_err(refused)?;
        let mut patience = self.patience(&metadata, bytes).map_err(refused)?;
        let entered = &self.door.enter_surely(header, bytes, &mut patience.shard).await.map_err(refused)?;
        let permit = self.door.admit(bytes).map_err(refused)?;
        let level = asked::read_level(request.level).map_err(refused)?;
        let (epoch, key, keyspace) = (terms.of_read().map_err(refused)?, request.key, &entered.keyspace);
        let local = async {
            let call = self.door.prepare_get(entered, &key, level, epoch)?.taken(epoch);
            let span = tracing::debug_span!(
                "get", keyspace = %keyspace.row.name, shard = %call.route.row.shard, level = %call.level,
                trace = %entered.trace
            );
            call.run(entered, patience).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Reply::Framed(outcome),
            Err(error) if epoch == 0 && can_forward_read(&error) => {
                let level = command::read_level(level, &keyspace.row).map_err(refused)?;
                let shard = keyspace.shard_of(&keyspace.row.sharding.placement_key(&key)).row.shard;
                Box::pin(self.door.forwarder.get(entered, (shard, key.clone()), level, patience)).await?
            }
            Err(error) => return Err(status::read_failure(&error, Some(&entered.hall))),
        };
        match reply {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Found { delivered, entry, context }) => Ok(proto::GetReply {
                receipt: Some(proto_out::receipt(&delivered)),
                entry: entry.map(|entry| proto_out::entry(key, entry)),
                context,
            }),
            Reply::Framed(_) => unreachable!("a read is answered as one"),
        }
    }

    async fn try_handshake(&self, request: &proto::HandshakeRequest) -> Result<proto::HandshakeReply, ReadError> {
        self.door.observe(Stamp(request.stamp))?;
        let mut hall = self.door.router.hall();
        if let Some(unknown) = request.keyspaces.iter().find(|name| hall.keyspace(name).is_err()) {
            let patience = self.door.limits.request_timeout_default;
            hall = self.door.hall_for(unknown, request.encoded_len(), patience).await?;
        }
        Ok(proto::HandshakeReply {
            cluster: self.door.cluster.to_string(),
            node: self.door.id.0,
            stamp: self.door.node.stamp().0,
            keyspaces: describe::keyspaces(&hall, &request.keyspaces),
            build: crate::BUILD.to_owned(),
            nodes: describe::nodes(&hall),
            map_revision: hall.map.revision,
        })
    }
}

fn one(kind: proto::operation::Kind) -> Vec<proto::Operation> {
    vec![proto::Operation { kind: Some(kind) }]
}

#[tonic::async_trait]
impl proto::kv_server::Kv for KvService {
    async fn handshake(
        &self,
        request: Request<proto::HandshakeRequest>,
    ) -> Result<Response<proto::HandshakeReply>, Status> {
        let started = Instant::now();
        let result = self.try_handshake(request.get_ref()).await.map_err(|error| status::read_error(&error));
        self.figures.request(Op::Handshake, started, &result);
        result.map(Response::new)
    }

    async fn get(&self, request: Request<proto::GetRequest>) -> Result<Response<proto::GetReply>, Status> {
        let started = Instant::now();
        let result = self.try_get(request).await.map_err(status::of);
        self.figures.request(Op::Get, started, &result);
        result.map(Response::new)
    }

    async fn put(&self, request: Request<proto::PutRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = one(proto::operation::Kind::Put(request.put.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Put, metadata, bytes, header, request_id, operations }).await
    }

    async fn delete(&self, request: Request<proto::DeleteRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = one(proto::operation::Kind::Delete(request.delete.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Delete, metadata, bytes, header, request_id, operations }).await
    }

    async fn increment(
        &self,
        request: Request<proto::IncrementRequest>,
    ) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let bytes = request.encoded_len();
        let operations = one(proto::operation::Kind::Increment(request.increment.unwrap_or_default()));
        let (header, request_id) = (request.header, request.request_id);
        self.write(Write { op: Op::Increment, metadata, bytes, header, request_id, operations }).await
    }

    async fn batch(&self, request: Request<proto::BatchRequest>) -> Result<Response<proto::WriteReply>, Status> {
        let (metadata, _, request) = request.into_parts();
        let bytes = request.encoded_len();
        let (header, request_id, operations) = (request.header, request.request_id, request.operations);
        self.write(Write { op: Op::Batch, metadata, bytes, header, request_id, operations }).await
    }

    type ScanStream = scan::ScanStream;

    async fn scan(&self, request: Request<proto::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let started = Instant::now();
        let result = scan::open(&self.door, request).await;
        self.figures.request(Op::Scan, started, &result);
        result.map(Response::new)
    }
}
