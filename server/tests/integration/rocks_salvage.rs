//! The scrub and the salvage of a RocksDB engine with a damaged table file.

use crate::{cluster::wait_until, image::image};
use kvorum_storage::{
    StorageError,
    engine::{
        Batch, ColumnFamily, Direction, Engine, Integrity, KeyRange,
        integrity::ColumnRange,
        rocks::{RocksEngine, RocksOptions},
    },
};
use std::{collections::BTreeMap, fs::File, os::unix::fs::FileExt as _, path::Path};

const ROWS: u32 = 3_000;

fn open(directory: &Path) -> RocksEngine {
    RocksEngine::open(directory, &RocksOptions { is_compressed: false, ..RocksOptions::default() }).unwrap()
}

fn put(engine: &RocksEngine, keys: impl IntoIterator<Item = u32>, byte: u8) {
    let mut batch = Batch::new();
    for key in keys {
        batch.put(ColumnFamily::Data, key.to_be_bytes().to_vec(), vec![byte; 1_000]);
    }
    engine.write(&batch).unwrap();
}

/// The first byte of each value.
fn rows(engine: &RocksEngine) -> Result<BTreeMap<u32, u8>, StorageError> {
    let mut cursor = engine.view().cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    let mut rows = BTreeMap::new();
    while let Some((key, value)) = cursor.next()? {
        rows.insert(u32::from_be_bytes(key[..].try_into().unwrap()), value[0]);
    }
    Ok(rows)
}

