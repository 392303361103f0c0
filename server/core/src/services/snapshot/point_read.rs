//! Reads of one key in the past: its value at a moment, and its versions.
//!
//! Any replica serves them. One that fails here is forwarded, unless the caller routes by itself.

use super::{Moment, check_level, moment::check_mode};
use crate::{
    access::Caller,
    error::Error,
    frontend::{
        Cost, Deadline, Frontend, GetRequest, Intent, OpenRequest, RequestHeader, ResolvedRequest,
        convert::{response, routing, to_proto, validate},
        forward::can_forward_past_read,
    },
    observability::metrics::Op,
};
use bytes::Bytes;
use kvorum_api::{ReadAt, ReadLevel, Refused, ShardId, Stamp, proto};
use kvorum_consensus::RequestContext;
use kvorum_storage::cp_shard::{KeyVersions, VersionsPage};
use std::slice;
use tokio::time::Instant;

const VERSIONS_DEFAULT: u32 = 100;
const VERSIONS_MAX: u32 = 10_000;

/// With one more value of the largest size, a reply stays within gRPC's usual limit of 4 MiB.
const VERSIONS_BYTES_MAX: usize = 2 << 20;

/// One page of a key's versions.
#[derive(Clone, Debug)]
pub struct VersionsRequest {
    pub header: RequestHeader,
    pub key: Bytes,
    /// 0 selects the default.
    pub limit: u32,
    /// The `next` of the previous page; 0 for the first.
    pub before: u64,
}

/// A read of one key, routed to the replica on this node.
struct LocalRead {
    shard: ShardId,
    placement: Bytes,
    context: RequestContext,
}

impl LocalRead {
    fn new(
        frontend: &Frontend,
        resolved: &ResolvedRequest,
        key: &Bytes,
        epoch: u64,
        deadline: Deadline,
    ) -> Result<Self, Error> {
        let row = &resolved.keyspace.row;
        let placement = validate::placement(key, &row.limits, row.sharding)?;
        let route = resolved.keyspace.shard_of(&placement);
        let replica = frontend.open_for_scan(resolved, route, ReadLevel::Local, epoch);
        replica.map_err(|error| routing::read_error(error, &resolved.table))?;
        // This replica may be cut off, so leave time for another.
        let timeout = if epoch == 0 { deadline.time_left() / 2 } else { deadline.time_left() };
        Ok(LocalRead { shard: route.row.shard, placement, context: resolved.context(route, epoch, timeout) })
    }
}

/// Reads a key at a moment.
///
/// # Errors
/// It was refused, the moment is not kept, or no replica answered.
pub async fn get(
    frontend: &Frontend,
    caller: &Caller,
    request: GetRequest,
    at: &ReadAt,
) -> Result<proto::GetReply, Error> {
    let started = Instant::now();
    let reply = Box::pin(serve_get(frontend, caller, request, at)).await;
    frontend.metrics.record_result(Op::Get, started, &reply);
    reply
}

async fn serve_get(
    frontend: &Frontend,
    caller: &Caller,
    request: GetRequest,
    at: &ReadAt,
) -> Result<proto::GetReply, Error> {
    let GetRequest { header, key, level } = request;
    let intent = Intent::Read { keyspace: &header.keyspace, keys: slice::from_ref(&key) };
    let OpenRequest { mut pass, resolved, mut deadline, mut observation } =
        frontend.open(&caller.authorizer()?, Op::Get, &header, intent, Cost::request(key.len())).await?;
    observation.shard = Some(resolved.keyspace.shard_of_key(&key));
    let reading = async {
        check_level(level)?;
        let reserved = frontend.reserve_values(caller, &resolved, 1, &mut deadline).await?;
        let moment = Moment::resolve(frontend, at, slice::from_ref(&resolved.keyspace), deadline.time_left()).await?;
        let local = async {
            let LocalRead { shard, placement, context } =
                LocalRead::new(frontend, &resolved, &key, header.epoch, deadline)?;
            let found = frontend.node.snapshots().get(&moment.id, shard, placement, context).await;
            let found = found.map_err(|error| routing::snapshot_error(error, &resolved.table))?;
            Ok::<_, Error>(proto::GetReply {
                receipt: Some(to_proto::receipt(&response::wire_receipt(&found.receipt, resolved.keyspace_id()))),
                entry: found.entry.map(|entry| to_proto::entry(key.clone(), response::entry(entry))),
                context: Bytes::new(),
                scope: None,
            })
        };
        let reply = match local.await {
            Err(error) if header.epoch == 0 && can_forward_past_read(&error) => {
                pass.release_permit();
                Box::pin(frontend.forwarder.get_at(&resolved, key.clone(), &moment.id, deadline)).await?
            }
            reply => reply?,
        };
        frontend.settle_values(caller, &resolved, reserved, 1, prost::Message::encoded_len(&reply))?;
        Ok(proto::GetReply { scope: Some(moment.scope()), ..reply })
    };
    let reply = reading.await;
    observation.end(reply)
}

