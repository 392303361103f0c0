//! The `Admin` gRPC service: node status, cluster inspection and metadata changes.
//!
//! ```text
//!   node status                      local statistics
//!   list keyspaces, nodes            local cluster map
//!   create, alter, drop              metadata leader; returns once the local map has the change
//!   operators                        local cluster map
//!   move, lead, cancel, drain, …     metadata leader, as above; dry runs are computed there too
//!   recover                          all surviving nodes
//! ```
//!
//! **Invariant.** The response to a change describes the resulting map, not the request.

pub mod describe;
pub mod diagnostics;
pub mod drops;
pub mod gossip;
pub mod keyspace_options;
mod keyspace_spec;
pub mod monitor;
pub mod node_status;
pub mod operator;
pub mod recovery;
pub mod repair;
pub mod upgrade;

use super::{access_layer::caller, deadline, error};
use crate::{
    access::{Denial, Need, detail},
    frontend::{Frontend, router::RoutingTable},
};
use kvorum_api::{AdminError, Effect, KeyspaceId, Mode, OperatorId, Permission, capabilities::CAPABILITIES, proto};
use kvorum_consensus::metadata::{ClusterMap, MetadataCommand, MetadataReply, check_feature_version};
use node_status::AdminContext;
use prost::Message;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status, metadata::MetadataMap};

/// Serves `kv.v1.Admin`.
pub struct AdminService {
    context: Arc<AdminContext>,
}

impl AdminService {
    #[must_use]
    pub fn new(context: Arc<AdminContext>) -> Self {
        AdminService { context }
    }

    fn frontend(&self) -> &Frontend {
        &self.context.frontend
    }

    /// Authorizes and records a change to a keyspace, or to the cluster if `keyspace` is empty.
    pub(super) async fn authorize(&self, request: &Request<impl Message>, keyspace: &str) -> Result<(), Denial> {
        let caller = caller(&self.frontend().access, request.extensions());
        let detail = detail::of_request(caller.call, request.get_ref());
        caller.session()?.change(Need::keyspace(Permission::Admin, keyspace), detail).await
    }

    /// Submits a metadata command and waits until the local routing table includes it.
    pub(super) async fn change(
        &self,
        metadata: &MetadataMap,
        command: MetadataCommand,
    ) -> Result<(MetadataReply, Arc<RoutingTable>), AdminError> {
        let frontend = self.frontend();
        if frontend.is_draining() {
            return Err(kvorum_api::Refused::Draining.into());
        }
        let timeouts = deadline::unary(metadata, &frontend.limits, 0)?;
        let deadline_at = Instant::now() + timeouts.frontend;
        let reply = frontend.node.change_metadata(command, timeouts.shard).await?;
        let mut watch = frontend.node.watch_map();
        let newer = timeout_at(deadline_at, watch.wait_for(|map| map.revision >= reply.revision)).await;
        let map = match newer {
            Ok(Ok(map)) => Arc::clone(&map),
            Ok(Err(_)) | Err(_) => {
                let why = format!(
                    "the change was committed (revision {}), but this node's map does not have it yet",
                    reply.revision
                );
                return Err(AdminError::Unavailable { why, effect: Effect::Unknown });
            }
        };
        frontend.router.update(&map);
        Ok((reply, frontend.router.table()))
    }

    /// Applies a change to shards or nodes, or returns its dry run.
    async fn change_or_dry_run(
        &self,
        metadata: &MetadataMap,
        command: MetadataCommand,
        is_dry_run: bool,
    ) -> Result<proto::ChangeReply, AdminError> {
        let frontend = self.frontend();
        if is_dry_run {
            let timeouts = deadline::unary(metadata, &frontend.limits, 0)?;
            let dry_run = frontend.node.metadata().dry_run(command, timeouts.shard).await?;
            return Ok(operator::dry_run_reply(&frontend.router.table(), dry_run));
        }
        let (reply, table) = self.change(metadata, command).await?;
        let operator = reply.operator.and_then(|id| table.map.operators.get(&id));
        let nodes = describe::node_descriptions(&table, &frontend.node, (frontend.id, self.context.start.count()));
        Ok(proto::ChangeReply {
            operator: operator.map(|row| operator::operator(frontend, &table, row)),
            node: nodes.into_iter().find(|node| reply.node.is_some_and(|changed| changed.0 == node.id)),
            map_revision: reply.revision,
            ..proto::ChangeReply::default()
        })
    }

