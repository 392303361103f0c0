//! Runs the engine test suite on RocksDB. It is in this crate so that the tests of the lower crates need not build
//! RocksDB.
//!
//! A power loss is simulated by copying the directory while the engine runs, so no shutdown code has touched it.

use crate::image::image;
use kvorum_storage::{
    StorageError,
    cipher::{Cipher, Coverage, DataKey},
    engine::{
        Batch, CachedRead, ColumnFamily, Direction, Engine, KeyRange,
        rocks::{RocksEngine, RocksOptions},
        suite::{self, Damage, Fixture},
    },
};
use proptest::prelude::*;
use std::{fs, path::PathBuf, time::Duration};
use tempfile::TempDir;
use tokio::time::Instant;

/// Small enough that a staged ingest of two megabytes spans several files.
fn options() -> RocksOptions {
    RocksOptions { memory_bytes: 16 << 20, stage_file_bytes: 256 << 10, ..RocksOptions::default() }
}

struct RocksFixture {
    root: TempDir,
    boot: u32,
    /// `None` only during a restart.
    engine: Option<RocksEngine>,
    /// The data keys of all starts so far, if the files are encrypted.
    keys: Option<Vec<DataKey>>,
}

impl RocksFixture {
    fn new() -> Self {
        RocksFixture::with_keys(None)
    }

    fn encrypted() -> Self {
        RocksFixture::with_keys(Some(Vec::new()))
    }

    fn with_keys(keys: Option<Vec<DataKey>>) -> Self {
        let mut fixture = RocksFixture { root: tempfile::tempdir().unwrap(), boot: 0, engine: None, keys };
        fixture.reopen();
        fixture
    }

    fn directory(&self) -> PathBuf {
        self.root.path().join(self.boot.to_string())
    }

    fn stage_file(&self, id: u64, name: &str) -> PathBuf {
        self.directory().join("stage").join(id.to_string()).join(name)
    }
}

impl Fixture for RocksFixture {
    fn engine(&self) -> &dyn Engine {
        self.engine.as_ref().expect("the engine is open")
    }

    fn lose_power(&mut self) {
        let previous = self.directory();
        self.boot += 1;
        image(&previous, &self.directory());
        self.engine = None;
        fs::remove_dir_all(previous).unwrap();
        self.reopen();
    }

    fn reopen(&mut self) {
        self.engine = None;
        let cipher = self.keys.as_mut().map(|keys| {
            let fresh = [keys.len() as u8; 32];
            let cipher = Cipher::new(keys, fresh, Coverage::Files);
            keys.push(fresh);
            cipher
        });
        self.engine = Some(RocksEngine::open_with(&self.directory(), &options(), cipher.as_ref()).unwrap());
    }

    fn break_disk(&mut self) {
        let directory = self.directory();
        fs::rename(directory.join("db"), directory.join("db-unplugged")).unwrap();
    }

