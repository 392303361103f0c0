//! Grouping on the emulated device: hashed keys, growth, limits, and the bytes that are copied.

use super::{tests::open_or_skip, *};
use crate::{
    chunk::{Builder, Cell},
    intern::mix,
    kernel::{Scalar, sample},
    query::{QueryError, Text},
    schema::Schema,
};

type Table = (Schema, Vec<Arc<Chunk>>);

/// A device with the embedded kernel, and one with generated kernels.
fn devices(memory_bytes: u64) -> Vec<Cuda> {
    let emulators = [Emulator::new(memory_bytes), Emulator::new(memory_bytes).with_compiler()];
    emulators.iter().filter_map(|emulator| open_or_skip(emulator, Settings::default())).collect()
}

/// One chunk with one column, of these bit patterns.
fn table(field: &str, patterns: impl IntoIterator<Item = u64>) -> Table {
    let schema = Schema::parse(field).unwrap();
    let mut builder = Builder::new([schema.fields()[0].kind]);
    for pattern in patterns {
        builder.push(0, Cell::Pattern(pattern));
        builder.end_row();
    }
    (schema, vec![Arc::new(builder.seal(0))])
}

fn parse((schema, _): &Table, aggregates: &str, groups: &str) -> Query {
    Query::parse(Text { aggregates, filter: None, groups: Some(groups) }, schema, &Limits::default()).unwrap()
}

/// Checks that the device itself gives the scalar kernel's answer, and returns its plan.
fn agrees(cuda: &Cuda, (_, chunks): &Table, query: &Query) -> Plan {
    let (found, _) = cuda.scan(query, chunks, &Limits::default()).unwrap();
    let (expected, _) = Scalar.scan(query, chunks, &Limits::default()).unwrap();
    assert_eq!(sample::difference(query, &found, &expected), None, "{query:?}");
    cuda.plan(query, &chunks.iter().collect::<Vec<_>>()).unwrap()
}

#[test]
fn sparse_keys_of_every_type_and_width_are_hashed() {
    let table = sample::chunks(3, &[2_101, 1]);
    for cuda in devices(64 << 20) {
        // The keys of `few, wide` mostly share their first word, so lanes race for the second.
        for (groups, words, is_shared) in
            [("far", 1, true), ("at, place", 1, false), ("few, wide", 2, false), ("x, name, flag, few, far", 4, false)]
        {
            let text = Text { aggregates: "count(), sum(y), min(byte)", filter: Some("id <> 7"), groups: Some(groups) };
            let plan = agrees(&cuda, &table, &Query::parse(text, &table.0, &Limits::default()).unwrap());
            assert_eq!((plan.keys.hashed_words, GroupTable::new(&plan).kept_words() > 0), (words, is_shared));
        }
        let refused = cuda.forecast(&parse(&table, "count()", "x, y, few, wide, at"), &table.1).unwrap_err();
        assert_eq!(refused.to_string(), "no kernel for such a wide group key");
    }
}

#[test]
fn no_key_is_taken_for_a_free_slot() {
    let floats = [f64::NEG_INFINITY, f64::MIN, -5e-324, 0.0, 5e-324, f64::INFINITY, f64::NAN].map(f64::to_bits);
    let integers = |max: i64| table("k:i64", [i64::MIN, -1, 0, 1, max].map(i64::cast_unsigned).repeat(9));
    for cuda in devices(1 << 20) {
        for table in [table("k:f64", floats.repeat(9)), integers(i64::MAX - 2)] {
            agrees(&cuda, &table, &parse(&table, "count()", "k"));
        }
        let all = integers(i64::MAX);
        let outcome = cuda.scan(&parse(&all, "count()", "k"), &all.1, &Limits::default());
        assert!(matches!(outcome, Err(ScanError::Unable(_))), "{outcome:?}");
    }
}

#[test]
fn table_grows_when_a_hot_key_hides_the_others_from_the_sample() {
    let table = table("k:i64", (0..30_000).map(|row| if row % 100 == 1 { mix(row) } else { 7 }));
    for cuda in devices(64 << 20) {
        let plan = agrees(&cuda, &table, &parse(&table, "count(), sum(k)", "k"));
        assert!(plan.keys.groups_expected < 50, "{}", plan.keys.groups_expected);
    }
}

