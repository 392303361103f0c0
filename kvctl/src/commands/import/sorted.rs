//! Sorted imports: the rows for an empty CP keyspace are sorted by shard and key, and sent in large batches, which the
//! nodes ingest as table files.
//!
//! The batches are ordinary writes, so watches, consumers, indexes and other writers see an import like any other. The
//! sort ends at the first collection, or when the temporary file has no room. The rest of the input goes to the lanes.
//!
//! **Invariant.** Of the sorted rows with one key only the last is sent, and before any row that was not sorted.

use super::{
    external_sort::{ExternalSort, Merge, Record, Sorted},
    rows::{Chunk, Row},
    shard_grouping::ShardGrouping,
    workers::{ImportContext, worst},
};
use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, future, stream};
use kvorum_api::limits::BATCH_PLAIN_PUTS_MAX;
use kvorum_client::ClientError;
use std::{
    io, slice,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::{sync::mpsc, task::spawn_blocking};

/// A smaller input gives the shards too little for table files.
pub const INPUT_BYTES_MIN: u64 = 8 << 20;

const BUFFER_BYTES: usize = 16 << 20;

/// Within these bounds, the size of a batch follows the send window.
const BATCH_BYTES_MIN: usize = 1 << 20;
const BATCH_BYTES_MAX: usize = 3 << 20;

/// Each shard stores one batch while the next one travels.
const BATCHES_PER_SHARD: usize = 2;

const NO_EXPIRY: u64 = u64::MAX;

const TEMPORARY_FILE: &str = "cannot read the temporary file of the sorted rows";

/// Collects the rows at the start of the input.
pub struct Sorter<'a> {
    sort: ExternalSort,
    grouping: &'a ShardGrouping,
    pub rows: usize,
    pub rejected: u64,
}

impl<'a> Sorter<'a> {
    pub fn new(grouping: &'a ShardGrouping) -> Self {
        Sorter { sort: ExternalSort::new(grouping.count(), BUFFER_BYTES), grouping, rows: 0, rejected: 0 }
    }

    pub fn takes(chunk: &Chunk) -> bool {
        chunk.rows.iter().all(|row| row.collection.is_none())
    }

    /// Adds the rows. After an error it has them too, but takes no more.
    pub fn add(&mut self, chunk: &Chunk) -> io::Result<()> {
        for row in &chunk.rows {
            let placement = self.grouping.sharding.placement_key(&row.key);
            let expires_ms = row.expires_ms.unwrap_or(NO_EXPIRY);
            let parts = [&row.line.to_be_bytes()[..], &expires_ms.to_be_bytes(), &row.value];
            self.sort.add(self.grouping.group_at(&placement), &placement, &parts);
        }
        self.rows += chunk.rows.len();
        self.rejected += chunk.bad.len() as u64;
        self.sort.spill_if_full()
    }

    /// `chunk` is the number under which the checkpointer awaits the rows.
    pub fn finish(self, chunk: u64) -> SortedRows {
        SortedRows { sorted: self.sort.finish(), chunk, is_stopped: Arc::default() }
    }
}

#[derive(Clone)]
pub struct SortedRows {
    sorted: Sorted,
    chunk: u64,
    is_stopped: Arc<AtomicBool>,
}

impl SortedRows {
    /// Sends no further batch.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Stores the rows, with up to `concurrency` requests in flight. It waits for all of those, also after an error.
    pub async fn store(self, context: Arc<ImportContext>, concurrency: usize) -> anyhow::Result<()> {
        context.report.begin_sorted(self.sorted.partition_bytes().iter().sum());
        let batches = concurrency.min(BATCHES_PER_SHARD);
        let shards =
            (0..context.grouping.count()).map(|shard| self.clone().store_shard(context.clone(), shard, batches));
        let shards: Vec<_> = shards.map(Box::pin).collect();
        let outcomes: Vec<_> = stream::iter(shards).buffer_unordered(concurrency / batches).collect().await;
        worst(outcomes.into_iter().collect::<anyhow::Result<Vec<_>>>()?)?;
        context.report.end_sorted();
        Ok(())
    }

