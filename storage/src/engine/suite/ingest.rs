//! Engine suite cases for staging and ingesting sorted files.

use super::{Damage, Fixture, get, keys, puts, stage};
use crate::{
    engine::{Batch, ColumnFamily, Direction, Engine, KeyRange, KeyspaceCache, StageManifest},
    error::StorageError,
};
use bytes::Bytes;

const ROWS: &[(ColumnFamily, &str, &str)] =
    &[(ColumnFamily::Data, "a", "staged"), (ColumnFamily::Data, "c", "staged"), (ColumnFamily::Meta, "m", "staged")];

fn data(fixture: &dyn Fixture) -> String {
    keys(&fixture.engine().view(), KeyRange::all(), Direction::Forward)
}

pub(super) fn ingest_is_durable(fixture: &mut dyn Fixture) {
    let manifest = stage(fixture.engine(), 7, ROWS).unwrap();
    assert_eq!(manifest.id, 7);
    let columns: Vec<ColumnFamily> = manifest.files.iter().map(|file| file.column).collect();
    assert_eq!(columns, [ColumnFamily::Data, ColumnFamily::Meta], "one file per column family");
    assert_eq!(data(fixture), "", "nothing is visible before");
    fixture.engine().verify_stage(&manifest).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    for boot in 0..3 {
        assert_eq!(data(fixture), "a c", "boot {boot}");
        assert_eq!(get(fixture.engine(), ColumnFamily::Meta, "m").as_deref(), Some("staged"));
        fixture.engine().verify_stage(&manifest).unwrap();
        if boot == 0 { fixture.lose_power() } else { fixture.reopen() }
    }
}

/// Writes a run of these keys, and their names under a key of `meta`. Returns whether the engine has ingested it.
fn write_run(engine: &dyn Engine, names: &[&str]) -> bool {
    let mut batch = Batch::new();
    for name in names {
        batch.put(ColumnFamily::Data, (*name).to_owned(), "run");
    }
    batch.put(ColumnFamily::Meta, "last", names.concat());
    let is_ingested = engine.ingest_batch(&batch).unwrap();
    if !is_ingested {
        engine.write(&batch).unwrap();
    }
    is_ingested
}

fn last_run(fixture: &dyn Fixture) -> Option<Bytes> {
    fixture.engine().get(ColumnFamily::Meta, b"last").unwrap()
}

pub(super) fn run_is_visible_at_once(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let cache = KeyspaceCache::default();
    engine.write(&puts(ColumnFamily::Meta, &[("last", "none")])).unwrap();
    let before = engine.view();
    assert_eq!(engine.read_row(b"b", &cache).unwrap(), None);
    assert_eq!(write_run(engine, &["a", "b"]), engine.is_worth_ingesting(4 << 20));
    assert_eq!(engine.read_row(b"b", &cache).unwrap().unwrap(), "run");
    assert_eq!(last_run(fixture).unwrap(), "ab");
    assert_eq!(keys(&before, KeyRange::all(), Direction::Forward), "");
    assert!(!write_run(engine, &["d", "c"]));
    assert_eq!(data(fixture), "a b c d");
}

pub(super) fn run_is_durable_only_with_a_flush(fixture: &mut dyn Fixture) {
    write_run(fixture.engine(), &["a", "e"]);
    fixture.engine().flush().unwrap();
    write_run(fixture.engine(), &["b", "d"]);
    write_run(fixture.engine(), &["f", "g"]);
    for _ in 0..2 {
        fixture.lose_power();
        assert_eq!((data(fixture).as_str(), last_run(fixture)), ("a e", Some("ae".into())));
    }
    // Rows that are flushed in the range of an undone run stay.
    write_run(fixture.engine(), &["b", "c"]);
    fixture.engine().flush().unwrap();
    write_run(fixture.engine(), &["f", "g"]);
    fixture.lose_power();
    assert_eq!(data(fixture), "a b c e");
    write_run(fixture.engine(), &["f", "g"]);
    fixture.engine().flush().unwrap();
    fixture.reopen();
    assert_eq!((data(fixture).as_str(), last_run(fixture)), ("a b c e f g", Some("fg".into())));
}

pub(super) fn lost_run_takes_no_other_row_with_it(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("b", "old"), ("e", "old"), ("h", "old")])).unwrap();
    fixture.engine().flush().unwrap();
    let mut deletes = Batch::new();
    deletes.delete(ColumnFamily::Data, "e");
    deletes.delete_range(ColumnFamily::Data, "h", "hh");
    fixture.engine().write(&deletes).unwrap();
    for names in [["a", "c"], ["d", "f"], ["g", "i"]] {
        write_run(fixture.engine(), &names);
    }
    assert_eq!(data(fixture), "a b c d f g i");
    fixture.lose_power();
    assert_eq!(data(fixture), "b e h");
}

