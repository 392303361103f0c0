//! # Recovery: after more than half of a group was lost for good, a survivor goes on in a new one (rule G9)
//!
//! ```text
//!   a person: these nodes are gone ──▶ desk ──look──▶ every other node: what do you have, whom did you hear?
//!                                       │ ──promise─▶ one after the other: nothing more to do with the lost, noted
//!                                       │     judge: who has lost its majority, whose log is newest (pure)
//!                                       │ ──found───▶ the metadata's survivor, if it lost its majority: a new group
//!                                       └ one change of the map ──▶ the node of each heir takes its shard over
//! ```
//!
//! **Invariant.** Nothing is founded before every node that is not lost has durably promised to have nothing to do with
//! those that are: no old group can count a survivor any more. Every line may be repeated, after a crash anywhere.
//!
//! **Deliberately absent.** What becomes of a log (`cp/refound`), and of the map (`metadata/recover`).

mod account;
mod desk;
mod judge;
mod survivor;
mod wire;

pub use account::{NodeReport, ReplicaReport};
pub use desk::RecoveryPlan;
pub use judge::{ShardAssessment, ShardRecoverability, assess_shards};

use crate::metadata::{RecoveredShard, RecoveryId};
use kvorum_api::NodeId;
use std::collections::BTreeSet;

/// What a node has promised: to have nothing to do with some nodes any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FencedNodes {
    /// The newest recovery that it takes part in: only that one founds anything here.
    pub id: RecoveryId,
    /// Nodes that are lost for good.
    pub lost: BTreeSet<NodeId>,
    /// What became of the metadata's replica here, if a new group was founded on it: the map is told afterwards.
    pub metadata: Option<RecoveredShard>,
}