    /// Applies a keyspace change and describes the resulting keyspace.
    pub(crate) async fn change_keyspace(
        &self,
        metadata: &MetadataMap,
        command: MetadataCommand,
    ) -> Result<proto::KeyspaceDescription, AdminError> {
        // The metadata leader checks this too, but one of an older build could not even decode the command.
        if let MetadataCommand::CreateKeyspace { name, spec } | MetadataCommand::AlterKeyspace { name, spec } = &command
        {
            let check = |map: &ClusterMap| {
                let mode = map.keyspace(name).map(|row| row.mode).or(spec.mode).unwrap_or(Mode::Cp);
                check_feature_version(map, spec, mode)
            };
            let node = &self.frontend().node;
            let limits = &self.frontend().limits;
            if check(&node.map()).is_err() {
                // The upgrade may have been finalized a moment ago.
                let _ = node.catch_up_with_map(limits.request_timeout_default / 2).await;
                check(&node.map())?;
            }
        }
        let (reply, table) = self.change(metadata, command).await?;
        let is_changed = |id: KeyspaceId| Some(id) == reply.keyspace;
        let keyspace = table.keyspaces().find(|keyspace| is_changed(keyspace.row.id));
        let gone = || AdminError::NotFound { what: "such keyspace any more: it was dropped meanwhile".to_owned() };
        Ok(describe::description(&table, keyspace.ok_or_else(gone)?))
    }
}

pub(crate) fn to_response<T>(result: Result<T, AdminError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| error::admin_error(&error))
}

#[tonic::async_trait]
impl proto::admin_server::Admin for AdminService {
    async fn node_status(
        &self,
        _: Request<proto::NodeStatusRequest>,
    ) -> Result<Response<proto::NodeStatusReply>, Status> {
        Ok(Response::new(node_status::node_status(&self.context).await))
    }

    async fn list_keyspaces(
        &self,
        request: Request<proto::ListKeyspacesRequest>,
    ) -> Result<Response<proto::ListKeyspacesReply>, Status> {
        let mut table = self.frontend().router.table();
        let caller = caller(&self.frontend().access, request.extensions());
        let session = caller.session()?;
        let names = request.into_inner().names;
        names.iter().filter(|name| !session.lists(name)).try_for_each(|name| session.check_sees(name))?;
        if let Some(unknown) = names.iter().find(|name| table.keyspace(name).is_err()) {
            let timeout = self.frontend().limits.request_timeout_default;
            let refreshed = self.frontend().table_for(unknown, unknown.len(), timeout).await;
            table = refreshed.map_err(|refused| error::admin_error(&refused.into()))?;
        }
        if let Some(name) = names.iter().find(|name| table.keyspace(name).is_err()) {
            return Err(error::admin_error(&AdminError::NotFound { what: format!("keyspace {name:?}") }));
        }
        let mut keyspaces = describe::descriptions(&table, &names);
        keyspaces.retain(|keyspace| session.lists(&keyspace.name));
        keyspaces.iter_mut().filter(|keyspace| !session.sees(&keyspace.name)).for_each(describe::hide_keys);
        Ok(Response::new(proto::ListKeyspacesReply { keyspaces, map_revision: table.map.revision }))
    }

    async fn list_nodes(&self, _: Request<proto::ListNodesRequest>) -> Result<Response<proto::ListNodesReply>, Status> {
        let table = self.frontend().router.table();
        let nodes = describe::node_descriptions(
            &table,
            &self.frontend().node,
            (self.frontend().id, self.context.start.count()),
        );
        Ok(Response::new(proto::ListNodesReply { nodes, map_revision: table.map.revision }))
    }

    async fn capabilities(
        &self,
        _: Request<proto::CapabilitiesRequest>,
    ) -> Result<Response<proto::CapabilitiesReply>, Status> {
        let row = |row: &kvorum_api::capabilities::Capability| proto::Capability {
            feature: row.feature.to_owned(),
            cp: row.cp.as_str().to_owned(),
            ap: row.ap.as_str().to_owned(),
        };
        Ok(Response::new(proto::CapabilitiesReply { rows: CAPABILITIES.iter().map(row).collect() }))
    }

    async fn create_keyspace(
        &self,
        request: Request<proto::CreateKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        self.authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        let result = async {
            let spec = keyspace_spec::parsed(request.wish.unwrap_or_default())?;
            let command = MetadataCommand::CreateKeyspace { name: request.name, spec };
            self.change_keyspace(&metadata, command).await
        };
        to_response(result.await)
    }

