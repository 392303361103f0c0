//! Fills a keyspace that is being restored: replays the files of each old shard, and sends batches to the new shards.
//!
//! **Invariant.** A replay gives the same records in the same order every time, so their count is a position in it.
//! A page is sent only once the row of its collection is stored, since a shard skips it otherwise.

use super::{
    Cluster, RETRY_PAUSE, destination::Destination, manifest::ShardFiles, progress::Progress, replay, retry::is_denied,
};
use crate::{exit::print_stderr, output::escaped};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use kvorum_api::{
    Effect, Sharding,
    collection::Descriptor,
    proto::{self, BackupRecord, BackupRow, backup_record::Kind},
};
use kvorum_client::{ClientError, Failure, FailureKind, Pacer};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, sleep},
};

/// A batch is one entry of a replicated log.
const BATCH_BYTES: usize = 512 << 10;
const ROW_OVERHEAD_BYTES: usize = 128;
const SHARDS_AT_ONCE: usize = 4;
const BATCHES_AT_ONCE: usize = 8;

/// Clients' requests queue behind the batches in flight, so a cluster that has clients gets smaller ones.
const SHARED_BATCH_BYTES: usize = 128 << 10;

/// A shard ingests a batch of neighbouring rows as one table file, which is cheap only if the batch is large.
const RUN_BYTES_MIN: usize = 1 << 20;
const RUN_BYTES_MAX: usize = 4 << 20;
const SHARED_RUN_BYTES_MAX: usize = 2 << 20;

/// Under a rate limit a batch is at most this part of a second's bytes, so that the checkpoint keeps up.
const BATCHES_PER_SECOND_MIN: u64 = 4;

/// What a pace depends on.
#[derive(Clone, Copy)]
pub struct Conditions {
    /// Whether the cluster has keyspaces besides those that are restored.
    pub is_shared: bool,
    pub nodes: u32,
    pub bytes_per_second: Option<u64>,
}

/// How much is sent at once. Within its bounds, the size of a batch follows the send window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    batch_bytes_min: usize,
    batch_bytes_max: usize,
    batches: usize,
}

impl Pace {
    /// `is_ingested` says that the cluster ingests runs, and that the keyspace keeps the order of its keys.
    pub fn new(Conditions { is_shared, nodes, bytes_per_second }: Conditions, is_ingested: bool) -> Self {
        // With three replicas, each node then works on about `count` batches.
        let for_each_node = |count: usize| (nodes as usize * count / 3).clamp(2, BATCHES_AT_ONCE);
        let (bytes_min, bytes_max, batches) = match (is_ingested, is_shared) {
            (true, false) => (RUN_BYTES_MIN, RUN_BYTES_MAX, for_each_node(4)),
            (true, true) => (RUN_BYTES_MIN, SHARED_RUN_BYTES_MAX, for_each_node(2)),
            (false, false) => (BATCH_BYTES, BATCH_BYTES, BATCHES_AT_ONCE),
            (false, true) => (SHARED_BATCH_BYTES, SHARED_BATCH_BYTES, for_each_node(2)),
        };
        let allowed_bytes = bytes_per_second.map_or(usize::MAX, |rate| (rate / BATCHES_PER_SECOND_MIN).max(1) as usize);
        Pace { batch_bytes_min: bytes_min.min(allowed_bytes), batch_bytes_max: bytes_max.min(allowed_bytes), batches }
    }

    /// The size of the batches of `total_bytes`. They are equal, so that the last is not too small for a table file.
    fn batch_bytes(self, total_bytes: usize, pacer: &Pacer) -> usize {
        let bytes_max = pacer.request_bytes().clamp(self.batch_bytes_min, self.batch_bytes_max);
        total_bytes.div_ceil(total_bytes.div_ceil(bytes_max).max(1))
    }
}

/// How far the replay of a shard of the backup is acknowledged.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub struct ShardPosition {
    pub rows: u64,
    #[serde(default)]
    pub pages: u64,
    pub is_loaded: bool,
}

/// Consecutive records of a replay.
#[derive(Default)]
struct Batch {
    /// The rows of paged collections.
    roots: Vec<BackupRecord>,
    others: Vec<BackupRecord>,
    rows: u64,
    pages: u64,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, record: BackupRecord) {
        self.bytes += bytes_of(&record) + ROW_OVERHEAD_BYTES;
        if record.kind() == Kind::Page {
            self.pages += 1;
        } else {
            self.rows += 1;
        }
        if Descriptor::decode(record.collection.clone()).is_some_and(|descriptor| descriptor.paging.is_some()) {
            self.roots.push(record);
        } else {
            self.others.push(record);
        }
    }
}

