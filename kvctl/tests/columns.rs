//! End-to-end tests of `kvctl aggregate` and `kvctl correlate` on files: output and errors.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

fn kvctl(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kvctl")).args(arguments).output().expect("kvctl was built for this test")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn sample() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/flights-sample.csv.gz").display().to_string()
}

fn file(directory: &tempfile::TempDir, name: &str, bytes: &[u8]) -> String {
    let path: PathBuf = directory.path().join(name);
    fs::write(&path, bytes).expect("the temporary directory is writable");
    path.display().to_string()
}

/// stdout of a command that must succeed.
fn stdout_of(arguments: &[&str]) -> String {
    let out = kvctl(arguments);
    assert!(out.status.success(), "{arguments:?}: {}", text(&out.stderr));
    text(&out.stdout)
}

#[test]
fn query_runs_in_every_format_and_on_every_executor() {
    let sample = sample();
    let run = |more: &[&str]| {
        let query = ["aggregate", "--from", &sample, "count() as n, max(distance)", "--where", "origin = 'JFK'"];
        stdout_of(&[&query[..], &["--group-by", "carrier"], more].concat())
    };
    let table = run(&[]);
    assert!(table.lines().next().unwrap().contains("carrier"), "{table}");
    let csv = run(&["--as", "csv"]);
    assert!(csv.starts_with("carrier,n,max(distance)\n9E,"), "{csv}");
    for executor in ["cpu", "scalar"] {
        assert_eq!(run(&["--as", "csv", "--executor", executor]), csv);
    }
    let json: serde_json::Value = serde_json::from_str(&run(&["-o", "json"])).unwrap();
    assert_eq!(json.as_array().unwrap().len(), csv.lines().count() - 1);
    let arrow = kvctl(&["aggregate", "--from", &sample, "count()", "--as", "arrow"]);
    assert_eq!(arrow.stdout[..4], [0xFF; 4], "an Arrow IPC stream begins with a continuation mark");
}

#[test]
fn top_rows_are_the_first_of_a_full_sort_on_every_executor() {
    let all = format!("select carrier, distance from '{}' where origin = 'JFK' order by distance desc", sample());
    let sorted = stdout_of(&["query", &all, "--as", "csv"]);
    for executor in ["cpu", "scalar"] {
        let top = kvctl(&["query", &format!("{all} limit 40"), "--as", "csv", "--executor", executor, "--explain"]);
        let stderr = text(&top.stderr);
        assert!(stderr.contains(&format!("executor  {executor}")) && stderr.contains("fetch"), "{stderr}");
        assert!(text(&top.stdout).lines().eq(sorted.lines().take(41)), "{}", text(&top.stdout));
    }
}

#[test]
fn explain_goes_to_stderr_and_kept_columns_are_read_back() {
    let directory = tempfile::tempdir().unwrap();
    let kept = directory.path().join("flights.chunks").display().to_string();
    let sample = sample();
    let first = kvctl(&["aggregate", "--from", &sample, "sum(distance)", "--keep", &kept, "--explain"]);
    assert!(first.status.success(), "{}", text(&first.stderr));
    let stderr = text(&first.stderr);
    for word in ["executor", "rows      5027", "bytes", "skipped", "scan"] {
        assert!(stderr.contains(word), "{word} is not in {stderr}");
    }
    assert_eq!(stdout_of(&["aggregate", "--from", &kept, "sum(distance)"]), text(&first.stdout));
    let mut bytes = fs::read(&kept).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    let corrupt = file(&directory, "spoiled.chunks", &bytes);
    let refused = kvctl(&["aggregate", "--from", &corrupt, "count()"]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("the checksum of chunk 0 does not match"), "{}", text(&refused.stderr));
}

