//! Finds the shards that have outgrown their keyspace's split size, on one replica of each.
//!
//! The engine's estimate includes overwritten and deleted rows, and is of compressed bytes. So it only decides when the
//! live rows are counted: once it has grown by as much as the last count says is missing.
//!
//! **Invariant.** An idle shard is not counted again, and one that is only overwritten is counted rarely. Counting
//! reads no more than the split size, and pauses for as long as it reads.

use super::local_split_point;
use crate::{
    metadata::{MetadataService, ShardRow, ShardStage, scheduler::auto_split::auto_keyspace_of},
    replicas::ReplicaRegistry,
    shared::{context::NodeContext, load::report::OversizedShard},
};
use kvorum_api::{NodeId, ShardId};
use kvorum_storage::{
    StorageError,
    engine::{ColumnFamily, Direction, KeyRange},
    keys,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::{Instant, sleep};

/// Bytes counted in one job of the blocking pool.
const PAGE_BYTES: u64 = 4 << 20;

/// A shard is first counted when its estimate is the split size divided by this, in case its rows compress well.
const FIRST_COUNT_DIVISOR: u64 = 32;

/// A shard just below the split size is counted again after growing by that size divided by this.
const STEP_DIVISOR: u64 = 16;

/// A shard whose estimate has grown but whose rows have not is left alone for this multiple of the time of its count.
const REST_FACTOR: u32 = 50;

/// An oversized shard that has not split after this many windows is counted again.
const OVERSIZED_WINDOWS: u32 = 30;

/// The last count of a shard.
#[derive(Clone, Copy, Default)]
struct Count {
    live_bytes: u64,
    /// The lowest estimate since then; compactions lower it.
    estimate: u64,
}

impl Count {
    /// The estimate at which the live rows may have reached `limit`.
    fn next_at(self, limit: u64) -> u64 {
        let missing = limit.saturating_sub(self.live_bytes).max(limit / STEP_DIVISOR);
        let compression = (self.estimate as f64 / self.live_bytes.max(1) as f64).min(1.0);
        let step = ((missing as f64 * compression) as u64).min(self.estimate);
        let step_min = if self.live_bytes < limit / FIRST_COUNT_DIVISOR { limit / FIRST_COUNT_DIVISOR } else { 1 };
        self.estimate + step.max(step_min)
    }
}

#[derive(Default)]
struct ShardSize {
    /// The split size that the rest was measured against.
    limit: u64,
    count: Count,
    rests_until: Option<Instant>,
    oversized: Option<(OversizedShard, Instant)>,
}

pub(super) struct SizeMonitor {
    context: Arc<NodeContext>,
    replicas: Arc<ReplicaRegistry>,
    metadata: Arc<MetadataService>,
    shards: Mutex<BTreeMap<ShardId, ShardSize>>,
}

impl SizeMonitor {
    pub(super) fn new(
        context: Arc<NodeContext>,
        replicas: Arc<ReplicaRegistry>,
        metadata: Arc<MetadataService>,
    ) -> Self {
        SizeMonitor { context, replicas, metadata, shards: Mutex::default() }
    }

    pub(super) fn oversized(&self) -> Vec<OversizedShard> {
        let shards = self.shards.lock();
        shards.values().filter_map(|size| size.oversized.as_ref()).map(|(shard, _)| shard.clone()).collect()
    }

    /// Counts the shards that are due.
    pub(super) async fn check(&self) -> Result<(), StorageError> {
        let map = self.metadata.map();
        let mut limits = BTreeMap::new();
        for row in map.serving_shards() {
            if self.counter_of(row) == Some(self.context.me())
                && row.stage == ShardStage::Ready
                && let Some(keyspace) = auto_keyspace_of(&map, row.shard)
            {
                limits.insert(row.shard, keyspace.options.layout.split_bytes_limit());
            }
        }
        let age_max = OVERSIZED_WINDOWS * self.context.size_limits.split.window;
        self.shards.lock().retain(|shard, size| {
            let is_outdated = size.oversized.as_ref().is_some_and(|(_, counted_at)| counted_at.elapsed() > age_max);
            limits.get(shard) == Some(&size.limit) && !is_outdated
        });
        if limits.is_empty() {
            return Ok(());
        }
        let estimates = self.metadata.local_shard_sizes().await;
        for (shard, limit) in limits {
            let estimate = estimates.get(&shard).copied().unwrap_or(0);
            let Some(last) = self.last_count_if_due(shard, limit, estimate) else { continue };
            let started = Instant::now();
            let live_bytes = self.count(&map.shards[&shard], limit).await?;
            let mut size = ShardSize { limit, count: Count { live_bytes, estimate }, ..ShardSize::default() };
            if live_bytes < last.live_bytes + limit / STEP_DIVISOR {
                size.rests_until = Some(Instant::now() + REST_FACTOR * started.elapsed());
            }
            if live_bytes >= limit {
                match local_split_point(&self.context, &self.replicas, &map, shard).await {
                    Ok(Some(point)) => {
                        size.oversized = Some((OversizedShard { shard, bytes: live_bytes, point }, Instant::now()));
                    }
                    // One key or one kept-together prefix.
                    Ok(None) => {}
                    Err(why) => {
                        tracing::debug!(%shard, %why, "an oversized shard has split or moved meanwhile");
                        continue;
                    }
                }
            }
            self.shards.lock().insert(shard, size);
        }
        Ok(())
    }

    /// The node that counts a shard: its preferred leader, or another member while that one is down.
    fn counter_of(&self, row: &ShardRow) -> Option<NodeId> {
        let members = row.replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node);
        std::iter::once(row.preferred_leader).chain(members).find(|node| !self.context.liveness.is_lost(*node))
    }

    fn last_count_if_due(&self, shard: ShardId, limit: u64, estimate: u64) -> Option<Count> {
        let mut shards = self.shards.lock();
        let size = shards.entry(shard).or_insert_with(|| ShardSize { limit, ..ShardSize::default() });
        size.count.estimate = size.count.estimate.min(estimate);
        let is_resting = size.oversized.is_some() || size.rests_until.is_some_and(|until| Instant::now() < until);
        if !is_resting && estimate >= size.count.next_at(limit) { Some(size.count) } else { None }
    }

    /// The bytes of the shard's rows and collection pages, or at least `limit`.
    async fn count(&self, row: &ShardRow, limit: u64) -> Result<u64, StorageError> {
        let rows = keys::data_range(row.keyspace, &row.range);
        let pages = keys::pages_range(row.keyspace, &row.range);
        let mut total = 0;
        for (column, range) in [(ColumnFamily::Data, rows), (ColumnFamily::Locks, pages)] {
            let mut rest = Some(range);
            while let Some(range) = rest.take().filter(|_| total < limit) {
                let started = Instant::now();
                let engine = Arc::clone(&self.context.env.engine);
                let count_page = move || {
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
                let (bytes, next) = self.context.env.blocking.run(count_page).await?;
                total += bytes;
                rest = next;
                sleep(started.elapsed()).await;
            }
        }
        Ok(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 512 << 20;

    /// Grows a shard by 1 MiB at a time. Returns its size when a count first reaches the limit, and the counts made.
    fn grow(estimate_of: impl Fn(u64) -> u64) -> (u64, usize) {
        let mut last = Count::default();
        let mut counts = 0;
        let mut live_bytes = 0;
        while last.live_bytes < LIMIT {
            live_bytes += 1 << 20;
            let estimate = estimate_of(live_bytes);
            if estimate >= last.next_at(LIMIT) {
                last = Count { live_bytes, estimate };
                counts += 1;
            }
        }
        (live_bytes, counts)
    }

    #[test]
    fn few_counts_find_the_limit_whatever_the_estimate_includes() {
        let estimates: [fn(u64) -> u64; 4] = [|live| live, |live| live / 20, |live| live + (4 << 30), |live| live / 2];
        for estimate_of in estimates {
            let (found_at, counts) = grow(estimate_of);
            assert!(found_at <= LIMIT + LIMIT / 8 && counts <= 8, "{} MiB after {counts} counts", found_at >> 20);
        }
    }

    #[test]
    fn shard_that_does_not_grow_is_not_counted_again() {
        for live_bytes in [0, LIMIT / 2, LIMIT] {
            for estimate in [0, 1 << 20, 4 << 30] {
                assert!(Count { live_bytes, estimate }.next_at(LIMIT) > estimate);
            }
        }
    }
}