/// Lists the versions of a key that are kept, newest first.
///
/// # Errors
/// It was refused, or no replica answered.
pub async fn versions(
    frontend: &Frontend,
    caller: &Caller,
    request: VersionsRequest,
) -> Result<proto::KeyHistoryReply, Error> {
    let started = Instant::now();
    let reply = Box::pin(serve_versions(frontend, caller, request)).await;
    frontend.metrics.record_result(Op::Get, started, &reply);
    reply
}

async fn serve_versions(
    frontend: &Frontend,
    caller: &Caller,
    request: VersionsRequest,
) -> Result<proto::KeyHistoryReply, Error> {
    let VersionsRequest { header, key, limit, before } = request;
    let intent = Intent::Read { keyspace: &header.keyspace, keys: slice::from_ref(&key) };
    let OpenRequest { mut pass, resolved, deadline, mut observation } =
        frontend.open(&caller.authorizer()?, Op::Get, &header, intent, Cost::request(key.len())).await?;
    observation.shard = Some(resolved.keyspace.shard_of_key(&key));
    let reading = async {
        check_mode(&resolved.keyspace)?;
        let versions_max = versions_max(limit)?;
        let local = async {
            let LocalRead { shard, placement, context } =
                LocalRead::new(frontend, &resolved, &key, header.epoch, deadline)?;
            let before = if before == 0 { None } else { Some(Stamp(before)) };
            let page = VersionsPage { before, versions_max, bytes_max: VERSIONS_BYTES_MAX };
            let history = frontend.node.snapshots().key_history(shard, placement, page, context).await;
            let history = history.map_err(|error| routing::snapshot_error(error, &resolved.table))?;
            Ok::<_, Error>(versions_reply(&key, history))
        };
        match local.await {
            Err(error) if header.epoch == 0 && can_forward_past_read(&error) => {
                pass.release_permit();
                let request = proto::KeyHistoryRequest { header: None, key: key.clone(), limit, before };
                Box::pin(frontend.forwarder.key_history(&resolved, request, deadline)).await
            }
            reply => reply,
        }
    };
    let reply = reading.await;
    observation.end(reply)
}

fn versions_max(limit: u32) -> Result<usize, Refused> {
    match limit {
        0 => Ok(VERSIONS_DEFAULT as usize),
        1..=VERSIONS_MAX => Ok(limit as usize),
        _ => Err(Refused::OverLimit {
            field: "limit",
            actual: limit.into(),
            limit: "versions_max",
            max: VERSIONS_MAX.into(),
            fix: "ask for fewer, and continue with the next page",
        }),
    }
}

fn versions_reply(key: &Bytes, history: KeyVersions) -> proto::KeyHistoryReply {
    let versions = history.versions.into_iter().map(|version| proto::KeyVersion {
        entry: version.entry.map(|entry| to_proto::entry(key.clone(), response::entry(entry))),
        from_ms: version.from.map_or(0, Stamp::ms),
        until_ms: version.until.map(Stamp::ms),
    });
    let next = history.next.map_or(0, |stamp| stamp.0);
    proto::KeyHistoryReply { versions: versions.collect(), next, oldest_ms: history.floor.map(Stamp::ms) }
}