    fn damage_stage_file(&mut self, id: u64, name: &str, damage: Damage<'_>) {
        let path = self.stage_file(id, name);
        let mut bytes = fs::read(&path).unwrap();
        damage(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    fn remove_stage_file(&mut self, id: u64, name: &str) {
        fs::remove_file(self.stage_file(id, name)).unwrap();
    }
}

fn put(key: &str, value: &str) -> Batch {
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Data, key.to_owned(), value.to_owned());
    batch
}

#[test]
fn rocks_passes_the_engine_suite() {
    suite::run_cases(RocksFixture::new);
}

#[test]
fn rocks_with_encrypted_files_passes_the_engine_suite() {
    suite::run_cases(RocksFixture::encrypted);
}

fn files_of(fixture: &RocksFixture, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(fixture.directory().join("db")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

#[test]
fn encrypted_table_is_compressed_like_a_plain_one() {
    let [plain, encrypted] = [RocksFixture::new(), RocksFixture::encrypted()].map(|fixture| {
        for row in 0..5_000 {
            let value = format!(r#"{{"id":{row},"status":"delivered","note":"leave it with the neighbours"}}"#);
            fixture.engine().write(&put(&format!("order/{row}"), &value)).unwrap();
        }
        fixture.engine().flush().unwrap();
        fs::read(&files_of(&fixture, "sst")[0]).unwrap()
    });
    let shows_a_key = |table: &[u8]| table.windows(6).any(|bytes| bytes == b"order/");
    assert!(shows_a_key(&plain) && !shows_a_key(&encrypted));
    assert!(encrypted.len() * 100 <= plain.len() * 101, "{} and {} bytes", encrypted.len(), plain.len());
}

/// RocksDB creates its write-ahead log although it is disabled, and never syncs it.
#[test]
fn encrypted_engine_opens_with_a_torn_header_in_its_empty_log() {
    let mut fixture = RocksFixture::encrypted();
    fixture.engine().write(&put("key", "value")).unwrap();
    fixture.engine().flush().unwrap();
    for length in [32, 7, 0] {
        fixture.engine = None;
        let logs = files_of(&fixture, "log");
        assert!(!logs.is_empty());
        for log in logs {
            fs::write(log, vec![0; length]).unwrap();
        }
        fixture.reopen();
        assert_eq!(fixture.engine().get(ColumnFamily::Data, b"key").unwrap().unwrap(), "value");
    }
}

#[test]
fn encrypted_engine_opens_with_no_other_keys() {
    let mut fixture = RocksFixture::encrypted();
    fixture.engine().write(&put("key", "value")).unwrap();
    fixture.engine().flush().unwrap();
    fixture.engine = None;
    assert!(RocksEngine::open(&fixture.directory(), &options()).is_err());
    let other = Cipher::new(&[], [9; 32], Coverage::Files);
    let Err(error) = RocksEngine::open_with(&fixture.directory(), &options(), Some(&other)) else { panic!("opened") };
    assert!(error.to_string().contains("`keyring` is older than the data"), "{error}");
    fixture.reopen();
    assert_eq!(fixture.engine().get(ColumnFamily::Data, b"key").unwrap().unwrap(), "value");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// The in-memory engine is checked against the same model, so the two engines agree.
    #[test]
    fn rocks_behaves_like_ordered_maps(script in proptest::collection::vec(any::<u8>(), 0..240)) {
        suite::run_script(&script, &mut RocksFixture::new());
    }
}

#[test]
fn directory_in_use_is_rejected() {
    let fixture = RocksFixture::new();
    let Err(error) = RocksEngine::open(&fixture.directory(), &options()) else { panic!("opened twice") };
    assert!(error.to_string().contains("is in use by another process"), "{error}");
}

#[test]
fn failure_to_create_directory_names_the_path() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("a-file");
    fs::write(&file, b"in the way").unwrap();
    let Err(error) = RocksEngine::open(&file, &options()) else { panic!("opened on a file") };
    assert!(matches!(&error, StorageError::Io { path, .. } if path.contains("a-file")), "{error}");
}

#[test]
fn flipped_byte_in_sst_is_reported_as_corruption() {
    let mut fixture = RocksFixture::new();
    let mut batch = Batch::new();
    (0..500u32).for_each(|key| batch.put(ColumnFamily::Data, key.to_be_bytes().to_vec(), vec![7; 100]));
    fixture.engine().write(&batch).unwrap();
    fixture.engine().flush().unwrap();
    fixture.engine = None;
    let files = fs::read_dir(fixture.directory().join("db")).unwrap().map(|entry| entry.unwrap().path());
    let tables: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|kind| kind == "sst")).collect();
    assert_eq!(tables.len(), 1);
    let mut bytes = fs::read(&tables[0]).unwrap();
    // The first blocks hold rows.
    bytes[100] ^= 0x10;
    fs::write(&tables[0], bytes).unwrap();
    let engine = RocksEngine::open(&fixture.directory(), &options()).unwrap();
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    let found = std::iter::from_fn(|| cursor.next().transpose()).find_map(Result::err);
    assert!(matches!(found, Some(StorageError::Damaged(_))), "{found:?}");
    assert!(matches!(engine.get(ColumnFamily::Data, &0u32.to_be_bytes()), Err(StorageError::Damaged(_))));
}

/// A cache-only read returns `WouldBlock` instead of going to disk, until the block is cached.
#[test]
fn cold_read_would_block() {
    let mut fixture = RocksFixture::new();
    fixture.engine().write(&put("a", "1")).unwrap();
    fixture.engine().flush().unwrap();
    fixture.reopen();
    assert_eq!(fixture.engine().get_cached(ColumnFamily::Data, b"a"), Ok(CachedRead::WouldBlock));
    assert!(fixture.engine().get(ColumnFamily::Data, b"a").unwrap().is_some());
    assert!(matches!(fixture.engine().get_cached(ColumnFamily::Data, b"a"), Ok(CachedRead::Known(Some(_)))));
}

/// A scan changes its iterator when it stops filling the cache, and must stay on its snapshot and within its range.
#[test]
fn only_the_start_of_a_scan_fills_the_block_cache() {
    let mut fixture = RocksFixture::new();
    let key = |number: u32| number.to_be_bytes().to_vec();
    let mut batch = Batch::new();
    (0..1_000).for_each(|number| batch.put(ColumnFamily::Data, key(number), vec![7; 1_000]));
    fixture.engine().write(&batch).unwrap();
    fixture.engine().flush().unwrap();
    fixture.reopen();
    let engine = fixture.engine();
    let view = engine.view();
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Data, key(300));
    engine.write(&batch).unwrap();
    let mut expected: Vec<_> = (1..999).map(key).collect();
    for direction in [Direction::Forward, Direction::Reverse] {
        let mut cursor = view.cursor(ColumnFamily::Data, KeyRange::new(key(1), Some(key(999))), direction);
        let found: Vec<_> = std::iter::from_fn(|| cursor.next().unwrap()).map(|(key, _)| key.to_vec()).collect();
        assert_eq!(found, expected);
        expected.reverse();
    }
    let is_cached = |number| engine.get_cached(ColumnFamily::Data, &key(number)).unwrap() != CachedRead::WouldBlock;
    // An absent key loads the file's filter, which a get needs and a scan does not.
    assert_eq!(engine.get(ColumnFamily::Data, &[key(500), vec![0]].concat()).unwrap(), None);
    assert_eq!([20, 400, 980].map(is_cached), [true, false, true]);
}

