//! Key-value calls on a keyspace: gets, writes, scans, CRDTs and sessions.

mod bulk;
pub(crate) mod crdt;
pub(crate) mod delete_range;
pub(crate) mod get;
pub(crate) mod into_bytes;
pub(crate) mod keyspace;
mod multi;
pub(crate) mod operation;
pub(crate) mod reply;
pub(crate) mod scan;
pub(crate) mod scan_position;
pub(crate) mod session;
pub(crate) mod write;
