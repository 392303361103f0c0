//! Statements from their text to their rows. Unless a case says otherwise, the values are those of DuckDB.

use super::*;
use crate::{
    aggregate::{Merger, Partial},
    executor::{ExecuteError, Executor, KernelChoice},
    kernel::Cpu,
    keyspace::{Batch, Plan, Profile},
    limits::Limits,
    result::ResultSet,
    schema::Schema,
};
use proptest::prelude::*;
use serde_json::json;

/// 2024-02-10T12:00:00Z
const NOW: i64 = 1_707_566_400_000_000;

const ROWS: [&str; 3] = [
    r#"{"id":1,"name":"Ann Lee","n":3,"ordered":"2024-01-01","shipped":"2024-01-03","at":"2024-01-01T10:00:00Z",
        "done":"2024-01-02T12:30:00Z","opens":"09:30:00","tags":["vip","beta"],"scores":[10,9],"coupon":{"code":"X"},
        "items":[{"sku":"a","count":2}],"price":100.10,"discount":0.05,"wide":1.000000000000000001,"rate":0.05}"#,
    r#"{"id":2,"name":"bob","n":10,"ordered":"2024-01-01","shipped":"2024-01-11","at":"2024-01-31T23:59:59Z",
        "done":"2024-02-01T00:00:01Z","opens":"23:00:00","tags":[],"scores":[9,100],"price":200.20,"discount":0.07,
        "wide":1.000000000000000002,"rate":0.07}"#,
    r#"{"id":3,"name":"Cé","n":-7,"ordered":"2024-01-05","shipped":"2024-01-08","tags":["a",null],"scores":[100],
        "coupon":null,"price":400.45,"discount":0.08,"wide":1,"rate":0.08,"nothing":null}"#,
];

const SCHEMA: &str = "price:decimal(15,2), discount:decimal(15,2), wide:decimal(38,18), opens:time";

/// Runs a statement with each row in a shard of its own, and returns the result and the warnings.
fn run(statement: Statement, rows: &[&str]) -> Result<(ResultSet, Vec<String>), QueryError> {
    if statement.reads_no_table() {
        return Ok((statement.evaluate()?, Vec::new()));
    }
    let schema = Schema::parse(SCHEMA).expect("the schema is valid");
    let plan = Plan::new(statement, &[], Some(&schema))?;
    let mut profile = Profile::default();
    let mut views = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        let mut batch = Batch::new(&plan);
        batch.push(format!("k{index}").as_bytes(), row.as_bytes());
        let view = batch.take();
        profile.add(&view.profile());
        views.push(view);
    }
    let types = plan.resolve_types(&profile)?;
    let bound = plan.bind_types(&types)?;
    let program = &bound.program;
    let executor = Executor::new(Cpu::new(1), Err(String::new()));
    let limits = Limits::default();
    let mut merger = Merger::default();
    merger.push(Partial::new(program.query()), &limits)?;
    for view in views {
        let partial = match executor.execute_view(&bound, &view, KernelChoice::Cpu, &limits, &Default::default) {
            Ok((partial, _)) => partial,
            Err(ExecuteError::Query(error)) => return Err(error),
            Err(other) => panic!("{other:?}"),
        };
        merger.push(Partial::decode(&partial.encode(), program.query()).expect("it was just encoded"), &limits)?;
    }
    let result = program.finish(&merger.finish(&limits)?.expect("a partial was pushed"))?;
    let warnings = plan.check(&profile, &types)?.iter().map(ToString::to_string).collect();
    Ok((result, warnings))
}

/// Rows are separated by `; ` and values by `|`; warnings follow a `!`.
fn shown(outcome: Result<(ResultSet, Vec<String>), QueryError>) -> String {
    let (result, warnings) = match outcome {
        Ok(outcome) => outcome,
        Err(error) => return format!("error: {error}"),
    };
    let cell = |(index, value): (usize, &crate::Value)| {
        if value.is_missing() { "null".to_owned() } else { result.text(index, value) }
    };
    let rows: Vec<String> =
        result.rows().iter().map(|row| row.iter().enumerate().map(cell).collect::<Vec<_>>().join("|")).collect();
    [rows.join("; ")].into_iter().chain(warnings).collect::<Vec<_>>().join(" ! ")
}

