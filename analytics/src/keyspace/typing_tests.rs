//! The typing rules: each rule, and that a scan, a mirror and a file agree.

use super::*;
use crate::{
    LogicalType,
    aggregate::{Merger, Partial},
    executor::{Executor, KernelChoice},
    kernel::{Cpu, Kernel as _},
    limits::Limits,
    load::Dataset,
    query::{Bindings, Statement},
    reader::ReadOptions,
    result::ResultSet,
};
use proptest::prelude::*;
use std::time::Duration;

/// The types of a result, its rows as `a,b; c,d`, and the warnings.
type Outcome = (String, String, Vec<String>);

fn statement(sql: &str) -> Statement {
    Statement::parse(sql, &star_columns(), &Bindings::default()).unwrap()
}

fn plan(sql: &str, schema: &str, indexes: &[(String, LogicalType)]) -> Plan {
    Plan::with_indexes(statement(sql), &[], parse_schema(schema).unwrap().as_ref(), indexes).unwrap()
}

fn key(row: usize) -> Vec<u8> {
    format!("k{row:04}").into_bytes()
}

fn scan(plan: &Plan, values: &[impl AsRef<str>], shards: usize) -> Vec<View> {
    let shard = |first: usize| {
        let mut batch = Batch::new(plan);
        for (row, value) in values.iter().enumerate().skip(first).step_by(shards) {
            batch.push(&key(row), value.as_ref().as_bytes());
        }
        batch.take()
    };
    (0..shards).map(shard).collect()
}

