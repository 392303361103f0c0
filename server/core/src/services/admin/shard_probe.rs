//! Finds out which local replicas have lost all their rows, for `doctor`. A size cannot tell: it lags behind expiry.
//!
//! **Invariant.** It reads a bounded sample from the engine, and wakes no hibernated shard.

use super::AdminCall;
use crate::{error::Error, frontend::router::RoutingTable};
use kvorum_api::{ShardId, proto};
use kvorum_consensus::Node;
use kvorum_storage::{
    ColumnFamily, Engine, Entry, StorageError,
    engine::{Direction, KeyRange},
    keys,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// So few shards, besides those that regions need, are not worth merging.
const FEW_SHARDS: usize = 4;
/// Of one keyspace.
const PROBED_SHARDS_MAX: usize = 64;
/// From each end of a shard.
const PROBED_BYTES_MAX: usize = 256 << 10;
const TIME_MAX: Duration = Duration::from_secs(1);

pub async fn probe(call: &AdminCall, _: proto::ProbeShardsRequest) -> Result<proto::ProbeShardsReply, Error> {
    let table = call.frontend().router.table();
    let now_ms = call.frontend().access.now_ms();
    let engine = call.context.engine.clone();
    let written = written_shards(&call.frontend().node);
    Ok(call.context.blocking.run(move || probe_all(&*engine, &table, &written, now_ms)).await)
}

/// The local shards that have ever been written to, or whose parents have.
fn written_shards(node: &Node) -> BTreeSet<ShardId> {
    let mut written = BTreeSet::new();
    for replica in node.replicas().all() {
        // Changes are numbered from 1.
        if replica.shard().state().change_next_seq > 1 {
            written.insert(replica.shard().spec().shard);
        }
    }
    for replica in node.replicas().ap_replicas() {
        if replica.shard().highest() > replica.shard().marks().floor {
            written.insert(replica.shard().spec().shard);
        }
    }
    written
}

fn probe_all(
    engine: &dyn Engine,
    table: &RoutingTable,
    written: &BTreeSet<ShardId>,
    now_ms: u64,
) -> proto::ProbeShardsReply {
    let deadline = Instant::now() + TIME_MAX;
    let mut reply = proto::ProbeShardsReply::default();
    for keyspace in table.keyspaces() {
        let row = &keyspace.row;
        if row.is_converting() {
            reply.converting.push(row.name.clone());
            continue;
        }
        if row.sharding.is_hashed() || keyspace.shards().len() <= FEW_SHARDS + 2 * row.options.layout.regions.len() {
            continue;
        }
        let local: Vec<_> = keyspace.shards().iter().filter(|route| route.is_local()).collect();
        for route in local.iter().step_by(local.len() / PROBED_SHARDS_MAX + 1) {
            if Instant::now() >= deadline {
                break;
            }
            match has_live_row(engine, &keys::data_range(row.id, &route.row.range), now_ms) {
                Ok(false) if written.contains(&route.row.shard) => reply.empty.push(route.row.shard.0),
                // A shard that was cut in advance is yet to be filled, and damage has a check of its own.
                Ok(_) | Err(_) => reply.filled.push(route.row.shard.0),
            }
        }
    }
    reply
}

fn has_live_row(engine: &dyn Engine, range: &KeyRange, now_ms: u64) -> Result<bool, StorageError> {
    let view = engine.view();
    for direction in [Direction::Reverse, Direction::Forward] {
        let mut cursor = view.cursor(ColumnFamily::Data, range.clone(), direction);
        let mut bytes = 0;
        while bytes < PROBED_BYTES_MAX {
            let Some((key, stored)) = cursor.next()? else { return Ok(false) };
            bytes += key.len() + stored.len();
            let entry = Entry::decode(stored)?;
            if entry.value.is_some() && !entry.is_expired_at(now_ms) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
