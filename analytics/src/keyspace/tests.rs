//! A scan and a table give the same answers, however the rows are sharded.

use super::*;
use crate::{
    limits::CHUNK_ROWS,
    query::{Bindings, Clauses, Statement},
    schema::Schema,
    value::ValueType,
};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn plan(aggregates: &str, filter: Option<&str>, groups: Option<&str>, schema: Option<&Schema>) -> Plan {
    let filter = filter.unwrap_or_default();
    let group_by = groups.unwrap_or_default();
    let clauses = Clauses { aggregates, filter, group_by, ..Clauses::default() };
    Plan::new(Statement::of_clauses(clauses, Statement::TERMS_MAX, &Bindings::default()).unwrap(), &[], schema).unwrap()
}

fn scanned<'a>(plan: &Plan, rows: impl IntoIterator<Item = (&'a str, &'a str)>) -> View {
    let mut batch = Batch::new(plan);
    rows.into_iter().for_each(|(key, value)| batch.push(key.as_bytes(), value.as_bytes()));
    batch.take()
}

/// The rows of the answer, or the error.
fn answer(plan: &Plan, shards: &[View]) -> Result<String, String> {
    fixture::answer(plan, shards).map(|outcome| outcome.rows)
}

/// Each value in a shard of its own.
fn ask(aggregates: &str, values: &[&str]) -> Result<String, String> {
    let plan = plan(aggregates, None, None, None);
    answer(&plan, &values.iter().map(|value| scanned(&plan, [("k", *value)])).collect::<Vec<_>>())
}

