//! Crash-safe snapshot install, with redo records in the journal.
//!
//! ```text
//!   InstallBegin durable ─▶ CpShard::install ─▶ Purged + InstallDone durable ─▶ staged files are deleted
//! ```
//!
//! If startup finds `InstallBegin` without `InstallDone`, it redoes the install from the verified files before the
//! group opens. An openraft worker may outlive its Raft instance, so every step holds the apply fence: the install
//! stops as soon as the replica is reopened or removed.

use crate::cp::{
    codec::raft::encode_log_id,
    storage::{ReplicaStore, apply_fence::FenceToken},
    types::{LogId, log_id},
};
use kvorum_api::GroupId;
use kvorum_storage::{
    Blocking, CpShard, Engine, Journal, StorageError,
    cp_shard::StagedSnapshot,
    journal::{Completion, MetaRecord},
    planted,
};
use std::sync::Arc;
use tokio::sync::oneshot;

impl ReplicaStore {
    /// Replaces the shard's data with a staged snapshot.
    ///
    /// # Errors
    /// Journal or engine errors, after which the shard refuses reads and applies until a restart redoes the install.
    /// `Stopped` if `token` is stale.
    pub(crate) async fn install(&self, staged: StagedSnapshot, token: &FenceToken) -> Result<(), StorageError> {
        if !planted!("install-not-atomic") {
            self.mark_durably(MetaRecord::InstallBegin(staged.encode()), Some(token)).await?;
        }
        tracing::info!(group = %self.group, position = ?staged.applied.position, "installing a snapshot");
        let redone = redo(&self.blocking, self.shard.clone(), staged.clone(), Some(token.clone())).await;
        let upto = redone.inspect_err(|error| self.poison_if_fatal(error))?;
        if let Some(upto) = upto {
            let purged = || MetaRecord::Purged { index: upto.index, log_id: encode_log_id(&upto) };
            while let Err(error) = self.mark_fenced(purged(), Completion::None, Some(token)) {
                let StorageError::DiskFull(why) = error else { return Err(error) };
                self.wait_for_disk_space(&why).await?;
            }
        }
        self.hash_history.reset(self.shard.applied_hash());
        self.mark_durably(MetaRecord::InstallDone, Some(token)).await?;
        tracing::info!(group = %self.group, "the snapshot is installed");
        if let Some(upto) = upto {
            self.advance_past_purge(upto);
        }
        let engine = self.engine.clone();
        let stage = staged.manifest.id;
        self.blocking.run(move || engine.discard_stage(stage)).await
    }
}

/// The repeatable part of an install. Returns the snapshot's last log id.
async fn redo(
    blocking: &Blocking,
    shard: Arc<CpShard>,
    staged: StagedSnapshot,
    token: Option<FenceToken>,
) -> Result<Option<LogId>, StorageError> {
    let upto = staged.applied.position.map(log_id);
    let install = move || {
        let _guard = token.as_ref().map(|token| token.enter().ok_or(StorageError::Stopped)).transpose()?;
        shard.install(&staged)
    };
    blocking.background().run(install).await?;
    Ok(upto)
}

/// Finishes an install that a previous run left incomplete, and deletes leftover staged files. Must be called before
/// the rest of the group is opened.
///
/// # Errors
/// Journal or engine errors, or staged files that fail verification.
pub async fn finish_interrupted(
    journal: &Arc<dyn Journal>,
    engine: &Arc<dyn Engine>,
    blocking: &Blocking,
    shard: &Arc<CpShard>,
) -> Result<(), StorageError> {
    let group = GroupId::from(shard.spec().shard);
    if let Some(record) = journal.group(group).installing {
        shard.begin_installing();
        let staged = StagedSnapshot::decode(&record)?;
        tracing::info!(%group, position = ?staged.applied.position, "finishing an interrupted installation");
        let upto = redo(blocking, shard.clone(), staged, None).await?;
        if let Some(upto) = upto {
            let purged = MetaRecord::Purged { index: upto.index, log_id: encode_log_id(&upto) };
            journal.append_meta(group, purged, Completion::None)?;
        }
        let (done, result_rx) = oneshot::channel();
        let signal = Completion::Signal(Box::new(move |result| {
            let _ = done.send(result);
        }));
        journal.append_meta(group, MetaRecord::InstallDone, signal)?;
        result_rx.await.unwrap_or(Err(StorageError::Stopped))?;
        tracing::info!(%group, "the interrupted installation is finished");
    }
    let engine = engine.clone();
    blocking
        .run(move || {
            for counter in ReplicaStore::own_stages(group, &engine.stages()?) {
                engine.discard_stage(ReplicaStore::stage_id(group, counter))?;
            }
            Ok(())
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cp::storage::apply_fence::ApplyFence, shared::health::Health};
    use futures::FutureExt as _;
    use kvorum_api::{KeyspaceId, LogPosition, ShardId};
    use kvorum_storage::{
        cp_shard::{LogPayload, LoggedEntry, ShardSpec},
        engine::mem::MemEngine,
        journal::{BatchNumber, JournalOptions, MemDisk, MemJournal},
    };

    const SPEC: ShardSpec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1) };

    /// A worker that outlived its Raft instance installs nothing, whether the shard was removed or reopened. Its
    /// failure is not treated as a disk failure.
    #[tokio::test]
    async fn stale_instance_neither_installs_nor_poisons() {
        for has_started in [false, true] {
            let engine = MemEngine::fresh();
            let shard = CpShard::open(engine.clone(), SPEC).unwrap();
            let journal = MemJournal::open_stepped(MemDisk::new(), JournalOptions::small()).unwrap();
            let health = Arc::new(Health::default());
            let storage =
                crate::cp::storage::NodeStorage { journal: journal.clone(), engine, blocking: Blocking::inline() };
            let store = ReplicaStore::open(storage, shard.clone(), health.clone(), 1 << 20).unwrap();
            let staged = staged(&shard);
            let fence = Arc::new(ApplyFence::default());
            let token = fence.new_token();
            if !has_started {
                drop(fence.new_token());
            }
            let mut installing = Box::pin(store.install(staged, &token));
            if has_started {
                assert!((&mut installing).now_or_never().is_none(), "it waits for the journal");
                drop(fence.new_token());
                journal.run();
            }
            let result = installing.now_or_never().expect("must complete without waiting");
            assert!(matches!(result, Err(StorageError::Stopped)), "{result:?}");
            assert_eq!(shard.state().applied.position, None);
            assert_eq!(journal.group(GroupId(1)).installing.is_some(), has_started);
            assert!(!health.is_poisoned());
        }
    }

    /// Stages and verifies a snapshot of another replica in `shard`.
    fn staged(shard: &Arc<CpShard>) -> StagedSnapshot {
        let other = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
        let position = LogPosition { term: 1, index: 1 };
        other.apply(&[LoggedEntry { position, batch: BatchNumber(1), payload: LogPayload::Blank }]).unwrap();
        let mut view = other.snapshot().unwrap();
        let mut receiver = shard.receive_snapshot(ReplicaStore::stage_id(GroupId(1), 0)).unwrap();
        while let Some(chunk) = view.next_chunk(1 << 20).unwrap() {
            receiver.put_chunk(&chunk).unwrap();
        }
        receiver.finish().unwrap()
    }
}
