//! The simulated environment: random streams, clocks, disks, network and machines.

pub mod answers;
pub mod clock;
pub mod disk;
pub mod holds;
pub mod journal;
pub mod machine;
pub mod network;
pub mod rng;
pub mod synced_acks;
