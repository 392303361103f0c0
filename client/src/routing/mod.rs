//! Finds the shard of a key and selects the replica to call.

pub(crate) mod cache;
pub(crate) mod refresh;
pub(crate) mod selector;
pub(crate) mod shard_map;
pub(crate) mod zones;
