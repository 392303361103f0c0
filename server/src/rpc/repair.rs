//! Repair: what an operator does who does not believe that replicas of an ap keyspace are alike.
//!
//! **Deliberately absent.** The comparing: that is what the replicas do by themselves whenever they may differ
//! (`consensus/src/ap/together.rs`). Other nodes: whoever asks one asks them all.

use super::door::Frontend;
use kvorum_api::{AdminError, Effect, Mode, ShardId, proto};
use std::collections::BTreeSet;

/// Has the replicas here compare everything with the others'.
///
/// # Errors
/// There is no such keyspace, it is none of ap, or a shard is not its own.
pub async fn start(
    frontend: &Frontend,
    request: &proto::StartRepairRequest,
) -> Result<proto::StartRepairReply, AdminError> {
    let (table, name) = (frontend.router.table(), &request.keyspace);
    let unknown = |_| AdminError::NotFound { what: format!("keyspace {name:?}") };
    let keyspace = table.keyspace(name).map_err(unknown)?;
    if keyspace.row.mode == Mode::Cp {
        let problem = format!(
            "{name} is a cp keyspace, whose replicas apply one log: there is nothing to reconcile. `kvctl cluster \
             status` says if two of them ever differ"
        );
        return Err(AdminError::Invalid { field: "keyspace", problem });
    }
    let all: BTreeSet<ShardId> = keyspace.shards().iter().map(|route| route.row.shard).collect();
    let requested: BTreeSet<ShardId> = request.shards.iter().copied().map(ShardId).collect();
    if let Some(other) = requested.difference(&all).next() {
        let problem = format!("{other} is no shard of {name}: `kvctl shard list` has their numbers");
        return Err(AdminError::Invalid { field: "shards", problem });
    }
    let started = frontend.node.repair(if requested.is_empty() { &all } else { &requested }).await;
    let started =
        started.map_err(|error| AdminError::Unavailable { why: error.to_string(), effect: Effect::Unknown })?;
    Ok(proto::StartRepairReply { shards: started.into_iter().map(|shard| shard.0).collect() })
}
