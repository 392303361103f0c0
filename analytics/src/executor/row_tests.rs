//! Queries that return rows, on every kernel, against a full sort of all rows.

use super::*;
use crate::{
    intern::mix,
    keyspace::{Plan, Table},
    query::{Bindings, Statement},
};
use serde_json::json;

/// Three segments with missing values, ties, and overwritten and deleted rows.
fn table() -> Table {
    let mut table = Table::new(None, 1);
    for row in 0..300_u64 {
        let random = mix(row) as usize;
        let few = [Some(0), Some(1), Some(-1), None][random % 4];
        let wide = [Some(i64::MIN), Some(i64::MAX), Some(random as i64), Some(0), None][random % 5];
        let x = [Some(-0.0), Some(0.0), Some(0.5), Some(-2.25), Some(1e300), Some(5e-324), None][random % 7];
        let name = [Some(format!("N{}", random % 23)), Some("é".to_owned()), None][random % 3].clone();
        let value = json!({"n": row, "few": few, "wide": wide, "x": x, "name": name});
        table.put(format!("k{}", row * 9 % 280).as_bytes(), value.to_string().as_bytes(), None);
        if row % 100 == 99 {
            table.settle(0);
        }
    }
    table.delete(b"k10");
    table
}

fn bind(table: &Table, text: &str) -> (Arc<BoundQuery>, View) {
    let statement = Statement::parse(text, &[], &Bindings::default()).expect(text);
    let plan = Plan::new(statement, &[], None).expect(text);
    let view = table.view(&plan).expect(text);
    (plan.bind_types(&plan.types(&view.profile(), &[])).expect(text), view)
}

fn on_cpu(table: &Table, text: &str, groups_max: usize) -> Result<(Partial, Explain), ExecuteError> {
    let (bound, view) = bind(table, text);
    let limits = Limits { groups_max, ..Limits::default() };
    let executor = Executor::new(Cpu::new(1), Err(String::new()));
    executor.execute_view(&bound, &view, KernelChoice::Cpu, &limits, &|| Duration::ZERO)
}

#[test]
fn every_kernel_returns_the_rows_of_a_full_sort() {
    const FILTERS: [&str; 7] =
        ["n >= 0", "few = 1", "x > 0 or wide < 0", "name like 'N1%'", "lower(name) < 'n2'", "_key like '%1'", "n < 0"];
    const KEYS: [&str; 11] = [
        "cast(few as decimal(9, 2))",
        "cast(wide as decimal(38, 2))",
        "n",
        "few",
        "wide",
        "x",
        "name",
        "_key",
        "x * few",
        "lower(name)",
        "length(_key)",
    ];
    const ORDERS: [&str; 4] = ["", "desc", "nulls first", "desc nulls first"];
    #[cfg(feature = "gpu")]
    let device = crate::kernel::cuda::Emulator::new(16 << 20).open_device();
    #[cfg(not(feature = "gpu"))]
    let device: Result<Arc<dyn Kernel>, String> = Err("no GPU support".to_owned());
    let mut choices = vec![KernelChoice::Scalar, KernelChoice::Cpu];
    match &device {
        Ok(_) => choices.push(KernelChoice::Cuda),
        Err(reason) => println!("SKIPPED: {reason}"),
    }
    let executor = Executor::new(Cpu::new(1), device);
    let table = table();
    let limits = Limits::default();
    for seed in 0..200 {
        let draw = |choice: usize, below: usize| mix(mix(seed) ^ choice as u64) as usize % below;
        let mut text = format!("select _key, x * few, name from ks where {}", FILTERS[draw(1, FILTERS.len())]);
        for key in 0..draw(2, 4) {
            let lead = if key == 0 { " order by" } else { "," };
            text.push_str(&format!("{lead} {} {}", KEYS[draw(10 + key, KEYS.len())], ORDERS[draw(20 + key, 4)]));
        }
        let (all, view) = bind(&table, &text);
        let chunks: Vec<_> = view.chunks(&all.kinds).iter().map(|chunk| all.program.prepare(chunk).unwrap()).collect();
        let sorted = all.program.finish(&Scalar.scan(all.program.query(), &chunks, &limits).unwrap().0).unwrap();
        let limit = [0, 1, 2, 7, 30, 90, 1_000][draw(3, 7)];
        let offset = [0, 0, 5][draw(4, 3)];
        let expected: Vec<_> = sorted.rows().iter().skip(offset).take(limit).collect();
        text.push_str(&format!(" limit {limit} offset {offset}"));
        let (bound, view) = bind(&table, &text);
        for choice in &choices {
            let (partial, _) = executor.execute_view(&bound, &view, *choice, &limits, &|| Duration::ZERO).unwrap();
            assert!(partial.groups().len() <= offset + limit, "{choice:?} fetched too many: {text}");
            // As text, the two zeros differ.
            let found = format!("{:?}", bound.program.finish(&partial).unwrap().rows());
            assert_eq!(found, format!("{expected:?}"), "{choice:?}: {text}");
        }
    }
    assert_eq!(executor.fallbacks(), 0);
}

