//! Parallel import writers that keep the rows of each key in order.
//!
//! Rows are hashed by key to a lane. A lane takes one load of rows at a time, groups it by shard, and writes the shards
//! concurrently, each with sequential requests. All lanes share one send window.

use super::{
    checkpoint::Checkpointer, clock::Clock, collection, crdt::CrdtWriter, report::Report, rows::Row,
    shard_grouping::ShardGrouping, sorted::SortedRows,
};
use crate::{commands::export::spool::PART_WEIGHT_MAX, output::escaped};
use futures::future::join_all;
use kvorum_api::{frame::edit::Edit, proto::KeyspaceDescription};
use kvorum_client::{ClientError, Condition, Cp, Effect, Keyspace, Operation, Pacer, Put, WriteAck};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    mem, slice,
    sync::Arc,
};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
};

/// Approximate size of one request. A larger row is sent alone, as is therefore a collection of several parts.
const REQUEST_BYTES_MAX: usize = PART_WEIGHT_MAX;

/// Caps a load at this many full requests. With more shards than this, requests are less full.
const LOAD_REQUESTS_MAX: usize = 8;

/// State shared by all lanes.
pub struct ImportContext {
    pub keyspace: Keyspace<Cp>,
    pub grouping: ShardGrouping,
    pub report: Report,
    pub checkpointer: Arc<Checkpointer>,
    pub clock: Clock,
    /// Rows per request.
    pub batch_rows: usize,
    pub mode: WriteMode,
    /// Whether a key that exists stays as it is.
    pub is_if_absent: bool,
    /// One for each request with collections in flight.
    pub collection_permits: Semaphore,
    pub pacer: Pacer,
}

/// How rows are stored.
pub enum WriteMode {
    /// One atomic batch per request, which is one entry of the shard's log.
    Batched,
    /// One put per row, for AP keyspaces, with this acknowledgement level and a concurrency limit.
    Individual(Option<WriteAck>, Semaphore),
    /// As `Individual`, and one edit for each collection.
    Typed(Option<WriteAck>, Semaphore),
    /// For counters, sets and siblings.
    Crdt(Box<CrdtWriter>),
}

impl WriteMode {
    /// Below the client's per-node in-flight limit.
    const IN_FLIGHT_MAX: usize = 512;

    pub fn individual(ack: Option<WriteAck>) -> Self {
        WriteMode::Individual(ack, Semaphore::new(Self::IN_FLIGHT_MAX))
    }

    pub fn typed(ack: Option<WriteAck>) -> Self {
        WriteMode::Typed(ack, Semaphore::new(Self::IN_FLIGHT_MAX))
    }

    pub fn crdt(keyspace: Keyspace<Cp>, described: &KeyspaceDescription, ack: Option<WriteAck>) -> Self {
        WriteMode::Crdt(Box::new(CrdtWriter::new(keyspace, described, ack, Self::IN_FLIGHT_MAX)))
    }
}

/// All lanes of an import.
pub struct Lanes {
    lanes: Vec<Lane>,
    load_rows: usize,
    load_bytes: usize,
    workers: JoinSet<Result<(), ClientError>>,
    /// The sorted rows while they are stored, and the task that does that.
    sorted: Option<(SortedRows, JoinSet<anyhow::Result<()>>)>,
}

struct Lane {
    waiting: Vec<Row>,
    bytes: usize,
    loads: mpsc::Sender<Vec<Row>>,
}

impl Lanes {
    pub fn start(context: &Arc<ImportContext>, concurrency: u16) -> Self {
        let mut workers = JoinSet::new();
        let lanes = (0..concurrency).map(|_| {
            let (loads, queue) = mpsc::channel(1);
            workers.spawn(run_lane(context.clone(), queue));
            Lane { waiting: Vec::new(), bytes: 0, loads }
        });
        let lanes = lanes.collect();
        let requests = context.grouping.count().min(LOAD_REQUESTS_MAX);
        Lanes {
            lanes,
            load_rows: context.batch_rows * requests,
            load_bytes: REQUEST_BYTES_MAX * requests,
            workers,
            sorted: None,
        }
    }

    /// Stores the rows that precede all others. If this is cancelled, [`Lanes::stop`] waits for their requests.
    pub async fn store_sorted(&mut self, context: &Arc<ImportContext>, sorted: SortedRows) -> anyhow::Result<()> {
        let mut task = JoinSet::new();
        task.spawn(sorted.clone().store(context.clone(), self.lanes.len()));
        self.sorted = Some((sorted, task));
        self.join_sorted().await
    }

