//! The admin API that drops, undrops and purges keyspaces.
//!
//! **Invariant.** Grants go by name, so an undrop needs the admin right on both the old name and the new one.

use super::AdminCall;
use crate::error::Error;
use kvorum_api::{AdminError, proto, text};
use kvorum_consensus::{
    metadata::{ClusterMap, DropCommand, KeyspaceRow, MetadataCommand},
    txn::DropRequest,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a change waits for the other nodes to serve by the new map.
pub(super) const PROPAGATION_WAIT: Duration = Duration::from_millis(300);

/// The newest map to be had in a part of the request's time. The metadata leader checks every change again.
async fn fresh_map(call: &AdminCall) -> Arc<ClusterMap> {
    let frontend = call.frontend();
    let _ = frontend.node.catch_up_with_map(call.deadline().shard_timeout / 4).await;
    frontend.node.map()
}

pub async fn drop(call: &AdminCall, request: proto::DropWithRequest) -> Result<proto::DropWithReply, Error> {
    if request.now {
        call.caller.include_call("Keyspaces/Drop.now");
    }
    if request.force {
        call.caller.include_call("Keyspaces/Drop.force");
    }
    call.authorize(&request, &request.name).await?;
    let frontend = call.frontend();
    frontend.check_serving()?;
    let deadline = Instant::now() + call.deadline().shard_timeout;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let wanted = DropRequest { name: request.name.clone(), is_immediate: request.now, is_forced: request.force };
    let outcome = match frontend.node.transactions().drop_keyspace(wanted, time_left()).await {
        Ok(outcome) => outcome,
        Err(unknown @ AdminError::NotFound { .. }) if request.now => {
            // Only the last keyspace that had the name, so that a repeated request leaves the earlier ones.
            let map = fresh_map(call).await;
            let mut kept = map.dropped_keyspaces();
            let Some((row, _)) = kept.find(|(row, state)| row.name == request.name && !state.is_name_reused) else {
                return Err(unknown.into());
            };
            let id = row.id.0;
            let purged = purge_dropped(call, &request.name, id).await?;
            return Ok(proto::DropWithReply { id, map_revision: purged.map_revision, ..Default::default() });
        }
        Err(error) => return Err(error.into()),
    };
    // The replicas stay, so a node with an older map would go on serving them.
    frontend.node.metadata().nodes_behind(outcome.revision, PROPAGATION_WAIT.min(time_left())).await;
    frontend.refresh_routes();
    Ok(proto::DropWithReply {
        id: outcome.keyspace.0,
        map_revision: outcome.revision,
        undrop_within_ms: outcome.kept_for.as_millis() as u64,
        skipped: outcome.skipped,
    })
}

pub async fn undrop(call: &AdminCall, request: proto::UndropRequest) -> Result<proto::KeyspaceDescription, Error> {
    call.authorize(&request, &request.name).await?;
    if !request.new_name.is_empty() {
        call.authorize(&request, &request.new_name).await?;
    }
    let map = fresh_map(call).await;
    let row = dropped(&map, &request.name, request.id)?.pop().expect("there is at least one");
    if row.options.drop.dropped.is_some_and(|dropped| dropped.is_forced) && !request.accept_data_loss {
        let problem = format!(
            "the drop of {} was forced, so it may hold its part of a transaction that other keyspaces have \
             aborted: pass --i-accept-data-loss",
            row.name
        );
        return Err(AdminError::Invalid { field: "accept_data_loss", problem }.into());
    }
    if row.options.convert.fence.is_closed() {
        // A node that has missed the conversion would serve the reopened shards under their old name.
        let behind = call.frontend().node.metadata().nodes_behind(map.revision, call.deadline().time_left() / 2).await;
        if !behind.is_empty() {
            let nodes = text::named("node", &behind);
            let problem = format!("{nodes} may not know that {} was converted: undrop it once all are up", row.name);
            return Err(AdminError::Invalid { field: "name", problem }.into());
        }
    }
    let name = if request.new_name.is_empty() { request.name } else { request.new_name };
    let undrop = DropCommand::Undrop { id: row.drop_id(), name };
    call.change_keyspace(MetadataCommand::Drop(undrop)).await
}

pub async fn purge(call: &AdminCall, request: proto::PurgeRequest) -> Result<proto::PurgeReply, Error> {
    call.authorize(&request, &request.name).await?;
    purge_dropped(call, &request.name, request.id).await
}

async fn purge_dropped(call: &AdminCall, name: &str, id: u32) -> Result<proto::PurgeReply, Error> {
    let map = fresh_map(call).await;
    let rows = dropped(&map, name, id)?;
    let purge = DropCommand::CountDown(rows.iter().map(|row| (row.drop_id(), 0)).collect());
    let (reply, table) = call.change(MetadataCommand::Drop(purge)).await?;
    if rows.iter().any(|row| table.map.keyspaces.contains_key(&row.id)) {
        let problem = format!("{name} was undropped meanwhile: see `kvctl keyspace list`");
        return Err(AdminError::Invalid { field: "name", problem }.into());
    }
    Ok(proto::PurgeReply { ids: rows.iter().map(|row| row.id.0).collect(), map_revision: reply.revision })
}

/// The dropped keyspaces of that name, oldest first; only that with `id` unless it is 0. Never empty.
fn dropped<'a>(map: &'a ClusterMap, name: &str, id: u32) -> Result<Vec<&'a KeyspaceRow>, AdminError> {
    let rows = map.dropped_keyspaces().map(|(row, _)| row);
    let rows: Vec<_> = rows.filter(|row| row.name == name && (id == 0 || row.id.0 == id)).collect();
    if !rows.is_empty() {
        return Ok(rows);
    }
    let name: String = name.chars().take(64).collect();
    let with_id = if id == 0 { String::new() } else { format!(" with id {id}") };
    let what =
        format!("dropped keyspace {name:?}{with_id}: `kvctl keyspace list --dropped` shows those not yet purged");
    Err(AdminError::NotFound { what })
}

pub async fn list_drops(call: &AdminCall, _: proto::ListDropsRequest) -> Result<proto::ListDropsReply, Error> {
    let node = &call.frontend().node;
    let authorizer = call.caller.authorizer()?;
    let map = node.map();
    let mut reply = proto::ListDropsReply::default();
    for row in map.keyspaces.values().filter(|row| !row.is_conversion_target() && authorizer.lists(&row.name)) {
        if row.options.drop.is_protected {
            reply.protected.push(row.name.clone());
        }
        if let Some(dropped) = row.options.drop.dropped {
            reply.dropped.push(proto::DroppedKeyspace {
                name: row.name.clone(),
                id: row.id.0,
                mode: row.mode.to_string(),
                dropped_ms: dropped.at_ms,
                undrop_within_ms: node.metadata().time_until_purge(row).as_millis() as u64,
                forced: dropped.is_forced,
                name_reused: dropped.is_name_reused,
            });
        }
    }
    Ok(reply)
}