#[test]
fn top_n_of_sorted_rows_reads_one_chunk_and_computes_only_for_its_result() {
    // The product overflows in every row but the last two.
    let text = "select (299 - n) * 9223372036854775807 from ks order by n desc limit 2";
    let (partial, explain) = on_cpu(&table(), text, 2).unwrap();
    assert_eq!((partial.groups().len(), explain.cost.chunks_read, explain.cost.chunks_skipped), (2, 1, 2));
}

#[test]
fn only_fetched_rows_count_against_the_limit() {
    let table = table();
    on_cpu(&table, "select n from ks order by few limit 5", 5).unwrap();
    let error = on_cpu(&table, "select n from ks order by few limit 6", 5).unwrap_err();
    assert!(error.to_string().contains("groups_max"), "{error}");
}

#[test]
fn steps_that_no_kernel_runs_are_named() {
    let table = table();
    for (text, steps) in [
        ("select _key, lower(name) from ks where n > 1 order by n limit 1", None),
        ("select sum(n) from ks where n > 1", None),
        ("select n from ks where lower(name) < 'n2'", Some("a filter with computed values")),
        ("select sum(n) from ks where lower(name) < 'n2'", Some("a filter with computed values")),
        ("select sum(n) from ks group by lower(name)", Some("computed groups or arguments")),
        ("select n from ks order by _key limit 1", Some("ranking by `_key` or a computed value")),
        ("select max(_key) from ks", Some("reading `_key`")),
    ] {
        let (bound, view) = bind(&table, text);
        assert_eq!(describe_cpu_steps(&bound, &view), note_of(steps.as_slice()), "{text}");
    }
}

#[test]
fn each_chunk_may_compute_as_many_bytes_as_a_refusal_quotes() {
    // Each row computes 64,000 bytes.
    let value = json!({"text": "x".repeat(1_000)}).to_string();
    let text = format!("select replace(text, 'x', '{}') from ks", "y".repeat(64));
    let mut table = Table::new(None, 1);
    let mut fetch = |rows: std::ops::Range<u32>| {
        for row in rows {
            table.put(row.to_string().as_bytes(), value.as_bytes(), None);
        }
        table.settle(0);
        on_cpu(&table, &text, 10_000).map(|(partial, _)| partial.len())
    };
    assert_eq!(fetch(0..200).unwrap(), 200);
    assert_eq!(fetch(200..2_200).unwrap(), 2_200);
    let error = fetch(2_200..4_400).unwrap_err();
    assert!(matches!(error, ExecuteError::Query(QueryError::Limit { limit_value, .. }) if limit_value == 128 << 20));
}

#[test]
fn keys_with_the_same_text_do_not_fail_a_query() {
    let mut table = Table::new(None, 1);
    table.put(b"\xff", b"{}", None);
    table.put(br"\xff", b"{}", None);
    table.settle(0);
    assert_eq!(on_cpu(&table, "select _key from ks limit 1", 9).unwrap().0.groups().len(), 1);
}
