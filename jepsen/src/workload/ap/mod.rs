//! Workloads for AP keyspaces, where any node accepts reads and writes and replicas converge later.
//!
//! They check only what is guaranteed: a quorum read reflects quorum writes, and after healing every replica has every
//! acknowledged write.

mod counter;
mod register;
mod session;
mod set;
mod shared_register;
mod zones;

pub use counter::ApCounters;
pub use register::ApRegisters;
pub use session::ApSessions;
pub use set::ApSets;
pub use shared_register::ApSharedRegisters;
pub use zones::{ApZones, ZONED};
