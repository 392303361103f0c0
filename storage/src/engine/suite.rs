//! The conformance suite of the [`Engine`] trait, run against a [`Fixture`].
//!
//! ```text
//!   CASES   one guarantee each
//!   script  long random histories against ordered maps       (property tests feed it bytes)
//! ```
//!
//! A case uses only the trait and the fixture's fault injection. Performance is not tested.

#![expect(clippy::unwrap_used, reason = "a suite is test code that other crates compile")]

mod ingest;
mod script;

pub use script::run_script;

use super::{Batch, CachedRead, ColumnFamily, Direction, Engine, KeyRange, StageManifest, View};
use crate::error::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// Corrupts a file's bytes.
pub type Damage<'a> = &'a dyn Fn(&mut Vec<u8>);

/// An engine on a disk with fault injection.
pub trait Fixture {
    /// The running engine.
    fn engine(&self) -> &dyn Engine;

    /// Simulates a power loss, which drops unflushed data, and restarts the engine.
    fn lose_power(&mut self);

    /// Closes the engine cleanly, without a flush, and reopens it.
    fn reopen(&mut self);

    /// Makes the next flush fail.
    fn break_disk(&mut self);

    /// Rewrites the bytes of a file of a stage.
    fn damage_stage_file(&mut self, id: u64, name: &str, damage: Damage<'_>);

    /// Removes a file of a stage.
    fn remove_stage_file(&mut self, id: u64, name: &str);
}

/// A test case and its name.
pub type Case = (&'static str, fn(&mut dyn Fixture));

pub const CASES: &[Case] = &[
    ("reads see earlier writes", reads_see_earlier_writes),
    ("multi-get matches single gets", multi_get_matches_single_gets),
    ("column families are independent", column_families_are_independent),
    ("a batch applies in its order", a_batch_applies_in_its_order),
    ("an empty batch is harmless", an_empty_batch_is_harmless),
    ("range delete is half open", range_delete_is_half_open),
    ("scans are ordered and half open both ways", scans_are_ordered_and_half_open_both_ways),
    ("long scans lose and repeat nothing", long_scans_lose_and_repeat_nothing),
    ("views ignore later writes", views_ignore_later_writes),
    ("cursors own their view", cursors_own_their_view),
    ("flushed data survives restart", flushed_data_survives_restart),
    ("unflushed data is lost atomically", unflushed_data_is_lost_atomically),
    ("a flush is atomic over columns", a_flush_is_atomic_over_columns),
    ("persisted reads see the last flush only", persisted_reads_see_the_last_flush_only),
    ("persisted reads survive a restart", persisted_reads_survive_a_restart),
    ("cached reads are correct or would block", cached_reads_are_correct_or_would_block),
    ("failed flush is a sticky background error", failed_flush_is_a_sticky_background_error),
    ("stats reflect writes and flushes", stats_reflect_writes_and_flushes),
    ("estimates reflect range sizes", estimates_reflect_range_sizes),
    ("ingest is durable", ingest::ingest_is_durable),
    ("ingest makes earlier writes durable", ingest::ingest_makes_earlier_writes_durable),
    ("rows of a stage win over older rows", ingest::rows_of_a_stage_win_over_older_rows),
    ("a stage replaces a removed range", ingest::a_stage_replaces_a_removed_range),
    ("a run is visible at once", ingest::run_is_visible_at_once),
    ("a run is durable only with a flush", ingest::run_is_durable_only_with_a_flush),
    ("a lost run takes no other row with it", ingest::lost_run_takes_no_other_row_with_it),
    ("ingest is idempotent", ingest::ingest_is_idempotent),
    ("ingest can be repeated after a crash", ingest::ingest_can_be_repeated_after_a_crash),
    ("views ignore later ingests", ingest::views_ignore_later_ingests),
    ("empty stage can be ingested", ingest::empty_stage_can_be_ingested),
    ("large stages have several files", ingest::large_stages_have_several_files),
    ("a damaged stage does not verify", ingest::a_damaged_stage_does_not_verify),
    ("file name outside the stage is rejected", ingest::file_name_outside_the_stage_is_rejected),
    ("rows out of order are refused", ingest::rows_out_of_order_are_refused),
    ("stages are listed and discarded", ingest::stages_are_listed_and_discarded),
    ("an existing stage is replaced", ingest::an_existing_stage_is_replaced),
];

/// Runs every case with a fresh fixture.
pub fn run_cases<L: Fixture>(new_fixture: impl Fn() -> L) {
    for (name, case) in CASES {
        tracing::info!(case = name, "engine suite");
        case(&mut new_fixture());
    }
}

/// A batch of puts into one column.
fn puts(column: ColumnFamily, rows: &[(&str, &str)]) -> Batch {
    let mut batch = Batch::new();
    for (key, value) in rows {
        batch.put(column, Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    }
    batch
}

fn get(engine: &dyn Engine, column: ColumnFamily, key: &str) -> Option<String> {
    engine.get(column, key.as_bytes()).unwrap().map(text)
}

fn text(bytes: Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Collects a cursor's rows as text.
fn collect_rows(
    view: &Arc<dyn View>,
    column: ColumnFamily,
    range: KeyRange,
    direction: Direction,
) -> Vec<(String, String)> {
    let mut cursor = view.cursor(column, range, direction);
    let mut rows = Vec::new();
    while let Some((key, value)) = cursor.next().unwrap() {
        rows.push((text(key), text(value)));
    }
    assert_eq!(cursor.next().unwrap(), None, "an exhausted cursor stays exhausted");
    rows
}

fn keys(view: &Arc<dyn View>, range: KeyRange, direction: Direction) -> String {
    collect_rows(view, ColumnFamily::Data, range, direction)
        .into_iter()
        .map(|(key, _)| key)
        .collect::<Vec<_>>()
        .join(" ")
}

fn reads_see_earlier_writes(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    assert_eq!(get(engine, ColumnFamily::Data, "a"), None);
    engine.write(&puts(ColumnFamily::Data, &[("a", "1")])).unwrap();
    assert_eq!(get(engine, ColumnFamily::Data, "a").as_deref(), Some("1"));
    engine.write(&puts(ColumnFamily::Data, &[("a", "2"), ("empty", "")])).unwrap();
    assert_eq!(get(engine, ColumnFamily::Data, "a").as_deref(), Some("2"));
    assert_eq!(get(engine, ColumnFamily::Data, "empty").as_deref(), Some(""), "an empty value is a value");
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Data, "a");
    batch.delete(ColumnFamily::Data, "never there");
    engine.write(&batch).unwrap();
    assert_eq!(get(engine, ColumnFamily::Data, "a"), None);
}

fn column_families_are_independent(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    for column in ColumnFamily::ALL {
        engine.write(&puts(column, &[("k", column.name())])).unwrap();
    }
    for column in ColumnFamily::ALL {
        assert_eq!(get(engine, column, "k").as_deref(), Some(column.name()));
    }
    let mut batch = Batch::new();
    batch.delete_range(ColumnFamily::Changes, "a", "z");
    engine.write(&batch).unwrap();
    assert_eq!(get(engine, ColumnFamily::Changes, "k"), None);
    assert_eq!(get(engine, ColumnFamily::Meta, "k").as_deref(), Some("meta"));
}

fn a_batch_applies_in_its_order(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let mut batch = puts(ColumnFamily::Data, &[("a", "old"), ("b", "old"), ("c", "old")]);
    batch.delete_range(ColumnFamily::Data, "a", "c");
    batch.put(ColumnFamily::Data, "b", "new");
    batch.delete(ColumnFamily::Data, "c");
    batch.put(ColumnFamily::Data, "c", "again");
    engine.write(&batch).unwrap();
    let rows = collect_rows(&engine.view(), ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    assert_eq!(rows, [("b".into(), "new".into()), ("c".into(), "again".into())]);
}

fn an_empty_batch_is_harmless(fixture: &mut dyn Fixture) {
    fixture.engine().write(&Batch::new()).unwrap();
    fixture.engine().flush().unwrap();
    fixture.lose_power();
    assert_eq!(keys(&fixture.engine().view(), KeyRange::all(), Direction::Forward), "");
}

fn range_delete_is_half_open(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    engine.write(&puts(ColumnFamily::Data, &[("a", ""), ("b", ""), ("bb", ""), ("c", ""), ("d", "")])).unwrap();
    engine.flush().unwrap();
    let mut batch = Batch::new();
    batch.delete_range(ColumnFamily::Data, "b", "c");
    engine.write(&batch).unwrap();
    assert_eq!(keys(&engine.view(), KeyRange::all(), Direction::Forward), "a c d");
    assert_eq!(get(engine, ColumnFamily::Data, "bb"), None);
    engine.write(&puts(ColumnFamily::Data, &[("bb", "back")])).unwrap();
    engine.flush().unwrap();
    assert_eq!(keys(&engine.view(), KeyRange::all(), Direction::Forward), "a bb c d");
}

fn scans_are_ordered_and_half_open_both_ways(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    engine.write(&puts(ColumnFamily::Data, &[("c", "3"), ("a", "1"), ("e", "5")])).unwrap();
    engine.flush().unwrap();
    engine.write(&puts(ColumnFamily::Data, &[("d", "4"), ("b", "2"), ("ab", "1.5")])).unwrap();
    let view = engine.view();
    let cases = [
        (KeyRange::all(), "a ab b c d e"),
        (KeyRange::new("b", Some("d")), "b c"),
        (KeyRange::new("b", None::<&str>), "b c d e"),
        (KeyRange::new("aa", Some("bb")), "ab b"),
        (KeyRange::prefix("a"), "a ab"),
        (KeyRange::new("x", None::<&str>), ""),
        (KeyRange::new("c", Some("c")), ""),
        (KeyRange::new("d", Some("b")), ""),
        (KeyRange::new("", Some("a")), ""),
    ];
    for (range, expected) in cases {
        assert_eq!(keys(&view, range.clone(), Direction::Forward), expected, "forward over {range:?}");
        let reversed = expected.split_whitespace().rev().collect::<Vec<_>>().join(" ");
        assert_eq!(keys(&view, range.clone(), Direction::Reverse), reversed, "reverse over {range:?}");
    }
}

fn long_scans_lose_and_repeat_nothing(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let names: Vec<String> = (0..1_000).map(|number| format!("{number:04}")).collect();
    for half in names.chunks(500) {
        let mut batch = Batch::new();
        half.iter().for_each(|name| batch.put(ColumnFamily::Data, name.clone(), name.clone()));
        engine.write(&batch).unwrap();
        engine.flush().unwrap();
    }
    let view = engine.view();
    assert_eq!(keys(&view, KeyRange::all(), Direction::Forward), names.join(" "));
    let reversed: Vec<String> = names.iter().rev().cloned().collect();
    assert_eq!(keys(&view, KeyRange::all(), Direction::Reverse), reversed.join(" "));
}

fn multi_get_matches_single_gets(fixture: &mut dyn Fixture) {
    let column = ColumnFamily::Data;
    fixture.engine().write(&puts(column, &[("a", "1"), ("b", "2"), ("c", "3"), ("e", "")])).unwrap();
    fixture.engine().flush().unwrap();
    fixture.reopen();
    let engine = fixture.engine();
    let mut batch = puts(column, &[("b", "4")]);
    batch.delete(column, "c");
    engine.write(&batch).unwrap();
    for names in ["edcbaa", "abcde", "a", ""] {
        let keys: Vec<&[u8]> = names.as_bytes().chunks(1).collect();
        let together = engine.get_many(column, &keys).unwrap();
        let each: Vec<_> = keys.iter().map(|key| engine.get(column, key).unwrap()).collect();
        assert_eq!(together, each, "{names}");
    }
}

fn views_ignore_later_writes(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    engine.write(&puts(ColumnFamily::Data, &[("a", "1"), ("b", "1")])).unwrap();
    engine.write(&puts(ColumnFamily::Meta, &[("position", "1")])).unwrap();
    let view = engine.view();
    let mut batch = puts(ColumnFamily::Data, &[("a", "2"), ("c", "2")]);
    batch.delete(ColumnFamily::Data, "b");
    batch.put(ColumnFamily::Meta, "position", "2");
    engine.write(&batch).unwrap();
    let mut everything = Batch::new();
    everything.delete_range(ColumnFamily::Data, "", "zz");
    for moved in [false, true] {
        assert_eq!(view.get(ColumnFamily::Data, b"a").unwrap().map(text).as_deref(), Some("1"));
        assert_eq!(view.get(ColumnFamily::Data, b"b").unwrap().map(text).as_deref(), Some("1"));
        assert_eq!(view.get(ColumnFamily::Data, b"c").unwrap(), None);
        assert_eq!(view.get(ColumnFamily::Meta, b"position").unwrap().map(text).as_deref(), Some("1"));
        assert_eq!(keys(&view, KeyRange::all(), Direction::Forward), "a b");
        if !moved {
            assert_eq!(get(engine, ColumnFamily::Data, "a").as_deref(), Some("2"));
            engine.write(&everything).unwrap();
            engine.flush().unwrap();
        }
    }
    assert_eq!(keys(&engine.view(), KeyRange::all(), Direction::Forward), "");
}

fn cursors_own_their_view(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    engine.write(&puts(ColumnFamily::Data, &[("a", "1"), ("b", "2")])).unwrap();
    let mut cursor = engine.view().cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward);
    assert_eq!(cursor.next().unwrap(), Some((Bytes::from("a"), Bytes::from("1"))));
    engine.write(&puts(ColumnFamily::Data, &[("b", "changed"), ("c", "3")])).unwrap();
    engine.flush().unwrap();
    assert_eq!(cursor.next().unwrap(), Some((Bytes::from("b"), Bytes::from("2"))));
    assert_eq!(cursor.next().unwrap(), None);
}

fn flushed_data_survives_restart(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "1"), ("b", "2")])).unwrap();
    fixture.engine().flush().unwrap();
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Data, "a");
    fixture.engine().write(&batch).unwrap();
    fixture.engine().flush().unwrap();
    for boot in 0..3 {
        if boot % 2 == 0 {
            fixture.lose_power()
        } else {
            fixture.reopen()
        }
        assert_eq!(keys(&fixture.engine().view(), KeyRange::all(), Direction::Forward), "b");
    }
}

