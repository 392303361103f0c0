//! `kvctl query` and `import` against real nodes: a file and a keyspace give the same answers, and those are DuckDB's.
//!
//! `analytics/tests/flights/statements.json` holds the results of DuckDB 2.0.1 on the sample in `data/`. If
//! `KVORUM_FLIGHTS` names another flights file, DuckDB is run again (`KVORUM_PYTHON` names a Python that has it).

use crate::cluster::{
    Cluster,
    program::{Run, kvctl, program},
};
use kvorum_client::{Client, Options};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use serde_json::{Value as Json, json};
use std::{fs, path::Path, process::Command};

/// `kvctl` without a cluster.
fn local(arguments: &[&str]) -> Run {
    let output = Command::new(program()).args(arguments).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Run { code: output.status.code().unwrap(), out: text(output.stdout), err: text(output.stderr) }
}

fn assert_rows(csv: &str, expected: &Json, statement: &str) {
    let is_same = |cell: &str, expected: &Json| match expected {
        Json::Null => cell.is_empty(),
        Json::String(text) => cell == text,
        Json::Bool(flag) => cell == flag.to_string(),
        number => cell.parse::<f64>().is_ok_and(|it| (it - number.as_f64().unwrap()).abs() <= 1e-10 * it.abs()),
    };
    let rows: Vec<Vec<&str>> = csv.lines().skip(1).map(|row| row.split(',').collect()).collect();
    let is_row = |(row, expected): (&Vec<&str>, &Json)| {
        let expected = expected.as_array().unwrap();
        row.len() == expected.len() && row.iter().zip(expected).all(|(cell, it)| is_same(cell, it))
    };
    let all = expected.as_array().unwrap();
    assert!(rows.len() == all.len() && rows.iter().zip(all).all(is_row), "{statement}\n{csv}DuckDB: {expected}");
}