#[test]
fn block_cache_leaves_half_of_the_budget_to_the_write_buffers() {
    let fixture = RocksFixture::new();
    let engine = fixture.engine();
    let budget = options().memory_bytes as u64;
    let keys = || (0..budget / 8_192).map(u64::to_be_bytes);
    let mut batch = Batch::new();
    keys().for_each(|key| batch.put(ColumnFamily::Data, key.to_vec(), vec![7; 8_192]));
    engine.write(&batch).unwrap();
    engine.flush().unwrap();
    for key in keys() {
        assert!(engine.get(ColumnFamily::Data, &key).unwrap().is_some());
    }
    let cache_bytes = engine.stats().cache_bytes;
    assert!((budget / 4..=budget / 2).contains(&cache_bytes), "{cache_bytes}");
}

/// RocksDB flushes a full memtable on its own. That flush covers all column families, and `get_persisted` reflects it.
#[test]
fn automatic_flushes_are_atomic_across_column_families() {
    let mut fixture = RocksFixture::new();
    for round in 0..400u32 {
        let mut batch = Batch::new();
        let noise: Vec<u8> = (0..64 * 1024u32).map(|byte| (byte.wrapping_mul(round + 1) >> 7) as u8).collect();
        batch.put(ColumnFamily::Data, round.to_be_bytes().to_vec(), noise);
        batch.put(ColumnFamily::Changes, "position", round.to_be_bytes().to_vec());
        batch.put(ColumnFamily::Meta, "position", round.to_be_bytes().to_vec());
        fixture.engine().write(&batch).unwrap();
    }
    fixture.reopen();
    let position =
        fixture.engine().get(ColumnFamily::Meta, b"position").unwrap().expect("25 MiB do not fit into the memtables");
    assert_eq!(fixture.engine().get(ColumnFamily::Changes, b"position").unwrap().as_ref(), Some(&position));
    assert_eq!(fixture.engine().get_persisted(ColumnFamily::Meta, b"position").unwrap().as_ref(), Some(&position));
    let view = fixture.engine().view();
    let mut newest = view.cursor(ColumnFamily::Data, KeyRange::all(), Direction::Reverse);
    assert_eq!(newest.next().unwrap().map(|(key, _)| key), Some(position), "the data matches the stored position");
}