pub(super) fn ingest_makes_earlier_writes_durable(fixture: &mut dyn Fixture) {
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    // Nothing that overlaps the staged rows: an engine that flushes only what it must would leave these behind.
    let mut batch = puts(ColumnFamily::Data, &[("x", "1")]);
    batch.put(ColumnFamily::Changes, "before", "1");
    fixture.engine().write(&batch).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    assert_eq!(
        fixture.engine().get_persisted(ColumnFamily::Changes, b"before").unwrap().as_deref(),
        Some(b"1".as_slice()),
        "a staged row must not be durable where an earlier write is not"
    );
    fixture.lose_power();
    assert_eq!(data(fixture), "a c x");
}

pub(super) fn rows_of_a_stage_win_over_older_rows(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "flushed"), ("b", "flushed")])).unwrap();
    fixture.engine().flush().unwrap();
    fixture.engine().write(&puts(ColumnFamily::Data, &[("c", "unflushed")])).unwrap();
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    assert_eq!(get(fixture.engine(), ColumnFamily::Data, "a").as_deref(), Some("staged"));
    assert_eq!(get(fixture.engine(), ColumnFamily::Data, "b").as_deref(), Some("flushed"));
    assert_eq!(get(fixture.engine(), ColumnFamily::Data, "c").as_deref(), Some("staged"));
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "later")])).unwrap();
    assert_eq!(get(fixture.engine(), ColumnFamily::Data, "a").as_deref(), Some("later"));
}

pub(super) fn a_stage_replaces_a_removed_range(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "old"), ("b", "old"), ("z", "other shard")])).unwrap();
    fixture.engine().flush().unwrap();
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    let mut batch = Batch::new();
    batch.delete_range(ColumnFamily::Data, "a", "y");
    fixture.engine().write(&batch).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    for _ in 0..2 {
        assert_eq!(data(fixture), "a c z");
        assert_eq!(get(fixture.engine(), ColumnFamily::Data, "a").as_deref(), Some("staged"));
        assert_eq!(get(fixture.engine(), ColumnFamily::Data, "b"), None);
        fixture.lose_power();
    }
}

pub(super) fn ingest_is_idempotent(fixture: &mut dyn Fixture) {
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    for _ in 0..3 {
        fixture.engine().ingest(&manifest).unwrap();
        fixture.engine().verify_stage(&manifest).unwrap();
        assert_eq!(data(fixture), "a c");
    }
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Data, "a");
    fixture.engine().write(&batch).unwrap();
    fixture.engine().flush().unwrap();
    fixture.lose_power();
    assert_eq!(data(fixture), "c", "no copy of a row comes back");
}

pub(super) fn ingest_can_be_repeated_after_a_crash(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("b", "old")])).unwrap();
    fixture.engine().flush().unwrap();
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    fixture.lose_power();
    assert_eq!(data(fixture), "b");
    for _ in 0..2 {
        fixture.engine().verify_stage(&manifest).unwrap();
        let mut batch = Batch::new();
        batch.delete_range(ColumnFamily::Data, "a", "z");
        fixture.engine().write(&batch).unwrap();
        fixture.engine().ingest(&manifest).unwrap();
        fixture.lose_power();
        assert_eq!(data(fixture), "a c");
    }
}

pub(super) fn views_ignore_later_ingests(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "before")])).unwrap();
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    let view = fixture.engine().view();
    fixture.engine().ingest(&manifest).unwrap();
    assert_eq!(keys(&view, KeyRange::all(), Direction::Forward), "a");
    assert_eq!(view.get(ColumnFamily::Data, b"a").unwrap().as_deref(), Some(b"before".as_slice()));
    assert_eq!(data(fixture), "a c");
    // Use an empty column family, where no overlap forces the engine to give the rows a new sequence number.
    let manifest = stage(fixture.engine(), 2, &[(ColumnFamily::Changes, "a", "staged")]).unwrap();
    let view = fixture.engine().view();
    fixture.engine().ingest(&manifest).unwrap();
    assert_eq!(view.get(ColumnFamily::Changes, b"a").unwrap(), None);
    assert_eq!(get(fixture.engine(), ColumnFamily::Changes, "a").as_deref(), Some("staged"));
}

pub(super) fn empty_stage_can_be_ingested(fixture: &mut dyn Fixture) {
    let manifest = stage(fixture.engine(), 3, &[]).unwrap();
    assert_eq!(manifest, StageManifest { id: 3, files: Vec::new() });
    fixture.engine().verify_stage(&manifest).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    assert_eq!(fixture.engine().stages().unwrap(), [3]);
    assert_eq!(data(fixture), "");
}

