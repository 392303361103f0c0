//! Unsafe recovery: after a group permanently lost its majority, a survivor continues in a new group.
//!
//! An administrator names the lost nodes. The coordinator then:
//! - collects a report from every other node;
//! - has each one durably fence the lost nodes;
//! - picks the newest surviving log of each group that lost its majority;
//! - forces a new metadata group, if that is one of them;
//! - commits one change of the map, after which each successor's node takes its shard over.
//!
//! The log is rewritten in `cp/storage/force_new_group`, and the map in `metadata/plan/recovery`.
//!
//! **Invariant.** No new group is created before every surviving node has durably fenced the lost ones, so no old group
//! can count a survivor towards a quorum. Every step can be repeated after a crash.

mod coordinator;
mod participant;
mod plan;
mod report;
mod wire;

pub use coordinator::RecoveryPlan;
pub use plan::{ShardAssessment, ShardRecoverability, assess_shards};
pub use report::{NodeReport, ReplicaReport};

use crate::metadata::{RecoveredShard, RecoveryId};
use kvorum_api::NodeId;
use std::collections::BTreeSet;

/// The nodes that this node has permanently fenced off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FencedNodes {
    /// The newest recovery that this node takes part in. Only that one may create a group here.
    pub id: RecoveryId,
    /// The nodes declared permanently lost.
    pub lost: BTreeSet<NodeId>,
    /// Set if a new metadata group was forced on the local replica; the map records it afterwards.
    pub metadata: Option<RecoveredShard>,
}