    async fn join_sorted(&mut self) -> anyhow::Result<()> {
        let Some((_, task)) = &mut self.sorted else { return Ok(()) };
        let stored = task.join_next().await.expect("the task is there until it is joined");
        self.sorted = None;
        stored?
    }

    /// Queues rows in file order, waiting while their lanes are busy. Returns `false` if a lane has failed.
    pub async fn push(&mut self, rows: Vec<Row>) -> bool {
        for row in rows {
            let lane = lane_of(&row.key, self.lanes.len());
            let lane = &mut self.lanes[lane];
            let row_bytes = row.weight();
            let is_full = lane.waiting.len() >= self.load_rows || lane.bytes + row_bytes > self.load_bytes;
            if is_full && !lane.flush().await {
                return false;
            }
            lane.bytes += row_bytes;
            // Each holds a temporary file, so they must not pile up.
            let is_large = row.large_collection().is_some();
            lane.waiting.push(row);
            if is_large && !lane.flush().await {
                return false;
            }
        }
        true
    }

    /// Sends the buffered rows and waits for every outcome.
    pub async fn finish(mut self) -> anyhow::Result<()> {
        for lane in &mut self.lanes {
            // A failed lane's error is returned by `stop`.
            let _has_ended = lane.flush().await;
        }
        self.stop().await
    }

    /// Drops the buffered rows and waits for the requests in flight.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        if let Some((sorted, _)) = &self.sorted {
            sorted.stop();
        }
        self.join_sorted().await?;
        self.lanes.clear();
        let mut outcomes = Vec::new();
        while let Some(ended) = self.workers.join_next().await {
            outcomes.push(ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())));
        }
        Ok(worst(outcomes)?)
    }
}