pub struct Loader<'a> {
    cluster: &'a Cluster,
    destination: &'a Destination,
    progress: &'a Progress,
    pace: Pace,
    routes: Vec<proto::Shard>,
    sharding: Sharding,
    has_counters: bool,
    can_repeat: bool,
    /// Whether the load goes on without keys that have no row, and gives the nearest value to a counter that no write
    /// can set.
    pub allows_partial: bool,
    /// For each shard, how many of its nodes have failed.
    failures: Vec<AtomicUsize>,
    /// One permit for each batch in flight.
    in_flight: Semaphore,
    pacer: Pacer,
}

/// Whether a batch may be sent twice. A second copy of a counter would count too. That of another merged value could
/// stay on a node that is down, and come back after a client has removed the first.
pub fn can_repeat(keyspace: &proto::KeyspaceDescription) -> bool {
    crate::commands::keyspace::merge_rule(keyspace).is_none()
}

impl<'a> Loader<'a> {
    pub fn new(
        cluster: &'a Cluster,
        destination: &'a Destination,
        progress: &'a Progress,
        pace: Pace,
        keyspace: &proto::KeyspaceDescription,
        routes: Vec<proto::Shard>,
    ) -> Self {
        let spec = keyspace.spec.clone().unwrap_or_default();
        Loader {
            cluster,
            destination,
            progress,
            pace,
            sharding: Sharding::of_spec(&spec),
            has_counters: spec.merge == "counter",
            can_repeat: can_repeat(keyspace),
            allows_partial: false,
            failures: routes.iter().map(|_| AtomicUsize::new(0)).collect(),
            in_flight: Semaphore::new(pace.batches),
            pacer: Pacer::default(),
            routes,
        }
    }

    /// Loads the rows as of `time_ms`. Each old shard has its files, newest first, and the position to continue from.
    /// `advance` gets a shard's index and its new position.
    pub async fn load(
        &self,
        shards: Vec<(ShardFiles<'_>, ShardPosition)>,
        time_ms: u64,
        advance: &dyn Fn(usize, ShardPosition),
    ) -> anyhow::Result<()> {
        let mut loads = Vec::new();
        for (shard, (files, position)) in shards.into_iter().enumerate() {
            if !position.is_loaded {
                loads.push(self.load_shard(files, time_ms, position, move |position| advance(shard, position)));
            }
        }
        stream::iter(loads).buffer_unordered(SHARDS_AT_ONCE).try_collect().await
    }

    async fn load_shard(
        &self,
        files: ShardFiles<'_>,
        time_ms: u64,
        mut position: ShardPosition,
        advance: impl Fn(ShardPosition),
    ) -> anyhow::Result<()> {
        let (sender, mut receiver) = mpsc::channel(1);
        let read = self.replay(files, time_ms, position.rows + position.pages, sender);
        let write = async {
            let batches = stream::poll_fn(|context| receiver.poll_recv(context));
            let send = |mut batch: Batch| async move {
                self.send_all(std::mem::take(&mut batch.others)).await?;
                anyhow::Ok(batch)
            };
            let mut acknowledged = batches.map(send).buffered(self.pace.batches);
            while let Some(batch) = acknowledged.try_next().await? {
                position.rows += batch.rows;
                position.pages += batch.pages;
                advance(position);
            }
            anyhow::Ok(())
        };
        tokio::try_join!(read, write)?;
        advance(ShardPosition { is_loaded: true, ..position });
        Ok(())
    }

    /// Sends on the records in batches, without the first `to_skip`.
    async fn replay(
        &self,
        files: ShardFiles<'_>,
        time_ms: u64,
        mut to_skip: u64,
        sender: mpsc::Sender<Batch>,
    ) -> anyhow::Result<()> {
        let take = |mut records: Vec<BackupRecord>| {
            let skipped = to_skip.min(records.len() as u64);
            to_skip -= skipped;
            records.drain(..skipped as usize);
            self.pass_on(records, &sender)
        };
        let missing = replay::read(self.destination, &files, time_ms, take).await?;
        if missing > 0 {
            let problem = format!("{missing} keys are left out, since replicas disagreed on their existence");
            anyhow::ensure!(self.allows_partial, "{problem}. Pass --allow-partial to accept that");
            print_stderr(&format!("warning: {problem}"));
        }
        Ok(())
    }

    /// Passes on the records of one file in batches, each once its roots are stored.
    async fn pass_on(&self, records: Vec<BackupRecord>, sender: &mpsc::Sender<Batch>) -> anyhow::Result<()> {
        let mut batch = Batch::default();
        let count = records.len();
        let total_bytes = records.iter().map(|record| bytes_of(record) + ROW_OVERHEAD_BYTES).sum();
        let batch_bytes = self.pace.batch_bytes(total_bytes, &self.pacer);
        for (at, mut record) in records.into_iter().enumerate() {
            if self.has_counters
                && let Some(problem) = clamp_counter(&mut record)
            {
                anyhow::ensure!(self.allows_partial, "{problem}. Pass --allow-partial to accept that");
                print_stderr(&format!("warning: {problem}"));
            }
            batch.add(record);
            // A record keeps its whole file in memory, so no batch waits for the next file.
            if batch.bytes >= batch_bytes || at + 1 == count {
                Box::pin(self.send_all(std::mem::take(&mut batch.roots))).await?;
                sender.send(std::mem::take(&mut batch)).await?;
            }
        }
        Ok(())
    }

    /// Sends each record to its shard.
    async fn send_all(&self, records: Vec<BackupRecord>) -> anyhow::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let rows = records.iter().filter(|record| record.kind() != Kind::Page).count();
        let _permit = self.in_flight.acquire().await?;
        let bytes = records.iter().map(bytes_of).sum();
        self.progress.add(rows as u64, bytes).await;
        let weight = bytes + ROW_OVERHEAD_BYTES * records.len();
        let mut by_shard: BTreeMap<usize, Vec<BackupRecord>> = BTreeMap::new();
        for record in records {
            let placement = self.sharding.placement_key(&record.key);
            let shard = self.routes.partition_point(|shard| shard.start <= placement).saturating_sub(1);
            by_shard.entry(shard).or_default().push(record);
        }
        let sends = by_shard.into_iter().map(|(shard, records)| self.send(shard, records));
        self.pacer.run(weight, try_join_all(sends)).await?;
        Ok(())
    }

