//! Administration: the status of the cluster, and changes to its metadata. Each method of the admin API is a function
//! of an [`AdminCall`] and its message.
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

pub mod bounds;
pub mod cluster;
pub mod consumers;
pub mod conversions;
pub mod diagnostics;
pub mod drops;
pub mod gossip;
pub mod history;
pub mod hot;
pub mod indexes;
mod keyspace_spec;
pub mod keyspaces;
pub mod monitor;
mod node_status;
mod operator;
pub mod recovery;
pub mod repair;
pub mod scrub;
pub mod shard_probe;
pub mod snapshots;
pub mod splits;
pub mod upgrade;

use super::{context::ServerContext, describe};
use crate::{
    access::{Caller, Denial, Need, detail},
    error::Error,
    frontend::{Deadline, Frontend, router::RoutingTable},
};
use kvorum_api::{AdminError, Effect, KeyspaceId, Permission, proto};
use kvorum_consensus::metadata::{ClusterMap, MetadataCommand, MetadataReply};
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// One call of the admin, auth or backup API. What needs a right on the whole cluster was judged before it was made.
pub struct AdminCall {
    pub context: Arc<ServerContext>,
    pub caller: Arc<Caller>,
    /// `None` selects the configured default.
    pub timeout: Option<Duration>,
}

impl AdminCall {
    pub(super) fn frontend(&self) -> &Frontend {
        &self.context.frontend
    }

    /// The deadline of a step that starts now.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::new(Instant::now(), self.timeout, 0, &self.frontend().limits)
    }

    /// Authorizes and records a change to a keyspace, or to the cluster if `keyspace` is empty.
    pub(super) async fn authorize(&self, request: &impl Message, keyspace: &str) -> Result<(), Denial> {
        let detail = detail::of_request(self.caller.call, request);
        self.caller.authorizer()?.require_change(Need::keyspace(Permission::Admin, keyspace), detail).await
    }

    /// Submits a metadata command and waits until the local routing table includes it.
    pub(super) async fn change(&self, command: MetadataCommand) -> Result<(MetadataReply, Arc<RoutingTable>), Error> {
        let frontend = self.frontend();
        // Forgetting a dead node is how a cluster below the minimum feature version gets past it.
        if matches!(command, MetadataCommand::SetNodeState { .. }) {
            frontend.check_running()?;
        } else {
            frontend.check_serving()?;
        }
        let deadline = self.deadline();
        let reply = frontend.node.change_metadata(command, deadline.shard_timeout).await?;
        let table = self.table_with(reply.revision, deadline).await?;
        Ok((reply, table))
    }

    /// The routing table, once it includes the committed change with this revision.
    async fn table_with(&self, revision: u64, deadline: Deadline) -> Result<Arc<RoutingTable>, AdminError> {
        let Some(table) = self.table_once(deadline, |map| map.revision >= revision).await else {
            let why =
                format!("the change was committed (revision {revision}), but this node's map does not have it yet");
            return Err(AdminError::Unavailable { why, effect: Effect::Unknown });
        };
        Ok(table)
    }

    /// The routing table, once the local map has a change; `None` if the deadline passes first.
    async fn table_once(
        &self,
        deadline: Deadline,
        has_change: impl Fn(&ClusterMap) -> bool,
    ) -> Option<Arc<RoutingTable>> {
        let frontend = self.frontend();
        let mut maps = frontend.node.watch_map();
        timeout_at(deadline.expires_at, maps.wait_for(|map| has_change(map))).await.ok()?.ok()?;
        Some(frontend.refresh_routes())
    }

    /// Applies a keyspace change and describes the resulting keyspace.
    async fn change_keyspace(&self, command: MetadataCommand) -> Result<proto::KeyspaceDescription, Error> {
        let (reply, table) = self.change(command).await?;
        let is_changed = |id: KeyspaceId| Some(id) == reply.keyspace;
        let keyspace = table.keyspaces().find(|keyspace| is_changed(keyspace.row.id));
        let gone = || AdminError::NotFound { what: "such keyspace any more: it was dropped meanwhile".to_owned() };
        Ok(describe::description(&table, keyspace.ok_or_else(gone)?))
    }
}
