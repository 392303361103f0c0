//! The checkpoint from which a copier continues after a restart of its node.
//!
//! The checkpoint is a local row in the engine of the source's replica, so a crash never leaves it ahead of the rows.
//!
//! A snapshot install, a rebuild or a late write of an earlier attempt can erase it. A new scan would then miss the
//! deletes of keys that were already sent, so the map records which process of each node was the first to send.
//!
//! **Invariant.** Only the process that claimed the target begins a scan, and only once for each shard. That process
//! also keeps the checkpoint in memory, so an erased row does not make it scan again.

use super::{attempt::Attempt, driver::command, participant::Participant, wire::Failure};
use crate::{
    metadata::ConvertCommand,
    shared::{context::NodeContext, durability::poison_if_fatal},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ShardId, VersionVector};
use kvorum_storage::{
    ColumnFamily, Engine, StorageError,
    engine::Batch,
    keys::{MetaKind, meta_key},
    message, record,
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub(super) target: KeyspaceId,
    /// Where the first pass continues; `None` after its end.
    pub(super) scan_from: Option<Bytes>,
    pub(super) copied_bytes: u64,
    /// The first change that the target may lack.
    pub(super) next_seq: u64,
    /// For an AP source, the replica's version vector before the change `next_seq`.
    pub(super) vector: VersionVector,
}

record!(Checkpoint { target, scan_from, copied_bytes, next_seq, vector });
message!(Checkpoint, 1, "copy checkpoint");

/// Proves that no earlier process of this node has sent rows to the target. A claim never changes, so any map that has
/// it is recent enough.
pub(super) async fn claim_target(node: &Participant, attempt: &Attempt) -> Result<(), Failure> {
    let me = node.context.me();
    let boot_nonce = node.boot_nonce;
    let claimed = || attempt.state_in(&node.metadata.map()).map(|(_, conversion)| conversion.claims.get(&me).copied());
    let _claiming = attempt.claiming.lock().await;
    if claimed()?.is_none() {
        command(node, ConvertCommand::Claim { target: attempt.target.id, node: me, boot_nonce }).await?;
    }
    match claimed()? {
        Some(first) if first == boot_nonce => Ok(()),
        Some(_) => Err(Failure::Restart(format!("node {me} restarted, and cannot tell what it had copied"))),
        None => Err(Failure::Retry(format!("node {me} has not received the cluster map yet"))),
    }
}

pub(super) struct Checkpoints {
    context: Arc<NodeContext>,
    /// How many flushes were requested, and how many of those requests are served.
    flushes_requested: AtomicU64,
    flushes_served: tokio::sync::Mutex<u64>,
}

impl Checkpoints {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Checkpoints { context, flushes_requested: AtomicU64::new(0), flushes_served: tokio::sync::Mutex::new(0) }
    }

    pub(super) async fn load(&self, shard: ShardId, target: KeyspaceId) -> Result<Option<Checkpoint>, Failure> {
        let engine = self.context.env.engine.clone();
        let stored = self.context.env.blocking.run(move || read(&*engine, shard)).await?;
        Ok(stored.filter(|stored| stored.target == target))
    }

    /// Writes the checkpoint to the engine. It is not durable until the engine is flushed.
    pub(super) async fn save(&self, shard: ShardId, checkpoint: Checkpoint) -> Result<(), Failure> {
        let context = self.context.clone();
        let write = move || -> Result<(), Failure> {
            let engine = &*context.env.engine;
            let mut batch = Batch::new();
            batch.put(ColumnFamily::Meta, meta_key(MetaKind::CopyCheckpoint, shard), checkpoint.encode());
            Ok(engine.write_consuming(batch).inspect_err(|error| poison_if_fatal(&context.health, error))?)
        };
        self.context.env.blocking.run(write).await
    }

    /// Makes the saved checkpoints durable. Copiers that start together share a flush.
    pub(super) async fn flush(&self) -> Result<(), StorageError> {
        let request = self.flushes_requested.fetch_add(1, Ordering::SeqCst);
        let mut served = self.flushes_served.lock().await;
        if *served <= request {
            let requested = self.flushes_requested.load(Ordering::SeqCst);
            self.context.flush().await?;
            *served = requested;
        }
        Ok(())
    }
}

fn read(engine: &dyn Engine, shard: ShardId) -> Result<Option<Checkpoint>, StorageError> {
    engine.get(ColumnFamily::Meta, &meta_key(MetaKind::CopyCheckpoint, shard))?.map(Checkpoint::decode).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{codec::field::encode, golden::golden};

    #[test]
    fn golden_bytes() {
        let vector = VersionVector::new();
        let bytes = [golden("1 u32:2 1 text:k u64:3 u64:4"), encode(1, &vector).slice(1..)].concat();
        let checkpoint =
            Checkpoint { target: KeyspaceId(2), scan_from: Some("k".into()), copied_bytes: 3, next_seq: 4, vector };
        assert_eq!(checkpoint.encode(), bytes);
        assert_eq!(Checkpoint::decode(bytes.into()), Ok(checkpoint));
    }
}