    async fn send(&self, shard: usize, records: Vec<BackupRecord>) -> anyhow::Result<()> {
        let route = &self.routes[shard];
        let failures = &self.failures[shard];
        let nodes = self.cluster.nodes_for(route, true);
        let deadline = Instant::now() + self.cluster.timeout;
        loop {
            let turn = failures.load(Ordering::Relaxed);
            let Err(failure) = self.send_once(&nodes[turn % nodes.len()], route.id, &records).await else {
                return Ok(());
            };
            let is_final = failure.kind == FailureKind::Request || is_denied(&failure) || failure.reason == "NOT_FOUND";
            if !self.can_repeat && failure.effect == Effect::Unknown {
                anyhow::bail!("a batch of merged values may have been applied, and cannot be sent twice: {failure}");
            } else if is_final || Instant::now() >= deadline {
                return Err(ClientError::from(failure).into());
            }
            failures.fetch_max(turn + 1, Ordering::Relaxed);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn send_once(&self, node: &str, shard: u64, records: &[BackupRecord]) -> Result<(), Failure> {
        let backups = &self.cluster.backups;
        if records.iter().any(|record| record.kind() != Kind::Present || record.is_protected) {
            let records = records.to_vec();
            return Box::pin(backups.load_records(node, proto::LoadRecordsRequest { shard, records })).await;
        }
        let row = |record: &BackupRecord| BackupRow {
            kind: record.kind,
            key: record.key.clone(),
            version: record.version.clone(),
            values: record.values.clone(),
            expires_ms: record.expires_ms,
        };
        Box::pin(backups.load(node, proto::LoadRequest { shard, rows: records.iter().map(row).collect() })).await
    }
}

fn bytes_of(record: &BackupRecord) -> usize {
    record.key.len() + record.collection.len() + record.values.iter().map(|value| value.len()).sum::<usize>()
}

/// Concurrent increments can take a counter beyond what one write can set. Returns what that changes.
fn clamp_counter(row: &mut BackupRecord) -> Option<String> {
    let value = row.values.first_mut()?;
    let number = str::from_utf8(value).ok()?.parse::<i128>().ok().filter(|number| i64::try_from(*number).is_err())?;
    let clamped = if number < 0 { i64::MIN } else { i64::MAX };
    *value = clamped.to_string().into();
    Some(format!("counter {} was {number}, and can only be restored as {clamped}", escaped(&row.key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_with_clients_or_a_rate_limit_gets_less_at_once() {
        let in_flight_kib = |is_shared, nodes, is_ingested| {
            let pace = Pace::new(Conditions { is_shared, nodes, bytes_per_second: None }, is_ingested);
            pace.batch_bytes_max * pace.batches / 1_024
        };
        assert_eq!([false, true].map(|is_shared| in_flight_kib(is_shared, 3, false)), [4_096, 256]);
        assert_eq!([false, true].map(|is_shared| in_flight_kib(is_shared, 3, true)), [16_384, 4_096]);
        assert_eq!(in_flight_kib(true, 30, false), 1_024);
        let limited = Pace::new(Conditions { is_shared: false, nodes: 3, bytes_per_second: Some(4_000) }, true);
        assert_eq!(limited.batch_bytes(10_000, &Pacer::default()), 1_000);
    }

    #[test]
    fn file_is_cut_into_equal_batches() {
        let pace = Pace::new(Conditions { is_shared: false, nodes: 3, bytes_per_second: None }, true);
        assert_eq!(pace.batch_bytes(2_100_000, &Pacer::default()), 700_000);
        assert_eq!(pace.batch_bytes(0, &Pacer::default()), 0);
    }
}
