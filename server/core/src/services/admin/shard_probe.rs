//! Finds out which local replicas have no live row, for `doctor`. A size cannot tell, because it lags behind expiry.
//!
//! **Invariant.** It reads a bounded sample from the engine, and wakes no hibernated shard.

use super::AdminCall;
use crate::{error::Error, frontend::router::RoutingTable};
use kvorum_api::{Sharding, live as proto};
use kvorum_storage::{
    ColumnFamily, Engine, Entry, StorageError,
    engine::{Direction, KeyRange},
    keys,
};
use std::time::Duration;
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
    Ok(call.context.blocking.run(move || probe_all(&*engine, &table, now_ms)).await)
}

fn probe_all(engine: &dyn Engine, table: &RoutingTable, now_ms: u64) -> proto::ProbeShardsReply {
    let deadline = Instant::now() + TIME_MAX;
    let mut reply = proto::ProbeShardsReply::default();
    for keyspace in table.keyspaces() {
        let row = &keyspace.row;
        if row.is_converting() {
            reply.converting.push(row.name.clone());
            continue;
        }
        if row.sharding == Sharding::Hash
            || keyspace.shards().len() <= FEW_SHARDS + 2 * row.options.layout.regions.len()
        {
            continue;
        }
        let local: Vec<_> = keyspace.shards().iter().filter(|route| route.is_local()).collect();
        for route in local.iter().step_by(local.len() / PROBED_SHARDS_MAX + 1) {
            if Instant::now() >= deadline {
                break;
            }
            match has_live_row(engine, &keys::data_range(row.id, &route.row.range), now_ms) {
                Ok(false) => reply.empty.push(route.row.shard.0),
                // Damage has a check of its own.
                Ok(true) | Err(_) => reply.filled.push(route.row.shard.0),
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
