//! No index, mirror, sharding or executor changes the rows, the columns or the types of an answer.

use super::{fixture::*, *};
use crate::{
    LogicalType,
    executor::{Executor, KernelChoice},
    kernel::Cpu,
    load::Dataset,
    reader::ReadOptions,
};
use proptest::{prelude::*, sample::select};
use std::{sync::LazyLock, time::Duration};

const VALUES: &[&str] = &[
    "1",
    "-7",
    "7",
    "7.0",
    "2.5",
    "1e2",
    "9007199254740992",
    "9007199254740993",
    "0.1000000000000000001",
    "true",
    "null",
    r#""7""#,
    r#""007""#,
    r#""2.50""#,
    r#""""#,
    r#""a""#,
    r#""\u0061""#,
    r#""\ud800""#,
    r#""t""#,
    r#""2013-01-01""#,
    r#""2013-01-01T10:00:00+02:00""#,
    r#""9/30/2023""#,
    r#""PT5S""#,
    "[1, 7]",
    r#"{"z":7}"#,
    r#"{ "z" : "a" }"#,
];

const STATEMENTS: &[&str] = &[
    "SELECT x, y FROM ks WHERE {}",
    "SELECT * FROM ks WHERE {}",
    "SELECT _key FROM ks WHERE {}",
    "SELECT y FROM ks WHERE {} LIMIT 2",
    "SELECT x FROM ks WHERE {} ORDER BY x DESC, _key",
    "SELECT y, count(x), min(x), max(x) FROM ks WHERE {} GROUP BY y",
    "SELECT count(*), sum(y) FROM ks WHERE {}",
    "SELECT count(DISTINCT x), sum(try_cast(y AS bigint)) FROM ks WHERE {}",
    "SELECT len(x), year(y) FROM ks WHERE {}",
];

const CONDITIONS: &[&str] = &[
    "true",
    "x > 1",
    "x < y",
    "x + 1 > 2 AND y >= '2013-01-01'",
    "x = 7",
    "x = 7 AND y > 0",
    "x = 8",
    "x = 9007199254740993",
    "x IN (1, 2.5, 1e2)",
    "x = 'a'",
    "x IN ('7', '2.5', '')",
    "x = true",
    "x = '2013-01-01'",
    "x = TIMESTAMP '2013-01-01 08:00'",
    "x = 'a' AND y = 7",
    "x.z = 7",
    "x.z IN ('a', '7')",
    "x = 7 AND _key > 'k0001'",
];

const TYPES: &[&str] = &["text", "i64", "f64", "bool", "date", "timestamp", "interval", "decimal(9,2)"];

const EXECUTORS: &[KernelChoice] = &[
    KernelChoice::Scalar,
    KernelChoice::Cpu,
    #[cfg(feature = "gpu")]
    KernelChoice::Cuda,
];

static EXECUTOR: LazyLock<Executor> = LazyLock::new(|| {
    #[cfg(feature = "gpu")]
    let device = crate::kernel::cuda::Emulator::new(16 << 20).open_device();
    #[cfg(not(feature = "gpu"))]
    let device = Err("no GPU support".to_owned());
    Executor::new(Cpu::new(1), device)
});

