//! The reasons why a fault is skipped, fails halfway or cannot be undone.

use super::admin_client::AdminFailure;

/// Why a fault did not run its course. Nodes are named by their numbers.
#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    #[error(transparent)]
    Admin(#[from] AdminFailure),
    #[error("{0:#}")]
    Harness(#[from] anyhow::Error),
    #[error("n{node} should be {state}: {why}")]
    StateNotReached { node: u64, state: &'static str, why: AdminFailure },
    #[error("{0}")]
    NoShim(String),
    #[error("n{0}: {1}")]
    Node(u64, String),
    #[error("n{0}'s {1}")]
    Locked(u64, &'static str),
    #[error("no node is up")]
    NoNodeUp,
    #[error("there is no leader")]
    NoLeader,
    #[error("the leader n{0} is not up")]
    LeaderDown(u64),
    #[error("a ring needs {0} nodes")]
    RingTooSmall(usize),
    #[error("n{0} has no replicas to drain")]
    NothingToDrain(u64),
    #[error("no shard has a leader, or no other node is up")]
    NothingToMove,
    #[error("no spare machine is left to replace it")]
    NoSpare,
    #[error("n{0} neither exited nor became ready: {1}")]
    Stuck(u64, String),
    #[error("the lifecycle script has already run")]
    LifecycleHasRun,
    #[error("{0}")]
    Join(String),
    #[error("n{0} was assigned no replicas")]
    NoReplicas(u64),
    #[error("n{0} does not answer")]
    Unresponsive(u64),
    #[error("neither n2 nor n3 holds shard {shard}, although three of four nodes do")]
    NoVictim { shard: u64 },
    #[error("n{node} did not exit within {seconds} s of SIGTERM")]
    StopTimedOut { node: u64, seconds: u64 },
}
