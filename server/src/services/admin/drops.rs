//! The `kv.v1.Drops` service: drops, undrops, purges and protects keyspaces.
//!
//! **Invariant.** Grants go by name, so an undrop needs the admin right on both the old name and the new one.

use super::{AdminService, node_status::AdminContext, to_response};
use crate::{frontend::{Frontend, deadline}, rpc::access_layer::caller};
use kvorum_api::{AdminError, Refused, proto};
use kvorum_consensus::{
    metadata::{ClusterMap, DropCommand, KeyspaceRow, MetadataCommand},
    txn::DropRequest,
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataMap};

/// How long a drop waits for the other nodes to stop serving the name.
const PROPAGATION_WAIT: Duration = Duration::from_millis(300);

/// Serves `kv.v1.Drops`.
pub struct DropsService(pub Arc<AdminContext>);

impl DropsService {
    fn frontend(&self) -> &Frontend {
        &self.0.frontend
    }

    fn admin(&self) -> AdminService {
        AdminService::new(self.0.clone())
    }

    /// The newest map to be had in a part of the request's time. The metadata leader checks every change again.
    async fn fresh_map(&self, metadata: &MetadataMap) -> Result<Arc<ClusterMap>, AdminError> {
        let frontend = self.frontend();
        let timeout = deadline::unary(metadata, &frontend.limits, 0)?.shard;
        let _ = frontend.node.catch_up_with_map(timeout / 4).await;
        Ok(frontend.node.map())
    }

    pub(super) async fn drop_keyspace(
        &self,
        metadata: &MetadataMap,
        request: proto::DropWithRequest,
    ) -> Result<proto::DropWithReply, AdminError> {
        let frontend = self.frontend();
        if frontend.is_draining() {
            return Err(Refused::Draining.into());
        }
        let deadline = Instant::now() + deadline::unary(metadata, &frontend.limits, 0)?.shard;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let wanted = DropRequest { name: request.name.clone(), is_immediate: request.now, is_forced: request.force };
        let outcome = match frontend.node.transactions().drop_keyspace(wanted, time_left()).await {
            Ok(outcome) => outcome,
            Err(unknown @ AdminError::NotFound { .. }) if request.now => {
                // Only the last keyspace that had the name, so that a repeated request leaves the earlier ones.
                let map = self.fresh_map(metadata).await?;
                let mut kept = map.dropped_keyspaces();
                let Some((row, _)) = kept.find(|(row, state)| row.name == request.name && !state.is_name_reused) else {
                    return Err(unknown);
                };
                let id = row.id.0;
                let purged = self.purge_dropped(metadata, &request.name, id).await?;
                return Ok(proto::DropWithReply { id, map_revision: purged.map_revision, ..Default::default() });
            }
            Err(error) => return Err(error),
        };
        // The replicas stay, so a node with an older map would go on serving them.
        frontend.node.metadata().nodes_behind(outcome.revision, PROPAGATION_WAIT.min(time_left())).await;
        frontend.router.update(&frontend.node.map());
        Ok(proto::DropWithReply {
            id: outcome.keyspace.0,
            map_revision: outcome.revision,
            undrop_within_ms: outcome.kept_for.as_millis() as u64,
            skipped: outcome.skipped,
        })
    }

    async fn undrop_keyspace(
        &self,
        metadata: &MetadataMap,
        request: proto::UndropRequest,
    ) -> Result<proto::KeyspaceDescription, AdminError> {
        let map = self.fresh_map(metadata).await?;
        map.require_drop_states()?;
        let row = dropped(&map, &request.name, request.id)?.pop().expect("there is at least one");
        if row.options.drop.dropped.is_some_and(|dropped| dropped.is_forced) && !request.accept_data_loss {
            let problem = format!(
                "the drop of {} was forced, so it may hold its part of a transaction that other keyspaces have \
                 aborted: pass --i-accept-data-loss",
                row.name
            );
            return Err(AdminError::Invalid { field: "accept_data_loss", problem });
        }
        let name = if request.new_name.is_empty() { request.name } else { request.new_name };
        let undrop = DropCommand::Undrop { id: row.drop_id(), name };
        self.admin().change_keyspace(metadata, MetadataCommand::Drop(undrop)).await
    }

    async fn purge_dropped(
        &self,
        metadata: &MetadataMap,
        name: &str,
        id: u32,
    ) -> Result<proto::PurgeReply, AdminError> {
        let map = self.fresh_map(metadata).await?;
        let rows = dropped(&map, name, id)?;
        let purge = DropCommand::CountDown(rows.iter().map(|row| (row.drop_id(), 0)).collect());
        let (reply, table) = self.admin().change(metadata, MetadataCommand::Drop(purge)).await?;
        if rows.iter().any(|row| table.map.keyspaces.contains_key(&row.id)) {
            let problem = format!("{name} was undropped meanwhile: see `kvctl keyspace list`");
            return Err(AdminError::Invalid { field: "name", problem });
        }
        Ok(proto::PurgeReply { ids: rows.iter().map(|row| row.id.0).collect(), map_revision: reply.revision })
    }

    async fn set_protection(
        &self,
        metadata: &MetadataMap,
        request: proto::ProtectRequest,
    ) -> Result<proto::ProtectReply, AdminError> {
        let Some(is_protected) = request.protect else {
            return Err(AdminError::Invalid { field: "protect", problem: "is missing: give true or false".to_owned() });
        };
        self.fresh_map(metadata).await?.require_drop_states()?;
        let protect = DropCommand::Protect { name: request.name, is_protected };
        let (reply, _) = self.admin().change(metadata, MetadataCommand::Drop(protect)).await?;
        Ok(proto::ProtectReply { map_revision: reply.revision })
    }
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

#[tonic::async_trait]
impl proto::drops_server::Drops for DropsService {
    async fn drop_with(
        &self,
        request: Request<proto::DropWithRequest>,
    ) -> Result<Response<proto::DropWithReply>, Status> {
        self.admin().authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        to_response(self.drop_keyspace(&metadata, request).await)
    }

    async fn undrop(
        &self,
        request: Request<proto::UndropRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        self.admin().authorize(&request, &request.get_ref().name).await?;
        if !request.get_ref().new_name.is_empty() {
            self.admin().authorize(&request, &request.get_ref().new_name).await?;
        }
        let (metadata, _, request) = request.into_parts();
        to_response(self.undrop_keyspace(&metadata, request).await)
    }

    async fn purge(&self, request: Request<proto::PurgeRequest>) -> Result<Response<proto::PurgeReply>, Status> {
        self.admin().authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        to_response(self.purge_dropped(&metadata, &request.name, request.id).await)
    }

    async fn protect(&self, request: Request<proto::ProtectRequest>) -> Result<Response<proto::ProtectReply>, Status> {
        self.admin().authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        to_response(self.set_protection(&metadata, request).await)
    }

    async fn list_drops(
        &self,
        request: Request<proto::ListDropsRequest>,
    ) -> Result<Response<proto::ListDropsReply>, Status> {
        let node = &self.frontend().node;
        let caller = caller(&self.frontend().access, request.extensions());
        let session = caller.session()?;
        let map = node.map();
        let mut reply = proto::ListDropsReply { enabled: map.has_drop_states(), ..Default::default() };
        for row in map.keyspaces.values().filter(|row| session.lists(&row.name)) {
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
        Ok(Response::new(reply))
    }
}
