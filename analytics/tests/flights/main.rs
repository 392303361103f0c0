//! Differential test against DuckDB, with typical queries on the flights data set.
//!
//! `expected.json` holds the results of DuckDB 2.0.0 on the project's sample. Regenerate it in this directory with
//! `python3 ask.py ../../../data/flights-sample.csv.gz > expected.json`. If Python has DuckDB, it is also run live: on
//! all flights if `KVORUM_FLIGHTS` names the file (336,776 rows), otherwise on the sample.
//!
//! Numbers are compared to twelve digits, coefficients to nine (both sides round there), and quantiles to their bound
//! of 2^-9.

use kvorum_analytics::{
    executor::{Executor, KernelChoice},
    kernel::Cpu,
    limits::Limits,
    load::Dataset,
    query::{Query, Text},
    reader::ReadOptions,
    store::Store,
    value::Value,
};
use serde_json::Value as Json;
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

fn test_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/flights")
}

fn sample() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/flights-sample.csv.gz")
}

/// DuckDB is given the same null.
fn read(path: &Path) -> Dataset {
    let mut options = ReadOptions::default();
    options.nulls = vec!["NA".to_owned()];
    Dataset::read(path, &options, None).expect("the flights are readable")
}

fn json(path: &Path) -> Json {
    serde_json::from_str(&std::fs::read_to_string(path).expect("the fixture file is readable")).expect("it is JSON")
}

fn is_same(value: &Value, expected: &Json, relative: f64) -> bool {
    match value {
        Value::Missing => expected.is_null(),
        Value::Text(text) => expected.as_str() == Some(text),
        Value::I64(number) => expected.as_i64() == Some(*number),
        Value::Wide(number) => expected.as_str() == Some(&number.to_string()),
        Value::Bool(flag) => expected.as_bool() == Some(*flag),
        Value::Timestamp(micros) => expected.as_i64() == Some(*micros),
        Value::F64(number) => {
            expected.as_f64().is_some_and(|other| (number - other).abs() <= relative * other.abs().max(1e-9))
        }
        Value::List(_) => false,
    }
}

fn list(json: &Json) -> &[Json] {
    json.as_array().expect("a list")
}

fn check(store: &Store, expected: &Json, choices: &[KernelChoice]) {
    let queries = json(&test_dir().join("questions.json"));
    let executor = Executor::new(Cpu::new(2), Err("not asked for".to_owned()));
    for (spec, expected) in list(&queries).iter().zip(list(expected)) {
        let part = |name: &str| spec[name].as_str();
        let text = Text {
            aggregates: part("aggregates").expect("every query has aggregates"),
            filter: part("where"),
            groups: part("group_by"),
        };
        let query = Query::parse(text, store.schema(), &Limits::default()).unwrap_or_else(|e| panic!("{text:?}: {e}"));
        let relative = match text.aggregates {
            text if text.contains("quantile") => 1.0 / 512.0,
            text if text.contains("corr") => 1e-9,
            _ => 1e-12,
        };
        for choice in choices {
            let chunks = store.chunks();
            let clock = || Duration::ZERO;
            let (answer, _) = executor
                .execute((store.schema(), &chunks), &query, *choice, &Limits::default(), &clock)
                .unwrap_or_else(|error| panic!("{text:?}: {error}"));
            let rows = list(expected);
            assert_eq!(answer.rows().len(), rows.len(), "{choice:?}, {text:?}: group counts differ");
            for (row, expected) in answer.rows().iter().zip(rows) {
                for (value, expected) in row.iter().zip(list(expected)) {
                    let is_same = is_same(value, expected, relative);
                    assert!(is_same, "{choice:?}, {text:?}: {value:?}, DuckDB says {expected}, in {row:?}");
                }
            }
        }
    }
}

#[test]
fn results_match_recorded_duckdb_results() {
    let flights = read(&sample());
    check(
        flights.store(),
        &json(&test_dir().join("expected.json")),
        &[KernelChoice::Scalar, KernelChoice::Cpu, KernelChoice::Auto],
    );
}

#[test]
fn results_match_live_duckdb_if_installed() {
    let python = std::env::var("KVORUM_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let has_duckdb = Command::new(&python).args(["-c", "import duckdb"]).output().is_ok_and(|out| out.status.success());
    if !has_duckdb {
        println!("skipped: `{python}` has no module duckdb (pip install duckdb; KVORUM_PYTHON names another python)");
        return;
    }
    let file = std::env::var("KVORUM_FLIGHTS").map_or_else(|_| sample(), PathBuf::from);
    let out = Command::new(&python).arg(test_dir().join("ask.py")).arg(&file).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let flights = read(&file);
    check(flights.store(), &serde_json::from_slice(&out.stdout).unwrap(), &[KernelChoice::Scalar, KernelChoice::Cpu]);
}
