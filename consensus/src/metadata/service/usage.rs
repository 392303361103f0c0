//! Counts the bytes of keyspaces that have a quota.
//!
//! The engine's estimates include overwritten and deleted rows until a compaction, so deleting would not make room.
//! Each node therefore counts the rows and pages of its own replicas, and a shard's size is that of its largest.

use super::MetadataService;
use crate::metadata::wire::{MetadataRequest, MetadataResponse};
use futures::future::join_all;
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::{
    StorageError,
    engine::{ColumnFamily, Direction, KeyRange},
    keys,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Bytes counted in one job of the blocking pool.
const PAGE_BYTES: u64 = 4 << 20;

/// The pause after a page, in multiples of the time it took: counting uses about 5 % of one core.
const PAUSE_FACTOR: u32 = 19;

const POLL_TIMEOUT: Duration = Duration::from_secs(1);

impl MetadataService {
    /// Counts the local replicas of `keyspaces`, and returns the keyspaces' bytes by the last count of every node.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub async fn count_usage(
        &self,
        keyspaces: &BTreeSet<KeyspaceId>,
    ) -> Result<BTreeMap<KeyspaceId, u64>, StorageError> {
        let map = self.map();
        let shards = || map.serving_shards().filter(|row| keyspaces.contains(&row.keyspace));
        let mut local = BTreeMap::new();
        for row in shards().filter(|row| map.replica_on(row.shard, self.me).is_some()) {
            let rows = self.count_range(ColumnFamily::Data, keys::data_range(row.keyspace, &row.range)).await?;
            let pages = self.count_range(ColumnFamily::Locks, keys::pages_range(row.keyspace, &row.range)).await?;
            local.insert(row.shard, rows + pages);
        }
        self.counted_bytes.lock().clone_from(&local);
        let holders: BTreeSet<_> = shards().flat_map(|row| &row.replicas).map(|replica| replica.node).collect();
        let peers = holders.into_iter().filter(|node| *node != self.me && !self.is_lost(*node));
        let responses = join_all(peers.map(|node| self.request(node, &MetadataRequest::CountedBytes, POLL_TIMEOUT)));
        let mut counts: Vec<BTreeMap<ShardId, u64>> = vec![local];
        for response in responses.await {
            if let Ok(MetadataResponse::ShardSizes(sizes)) = response {
                counts.push(sizes);
            }
        }
        let mut usage = BTreeMap::new();
        for row in shards() {
            let largest = |shard: ShardId| counts.iter().filter_map(|sizes| sizes.get(&shard)).max().copied();
            // The last count of the other nodes may be from before a split.
            let inherited = || Some(largest(row.parent?)? / 2);
            *usage.entry(row.keyspace).or_default() += largest(row.shard).or_else(inherited).unwrap_or_default();
        }
        Ok(usage)
    }

    async fn count_range(&self, column: ColumnFamily, range: KeyRange) -> Result<u64, StorageError> {
        let mut total = 0;
        let mut rest = Some(range);
        while let Some(range) = rest {
            let engine = Arc::clone(&self.env.engine);
            let started = Instant::now();
            let page = move || {
                let mut cursor = engine.view().cursor(column, range.clone(), Direction::Forward);
                let mut bytes = 0;
                while let Some((key, value)) = cursor.next()? {
                    if bytes >= PAGE_BYTES {
                        return Ok((bytes, Some(KeyRange { start: key.to_vec(), ..range })));
                    }
                    bytes += (key.len() + value.len()) as u64;
                }
                Ok::<_, StorageError>((bytes, None))
            };
            let (bytes, next) = self.env.blocking.run(page).await?;
            total += bytes;
            rest = next;
            sleep((started.elapsed() * PAUSE_FACTOR).min(Duration::from_secs(1))).await;
        }
        Ok(total)
    }
}