pub fn flip_bit(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn damaged_engine(directory: &Path, offset: u64) -> RocksEngine {
    let engine = open(directory);
    put(&engine, 0..ROWS, 1);
    engine.flush().unwrap();
    let integrity = engine.integrity().unwrap();
    let file = integrity.table_files().unwrap().remove(0);
    integrity.verify_file(&file).unwrap();
    flip_bit(&directory.join(format!("db{}", file.name)), offset);
    engine
}

fn everything() -> [ColumnRange; 1] {
    [(ColumnFamily::Data, KeyRange::all())]
}

fn copy(integrity: &dyn Integrity) {
    while integrity.salvage_step(true).unwrap().is_some() {}
}

#[test]
fn salvage_keeps_concurrent_writes_and_waits_until_its_hole_is_replaced() {
    for offset in [10, 1_500_000, 3_000_000] {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("engine");
        let engine = damaged_engine(&directory, offset);
        let integrity = engine.integrity().unwrap();
        assert!(matches!(rows(&engine), Err(StorageError::Damaged(_))));
        let mut expected: BTreeMap<u32, u8> = (0..ROWS).map(|key| (key, 1)).collect();
        let mut step = 1;
        while integrity.salvage_step(true).unwrap().is_some() {
            step += 1;
            let keys = [100, 2_500].map(|key| key + u32::from(step));
            put(&engine, keys, step);
            expected.extend(keys.map(|key| (key, step)));
        }
        assert!(!integrity.finish_salvage(&everything()).unwrap());
        image(&directory, &root.path().join("before"));
        assert!(rows(&open(&root.path().join("before"))).is_err(), "a restart must not open an incomplete copy");

        let [(_, hole)] = &integrity.holes_in(&everything())[..] else { panic!("not one hole") };
        let lost: Vec<u32> = (0..ROWS).filter(|key| hole.contains(&key.to_be_bytes())).collect();
        assert!((1..=10).contains(&lost.len()), "one block has {lost:?}");
        let mut batch = Batch::new();
        batch.delete_range(ColumnFamily::Data, hole.start.clone(), hole.end.clone().unwrap());
        engine.write(&batch).unwrap();
        put(&engine, lost, 1);
        let old_view = engine.view();
        assert!(integrity.finish_salvage(&everything()).unwrap());
        assert_eq!(integrity.damage(), None);
        assert_eq!(rows(&engine).unwrap(), expected);
        assert!(!integrity.delete_retired().unwrap());
        assert!(old_view.get(ColumnFamily::Data, &500u32.to_be_bytes()).unwrap().is_some());
        image(&directory, &root.path().join("after"));
        assert_eq!(rows(&open(&root.path().join("after"))).unwrap(), expected);
        drop(old_view);
        assert!(integrity.delete_retired().unwrap() && !directory.join("db").exists());
        drop((engine, integrity));
        for _ in 0..2 {
            assert_eq!(rows(&open(&directory)).unwrap(), expected);
        }
    }
}

#[test]
fn forward_scan_passes_a_replaced_hole_without_a_copy() {
    let root = tempfile::tempdir().unwrap();
    let engine = damaged_engine(root.path(), 1_500_000);
    let integrity = engine.integrity().unwrap();
    while integrity.salvage_step(false).unwrap().is_some() {}
    let (_, hole) = integrity.holes_in(&everything()).remove(0);
    let mut batch = Batch::new();
    batch.delete_range(ColumnFamily::Data, hole.start.clone(), hole.end.clone().unwrap());
    engine.write(&batch).unwrap();
    put(&engine, (0..ROWS).filter(|key| hole.contains(&key.to_be_bytes())), 1);
    engine.flush().unwrap();
    assert_eq!(rows(&engine).unwrap().len(), ROWS as usize);
}

#[tokio::test]
async fn copy_that_the_disk_has_damaged_does_not_replace_good_rows() {
    let root = tempfile::tempdir().unwrap();
    let options = RocksOptions { memory_bytes: 8 << 20, is_compressed: false, ..RocksOptions::default() };
    let engine = RocksEngine::open(root.path(), &options).unwrap();
    put(&engine, 0..ROWS, 1);
    engine.flush().unwrap();
    let integrity = engine.integrity().unwrap();
    for _ in 0..2 {
        integrity.salvage_step(true).unwrap();
    }
    let flushed = || async {
        put(&engine, 0..20, 1);
        let mut paths = root.path().join("db.1").read_dir().unwrap().map(|entry| entry.unwrap().path());
        paths.find(|path| path.extension().is_some_and(|it| it == "sst") && path.metadata().unwrap().len() > 600_000)
    };
    flip_bit(&wait_until("the copy to fill a write buffer", flushed).await, 500_000);
    let switched = || async {
        copy(&*integrity);
        integrity.finish_salvage(&everything()).unwrap().then_some(())
    };
    wait_until("the switch to a copy", switched).await;
    assert_eq!(rows(&engine).unwrap().len(), ROWS as usize);
}

#[test]
fn scrub_finds_damage_that_the_block_cache_hides() {
    let root = tempfile::tempdir().unwrap();
    let engine = damaged_engine(root.path(), 10);
    let integrity = engine.integrity().unwrap();
    let file = integrity.table_files().unwrap().remove(0);
    let path = root.path().join(format!("db{}", file.name));
    flip_bit(&path, 10);
    rows(&engine).unwrap();
    flip_bit(&path, 10);
    rows(&engine).unwrap();
    let Err(StorageError::Damaged(why)) = integrity.verify_file(&file) else { panic!("not found") };
    assert!(why.contains(path.to_str().unwrap()), "{why}");
    copy(&*integrity);
    assert!(integrity.finish_salvage(&everything()).unwrap());
    assert_eq!(rows(&engine).unwrap().len(), ROWS as usize);
}

#[tokio::test]
async fn compaction_that_meets_damage_neither_fails_nor_stalls_writes() {
    let root = tempfile::tempdir().unwrap();
    let engine = damaged_engine(root.path(), 1_500_000);
    let integrity = engine.integrity().unwrap();
    let add_files = |count| {
        for byte in 0..count {
            put(&engine, [0, ROWS], byte);
            engine.flush().unwrap();
        }
    };
    add_files(4);
    wait_until("a compaction to meet the damage", || async { integrity.damage() }).await;
    add_files(40);
    assert_eq!(engine.background_error(), None);
    assert!(!engine.stats().is_stalled);
}
