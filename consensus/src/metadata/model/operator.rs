//! Operator rows: replica changes, leader changes and splits that can be listed, inspected and cancelled.
//!
//! ```text
//!                 ┌─ the shard's leader has carried it out ─▶ Done
//!   Running ──────┼─ it cannot be done ────────────────────▶ Failed
//!      └ cancel ─▶ Cancelling ── undone ───────────────────▶ Cancelled      too late: it is finished, Done
//! ```
//!
//! **Invariant.** At most one open operator per shard. An operator states the goal; the shard's leader derives each
//! step from the current state (`replicas/operator`), so no progress needs to be stored.

use kvorum_api::{NodeId, OperatorId, ReplicaId, ShardId};
use std::fmt;

/// One change of the replicas or of the leader of one shard, or its split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorRow {
    /// Its id, never reused.
    pub id: OperatorId,
    /// Its shard; 0 is the metadata group.
    pub shard: ShardId,
    /// The goal.
    pub task: Task,
    /// What requested it.
    pub origin: Origin,
    /// A human-readable reason.
    pub cause: String,
    /// Its current state.
    pub state: OperatorState,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// Unix milliseconds; 0 = it has not ended.
    pub ended_ms: u64,
}

/// What an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Adds a replica, removes one, or both.
    Change {
        /// The new replica's id and node.
        add: Option<(ReplicaId, NodeId)>,
        /// The replica to remove.
        remove: Option<(ReplicaId, NodeId)>,
    },
    /// The replica on this node should lead.
    Lead(NodeId),
    /// Seals the shard, so that its children serve its range.
    Split {
        /// The lower half, then the upper one.
        children: [ShardId; 2],
    },
}

/// What requested an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// An administrator.
    User,
    /// The balancer: a node is drained or forgotten.
    Drain,
    /// The balancer: a node has been lost for too long.
    Repair,
    /// The balancer: the load is uneven, or a replica is out of place.
    Balance,
    /// The automatic split policy: a shard is large or busy.
    Split,
}

/// The state of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorState {
    /// It is being carried out.
    Running,
    /// It is being rolled back, if that is still possible.
    Cancelling,
    /// It succeeded.
    Done,
    /// It was rolled back.
    Cancelled,
    /// It failed for this reason and was rolled back.
    Failed(String),
}

/// The final result of an operator, as reported by the replica that ran it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorResult {
    /// It succeeded.
    Done,
    /// It was rolled back.
    Cancelled,
    /// It failed for this reason and was rolled back.
    Failed(String),
}

impl OperatorResult {
    /// The state in which it leaves the operator.
    pub(in crate::metadata) fn state(&self) -> OperatorState {
        match self {
            OperatorResult::Done => OperatorState::Done,
            OperatorResult::Cancelled => OperatorState::Cancelled,
            OperatorResult::Failed(why) => OperatorState::Failed(why.clone()),
        }
    }
}

impl OperatorRow {
    /// Whether it has not finished yet.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.state, OperatorState::Running | OperatorState::Cancelling)
    }
}

impl Task {
    /// The replica being added.
    #[must_use]
    pub fn added(&self) -> Option<(ReplicaId, NodeId)> {
        match self {
            Task::Change { add, .. } => *add,
            Task::Lead(_) | Task::Split { .. } => None,
        }
    }

    /// The replica being removed.
    #[must_use]
    pub fn removed(&self) -> Option<(ReplicaId, NodeId)> {
        match self {
            Task::Change { remove, .. } => *remove,
            Task::Lead(_) | Task::Split { .. } => None,
        }
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Task::Change { add: Some((_, to)), remove: Some((_, from)) } => {
                write!(f, "move a replica from node {from} to node {to}")
            }
            Task::Change { add: Some((_, to)), remove: None } => write!(f, "add a replica on node {to}"),
            Task::Change { add: None, remove: Some((_, from)) } => write!(f, "remove the replica on node {from}"),
            Task::Change { add: None, remove: None } => write!(f, "nothing"),
            Task::Lead(node) => write!(f, "let node {node} lead"),
            Task::Split { children: [low, high] } => write!(f, "split into shards {low} and {high}"),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Origin::User => "user",
            Origin::Drain => "drain",
            Origin::Repair => "repair",
            Origin::Balance => "balance",
            Origin::Split => "split",
        })
    }
}

impl fmt::Display for OperatorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OperatorState::Running => f.write_str("running"),
            OperatorState::Cancelling => f.write_str("cancelling"),
            OperatorState::Done => f.write_str("done"),
            OperatorState::Cancelled => f.write_str("cancelled"),
            OperatorState::Failed(why) => write!(f, "failed: {why}"),
        }
    }
}
