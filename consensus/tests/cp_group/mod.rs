//! Tests of one Raft group on three nodes in one thread. They use in-memory journals and engines that can lose power, a
//! partitionable network and tokio's paused time, so they are deterministic and fast.

#![expect(clippy::unwrap_used, reason = "the helpers of a test are a test")]

mod effects;
mod elections;
mod expiry;
mod failures;
mod fixture;
mod maintenance;
mod pipeline;
mod reads;
mod reads_late_replies;
mod reads_leases;
mod reads_levels;
mod snapshots;
mod writes;
mod writes_many;
