//! A linearizable read through an index, without the log entries and the hold that a snapshot costs.
//!
//! As for an aggregate, the shards are read at their present, and the rows are kept back until it is known that no
//! transaction across shards committed meanwhile.
//!
//! **Invariant.** The pages that it returns show each transaction whole or not at all.

use super::get::{Page, read_page};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::proto::{self, QueryDistribution};
use kvorum_consensus::snapshot::{Race, race_during};
use kvorum_server_core::services::query::{
    QueryFailure,
    coordinator::Shards as _,
    dispatch::{PreparedQuery, RoutedShards},
    isolation::Scope,
    shard::{Job, Task},
};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::time::Instant;

/// A read that is known to select more rows is split by shard, at a snapshot.
pub const ROWS_MAX: u64 = 65_536;

/// Bytes of the rows that are kept back.
const BYTES_MAX: usize = 32 << 20;

const ATTEMPTS_MAX: usize = 3;
const SHARDS_AT_ONCE: usize = 16;

/// The pages of all shards, and their scope; `None` if they are too large, or if writes or a split interfered.
pub async fn read(prepared: &PreparedQuery) -> Result<Option<(Vec<Page>, Scope)>, QueryFailure> {
    let shards = prepared.shards(QueryDistribution::Dynamic)?;
    for _ in 0..ATTEMPTS_MAX {
        let started = Instant::now();
        let bytes = AtomicUsize::new(0);
        let reads = stream::iter(0..shards.count()).map(|index| read_shard(&shards, index, &prepared.task, &bytes));
        let outcomes: Vec<Option<Vec<Page>>> = reads.buffered(SHARDS_AT_ONCE).try_collect().await?;
        if bytes.load(Ordering::Relaxed) > BYTES_MAX || shards.has_split() {
            break;
        }
        let Some(pages) = outcomes.into_iter().collect::<Option<Vec<Vec<Page>>>>() else { continue };
        let commit_ages: Vec<_> = pages.iter().map(|pages| pages.last()?.commit_age).collect();
        if race_during(started.elapsed(), &commit_ages) == Race::None {
            let write_ages: Vec<_> = pages.iter().map(|pages| pages.last()?.write_age).collect();
            let scope = match race_during(started.elapsed(), &write_ages) {
                Race::None => Scope::Whole,
                Race::Unknown | Race::Seen => Scope::PerShard,
            };
            return Ok(Some((pages.into_iter().flatten().collect(), scope)));
        }
    }
    Ok(None)
}

/// `None` if the shard changed between two pages, or `bytes` has passed the limit.
async fn read_shard(
    shards: &RoutedShards<'_>,
    index: usize,
    task: &Task,
    bytes: &AtomicUsize,
) -> Result<Option<Vec<Page>>, QueryFailure> {
    let mut pages: Vec<Page> = Vec::new();
    let mut after = Bytes::new();
    while bytes.load(Ordering::Relaxed) <= BYTES_MAX {
        let job = Job::Filter { limit: ROWS_MAX, after, keys_only: false };
        let page = Box::pin(read_page(shards, index, Task { job, ..task.clone() })).await?;
        if pages.first().is_some_and(|first| first.receipt.position != page.receipt.position) {
            break;
        }
        let size = |entry: &proto::Entry| size_of::<proto::Entry>() + entry.key.len() + entry.value.len();
        bytes.fetch_add(page.entries.iter().map(size).sum(), Ordering::Relaxed);
        let resume_after = page.resume_after.clone();
        pages.push(page);
        match resume_after {
            Some(key) => after = key,
            None => return Ok(Some(pages)),
        }
    }
    Ok(None)
}
