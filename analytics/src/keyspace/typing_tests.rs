//! The typing rules, one by one.

use super::{fixture::*, *};

/// The answer over rows of these kinds, on which two shards of a scan and a compacted mirror must agree.
fn over_rows(sql: &str, schema: &str, rows: &[(RowKind, &str)]) -> Result<Outcome, String> {
    let plan = plan(sql, schema, &sample_of(rows.iter().copied()));
    let mut batches = [Batch::new(&plan), Batch::new(&plan)];
    let mut table = Table::new(parse_schema(schema).unwrap().as_ref(), 0);
    for (row, (kind, value)) in rows.iter().enumerate() {
        batches[row % 2].push_as(&key(row), value.as_bytes(), *kind);
        table.put_as(&key(row), b"{}", RowKind::LargeHash, None);
        table.put_as(&key(row), value.as_bytes(), *kind, None);
    }
    table.settle(0);
    while table.compact(true) {}
    let scanned = answer(&plan, &batches.map(|mut batch| batch.take()));
    if let Ok(view) = table.view(&plan) {
        assert_eq!(answer(&plan, &[view.select(&plan)]).ok().as_ref(), scanned.as_ref().ok(), "{sql}");
    }
    scanned
}

fn over_values(sql: &str, schema: &str, values: &[impl AsRef<str>]) -> Result<Outcome, String> {
    over_rows(sql, schema, &values.iter().map(|value| (RowKind::Plain, value.as_ref())).collect::<Vec<_>>())
}

