//! Runs the CP and AP shard test suites on RocksDB. It is in this crate so that the tests of the lower crates need not
//! build RocksDB.
//!
//! A power loss is simulated by copying the directory while the engine runs, so no shutdown code has touched it.

use crate::image::image;
use kvorum_storage::{
    Engine, ap_shard,
    cp_shard::suite::{Case, Fixture, cases},
    engine::rocks::{RocksEngine, RocksOptions},
};
use std::sync::Arc;
use tempfile::TempDir;

/// Gives each boot its own subdirectory.
struct RocksFixture {
    root: TempDir,
    boot: u32,
}

impl Fixture for RocksFixture {
    fn restart(&mut self) -> Arc<dyn Engine> {
        let previous = self.root.path().join(self.boot.to_string());
        self.boot += 1;
        let directory = self.root.path().join(self.boot.to_string());
        if previous.exists() {
            image(&previous, &directory);
        }
        let options = RocksOptions { memory_bytes: 16 << 20, stage_file_bytes: 64 << 10, ..RocksOptions::default() };
        Arc::new(RocksEngine::open(&directory, &options).unwrap())
    }
}

fn run(cases: Vec<Case>) {
    for (name, case) in cases {
        println!("case: {name}");
        case(&mut RocksFixture { root: tempfile::tempdir().unwrap(), boot: 0 });
    }
}

#[test]
fn cp_shard_suite_passes_on_rocksdb() {
    run(cases());
}

#[test]
fn ap_shard_suite_passes_on_rocksdb() {
    run(ap_shard::suite::cases());
}
