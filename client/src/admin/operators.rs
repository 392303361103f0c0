//! Admin requests for shard placement: operators (replica moves and leader transfers), and draining, recommissioning
//! and removing nodes.
//!
//! **Invariant.** A request with `is_dry_run` changes nothing, and is rejected for the same reasons as the real one.

use crate::{
    admin::{Admin, Stub},
    error::ClientError,
    kv::write::with_timeout,
};
use kvorum_api::{NodeId, OperatorId, ShardId, proto};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

pub use kvorum_api::proto::{ChangeReply, ListOperatorsRequest, OperatorDescription, PlannedMove};

/// How often an awaited operator is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The target state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node may hold replicas.
    Active,
    /// The node's replicas are moved to other nodes.
    Draining,
    /// The node is permanently removed: its replicas are re-created elsewhere and it can never rejoin.
    Forgotten,
}

impl NodeState {
    /// The state's name on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            NodeState::Active => "active",
            NodeState::Draining => "draining",
            NodeState::Forgotten => "forgotten",
        }
    }
}

impl Admin {
    /// Lists operators, oldest first: by default those still running. What each waits for comes from its shard's
    /// leader.
    ///
    /// # Errors
    /// No node responded, or the request names something that does not exist.
    pub async fn operators(&self, request: ListOperatorsRequest) -> Result<Vec<OperatorDescription>, ClientError> {
        let reply: proto::ListOperatorsReply = self
            .lookup(async |mut admin: Stub, budget| admin.list_operators(with_timeout(request.clone(), budget)).await)
            .await?;
        let mut operators = reply.operators;
        if operators.iter().any(|operator| is_open(operator) && operator.waits_for.is_empty()) {
            let reports = self.node_status().await;
            let statuses = reports.iter().filter_map(|report| report.status.as_ref().ok());
            let replicas = statuses.flat_map(|status| &status.replicas).filter(|replica| !replica.waits_for.is_empty());
            let waits: BTreeMap<u64, &String> = replicas.map(|replica| (replica.shard, &replica.waits_for)).collect();
            for operator in operators.iter_mut().filter(|operator| is_open(operator) && operator.waits_for.is_empty()) {
                operator.waits_for = waits.get(&operator.shard).map_or_else(String::new, |waits| (*waits).clone());
            }
        }
        Ok(operators)
    }

    /// Creates an operator that moves a shard's replica between two nodes. Does not wait for it.
    ///
    /// # Errors
    /// [`crate::FailureKind::Request`] if the move is not possible; the message gives the blocker and the fix.
    pub async fn move_replica(
        &self,
        shard: ShardId,
        (from, to): (NodeId, NodeId),
        is_dry_run: bool,
    ) -> Result<ChangeReply, ClientError> {
        let request =
            proto::MoveReplicaRequest { shard: shard.0, from_node: from.0, to_node: to.0, dry_run: is_dry_run };
        self.change(async |mut admin: Stub, budget| admin.move_replica(with_timeout(request, budget)).await).await
    }

    /// Creates an operator that transfers a shard's leadership (`None` picks the best replica). Does not wait for it.
    /// The new leader is pinned until [`Admin::unpin_leader`].
    ///
    /// # Errors
    /// As [`Admin::move_replica`].
    pub async fn transfer_leader(
        &self,
        shard: ShardId,
        to: Option<NodeId>,
        is_dry_run: bool,
    ) -> Result<ChangeReply, ClientError> {
        let to_node = to.map_or(0, |node| node.0);
        let request = proto::TransferLeaderRequest { shard: shard.0, to_node, dry_run: is_dry_run };
        self.change(async |mut admin: Stub, budget| admin.transfer_leader(with_timeout(request, budget)).await).await
    }

    /// Cancels an operator. One that can no longer be rolled back runs to completion.
    ///
    /// # Errors
    /// As [`Admin::move_replica`].
    pub async fn cancel_operator(&self, id: OperatorId, is_dry_run: bool) -> Result<ChangeReply, ClientError> {
        let request = proto::CancelOperatorRequest { id: id.0, dry_run: is_dry_run };
        self.change(async |mut admin: Stub, budget| admin.cancel_operator(with_timeout(request, budget)).await).await
    }

    /// Drains, recommissions or permanently removes a node.
    ///
    /// # Errors
    /// As [`Admin::move_replica`].
    pub async fn change_node(
        &self,
        node: NodeId,
        state: NodeState,
        is_dry_run: bool,
    ) -> Result<ChangeReply, ClientError> {
        let request = proto::ChangeNodeRequest { node: node.0, state: state.as_str().to_owned(), dry_run: is_dry_run };
        self.change(async |mut admin: Stub, budget| admin.change_node(with_timeout(request.clone(), budget)).await)
            .await
    }

    /// Waits up to `timeout` for an operator to end, and returns its last observed state.
    ///
    /// # Errors
    /// No node responded, or the id is unknown.
    pub async fn wait_for_operator(
        &self,
        id: OperatorId,
        timeout: Option<Duration>,
    ) -> Result<OperatorDescription, ClientError> {
        let started = Instant::now();
        let request = || ListOperatorsRequest { ids: vec![id.0], ..ListOperatorsRequest::default() };
        loop {
            let reply: proto::ListOperatorsReply = self
                .lookup(async |mut admin: Stub, budget| admin.list_operators(with_timeout(request(), budget)).await)
                .await?;
            let timed_out = timeout.is_some_and(|timeout| started.elapsed() >= timeout);
            match reply.operators.into_iter().next() {
                Some(operator) if !is_open(&operator) => return Ok(operator),
                Some(operator) if timed_out => {
                    let detailed = self.operators(request()).await?;
                    return Ok(detailed.into_iter().next().unwrap_or(operator));
                }
                Some(_) | None => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Whether the operator is still running.
fn is_open(operator: &OperatorDescription) -> bool {
    operator.ended_ms.is_none()
}