    async fn alter_keyspace(
        &self,
        request: Request<proto::AlterKeyspaceRequest>,
    ) -> Result<Response<proto::KeyspaceDescription>, Status> {
        self.authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        let result = async {
            let spec = keyspace_spec::parsed(request.wish.unwrap_or_default())?;
            let command = MetadataCommand::AlterKeyspace { name: request.name, spec };
            self.change_keyspace(&metadata, command).await
        };
        to_response(result.await)
    }

    async fn drop_keyspace(
        &self,
        request: Request<proto::DropKeyspaceRequest>,
    ) -> Result<Response<proto::DropKeyspaceReply>, Status> {
        self.authorize(&request, &request.get_ref().name).await?;
        let (metadata, _, request) = request.into_parts();
        let request = proto::DropWithRequest { name: request.name, now: false, force: false };
        let dropped = drops::DropsService(self.context.clone()).drop_keyspace(&metadata, request).await;
        to_response(dropped.map(|reply| proto::DropKeyspaceReply { id: reply.id, map_revision: reply.map_revision }))
    }

    async fn list_operators(
        &self,
        request: Request<proto::ListOperatorsRequest>,
    ) -> Result<Response<proto::ListOperatorsReply>, Status> {
        let table = self.frontend().router.table();
        let operators = operator::operators(self.frontend(), &table, request.get_ref());
        to_response(
            operators.map(|operators| proto::ListOperatorsReply { operators, map_revision: table.map.revision }),
        )
    }

    async fn move_replica(
        &self,
        request: Request<proto::MoveReplicaRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.authorize(&request, "").await?;
        let (metadata, _, request) = request.into_parts();
        let changed = async {
            let command = operator::move_replica(&self.frontend().router.table(), &request)?;
            self.change_or_dry_run(&metadata, command, request.dry_run).await
        };
        to_response(changed.await)
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.authorize(&request, "").await?;
        let (metadata, _, request) = request.into_parts();
        let changed = async {
            let command = operator::transfer_leader(self.frontend(), &self.frontend().router.table(), &request)?;
            self.change_or_dry_run(&metadata, command, request.dry_run).await
        };
        to_response(changed.await)
    }

    async fn upgrade_status(
        &self,
        _: Request<proto::UpgradeStatusRequest>,
    ) -> Result<Response<proto::UpgradeReply>, Status> {
        Ok(Response::new(upgrade::reply(self.frontend(), &self.frontend().router.table(), self.context.start)))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<proto::FinalizeUpgradeRequest>,
    ) -> Result<Response<proto::UpgradeReply>, Status> {
        self.authorize(&request, "").await?;
        let raised =
            self.change(request.metadata(), MetadataCommand::RaiseFeatureVersion { feature_version: None }).await;
        to_response(raised.map(|(_, table)| upgrade::reply(self.frontend(), &table, self.context.start)))
    }

    async fn start_repair(
        &self,
        request: Request<proto::StartRepairRequest>,
    ) -> Result<Response<proto::StartRepairReply>, Status> {
        self.authorize(&request, "").await?;
        to_response(repair::start(self.frontend(), request.get_ref()).await)
    }

    async fn foresee_recovery(
        &self,
        request: Request<proto::ForeseeRecoveryRequest>,
    ) -> Result<Response<proto::RecoveryForecast>, Status> {
        to_response(recovery::plan(self.frontend(), &request.get_ref().lost).await)
    }

    async fn recover(
        &self,
        request: Request<proto::RecoverRequest>,
    ) -> Result<Response<proto::RecoveryDescription>, Status> {
        self.authorize(&request, "").await?;
        let (metadata, _, request) = request.into_parts();
        to_response(recovery::recover(self.frontend(), &metadata, &request).await)
    }

    async fn list_recoveries(
        &self,
        _: Request<proto::ListRecoveriesRequest>,
    ) -> Result<Response<proto::ListRecoveriesReply>, Status> {
        Ok(Response::new(recovery::list(&self.frontend().router.table())))
    }

    async fn cancel_operator(
        &self,
        request: Request<proto::CancelOperatorRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.authorize(&request, "").await?;
        let (metadata, _, request) = request.into_parts();
        let command = MetadataCommand::CancelOperator { operator: OperatorId(request.id) };
        to_response(self.change_or_dry_run(&metadata, command, request.dry_run).await)
    }

    async fn change_node(
        &self,
        request: Request<proto::ChangeNodeRequest>,
    ) -> Result<Response<proto::ChangeReply>, Status> {
        self.authorize(&request, "").await?;
        let (metadata, _, request) = request.into_parts();
        let changed = async {
            let command = operator::change_node(&request)?;
            self.change_or_dry_run(&metadata, command, request.dry_run).await
        };
        to_response(changed.await)
    }
}
