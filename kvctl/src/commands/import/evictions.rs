//! Counts the rows that a bounded keyspace evicts during an import, which may be the imported ones.

use crate::{TIMEOUT_DEFAULT, args::parse, commands::analytics::warn};
use indicatif::HumanCount;
use kvorum_client::{
    Client,
    admin::{Admin, BoundDescription},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a keyspace is asked whether its shards have counted their rows.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub struct Evictions {
    /// `None` if they could not be counted.
    pub count: Option<u64>,
    /// Why imported rows may be missing, and what to do.
    pub problem: Option<String>,
}

pub struct EvictionCounter {
    admin: Admin,
    keyspace: String,
    /// `None` if the lookup failed.
    before: Option<BoundDescription>,
}

impl EvictionCounter {
    pub async fn start(client: &Client, keyspace: &str) -> EvictionCounter {
        let admin = client.admin();
        let before = Box::pin(admin.describe_bound(keyspace)).await.ok();
        EvictionCounter { admin, keyspace: keyspace.to_owned(), before }
    }

    /// The keyspace's count of evictions at the start, which a resumed import sets back.
    pub fn count_before(&mut self) -> Option<&mut u64> {
        self.before.as_mut().map(|bound| &mut bound.evictions)
    }

    /// Whether the keyspace is known to have no bound.
    pub fn is_unbounded(&self) -> bool {
        self.before.as_ref().is_some_and(|bound| bound.settings.max_bytes == 0)
    }

    /// The evictions since the start.
    pub async fn finish(&self) -> Evictions {
        let after = if self.is_unbounded() { self.before.clone() } else { self.settled().await };
        if after.as_ref().is_some_and(|bound| bound.settings.max_bytes == 0) {
            return Evictions { count: Some(0), problem: None };
        }
        let name = &self.keyspace;
        let unknown = format!("could not check whether the rows fit into {name}: see kvctl keyspace describe {name}");
        let (before, after) = match (&self.before, after) {
            (Some(before), Some(after)) if is_complete(before) && is_settled(&after) => (before, after),
            // Nothing shows that the keyspace has a bound.
            (None, None) => {
                warn(&unknown);
                return Evictions::default();
            }
            _ => return Evictions { count: None, problem: Some(unknown) },
        };
        let count = after.evictions.saturating_sub(before.evictions);
        let problem = format!(
            "{name} evicted {} rows during the import to stay within {}, so imported rows may be missing: raise the \
             bound with kvctl keyspace alter {name} --max-bytes SIZE and import again",
            HumanCount(count),
            parse::bytes(after.settings.max_bytes)
        );
        Evictions { count: Some(count), problem: if count > 0 { Some(problem) } else { None } }
    }

    /// The bound once all shards have counted their rows, or as it is after a few seconds.
    async fn settled(&self) -> Option<BoundDescription> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        loop {
            let bound = Box::pin(self.admin.describe_bound(&self.keyspace)).await.ok()?;
            if bound.settings.max_bytes == 0 || is_settled(&bound) || Instant::now() >= deadline {
                return Some(bound);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_complete(bound: &BoundDescription) -> bool {
    bound.unreachable_shards.is_empty()
}

/// A shard that is still counting its rows evicts only afterwards.
fn is_settled(bound: &BoundDescription) -> bool {
    is_complete(bound) && !bound.shards.iter().any(|shard| shard.is_counting)
}
