//! Reconfiguration of an AP shard: joint quorums and bootstrap of a new replica.

pub(crate) mod bootstrap;
pub(crate) mod joint_quorum;