fn unflushed_data_is_lost_atomically(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("kept", "1")])).unwrap();
    fixture.engine().flush().unwrap();
    for boot in 0..2 {
        let mut batch = puts(ColumnFamily::Data, &[("lost", "1"), ("kept", "2")]);
        batch.put(ColumnFamily::Meta, "position", "2");
        fixture.engine().write(&batch).unwrap();
        if boot == 0 {
            fixture.lose_power()
        } else {
            fixture.reopen()
        }
        assert_eq!(get(fixture.engine(), ColumnFamily::Data, "lost"), None, "boot {boot}");
        assert_eq!(get(fixture.engine(), ColumnFamily::Meta, "position"), None, "boot {boot}");
        assert_eq!(get(fixture.engine(), ColumnFamily::Data, "kept").as_deref(), Some("1"), "boot {boot}");
    }
}

fn a_flush_is_atomic_over_columns(fixture: &mut dyn Fixture) {
    for round in 0..4u32 {
        let value = round.to_string();
        let mut batch = Batch::new();
        // Vary the column families: one that a batch omits must neither lag nor run ahead.
        for column in ColumnFamily::ALL.into_iter().filter(|column| round % 2 == 0 || *column != ColumnFamily::Changes)
        {
            batch.put(column, "position", value.clone());
        }
        fixture.engine().write(&batch).unwrap();
        fixture.engine().flush().unwrap();
        fixture.engine().write(&puts(ColumnFamily::Meta, &[("position", "ahead")])).unwrap();
        fixture.lose_power();
        for column in ColumnFamily::ALL {
            let expected = if round % 2 == 1 && column == ColumnFamily::Changes { round - 1 } else { round };
            assert_eq!(get(fixture.engine(), column, "position"), Some(expected.to_string()), "{}", column.name());
        }
    }
}

