//! Workloads of keyspaces without leaders: any node takes reads and writes, and all come together afterwards.
//!
//! **Invariant.** Only what is promised is judged: what was acknowledged by a quorum is shown to a quorum; what one
//! replica has is on all of them once everything is whole.

mod carts;
mod gather;
mod likes;
mod roam;

pub use carts::ApRegisters;
pub use gather::ApSets;
pub use likes::ApCounters;
pub use roam::ApSessions;
