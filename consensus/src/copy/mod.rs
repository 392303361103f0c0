//! Copies of a whole keyspace that are made while it serves requests.
//!
//! - `backup`: reads a shard's rows and changes for a backup, and loads them for a restore.
//! - `conversion`: copies a keyspace into another mode or sharding.

pub mod backup;
pub mod conversion;