/// Objects whose field `x` has the values between the bars.
fn objects(values: &str) -> Vec<String> {
    values.split('|').map(|value| format!(r#"{{"x":{value}}}"#)).collect()
}

#[test]
fn values_that_convert_give_an_answer_without_a_warning() {
    for (query, values, rows) in [
        ("sum(x)", "1|2.5|null", "3.5"),
        ("sum(try_cast(x AS bigint))", r#"1|2|"NA""#, "3"),
        ("sum(try_cast(x AS double))", "1|NaN", "1.0"),
        ("count(*)", "1|NaN", "2"),
        ("x ORDER BY x DESC LIMIT 1", r#"9|"25"|100"#, "100"),
        ("x ORDER BY x DESC LIMIT 1", r#""09"|"a"|"b""#, "b"),
        ("count(DISTINCT x)", r#""1.9"|"1.10"|"1.1""#, "3"),
        ("x WHERE x > 0 GROUP BY x", r#""00501"|"501""#, "00501; 501"),
        ("count(DISTINCT x)", "9007199254740993|9007199254740992|1.0", "3"),
        ("count(*) WHERE x >= 9007199254740993", "9007199254740992|1.5", "0"),
        ("count(*) WHERE 9007199254740993 > x", "9007199254740992|1.5", "2"),
        ("count(*) WHERE x <> 9007199254740993", "9007199254740992|1.5|null", "2"),
        ("coalesce(x, 0)", r#""007""#, "7"),
        ("max(x)", r#""2024-01-02"|"2024-01-01""#, "2024-01-02"),
        ("count(DISTINCT x)", r#""2024-01-01"|"2024-01-01T00:00:00Z""#, "1"),
        ("x", r#""2024-01-01T00:00:00.000000001Z""#, "2024-01-01T00:00:00.000000001Z"),
        ("max(x)", r#""PT90S"|"PT300S""#, "00:05:00"),
        ("count(*) WHERE x", r#""t"|"f"|true"#, "2"),
        ("x WHERE x IS NOT NULL", r#"[1, 2]|{"a": "b c"}|null"#, r#"[1,2]; {"a":"b c"}"#),
        ("count(x)", r#"[1]|"a""#, "2"),
    ] {
        let outcome = over_values(&format!("SELECT {query}"), "", &objects(values));
        let outcome = outcome.unwrap_or_else(|error| panic!("{query} over {values}: {error}"));
        assert_eq!((outcome.rows.as_str(), outcome.warnings.len()), (rows, 0), "{query} over {values}");
    }
}

#[test]
fn value_that_would_change_fails_the_query_unless_a_schema_asks() {
    let dates = r#""2024-03-01T23:30:00-05:00"|""|"2024-01-15T10:00:00Z""#;
    let nanos = r#""2024-01-01T00:00:00.000000001Z""#;
    for (query, values, refusal, word, rows) in [
        ("sum(x)", r#"1|2|"NA""#, "1 value cannot be read as i64, such as `NA` in the key `k0002`", "i64", "3"),
        ("sum(x)", "1|NaN", "such as `NaN` in the key `k0001`", "f64", "1.0"),
        ("sum(x)", r#"4|{"a":1}"#, "such as `{…}` in the key `k0001`", "i64", "4"),
        ("sum(x)", r#"4|4,"#, "not valid JSON, such as that of the key `k0001`", "i64", "4"),
        ("count(*) WHERE x = 4", r#"4|"four""#, "such as `four`", "i64", "1"),
        ("x ORDER BY x DESC LIMIT 1", r#"9|""|100"#, "such as the empty string", "i64", "100"),
        ("x ORDER BY x DESC LIMIT 1", r#""9"|"100""#, "ordered as a number or as text", "text", "9"),
        ("max(x)", r#""1.9"|"1.10""#, "ordered as a number or as text", "f64", "1.9"),
        ("max(x)", r#""12/1/2024"|"9/30/2023""#, "ordered as a date or as text", "text", "9/30/2023"),
        ("max(x)", r#"""|"-"|"(1)"|"12/1/2024"|"9/30/2023""#, "2 values could be ordered as a", "text", "9/30/2023"),
        (
            "x ORDER BY x LIMIT 1",
            r#""3 May 2024"|"4 April 2024""#,
            "ordered as a date or as text",
            "text",
            "3 May 2024",
        ),
        ("count(*) WHERE x > 2", "9007199254740993|1.5", "lose digits as f64, such as `9007199254740993`", "f64", "1"),
        ("count(DISTINCT x)", "1.000000000000000001|1.0", "lose digits as f64", "decimal(38,18)", "2"),
        ("year(x)", nanos, "cut to microseconds", "timestamp", "2024"),
        ("count(*) WHERE x < '2024-02-01'", dates, "cannot be read as timestamp", "timestamp", "1"),
        ("count(*) WHERE month(x) = 1", dates, "cannot be read as timestamp", "timestamp", "1"),
        ("max(len(x))", r#"[1,2]|{"a":1}"#, "cannot be read as an array", "json", "2"),
    ] {
        let sql = format!("SELECT {query}");
        let error = over_values(&sql, "", &objects(values)).expect_err(&sql);
        assert!(error.contains(refusal) && error.contains("schema"), "{query} over {values}: {error}");
        assert_eq!(over_values(&sql, &format!("x:{word}"), &objects(values)).unwrap().rows, rows, "{query} as {word}");
    }
}

#[test]
fn dates_in_another_format_are_grouped_as_text_and_ordered_through_strptime() {
    let values = objects(r#""12/1/2024"|"9/30/2023""#);
    for (query, rows) in [
        ("count(DISTINCT x)", "2"),
        ("count(*) WHERE x = '9/30/2023'", "1"),
        ("x ORDER BY strptime(x, '%m/%d/%Y') DESC LIMIT 1", "12/1/2024"),
    ] {
        assert_eq!(over_values(&format!("SELECT {query}"), "", &values).unwrap().rows, rows, "{query}");
    }
}

#[test]
fn one_date_among_other_texts_is_ordered_as_text() {
    let values = objects(r#""1/2/2024"|"room 4"|"room 5""#);
    assert_eq!(over_values("SELECT max(x)", "", &values).unwrap().rows, "room 5");
}

#[test]
fn field_that_no_row_has_must_be_declared() {
    for filter in ["gone IS NULL OR gone > 5", "coalesce(gone, 0) = 0", "x = 1 AND gone IS NULL"] {
        let sql = format!("SELECT x FROM ks WHERE {filter}");
        let error = over_values(&sql, "", &objects("1")).unwrap_err();
        assert!(error.contains("no column `gone`") && error.contains("declare it"), "{sql}: {error}");
        assert_eq!(over_values(&sql, "gone:i64", &objects("1")).unwrap().rows, "1", "{sql}");
    }
}

#[test]
fn dotted_name_that_hides_a_field_is_refused() {
    // The decoder meets the first member of the last row twice.
    let values = [r#"{"a.b":1,"a":{"b":2}}"#, r#"{"a":{"b":3}}"#, r#"{"a.b":4,  "c":0}"#];
    for sql in ["SELECT a.b FROM ks", "SELECT * FROM ks"] {
        let error = over_values(sql, "", &values).unwrap_err();
        assert!(error.contains("`a.b`: 1 value would hide"), "{sql}: {error}");
    }
    assert_eq!(over_values("SELECT a.b FROM ks", "", &values[1..]).unwrap().rows, "3; 4");
}

#[test]
fn declared_types_convert_and_count_what_they_drop() {
    let values = [r#"{"p":1.5,"t":"09:30:00","i":"PT300S","j":"a","d":"2024-01-01T00:00:00Z"}"#, r#"{"p":0.001}"#];
    let schema = "p:decimal(5,2),t:time,i:interval,j:json,d:date";
    let Outcome { types, rows, warnings, .. } = over_values("SELECT p, t, i, j, d FROM ks", schema, &values).unwrap();
    assert_eq!(types, "decimal(5,2),time,interval,json,date");
    assert_eq!(rows, r#"1.50,09:30:00,00:05:00,"a",2024-01-01; ,,,,"#);
    assert!(matches!(&warnings[..], [only] if only.contains("null instead of decimal(5,2), such as `0.001`")));
}

#[test]
fn declared_integer_holds_a_whole_float() {
    let values = objects(r#"7|7.0|"7e0"|7.5"#);
    assert_eq!(over_values("SELECT count(*) FROM ks WHERE x = 7", "x:i64", &values).unwrap().rows, "3");
}

#[test]
fn qualified_name_is_a_column_or_a_nested_field_but_not_both() {
    let rows = |value| over_values("SELECT user.id FROM user", "", &[value]).map(|outcome| outcome.rows);
    assert_eq!(rows(r#"{"id":1}"#).unwrap(), "1");
    assert_eq!(rows(r#"{"user":{"id":2}}"#).unwrap(), "2");
    assert!(rows(r#"{"id":1,"user":{"id":2}}"#).unwrap_err().contains("can be a nested field or the column"));
    assert!(rows(r#"{"di":1}"#).unwrap_err().contains("there is no column `id`"));
}

#[test]
fn mirror_sums_counters_beside_documents_that_it_does_not_keep() {
    let long = format!(r#"{{"tags":["{}"]}}"#, "a".repeat(2_000));
    let values = ["7", long.as_str(), "5"];
    assert_eq!(over_values("SELECT sum(_value) FROM ks", "_value:i64", &values).unwrap().rows, "12");
    let mut table = Table::new(None, 0);
    table.put(b"k", long.as_bytes(), None);
    table.settle(0);
    let plan = |items: &str| plan(&format!("SELECT {items} FROM ks"), "", &Default::default());
    assert!(table.view(&plan("sum(_value)")).is_ok());
    for column in ["_value", "tags", "*"] {
        assert_eq!(table.view(&plan(column)).unwrap_err(), column);
    }
}

#[test]
fn only_selected_rows_fail_a_query() {
    let values = [r#"{"x":1,"kind":"a"}"#, r#"{"x":"many","kind":"b"}"#];
    for (filter, is_answered) in [("_key = 'k0000'", true), ("kind = 'a'", true), ("kind IN ('a', 'b')", false)] {
        let outcome = over_values(&format!("SELECT x + 1 FROM ks WHERE {filter}"), "", &values);
        assert_eq!(outcome.is_ok_and(|it| it.rows == "2"), is_answered, "{filter}");
    }
}

#[test]
fn columns_and_types_do_not_depend_on_the_rows_that_match() {
    let values = [r#"{"id":1,"user":{"age":3},"tags":[]}"#, r#"{"id":2.5,"name":"Ann","day":"2024-01-01"}"#];
    for (items, names, types) in [
        ("*", "id,user.age,tags,name,day", "f64,i64,json,text,date"),
        ("id, day, lower(name) AS n", "id,day,n", "f64,date,text"),
        ("sum(id) AS s, max(day) AS d", "s,d", "f64,date"),
    ] {
        for rest in ["", "WHERE id = 1", "WHERE id = 9", "WHERE id > 9", "WHERE _key = 'none'", "LIMIT 0"] {
            let outcome = over_values(&format!("SELECT {items} FROM ks {rest}"), "", &values).unwrap();
            assert_eq!((outcome.names.as_str(), outcome.types.as_str()), (names, types), "{items} {rest}");
        }
    }
}

#[test]
fn selected_row_beyond_the_sample_widens_the_result() {
    let mut values = vec![r#"{"id":1}"#; Sample::ROWS_MAX];
    values.extend([r#"{"id":2.5,"name":"Ann"}"#, "7"]);
    for (key, names, types) in
        [("k0000", "id", "i64"), ("k1000", "id,name", "f64,text"), ("k1001", "_key,_value,id", "text,i64,i64")]
    {
        let outcome = over_values(&format!("SELECT * FROM ks WHERE _key = '{key}'"), "", &values).unwrap();
        assert_eq!((outcome.names.as_str(), outcome.types.as_str()), (names, types));
    }
}

#[test]
fn limit_stops_early_only_if_the_selection_is_the_whole_filter() {
    let plan = |clauses: &str| plan(&format!("SELECT x FROM ks {clauses}"), "", &Default::default());
    for (clauses, limit) in [
        ("LIMIT 5", Some(5)),
        ("WHERE _key LIKE 'k%' LIMIT 2000", Some(2_000)),
        ("LIMIT 10 OFFSET 0", None),
        ("WHERE x IN (1, 2) AND y = 1 LIMIT 5", Some(5)),
        ("WHERE x > 1 LIMIT 5", None),
        ("WHERE x = 1 AND y > 1 LIMIT 5", None),
        ("WHERE _key LIKE 'k%1' LIMIT 5", None),
        ("ORDER BY x LIMIT 5", None),
    ] {
        assert_eq!(plan(clauses).row_limit(), limit, "{clauses}");
    }
    let mut batch = Batch::new(&plan("LIMIT 5"));
    for row in 0..1_200 {
        batch.push(&key(row), b"{}");
    }
    assert_eq!(batch.take().profile().rows, 5);
    for (filter, failing, passing) in [("_key < 'm'", "é".as_bytes(), b"a"), ("_key >= 'a'", b"\xff", b"b")] {
        let plan = plan(&format!("WHERE {filter} LIMIT 1"));
        let mut batch = Batch::new(&plan);
        batch.push(failing, b"{}");
        assert!(!batch.is_at_limit(), "{filter}");
        batch.push(passing, b"{}");
        assert!(batch.is_at_limit() && batch.take().accepted_rows(&plan) == 1, "{filter}");
    }
    assert!(!plan("WHERE _key LIKE '%1%'").selects_rows());
    assert!(plan("WHERE _key LIKE 'k%1%'").selects_rows());
}

#[test]
fn some_statements_need_the_names_of_their_star() {
    for text in ["SELECT DISTINCT *", "SELECT * ORDER BY a, 2", "SELECT * ORDER BY ALL", "SELECT * GROUP BY a"] {
        assert!(star_needs_names(text), "{text}");
    }
    assert!(!star_needs_names("SELECT *, 1 WHERE a IN (1, 2) ORDER BY round(a, 1) LIMIT 1, 2"));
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
        assert_eq!(over_rows(sql, "", &hashes).unwrap().rows, rows, "{sql}");
    }
    // A document says that its string is one.
    let mixed = [hashes[0], (RowKind::Plain, r#"{"n":"100"}"#)];
    assert!(over_rows("SELECT n ORDER BY n", "", &mixed).unwrap_err().contains("as a number or as text"));
}

#[test]
fn query_that_needs_a_large_collection_is_refused() {
    let summary = r#"{"$collection":"hash","count":5000}"#;
    let rows = [(RowKind::Hash, r#"{"count":"7"}"#), (RowKind::LargeArray, summary), (RowKind::LargeHash, summary)];
    for sql in [r#"SELECT sum("count")"#, r#"SELECT count(*) WHERE "count" IN (7, 5000)"#] {
        let error = over_rows(sql, "", &rows).unwrap_err();
        assert!(error.contains("1 value is too large a collection") && error.contains("key `k0002`"), "{error}");
    }
    assert!(over_rows("SELECT _value", "", &rows).unwrap_err().contains("2 values are too large"));
    assert_eq!(over_rows("SELECT count(*)", "", &rows).unwrap().rows, "3");
    assert_eq!(over_rows(r#"SELECT sum("count") WHERE _key <> 'k0002'"#, "", &rows).unwrap().rows, "7");
    assert_eq!(over_rows(r#"SELECT sum(try_cast("count" AS bigint))"#, "", &rows).unwrap().rows, "7");
}
