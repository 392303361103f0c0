//! Pages of the rows that pass a filter, and a linearizable read of them that takes no snapshot.
//!
//! As for an aggregate, the shards are read at their present, and the pages are kept back until it is known that no
//! shard was written meanwhile. That spares a lookup the log entries and the hold of a snapshot.
//!
//! **Invariant.** The pages that [`read_present`] returns are of one moment.

use super::{
    QueryFailure,
    coordinator::Shards as _,
    dispatch::RoutedShards,
    isolation::PRESENT_REPEATS_MAX,
    shard::{Job, Payload, ShardOutput, ShardStats, Task},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_analytics::keyspace::Profile;
use kvorum_api::{Receipt, proto};
use kvorum_consensus::snapshot::{Race, race_during};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::Instant;

pub(super) const SHARDS_AT_ONCE: usize = 16;

/// One page of the rows of a shard that pass the filter.
pub struct Page {
    pub entries: Vec<proto::Entry>,
    /// `None` if the shard has no more.
    pub resume_after: Option<Bytes>,
    pub receipt: Receipt,
    pub stats: ShardStats,
    /// Of the rows that the filter was applied to.
    pub profile: Profile,
}

/// Runs a [`Job::Filter`] on one shard.
///
/// # Errors
/// The filter fails in some row, or the shard does not answer.
pub async fn read_page(shards: &RoutedShards<'_>, index: usize, task: Task) -> Result<Page, QueryFailure> {
    let ShardOutput { receipt, profile, payload, stats, .. } = Box::pin(shards.run(index, task)).await?;
    let Payload::Page(entries, resume_after) = payload else {
        return Err(QueryFailure::ShardUnavailable { shard: receipt.shard, why: "its reply has no rows".to_owned() });
    };
    Ok(Page { entries, resume_after, receipt, stats, profile })
}

/// The pages of a [`Job::Filter`] on all shards, each of them up to the job's limit. `None` if writes or a split
/// interfere, or if a shard has more pages after `bytes_max` were read.
///
/// # Errors
/// As [`read_page`].
pub async fn read_present(
    shards: &RoutedShards<'_>,
    task: &Task,
    bytes_max: usize,
) -> Result<Option<Vec<Page>>, QueryFailure> {
    for _ in 0..=PRESENT_REPEATS_MAX {
        let started = Instant::now();
        let bytes = AtomicUsize::new(0);
        let reads = stream::iter(0..shards.count()).map(|index| read_shard(shards, index, task, &bytes, bytes_max));
        let outcomes: Vec<Option<Vec<Page>>> = reads.buffered(SHARDS_AT_ONCE).try_collect().await?;
        let pages = outcomes.into_iter().collect::<Option<Vec<Vec<Page>>>>();
        if shards.has_split() || (pages.is_none() && bytes.load(Ordering::Relaxed) > bytes_max) {
            break;
        }
        let Some(pages) = pages else { continue };
        let write_ages: Vec<_> = pages.iter().map(|pages| pages.last()?.stats.write_age).collect();
        if race_during(started.elapsed(), &write_ages) == Race::None {
            return Ok(Some(pages.into_iter().flatten().collect()));
        }
    }
    Ok(None)
}

/// `None` if the shard changed between two pages, or `bytes` has passed `bytes_max` before its last.
async fn read_shard(
    shards: &RoutedShards<'_>,
    index: usize,
    task: &Task,
    bytes: &AtomicUsize,
    bytes_max: usize,
) -> Result<Option<Vec<Page>>, QueryFailure> {
    let Job::Filter { mut limit, mut after, keys_only } = task.job.clone() else {
        unreachable!("only a filter has pages")
    };
    let mut pages: Vec<Page> = Vec::new();
    while bytes.load(Ordering::Relaxed) <= bytes_max {
        let page =
            read_page(shards, index, Task { job: Job::Filter { limit, after, keys_only }, ..task.clone() }).await?;
        if pages.first().is_some_and(|first| first.receipt.position != page.receipt.position) {
            break;
        }
        let size = |entry: &proto::Entry| size_of::<proto::Entry>() + entry.key.len() + entry.value.len();
        bytes.fetch_add(size_of::<Page>() + page.entries.iter().map(size).sum::<usize>(), Ordering::Relaxed);
        limit = limit.saturating_sub(page.entries.len() as u64);
        let resume_after = page.resume_after.clone().filter(|_| limit > 0);
        pages.push(page);
        match resume_after {
            Some(key) => after = key,
            None => return Ok(Some(pages)),
        }
    }
    Ok(None)
}
