//! Single gets, writes and scans of any protocol: authorized, admitted, and then served here or forwarded.

use super::{
    Frontend, RequestHeader,
    convert::{from_proto, to_proto, validate},
    dispatch::{Deadline, Mutations, WriteRequest},
    forward::{can_forward_read, can_forward_write},
};
use crate::{access::{Caller, Need}, frontend::deadline, grpc::error, services::scan, observability::metrics::Op};
use bytes::Bytes;
use kvorum_api::{
    Stamp,
    frame::{Failure, Operation, Outcome},
    proto,
};
use kvorum_client::forward::Reply;
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::Status;
use tracing::Instrument as _;

/// How long the caller waits; `None` selects the configured default. The configured maximum applies in any case.
pub type Timeout = Option<Duration>;

/// A put, delete, increment or batch request.
pub struct Write {
    pub op: Op,
    /// The size of the request, for admission and quotas.
    pub bytes: usize,
    pub header: Option<proto::RequestHeader>,
    pub request_id: Option<proto::RequestId>,
    pub operations: Vec<proto::Operation>,
}

impl Frontend {
    /// Applies a write here, or on another node unless it names an epoch.
    ///
    /// # Errors
    /// It was refused or not acknowledged; the failure states the effect.
    pub async fn write(&self, caller: &Caller, write: Write, timeout: Timeout) -> Result<proto::WriteReply, Failure> {
        let refused = |error| self.refusal(&error);
        let (mut header, options) = RequestHeader::from_proto(write.header).map_err(refused)?;
        let mut id = write.request_id.as_ref().map(from_proto::request_id).transpose().map_err(refused)?;
        let operations = write.operations.iter().cloned().map(from_proto::operation);
        let operations: Vec<Operation> = operations.collect::<Result<_, _>>().map_err(refused)?;
        let session = caller.session()?;
        session.authorize_write(&header.keyspace, &operations)?;
        let _share = session.admit_request(write.bytes)?;
        id.iter_mut().for_each(|id| id.client = session.bind_client(id.client, &operations));
        // Check the first attempt's stamp against the clock too: one from the future would outlive the deduplication
        // window.
        header.stamp = header.stamp.max(id.map_or(Stamp::default(), |id| id.parts.first_sent));
        let mut deadline = self.deadline(timeout, write.bytes);
        let mut resolved =
            self.resolve_or_refresh(header, write.bytes, &mut deadline.shard_timeout).await.map_err(refused)?;
        let mut observed = self.telemetry.observe(caller, write.op, &mut resolved);
        let resolved = &resolved;
        let has_room = session.check_room(&resolved.keyspace.row, &operations).map_err(Failure::from);
        let permit = match has_room.and_then(|()| self.admit(write.bytes).map_err(refused)) {
            Ok(permit) => permit,
            Err(failure) => return observed.end(Err(failure)),
        };
        let keys: Vec<Bytes> = operations.iter().map(|operation| operation.key().clone()).collect();
        let local = async {
            let mutations = Mutations::Batch(operations);
            let author = session.author();
            let call = self.prepare_write(resolved, WriteRequest { id, mutations, author, options })?;
            observed.shard = Some(call.route.row.shard);
            let span = tracing::debug_span!(
                "write", op = write.op.as_str(), keyspace = %resolved.keyspace.row.name, shard = %call.route.row.shard,
                trace = %resolved.trace
            );
            call.run(resolved, deadline).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Ok(Reply::Framed(outcome)),
            Err(error) if options.epoch == 0 && can_forward_write(&error) => {
                observed.shard = keys.first().map(|key| resolved.keyspace.shard_of_key(key));
                let bound = |(sent, id): (_, from_proto::FullRequestId)| proto::RequestId {
                    client: id.client.to_be_bytes().to_vec().into(),
                    ..sent
                };
                let id = write.request_id.zip(id).map(bound);
                let size = (write.op, write.bytes);
                let options = (id, options.ack, session.author());
                Box::pin(self.forwarder.write(resolved, size, options, write.operations, deadline)).await
            }
            Err(error) => Err(error::write_failure(&error, Some(&resolved.table))),
        };
        match observed.end(reply)? {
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

    /// Reads a key here, or on another node unless the request names an epoch.
    ///
    /// # Errors
    /// It was refused, or no replica could answer at its level.
    pub async fn get(
        &self,
        caller: &Caller,
        request: proto::GetRequest,
        timeout: Timeout,
    ) -> Result<proto::GetReply, Failure> {
        let refused = |error| self.refusal(&error);
        let bytes = request.encoded_len();
        let (header, options) = RequestHeader::from_proto(request.header).map_err(refused)?;
        let session = caller.session()?;
        session.authorize(Need::read(&header.keyspace, &request.key))?;
        let _share = session.admit_request(bytes)?;
        let mut deadline = self.deadline(timeout, bytes);
        let mut resolved =
            self.resolve_or_refresh(header, bytes, &mut deadline.shard_timeout).await.map_err(refused)?;
        let level = from_proto::read_level(request.level);
        let epoch = options.read_epoch();
        let level = level.map_err(refused)?;
        let epoch = epoch.map_err(refused)?;
        let mut observed = self.telemetry.observe(caller, Op::Get, &mut resolved);
        let resolved = &resolved;
        let permit = match self.admit(bytes) {
            Ok(permit) => permit,
            Err(why) => return observed.end(Err(refused(why))),
        };
        let key = request.key;
        let keyspace = &resolved.keyspace;
        let local = async {
            let call = self.prepare_get(resolved, &key, level, epoch)?.into_owned(epoch);
            observed.shard = Some(call.route.row.shard);
            let span = tracing::debug_span!(
                "get", keyspace = %keyspace.row.name, shard = %call.route.row.shard, level = %call.level,
                trace = %resolved.trace
            );
            call.run(resolved, deadline).instrument(span).await
        };
        let local = local.await;
        drop(permit);
        let reply = match local {
            Ok(outcome) => Ok(Reply::Framed(outcome)),
            Err(error) if epoch == 0 && can_forward_read(&error) => {
                let level = validate::read_level(level, &keyspace.row).map_err(refused)?;
                let shard = *observed.shard.insert(keyspace.shard_of_key(&key));
                Box::pin(self.forwarder.get(resolved, (shard, key.clone()), level, deadline)).await
            }
            Err(error) => Err(error::read_failure(&error, Some(&resolved.table))),
        };
        match observed.end(reply)? {
            Reply::Unary(reply) => Ok(reply),
            Reply::Framed(Outcome::Found { delivered: wire_receipt, entry, context }) => Ok(proto::GetReply {
                receipt: Some(to_proto::receipt(&wire_receipt)),
                entry: entry.map(|entry| to_proto::entry(key, entry)),
                context,
            }),
            Reply::Framed(_) => unreachable!("a read has a read outcome"),
        }
    }

    /// Opens a scan.
    ///
    /// # Errors
    /// It was refused, or its first shard cannot be read at the requested level.
    pub async fn scan(
        self: &Arc<Self>,
        caller: Arc<Caller>,
        request: proto::ScanRequest,
        timeout: Timeout,
    ) -> Result<scan::ScanStream, Status> {
        scan::open(self, &caller, request, timeout, false).await
    }

    pub(super) fn deadline(&self, timeout: Timeout, bytes: usize) -> Deadline {
        let timeouts = deadline::requested(timeout, &self.limits, bytes);
        Deadline { shard_timeout: timeouts.shard, expires_at: Instant::now() + timeouts.frontend }
    }
}
