//! Conformance suite for kernels. Every kernel must pass [`check`].
//!
//! Expected results are computed naively where that is simple, and by [`Scalar`] otherwise. Random columns use fixed
//! seeds, so a failure is reproducible, and it names its query. The slots of missing values hold numbers that change
//! the result if a kernel reads them.

pub use super::sample::chunks;

use super::{Kernel, RowScan, Scalar, ScanError, TopN, sample::difference};
use crate::{
    aggregate::Partial,
    chunk::{Builder, Cell, Chunk, Column, Selection},
    intern::mix,
    limits::Limits,
    query::{Query, QueryError, Text},
    schema::Schema,
    value::{Value, ValueType},
};
use std::{ops::Range, sync::Arc};

const AGGREGATES: [&str; 4] = [
    "count(), count(byte), sum(byte), sum(wide), min(wide), max(half), avg(byte), avg(x), sum(x), min(x), max(x)",
    "sum(byte + half), min(abs(byte)), max(x * 2 + y), sum(few), count(name), min(at), max(at), min(flag), avg(sorted)",
    "approx_count_distinct(half), approx_count_distinct(name), approx_quantile(x, 0.9), approx_median(byte), \
     variance(y), stddev(half), min(name)",
    "top_k(place, 3), top_k(few, 2), histogram(x, -10, 10, 5), corr(x, y), correlation(x, y, few), sum(far), max(far)",
];

const FILTERS: [Option<&str>; 16] = [
    None,
    Some("byte < 40"),
    Some("byte >= 200 and x > 0"),
    Some("half between 1000 and 30000 or name = 'JFK'"),
    Some("not (byte = 7) and place like '%a%'"),
    Some("wide < 0"),
    Some("x is null or y is not null"),
    Some("sorted = 1"),
    Some("flag and few <> 0.5"),
    Some("byte % 3 = 1 and half // 7 > 100"),
    Some("at >= '2013-06-01' and hour(at) < 12"),
    Some("name < place"),
    Some("name in ('LGA', 'EWR') and far > 0"),
    Some("x / byte > 1"),
    Some("byte > 1000"),
    Some("byte < 3 and byte > 4"),
];

const GROUPS: [Option<&str>; 7] =
    [None, Some("name"), Some("byte"), Some("name, flag, place"), Some("few"), Some("wide, name"), Some("sorted, at")];

/// Runs every case.
///
/// # Panics
/// If the kernel disagrees.
pub fn check(kernel: &dyn Kernel) {
    matches_naive_computation(kernel);
    empty_input_gives_empty_aggregates(kernel);
    extremes_are_exact(kernel);
    overflows_and_limits_are_errors(kernel);
    fused_paths_agree_with_scalar(kernel);
    for (seed, sizes) in [(1, &[2_100_usize, 1, 63, 64, 65, 2_049][..]), (2, &[300, 700]), (3, &[7])] {
        let (schema, chunks) = chunks(seed, sizes);
        for (which, filter) in FILTERS.into_iter().enumerate() {
            for (other, groups) in GROUPS.into_iter().enumerate() {
                // Every filter is combined with every grouping; the aggregates rotate.
                let aggregates = AGGREGATES[(which + other) % 4];
                agrees_with_scalar(kernel, &schema, &chunks, Text { aggregates, filter, groups });
            }
        }
    }
}

