//! Admin API to start a full anti-entropy repair of an AP keyspace.
//!
//! The repair itself is implemented in `consensus`. Only this node's replicas start one; the caller sends the request
//! to every node.

use super::AdminCall;
use crate::error::Error;
use kvorum_api::{AdminError, Effect, Mode, ShardId, proto};
use std::collections::BTreeSet;

/// Starts a full repair on the local replicas of the requested shards.
///
/// # Errors
/// The keyspace is unknown or not AP, or a shard does not belong to it.
pub async fn start(call: &AdminCall, request: proto::StartRepairRequest) -> Result<proto::StartRepairReply, Error> {
    call.authorize(&request, "").await?;
    let frontend = call.frontend();
    let name = &request.keyspace;
    let table = frontend.table_with(name, call.deadline().time_left()).await?;
    let unknown = |_| AdminError::NotFound { what: format!("keyspace {name:?}") };
    let keyspace = table.keyspace(name).map_err(unknown)?;
    if keyspace.row.mode == Mode::Cp {
        let problem = format!(
            "{name} is a cp keyspace, whose replicas apply the same log: there is nothing to repair. `kvctl cluster \
             status` reports replicas that differ"
        );
        return Err(AdminError::Invalid { field: "keyspace", problem }.into());
    }
    let all: BTreeSet<ShardId> = keyspace.shards().iter().map(|route| route.row.shard).collect();
    let requested: BTreeSet<ShardId> = request.shards.iter().copied().map(ShardId).collect();
    if let Some(other) = requested.difference(&all).next() {
        let problem = format!("{other} is not a shard of {name}: see `kvctl shard list`");
        return Err(AdminError::Invalid { field: "shards", problem }.into());
    }
    let started = frontend.node.repair(if requested.is_empty() { &all } else { &requested }).await;
    let started =
        started.map_err(|error| AdminError::Unavailable { why: error.to_string(), effect: Effect::Unknown })?;
    Ok(proto::StartRepairReply { shards: started.into_iter().map(|shard| shard.0).collect() })
}
