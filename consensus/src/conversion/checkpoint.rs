//! The checkpoint from which a copier continues after a restart of its node.
//!
//! It is a local row in the engine of the source's replica, so a crash never leaves it ahead of the rows.
//!
//! **Invariant.** A copier sends nothing before its first checkpoint is flushed, and no earlier attempt overwrites it.
//! So if there is none, the target has no row of this shard. Damage can erase it, and therefore cancels a conversion.

use super::wire::Failure;
use crate::{context::NodeContext, durability::poison_if_fatal};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ShardId, VersionVector};
use kvorum_storage::{
    ColumnFamily, Engine, StorageError,
    engine::Batch,
    keys::{MetaKind, meta_key},
    message, record,
};
use parking_lot::Mutex;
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
    /// AP: the replica's vector before that change.
    pub(super) vector: VersionVector,
}

record!(Checkpoint { target, scan_from, copied_bytes, next_seq, vector });
message!(Checkpoint, 1, "copy checkpoint");

pub(super) struct Checkpoints {
    context: Arc<NodeContext>,
    /// A write may still run after its copier has been aborted.
    writer: Arc<Mutex<()>>,
    /// How many flushes were requested, and how many of those requests are served.
    flushes_requested: AtomicU64,
    flushes_served: tokio::sync::Mutex<u64>,
}

impl Checkpoints {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Checkpoints {
            context,
            writer: Arc::default(),
            flushes_requested: AtomicU64::new(0),
            flushes_served: tokio::sync::Mutex::new(0),
        }
    }

    pub(super) async fn load(&self, shard: ShardId, target: KeyspaceId) -> Result<Option<Checkpoint>, Failure> {
        let engine = self.context.env.engine.clone();
        match self.context.env.blocking.run(move || read(&*engine, shard)).await {
            Ok(stored) => Ok(stored.filter(|stored| stored.target == target)),
            // The repair of a damaged file would leave none, which reads as a copy that has not begun.
            Err(error) => Err(Failure::Cancel(format!("the checkpoint of shard {shard} is unreadable: {error}"))),
        }
    }

    /// Does not flush.
    pub(super) async fn save(&self, shard: ShardId, checkpoint: Checkpoint) -> Result<(), Failure> {
        let context = self.context.clone();
        let writer = self.writer.clone();
        let write = move || -> Result<(), Failure> {
            let _writer = writer.lock();
            let engine = &*context.env.engine;
            if read(engine, shard)?.is_some_and(|stored| stored.target > checkpoint.target) {
                return Err(Failure::Restart(format!("shard {shard} has been copied for a later attempt")));
            }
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