/// A smaller suite for kernels that are compiled per query. At least 80 % of its queries must be supported.
///
/// # Panics
/// If the kernel disagrees, or supports too few of the queries.
pub fn check_shapes(kernel: &dyn Kernel) {
    matches_naive_computation(kernel);
    empty_input_gives_empty_aggregates(kernel);
    extremes_are_exact(kernel);
    overflows_and_limits_are_errors(kernel);
    let (schema, chunks) = chunks(7, &[2_100, 65, 9_000]);
    let shapes = [
        "count(), count(byte), sum(byte), sum(wide), min(wide), max(half), avg(byte), sum(y), avg(few), min(x), max(x)",
        "sum(byte + half), sum(byte * sorted), min(abs(byte)), max(x * 2 + y), min(at), max(flag), sum(far), avg(half)",
        "histogram(y, 0, 1000, 7), count(flag), count(place), min(half // 3), max(half % 7)",
    ];
    let mut supported = 0;
    for (which, filter) in FILTERS.into_iter().enumerate() {
        let text = Text { aggregates: shapes[which % 3], filter, groups: GROUPS[which % 4] };
        let query = parse(text, &schema);
        supported += usize::from(try_scan(kernel, &query, &chunks).is_some());
        agrees_with_scalar(kernel, &schema, &chunks, text);
    }
    assert!(supported * 10 >= FILTERS.len() * 8, "{} answered {supported} of {}", kernel.name(), FILTERS.len());
}

/// Covers the fast paths, which need columns without missing values or deleted rows.
fn fused_paths_agree_with_scalar(kernel: &dyn Kernel) {
    let (schema, chunks) = chunks(8, &[700, 49, 33]);
    // The last two chunks are too small to have deleted rows; the first takes the general path.
    for (filter, groups) in [
        (Some("half < 30000"), None),
        (Some("id >= 20"), None),
        (Some("sorted = 0"), None),
        (Some("half <> 5"), None),
        (Some("half < -5"), None),
        (Some("id <= 1000000"), None),
        (None, None),
        (None, Some("id")),
        (None, Some("half")),
        (None, Some("sorted")),
        (Some("half > 10"), Some("id")),
    ] {
        for aggregates in ["sum(y)", "avg(y)", "sum(x)", "sum(y), count()"] {
            agrees_with_scalar(kernel, &schema, &chunks, Text { aggregates, filter, groups });
        }
    }
    let (schema, chunks) = column(&[i64::MIN, -7, 0, 5, 6, 1 << 40, i64::MAX - 1, i64::MAX]);
    for operator in ["=", "<>", "<", "<=", ">", ">="] {
        for constant in [5, i64::MAX] {
            let filter = format!("n {operator} {constant}");
            for aggregates in ["sum(n)", "avg(n)"] {
                agrees_with_scalar(kernel, &schema, &chunks, Text { aggregates, filter: Some(&filter), groups: None });
            }
        }
    }
}

fn parse(text: Text<'_>, schema: &Schema) -> Query {
    Query::parse(text, schema, &Limits::default()).unwrap_or_else(|error| panic!("{text:?}: {error}"))
}

/// A kernel's result; `None` if it does not support the query.
fn try_scan(kernel: &dyn Kernel, query: &Query, chunks: &[Arc<Chunk>]) -> Option<Result<Partial, QueryError>> {
    match kernel.scan(query, chunks, &Limits::default()) {
        Ok((partial, _)) => Some(Ok(partial)),
        Err(ScanError::Query(error)) => Some(Err(error)),
        Err(ScanError::Unable(_)) => None,
    }
}

fn agrees_with_scalar(kernel: &dyn Kernel, schema: &Schema, chunks: &[Arc<Chunk>], text: Text<'_>) {
    let query = parse(text, schema);
    let expected =
        try_scan(&Scalar, &query, chunks).expect("the scalar kernel answers everything").expect("no overflow");
    let Some(got) = try_scan(kernel, &query, chunks) else { return };
    let got = got.unwrap_or_else(|error| panic!("{} on {text:?}: {error}", kernel.name()));
    assert_eq!(difference(&query, &got, &expected), None, "{} on {text:?}", kernel.name());
}

/// Checks that two kernels give bit-identical results: the same kernel twice, or with different thread counts.
///
/// # Panics
/// If a bit differs.
pub fn check_repeats(one: &dyn Kernel, other: &dyn Kernel) {
    let (schema, chunks) = chunks(4, &[3_000, 3_001, 3_002, 100]);
    for (aggregates, groups) in [(AGGREGATES[0], None), (AGGREGATES[1], Some("name")), (AGGREGATES[3], Some("wide"))] {
        let query = parse(Text { aggregates, filter: Some("byte < 200"), groups }, &schema);
        let bits = |kernel: &dyn Kernel| {
            try_scan(kernel, &query, &chunks).map(|partial| format!("{:?}", partial.expect("no overflow")))
        };
        assert_eq!(bits(one), bits(other), "{aggregates} by {groups:?}");
    }
}