/// An error on RocksDB's background thread is recorded, and every later write fails with it.
#[test]
fn background_error_is_reported_and_fails_later_writes() {
    let mut fixture = RocksFixture::new();
    fixture.engine().write(&put("a", "1")).unwrap();
    fixture.break_disk();
    // More than a write buffer, so that RocksDB flushes by itself.
    let mut batch = Batch::new();
    (0..96u32).for_each(|key| batch.put(ColumnFamily::Data, key.to_be_bytes().to_vec(), vec![7; 64 * 1024]));
    fixture.engine().write(&batch).unwrap();
    // This write triggers the flush. It may still succeed, because the error comes from another thread.
    let _ = fixture.engine().write(&put("b", "1"));
    let deadline = Instant::now() + Duration::from_secs(60);
    let error = loop {
        match fixture.engine().background_error() {
            Some(error) => break error,
            None => assert!(Instant::now() < deadline, "no background error was reported"),
        }
        std::thread::yield_now();
    };
    assert_eq!(fixture.engine().write(&put("c", "1")), Err(error));
}

#[test]
fn cursor_outlives_its_engine() {
    let mut fixture = RocksFixture::new();
    fixture.engine().write(&put("a", "1")).unwrap();
    let view = fixture.engine().view();
    let mut cursor = view.cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    fixture.engine = None;
    drop(view);
    assert_eq!(cursor.next().unwrap().map(|(key, _)| key).as_deref(), Some(b"a".as_slice()));
    let Err(error) = RocksEngine::open(&fixture.directory(), &options()) else { panic!("opened under a cursor") };
    assert!(error.to_string().contains("is in use"), "{error}");
    drop(cursor);
    RocksEngine::open(&fixture.directory(), &options()).unwrap();
}

/// At a lower priority, compaction would starve on a busy CPU until writes stall.
#[cfg(target_os = "linux")]
#[test]
fn compaction_threads_run_at_normal_priority() {
    let fixture = RocksFixture::new();
    let paths = |directory: PathBuf| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    // The first file is only moved down: four are not enough.
    for _ in 0..12 {
        fixture.engine().write(&put("a", "1")).unwrap();
        fixture.engine().flush().unwrap();
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while paths(fixture.directory().join("db")).filter(|path| path.extension() == Some("sst".as_ref())).count() >= 12 {
        assert!(Instant::now() < deadline, "nothing is compacted");
        std::thread::yield_now();
    }
    let threads = paths("/proc/self/task".into()).filter_map(|thread| fs::read_to_string(thread.join("stat")).ok());
    // Niceness is field 19 in proc(5), where the name is the second.
    let niceness = |stat: String| stat.split_once("(rocksdb:low) ")?.1.split(' ').nth(19 - 3)?.parse::<i32>().ok();
    assert_eq!(threads.filter_map(niceness).max(), rustix::process::getpriority_process(None).ok());
}
