//! Disk space check for AP writes: decides whether new data is coordinated here, sent elsewhere or refused.

use crate::ap::{membership::joint_quorum::JointQuorum, replica_core::ReplicaCore};
use kvorum_api::{Effect, WriteAck, WriteError};

/// The error for a write that adds data, if full disks keep this replica from getting it acknowledged at `ack`.
pub(super) fn rejection(core: &ReplicaCore, ack: WriteAck) -> Option<WriteError> {
    if core.node.health.is_clear() {
        return None;
    }
    let causes = core.node.health.causes();
    let config = core.config();
    let full_peer = config.holders().find(|node| causes.full_peers.contains(node));
    let why = match (&causes.disk_full, full_peer) {
        (Some(why), _) => why.clone(),
        (None, Some(node)) => {
            format!("too few replicas have room for write_ack {ack}: the disk of node {node} is full")
        }
        (None, None) => return None,
    };
    let with_space = core.replicas_with_space(&causes);
    let quorum = JointQuorum::of(&config, core.id);
    if !quorum.for_ack(ack).is_quorum(&with_space, |replicas| ack.needs(replicas), false) {
        return Some(WriteError::DiskFull { why });
    }
    // Unlike `DiskFull`, this error makes clients and the frontend try another replica.
    let why = format!("its disk is full, ask another node: {}", causes.disk_full?);
    Some(WriteError::Stopped { shard: config.shard, why, effect: Effect::None })
}