fn matches_naive_computation(kernel: &dyn Kernel) {
    let (schema, chunks) = chunks(5, &[777, 2_500]);
    let mut rows: Vec<(Value, Value)> = Vec::new();
    for chunk in &chunks {
        let is_alive = |row: &usize| chunk.deleted().is_none_or(|deleted| !deleted.contains(*row));
        rows.extend(
            (0..chunk.rows()).filter(is_alive).map(|row| (chunk.columns()[1].get(row), chunk.columns()[3].get(row))),
        );
    }
    let passing: Vec<i128> = rows
        .iter()
        .filter(|(byte, _)| matches!(byte, Value::I64(number) if *number < 40))
        .filter_map(|(_, wide)| if let Value::I64(number) = wide { Some(i128::from(*number)) } else { None })
        .collect();
    let aggregates = "sum(wide), count(wide), min(wide), max(wide)";
    let query = parse(Text { aggregates, filter: Some("byte < 40"), groups: None }, &schema);
    let Some(got) = try_scan(kernel, &query, &chunks) else { return };
    let got = got.expect("nothing overflows");
    let value = |index: usize| got.groups()[0].states[index].finish(&query.aggregates[index].function);
    assert_eq!(value(0), Value::Wide(passing.iter().sum()), "{}", kernel.name());
    assert_eq!(value(1), Value::I64(passing.len() as i64), "{}", kernel.name());
    let end =
        |number: Option<&i128>| Value::I64(i64::try_from(*number.expect("some pass")).expect("the value is an i64"));
    assert_eq!((value(2), value(3)), (end(passing.iter().min()), end(passing.iter().max())), "{}", kernel.name());
}

fn empty_input_gives_empty_aggregates(kernel: &dyn Kernel) {
    let (schema, chunks) = chunks(6, &[10]);
    for chunks in [&[][..], &chunks[..]] {
        let text = Text { aggregates: "count(), sum(byte), min(x)", filter: Some("byte > 1000"), groups: None };
        let query = parse(text, &schema);
        let Some(got) = try_scan(kernel, &query, chunks) else { return };
        let got = got.expect("nothing overflows");
        let values: Vec<Value> =
            got.groups()[0].states.iter().zip(&query.aggregates).map(|(s, a)| s.finish(&a.function)).collect();
        assert_eq!(values, [Value::I64(0), Value::Missing, Value::Missing], "{}", kernel.name());
        let text = Text { groups: Some("name"), ..text };
        let Some(got) = try_scan(kernel, &parse(text, &schema), chunks) else { return };
        assert_eq!(got.expect("nothing overflows").groups().len(), 0, "{}", kernel.name());
    }
}

/// A chunk with one integer column.
fn column(numbers: &[i64]) -> (Schema, Vec<Arc<Chunk>>) {
    let schema = Schema::parse("n:i64").expect("the schema is valid");
    let mut builder = Builder::new([ValueType::I64]);
    for number in numbers {
        builder.push(0, Cell::Pattern(number.cast_unsigned()));
        builder.end_row();
    }
    (schema, vec![Arc::new(builder.seal(0))])
}

