//! Workloads for AP keyspaces, where any node accepts reads and writes and replicas converge later.
//!
//! They check only what is guaranteed: a quorum read reflects quorum writes, and after healing every replica has every
//! acknowledged write.

mod carts;
mod gather;
mod likes;
mod roam;

pub use carts::ApRegisters;
pub use gather::ApSets;
pub use likes::ApCounters;
pub use roam::ApSessions;
