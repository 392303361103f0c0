//! The rules for a keyspace's bound that `kvctl` and the cluster both check.

use crate::{
    limits::{BOUND_SHARD_BYTES_MIN, TTL_MS_MAX},
    text,
};

/// Why a keyspace of mode AP has no bound.
pub const NEEDS_CP: &str = "only a keyspace of mode cp can have it, because its replicas must agree on every write";

/// Why a keyspace without a bound has no eviction policy.
pub const EVICTION_NEEDS_BOUND: &str = "only a keyspace with a bound evicts: set max-bytes too, or leave it out";

/// Why a keyspace with this many shards cannot have this bound, if it cannot. 0 is no bound.
#[must_use]
pub fn size_problem(max_bytes: u64, shards: usize) -> Option<String> {
    let least = BOUND_SHARD_BYTES_MIN * shards.max(1) as u64;
    if max_bytes == 0 || max_bytes >= least {
        return None;
    }
    Some(format!(
        "{max_bytes} bytes is too little: each shard needs {} and the keyspace has {shards}, so give at least {}KiB",
        text::size(BOUND_SHARD_BYTES_MIN),
        least >> 10
    ))
}

/// Why this cannot be a default time to live, if it cannot. 0 is none.
#[must_use]
pub fn ttl_problem(default_ttl_ms: u64) -> Option<String> {
    if default_ttl_ms > TTL_MS_MAX { Some("the limit is 10,000 years: give a shorter time".to_owned()) } else { None }
}
