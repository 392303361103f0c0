//! The loader: writes the rows that a conversion copies into an AP shard.
//!
//! One replica coordinates all of them, so their versions are in the order in which it admits the batches. It keeps
//! the last sequence number of each source in memory. A batch therefore names the node's start count: one that was
//! sent before a restart is refused.
//!
//! A crash can leave a write in transit that the loader's own log lacks. Under LWW the repeated batch overwrites it. A
//! CRDT value would merge with it, and count twice, so that copy must begin again in a new shard.
//!
//! **Invariant.** No batch is written after a later one of its source, or after a fence of a later epoch is logged.

use super::{fence::FenceWriter, replica_core::ReplicaCore, write::coordinator::WriteCoordinator};
use kvorum_api::{Expiry, MergeRule, ShardId, Stamp};
use kvorum_storage::{
    Condition, Entry, Operation, WriteCommand,
    backup::{CopiedRow, CopyBatch},
    fence::{Fence, FenceLevel},
    tagged,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};
use thiserror::Error;

/// Why an AP replica did not acknowledge a batch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LoadError {
    /// The batch must be sent again with this start count.
    #[error("the batch is for another run of the node, whose start count is {0}")]
    WrongStart(u64),
    /// The batch must be sent again with a new sequence number and the current epoch.
    #[error("{0}")]
    Retry(String),
    /// The copy into this shard cannot be completed, and must begin again in a new shard.
    #[error("a node restarted while it loaded counters, sets or siblings, so the copy must begin again")]
    Restart,
}

tagged!(LoadError { 1 => WrongStart { 0: start }, 2 => Retry { 0: why }, 3 => Restart {} });

fn retry(why: impl Display) -> LoadError {
    LoadError::Retry(why.to_string())
}

/// Orders and writes the batches for one shard.
pub(super) struct Loader {
    core: Arc<ReplicaCore>,
    writes: Arc<WriteCoordinator>,
    fence_writer: Arc<FenceWriter>,
    /// The last sequence number of each source shard, locked while its batch is written.
    sequences: Mutex<BTreeMap<ShardId, Arc<tokio::sync::Mutex<u64>>>>,
    /// Whether an earlier boot may have loaded CRDT values. The loader logs a fence before the first such value, so a
    /// fence that exists at opening indicates this.
    was_fenced_at_open: bool,
}

impl Loader {
    pub(super) fn new(core: Arc<ReplicaCore>, writes: Arc<WriteCoordinator>, fence_writer: Arc<FenceWriter>) -> Self {
        let was_fenced_at_open = core.shard.marks().fence != Fence::default();
        Loader { core, writes, fence_writer, sequences: Mutex::default(), was_fenced_at_open }
    }

    /// Writes one batch to all replicas. The caller may drop the future: a write whose round has not begun is dropped
    /// too, and one whose round has begun is ordered before later batches and fences.
    pub(super) async fn load(&self, batch: CopyBatch, start: u64, timeout: Duration) -> Result<(), LoadError> {
        let own_start = self.core.node.actor.start.0;
        if start != own_start {
            return Err(LoadError::WrongStart(own_start));
        }
        let rule = self.core.config().ap.rule;
        if !batch.pages.is_empty() || !batch.rows.iter().all(|row| fits(row, rule)) {
            return Err(retry(format!("a row does not fit an ap keyspace that merges by {rule}")));
        }
        let sequence = self.sequences.lock().entry(batch.source).or_default().clone();
        let mut last = sequence.lock().await;
        if rule != MergeRule::Lww && *last == 0 {
            self.fence_writer.raise(Fence::new(1, FenceLevel::Open), Stamp(0)).await.map_err(retry)?;
        }
        let _held = self.fence_writer.hold().await;
        if batch.epoch < self.core.fence().epoch() || batch.sequence <= *last {
            return Err(retry(format!("a batch from shard {} arrived after a later batch or fence", batch.source)));
        }
        if rule != MergeRule::Lww && self.was_fenced_at_open {
            return Err(LoadError::Restart);
        }
        *last = batch.sequence;
        let commands = batch.rows.into_iter().map(command_of).collect();
        self.writes.write_copies(commands, timeout).await.map_err(retry)?;
        // Under interval durability, no replica may have synced the rows yet.
        self.core.log.sync().await.map_err(retry)
    }
}

fn fits(row: &CopiedRow, rule: MergeRule) -> bool {
    row.entry.as_ref().is_none_or(|entry| entry.rule == rule && entry.collection.is_none())
}

fn command_of(row: CopiedRow) -> WriteCommand {
    let key = row.key;
    let condition = Condition::Always;
    let operation = match row.entry {
        Some(Entry { value: Some(value), expires_ms, .. }) => {
            let ttl_ms = expires_ms.map(|expires_ms| Expiry::At(expires_ms).ttl_ms());
            Operation::Put { key, value, ttl_ms, condition, return_previous: false }
        }
        Some(_) | None => Operation::Delete { key, condition, return_previous: false },
    };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}