#[test]
fn mixed_values_are_widened() {
    let cases = [
        ("sum(x)", vec![r#"{"x":1}"#, r#"{"x":0.5}"#, r#"{"x":null}"#, "{}"], "1.5"),
        ("count(distinct x)", vec![r#"{"x":"a"}"#, r#"{"x":"\u0061"}"#, r#"{"x":7}"#], "2"),
        ("min(x), max(x)", vec![r#"{"x":9}"#, r#"{"x":"25"}"#, r#"{"x":100}"#], "9,100"),
        ("count(distinct x)", vec![r#"{"x":"01067"}"#, r#"{"x":1067}"#], "2"),
        ("sum(x)", vec![r#"{"x":"07"}"#, r#"{"x":11}"#], "18"),
        ("max(x)", vec![r#"{"x":18446744073709551001}"#], "18446744073709551001"),
        ("count(), sum(x)", vec![r#"{"x":1}"#, "hello", "7"], "3,1"),
        ("sum(_value), min(_key)", vec!["7", " -2 "], "5,k"),
        ("max(x)", vec![r#"{"x":94.52706955539223}"#], "94.52706955539223"),
        ("sum(user.age)", vec![r#"{"user":{"age":3}}"#, r#"{"user.age":4}"#, r#"{"user":1}"#], "7"),
        ("sum(x)", vec![r#"{"x":1,"x":5}"#], "5"),
    ];
    for (aggregates, values, expected) in cases {
        assert_eq!(ask(aggregates, &values).as_deref(), Ok(expected), "{aggregates} over {values:?}");
    }
}

#[test]
fn unknown_column_suggests_the_nearest_name() {
    let rows = [r#"{"user":{"age":3},"delay":1}"#];
    assert!(ask("sum(usr.age)", &rows).unwrap_err().contains("no column `usr.age`; did you mean `user.age`?"));
    assert!(ask("sum(Delay)", &rows).unwrap_err().contains("did you mean `delay`?"));
    assert!(ask("sum(x)", &["plain"]).unwrap_err().contains("there are _key"));
}

#[test]
fn columns_without_values_fit_any_use() {
    let filter = "a like 'x%' and b >= '2013-01-01' and hour(b) < 3 and not c and d in ('p') and e = true and f > 1.5";
    let plan = plan("count(), avg(g)", Some(filter), None, None);
    assert_eq!(answer(&plan, &[scanned(&plan, [])]), Ok("0,".to_owned()));
}

#[test]
fn declared_columns_are_converted() {
    let schema = parse_schema("zip:text, n:i64, day:timestamp=key[1]").unwrap();
    let plan = plan("sum(n), max(day)", None, Some("zip"), schema.as_ref());
    let rows = [("a/2013-07-04", r#"{"zip":501,"n":"2"}"#), ("b", r#"{"zip":"501","n":0.5}"#)];
    let mut table = Table::new(schema.as_ref(), 0);
    rows.iter().for_each(|(key, value)| table.put(key.as_bytes(), value.as_bytes(), None));
    table.settle(0);
    for view in [scanned(&plan, rows), table.view(&plan).unwrap()] {
        assert_eq!(answer(&plan, &[view]), Ok("501,2,2013-07-04T00:00:00Z".to_owned()));
    }
    assert_eq!(table.view(&self::plan("sum(other)", None, None, schema.as_ref())).unwrap_err(), "other");
    assert!(parse_schema("_key:i64").is_err());
}

#[test]
fn projection_copies_the_stored_text() {
    let select = ["b.c", "a", "_key", "gone"].map(str::to_owned);
    let plan =
        Plan::new(Statement::parse("select count(*)", &[], &Bindings::default()).unwrap(), &select, None).unwrap();
    let object = plan.projection().unwrap().apply(b"k\xff", Some(br#"{"a":[1.50], "b":{"c":"x"}}"#));
    assert_eq!(object, r#"{"b.c":"x","a":[1.50],"_key":"k\\xff","gone":null}"#);
}

#[test]
fn oversized_expressions_are_refused() {
    let chain = format!("x{} > 0", "+1".repeat(20_000));
    let doubling = (0..20).fold("x".to_owned(), |inner, _| format!("({inner} in (true, true, true))"));
    for (filter, limit) in [(chain, "terms_max"), (doubling, "steps_max")] {
        let statement = Statement::parse(&format!("select count(*) where {filter}"), &[], &Bindings::default());
        let error =
            statement.and_then(|statement| Plan::new(statement, &[], None)?.bind_types(&[ValueType::Bool.into()]));
        assert!(error.unwrap_err().to_string().contains(limit));
    }
}

#[test]
fn fields_beyond_the_column_limit_are_not_answered_from_the_table() {
    let mut table = Table::new(None, 0);
    assert!(table.view(&plan("sum(late)", None, None, None)).is_ok(), "known to be absent");
    (0..COLUMNS_MAX).for_each(|n| table.put(b"k", format!(r#"{{"f{n}":1}}"#).as_bytes(), None));
    assert_eq!(table.view(&plan("sum(late)", None, None, None)).unwrap_err(), "late");
    assert!(table.view(&plan("sum(f0)", None, None, None)).is_ok());
}

#[test]
fn compaction_bounds_memory_and_old_views_stay_valid() {
    let mut table = Table::new(None, 7);
    let plan = plan("count(), sum(n)", None, None, None);
    let rows = CHUNK_ROWS as u64 + 10;
    let fill = |table: &mut Table, n: u64| {
        for key in 0..rows {
            table.put(&key.to_be_bytes(), format!(r#"{{"n":{n}}}"#).as_bytes(), None);
        }
        table.settle(0);
        while table.compact(true) {}
    };
    fill(&mut table, 1);
    let before = table.view(&plan).unwrap();
    let bytes = table.bytes();
    assert_eq!(before.chunks(&[ValueType::I64]).len(), 2);
    fill(&mut table, 2);
    assert!(table.bytes() < bytes * 3 / 2, "{} after {bytes}", table.bytes());
    assert_eq!(answer(&plan, &before.split(1)), Ok(format!("{rows},{rows}")));
    assert_eq!(answer(&plan, &[table.view(&plan).unwrap()]), Ok(format!("{rows},{}", 2 * rows)));
    (0..rows).for_each(|key| table.delete(&key.to_be_bytes()));
    while table.compact(false) {}
    assert!(table.bytes() < 1_000, "{}", table.bytes());
}

#[test]
fn masked_and_expired_rows_are_left_out_of_one_view_only() {
    let mut table = Table::new(None, 0);
    let plan = plan("count(), sum(_value)", None, None, None);
    for (key, value, expires_ms) in [("a", "1", None), ("b", "2", Some(5)), ("c", "4", Some(9)), ("d", "8", Some(2))] {
        table.put(key.as_bytes(), value.as_bytes(), expires_ms);
    }
    let mut expired = Vec::new();
    table.settle_with(3, |key, expires_ms| expired.push((key.to_vec(), expires_ms)));
    assert_eq!(expired, [(b"d".to_vec(), 2)]);
    let without = |keys: &[&str], at_ms| table.view_without(&plan, keys, at_ms).unwrap();
    assert_eq!(answer(&plan, &[without(&["a", "a", "d", "z"], 4)]), Ok("2,6".to_owned()));
    assert_eq!(answer(&plan, &[without(&["b"], 5)]), Ok("2,5".to_owned()));
    assert_eq!(without(&["a"], 9).rows(), 0);
    assert_eq!(answer(&plan, &[table.view(&plan).unwrap()]), Ok("3,7".to_owned()));
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, String, Option<u64>),
    Delete(u8),
    Settle,
    Compact(bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    const FIELDS: &[&str] =
        &["1", "-7", "2.5", "true", "null", r#""a""#, r#""2013-01-01""#, r#"{"y":2}"#, r#"{"y":"\ud800"}"#, "[", ""];
    let field = prop::sample::select(FIELDS);
    let value = (field.clone(), field)
        .prop_map(|(x, g)| if x.is_empty() { g.to_owned() } else { format!(r#"{{"x":{x},"g":{g}}}"#) });
    let put = (0..24_u8, value, prop::option::weighted(0.2, 0..30_u64));
    let step = prop_oneof![
        6 => put.prop_map(|(key, value, ttl)| Step::Put(key, value, ttl)),
        2 => (0..24_u8).prop_map(Step::Delete),
        2 => Just(Step::Settle),
        1 => any::<bool>().prop_map(Step::Compact),
    ];
    prop::collection::vec(step, 0..80)
}

proptest! {
    #[test]
    fn table_equals_a_sharded_scan_of_the_live_rows(steps in steps(), shards in 1..5_usize) {
        let mut table = Table::new(None, 1);
        let mut model = BTreeMap::new();
        let mut now = 0;
        for step in steps {
            now += 1;
            match step {
                Step::Put(key, value, ttl) => {
                    table.put(key.to_string().as_bytes(), value.as_bytes(), ttl.map(|ttl| now + ttl));
                    model.insert(key.to_string(), (value, ttl.map(|ttl| now + ttl)));
                }
                Step::Delete(key) => {
                    table.delete(key.to_string().as_bytes());
                    model.remove(&key.to_string());
                }
                Step::Settle => table.settle(now),
                Step::Compact(is_idle) => drop(table.compact(is_idle)),
            }
        }
        table.settle(now);
        model.retain(|_, (_, expires)| expires.is_none_or(|expires| expires > now));
        prop_assert_eq!(table.rows(), model.len() as u64);
        for (aggregates, groups) in [
            ("count(x), min(x), max(_key)", Some("g")),
            ("count(), count(try_cast(x.y as varchar)), sum(try_cast(g as double))", None),
            ("max(x.y), sum(_value)", None),
        ] {
            let plan = plan(aggregates, None, groups, None);
            let rows = || model.iter().map(|(key, (value, _))| (key.as_str(), value.as_str()));
            let views: Vec<_> = (0..shards).map(|shard| scanned(&plan, rows().skip(shard).step_by(shards))).collect();
            // An error may name another key, or suggest a field of a deleted row.
            let outcome = |views: &[View]| answer(&plan, views).ok();
            prop_assert_eq!(outcome(&[table.view(&plan).unwrap()]), outcome(&views));
        }
    }
}

#[test]
fn fuzz_no_value_makes_the_decoder_panic() {
    bolero::check!().with_iterations(500).with_max_len(40).for_each(|input: &[u8]| {
        let mut table = Table::new(None, 0);
        table.put(input, input, None);
        table.put(b"a", &[br#"{"a":{"#.as_slice(), input, b"}}"].concat(), None);
        table.put(b"b", &[br#"{"a":""#.as_slice(), input, br#""}"#].concat(), None);
        table.settle(0);
        assert!(table.rows() >= 2);
    });
}
