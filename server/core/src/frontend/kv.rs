//! Single gets and writes of any protocol: admitted, and then served here or forwarded.
//!
//! A reply is the API's message, because that is the form in which a forwarded one may arrive.

use super::{
    Cost, Frontend, GetRequest, Intent, OpenRequest, WriteRequest,
    convert::{routing, to_proto},
    dispatch::{Mutations, WriteCall},
    forward::{ForwardedWrite, can_forward_read, can_forward_write},
};
use crate::{access::Caller, error::Error, observability::metrics::Op};
use bytes::Bytes;
use kvorum_api::{
    frame::{Operation, Outcome},
    proto,
};
use kvorum_client::forward::Reply;
use std::slice;
use tokio::time::Instant;
use tracing::Instrument as _;

impl Frontend {
    /// Applies a write here, or on another node unless it names an epoch.
    ///
    /// # Errors
    /// It was refused or not acknowledged; the error states the effect.
    pub async fn write(&self, caller: &Caller, request: WriteRequest) -> Result<proto::WriteReply, Error> {
        let started = Instant::now();
        let op = request.op;
        let reply = self.serve_write(caller, request).await;
        self.metrics.record_result(op, started, &reply);
        reply
    }

    /// Reads a key here, or on another node unless the request names an epoch.
    ///
    /// # Errors
    /// It was refused, or no replica could answer at its level.
    pub async fn get(&self, caller: &Caller, request: GetRequest) -> Result<proto::GetReply, Error> {
        let started = Instant::now();
        let reply = self.serve_get(caller, request).await;
        self.metrics.record_result(Op::Get, started, &reply);
        reply
    }

    async fn serve_write(&self, caller: &Caller, request: WriteRequest) -> Result<proto::WriteReply, Error> {
        let bytes = request.bytes();
        let WriteRequest { mut header, operations, mut id, ack, op } = request;
        let authorizer = caller.authorizer()?;
        if let Some(id) = &mut id {
            id.client = authorizer.bind_client(id.client, &operations);
            // The first attempt's stamp is checked too: one from the future would outlive the deduplication window.
            header.stamp = header.stamp.max(id.first_sent);
        }
        let intent = Intent::Write { keyspace: &header.keyspace, operations: &operations };
        let OpenRequest { mut pass, resolved, deadline, mut observation } =
            self.open(&authorizer, op, &header, intent, Cost::request(bytes)).await?;
        let keys: Vec<Bytes> = operations.iter().map(Operation::key).cloned().collect();
        let author = authorizer.author();
        let mutations = Mutations::Batch(operations.clone());
        let call = WriteCall { id, mutations, author: author.clone(), epoch: header.epoch, ack };
        let local = match self.prepare_write(&resolved, call) {
            Ok(write) => {
                let shard = *observation.shard.insert(write.route.row.shard);
                let span = tracing::debug_span!(
                    "write", op = op.as_str(), keyspace = %header.keyspace, %shard, trace = %resolved.trace
                );
                write.run(&resolved, deadline).instrument(span).await
            }
            Err(error) => Err(error),
        };
        pass.release_permit();
        let reply = match local {
            Ok(outcome) => Ok(Reply::Framed(outcome)),
            Err(error) if header.epoch == 0 && can_forward_write(&error) => {
                observation.shard = keys.first().map(|key| resolved.keyspace.shard_of_key(key));
                let write = ForwardedWrite { op, bytes, id, ack, author, operations };
                Box::pin(self.forwarder.write(&resolved, write, deadline)).await
            }
            Err(error) => Err(routing::write_error(error, &resolved.table)),
        };
        match observation.end(reply)? {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Written { delivered, applied, repeated, results }) => Ok(proto::WriteReply {
                receipt: Some(to_proto::receipt(&delivered)),
                applied,
                results: keys.into_iter().zip(results).map(|(key, result)| to_proto::result(key, result)).collect(),
                repeated_request: repeated,
            }),
            Reply::Framed(_) => unreachable!("a write has a write outcome"),
        }
    }

    async fn serve_get(&self, caller: &Caller, request: GetRequest) -> Result<proto::GetReply, Error> {
        let GetRequest { header, key, level } = request;
        let authorizer = caller.authorizer()?;
        let intent = Intent::Read { keyspace: &header.keyspace, keys: slice::from_ref(&key) };
        let OpenRequest { mut pass, resolved, deadline, mut observation } =
            self.open(&authorizer, Op::Get, &header, intent, Cost::request(key.len())).await?;
        let local = match self.prepare_get(&resolved, &key, level, header.epoch) {
            Ok(get) => {
                let shard = *observation.shard.insert(get.route.row.shard);
                let span = tracing::debug_span!(
                    "get", keyspace = %header.keyspace, %shard, level = %get.level, trace = %resolved.trace
                );
                get.run(&resolved, header.epoch, deadline).instrument(span).await
            }
            Err(error) => Err(error),
        };
        pass.release_permit();
        let reply = match local {
            Ok(outcome) => Ok(Reply::Framed(outcome)),
            Err(error) if header.epoch == 0 && can_forward_read(&error) => {
                // It was validated before the key was routed.
                let level = level.unwrap_or(resolved.keyspace.row.read_level);
                observation.shard = Some(resolved.keyspace.shard_of_key(&key));
                Box::pin(self.forwarder.get(&resolved, key.clone(), level, deadline)).await
            }
            Err(error) => Err(routing::read_error(error, &resolved.table)),
        };
        match observation.end(reply)? {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Found { delivered, entry, context }) => Ok(proto::GetReply {
                receipt: Some(to_proto::receipt(&delivered)),
                entry: entry.map(|entry| to_proto::entry(key, entry)),
                context,
            }),
            Reply::Framed(_) => unreachable!("a read has a read outcome"),
        }
    }
}