fn ask_with(text: &str, bindings: &Bindings, rows: &[&str]) -> String {
    shown(Statement::parse(text, &[], bindings).and_then(|statement| run(statement, rows)))
}

fn ask(text: &str) -> String {
    let text = if text.starts_with("select") { text.to_owned() } else { format!("select {text} from ks") };
    ask_with(&text, &Bindings::at(NOW), &ROWS)
}

fn check(cases: &[(&str, &str)]) {
    let wrong: Vec<_> =
        cases.iter().map(|(text, expected)| (text, ask(text), expected)).filter(|it| it.1 != *it.2).collect();
    assert!(wrong.is_empty(), "query, result, expected: {wrong:#?}");
}

fn check_contains(cases: &[(&str, &str)]) {
    let wrong: Vec<_> =
        cases.iter().map(|(text, expected)| (text, ask(text), expected)).filter(|it| !it.1.contains(it.2)).collect();
    assert!(wrong.is_empty(), "query, result, expected part: {wrong:#?}");
}

#[test]
fn dates_differ_in_days_and_are_written_as_dates() {
    check(&[
        ("avg(shipped - ordered), count_if(shipped - ordered > 7)", "5.0|1"),
        ("max(shipped) - min(ordered), max(ordered) + 30", "10|2024-02-04"),
        ("shipped - date '2024-01-02'", "1; 9; 6"),
        ("select count(*) from ks where cast(ordered as varchar) = '2024-01-01'", "2"),
        (
            "select ordered, ordered || '!', count(*) from ks group by 1",
            "2024-01-01|2024-01-01!|2; 2024-01-05|2024-01-05!|1",
        ),
        ("coalesce(at::date, '2020-01-01')", "2024-01-01; 2024-01-31; 2020-01-01"),
        ("max(at + interval 1 month), min(ordered + opens)", "2024-02-29T23:59:59Z|2024-01-01T09:30:00Z"),
        ("mode(ordered), arg_max(shipped, n), quantile_disc(shipped, 0.5)", "2024-01-01|2024-01-11|2024-01-08"),
        (
            "max(time_bucket(interval 15 minute, at)), min(time_bucket(interval 5 month, ordered))",
            "2024-01-31T23:45:00Z|2023-10-01",
        ),
    ]);
}

#[test]
fn timestamps_differ_by_intervals() {
    check(&[
        ("done - at, epoch(done - at), hour(done - at)", "1 day 02:30:00|95400.0|2; 00:00:02|2.0|0; null|null|null"),
        ("avg(done - at), median(done - at), count_if(done - at > interval 1 hour)", "13:15:01|13:15:01|1"),
        ("opens + interval 2 hour, opens < '10:00'", "11:30:00|true; 01:00:00|false; null|null"),
        (
            "select interval '1.5 days', 3 * interval 20 minute, '2 hours'::interval / 4",
            "1 day 12:00:00|01:00:00|00:30:00",
        ),
    ]);
    // Unlike in DuckDB: a program that counted microseconds keeps its answer.
    check_contains(&[
        ("max(done - at) / 1e6", "takes an interval for a number"),
        ("count_if(done - at > 60000000)", "takes an interval for a number"),
        ("select interval 1 month", "has no fixed length"),
        ("at + 1", "write `interval 1 day`"),
    ]);
}

#[test]
fn clock_is_that_of_the_bindings() {
    check(&[
        ("select now(), current_date - 1, current_time", "2024-02-10T12:00:00Z|2024-02-09|12:00:00"),
        ("select count(*) from ks where ordered < current_date", "3"),
        ("select id from ks where at > now() - interval 30 day", "2"),
    ]);
}

#[test]
fn decimal_constants_are_exact() {
    check(&[
        ("select count(*) from ks where rate between 0.06 - 0.01 and 0.06 + 0.01", "2"),
        ("select 0.1 + 0.2, 0.1 + 0.2 = 0.3, round(2.675, 2), 2.5::int", "0.3|true|2.68|3"),
        ("n * 0.1", "0.3; 1.0; -0.7"),
        ("sum(rate::decimal(9, 2)), sum(if(n > 0, 0.1, 0.7))", "0.20|0.9"),
        ("max((n + 9223372036854775000) * 1.5) > 1e19", "true"),
    ]);
}

