//! Delivers one copier's rows and pages to the shards of the target, and compares rows with theirs.
//!
//! **Invariant.** Each try has a higher sequence than all before it, and an epoch in which the map listed the attempt.
//! So the target refuses a try that arrives after a later one, or after the seal.

use super::{
    attempt::{Attempt, CopierHandle},
    calls::call,
    participant::Participant,
    rows::digest,
    wire::{Answer, Call, Failure},
};
use bytes::Bytes;
use futures::future::try_join_all;
use kvorum_api::{Mode, NodeId, ShardId, limits::transfer_time};
use kvorum_storage::{
    Entry,
    backup::{CopiedRow, CopyBatch},
    pages::StoredPage,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// The timeout of one try, to which the transfer time of its rows is added.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Sends one copier's rows to the target. The keys that its methods take and return are placement keys of the source.
pub(super) struct Sender {
    pub(super) node: Arc<Participant>,
    pub(super) attempt: Arc<Attempt>,
    /// The source shard whose rows are sent.
    pub(super) shard: ShardId,
    pub(super) handle: Arc<CopierHandle>,
    last_sequence: Mutex<u64>,
}

impl Sender {
    pub(super) fn new(node: Arc<Participant>, attempt: Arc<Attempt>, shard: ShardId) -> Self {
        let handle = attempt.copiers[&shard].clone();
        Sender { node, attempt, shard, handle, last_sequence: Mutex::new(0) }
    }

    /// Sends rows and pages, and waits until the target has stored them. Returns the keys of the rows that the target
    /// skipped, because they need a root that it lacks.
    pub(super) async fn send(&self, rows: &[CopiedRow], pages: Vec<StoredPage>) -> Result<BTreeSet<Bytes>, Failure> {
        let empty = || CopyBatch { source: self.shard, epoch: 0, sequence: 0, rows: Vec::new(), pages: Vec::new() };
        let mut batches: BTreeMap<ShardId, CopyBatch> = BTreeMap::new();
        for row in rows {
            let (shard, key) = self.attempt.route(&row.key);
            batches.entry(shard).or_insert_with(empty).rows.push(CopiedRow { key, ..row.clone() });
        }
        for page in pages {
            let (shard, key) = self.attempt.route(&page.key);
            batches.entry(shard).or_insert_with(empty).pages.push(StoredPage { key, ..page });
        }
        let mut loads = Vec::new();
        for (shard, mut batch) in batches {
            batch.rows.sort_by(|row, other| row.key.cmp(&other.key));
            loads.push(self.repeat(move || self.load(shard, batch.clone())));
        }
        let missing = try_join_all(loads).await?;
        Ok(missing.iter().flatten().map(|key| self.attempt.source_key(key)).collect())
    }

    /// The keys whose rows the target does not have in this form, unless they may have expired there.
    pub(super) async fn differing(&self, rows: &[CopiedRow]) -> Result<BTreeSet<Bytes>, Failure> {
        let mut groups: BTreeMap<ShardId, Vec<CopiedRow>> = BTreeMap::new();
        for row in rows {
            let (shard, key) = self.attempt.route(&row.key);
            groups.entry(shard).or_default().push(CopiedRow { key, ..row.clone() });
        }
        let mut comparisons = Vec::new();
        for (shard, rows) in groups {
            comparisons.push(self.repeat(move || self.compare(shard, rows.clone())));
        }
        let differing = try_join_all(comparisons).await?;
        Ok(differing.iter().flatten().map(|key| self.attempt.source_key(key)).collect())
    }

    /// Repeats `one_try` with backoff while it fails with `Failure::Retry`. There is no limit here, because the driver
    /// cancels a conversion that makes no progress.
    async fn repeat<F>(&self, one_try: impl Fn() -> F) -> Result<Vec<Bytes>, Failure>
    where
        F: Future<Output = Result<Vec<Bytes>, Failure>>,
    {
        let mut backoff = BACKOFF_MIN;
        loop {
            let result = Box::pin(one_try()).await;
            self.handle.state.lock().obstacle = result.as_ref().err().cloned();
            if !matches!(result, Err(Failure::Retry(_))) {
                return result;
            }
            sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// Returns the sequence number of the next try. It follows the clock, so that the sequences after a restart of the
    /// node are above those from before.
    fn next_sequence(&self) -> u64 {
        let mut last = self.last_sequence.lock();
        *last = self.node.context.hlc.now().0.max(*last + 1);
        *last
    }

    fn worker_of(&self, shard: ShardId) -> Result<NodeId, Failure> {
        self.attempt.map.worker_of(shard).ok_or_else(|| Failure::Cancel(format!("shard {shard} has no replica")))
    }

    async fn load(&self, shard: ShardId, mut batch: CopyBatch) -> Result<Vec<Bytes>, Failure> {
        let (step, _) = self.attempt.state_in(&self.node.metadata.map())?;
        // The sequence comes from the clock. One from the future would make the target refuse all later batches as
        // overtaken.
        self.node.check_clock()?;
        batch.epoch = step.fence.epoch();
        batch.sequence = self.next_sequence();
        let timeout = TRY_TIMEOUT + transfer_time(batch_bytes(&batch));
        if self.attempt.target.mode == Mode::Cp {
            return Ok(Box::pin(self.node.transactions.copy(shard, batch, timeout)).await?);
        }
        let loader = self.worker_of(shard)?;
        let start = self.attempt.loader_starts.lock().get(&loader).copied().unwrap_or_default();
        match call(&self.node, loader, Call::Load { shard, start, batch }, timeout).await? {
            Answer::Done => Ok(Vec::new()),
            Answer::WrongStart(start) => {
                self.attempt.loader_starts.lock().insert(loader, start);
                Err(Failure::Retry(format!("node {loader} has not taken a batch since it started")))
            }
            _ => Err(Failure::wrong_answer()),
        }
    }

    async fn compare(&self, shard: ShardId, rows: Vec<CopiedRow>) -> Result<Vec<Bytes>, Failure> {
        let keys = rows.iter().map(|row| row.key.clone()).collect();
        let answer = call(&self.node, self.worker_of(shard)?, Call::Digests { shard, keys }, TRY_TIMEOUT).await?;
        let Answer::Digests { digests, time_ms } = answer else { return Err(Failure::wrong_answer()) };
        let mut differing = Vec::new();
        for (at, row) in rows.into_iter().enumerate() {
            let wanted = digest(row.entry.as_ref(), self.attempt.target.mode);
            if digests.get(at) != Some(&wanted) && !row.entry.is_some_and(|entry| entry.is_expired_at(time_ms)) {
                differing.push(row.key);
            }
        }
        Ok(differing)
    }
}

fn batch_bytes(batch: &CopyBatch) -> usize {
    let rows = batch.rows.iter().map(|row| row.key.len() + row.entry.as_ref().map_or(0, Entry::encoded_bytes));
    rows.chain(batch.pages.iter().map(|page| page.key.len() + page.bytes.len())).sum()
}
