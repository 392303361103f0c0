//! Fault injection against real `kvd` processes.
//!
//! - Cluster and node: start, kill, pause and monitor the processes.
//! - Network: faults per directed link, through network namespaces or, less realistically, loopback proxies.
//! - Flows: holds on one direction of one connection.
//! - Shim and power: per-process disk and clock faults, and simulated power loss.
//! - Nemesis and schedule: the faults, and when a seed injects them. Fault locks keep conflicting faults apart.
//! - Observer: tracks shard leaders.
//! - Admin client and pending operations: membership changes and their outcomes.
//! - Administrator: a client and `kvctl` for events that are commands, such as a backup.
//! - Secure: TLS, access control and encryption at rest, with rotating certificates and keys.
//! - Webhook: an unreliable receiver for the nodes' sink.
//! - Directory and orphans: the files of a run, and cleanup after a killed one.
//!
//! **Invariant.** Everything that was started is stopped, even after a killed run.
//!
//! Clients are in [`crate::workload`] and checkers in [`crate::check`].

pub mod admin_client;
pub mod administrator;
pub mod cluster;
pub mod directory;
pub mod fault_error;
pub mod fault_locks;
pub mod flows;
pub mod loopback;
pub mod names;
pub mod namespace;
pub mod nemesis;
pub mod network;
pub mod node;
pub mod observer;
pub mod orphans;
pub mod pending_ops;
pub mod power;
pub mod schedule;
pub mod secure;
pub mod shim;
pub mod units;
pub mod webhook;
