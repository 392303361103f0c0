//! Gives restored keyspaces their bounds, and finds out how many rows that evicts.
//!
//! **Invariant.** There is a shortfall unless every shard has counted its rows, and all of them fit.

use super::placement::is_refusal;
use crate::commands::backup::manifest::KeyspaceBackup;
use anyhow::Context as _;
use kvorum_client::{
    FailureKind,
    admin::{Admin, BoundDescription, BoundOptions, EvictionPolicy},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the shards may make no progress in counting their rows.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number of evicted rows. Called after the load, so that no row is evicted while its pages are loaded.
/// Fails if a bound may be missing and another run could set it.
pub async fn restore(
    admin: &Admin,
    keyspaces: &[(KeyspaceBackup, &str)],
    shortfalls: &mut Vec<String>,
) -> anyhow::Result<u64> {
    let mut bounded = Vec::new();
    for (backup, name) in keyspaces {
        if backup.max_bytes == 0 && backup.default_ttl_ms == 0 {
            continue;
        }
        let default_ttl = Duration::from_millis(backup.default_ttl_ms);
        let mut options = BoundOptions::default().max_bytes(backup.max_bytes).default_ttl(default_ttl);
        // A bound is never set without its policy: another one could evict rows that must stay.
        if let Some(policy) = &backup.eviction {
            let unknown = || format!("keyspace {name} has the eviction policy {policy:?}: restore with a newer kvctl");
            options = options.eviction(policy.parse::<EvictionPolicy>().with_context(unknown)?);
        }
        match admin.configure_bound(name, options).await {
            Ok(_) if backup.max_bytes == 0 => {}
            Ok(_) => bounded.push(*name),
            Err(error) if is_refusal(&error) || error.failure().is_some_and(|it| it.kind == FailureKind::Denied) => {
                shortfalls.push(format!(
                    "keyspace {name} cannot have its --max-bytes {} and --default-ttl {}ms with --eviction {}: {error}",
                    backup.max_bytes,
                    backup.default_ttl_ms,
                    options.eviction.unwrap_or_default()
                ));
            }
            Err(error) => return Err(error).context(format!("cannot set the bound of keyspace {name}")),
        }
    }
    let mut evicted = 0;
    for name in bounded {
        evicted += count_evictions(admin, name, shortfalls).await;
    }
    Ok(evicted)
}

async fn count_evictions(admin: &Admin, name: &str, shortfalls: &mut Vec<String>) -> u64 {
    let mut evicted = 0;
    let mut counted_bytes = 0;
    let mut progress_at = Instant::now();
    loop {
        if let Ok(bound) = admin.describe_bound(name).await {
            evicted = bound.evictions.max(evicted);
            if is_settled(&bound) {
                break;
            }
            if bound.used_bytes > counted_bytes && bound.shards.iter().any(|shard| shard.is_counting) {
                counted_bytes = bound.used_bytes;
                progress_at = Instant::now();
            }
        }
        if progress_at.elapsed() >= SETTLE_TIMEOUT {
            shortfalls.push(format!("the rows of keyspace {name} are not known to fit its --max-bytes"));
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    if evicted > 0 {
        shortfalls.push(format!("--max-bytes of keyspace {name} has evicted {evicted} of its rows"));
    }
    evicted
}

/// Whether no shard has a reason to evict. A node whose map lags reports no bound.
fn is_settled(bound: &BoundDescription) -> bool {
    bound.settings.max_bytes > 0
        && bound.unreachable_shards.is_empty()
        && bound.used_bytes <= bound.settings.max_bytes
        && bound.shards.iter().all(|shard| !shard.is_counting && shard.used_bytes <= shard.max_bytes)
}