/// A mirror in which every row replaced one with smaller values of other types.
fn mirror(values: &[impl AsRef<str>], indexes: &[(String, LogicalType)]) -> Table {
    let mut table = Table::with_indexes(None, indexes, 0);
    for (row, value) in values.iter().enumerate() {
        table.put(&key(row), [r#"{"x":-99,"y":"!"}"#, r#"{"x":"!","y":[]}"#][row % 2].as_bytes(), None);
        table.put(&key(row), value.as_ref().as_bytes(), None);
    }
    table.settle(0);
    table
}

fn outcome(result: &ResultSet, warnings: Vec<String>) -> Outcome {
    let types: Vec<String> = result.types().iter().map(|it| it.map_or("?".to_owned(), LogicalType::word)).collect();
    let line =
        |row: &Vec<_>| row.iter().enumerate().map(|(index, it)| result.text(index, it)).collect::<Vec<_>>().join(",");
    (types.join(","), result.rows().iter().map(line).collect::<Vec<_>>().join("; "), warnings)
}

fn run(plan: &Plan, views: &[View]) -> Result<(ResultSet, Vec<String>), String> {
    let mut profile = Profile::default();
    for view in views {
        profile.add(&Profile::decode(&view.profile().encode()).unwrap());
    }
    let types = plan.resolve_types(&profile).map_err(|error| error.to_string())?;
    assert!(types.iter().all(|it| ColumnType::from_word(&it.word()) == Some(*it)));
    let bound = plan.bind_types(&types).map_err(|error| error.to_string())?;
    let limits = Limits::default();
    let mut merger = Merger::default();
    for chunk in views.iter().flat_map(|view| view.typed_chunks(&types)) {
        let chunk = bound.program.prepare(&chunk).map_err(|error| error.to_string())?;
        let (partial, _) = Cpu::new(1).scan(bound.program.query(), &[chunk], &limits).map_err(|it| it.to_string())?;
        merger.push(partial, &limits).unwrap();
    }
    let partial = merger.finish(&limits).unwrap().unwrap_or_else(|| Partial::new(bound.program.query()));
    let (result, of_star) = plan.expand_star(bound.program.finish(&partial).unwrap()).map_err(|it| it.to_string())?;
    Ok((result, plan.warnings(&profile, &types).iter().chain(&of_star).map(Warning::to_string).collect()))
}

fn answer(plan: &Plan, views: &[View]) -> Result<Outcome, String> {
    run(plan, views).map(|(result, warnings)| outcome(&result, warnings))
}

fn over_file(sql: &str, values: &[String]) -> Result<Outcome, String> {
    let file = tempfile::Builder::new().suffix(".jsonl").tempfile().unwrap();
    std::fs::write(&file, values.join("\n")).unwrap();
    let statement = statement(sql);
    let mut dataset = Dataset::read(file.path(), &ReadOptions::default(), Some(&statement.columns().unwrap())).unwrap();
    dataset.check(&statement).map_err(|error| error.to_string())?;
    let executor = Executor::on_demand(Cpu::new(1), crate::executor::open_device);
    let result = dataset.run(&statement, (&executor, KernelChoice::Cpu), usize::MAX, &|| Duration::ZERO);
    Ok(outcome(&result.map_err(|error| error.to_string())?.answer, dataset.warnings(|_| true)))
}

/// Objects whose field `x` has the values between the bars.
fn objects(values: &str) -> Vec<String> {
    values.split('|').map(|value| format!(r#"{{"x":{value}}}"#)).collect()
}

#[test]
fn each_rule_gives_its_answer_and_its_warning() {
    let dates = r#""2024-03-01T23:30:00-05:00"|""|"2024-01-15T10:00:00Z""#;
    for (query, values, rows, warning) in [
        ("sum(x)", "1|2.5|null", "3.5", ""),
        ("sum(x)", r#"1|2|"NA""#, "3", "1 value read as null instead of i64, such as `NA`"),
        ("x ORDER BY x DESC LIMIT 1", r#"9|""|100"#, "100", "such as the empty string"),
        ("x ORDER BY x DESC LIMIT 1", r#"9|"25"|100"#, "100", "1 value in quotes read as i64, such as `25`"),
        ("x ORDER BY x DESC LIMIT 1", r#""9"|"100""#, "9", "2 values ordered as text"),
        ("count(DISTINCT x), max(x)", r#""1.9"|"1.10"|"1.1""#, "3,1.9", "in quotes read as f64"),
        ("x WHERE x > 0 GROUP BY x", r#""00501"|"501""#, "00501; 501", "as a code read as i64, such as `00501`"),
        ("count(DISTINCT x)", r#"1|"1""#, "1", "1 value of another type read as text"),
        ("count(DISTINCT x)", "9007199254740993|9007199254740992|1.0", "3", "read as text"),
        ("count(*) WHERE x > 2", "9007199254740993|1.5", "1", "rounded to f64, such as `9007199254740993`"),
        ("count(DISTINCT x)", "1.000000000000000001|1.0", "1", "rounded to f64, such as `1.000000000000000001`"),
        ("coalesce(x, 0)", r#""007""#, "7", "as a code"),
        ("max(x)", r#""2024-01-02"|"2024-01-01""#, "2024-01-02", ""),
        ("count(DISTINCT x)", r#""2024-01-01"|"2024-01-01T00:00:00Z""#, "1", "read as midnight"),
        ("x", r#""2024-01-01T00:00:00.000000001Z""#, "2024-01-01T00:00:00Z", "cut to microseconds"),
        ("count(*) WHERE x < '2024-02-01'", dates, "1", "read as null instead of timestamp"),
        ("count(*) WHERE month(x) = 1", dates, "1", "read as null instead of timestamp"),
        ("max(x)", r#""PT90S"|"PT300S""#, "00:05:00", ""),
        ("count(*) WHERE x", r#""t"|"f"|true"#, "2", "read as text"),
        ("x WHERE x IS NOT NULL", r#"[1, 2]|{"a": "b c"}|null"#, r#"[1,2]; {"a":"b c"}"#, ""),
        ("count(x)", r#"[1]|"a""#, "2", "such as `[…]`"),
        ("max(len(x))", r#"[1,2]|{"a":1}"#, "2", "1 value read as null instead of an array"),
        ("len(x)", r#"{"a":1}"#, "", "instead of an array"),
        ("sum(x)", r#"4|{"a":1}"#, "4", "such as `{…}`"),
    ] {
        let clauses = query.find(" WHERE").or(query.find(" ORDER")).unwrap_or(query.len());
        let sql = format!("SELECT {} FROM ks{}", &query[..clauses], &query[clauses..]);
        let plan = plan(&sql, "", &[]);
        let (_, found, warnings) = answer(&plan, &scan(&plan, &objects(values), 2)).unwrap();
        assert_eq!(found, rows, "{sql} over {values}");
        assert_eq!(warnings.is_empty(), warning.is_empty(), "{sql} over {values}: {warnings:?}");
        assert!(warnings.concat().contains(warning), "{sql} over {values}: {warnings:?}");
    }
}

#[test]
fn field_that_the_query_tests_for_null_may_be_absent() {
    for filter in ["gone IS NULL OR gone > now()", "ks.gone IS NULL", "coalesce(gone, 0) = 0", "gone IS NOT TRUE"] {
        let sql = format!("SELECT x FROM ks WHERE {filter}");
        let (_, rows, warnings) = over_collections(&sql, &[(RowKind::Plain, r#"{"x":1}"#)], &[]);
        assert_eq!(rows, "1", "{sql}");
        assert!(matches!(&warnings[..], [only] if only.starts_with("`gone`: no row")), "{sql}: {warnings:?}");
    }
}

#[test]
fn dotted_name_that_hides_a_field_warns() {
    // The decoder meets the first member of the last row twice.
    let values = [r#"{"a.b":1,"a":{"b":2}}"#, r#"{"a":{"b":3}}"#, r#"{"a.b":4,  "c":0}"#];
    let rows = values.map(|value| (RowKind::Plain, value));
    let found = over_collections("SELECT a.b FROM ks", &rows, &[]);
    assert!(matches!(&found.2[..], [only] if only.starts_with("`a.b`: 1 value hidden")), "{found:?}");
    assert_eq!(over_collections("SELECT * FROM ks", &rows, &[]).2, found.2);
    assert_eq!(over_file("SELECT a.b FROM ks", &values.map(str::to_owned)).unwrap(), found);
}

#[test]
fn index_that_changes_values_warns_unless_a_schema_confirms_it() {
    for (items, value, logical, warns) in [
        ("max(x)", "95", LogicalType::Text, true),
        ("*", "true", LogicalType::Text, true),
        ("max(x)", r#""2024-01-01T10:00:00+02:00""#, LogicalType::Text, true),
        ("x", r#""007""#, LogicalType::I64, true),
        ("x", "9007199254740993", LogicalType::F64, true),
        ("x", r#""95""#, LogicalType::Text, false),
        ("max(x)", "95", LogicalType::I64, false),
    ] {
        let sql = format!("SELECT {items} FROM ks");
        let values = objects(value);
        let indexes = [("x".to_owned(), logical)];
        let warnings = over_collections(&sql, &[(RowKind::Plain, values[0].as_str())], &indexes).2;
        assert_eq!(warnings.concat().contains("because of the index"), warns, "{value} as {logical}: {warnings:?}");
        let confirmed = plan(&sql, &format!("x:{logical}"), &indexes);
        assert!(answer(&confirmed, &scan(&confirmed, &values, 1)).unwrap().2.is_empty());
    }
    let sum = plan("SELECT sum(x) FROM ks", "", &[("x".to_owned(), LogicalType::Text)]);
    assert!(answer(&sum, &scan(&sum, &objects("95"), 1)).unwrap_err().contains("the index on `x`"));
}

#[test]
fn declared_types_convert_and_warn() {
    let plan = plan("SELECT p, t, i, j, d FROM ks", "p:decimal(5,2),t:time,i:interval,j:json,d:date", &[]);
    let values = [r#"{"p":1.5,"t":"09:30:00","i":"PT300S","j":"a","d":"2024-01-01T00:00:00Z"}"#, r#"{"p":0.001}"#];
    let (types, rows, warnings) = answer(&plan, &scan(&plan, &values, 1)).unwrap();
    assert_eq!(types, "decimal(5,2),time,interval,json,date");
    assert_eq!(rows, r#"1.50,09:30:00,00:05:00,"a",2024-01-01; ,,,,"#);
    assert!(matches!(&warnings[..], [only] if only.contains("null instead of decimal(5,2), such as `0.001`")));
}

#[test]
fn declared_integer_holds_a_whole_float() {
    let values = objects(r#"7|7.0|"7e0"|7.5"#);
    let sql = "SELECT count(*) FROM ks WHERE x = 7";
    let indexed = plan(sql, "", &[("x".to_owned(), LogicalType::I64)]);
    assert_eq!(answer(&indexed, &scan(&indexed, &values, 1)).unwrap().1, "3");
    let declared = plan(sql, "x:i64", &[]);
    assert_eq!(answer(&declared, &scan(&declared, &values, 1)).unwrap().1, "3");
}

#[test]
fn qualified_name_is_a_nested_field_where_rows_have_one() {
    let plan = plan("SELECT user.id FROM user", "", &[]);
    let rows = |value| answer(&plan, &scan(&plan, &[value], 1)).map(|(_, rows, _)| rows);
    assert_eq!(rows(r#"{"id":1}"#).unwrap(), "1");
    assert_eq!(rows(r#"{"id":1,"user":{"id":2}}"#).unwrap(), "2");
    assert_eq!(rows(r#"{"user":{"id":2}}"#).unwrap(), "2");
    assert!(rows(r#"{"di":1}"#).unwrap_err().contains("there is no column `id`"));
}

#[test]
fn mirror_sums_counters_beside_documents_that_it_does_not_keep() {
    let long = format!(r#"{{"tags":["{}"]}}"#, "a".repeat(2_000));
    let values = ["7", long.as_str(), "5"];
    let table = mirror(&values, &[]);
    let sum = plan("SELECT sum(_value) FROM ks", "", &[]);
    let scanned = answer(&sum, &scan(&sum, &values, 2));
    assert_eq!(scanned.as_ref().unwrap().1, "12");
    assert_eq!(answer(&sum, &[table.view(&sum).unwrap()]), scanned);
    for column in ["_value", "tags", "*"] {
        assert_eq!(table.view(&plan(&format!("SELECT {column} FROM ks"), "", &[])).unwrap_err(), column);
    }
}

#[test]
fn selected_rows_alone_decide_the_types() {
    let values = [r#"{"x":1}"#, r#"{"x":"a","y":2}"#];
    let lookup = plan("SELECT x + 1, y FROM ks WHERE _key = 'k0000'", "", &[]);
    let (_, rows, warnings) = answer(&lookup, &scan(&lookup, &values, 2)).unwrap();
    assert_eq!(rows, "2,");
    assert!(matches!(&warnings[..], [only] if only.starts_with("`y`: no row that the query read")));
    let dirty = plan("SELECT x, x + 1, x = 'a' FROM ks WHERE _key = 'k0001'", "", &[]);
    let (_, rows, warnings) = answer(&dirty, &scan(&dirty, &values, 1)).unwrap();
    assert_eq!(rows, "a,,true");
    assert!(matches!(&warnings[..], [only] if only.contains("null instead of i64, such as `a`")));
    let miss = plan("SELECT lower(x), y FROM ks WHERE _key = 'none'", "", &[]);
    let (_, rows, warnings) = answer(&miss, &scan(&miss, &values, 1)).unwrap();
    assert_eq!((rows.as_str(), warnings.len()), ("", 0));
}

#[test]
fn limit_stops_early_only_if_the_selection_is_the_whole_filter() {
    let indexes = [("x".to_owned(), LogicalType::I64)];
    for (clauses, limit) in [
        ("LIMIT 5", Some(1_000)),
        ("WHERE _key LIKE 'k%' LIMIT 2000", Some(2_000)),
        ("LIMIT 10 OFFSET 0", None),
        ("WHERE x IN (1, 2) LIMIT 5", Some(1_000)),
        ("WHERE x > 1 LIMIT 5", None),
        ("WHERE x = 1 AND y = 1 LIMIT 5", None),
        ("WHERE _key LIKE 'k%1' LIMIT 5", None),
        ("ORDER BY x LIMIT 5", None),
    ] {
        assert_eq!(plan(&format!("SELECT x FROM ks {clauses}"), "", &indexes).row_limit(), limit, "{clauses}");
    }
    let first = plan("SELECT x FROM ks LIMIT 5", "", &[]);
    assert_eq!(scan(&first, &vec!["{}"; 1_200], 1)[0].profile().rows, 1_000);
}

#[test]
fn condition_that_admits_every_key_is_no_selection() {
    assert!(!plan("SELECT x FROM ks WHERE _key LIKE '%1%'", "", &[]).selects_rows());
    assert!(plan("SELECT x FROM ks WHERE _key LIKE 'k%1%'", "", &[]).selects_rows());
}

#[test]
fn star_shows_the_fields_of_the_result() {
    let values = [r#"{"id":1,"user":{"age":3},"tags":[]}"#, r#"{"name":"Ann","day":"2024-01-01"}"#, "7"];
    for (filter, expected) in [
        ("_key = 'k0001'", "name,day\nAnn,2024-01-01\n"),
        ("id = 1", "id,user.age,tags\n1,3,[]\n"),
        ("_key > 'k0000'", "_key,_value,name,day\nk0001,,Ann,2024-01-01\nk0002,7,,\n"),
        ("id = 2", "_key,_value\n"),
    ] {
        let plan = plan(&format!("SELECT * FROM ks WHERE {filter}"), "", &[]);
        let mut csv = Vec::new();
        run(&plan, &scan(&plan, &values, 2)).unwrap().0.write_csv(&mut csv).unwrap();
        assert_eq!(String::from_utf8(csv).unwrap(), expected);
    }
    for text in ["SELECT DISTINCT *", "SELECT * ORDER BY a, 2", "SELECT * ORDER BY ALL", "SELECT * GROUP BY a"] {
        assert!(star_needs_names(text), "{text}");
    }
    assert!(!star_needs_names("SELECT *, 1 WHERE a IN (1, 2) ORDER BY round(a, 1) LIMIT 1, 2"));
}

const VALUES: &[&str] = &[
    "1",
    "-7",
    "7",
    "7.0",
    "2.5",
    "1e2",
    "9007199254740993",
    "0.1000000000000000001",
    "true",
    "null",
    r#""7""#,
    r#""007""#,
    r#""""#,
    r#""a""#,
    r#""\u0061""#,
    r#""\ud800""#,
    r#""t""#,
    r#""2013-01-01""#,
    r#""2013-01-01T10:00:00+02:00""#,
    r#""PT5S""#,
    "[1, 7]",
    r#"{"z":7}"#,
    r#"{ "z" : "a" }"#,
];

/// Rows whose columns draw from a few of [`VALUES`] each, so that some are of one type.
fn rows() -> impl Strategy<Value = Vec<String>> {
    let some = || prop::sample::subsequence(VALUES, 1..4);
    (some(), some()).prop_flat_map(|(x, y)| {
        let row = (prop::sample::select(x), prop::sample::select(y));
        prop::collection::vec(row.prop_map(|(x, y)| format!(r#"{{"x":{x},"y":{y}}}"#)), 1..9)
    })
}

/// A failed cast quotes the first bad value that it meets, which depends on how the rows are sharded.
fn without_example(mut error: String) -> String {
    if let (Some(start), Some(end)) = (error.find('`'), error.rfind("` is not ")) {
        error.replace_range(start..=end, "");
    }
    error
}

proptest! {
    #[test]
    fn scan_mirror_and_file_agree(values in rows(), shards in 1..4_usize) {
        let table = mirror(&values, &[]);
        for sql in [
            "SELECT x, y FROM ks",
            "SELECT x FROM ks ORDER BY x DESC",
            "SELECT y, count(x), min(x), max(x) FROM ks GROUP BY y",
            "SELECT x, count(*) FROM ks WHERE x > 1 GROUP BY x",
            "SELECT count(*) FROM ks WHERE x < y",
            "SELECT count(*) FROM ks WHERE x + 1 > 2 AND y >= '2013-01-01'",
            "SELECT len(x), year(y) FROM ks",
        ] {
            let plan = plan(sql, "", &[]);
            let scanned = answer(&plan, &scan(&plan, &values, shards)).map_err(without_example);
            let mirrored = answer(&plan, &[table.view(&plan).unwrap().select(&plan)]).map_err(without_example);
            prop_assert_eq!(&mirrored, &scanned, "{}", sql);
            // A file's refusal goes on to name a flag.
            prop_assert_eq!(over_file(sql, &values).ok(), scanned.ok(), "{}", sql);
        }
    }

    #[test]
    fn index_selects_what_the_filter_passes(
        values in rows(),
        field in prop::sample::select(&["x", "x.z"][..]),
        (word, constants) in prop::sample::select(&[
            ("text", "'7', 'a', '2.5'"),
            ("i64", "7, '1', 1.0"),
            ("f64", "7, 2.5, 1e2"),
            ("bool", "true"),
            ("date", "'2013-01-01'"),
            ("timestamp", "'2013-01-01 08:00'"),
            ("decimal(9,2)", "7, 2.5"),
        ][..]),
    ) {
        let indexes = [(field.to_owned(), LogicalType::from_word(word).unwrap())];
        let sql = format!("SELECT _key FROM ks WHERE {field} IN ({constants}) AND _key <> 'k0001'");
        let indexed = plan(&sql, "", &indexes);
        prop_assert_eq!(indexed.index_conditions().len(), 1);
        let views = scan(&indexed, &values, 2);
        let scanned = answer(&indexed, &views).unwrap();
        let mirrored = mirror(&values, &indexes).view(&indexed).unwrap().select(&indexed);
        prop_assert_eq!(&answer(&indexed, &[mirrored]).unwrap(), &scanned);
        let declared = plan(&sql, &format!("{field}:{word}"), &[]);
        prop_assert_eq!(&answer(&declared, &scan(&declared, &values, 1)).unwrap().1, &scanned.1);
        let selected: u64 = views.iter().map(|view| view.profile().rows).sum();
        prop_assert_eq!(selected as usize, scanned.1.matches('k').count());
    }

    #[test]
    fn extractor_agrees_with_the_decoder(
        members in prop::collection::vec(
            (prop::sample::select(&["x", "x.z", r"\u0078", "y", r"\ud800"][..]), prop::sample::select(VALUES)),
            0..4,
        ),
        end in prop::sample::select(&["}", " }\n", "", "}}"][..]),
    ) {
        let members: Vec<String> = members.iter().map(|(name, value)| format!(r#""{name}":{value}"#)).collect();
        let value = format!("{{{}{end}", members.join(","));
        for (field, logical) in [("x", LogicalType::Text), ("x.z", LogicalType::I64), ("_value", LogicalType::Text)] {
            let plan = plan(&format!("SELECT {field} FROM ks"), &format!("{field}:{logical}"), &[]);
            let view = &scan(&plan, &[&value], 1)[0];
            let expected = match view.typed_chunks(&[logical.into()])[0].columns()[0].get(0) {
                crate::Value::Text(text) => (Extracted::Term, text.as_bytes().to_vec()),
                crate::Value::I64(number) => (Extracted::Term, number.to_be_bytes().to_vec()),
                _ if view.profile().column(0).others > 0 => (Extracted::LeftOut, Vec::new()),
                _ => (Extracted::Absent, Vec::new()),
            };
            let mut term = vec![1];
            let extracted = Extractor::new(field, logical).unwrap().extract(value.as_bytes(), &mut term);
            prop_assert_eq!((extracted, term), expected, "{} of {}", field, value);
        }
    }
}

/// The answer over rows of these kinds, on which two shards of a scan and a compacted mirror must agree.
fn over_collections(sql: &str, rows: &[(RowKind, &str)], indexes: &[(String, LogicalType)]) -> Outcome {
    let plan = plan(sql, "", indexes);
    let mut batches = [Batch::new(&plan), Batch::new(&plan)];
    let mut table = Table::with_indexes(None, indexes, 0);
    for (row, (kind, value)) in rows.iter().enumerate() {
        batches[row % 2].push_as(&key(row), value.as_bytes(), *kind);
        table.put_as(&key(row), b"{}", RowKind::LargeHash, None);
        table.put_as(&key(row), value.as_bytes(), *kind, None);
    }
    table.settle(0);
    while table.compact(true) {}
    let scanned = answer(&plan, &batches.map(|mut batch| batch.take())).unwrap();
    if let Ok(view) = table.view(&plan) {
        assert_eq!(answer(&plan, &[view.select(&plan)]).unwrap(), scanned, "{sql}");
    }
    scanned
}

#[test]
fn fields_of_hashes_are_typed_as_cells() {
    let hashes = [
        (RowKind::Hash, r#"{"n":"9","price":"1.50","zip":"00501"}"#),
        (RowKind::Hash, r#"{"n":"100","price":"2","zip":"10115"}"#),
    ];
    for (sql, rows) in [
        ("SELECT sum(price)", "3.5"),
        ("SELECT n, zip ORDER BY n DESC", "100,10115; 9,00501"),
        ("SELECT * WHERE n < 10", "9,1.5,00501"),
    ] {
        let (_, found, warnings) = over_collections(sql, &hashes, &[]);
        assert_eq!((found.as_str(), warnings.len()), (rows, 0), "{sql}: {warnings:?}");
    }
    // A document says that its string is one.
    let mixed = [hashes[0], (RowKind::Plain, r#"{"n":"100"}"#)];
    assert_eq!(over_collections("SELECT n ORDER BY n", &mixed, &[]).1, "100; 9");
}

#[test]
fn summaries_have_no_columns_and_warn() {
    let summary = r#"{"$collection":"hash","count":5000}"#;
    let rows = [(RowKind::Hash, r#"{"count":"7"}"#), (RowKind::LargeArray, summary), (RowKind::LargeHash, summary)];
    let (_, found, warnings) = over_collections(r#"SELECT count(*), sum("count")"#, &rows, &[]);
    assert_eq!(found, "3,7");
    assert!(warnings[0].contains("2 values left out, such as that of the key `k0001`"), "{warnings:?}");
    let indexes = [("count".to_owned(), LogicalType::I64)];
    let (_, found, warnings) = over_collections(r#"SELECT count(*) WHERE "count" IN (7, 5000)"#, &rows, &indexes);
    assert_eq!(found, "1");
    assert!(warnings[0].contains("1 value left out, such as that of the key `k0002`"), "{warnings:?}");
    assert!(over_collections("SELECT count(*)", &rows, &[]).2.is_empty());
}
