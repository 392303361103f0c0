//! Leader transfer on an administrator's request.
//!
//! **Invariant.** Leadership goes only to a replica that is alive, nearly caught up and eligible, and the response
//! names the new leader. After a failed attempt the leader stays, or an ordinary election follows.

use crate::{
    cp::leadership,
    replicas::{cp_replica::CpReplica, service::RequiredRole},
    replicator::Replicator as _,
};
use kvorum_api::{NodeId, ReplicaId, WriteError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The interval for polling the current leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a leader transfer failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// This replica is not the leader, or the group is unavailable.
    NotLeader(WriteError),
    /// The target node has no replica. The message lists those that do.
    NoReplica(String),
    /// No suitable replica is ready to lead.
    NotReady(String),
}

impl CpReplica {
    /// Transfers leadership to the replica on `to`, or else to the most up-to-date one. Returns the new leader's node.
    ///
    /// # Errors
    /// This replica does not lead, or no target is ready.
    pub async fn transfer(&self, to: Option<NodeId>, time_limit: Duration) -> Result<NodeId, TransferError> {
        let deadline = Instant::now() + time_limit;
        let transferee = to.map(|node| self.replica_on(node)).transpose()?;
        let active = self.acquire_group(RequiredRole::Leader, time_limit).await;
        let active = active.map_err(|error| TransferError::NotLeader(self.write_error(error, time_limit)))?;
        if !active.group.core.is_leading() {
            let leader = self.status().leader.and_then(|node| self.context.leader_hint(node));
            return Err(TransferError::NotLeader(WriteError::NotLeader { shard: self.shard_id(), leader }));
        }
        let me = self.context.me();
        if to == Some(me) {
            return Ok(me);
        }
        let has_started = match transferee {
            Some(transferee) => leadership::transfer_leader_to(&active.group, transferee).await,
            None => active.group.transfer_leadership(deadline.duration_since(Instant::now())).await,
        };
        if !has_started {
            return Err(not_ready(to));
        }
        timeout(deadline.duration_since(Instant::now()), self.wait_for_new_leader(me))
            .await
            .map_err(|_| TransferError::NotReady("the transfer was started, but no new leader is known yet".to_owned()))
    }

    fn replica_on(&self, node: NodeId) -> Result<ReplicaId, TransferError> {
        let assignment = self.assignment();
        assignment.config.replica_on(node).ok_or_else(|| {
            let holders: Vec<String> = assignment.config.holders().map(|holder| holder.to_string()).collect();
            let shard = self.shard_id();
            let holders = holders.join(", ");
            TransferError::NoReplica(format!("node {node} holds no replica of shard {shard}: nodes {holders} do"))
        })
    }

    async fn wait_for_new_leader(&self, me: NodeId) -> NodeId {
        loop {
            match self.status().leader {
                Some(leader) if leader != me => return leader,
                Some(_) | None => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn not_ready(to: Option<NodeId>) -> TransferError {
    let subject = match to {
        Some(node) => format!("the replica on node {node} is not"),
        None => "no other replica is".to_owned(),
    };
    TransferError::NotReady(format!("{subject} alive, up to date and willing to lead"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_says_that_the_target_is_not_ready() {
        let named = "the replica on node 2 is not alive, up to date and willing to lead";
        assert_eq!(not_ready(Some(NodeId(2))), TransferError::NotReady(named.to_owned()));
        let any = "no other replica is alive, up to date and willing to lead";
        assert_eq!(not_ready(None), TransferError::NotReady(any.to_owned()));
    }
}
