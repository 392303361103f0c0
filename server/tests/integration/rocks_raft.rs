//! Runs openraft's storage test suite on the file journal and RocksDB, as `kvd` uses them.

use kvorum_consensus::cp::storage::suite::openraft_storage_suite;
use kvorum_storage::{
    engine::rocks::{RocksEngine, RocksOptions},
    journal::{FileJournal, JournalOptions},
};
use std::sync::Arc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_disk_store_passes_openraft_storage_suite() {
    let options = JournalOptions { segment_bytes: 1 << 20, ..JournalOptions::small() };
    openraft_storage_suite(|| {
        let directory = tempfile::tempdir().unwrap();
        let journal = FileJournal::open(&directory.path().join("journal"), options.clone()).unwrap();
        let engine = RocksEngine::open(&directory.path().join("engine"), &RocksOptions::default()).unwrap();
        (journal, Arc::new(engine), Box::new(directory))
    })
    .await;
}