fn persisted_reads_see_the_last_flush_only(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let persisted = |key: &str| engine.get_persisted(ColumnFamily::Meta, key.as_bytes()).unwrap().map(text);
    engine.write(&puts(ColumnFamily::Meta, &[("position", "1")])).unwrap();
    assert_eq!(persisted("position"), None);
    engine.flush().unwrap();
    assert_eq!(persisted("position").as_deref(), Some("1"));
    engine.write(&puts(ColumnFamily::Meta, &[("position", "2")])).unwrap();
    assert_eq!(get(engine, ColumnFamily::Meta, "position").as_deref(), Some("2"));
    assert_eq!(persisted("position").as_deref(), Some("1"));
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Meta, "position");
    engine.write(&batch).unwrap();
    assert_eq!(persisted("position").as_deref(), Some("1"));
    engine.flush().unwrap();
    assert_eq!(persisted("position"), None);
}

fn persisted_reads_survive_a_restart(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Meta, &[("position", "1")])).unwrap();
    fixture.engine().flush().unwrap();
    fixture.engine().write(&puts(ColumnFamily::Meta, &[("position", "2")])).unwrap();
    fixture.lose_power();
    let engine = fixture.engine();
    assert_eq!(engine.get_persisted(ColumnFamily::Meta, b"position").unwrap().map(text).as_deref(), Some("1"));
    engine.write(&puts(ColumnFamily::Meta, &[("position", "3")])).unwrap();
    assert_eq!(engine.get_persisted(ColumnFamily::Meta, b"position").unwrap().map(text).as_deref(), Some("1"));
}