#[test]
fn decimal_columns_are_exact() {
    check(&[
        (
            "sum(price), avg(discount), sum(price * (1 - discount) * (1 + discount))",
            "700.75|0.06666666666666667|696.955890",
        ),
        ("select sum(price * discount) from ks where discount between 0.06 - 0.01 and 0.06 + 0.01", "19.0190"),
        (
            "round(price, 1), floor(-price), price::int, price > 200.199",
            "100.1|-101|100|false; 200.2|-201|200|true; 400.5|-401|400|true",
        ),
        ("sum(case when n > 0 then price else 0 end), max(coalesce(wide, 0))", "300.30|1.000000000000000002"),
        ("select id from ks where wide = 1.000000000000000001 or wide > price", "1"),
        ("select id from ks order by wide desc", "2; 1; 3"),
    ]);
    check_contains(&[
        ("price * 9223372036854775807", "a result exceeds 64 bits"),
        ("price::decimal(4, 2)", "`100.10` cannot be cast to decimal(4,2)"),
    ]);
}

#[test]
fn decimals_are_exact_to_38_digits() {
    check(&[
        ("max(round((rate * 0 + 1.15)::decimal(18, 2) * 0.5, 2)), max(rate::numeric * 0.5)", "0.58|0.0400"),
        ("sum(wide), sum(-wide), avg(wide)", "3.000000000000000003|-3.000000000000000003|1.0"),
        ("sum(wide * wide)", "3.000000000000000006000000000000000005"),
        ("sum(wide) filter (where n > 3), sum(wide) filter (where n > 10)", "1.000000000000000002|null"),
        ("sum(distinct wide % 0.000000000000000002), max(wide % 0)", "0.000000000000000001|null"),
        ("sum(n * 1.5), avg(n * 1.5), max(n * 1.5 / 2)", "9.0|3.0|7.5"),
        ("sum((n + 9000000000000000000) * 1.5)::decimal(38, 1)", "40500000000000000009.0"),
        ("max(coalesce(n + 9000000000000000000, 0.5))::decimal(38, 1)", "9000000000000000010.0"),
        ("count_if(id + 9007199254740992 > 9007199254740992.5)", "3"),
        ("sum(price) * 1000000000000000000", "700750000000000000000.00"),
        ("max(round(price + 50, -2)), max(trunc(price, 1)), max(round(price, -99))", "500|400.4|0"),
        ("select n::decimal(38, 1) * 2 as d, count(*) from ks group by d order by d", "-14.0|1; 6.0|1; 20.0|1"),
        ("avg(distinct if(id = 3, 4, wide)), max(trunc(n, 1)), max(trunc(nothing, 1))", "2.0|10|null"),
        ("count_if(n * 1.5 > 4.5), count_if(n * 1.5 >= 4.5), count_if(n * 1.5 >= 4.51)", "1|2|1"),
        ("count_if(n * 1.5 < -10), count_if(n * 1.5 <= -11), count_if(n * 1.5 = 5), count_if(n * -1.5 > 0)", "1|0|0|1"),
        ("select 0.1234567890123456789 + 1::numeric", "1.1234567890123456789"),
        ("select '-0.1234567890123456789550000000000000000000001'::decimal(38, 20)", "-0.12345678901234567896"),
    ]);
    check_contains(&[
        ("wide * wide * wide", "too many digits"),
        ("n * 99999999999999999999999999999999999999", "too many digits"),
        ("sum(id + 40000000000000000000000000000000000000)", "too many digits"),
        ("n::decimal(39, 2)", "there is no type DECIMAL(39,2)"),
        ("max(n * 0.5000000000000000001) as half", "5.0"),
        ("max(n + 9007199254740992.5) as long", "`long` would lose digits as a double"),
        ("select 7.5 // 2, 0.3 // 0.1", "3.0|3.0"),
        ("median(n * 1.5)", "4.5"),
        ("median(wide)", "`1.000000000000000001` would lose digits as a double"),
    ]);
}

