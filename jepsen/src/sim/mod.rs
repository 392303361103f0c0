//! Deterministic simulation: runs the real node code on a simulated network, disk and clock, driven by one seed.
//!
//! - Driver: `command` starts runs through `replay`; `world` holds the state of one run.
//! - Scenario: the cluster, the workloads and the fault schedule, derived from the seed.
//! - Environment: machines, network, disks, clocks and random streams.
//! - Actors: CP, LWW and CRDT clients, changelog readers, watch, cache, consumer, transaction, snapshot and
//!   conversion workloads, administrators.
//! - Invariants: checked at every step and after all faults are healed. A panic is also a violation.
//! - Trace: a hash of every event.
//!
//! **Invariant.** The same seed gives the same trace.

#![allow(unexpected_cfgs, reason = "`tokio_unstable` is set for the whole workspace in .cargo/config.toml")]

#[cfg(not(tokio_unstable))]
compile_error!("the simulation seeds tokio's RNG: build with --cfg tokio_unstable (see .cargo/config.toml)");

pub mod actors;
pub mod command;
mod conversion;
pub mod env;
mod expiry;
pub mod feed;
pub mod history;
pub mod invariants;
pub mod panics;
pub mod rare_states;
mod recovery;
pub mod replay;
pub mod report;
pub mod scenario;
pub mod snapshot;
pub mod trace;
pub mod txn;
pub mod verdict;
pub mod world;
