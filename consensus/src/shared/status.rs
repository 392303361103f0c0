//! Status types of a node, for administrators and monitoring.

use crate::replicator::ReplicaStatus;
use kvorum_api::{NodeId, StartCount};
use std::time::Duration;

/// The status of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeStatus {
    /// Every replica it holds.
    pub replicas: Vec<ReplicaStatus>,
    /// Every other node.
    pub peers: Vec<PeerStatus>,
    /// Every background task.
    pub workers: Vec<WorkerStatus>,
    /// Its degraded states, as text: `poisoned: …`, `clock_suspect: …`, `disk_full: …`, `sync_overdue: …`, `draining`,
    /// `cut_off: …`, `held_up: shard …`, `differs: shard …`.
    pub degraded: Vec<String>,
    /// Its clock's offset from the lower median of all clocks, in milliseconds; `None` with too few samples.
    pub clock_offset_ms: Option<i64>,
    /// Set when its peers permanently refused it (a wiped, restored, cloned or foreign directory). The process must
    /// exit with this message.
    pub refused: Option<String>,
}

/// A peer, as seen from this node.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// Its id.
    pub node: NodeId,
    /// Its highest start count seen; `None` if this node has never had contact with it.
    pub start: Option<StartCount>,
    /// Time since its last message.
    pub heard_ago: Option<Duration>,
    /// Its clock's offset from ours.
    pub clock_offset_ms: Option<i64>,
    /// Why this node refuses it.
    pub refused: Option<String>,
}

/// The status of a background task.
#[derive(Clone, Debug)]
pub struct WorkerStatus {
    /// Its name.
    pub name: &'static str,
    /// `idle`, `running`, `failed`.
    pub state: &'static str,
    /// How often it ran.
    pub runs: u64,
    /// Its last failure, even if it has succeeded since, so that intermittent failures are visible.
    pub last_failure: Option<WorkerFailure>,
}

/// A failed run of a background task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerFailure {
    /// The error.
    pub why: String,
    /// How long ago.
    pub ago: Duration,
}
