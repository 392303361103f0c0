//! Reconfiguration of an AP shard: joint quorums, bootstrap of a new replica, and hand-over of a departed one.

pub(crate) mod bootstrap;
pub(crate) mod departure;
pub(crate) mod joint_quorum;