#[test]
fn common_decimal_queries_need_only_the_kernels() {
    let schema = Schema::parse("n:i64, price:decimal(15,2), tax:decimal(15,2)").unwrap();
    let text =
        "select sum(n * 1.5), sum(price * (1 - tax) * (1 + tax)) from ks where n * 1.5 > 4 and tax < 0.06 + 0.01";
    let statement = Statement::parse(text, &[], &Bindings::at(NOW)).unwrap();
    assert_eq!(statement.compile(&schema, CompileOptions::default()).unwrap().query().columns(), [0, 1, 2]);
}

#[test]
fn arrays_and_objects_are_values() {
    check(&[
        ("len(tags)", "2; 0; 2"),
        ("tags[1], tags[-1]", "vip|beta; null|null; a|null"),
        ("select id from ks where list_contains(tags, 'vip')", "1"),
        ("select id, tags from ks where coupon is null", r#"2|[]; 3|["a",null]"#),
        (
            "'vip' = any(tags), 50 < all(scores), contains(tags, 'vi')",
            "true|false|false; false|false|false; null|true|false",
        ),
        ("max(coupon->>'code'), max(coupon->'code'), max(json_extract_string(items, '$[0].sku'))", r#"X|"X"|a"#),
        ("max(items[1].count * 2), sum(scores[1]), max(scores[1]), min(upper(tags[1]))", "4.0|119.0|100|A"),
        ("select scores[1] as s, list_sum(scores) from ks where s > 9 order by s desc", "100|100; 10|19"),
        ("select id from ks order by scores", "2; 1; 3"),
        ("coalesce(tags[1], 'none'), string_split(name, ' ')[2]", "vip|Lee; none|null; a|null"),
        ("array_to_string(tags, '+'), tags = []", "vip+beta|false; |true; a|false"),
        (r#"select '{"a":[1,{"b":2.50}]}'->>'$.a[#-1].b', json_keys('{"b":1,"a":2}')"#, r#"2.5|["b","a"]"#),
    ]);
    check_contains(&[
        ("tags[1] + 1", "`vip` is not f64"),
        ("name[1]", "takes an array or an object, not text"),
        ("name->>'a'", "`Ann Lee` is not JSON"),
        ("tags || tags", "arrays cannot be joined"),
        ("tags->'$[*]'", "without wildcards"),
        ("len(coupon)", "`coupon`"),
        ("count_if(tags = 'vip')", "an array or object of `tags` equals no single value"),
        ("upper(n)", "not (i64): cast the column `n`, or declare its type"),
        ("select ([9007199254740993])[1] + 1", "would lose digits as a double"),
        ("max((scores[1] * 2)::varchar)", "an element of an array is a double"),
        ("max(concat('#', scores[1] + 1))", "an element of an array is a double"),
    ]);
    check(&[("max((scores[1]::bigint * 2)::varchar), max(rate::varchar)", "200|0.08")]);
}

#[test]
fn regular_expressions_follow_re2() {
    check(&[
        (
            r"regexp_full_match(name, '\w+'), name ~ 'e$', name !~* '^a'",
            "false|true|false; true|false|true; false|false|true",
        ),
        ("name similar to '[A-Z].', regexp_matches(name, '.', 'l')", "false|false; false|false; true|false"),
        (r"regexp_extract(name, '(\w+) (\w+)', 2)", "Lee; ; "),
        (r"select regexp_replace('abab', '(a)', '\1\1$0'), regexp_replace('abab', 'A', '\0-', 'gi')", "aa$0bab|a-ba-b"),
        (
            r"select regexp_extract_all('a1 b22', '\d+'), '[' ~ '[a[]', 'a%' like 'a!%' escape '!'",
            r#"["1","22"]|true|true"#,
        ),
    ]);
    let many: Vec<String> = (0..33).map(|index| format!("name ~ '{index}'")).collect();
    check_contains(&[
        ("regexp_full_match(name, 'a)(b')", "is no regular expression"),
        ("select regexp_replace(repeat('a', 30000), 'a', '', 'g')", "searched_bytes_max"),
        ("name like repeat('%', 5000) || name", "pattern_bytes_max"),
        ("name ~ name", "must be a constant string"),
        (&format!("name ~ '{}'", "a".repeat(4_097)), "pattern_bytes_max"),
        ("name ~ '((a{999}){999}){999}'", "pattern_memory_max"),
        (&many.join(" or "), "patterns_max"),
        ("select regexp_replace(repeat('a', 999), 'a', repeat('b', 999), 'g')", "would grow beyond"),
    ]);
}

#[test]
fn ordered_aggregates_do_not_depend_on_shards() {
    check(&[
        ("string_agg(name, ', ' order by id desc)", "Cé, bob, Ann Lee"),
        ("string_agg(id order by ordered desc, name desc), string_agg(id order by at nulls first)", "3,2,1|3,1,2"),
        ("string_agg(distinct ordered, ' ' order by ordered desc)", "2024-01-05 2024-01-01"),
        ("string_agg(at) filter (where n < 0), list(tags[1] order by id)", r#"null|["vip",null,"a"]"#),
        ("first(name order by n), last(at order by id), first(price order by id desc)", "Cé|null|400.45"),
        // Unlike in DuckDB, which keeps the order of its input.
        ("string_agg(n), string_agg(ordered, '')", "-7,3,10|2024-01-012024-01-012024-01-05"),
    ]);
    let text = "select string_agg(name, '/' order by ordered) from ks";
    let reversed = [ROWS[2], ROWS[1], ROWS[0]];
    assert_eq!(ask_with(text, &Bindings::default(), &reversed), ask(text));
    let long = ask_with("select string_agg(x, repeat('-', 60000)) from ks", &Bindings::default(), &[r#"{"x":1}"#; 300]);
    assert!(long.contains("joined_bytes_max"), "{long}");
}

#[test]
fn a_column_goes_before_an_alias_or_the_name_of_the_table() {
    check(&[
        ("select n * 2 as gross, gross + 1 from ks where gross > 10", "20|21"),
        ("select -n as n from ks where n > 5", "-10"),
        ("select id, -id as n from ks where n > 0", "1|-1; 2|-2"),
        ("select sum(n) as s, s * 2 as t, t + 1 from ks group by all", "6|12|13"),
        ("select ks.id, ks.coupon.code from ks where ks._key = 'k0'", "1|X"),
        ("select month(ks.ordered), count(*) from ks group by month(ordered)", "1|3"),
        ("select coupon.code from coupon", "X; null; null"),
    ]);
    let statement = Statement::parse("select ks.id from ks", &[], &Bindings::default()).unwrap();
    assert_eq!(run(statement, &ROWS).unwrap().0.names(), ["id"]);
    let chain = |item: fn(usize) -> String| (0..200).map(item).collect::<Vec<_>>().join(", ");
    check_contains(&[
        ("a as b, b as a", "there is no column `a`"),
        (&format!("n as a0, {}", chain(|at| format!("a{at} as a{}", at + 1))), "alias_depth_max"),
        (&format!("n as a0, {}", chain(|at| format!("a{0} + a{0} as a{1}", at % 40, at + 1))), "steps_max"),
    ]);
}

#[test]
fn aliases_hide_columns_only_where_they_do_in_duckdb() {
    check(&[
        ("select -n as n from ks o order by n", "-10; -3; 7"),
        ("select -n as n from ks o order by o.n", "7; -3; -10"),
        ("select -n as n from ks order by ks.n", "7; -3; -10"),
        ("select -n as n from ks order by n + 0", "7; -3; -10"),
        ("select -id as _key from ks order by ks._key", "-1; -2; -3"),
        ("select id as x, n as x from ks order by x", "3|-7; 1|3; 2|10"),
        ("select id as x, n as x from ks where x > 5", "2|10"),
        ("select sum(id) as n from ks o group by o.n order by o.n", "3; 1; 2"),
        ("select day(ordered) as id, count(*) from ks group by ordered, id", "1|1; 1|1; 5|1"),
        ("select day(ordered) as d, count(*) from ks group by ordered, d having d < 9", "1|2; 5|1"),
        ("select sum(id) as id, id % 2 from ks group by all", "2|0; 4|1"),
        ("select sum(id) as n, n from ks group by all", "3|-7; 1|3; 2|10"),
        ("select sum(id) as n, n + 1 as m, -m from ks group by all", "3|-6|6; 1|4|-4; 2|11|-11"),
        ("select distinct id as x from ks order by -x", "3; 2; 1"),
        ("select -n as n from ks group by 1 having n > 0", "7"),
        ("select -n as n from ks group by n having n > 0", "-3; -10"),
    ]);
    check_contains(&[
        ("select n as x from ks o order by o.x", "there is no column `x`"),
        ("select n as x from ks where ks.x > 0", "there is no column `x`"),
        ("select sum(n) as n from ks o group by id having o.n > 0", "no aggregate and no group"),
        ("select -n as n from ks group by 1 having -n > 0", "`n` can be the column or the alias here"),
        ("select distinct id as n from ks order by -n", "`n` can be the column or the alias here"),
        ("select id, coalesce(gone, 0) as gone from ks where gone is null", "there is no column `gone`"),
    ]);
    let nested = |text| ask_with(text, &Bindings::default(), &[r#"{"id":1,"ks":{"id":2}}"#]);
    assert!(nested("select ks.id from ks").contains("`ks.id` can be a nested field or the column"));
    assert_eq!(nested(r#"select "ks.id" from ks"#), "2");
}

#[test]
fn a_column_of_nulls_fits_any_use() {
    check(&[
        (
            "max(year(nothing)), max(upper(nothing)), sum(nothing[1]), max(ordered - nothing), count(nothing)",
            "null|null|null|null|0",
        ),
        ("select id from ks where nothing or nothing like 'a' or nothing > interval 1 day", ""),
    ]);
    let text = "select count(*), max(b - a) > interval 1 day, string_agg(t[1]) from ks where t ~ 'x' and year(a) > 1";
    assert_eq!(ask_with(text, &Bindings::default(), &[]), "0|null|null");
}

#[test]
fn constants_need_no_table() {
    check(&[("select 1 + 1", "2"), ("select 1 as a, a + 1, 'n' || 1 + 2", "1|2|n3"), ("select 1 where false", "")]);
    check(&[("max('a'), sum(null), count(*)", "a|null|3")]);
    for (text, reads_no_table) in
        [("select 1 as a, a", true), ("select count(*)", false), ("select n", false), ("select 1 from ks", false)]
    {
        assert_eq!(Statement::outline(text).unwrap().reads_no_table, reads_no_table, "{text}");
        let statement = Statement::parse(text, &[], &Bindings::default()).unwrap();
        assert_eq!(statement.reads_no_table(), reads_no_table, "{text}");
    }
}

fn bindings(values: &serde_json::Value) -> Bindings {
    let parameter = |json| Parameter::from_json(json).expect("it is a parameter");
    let mut bindings = Bindings::at(NOW);
    bindings.positional.extend(values.as_array().into_iter().flatten().map(parameter));
    bindings.named.extend(values.as_object().into_iter().flatten().map(|(name, json)| (name.clone(), parameter(json))));
    bindings
}

#[test]
fn parameters_are_values() {
    let many: Vec<i64> = (2..10_002).collect();
    for (text, values, expected) in [
        ("select id from ks where name = ? or n < ? limit ?", json!(["bob", 0, 1]), "2"),
        ("select count(*) from ks where name = ?", json!(["x' or '1' = '1"]), "0"),
        ("select max(?), max(?) from ks", json!(["a'b", "a''b"]), "a'b|a''b"),
        ("select $2, -$1, 1 - $1, $3", json!([-5, "it's ?", 0.1]), "it's ?|5|6|0.1"),
        ("select id from ks where id in ? and name = any(?)", json!([[1, 2], ["bob", "Cé"]]), "2"),
        ("select count(*) from ks where id not in (?)", json!([[]]), "3"),
        ("select count(*) from ks where id in ?", json!([many]), "2"),
        ("select id from ks where shipped > $day + 1", json!({"day": {"date": "2024-01-07"}}), "2"),
        ("select id from ks where done - at > ?", json!([{"interval": "2 hours"}]), "1"),
        ("select id from ks where wide = ?", json!([{"decimal": "1.000000000000000002"}]), "2"),
        ("select ? - interval ? day", json!([{"timestamp": "2024-01-02T03:00:00Z"}, 1]), "2024-01-01T03:00:00Z"),
        ("select ?, ? is null", json!([{"double": "-inf"}, null]), "-inf|true"),
    ] {
        assert_eq!(ask_with(text, &bindings(&values), &ROWS), expected, "{text}");
    }
    for (text, values, expected) in [
        ("select ?, ?", json!([1]), "column 11: no value was given for the parameter `$2`"),
        ("select ?", json!([1, 2]), "a value was given for `$2`"),
        ("select ?, $1", json!([1]), "not both"),
        ("select 1 from ?", json!(["rows.csv"]), "error: "),
        ("select id from ks order by ?", json!([1]), "cannot name a column"),
        ("select id from ks limit ?", json!([-1]), "a whole number from 0"),
        ("select 1 in $1, 2 in $1", json!([many]), "parameters_max"),
        ("select $1, $1", json!(["x".repeat(600_000)]), "parameter_bytes_max"),
    ] {
        let error = ask_with(text, &bindings(&values), &ROWS);
        assert!(error.contains(expected), "{text}: {error}");
    }
    for refused in [json!([[1]]), json!({"date": "soon"}), json!({"decimal": "1 or 1"}), json!({"a": 1})] {
        assert!(Parameter::from_json(&refused).is_err(), "{refused}");
    }
}

#[test]
fn parameters_round_trip_through_json() {
    use Parameter::{Date, Decimal, F64, Interval, List, Time, Timestamp};
    let list = List(vec![
        F64(1.0),
        F64(f64::INFINITY),
        Decimal("-1.50".into()),
        Date(-1),
        Time(1),
        Interval(-1),
        Timestamp(1),
    ]);
    assert_eq!(Parameter::from_json(&list.to_json()), Ok(list));
}

#[test]
fn key_ranges_and_equalities_see_parameters() {
    let text = "select n from ks where _key = 'user/' || ? and email in ? and ? = n";
    let statement = Statement::parse(text, &[], &bindings(&json!([7, ["a", null], -1]))).unwrap();
    let range = KeyRange { start: b"user/7".to_vec(), end: Some(b"user/7\0".to_vec()) };
    assert_eq!(key_ranges::of_statement(&statement), Some(vec![range]));
    let expected =
        [("email".to_owned(), vec![crate::Value::Text("a".into())]), ("n".to_owned(), vec![crate::Value::I64(-1)])];
    assert_eq!(statement.equalities()[1..], expected);
}

#[test]
fn refusals_show_the_way_in_duckdb() {
    check_contains(&[
        (
            "select * from users join b using (id)",
            r#"
  import duckdb, kvorum
  client = kvorum.connect("HOST:PORT")
  duckdb.register("users", client.keyspace("users").dataset(nested=True))
  duckdb.register("b", client.keyspace("b").dataset(nested=True))
  duckdb.sql("SELECT … FROM users …").show()"#,
        ),
        ("n in (select n from other)", "client.keyspace(\"other\")"),
        ("select extract(year from at) from (select at from 'a.csv')", "duckdb.sql(\"SELECT … FROM 'a.csv' …\")"),
        ("select 1 from read_csv('a.csv', header = true)", "FROM 'a.csv' …"),
        ("rank() over ()", "duckdb.sql(\"SELECT … FROM ks …\")"),
        ("n = any(select 1)", "subqueries are not supported"),
    ]);
}

#[test]
fn other_spellings_of_duckdb_are_read() {
    check(&[("count_if(n = 3)", "1"), ("select id from ks order by id offset 1 fetch first 1 row only", "2")]);
    let outline = Statement::outline("select t.* from read_parquet('a/t.parquet')").unwrap();
    assert_eq!((outline.table, outline.has_wildcard), (Some(Table::File("a/t.parquet".into())), true));
    let columns = ["id", "user.age", "username"].map(str::to_owned);
    let statement = Statement::parse("select t.* exclude (user) from t", &columns, &Bindings::default());
    assert_eq!(statement.unwrap().columns().unwrap(), ["id", "username"]);
}

#[test]
fn longest_chains_of_operators_fit_the_stack() {
    let chain = |step: &str, count| format!("select count(*) from ks where {} is not null", step.repeat(count) + "1");
    let run =
        move || check(&[(&chain("1 + ", 500), "3"), (&chain("price - ", 250), "3"), (&chain("name || ", 250), "3")]);
    // A quarter of the stack on which a node binds a long query.
    std::thread::Builder::new().stack_size(8 << 20).spawn(run).unwrap().join().unwrap();
}

#[test]
fn texts_that_multiply_are_refused() {
    let long = "x".repeat(1 << 19);
    let row = json!({ "s": long }).to_string();
    let joined = |name: &str| format!("concat({})", [name; 200].join(", "));
    let multiplied = |first: &str| format!("select {first} as a, {} as b, {} from ks", joined("a"), joined("b"));
    let of_column = ask_with(&multiplied("s"), &Bindings::at(NOW), &[&row]);
    assert!(of_column.contains("argument_bytes_max"), "{of_column:.200}");
    let of_parameter = ask_with(&multiplied("?"), &bindings(&json!([long])), &[&row]);
    assert!(of_parameter.contains("constant_bytes_max"), "{of_parameter:.200}");
}

/// With a step for each pair of elements, this would take hours.
#[test]
fn two_long_operands_take_no_quadratic_time() {
    let row = json!({ "list": vec![1; 40_000], "s": "a".repeat(100_000), "set": "b".repeat(100_000) + "a" });
    let text = "select list = any(list), list_contains(list, list), length(trim(s, \"set\")) from ks";
    assert_eq!(ask_with(text, &Bindings::at(NOW), &[&row.to_string()]), "false|false|0");
}

fn expressions() -> impl Strategy<Value = String> {
    const LEAVES: &str = "n name ordered at opens tags scores[1] coupon price wide rate nothing null true 0 -1 0.5 \
        1e300 9223372036854775807 0.000000000000000001 99999999999999999999999999999999999999 '' '2024-01-01' \
        (done-at) now()";
    const FORMS: &str = "(A + B);(A - B);(A * B);(A / B);(A % B);(A // B);(-(A));(A < B);(A = B);(A || B);(A -> B);\
        (A ->> B);(A)[B];[A, B];(A = any(B));(A in (B, B));(A like B);coalesce(A, B);greatest(A, B);floor(A);\
        if(A is null, A, B);round(A, B);abs(A);len(A);hour(A);epoch(A);upper(A);list_contains(A, B);list_sum(A);\
        to_days(A);(A + interval (B) month);time_bucket(A, B);(A)::date;(A)::time;(A)::interval;(A)::json;(A)::int;\
        (A)::varchar;(A)::bool;(A)::decimal(9, 2);(A)::decimal(38, 20);try_cast(A as double)";
    let leaf = prop::sample::select(LEAVES.split_whitespace().collect::<Vec<_>>()).prop_map(str::to_owned);
    leaf.prop_recursive(3, 8, 2, |inner| {
        let form = prop::sample::select(FORMS.split(';').collect::<Vec<_>>());
        (form, inner.clone(), inner).prop_map(|(form, one, other)| form.replace('A', &one).replace('B', &other))
    })
}

proptest! {
    #[test]
    fn no_mix_of_types_panics(
        expression in expressions(),
        query in prop::sample::select(&[
            "X from ks order by 1", "X, count(*) from ks group by 1", "id from ks where X", "sum(X) from ks",
            "avg(distinct X) from ks", "max(X) from ks", "median(X) from ks", "quantile_disc(X, 0.5) from ks",
            "list(X order by X) from ks", "first(X order by n) from ks", "top_k(X, 2) from ks",
            "round(sum(X), 1) from ks", "coalesce(sum(X), 0) from ks", "stddev(X) from ks",
        ][..]),
    ) {
        let text = format!("select {}", query.replace('X', &expression));
        let statement = Statement::parse(&text, &[], &Bindings::at(NOW));
        if let Ok((result, _)) = statement.and_then(|statement| run(statement, &ROWS)) {
            prop_assert!(result.write_arrow(Vec::new()).is_ok());
            for (index, logical) in result.types().iter().enumerate().filter_map(|(index, it)| Some((index, (*it)?))) {
                for value in result.rows().iter().map(|row| &row[index]).filter(|value| !value.is_missing()) {
                    let is_decimal = matches!(logical, crate::LogicalType::Decimal { .. });
                    let kind = Expr::Constant(value.clone()).kind();
                    let is_scaled = crate::logical::unscaled(value).is_some();
                    let fits = if is_decimal { is_scaled } else { kind == logical.physical() };
                    prop_assert!(fits, "{value:?} is not {logical}");
                }
            }
        }
    }
}
