//! Subcommands, each with its arguments.

pub(crate) mod analytics;
pub(crate) mod audit;
pub(crate) mod auth;
pub(crate) mod batch;
pub mod cache;
pub(crate) mod cert;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod crdt;
pub mod delete_range;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod keyspace;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod node;
mod operations;
pub(crate) mod operator;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod scan;
pub(crate) mod shard;
pub(crate) mod txn;
pub mod watch;
