//! Moving a leader because an operator asks for it.
//!
//! **Invariant.** Leadership is handed only to a replica that is alive, almost up to date and willing, and the answer
//! names who leads then. An attempt that comes to nothing leaves the leader in office or the shard to an ordinary
//! election.

use super::{replica::CpReplica, serve::RequiredRole};
use crate::replicator::Replicator as _;
use kvorum_api::{NodeId, ReplicaId, WriteError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Between two looks at who leads.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a leader was not moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// It is not here, or the group cannot be reached.
    NotLeader(WriteError),
    /// The named node holds no replica; the sentence says which do.
    NoReplica(String),
    /// Nobody who may be asked is ready to lead.
    NotReady(String),
}

impl CpReplica {
    /// Hands leadership to the replica on `to`, or to whichever is closest, and answers who leads then.
    ///
    /// # Errors
    /// It does not lead, or nobody is ready to.
    pub async fn transfer(&self, to: Option<NodeId>, time_limit: Duration) -> Result<NodeId, TransferError> {
        let deadline = Instant::now() + time_limit;
        let transferee = to.map(|node| self.replica_on(node)).transpose()?;
        let active = self.acquire_group(RequiredRole::Leader, time_limit).await;
        let active = active.map_err(|error| TransferError::NotLeader(self.write_error(error, time_limit)))?;
        if !active.group.is_leading() {
            let leader = self.status().leader.and_then(|node| self.context.leader_hint(node));
            return Err(TransferError::NotLeader(WriteError::NotLeader { shard: self.shard_id(), leader }));
        }
        let me = self.context.me();
        if to == Some(me) {
            return Ok(me);
        }
        let has_started = match transferee {
            Some(transferee) => active.group.transfer_leader_to(transferee).await,
            None => active.group.transfer_leadership(deadline.duration_since(Instant::now())).await,
        };
        if !has_started {
            let target = to.map_or_else(|| "no other replica".to_owned(), |node| format!("the replica on node {node}"));
            return Err(TransferError::NotReady(format!("{target} is alive, up to date and willing to lead")));
        }
        timeout(deadline.duration_since(Instant::now()), self.wait_for_new_leader(me)).await.map_err(|_| {
            TransferError::NotReady("leadership was offered, and nobody is known to have taken it yet".to_owned())
        })
    }

    fn replica_on(&self, node: NodeId) -> Result<ReplicaId, TransferError> {
        let assignment = self.assignment();
        assignment.config.replica_on(node).ok_or_else(|| {
            let holders: Vec<String> = assignment.config.holders().map(|holder| holder.to_string()).collect();
            let (shard, holders) = (self.shard_id(), holders.join(", "));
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