#[test]
fn empty_groups_are_not_copied_and_the_others_are_priced() {
    for cuda in devices(64 << 20) {
        for (step, is_dense) in [(1_000, false), (5, true)] {
            let table = table("k:i64", (0..5_000).map(|row| row % 1_000 * step));
            let query = parse(&table, "sum(k)", "k");
            let forecast = cuda.forecast(&query, &table.1).unwrap();
            let before = cuda.stats().uploaded_bytes;
            let plan = Arc::new(agrees(&cuda, &table, &query));
            assert_eq!(plan.keys.dense.is_some(), is_dense);
            assert!(cuda.stats().uploaded_bytes - before < forecast.upload_bytes + 512);
            let output = cuda.submit(|reply| Request::Scan { plan: plan.clone(), groups_max: 1_000, reply });
            let Ok(Output::Groups(words)) = output else { panic!("the scan has no groups") };
            assert_eq!(words.len(), 1_000 * (1 + plan.shape.words()));
            let bytes = words.len() as u64 * 8;
            assert!((bytes / 2..bytes * 2).contains(&forecast.download_bytes), "{forecast:?}");
        }
    }
}

#[test]
fn groups_beyond_the_limit_are_refused_and_those_beyond_the_device_are_left_to_the_cpu() {
    let table = table("k:i64", (0..3_000).map(mix));
    let query = parse(&table, "count()", "k");
    for cuda in devices(1 << 20) {
        let scan = |groups_max| cuda.scan(&query, &table.1, &Limits { groups_max, ..Limits::default() });
        assert!(scan(3_000).is_ok());
        for groups_max in [0, 1_000, 2_999] {
            assert!(matches!(scan(groups_max), Err(ScanError::Query(QueryError::Limit { .. }))), "{groups_max}");
        }
    }
    for cuda in devices(200_000) {
        let error = cuda.scan(&query, &table.1, &Limits::default()).unwrap_err();
        assert!(matches!(&error, ScanError::Unable(reason) if reason.contains("GPU memory budget")), "{error}");
        assert!(cuda.forecast(&query, &table.1).is_err(), "`auto` does not try again at once");
    }
}

#[test]
fn overflow_is_reported_from_a_compacted_table() {
    let table = table("k:i64", (0..1_000).map(mix));
    for cuda in devices(1 << 20) {
        let outcome = cuda.scan(&parse(&table, "sum(k * 2)", "k"), &table.1, &Limits::default());
        assert!(matches!(outcome, Err(ScanError::Query(QueryError::Overflow { .. }))), "{outcome:?}");
    }
}

#[test]
fn one_chunk_may_have_deleted_rows_and_missing_values_and_another_none() {
    let mut table = table("k:i64", 0..100);
    let mut builder = Builder::new([table.0.fields()[0].kind]);
    for cell in (0..100).map(Cell::Pattern).chain([Cell::Missing]) {
        builder.push(0, cell);
        builder.end_row();
    }
    table.1.push(Arc::new(builder.seal(1).without(40).unwrap()));
    for cuda in devices(1 << 20) {
        agrees(&cuda, &table, &parse(&table, "count(), sum(k)", "k"));
    }
}

#[test]
fn fixed_point_keeps_every_bit_of_values_near_the_largest() {
    for cuda in devices(1 << 20) {
        for unit in [1.0, 1e-200, 1e200] {
            let values = [2.0 - f64::EPSILON, f64::EPSILON - 2.0, 1.0, -0.1, 0.013, 0.0];
            let table = table("k:f64", values.map(|value| (value * unit).to_bits()));
            let query = parse(&table, "sum(k)", "k");
            let scan = |kernel: &dyn Kernel| kernel.scan(&query, &table.1, &Limits::default()).unwrap().0;
            assert_eq!(scan(&cuda), scan(&Scalar));
        }
    }
}