fn extremes_are_exact(kernel: &dyn Kernel) {
    for numbers in [vec![i64::MAX; 1_000], vec![i64::MIN; 1_000], vec![i64::MAX, 1, -i64::MAX], vec![-1, i64::MIN]] {
        let (schema, chunks) = column(&numbers);
        let text = Text { aggregates: "sum(n), min(n), max(n)", filter: Some("n is not null"), groups: None };
        let query = parse(text, &schema);
        let Some(got) = try_scan(kernel, &query, &chunks) else { continue };
        let got = got.expect("sums do not overflow");
        let value = |index: usize| got.groups()[0].states[index].finish(&query.aggregates[index].function);
        let sum: i128 = numbers.iter().map(|number| i128::from(*number)).sum();
        assert_eq!(value(0), Value::Wide(sum), "{}: {numbers:?}", kernel.name());
        assert_eq!(value(1), Value::I64(*numbers.iter().min().expect("some")), "{}", kernel.name());
        assert_eq!(value(2), Value::I64(*numbers.iter().max().expect("some")), "{}", kernel.name());
    }
}

fn overflows_and_limits_are_errors(kernel: &dyn Kernel) {
    let (schema, chunks) = column(&[1, 2, i64::MAX]);
    let scan = |aggregates, filter, groups| {
        kernel.scan(
            &parse(Text { aggregates, filter, groups }, &schema),
            &chunks,
            &Limits { groups_max: 2, ..Limits::default() },
        )
    };
    let overflow = scan("sum(n + 1)", None, None);
    assert!(
        matches!(&overflow, Err(ScanError::Query(QueryError::Overflow { place })) if place.column == 5)
            || matches!(overflow, Err(ScanError::Unable(_))),
        "{}: {overflow:?}",
        kernel.name()
    );
    // The row that would overflow is filtered out.
    let filtered = scan("sum(n + 1)", Some("n < 10"), None);
    assert!(matches!(filtered, Ok(_) | Err(ScanError::Unable(_))), "{}: {filtered:?}", kernel.name());
    let groups = scan("count()", None, Some("n"));
    assert!(
        matches!(&groups, Err(ScanError::Query(QueryError::Limit { limit: "groups_max", .. })))
            || matches!(groups, Err(ScanError::Unable(_))),
        "{}: {groups:?}",
        kernel.name()
    );
}

/// Runs the fixed cases of [`Kernel::select_rows`].
///
/// # Panics
/// If the kernel disagrees, or does not support a case.
pub fn check_rows(kernel: &dyn Kernel) {
    let (schema, chunks) = chunks(9, &[2_113, 1, 64]);
    for (which, filter) in row_filters().into_iter().enumerate() {
        let top = top_n(which % schema.len(), [1, 10, 300][which % 3], which);
        for top in [None, Some(top)] {
            selects_right_rows(kernel, &row_scan(filter, top, &schema), &chunks);
        }
    }
    selects_right_rows(kernel, &row_scan(FILTERS[1], Some(TopN::new(0, 1)), &schema), &[]);
    hostile_numbers_are_ranked(kernel);
    overflow_in_any_live_row_fails_a_selection(kernel);
}

/// Runs one random case of [`Kernel::select_rows`] for each seed.
///
/// # Panics
/// As [`check_rows`].
pub fn check_row_seeds(kernel: &dyn Kernel, seeds: Range<u64>) {
    let (schema, chunks) = chunks(10, &[300, 2_100, 65, 700]);
    let filters = row_filters();
    for seed in seeds {
        let draw = |choice: u64, below: usize| mix(mix(seed) ^ choice) as usize % below;
        let rows = 1 + draw(1, [3, 40, 400, 4_000][draw(2, 4)]);
        let top = if draw(3, 8) == 0 { None } else { Some(top_n(draw(4, schema.len()), rows, draw(5, 4))) };
        selects_right_rows(kernel, &row_scan(filters[draw(6, filters.len())], top, &schema), &chunks[draw(7, 3)..]);
    }
}

/// A device need not compare two text columns.
fn row_filters() -> Vec<Option<&'static str>> {
    FILTERS.into_iter().filter(|filter| *filter != Some("name < place")).collect()
}

/// The two lowest bits of `order` give the direction and the place of missing values.
fn top_n(column: usize, rows: usize, order: usize) -> TopN {
    TopN { column, rows, is_descending: order & 1 != 0, nulls_first: order & 2 != 0 }
}