#[tokio::test]
async fn analyst_queries_equal_duckdb_from_the_file_and_from_a_keyspace() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let directory = root.join("analytics/tests/flights");
    let cluster = Cluster::start(3).await;
    let (file, answers) = match std::env::var("KVORUM_FLIGHTS") {
        Err(_) => (root.join("data/flights-sample.csv.gz"), fs::read(directory.join("statements.json")).unwrap()),
        Ok(file) => {
            let mut python = Command::new(std::env::var("KVORUM_PYTHON").unwrap_or_else(|_| "python3".to_owned()));
            (file.clone().into(), python.arg(directory.join("ask_statements.py")).arg(file).output().unwrap().stdout)
        }
    };
    let file = file.to_str().unwrap();
    let answers = serde_json::from_slice::<Vec<Json>>(&answers).unwrap();
    for (name, flags) in [("flights", ["--mode", "ap"]), ("mirrored", ["--columnar", "-q"])] {
        kvctl(
            &cluster,
            &[&["keyspace", "create", name, "--shard-by", "hash:4", "--leaders=spread"], &flags[..]].concat(),
        )
        .await
        .ok();
        let key = "{time_hour}/{carrier}{flight}/{origin}";
        kvctl(&cluster, &["-k", name, "import", file, "--key", key, "--null", "NA"]).await.ok();
    }
    let statements = fs::read_to_string(directory.join("statements.sql")).unwrap();
    assert!(statements.lines().count() == answers.len() && answers.len() >= 50);
    for (statement, expected) in statements.lines().zip(&answers) {
        let from = |table: &str| statement.replace("FROM flights", &format!("FROM {table}"));
        let of_file = local(&["query", &from(&format!("'{file}'")), "--as", "csv", "--null", "NA"]).ok();
        assert_rows(&of_file.out, expected, statement);
        for (keyspace, executor) in [("flights", "scalar"), ("mirrored", "cpu")] {
            let run = kvctl(&cluster, &["query", &from(keyspace), "--as", "csv", "--executor", executor]).await.ok();
            assert_eq!(run.out.lines().next(), of_file.out.lines().next(), "the names of {statement}");
            assert_rows(&run.out, expected, &from(keyspace));
        }
    }
    let flags = ["--group-by", "dest", "--having", "n > 100", "--order-by", "n desc, dest", "--limit", "7"];
    let busiest = kvctl(&cluster, &[&["-k", "flights", "aggregate", "count() as n"], &flags[..]].concat()).await.ok();
    assert_eq!(busiest.out, local(&[&["aggregate", "--from", file, "count() as n"], &flags[..]].concat()).ok().out);
    assert_eq!(busiest.out.lines().count(), 8);
    let filtered = ["-k", "flights", "scan", "--where", "lower(dest) = 'hnl'", "--select", "dest", "--limit", "1"];
    assert!(kvctl(&cluster, &filtered).await.ok().out.contains(r#"{"dest":"HNL"}"#));
    kvctl(&cluster, &["-k", "mirrored", "query", "select 1 from flights"]).await.refused(&["leave one out"]);
    kvctl(&cluster, &["query", "select 1 from flights", "--no-header"]).await.refused(&["--no-header is for files"]);
    let client = Client::new(cluster.endpoints(), Options::default()).unwrap();
    let flights = client.keyspace("flights");
    for (request, expected) in [
        (flights.query("select count(*) from '/etc/hostname'"), "FROM must name the keyspace"),
        (flights.query("select count(*)").limit(1), "leave the other clauses empty"),
    ] {
        let error = request.await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let first = flights.query("select * from flights limit 1").await.unwrap();
    assert!(first.columns.contains(&"carrier".to_owned()), "{first:?}");
}

#[tokio::test]
async fn exact_aggregates_fail_beyond_the_memory_limit_and_name_the_estimates() {
    let cluster = Cluster::start_with(1, |_| "[query]\nmemory_max = \"256KiB\"\n".to_owned()).await;
    let file = cluster.root().join("ids.csv");
    fs::write(&file, (1..=9_000).fold("id\n".to_owned(), |text, id| format!("{text}{id}\n")) + "7\n").unwrap();
    kvctl(&cluster, &["import", file.to_str().unwrap(), "--key", "{id}", "--allow-duplicates"]).await.ok();
    let ask = async |filter| {
        let statement = format!("select count(distinct id) as n, median(id) as m from default where {filter}");
        kvctl(&cluster, &["query", &statement, "-q", "-o", "json"]).await.ok()
    };
    let exact = ask("id > 7000").await;
    assert_eq!((exact.json(), exact.err.as_str()), (json!([{ "n": 2_000, "m": 8_000.5 }]), ""));
    for exact in ["count(distinct id)", "median(id)"] {
        let refused = kvctl(&cluster, &["query", &format!("select {exact} from default")]).await;
        refused.refused(&["query.memory_max", "approx_count_distinct", "approx_median"]);
    }
    let estimated =
        kvctl(&cluster, &["query", "select approx_count_distinct(id) as n from default", "-o", "json"]).await.ok();
    assert!(estimated.json()[0]["n"].as_u64().unwrap().abs_diff(9_000) < 300, "{estimated:?}");
}

/// The cells that one column may be drawn from.
const POOLS: &[&[&str]] = &[
    &["1", "-20", "300", "", "NA"],
    &["0.5", "2", "0.30000000000000004", "1e-5", "+7", ".25", "N/A", "NaN"],
    &["01067", "1067", "00501", "10115", "NA"],
    &["89490200001234567801", "89490200001234567802", "7"],
    &["9007199254740993", "0.5", "2"],
    &["Oslo", "Köln", "NA", "\\N", "a, \"b\"", "two\nlines", "-", ""],
    &["12", "14", "12A", "1.50", "2.5", "8"],
    &["true", "FALSE", "NULL"],
    &["2024-03-01 08:00:00+00", "2024-03-01 23:30:00-05", "2024-03-02", "\\N"],
    &["12/30/2023", "1/15/2024", "1/2/2024"],
    &["31.01.2024", "01.02.2024 10:30"],
    &["1,200", "950", "80"],
    &["10,5", "1.234,75", "3"],
    &["1.200", "7,5", "k.A.", "2"],
    &["", "NA"],
];

/// The bytes of a file, and the flags that reading it needs.
fn random_file(rng: &mut SmallRng, columns: usize) -> (Vec<u8>, &'static [&'static str]) {
    let delimiter = *[",", ";", "\t", "|", ", "].choose(rng).unwrap();
    let pools: Vec<&[&str]> = (0..columns).map(|_| *POOLS.choose(rng).unwrap()).collect();
    let mut lines = vec![(0..columns).fold("id".to_owned(), |line, column| format!("{line}{delimiter}c{column}"))];
    for id in 0..rng.random_range(1..12) {
        let cells = pools.iter().map(|pool| match *pool.choose(rng).unwrap() {
            cell if cell.contains([',', '"', '\n']) || rng.random_bool(0.1) => {
                format!("\"{}\"", cell.replace('"', "\"\""))
            }
            cell => cell.to_owned(),
        });
        lines.push(cells.fold(id.to_string(), |line, cell| format!("{line}{delimiter}{cell}")));
    }
    let text = lines.join(["\n", "\r\n"].choose(rng).unwrap());
    match rng.random_range(0..4) {
        0 => (format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(), &[]),
        1 => (text.chars().map(|letter| letter as u8).collect(), &["--encoding", "windows-1252"]),
        _ => (text.into_bytes(), &[]),
    }
}

#[tokio::test]
async fn aggregate_from_a_file_equals_import_and_aggregate() {
    const COLUMNS: usize = 4;
    let cluster = Cluster::start(1).await;
    let seeds = std::env::var("KVORUM_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
    let mut answered = 0;
    for seed in 0..seeds {
        let path = cluster.root().join("rows.csv");
        let keyspace = format!("seed{seed}");
        let file = path.to_str().unwrap();
        let (bytes, flags) = random_file(&mut SmallRng::seed_from_u64(seed), COLUMNS);
        fs::write(file, &bytes).unwrap();
        kvctl(&cluster, &["keyspace", "create", &keyspace, "--shard-by", "hash:2"]).await.ok();
        // Flags settle the numbers and dates that the cells alone leave open.
        let mut flags = flags.to_vec();
        loop {
            let import =
                kvctl(&cluster, &[&["-k", &keyspace, "import", file, "--key", "{id}"], &flags[..]].concat()).await;
            let settling: [&[&str]; 2] = [&["--decimal-comma"], &["--date-format", "%m/%d/%Y"]];
            match settling.into_iter().find(|it| import.code == 2 && import.err.contains(it[0])) {
                Some(more) => flags.extend(more),
                None => break drop(import.ok()),
            }
        }
        for column in (0..COLUMNS).map(|column| format!("c{column}")) {
            for question in ["count(), sum(id)|--group-by|_", "count(_), min(_), max(_)", "median(_)"] {
                let question = format!("{question}|-o|json").replace('_', &column);
                let question: Vec<&str> = question.split('|').collect();
                let direct = local(&[&["aggregate", "--from", file], &flags[..], &question[..]].concat());
                // Only the file shows that the text of a column may be meant as numbers.
                if direct.code == 2 && direct.err.contains(&format!("--schema '{column}:text'")) {
                    continue;
                }
                let imported = kvctl(&cluster, &[&["-k", &keyspace, "aggregate"], &question[..]].concat()).await;
                // An import stores the cells of a text column as strings, and numbers in quotes have two orders.
                if imported.code == 2 && imported.err.contains("could be ordered as a number or as text") {
                    continue;
                }
                let context = format!("seed {seed}, {question:?} of\n{}", String::from_utf8_lossy(&bytes));
                assert_eq!((direct.code, direct.out), (imported.code, imported.out), "{context}");
                answered += u64::from(direct.code == 0);
            }
        }
        kvctl(&cluster, &["keyspace", "drop", &keyspace, "--yes"]).await.ok();
    }
    assert!(answered >= seeds * 2 * COLUMNS as u64);
}