/// The error to report: an unknown outcome takes precedence over a rejection.
pub fn worst(outcomes: impl IntoIterator<Item = Result<(), ClientError>>) -> Result<(), ClientError> {
    let mut worst = Ok(());
    for outcome in outcomes {
        match outcome {
            Err(error) if error.effect() == Effect::Unknown => worst = Err(error),
            Err(error) if worst.is_ok() => worst = Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    worst
}

impl Lane {
    async fn flush(&mut self) -> bool {
        self.bytes = 0;
        let rows = mem::take(&mut self.waiting);
        rows.is_empty() || self.loads.send(rows).await.is_ok()
    }
}

fn lane_of(key: &[u8], lanes: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    usize::try_from(hasher.finish() % lanes as u64).expect("a remainder is smaller than the number of lanes")
}

/// One lane's task: writes loads one at a time.
async fn run_lane(context: Arc<ImportContext>, mut queue: mpsc::Receiver<Vec<Row>>) -> Result<(), ClientError> {
    while let Some(rows) = queue.recv().await {
        let mut shards: BTreeMap<usize, Vec<Row>> = BTreeMap::new();
        for row in rows {
            shards.entry(context.grouping.group_of(&row.key)).or_default().push(row);
        }
        // Two shards have no key in common: their order does not matter.
        worst(join_all(shards.into_values().map(|rows| context.store_in_order(rows))).await)?;
    }
    Ok(())
}

/// Splits rows into requests within the row and byte limits.
fn requests(rows: Vec<Row>, batch_rows: usize) -> Vec<Vec<Row>> {
    let mut requests: Vec<Vec<Row>> = Vec::new();
    let mut bytes = 0;
    for row in rows {
        let row_bytes = row.weight();
        match requests.last_mut().filter(|last| last.len() < batch_rows && bytes + row_bytes <= REQUEST_BYTES_MAX) {
            Some(last) => {
                bytes += row_bytes;
                last.push(row);
            }
            None => {
                bytes = row_bytes;
                requests.push(vec![row]);
            }
        }
    }
    requests
}

impl ImportContext {
    async fn store_in_order(&self, mut rows: Vec<Row>) -> Result<(), ClientError> {
        if !matches!(self.mode, WriteMode::Batched) {
            self.reject_collections(&mut rows);
        }
        if self.is_if_absent {
            for part in requests(rows, self.batch_rows) {
                self.pacer.run(weight_of(&part), Box::pin(self.store_absent(part))).await?;
            }
            return Ok(());
        }
        self.store_parts(requests(rows, self.batch_rows), || self.pacer.request_bytes()).await
    }

    /// Stores plain rows of one shard in one request, unless that is refused.
    pub async fn store_run(&self, rows: Vec<Row>) -> Result<(), ClientError> {
        if rows.is_empty() { Ok(()) } else { self.store_parts(vec![rows], || usize::MAX).await }
    }

    /// Sends one part after the other, and halves those above `bytes_max`.
    async fn store_parts(&self, mut parts: Vec<Vec<Row>>, bytes_max: impl Fn() -> usize) -> Result<(), ClientError> {
        // A stack: the last part is sent next.
        parts.reverse();
        while let Some(mut part) = parts.pop() {
            if let [row] = &part[..]
                && let Some(large) = row.large_collection()
                && matches!(self.mode, WriteMode::Batched)
            {
                Box::pin(collection::store(self, row, large)).await?;
                continue;
            }
            while part.len() > 1 && weight_of(&part) > bytes_max() {
                parts.push(part.split_off(part.len() / 2));
            }
            match self.pacer.run(weight_of(&part), Box::pin(self.store(&part))).await {
                Ok(()) => {}
                Err(error) if !is_row_error(&error) => return Err(error),
                // A row is over a limit, or the rows span shards. Bisect to find out, keeping the order.
                Err(_) if part.len() > 1 => {
                    let second = part.split_off(part.len() / 2);
                    parts.push(second);
                    parts.push(part);
                }
                Err(error) => {
                    self.report.rejected_row(&part[0], error.to_string());
                    self.checkpointer.complete(&part, true);
                }
            }
        }
        Ok(())
    }

    fn reject_collections(&self, rows: &mut Vec<Row>) {
        let is_typed = matches!(self.mode, WriteMode::Typed(..));
        rows.retain(|row| {
            let Some(kind) = row.collection.as_ref().map(|collection| collection.elements.kind) else { return true };
            let why = match (Edit::KINDS.contains(&kind), is_typed) {
                (true, true) => return true,
                (true, false) => "which an ap keyspace holds only if it merges by typed: import into one, or one",
                (false, _) => "which needs consensus: import into a keyspace",
            };
            self.report.rejected_row(row, format!("{} is a {kind}, {why} of mode cp", escaped(&row.key)));
            self.checkpointer.complete(slice::from_ref(row), true);
            false
        });
    }

    /// Stores the rows, with one request for their plain values and one for their collections where there are batches.
    /// Of several rows with one key the last is sent.
    async fn store(&self, rows: &[Row]) -> Result<(), ClientError> {
        let newest: BTreeMap<&[u8], usize> = rows.iter().enumerate().map(|(at, row)| (&row.key[..], at)).collect();
        let mut puts = Vec::with_capacity(newest.len());
        let mut unexpired = Vec::with_capacity(rows.len());
        for (at, row) in rows.iter().enumerate() {
            if newest.len() < rows.len() && newest[&row.key[..]] != at {
                unexpired.push(row);
            } else if !self.clock.has_expired(row.expires_ms).await? {
                unexpired.push(row);
                puts.push(row);
            }
        }
        let mut collections = Vec::new();
        for row in &puts {
            if let Some(whole) = &row.collection
                && matches!(self.mode, WriteMode::Batched)
            {
                collections.push(collection::first_part(row, whole));
            }
        }
        if !collections.is_empty() {
            collection::write(self, collections).await?;
            puts.retain(|row| row.collection.is_none());
        }
        match &self.mode {
            WriteMode::Batched if puts.is_empty() => {}
            WriteMode::Batched => {
                let puts = puts.into_iter().map(|row| put_of(row).into());
                self.keyspace.batch().operations(puts).await?;
            }
            WriteMode::Individual(ack, permits) | WriteMode::Typed(ack, permits) => {
                let writes = puts.into_iter().map(|row| self.store_row(row, *ack, permits));
                worst(join_all(writes).await)?;
            }
            WriteMode::Crdt(writer) => worst(join_all(puts.into_iter().map(|row| writer.store(row))).await)?,
        }
        self.report.expired(rows.len() - unexpired.len());
        self.report.stored(unexpired);
        self.checkpointer.complete(rows, false);
        Ok(())
    }

    /// Sends one conditional write for each row, because one key that exists would fail a whole batch.
    async fn store_absent(&self, mut rows: Vec<Row>) -> Result<(), ClientError> {
        while rows.iter().any(|row| row.collection.is_some()) {
            // Collections are written concurrently, so the next row with the same key has to wait.
            let mut keys = BTreeSet::new();
            let distinct = rows.iter().take_while(|row| keys.insert(row.key.clone())).count();
            let mut plain = Vec::new();
            let mut writes = Vec::new();
            for row in &rows[..distinct] {
                match &row.collection {
                    Some(whole) => writes.push(Box::pin(collection::store(self, row, whole))),
                    None => plain.push(row.clone()),
                }
            }
            worst(join_all(writes).await)?;
            Box::pin(self.put_absent(plain)).await?;
            rows.drain(..distinct);
        }
        Box::pin(self.put_absent(rows)).await
    }

    async fn put_absent(&self, rows: Vec<Row>) -> Result<(), ClientError> {
        let mut sent = Vec::with_capacity(rows.len());
        let mut puts = Vec::with_capacity(rows.len());
        for row in rows {
            if self.clock.has_expired(row.expires_ms).await? {
                self.report.expired(1);
                self.checkpointer.complete(slice::from_ref(&row), false);
                continue;
            }
            puts.push(Operation::from(put_of(&row).condition(Condition::Absent)));
            sent.push(row);
        }
        let replies = self.keyspace.write_many(puts).await;
        let mut failures = Vec::new();
        for (row, reply) in sent.iter().zip(replies) {
            let mut is_rejected = false;
            match reply {
                Ok(_) => self.report.stored([row]),
                Err(ClientError::NotApplied(_)) => self.report.existed(),
                Err(error) if is_row_error(&error) => {
                    self.report.rejected_row(row, error.to_string());
                    is_rejected = true;
                }
                Err(error) => {
                    failures.push(Err(error));
                    continue;
                }
            }
            self.checkpointer.complete(slice::from_ref(row), is_rejected);
        }
        worst(failures)
    }

    async fn store_row(&self, row: &Row, ack: Option<WriteAck>, permits: &Semaphore) -> Result<(), ClientError> {
        let _permit = permits.acquire().await.expect("the semaphore is never closed");
        if let Some(whole) = &row.collection {
            let write = self.keyspace.leaderless().edit(row.key.clone(), &collection::edit_of(whole)?, row.expires_ms);
            return match ack {
                Some(ack) => write.ack(ack).await.map(drop),
                None => write.await.map(drop),
            };
        }
        let write = self.keyspace.leaderless().put(row.key.clone(), row.value.clone());
        let write = match row.expires_ms {
            None => write,
            Some(unix_ms) => write.expires_at_ms(unix_ms),
        };
        match ack {
            Some(ack) => write.ack(ack).await.map(drop),
            None => write.await.map(drop),
        }
    }
}

/// A large collection is sent one part at a time.
fn weight_of(request: &[Row]) -> usize {
    request.iter().map(|row| if row.large_collection().is_some() { PART_WEIGHT_MAX } else { row.weight() }).sum()
}

fn put_of(row: &Row) -> Put {
    let put = Put::new(row.key.clone(), row.value.clone());
    match row.expires_ms {
        None => put,
        Some(unix_ms) => put.expires_at_ms(unix_ms),
    }
}

/// Whether the error is specific to these rows, rather than one that all rows would hit.
pub fn is_row_error(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(_) => true,
        ClientError::Failed(failure) => {
            failure.effect == Effect::None
                && matches!(failure.reason.as_str(), "OVER_LIMIT" | "KEY_EMPTY" | "MALFORMED")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn key_always_maps_to_same_lane(key: Vec<u8>, lanes in 1_usize..300) {
            let lane = lane_of(&key, lanes);
            prop_assert!(lane < lanes);
            prop_assert_eq!(lane, lane_of(&key, lanes));
        }

        #[test]
        fn requests_keep_order_and_limits(
            sizes in proptest::collection::vec(prop_oneof![0..100_usize, 400_000..1_500_000_usize], 0..40),
            batch_rows in 1_usize..10,
        ) {
            let row = |(line, bytes): (usize, usize)| Row::new(line as u64, "k".into(), vec![0; bytes].into());
            let count = sizes.len() as u64;
            let requests = requests(sizes.into_iter().enumerate().map(row).collect(), batch_rows);
            for request in &requests {
                let bytes: usize = request.iter().map(|row| row.key.len() + row.value.len()).sum();
                prop_assert!(request.len() <= batch_rows && (bytes <= REQUEST_BYTES_MAX || request.len() == 1));
            }
            let lines: Vec<u64> = requests.iter().flatten().map(|row| row.line).collect();
            prop_assert_eq!(lines, (0..count).collect::<Vec<_>>());
        }
    }
}
