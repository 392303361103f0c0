//! What a coordinator learns about the rows that a query does not select: its sample, and whether a column exists.
//!
//! **Invariant.** Both come only from the rows within the request's bounds, which the caller may read. A keyspace that
//! fits into a sample is read anew for every query, so that there a write shows in the columns at once.

use super::{
    QueryFailure,
    coordinator::Shards as _,
    dispatch::PreparedQuery,
    pages::{Page, SHARDS_AT_ONCE, read_page},
    shard::{Job, Task, entry_kind},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use kvorum_analytics::keyspace::{Plan, Profile, Sample};
use kvorum_api::KeyspaceId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long a full sample serves further queries. Reading it takes many times as long as a lookup.
const SAMPLE_KEEP: Duration = Duration::from_secs(1);
const SAMPLES_MAX: usize = 32;

/// How long a column that was found beyond the sample is taken to exist. Finding it may take a scan.
const COLUMN_KEEP: Duration = Duration::from_secs(600);
const COLUMNS_MAX: usize = 4_096;

/// The rows that a request may read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowSet {
    pub keyspace: KeyspaceId,
    pub start: Bytes,
    pub end: Bytes,
    /// The snapshot that the caller has named.
    pub at: Option<String>,
}

/// What a node remembers of the keyspaces whose queries it coordinates.
#[derive(Debug, Default)]
pub(super) struct SampleCache {
    samples: Mutex<BTreeMap<RowSet, (Instant, Arc<Sample>)>>,
    columns: Mutex<BTreeMap<(RowSet, String), Instant>>,
}

impl SampleCache {
    /// The sample of the rows that `prepared` may read.
    pub async fn sample(&self, prepared: &PreparedQuery) -> Result<Arc<Sample>, QueryFailure> {
        let rows = prepared.row_set();
        let known = {
            let mut samples = self.samples.lock();
            samples.retain(|_, (taken, _)| taken.elapsed() < SAMPLE_KEEP);
            samples.get(&rows).map(|(_, sample)| sample.clone())
        };
        if let Some(sample) = known {
            return Ok(sample);
        }
        let sample = Arc::new(Box::pin(read_sample(&prepared.of_all_rows(Vec::new()).await?)).await?);
        let mut samples = self.samples.lock();
        if sample.is_full() && samples.len() < SAMPLES_MAX {
            samples.insert(rows, (Instant::now(), sample.clone()));
        }
        Ok(sample)
    }

    /// Searches the rows that `prepared` may read for these columns of `plan`.
    pub async fn confirm(
        &self,
        prepared: &PreparedQuery,
        plan: &Plan,
        mut names: Vec<String>,
    ) -> Result<(), QueryFailure> {
        let rows = prepared.row_set();
        let is_known = |name: &String| {
            self.columns.lock().get(&(rows.clone(), name.clone())).is_some_and(|found| found.elapsed() < COLUMN_KEEP)
        };
        names.retain(|name| !is_known(name));
        if names.is_empty() {
            return Ok(());
        }
        let profile = Box::pin(search(&prepared.of_all_rows(names.clone()).await?)).await?;
        if let Some(index) = (0..names.len()).find(|index| profile.column(*index).total() == 0) {
            return Err(plan.unknown_column(&names[index], &profile.names).into());
        }
        let mut columns = self.columns.lock();
        if columns.len() > COLUMNS_MAX {
            columns.clear();
        }
        columns.extend(names.into_iter().map(|name| ((rows.clone(), name), Instant::now())));
        Ok(())
    }
}

/// Reads the first shard alone, since that usually has enough rows, and then several at once.
async fn read_sample(all: &PreparedQuery) -> Result<Sample, QueryFailure> {
    let shards = all.leaders()?;
    let read = |index: usize, after: Bytes| {
        let job = Job::Filter { limit: Sample::ROWS_MAX as u64, after, keys_only: false };
        read_page(&shards, index, Task { job, ..all.task.clone() })
    };
    let mut sample = Sample::default();
    let mut batch = 0..1;
    while !batch.is_empty() && !sample.is_full() {
        let first_pages = try_join_all(batch.clone().map(|index| read(index, Bytes::new()))).await?;
        for (index, mut page) in batch.clone().zip(first_pages) {
            loop {
                let Page { entries, resume_after, .. } = page;
                let add = move || {
                    for entry in &entries {
                        sample.push(&entry.key, &entry.value, entry_kind(entry));
                    }
                    sample
                };
                sample = all.pool().run(add).await;
                match resume_after.filter(|_| !sample.is_full()) {
                    Some(after) => page = read(index, after).await?,
                    None => break,
                }
            }
        }
        batch = batch.end..shards.count().min(batch.end + SHARDS_AT_ONCE);
    }
    Ok(sample)
}

/// Counts the selected columns of `all`, until each has occurred.
async fn search(all: &PreparedQuery) -> Result<Profile, QueryFailure> {
    let shards = all.leaders()?;
    let task = Task { job: Job::Profile, ..all.task.clone() };
    let mut outputs =
        stream::iter(0..shards.count()).map(|index| shards.run(index, task.clone())).buffer_unordered(SHARDS_AT_ONCE);
    let mut profile = Profile::default();
    while !task.plan.is_resolved_by(&profile)
        && let Some(output) = outputs.try_next().await?
    {
        profile.add(&output.profile);
    }
    Ok(profile)
}
