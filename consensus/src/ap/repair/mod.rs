//! Convergence of AP replicas: hinted handoff, anti-entropy and tombstone garbage collection.

pub(crate) mod anti_entropy;
pub(crate) mod hinted_handoff;
pub(crate) mod lag;
pub(crate) mod tombstone_gc;