fn cached_reads_are_correct_or_would_block(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "1")])).unwrap();
    assert_eq!(
        fixture.engine().get_cached(ColumnFamily::Data, b"a").unwrap(),
        CachedRead::Known(Some(Bytes::from("1")))
    );
    fixture.engine().flush().unwrap();
    fixture.reopen();
    let engine = fixture.engine();
    let cold = engine.get_cached(ColumnFamily::Data, b"a").unwrap();
    assert!(matches!(&cold, CachedRead::WouldBlock) || cold == CachedRead::Known(Some(Bytes::from("1"))), "{cold:?}");
    let absent = engine.get_cached(ColumnFamily::Data, b"absent").unwrap();
    assert!(matches!(&absent, CachedRead::WouldBlock | CachedRead::Known(None)), "{absent:?}");
    assert_eq!(get(engine, ColumnFamily::Data, "a").as_deref(), Some("1"));
    assert_eq!(
        engine.get_cached(ColumnFamily::Data, b"a").unwrap(),
        CachedRead::Known(Some(Bytes::from("1"))),
        "warm now"
    );
}

fn failed_flush_is_a_sticky_background_error(fixture: &mut dyn Fixture) {
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "1")])).unwrap();
    fixture.engine().flush().unwrap();
    assert_eq!(fixture.engine().background_error(), None);
    fixture.engine().write(&puts(ColumnFamily::Data, &[("a", "2")])).unwrap();
    fixture.break_disk();
    let engine = fixture.engine();
    engine.flush().unwrap_err();
    let error = engine.background_error().expect("the flush failed");
    assert_eq!(engine.write(&puts(ColumnFamily::Data, &[("b", "1")])), Err(error.clone()));
    assert_eq!(engine.flush(), Err(error.clone()), "no retry: the failed flush may have lost data");
    assert_eq!(engine.background_error(), Some(error), "the first error is sticky");
    assert_eq!(get(engine, ColumnFamily::Data, "a").as_deref(), Some("2"), "reads still work, for diagnosis");
}

