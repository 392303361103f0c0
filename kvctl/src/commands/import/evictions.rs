//! Counts the rows that a bounded keyspace evicts during an import, which may be the imported ones.

use crate::{args::parse, commands::analytics::warn};
use indicatif::HumanCount;
use kvorum_client::{
    Client,
    admin::{Admin, BoundDescription},
};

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

    /// The evictions since the start, or `None` if they could not be counted. Warns unless there were none.
    pub async fn finish(&self) -> Option<u64> {
        if self.before.as_ref().is_some_and(|before| before.settings.max_bytes == 0) {
            return Some(0);
        }
        let name = &self.keyspace;
        let after = Box::pin(self.admin.describe_bound(name)).await.ok();
        if after.as_ref().is_some_and(|after| after.settings.max_bytes == 0) {
            return Some(0);
        }
        let (Some(before), Some(after)) = (self.before.clone().filter(is_complete), after.filter(is_settled)) else {
            warn(&format!("could not check whether the rows fit into {name}: see kvctl keyspace describe {name}"));
            return None;
        };
        let evicted = after.evictions.saturating_sub(before.evictions);
        if evicted > 0 {
            warn(&format!(
                "{name} evicted {} rows during the import to stay within {}, so imported rows may be missing: raise \
                 the bound with kvctl keyspace alter {name} --max-bytes SIZE, and import again",
                HumanCount(evicted),
                parse::bytes(after.settings.max_bytes)
            ));
        }
        Some(evicted)
    }
}

fn is_complete(bound: &BoundDescription) -> bool {
    bound.unreachable_shards.is_empty()
}

/// A shard that is still counting its rows evicts only afterwards.
fn is_settled(bound: &BoundDescription) -> bool {
    is_complete(bound) && !bound.shards.iter().any(|shard| shard.is_counting)
}