#[test]
fn bad_input_exits_2_with_one_line_naming_the_location() {
    let directory = tempfile::tempdir().unwrap();
    let sample = sample();
    let ragged = file(&directory, "ragged.csv", b"a,b\n1,2\n3\n");
    let whole = fs::read(&sample).unwrap();
    let truncated = file(&directory, "truncated.csv.gz", &whole[..whole.len() / 2]);
    let large = file(&directory, "large.csv", b"n\n9223372036854775807\n1\n");
    for (arguments, expected) in [
        (&["--from", &sample, "sum(distanc)"][..], "there is no column `distanc`; did you mean `distance`?"),
        (&["--from", &sample, "sum(origin)"], "`sum` takes numbers, `origin` is text"),
        (&["--from", &sample, "count()", "--where", "month = 'May'"], "they do not compare"),
        (&["--from", &sample, "count()", "--where", "month <="], "where, line 1, column 9"),
        (&["--from", &large, "sum(n + 1)"], "aggregates, line 1, column 5: a result exceeds 64 bits"),
        (&["--from", &ragged, "count()"], "ragged.csv: line 3: 1 cells, where the first line has 2"),
        (&["--from", &truncated, "count()"], "the gzip stream is truncated or damaged"),
        (&["--from", &sample, "count()", "--schema", "origin:i64"], "the schema says that `origin` is i64, but"),
        (&["--from", &sample, "count()", "--schema", "nowhere:i64"], "the schema declares `nowhere`"),
        (&["--from", &sample, "count()", "--as", "csv", "-o", "json"], "two forms at once"),
    ] {
        let out = kvctl(&[&["aggregate"], arguments].concat());
        let stderr = text(&out.stderr);
        assert_eq!(out.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
        assert_eq!(stderr.lines().count(), 1, "{arguments:?}: {stderr}");
    }
    assert_eq!(kvctl(&["aggregate", "--from", "/nowhere.csv", "count()"]).status.code(), Some(1));
}

/// With a GPU the query runs; without one it is rejected.
#[test]
fn unavailable_executor_is_rejected_in_one_line() {
    let out = kvctl(&["aggregate", "--from", &sample(), "count()", "--executor", "cuda"]);
    if !out.status.success() {
        let stderr = text(&out.stderr);
        assert_eq!(out.status.code(), Some(2), "{stderr}");
        assert!(stderr.starts_with("error: --executor cuda: ") && stderr.lines().count() == 1, "{stderr}");
    }
}

#[test]
fn matrix_has_unit_diagonal_and_windows_are_dated() {
    let directory = tempfile::tempdir().unwrap();
    let row = |day: u32| format!("2020-01-{day:02},{},{},{}\n", day * day, 100 - day, 7 + day % 3);
    let csv: String = std::iter::once("date,up,down,other\n".to_owned()).chain((1..=20).map(row)).collect();
    let prices = file(&directory, "prices.csv", csv.as_bytes());
    let json = stdout_of(&["correlate", "--from", &prices, "--of", "levels", "-o", "json"]);
    let rows: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((rows[0]["up"].as_f64(), rows[1]["down"].as_f64()), (Some(1.0), Some(1.0)));
    assert!(rows[0]["down"].as_f64().unwrap() < -0.9, "{json}");
    let windows = stdout_of(&["correlate", "--from", &prices, "--columns", "up,down", "--window", "5", "--step", "5"]);
    assert!(windows.contains("2020-01-20T00:00:00Z") && windows.contains("2020-01-15T00:00:00Z"), "{windows}");
    let refused = kvctl(&["correlate", "--from", &prices, "--window", "500"]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(text(&refused.stderr).contains("a window of 500 rows does not fit into 19"), "{}", text(&refused.stderr));
}

#[test]
fn gpu_is_another_name_for_cuda() {
    let run = |executor: &str| kvctl(&["aggregate", "--from", &sample(), "count()", "--executor", executor]);
    assert_eq!(run("gpu"), run("cuda"));
}

#[test]
fn describe_lists_the_columns_of_a_file_or_a_query() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = file(&directory, "a.csv", b"name,n,day\nAda,1,2026-01-02\n");
    let run = |statement: String| stdout_of(&["query", &statement, "--as", "csv"]);
    assert_eq!(run(format!("DESCRIBE '{path}';")), "column_name,column_type\nname,text\nn,i64\nday,date\n");
    assert_eq!(run(format!("describe SELECT n / 2 AS half FROM '{path}'")), "column_name,column_type\nhalf,f64\n");
}