fn stats_reflect_writes_and_flushes(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let before = engine.stats();
    let mut batch = Batch::new();
    (0..64u8).for_each(|number| batch.put(ColumnFamily::Data, vec![number], vec![number; 4096]));
    engine.write(&batch).unwrap();
    assert!(engine.stats().memory_bytes >= before.memory_bytes + 64 * 4096);
    let written = engine.stats();
    engine.flush().unwrap();
    assert!(engine.stats().memory_bytes < written.memory_bytes);
    assert!(engine.stats().disk_bytes > before.disk_bytes);
    assert!(!engine.stats().is_stalled);
}

fn estimates_reflect_range_sizes(fixture: &mut dyn Fixture) {
    let engine = fixture.engine();
    let range = |from: u8, to: u8| KeyRange::new([from], Some([to]));
    let ranges = [range(0, 4), range(4, 8), range(8, 12)];
    let fill = |keys: std::ops::Range<u8>, rows: u16| {
        let mut batch = Batch::new();
        for key in keys {
            for row in 0..rows {
                let [high, low] = row.to_be_bytes();
                // Repetitive values would compress to nothing.
                let value: Vec<u8> =
                    (0..1_024_u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8 ^ low).collect();
                batch.put(ColumnFamily::Data, vec![key, high, low], value);
            }
        }
        engine.write(&batch).unwrap();
    };
    fill(0..4, 64);
    let unflushed = engine.estimate(ColumnFamily::Data, &ranges);
    assert!(unflushed[0] > 64 << 10 && unflushed[0] > 4 * unflushed[1].max(unflushed[2]), "{unflushed:?}");
    fill(4..8, 256);
    engine.flush().unwrap();
    let flushed = engine.estimate(ColumnFamily::Data, &ranges);
    assert!(flushed[1] > 2 * flushed[0] && flushed[0] > 2 * flushed[2], "{flushed:?}");
    assert_eq!(engine.estimate(ColumnFamily::Changes, &ranges), [0, 0, 0]);
    assert_eq!(engine.estimate(ColumnFamily::Data, &[]), Vec::<u64>::new());

    // Ranges much smaller than a block, in memory and then in a file.
    let small = [range(8, 9), range(9, 10), range(10, 11)];
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Data, vec![8], vec![0; 10]);
    batch.put(ColumnFamily::Data, vec![10], vec![0; 300]);
    engine.write(&batch).unwrap();
    for _ in 0..2 {
        let sizes = engine.estimate(ColumnFamily::Data, &small);
        assert!((11..100).contains(&sizes[0]) && sizes[1] == 0 && (301..400).contains(&sizes[2]), "{sizes:?}");
        engine.flush().unwrap();
    }
}

/// Writes a stage of text rows.
fn stage(engine: &dyn Engine, id: u64, rows: &[(ColumnFamily, &str, &str)]) -> Result<StageManifest, StorageError> {
    let mut stage = engine.stage(id)?;
    for (column, key, value) in rows {
        stage.put(*column, key.as_bytes(), value.as_bytes())?;
    }
    stage.finish()
}