    /// The inner error is that of a request.
    async fn store_shard(
        self,
        context: Arc<ImportContext>,
        shard: usize,
        batches: usize,
    ) -> anyhow::Result<Result<(), ClientError>> {
        let sorted = self.sorted.clone();
        let merge = spawn_blocking(move || sorted.merge(shard)).await?;
        let merge = merge.inspect_err(|_| self.stop()).context(TEMPORARY_FILE)?;
        let Some(first) = merge.next_key().cloned() else { return Ok(Ok(())) };
        let bytes_left = self.sorted.partition_bytes()[shard];
        let reader = BatchReader { context: context.clone(), rows: self.clone(), merge, bytes_left };
        let (sender, mut receiver) = mpsc::channel(1);
        let read = spawn_blocking(move || reader.send_all(&sender));
        let store = |mut batch: Batch| {
            let context = context.clone();
            async move { context.store_run(std::mem::take(&mut batch.rows)).await.map(|()| batch) }
        };
        let unsent = stream::poll_fn(|waker| receiver.poll_recv(waker));
        let mut stored = unsent.take_while(|_| future::ready(!self.is_stopped())).map(store).buffered(batches);
        let mut outcome = Ok(());
        while let Some(result) = stored.next().await {
            match result {
                // The checkpoint has one range for the shard, so it cannot pass a batch that has failed.
                Ok(_) if outcome.is_err() => {}
                Ok(batch) => {
                    context.report.advance_sorted(batch.bytes);
                    context.checkpointer.complete_sorted(&first, &batch.last, batch.new_rows);
                    let checkpointer = context.checkpointer.clone();
                    spawn_blocking(move || checkpointer.save_if_due()).await?;
                }
                Err(error) => {
                    self.stop();
                    outcome = worst([outcome, Err(error)]);
                }
            }
        }
        drop(stored);
        receiver.close();
        read.await?.context(TEMPORARY_FILE)?;
        Ok(outcome)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

/// Consecutive records of one shard.
#[derive(Default)]
struct Batch {
    /// Those that have to be sent.
    rows: Vec<Row>,
    /// How many records no earlier import has stored.
    new_rows: u64,
    /// The placement key of the last record.
    last: Bytes,
    bytes: u64,
}

struct BatchReader {
    context: Arc<ImportContext>,
    rows: SortedRows,
    merge: Merge,
    bytes_left: u64,
}

impl BatchReader {
    /// Blocks until the rows end, the import stops, or the receiver is closed.
    fn send_all(mut self, sender: &mpsc::Sender<Batch>) -> io::Result<()> {
        while !self.rows.is_stopped()
            && let Some(batch) = self.next().inspect_err(|_| self.rows.stop())?
            && sender.blocking_send(batch).is_ok()
        {}
        Ok(())
    }

    /// A batch never ends between the rows of one key.
    fn next(&mut self) -> io::Result<Option<Batch>> {
        let ImportContext { pacer, checkpointer, report, .. } = &*self.context;
        // The batches are equal, so that the last is not too small for a table file.
        let wanted = pacer.request_bytes().clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX) as u64;
        let bytes_max = self.bytes_left / (self.bytes_left / wanted).max(1);
        let mut batch = Batch::default();
        while let Some(record) = self.merge.next()? {
            batch.bytes += record.bytes() as u64;
            batch.last = record.key.clone();
            let is_replaced = self.merge.next_key() == Some(&record.key);
            let was_stored = checkpointer.has_sorted(&record.key);
            let row = self.row_of(record);
            batch.new_rows += u64::from(!was_stored);
            if was_stored {
                report.skip_row();
                checkpointer.complete(slice::from_ref(&row), false);
            } else if is_replaced {
                report.stored([&row]);
                checkpointer.complete(slice::from_ref(&row), false);
            } else {
                batch.rows.push(row);
            }
            if !is_replaced && (batch.bytes >= bytes_max || batch.rows.len() == BATCH_PLAIN_PUTS_MAX) {
                break;
            }
        }
        self.bytes_left -= batch.bytes;
        Ok(if batch.bytes == 0 { None } else { Some(batch) })
    }

    fn row_of(&self, Record { key, mut payload }: Record) -> Row {
        let line = payload.get_u64();
        let expires_ms = Some(payload.get_u64()).filter(|expires_ms| *expires_ms != NO_EXPIRY);
        Row { expires_ms, chunk: self.rows.chunk, ..Row::new(line, self.context.grouping.sharding.key(&key), payload) }
    }
}
