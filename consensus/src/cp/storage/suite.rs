//! Runs openraft's storage test suite against a journal and an engine.

use super::{ReplicaStore, log_store::LogStore, state_machine::StateMachine, to_io};
use crate::{cp::types::Types, shared::health::Health};
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::{Blocking, CpShard, Engine, Journal, cp_shard::ShardSpec};
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use std::sync::{Arc, atomic::Ordering};

/// A new journal and engine, and a guard that keeps their files alive.
pub type FreshStorage = (Arc<dyn Journal>, Arc<dyn Engine>, Box<dyn std::any::Any + Send + Sync>);

struct Builder<F>(F);

impl<F> StoreBuilder<Types, LogStore, StateMachine, Box<dyn std::any::Any + Send + Sync>> for Builder<F>
where
    F: Fn() -> FreshStorage + Send + Sync,
{
    async fn build(
        &self,
    ) -> Result<(Box<dyn std::any::Any + Send + Sync>, LogStore, StateMachine), StorageError<Types>> {
        let (journal, engine, guard) = (self.0)();
        let spec = ShardSpec { shard: ShardId(1), keyspace: KeyspaceId(1) };
        let store = CpShard::open(engine.clone(), spec).and_then(|shard| {
            let storage = super::NodeStorage { journal, engine, blocking: Blocking::inline() };
            ReplicaStore::open(storage, shard, Arc::new(Health::default()), 1 << 20)
        });
        let store = store.map_err(|error| {
            StorageError::from_io_error(openraft::ErrorSubject::Store, openraft::ErrorVerb::Read, to_io(error))
        })?;
        store.is_starting.store(false, Ordering::Release);
        Ok((guard, LogStore::new(store.clone()), StateMachine::new(store)))
    }
}

/// Runs the suite.
///
/// # Panics
/// On the first failed check.
pub async fn openraft_storage_suite(fresh: impl Fn() -> FreshStorage + Send + Sync) {
    Suite::test_all(Builder(fresh)).await.expect("openraft's storage suite");
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{
        engine::mem::MemEngine,
        journal::{FileJournal, JournalOptions, MemDisk, MemJournal},
    };

    #[tokio::test]
    async fn in_memory_store_passes_openraft_suite() {
        openraft_storage_suite(|| {
            let journal = MemJournal::open(MemDisk::new(), JournalOptions::small()).unwrap();
            (journal, MemEngine::fresh(), Box::new(()))
        })
        .await;
    }

    /// `server` runs the suite with RocksDB as well.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn file_journal_store_passes_openraft_suite() {
        let options = JournalOptions { segment_bytes: 1 << 20, ..JournalOptions::small() };
        openraft_storage_suite(|| {
            let directory = tempfile::tempdir().unwrap();
            let journal = FileJournal::open(directory.path(), options.clone()).unwrap();
            (journal, MemEngine::fresh(), Box::new(directory))
        })
        .await;
    }
}
