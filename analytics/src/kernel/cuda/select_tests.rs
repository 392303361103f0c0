//! Selection and top-N on the emulator. `driver_tests.rs` runs their conformance suite.

use super::{tests::open_or_skip, *};
use crate::{
    chunk::Column,
    intern::mix,
    kernel::{Scalar, TopN, sample, suite},
    limits::CHUNK_ROWS,
    query::Text,
    schema::Schema,
    value::ValueType,
};

/// The ten rows with the smallest `column`.
pub(super) fn top_ten(schema: &Schema, filter: &str, column: &str) -> RowScan {
    let text = Text { aggregates: "count()", filter: Some(filter), groups: Some(column) };
    let query = Query::parse(text, schema, &Limits::default()).unwrap();
    RowScan::new(query.filter, Some(TopN::new(query.groups[0], 10)))
}

/// Chunks of distinct random numbers, and a scan for the first positive ones.
pub(super) fn numbers(sizes: &[usize]) -> (RowScan, Vec<Arc<Chunk>>) {
    let mut chunks = Vec::new();
    for (id, rows) in (1_u64..).zip(sizes) {
        let patterns = (id << 32..).take(*rows).map(mix).collect();
        let column = Column::of_patterns(ValueType::I64, patterns, Selection::all(*rows));
        chunks.push(Arc::new(Chunk::new(id, *rows, vec![column])));
    }
    (top_ten(&Schema::parse("n:i64").unwrap(), "n > 0", "n"), chunks)
}

/// The selected numbers, ascending.
fn selected(kernel: &dyn Kernel, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Vec<u64> {
    let mut numbers = Vec::new();
    for (chunk, rows) in chunks.iter().zip(kernel.select_rows(scan, chunks).unwrap().0) {
        numbers.extend(rows.iter().map(|row| chunk.columns()[0].pattern(row)));
    }
    numbers.sort_unstable();
    numbers
}

#[test]
fn only_the_top_rows_of_all_chunks_remain_and_a_repeat_uploads_little() {
    let Some(cuda) = open_or_skip(&Emulator::new(64 << 20), Settings::default()) else { return };
    let (scan, chunks) = numbers(&[3_001, CHUNK_ROWS, 2_049]);
    let expected = selected(&Scalar, &scan, &chunks);
    let cold = cuda.forecast_rows(&scan, &chunks).unwrap();
    assert_eq!(selected(&cuda, &scan, &chunks), expected[..10]);
    let warm = cuda.forecast_rows(&scan, &chunks).unwrap();
    assert_eq!((warm.upload_bytes, warm.compilations), (0, 0));
    assert!(warm.extra_launches >= 3, "{warm:?}");
    assert_eq!(warm.download_bytes, 16 + 3 * CHUNK_ROWS as u64 / 8);
    let uploaded = cuda.stats().uploaded_bytes;
    assert_eq!(selected(&cuda, &scan, &chunks), expected[..10]);
    assert!((cuda.stats().uploaded_bytes - uploaded) * 1_000 < cold.upload_bytes);
}

#[test]
fn scan_larger_than_the_device_is_ranked_batch_by_batch() {
    let emulator = Emulator::new(64 << 20);
    // With room for one kernel, the filter and the ranking also evict each other.
    let settings = Settings { budget_bytes: 100_000, kernels_max: 1, ..Settings::default() };
    let Some(cuda) = open_or_skip(&emulator, settings) else { return };
    let (scan, chunks) = numbers(&[1_000; 14]);
    let found = selected(&cuda, &scan, &chunks);
    assert!(found.len() > 10, "there was only one batch");
    assert_eq!(found[..10], selected(&Scalar, &scan, &chunks)[..10]);
    let unranked = RowScan::new(scan.filter, None);
    assert_eq!(selected(&cuda, &unranked, &chunks), selected(&Scalar, &unranked, &chunks));
    assert_eq!(emulator.allocated_bytes(), cuda.stats().resident_bytes);
}

#[test]
fn another_constant_or_sort_column_needs_no_new_kernel() {
    let Some(cuda) = open_or_skip(&Emulator::new(64 << 20).with_compiler(), Settings::default()) else { return };
    let (schema, chunks) = suite::chunks(1, &[500]);
    for (filter, column) in [("byte < 40", "id"), ("byte < 90", "x"), ("byte < 70", "place")] {
        let scan = top_ten(&schema, filter, column);
        assert_eq!(cuda.select_rows(&scan, &chunks).unwrap().0, Scalar.select_rows(&scan, &chunks).unwrap().0);
        assert_eq!(cuda.stats().compilations, 3, "the filter, and two embedded kernels");
    }
}

#[test]
fn chunk_with_more_rows_than_its_tiles_is_left_to_another_kernel() {
    let Some(cuda) = open_or_skip(&Emulator::new(64 << 20), Settings::default()) else { return };
    let (scan, chunks) = numbers(&[CHUNK_ROWS + 1]);
    assert!(matches!(cuda.select_rows(&scan, &chunks), Err(ScanError::Unable(_))));
}

#[test]
fn date_parts_match_the_cpu_at_any_time() {
    let schema = Schema::parse("at:timestamp").unwrap();
    // The last is February 29, 2000.
    let mut times = vec![i64::MIN, i64::MAX, -1, 0, -86_400_000_000, 951_782_400_000_000];
    times.extend((0..500_u64).map(|seed| mix(seed).cast_signed() >> (seed % 16)));
    let rows = times.len();
    let patterns = times.into_iter().map(i64::cast_unsigned).collect();
    let column = Column::of_patterns(ValueType::Timestamp, patterns, Selection::all(rows));
    let chunks = [Arc::new(Chunk::new(0, rows, vec![column]))];
    let aggregates = "sum(year(at)), sum(month(at)), sum(day(at)), sum(hour(at))";
    let limits = Limits::default();
    let query = Query::parse(Text { aggregates, filter: None, groups: None }, &schema, &limits).unwrap();
    let (expected, _) = Scalar.scan(&query, &chunks, &limits).unwrap();
    for emulator in [Emulator::new(1 << 20), Emulator::new(1 << 20).with_compiler()] {
        let Some(cuda) = open_or_skip(&emulator, Settings::default()) else { return };
        let (found, _) = cuda.scan(&query, &chunks, &limits).unwrap();
        assert_eq!(sample::difference(&query, &found, &expected), None);
    }
}

#[test]
fn device_lost_at_any_call_leaves_the_scan_to_another_kernel() {
    let (scan, chunks) = numbers(&[100]);
    for calls in 0..100 {
        let emulator = Emulator::new(1 << 20);
        let Some(cuda) = open_or_skip(&emulator, Settings::default()) else { return };
        emulator.lose_device_after(calls);
        match cuda.select_rows(&scan, &chunks) {
            Ok((found, _)) => {
                assert_eq!(found, Scalar.select_rows(&scan, &chunks).unwrap().0);
                return;
            }
            Err(error) => assert!(matches!(error, ScanError::Unable(_)), "{error}"),
        }
        assert!(cuda.forecast_rows(&scan, &chunks).is_err());
    }
    panic!("the scan never completed");
}