pub(super) fn large_stages_have_several_files(fixture: &mut dyn Fixture) {
    let mut writer = fixture.engine().stage(1).unwrap();
    let mut noise = 1u64;
    for number in 0..2_000u32 {
        // Bytes that do not compress, so that the files grow.
        let value: Vec<u8> = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (noise >> 33) as u8
        })
        .take(1024)
        .collect();
        writer.put(ColumnFamily::Data, &number.to_be_bytes(), &value).unwrap();
    }
    let manifest = writer.finish().unwrap();
    assert!(manifest.files.len() > 1, "{} file", manifest.files.len());
    fixture.engine().verify_stage(&manifest).unwrap();
    fixture.engine().ingest(&manifest).unwrap();
    fixture.lose_power();
    let view = fixture.engine().view();
    let mut cursor = view.cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    for number in 0..2_000u32 {
        let (key, value) = cursor.next().unwrap().expect("all rows are there");
        assert_eq!((key.as_ref(), value.len()), (number.to_be_bytes().as_slice(), 1024));
    }
    assert_eq!(cursor.next().unwrap(), None);
}

pub(super) fn a_damaged_stage_does_not_verify(fixture: &mut dyn Fixture) {
    let damages: [Damage<'_>; 4] = [
        &|bytes| bytes[0] ^= 1,
        &|bytes| *bytes.last_mut().expect("a file is never empty") ^= 0x80,
        &|bytes| bytes.truncate(bytes.len() - 1),
        &|bytes| bytes.push(0),
    ];
    for damage in damages {
        let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
        fixture.engine().verify_stage(&manifest).unwrap();
        fixture.damage_stage_file(1, &manifest.files[1].name, damage);
        let error = fixture.engine().verify_stage(&manifest).unwrap_err();
        let StorageError::Corrupt { file, .. } = &error else { panic!("expected Corrupt: {error}") };
        assert!(file.contains(&manifest.files[1].name), "{error}");
    }
    let manifest = stage(fixture.engine(), 1, ROWS).unwrap();
    fixture.remove_stage_file(1, &manifest.files[0].name);
    assert!(matches!(fixture.engine().verify_stage(&manifest), Err(StorageError::Corrupt { .. })));
    fixture.engine().ingest(&manifest).unwrap_err();
    assert_eq!(fixture.engine().background_error(), None, "a missing stage file must not fail the engine");
    fixture.engine().discard_stage(1).unwrap();
    assert!(matches!(fixture.engine().verify_stage(&manifest), Err(StorageError::Corrupt { .. })));
    assert_eq!(data(fixture), "");
}

pub(super) fn file_name_outside_the_stage_is_rejected(fixture: &mut dyn Fixture) {
    let genuine = stage(fixture.engine(), 1, ROWS).unwrap();
    for name in ["../1/000.sst", "/etc/hostname", "..", ""] {
        let mut manifest = genuine.clone();
        manifest.files[0].name = name.to_owned();
        assert!(matches!(fixture.engine().verify_stage(&manifest), Err(StorageError::Corrupt { .. })), "{name:?}");
        fixture.engine().ingest(&manifest).unwrap_err();
    }
}

pub(super) fn rows_out_of_order_are_refused(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let sequences: [&[(ColumnFamily, &str, &str)]; 3] = [
        &[(ColumnFamily::Data, "b", ""), (ColumnFamily::Data, "a", "")],
        &[(ColumnFamily::Data, "a", ""), (ColumnFamily::Data, "a", "")],
        &[(ColumnFamily::Data, "a", ""), (ColumnFamily::Meta, "a", ""), (ColumnFamily::Data, "b", "")],
    ];
    for rows in sequences {
        assert!(matches!(stage(engine, 1, rows), Err(StorageError::Engine(_))), "{rows:?}");
    }
    // Columns come in any order, once each.
    stage(engine, 1, &[(ColumnFamily::Meta, "b", ""), (ColumnFamily::Data, "a", "")]).unwrap();
}

pub(super) fn stages_are_listed_and_discarded(fixture: &mut dyn Fixture) {
    assert_eq!(fixture.engine().stages().unwrap(), Vec::<u64>::new());
    stage(fixture.engine(), 5, ROWS).unwrap();
    stage(fixture.engine(), u64::MAX, ROWS).unwrap();
    // An abandoned stage is listed too.
    drop(fixture.engine().stage(2).unwrap());
    for _ in 0..2 {
        assert_eq!(fixture.engine().stages().unwrap(), [2, 5, u64::MAX]);
        fixture.lose_power();
    }
    fixture.engine().discard_stage(2).unwrap();
    fixture.engine().discard_stage(5).unwrap();
    fixture.engine().discard_stage(5).unwrap();
    fixture.lose_power();
    assert_eq!(fixture.engine().stages().unwrap(), [u64::MAX]);
}

pub(super) fn an_existing_stage_is_replaced(fixture: &mut dyn Fixture) {
    let older = stage(fixture.engine(), 1, ROWS).unwrap();
    let newer = stage(fixture.engine(), 1, &[(ColumnFamily::Data, "new", "1")]).unwrap();
    assert!(fixture.engine().verify_stage(&older).is_err());
    fixture.engine().ingest(&newer).unwrap();
    assert_eq!(data(fixture), "new");
}
