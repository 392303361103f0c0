//! Unsafe recovery: after a group permanently lost its majority, a survivor continues in a new group.
//!
//! An administrator names the lost nodes. The coordinator then:
//! - collects a report from every other node;
//! - lists the transactions that the recovery may tear;
//! - has each node durably fence the lost nodes;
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
mod torn;
mod traces;
mod wire;

pub use crate::hard_state::FencedNodes;
pub(crate) use coordinator::Coordinator;
pub use coordinator::RecoveryPlan;
pub(crate) use participant::Participant;
pub use plan::{ShardAssessment, ShardRecoverability, assess_shards};
pub use report::{NodeReport, ReplicaReport};
