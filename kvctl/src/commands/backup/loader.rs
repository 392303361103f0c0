//! Fills a keyspace that is being restored: replays the files of each old shard, and sends batches to the new shards.

use super::{Cluster, RETRY_PAUSE, destination::Destination, manifest::DataFile, progress::Progress, replay::Replay};
use crate::{exit::print_stderr, output::escaped};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::{
    Effect, Sharding,
    proto::{self, BackupRow},
};
use kvorum_client::{ClientError, FailureKind};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

/// A batch is one entry of a replicated log.
const BATCH_BYTES: usize = 512 << 10;
const ROW_OVERHEAD_BYTES: usize = 128;
const SHARDS_AT_ONCE: usize = 4;
const BATCHES_AT_ONCE: usize = 8;

/// Rows for the shard with this index, and their bytes.
#[derive(Default)]
struct Batch {
    shard: usize,
    rows: Vec<BackupRow>,
    bytes: usize,
}

pub struct Loader<'a> {
    cluster: &'a Cluster,
    destination: &'a Destination,
    progress: &'a Progress,
    keyspace: &'a proto::BackupKeyspace,
    sharding: Sharding,
    has_counters: bool,
    /// For each shard, how many of its nodes have failed.
    failures: Vec<AtomicUsize>,
}

impl<'a> Loader<'a> {
    pub fn new(
        (cluster, destination): (&'a Cluster, &'a Destination),
        progress: &'a Progress,
        keyspace: &'a proto::BackupKeyspace,
    ) -> Self {
        let spec = keyspace.settings.clone().and_then(|settings| settings.spec).unwrap_or_default();
        let sharding = Sharding::parse(&spec.shard_by).unwrap_or(Sharding::Range);
        let failures = keyspace.shards.iter().map(|_| AtomicUsize::new(0)).collect();
        Loader { cluster, destination, progress, keyspace, sharding, has_counters: spec.merge == "counter", failures }
    }

    /// Loads the rows as of `time_ms`, from the files of each old shard, newest first.
    pub async fn load(&self, shards: Vec<Vec<&DataFile>>, time_ms: u64) -> anyhow::Result<()> {
        let (sender, mut receiver) = mpsc::channel(BATCHES_AT_ONCE);
        let read = async move {
            let shards = stream::iter(shards).map(Ok);
            shards.try_for_each_concurrent(SHARDS_AT_ONCE, |files| self.replay(files, time_ms, &sender)).await
        };
        let batches = stream::poll_fn(|context| receiver.poll_recv(context)).map(Ok);
        tokio::try_join!(read, batches.try_for_each_concurrent(BATCHES_AT_ONCE, |batch| self.send(batch))).map(drop)
    }

    async fn replay(&self, files: Vec<&DataFile>, time_ms: u64, sender: &mpsc::Sender<Batch>) -> anyhow::Result<()> {
        let (mut replay, mut batches) = (Replay::new(time_ms), BTreeMap::<usize, Batch>::new());
        let read = |file| async move { self.destination.get_rows(file).await.map(|rows| (file, rows.rows)) };
        let mut files = stream::iter(files).map(read).buffered(2);
        while let Some((file, rows)) = files.try_next().await? {
            for mut row in replay.rows_of(file, rows) {
                if self.has_counters {
                    clamp_counter(&mut row);
                }
                let placement = self.sharding.placement_key(&row.key);
                let shard = self.keyspace.shards.partition_point(|shard| shard.start <= placement).saturating_sub(1);
                let batch = batches.entry(shard).or_insert_with(|| Batch { shard, ..Batch::default() });
                batch.bytes += row.key.len() + row.values.iter().map(|value| value.len()).sum::<usize>();
                batch.rows.push(row);
                if batch.bytes + batch.rows.len() * ROW_OVERHEAD_BYTES >= BATCH_BYTES {
                    sender.send(batches.remove(&shard).unwrap_or_default()).await?;
                }
            }
            // A row keeps its whole file in memory.
            for batch in std::mem::take(&mut batches).into_values() {
                sender.send(batch).await?;
            }
        }
        if replay.missing() > 0 {
            let count = replay.missing();
            print_stderr(&format!("warning: {count} keys are left out, since replicas disagreed on their existence"));
        }
        Ok(())
    }

    async fn send(&self, Batch { shard, rows, bytes }: Batch) -> anyhow::Result<()> {
        let (route, failures) = (&self.keyspace.shards[shard], &self.failures[shard]);
        let nodes = self.cluster.nodes_for(route, true);
        self.progress.add(rows.len() as u64, bytes).await;
        let (request, deadline) = (proto::LoadRequest { shard: route.id, rows }, Instant::now() + self.cluster.timeout);
        loop {
            let turn = failures.load(Ordering::Relaxed);
            let Err(failure) = self.cluster.backups.load(&nodes[turn % nodes.len()], request.clone()).await else {
                return Ok(());
            };
            let is_final =
                matches!(failure.kind, FailureKind::Request | FailureKind::Denied) || failure.reason == "NOT_FOUND";
            if self.has_counters && failure.effect == Effect::Unknown {
                anyhow::bail!("a batch of counters cannot be sent twice: run the restore again ({failure})");
            } else if is_final || Instant::now() >= deadline {
                return Err(ClientError::from(failure).into());
            }
            failures.fetch_max(turn + 1, Ordering::Relaxed);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Concurrent increments can take a counter beyond what one write can set.
fn clamp_counter(row: &mut BackupRow) {
    let Some(value) = row.values.first_mut() else { return };
    let number = str::from_utf8(value).ok().and_then(|text| text.parse::<i128>().ok());
    if let Some(number) = number.filter(|number| i64::try_from(*number).is_err()) {
        let clamped = if number < 0 { i64::MIN } else { i64::MAX };
        print_stderr(&format!("warning: counter {} was {number}, and is restored as {clamped}", escaped(&row.key)));
        *value = clamped.to_string().into();
    }
}