fn row_scan(filter: Option<&str>, top: Option<TopN>, schema: &Schema) -> RowScan {
    RowScan::new(parse(Text { aggregates: "count()", filter, groups: None }, schema).filter, top)
}

fn selects_right_rows(kernel: &dyn Kernel, scan: &RowScan, chunks: &[Arc<Chunk>]) {
    let case = format!("{} on {scan:?}", kernel.name());
    let (found, _) = kernel.select_rows(scan, chunks).unwrap_or_else(|error| panic!("{case}: {error}"));
    let (passing, _) = Scalar.select_rows(&RowScan::new(scan.filter.clone(), None), chunks).expect("no overflow");
    let Some(top) = scan.top else {
        assert_eq!(found, passing, "{case}");
        return;
    };
    assert!(found.iter().map(Selection::rows).eq(chunks.iter().map(|chunk| chunk.rows())), "{case}");
    let value = |chunk: usize, row: usize| chunks[chunk].columns()[top.column].get(row);
    let sorted = |among: Range<usize>| {
        let mut values: Vec<Value> = Vec::new();
        for chunk in among {
            values.extend(passing[chunk].iter().map(|row| value(chunk, row)));
        }
        values.sort_by(|one, other| top.compare(one, other));
        values
    };
    let of_all = sorted(0..chunks.len());
    for (chunk, found) in found.iter().enumerate() {
        let of_chunk = sorted(chunk..chunk + 1);
        for row in 0..found.rows() {
            let is_top = |values: &[Value]| {
                let last = values.get(top.rows - 1);
                passing[chunk].contains(row) && last.is_none_or(|last| top.compare(&value(chunk, row), last).is_le())
            };
            if found.contains(row) {
                assert!(is_top(&of_chunk), "{case}: surplus row {row} of chunk {chunk}");
            } else {
                assert!(!is_top(&of_all), "{case}: lacks row {row} of chunk {chunk}");
            }
        }
    }
}

fn hostile_numbers_are_ranked(kernel: &dyn Kernel) {
    let floats = [f64::NAN, f64::NEG_INFINITY, f64::INFINITY, f64::MIN, 5e-324, -5e-324, 0.0].map(f64::to_bits);
    let integers = [i64::MAX, i64::MIN, i64::MAX - 1, i64::MIN + 1, 1, -1, 0].map(i64::cast_unsigned);
    for (kind, patterns) in [(ValueType::F64, floats), (ValueType::I64, integers)] {
        // An index past the patterns is a missing value.
        let chunk = |indices: &[usize]| {
            let present: Vec<bool> = indices.iter().map(|index| *index < patterns.len()).collect();
            let values = indices.iter().map(|index| patterns[index % patterns.len()]).collect();
            Arc::new(Chunk::new(0, indices.len(), vec![Column::of_patterns(kind, values, Selection::of(&present))]))
        };
        let chunks = [chunk(&[7, 0, 1, 2, 3, 4, 5, 6, 7, 6]), chunk(&[0, 0]), chunk(&[7, 7]), chunk(&[1, 7])];
        for rows in [1, 3, 6, 9, 12, usize::MAX] {
            for order in 0..4 {
                selects_right_rows(kernel, &RowScan::new(None, Some(top_n(0, rows, order))), &chunks);
            }
        }
    }
}

fn overflow_in_any_live_row_fails_a_selection(kernel: &dyn Kernel) {
    let (schema, mut chunks) = column(&[1, 2]);
    chunks.extend(column(&[3, i64::MAX]).1);
    let scan = row_scan(Some("n + 1 > 0"), Some(TopN::new(0, 1)), &schema);
    let outcome = kernel.select_rows(&scan, &chunks);
    assert!(matches!(outcome, Err(ScanError::Query(QueryError::Overflow { .. }))), "{}: {outcome:?}", kernel.name());
    chunks[1] = Arc::new(chunks[1].without(1).expect("the row is live"));
    selects_right_rows(kernel, &scan, &chunks);
}