/// Objects whose fields draw from a few of [`VALUES`] each, so that some are of one type.
fn objects() -> impl Strategy<Value = Vec<String>> {
    let some = || prop::sample::subsequence(VALUES, 1..4);
    (some(), some()).prop_flat_map(|(x, y)| {
        prop::collection::vec((select(x), select(y)).prop_map(|(x, y)| format!(r#"{{"x":{x},"y":{y}}}"#)), 1..9)
    })
}

/// The rows of a keyspace. Some begin with a whole sample, so that the others count only if they are selected.
fn keyspace() -> impl Strategy<Value = Vec<(RowKind, String)>> {
    let odd = select(&[
        (RowKind::Plain, r#"{"y":1}"#),
        (RowKind::Plain, r#"{"x":NaN,"y":1}"#),
        (RowKind::Plain, r#"{"x":7"#),
        (RowKind::Plain, "7"),
        (RowKind::Hash, r#"{"x":"7","y":"2.5"}"#),
        (RowKind::LargeHash, r#"{"$collection":"hash","count":5000}"#),
    ]);
    let sampled = prop::option::weighted(0.2, objects());
    (sampled, objects(), prop::option::weighted(0.2, odd)).prop_map(|(sampled, others, odd)| {
        let sampled = sampled.into_iter().flat_map(|rows| rows.into_iter().cycle().take(Sample::ROWS_MAX));
        let plain = sampled.chain(others).map(|value| (RowKind::Plain, value));
        plain.chain(odd.map(|(kind, value)| (kind, value.to_owned()))).collect()
    })
}

/// How a replica finds its rows.
#[derive(Clone, Copy, Debug)]
enum Path {
    Scan,
    /// With indexes of this type on `x` and `x.z`.
    Index(&'static str),
    Mirror,
}

fn paths() -> impl Strategy<Value = Vec<Path>> {
    prop::collection::vec(prop_oneof![Just(Path::Scan), select(TYPES).prop_map(Path::Index), Just(Path::Mirror)], 1..4)
}

type Row<'a> = (Vec<u8>, RowKind, &'a str);

fn scan<'a>(plan: &Plan, rows: impl Iterator<Item = &'a Row<'a>>) -> View {
    scan_first(plan, plan.row_limit(), rows)
}

fn scan_first<'a>(plan: &Plan, limit: Option<u64>, rows: impl Iterator<Item = &'a Row<'a>>) -> View {
    let mut batch = Batch::new(plan).with_row_limit(limit);
    for (key, kind, value) in rows {
        batch.push_as(key, value.as_bytes(), *kind);
    }
    batch.take()
}

/// Reads the candidates of the plan's first lookup, as storage lists them.
fn look_up(plan: Plan, limit: Option<u64>, logical: LogicalType, rows: &[Row<'_>]) -> View {
    let plan = plan.with_indexes(&[("x".to_owned(), logical), ("x.z".to_owned(), logical)]);
    let Some(lookup) = plan.index_lookups().first() else { return scan_first(&plan, limit, rows.iter()) };
    let extractor = Extractor::new(&lookup.field, logical).unwrap();
    let is_candidate = |(_, kind, value): &&Row<'_>| {
        let mut term = Vec::new();
        match extractor.extract(value.as_bytes(), &mut term) {
            _ if *kind == RowKind::LargeHash => true,
            Extracted::Term => lookup.terms.contains(&term),
            Extracted::OtherType => true,
            Extracted::Absent => false,
        }
    };
    scan_first(&plan, limit, rows.iter().filter(is_candidate))
}

/// Reads a mirror in which every row has replaced one with values of other types.
fn mirror(plan: &Plan, limit: Option<u64>, schema: &str, rows: &[Row<'_>]) -> View {
    let mut table = Table::new(parse_schema(schema).unwrap().as_ref(), 0);
    for (row, (key, kind, value)) in rows.iter().enumerate() {
        table.put(key, [r#"{"x":-99,"y":"!"}"#, r#"{"x":"!","y":[]}"#][row % 2].as_bytes(), None);
        table.put_as(key, value.as_bytes(), *kind, None);
    }
    table.settle(0);
    let Ok(view) = table.view(plan) else { return scan_first(plan, limit, rows.iter()) };
    let hints = plan.sampled_types().unwrap_or_default();
    if let Some(limit) = limit {
        view.select_first(plan, limit, <[u8]>::to_vec)
    } else if plan.selects_rows() && plan.ignores_selection_of(&view.profile(), &hints) {
        view
    } else {
        view.select(plan)
    }
}

fn over_file(sql: &str, values: &[String]) -> Result<Outcome, String> {
    let file = tempfile::Builder::new().suffix(".jsonl").tempfile().unwrap();
    std::fs::write(&file, values.join("\n")).unwrap();
    let statement = statement(sql);
    let mut dataset = Dataset::read(file.path(), &ReadOptions::default(), Some(&statement.columns().unwrap())).unwrap();
    dataset.check(&statement).map_err(|error| error.to_string())?;
    let result = dataset.run(&statement, (&cpu(), KernelChoice::Cpu), usize::MAX, &|| Duration::ZERO);
    Ok(Outcome::new(&result.map_err(|error| error.to_string())?.answer, dataset.warnings(|_| true)))
}

fn numbered(rows: &[(RowKind, String)]) -> Vec<Row<'_>> {
    rows.iter().enumerate().map(|(row, (kind, value))| (key(row), *kind, value.as_str())).collect()
}

proptest! {
    #[test]
    fn answer_does_not_depend_on_indexes_mirrors_shards_or_executors(
        rows in keyspace(),
        paths in paths(),
        (statement, condition) in (select(STATEMENTS), select(CONDITIONS)),
        declared in prop::option::weighted(0.2, select(TYPES)),
        choice in select(EXECUTORS),
    ) {
        let sql = statement.replace("{}", condition);
        let schema = declared.map(|word| format!("x:{word}")).unwrap_or_default();
        let sample = sample_of(rows.iter().map(|(kind, value)| (*kind, value)));
        let rows = numbered(&rows);
        let plan = plan(&sql, &schema, &sample);
        let mut limit = plan.row_limit();
        let read = |(shard, path): (usize, &Path)| {
            // An early `LIMIT` depends on the order of a scan, which a split keeps.
            let rows: Vec<Row<'_>> = match limit {
                Some(_) => rows.chunks(rows.len().div_ceil(paths.len())).nth(shard).unwrap_or_default().to_vec(),
                None => rows.iter().skip(shard).step_by(paths.len()).cloned().collect(),
            };
            let view = match path {
                Path::Scan => scan_first(&plan, limit, rows.iter()),
                Path::Index(word) => {
                    let logical = LogicalType::from_word(word).unwrap();
                    look_up(fixture::plan(&sql, &schema, &sample), limit, logical, &rows)
                }
                Path::Mirror => mirror(&plan, limit, &schema, &rows),
            };
            limit = limit.map(|limit| limit - view.accepted_rows(&plan));
            view
        };
        let shards: Vec<View> = paths.iter().enumerate().map(read).collect();
        let expected = answer(&plan, &[scan(&plan, rows.iter())]);
        let found = answer_with(&plan, &shards, &EXECUTOR, choice);
        // A refusal may name another of several bad values.
        prop_assert_eq!(found.as_ref().ok(), expected.as_ref().ok(), "{}: {:?} and {:?}", sql, found, expected);
    }

    /// A file has no selection, so this also shows that a condition selects every row that it passes.
    #[test]
    fn keyspace_answers_as_a_file(
        values in objects(),
        statement in select(STATEMENTS),
        condition in select(CONDITIONS),
    ) {
        let sql = statement.replace("{}", condition).replace(", _key", "");
        prop_assume!(!sql.contains("_key") && !sql.contains("SELECT *"));
        let rows: Vec<_> = values.iter().map(|value| (RowKind::Plain, value.clone())).collect();
        let plan = plan(&sql, "", &sample_of(rows.clone()));
        let found = answer(&plan, &[scan(&plan, numbered(&rows).iter())]);
        let expected = over_file(&sql, &values);
        // A bad value fails a query over a keyspace only in a row that it selects.
        if expected.is_ok() || !plan.selects_rows() {
            prop_assert_eq!(found.as_ref().ok(), expected.as_ref().ok(), "{}: {:?} and {:?}", sql, found, expected);
        }
    }

    #[test]
    fn index_finds_the_rows_of_a_scan_in_any_object(
        members in prop::collection::vec((select(&["x", "x.z", r"\u0078", "y", r"\ud800"]), select(VALUES)), 0..4),
        end in select(&["}", " }\n", "", "}}"]),
        condition in select(CONDITIONS),
        word in select(TYPES),
    ) {
        let members: Vec<String> = members.iter().map(|(name, value)| format!(r#""{name}":{value}"#)).collect();
        let value = format!("{{{}{end}", members.join(","));
        let rows = [(key(2), RowKind::Plain, value.as_str())];
        let plan = || plan(&format!("SELECT _key FROM ks WHERE {condition}"), "", &Default::default());
        let found = look_up(plan(), None, LogicalType::from_word(word).unwrap(), &rows);
        prop_assert_eq!(found.profile().rows, scan(&plan(), rows.iter()).profile().rows, "{}", value);
    }
}
