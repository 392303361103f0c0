//! Gives a restored keyspace its bound, and finds out how many of its rows that evicts.
//!
//! **Invariant.** There is a warning unless every shard has counted its rows, and all of them fit.

use crate::{commands::backup::manifest::KeyspaceBackup, exit::print_stderr};
use kvorum_client::admin::{Admin, BoundDescription, BoundOptions};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the shards get to count their rows and to evict.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number of evicted rows. Called after the load, so that no row is evicted while its pages are loaded.
pub async fn restore(admin: &Admin, backup: &KeyspaceBackup, name: &str) -> u64 {
    if backup.max_bytes == 0 && backup.default_ttl_ms == 0 {
        return 0;
    }
    let default_ttl = Duration::from_millis(backup.default_ttl_ms);
    let options = BoundOptions::default().max_bytes(backup.max_bytes).default_ttl(default_ttl);
    if let Err(error) = admin.configure_bound(name, options).await {
        print_stderr(&format!(
            "warning: keyspace {name} had --max-bytes {} and --default-ttl {}ms, and may not now: set them with \
             `kvctl keyspace alter` ({error})",
            backup.max_bytes, backup.default_ttl_ms
        ));
        return 0;
    }
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    let advice = format!("`kvctl keyspace describe {name}` shows its size and evictions");
    let mut evicted = 0;
    loop {
        if let Ok(bound) = admin.describe_bound(name).await {
            evicted = bound.evictions.max(evicted);
            if bound.settings.max_bytes == backup.max_bytes && is_settled(&bound) {
                break;
            }
        }
        if Instant::now() >= deadline {
            print_stderr(&format!("warning: --max-bytes of keyspace {name} may still evict restored rows: {advice}"));
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    if evicted > 0 {
        print_stderr(&format!("warning: --max-bytes of keyspace {name} has evicted {evicted} of its rows: {advice}"));
    }
    evicted
}

/// Whether no shard has a reason to evict.
fn is_settled(bound: &BoundDescription) -> bool {
    bound.unreachable_shards.is_empty()
        && bound.used_bytes <= bound.settings.max_bytes
        && bound.shards.iter().all(|shard| !shard.is_counting && shard.used_bytes <= shard.max_bytes)
}
