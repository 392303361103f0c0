//! The real kvctl against the fake cluster: stdout, stderr and exit codes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../../client/tests/integration/fake/mod.rs"]
mod fake;

use fake::{Fake, Fault, ScriptedError};
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use std::{
    io::{Read as _, Write as _},
    process::{Command, Output, Stdio},
};
use tempfile::TempDir;
use tonic::Code;

/// One run of kvctl.
struct Run {
    code: i32,
    out: String,
    err: String,
}

impl Run {
    fn of(output: &Output) -> Self {
        Run {
            code: output.status.code().expect("kvctl was not killed by a signal"),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {}", self.out))
    }
}

fn command(endpoints: &[String]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.env_clear().env("KVCTL_ENDPOINTS", endpoints.join(",")).stdin(Stdio::null());
    command
}

fn kvctl(fake: &Fake, args: &[&str]) -> Run {
    Run::of(&command(&fake.endpoints()).args(args).output().unwrap())
}

fn kvctl_with_input(fake: &Fake, args: &[&str], input: &[u8]) -> Run {
    let mut command = command(&fake.endpoints());
    let mut child =
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    // kvctl may end before it has read everything.
    let _has_ended = stdin.write_all(input);
    drop(stdin);
    Run::of(&child.wait_with_output().unwrap())
}

fn rejection(code: Code, effect: &'static str, retry: &'static str) -> Fault {
    Fault::Refuse(ScriptedError::new(code, "SCRIPTED", &[("effect", effect), ("retry", retry)]))
}

#[test]
fn data_goes_to_stdout_and_the_receipt_to_stderr() {
    let fake = Fake::start(3);
    let put = kvctl(&fake, &["put", "greeting", "hello"]);
    assert_eq!((put.code, put.out.as_str()), (0, "OK\n"), "{}", put.err);
    assert!(put.err.contains("durable on 2 replicas"), "{}", put.err);
    let get = kvctl(&fake, &["get", "greeting"]);
    assert_eq!((get.code, get.out.as_str()), (0, "hello\n"));
    assert!(get.err.contains("linearizable") && get.err.contains("node 1"), "{}", get.err);
    let quiet = kvctl(&fake, &["-q", "get", "greeting"]);
    assert_eq!((quiet.out.as_str(), quiet.err.as_str()), ("hello\n", ""));
}

#[test]
fn json_includes_receipt_and_byte_encoding() {
    let fake = Fake::start(3);
    kvctl_with_input(&fake, &["put", "bytes", "-"], &[0xff, 0x00]);
    let get = kvctl(&fake, &["-o", "json", "get", "bytes"]).json();
    assert_eq!(get["key"], json!({ "utf8": "bytes" }));
    assert_eq!(get["value"], json!({ "b64": "/wA=" }));
    assert_eq!((&get["receipt"]["mode"], &get["receipt"]["level"]), (&json!("cp"), &json!("linearizable")));
    assert!(get["receipt"].get("staleness_ms").is_none(), "unknown is absent, never 0");
    let local = kvctl(&fake, &["get", "bytes", "-o", "json", "--level", "local"]).json();
    assert_eq!(local["receipt"]["staleness_ms"], json!(40));
    let put = kvctl(&fake, &["put", "k", "new", "--prev", "-o", "json"]).json();
    assert_eq!((&put["applied"], &put["repeated"]), (&json!(true), &json!(false)));
    assert!(put["request_id"].as_str().unwrap().contains(".1."));
    assert_eq!(put["receipt"]["durable_replicas"], json!(2));
    let again = kvctl(&fake, &["put", "k", "newer", "--prev", "-o", "json"]).json();
    assert_eq!(again["previous"]["value"], json!({ "utf8": "new" }));
}

#[test]
fn raw_prints_bytes_only() {
    let fake = Fake::start(1);
    kvctl_with_input(&fake, &["put", "k", "-"], b"a\nb");
    let get = kvctl(&fake, &["-o", "raw", "get", "k"]);
    assert_eq!((get.out.as_str(), get.err.as_str()), ("a\nb", ""));
    assert_eq!(kvctl(&fake, &["-o", "raw", "put", "k", "v"]).out, "");
    assert_eq!(kvctl(&fake, &["-o", "raw", "put", "k", "w", "--prev"]).out, "v");
    assert_eq!(kvctl(&fake, &["-o", "raw", "scan"]).out, "k\tw\n");
}

#[test]
fn values_come_from_the_command_line_stdin_or_a_file() {
    let fake = Fake::start(1);
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("value");
    std::fs::write(&path, "from a file").unwrap();
    assert_eq!(kvctl(&fake, &["put", "a", &format!("@{}", path.display())]).code, 0);
    assert_eq!(kvctl_with_input(&fake, &["put", "b", "-"], b"from stdin").code, 0);
    assert_eq!(kvctl(&fake, &["put", "c", "@@literal"]).code, 0);
    assert_eq!(kvctl(&fake, &["put", "d", "-5"]).code, 0);
    let stored = ["a", "b", "c", "d"].map(|key| fake.value(key).unwrap());
    assert_eq!(stored, ["from a file", "from stdin", "@literal", "-5"]);
    let missing = kvctl(&fake, &["put", "e", "@/nowhere"]);
    assert_eq!(missing.code, 1);
    assert!(missing.err.contains("cannot read /nowhere"), "{}", missing.err);
}

#[test]
fn exit_codes_match_outcomes() {
    let fake = Fake::start(1);
    assert_eq!(kvctl(&fake, &["get", "nothing"]).code, 3);
    assert_eq!(kvctl(&fake, &["put", "k", "1", "--if-present"]).code, 4);
    assert_eq!(kvctl(&fake, &["put", "k", "1", "--if-absent"]).code, 0);
    let taken = kvctl(&fake, &["put", "k", "2", "--if-absent"]);
    assert_eq!((taken.code, taken.out.as_str()), (4, "1\n"));
    assert!(taken.err.contains("condition failed: the key holds version"), "{}", taken.err);
    assert_eq!(kvctl(&fake, &["put", "k", "2", "--if-absent", "-o", "json"]).json()["applied"], json!(false));
    assert_eq!(kvctl(&fake, &["-k", "nowhere", "get", "k"]).code, 2);
    assert_eq!(kvctl(&fake, &["put", "", "v"]).code, 2);
    assert_eq!(kvctl(&fake, &["--endpoints", "nonsense", "get", "k"]).code, 2);
    let codes = [
        (rejection(Code::Aborted, "none", "never"), 5),
        (rejection(Code::PermissionDenied, "none", "never"), 8),
        (rejection(Code::InvalidArgument, "none", "never"), 2),
    ];
    for (fault, code) in codes {
        fake.fault(0, fault);
        assert_eq!(kvctl(&fake, &["put", "k", "v"]).code, code);
    }
    // The requested delay outlasts the deadline, so no attempt is in flight when the call ends.
    let later = [("effect", "none"), ("retry", "later"), ("retry_after_ms", "60000")];
    for (status, code) in [(Code::ResourceExhausted, 9), (Code::Unavailable, 6)] {
        fake.fault(0, Fault::Refuse(ScriptedError::new(status, "SCRIPTED", &later)));
        assert_eq!(kvctl(&fake, &["put", "k", "v", "--timeout", "30s"]).code, code);
    }
}

#[test]
fn unreachable_cluster_exits_6_and_names_every_endpoint() {
    let mut fake = Fake::start(3);
    fake.stop_all();
    for args in [&["put", "k", "v"][..], &["get", "k"], &["scan"], &["cluster", "status"]] {
        let run = kvctl(&fake, &[args, &["--timeout", "2s"]].concat());
        assert_eq!(run.code, 6, "{args:?}: {}", run.err);
        let names_all = fake.endpoints().iter().all(|address| run.err.contains(address) || run.out.contains(address));
        assert!(run.err.contains("error: ") && names_all, "{args:?}: {}", run.err);
    }
}

/// Exit code 7 prints the request id. Repeating the command with that id applies the write once.
#[test]
fn unknown_write_prints_id_and_is_resolved_with_it() {
    let fake = Fake::start(1);
    fake.fault(0, Fault::ApplyThenHang);
    let unknown = kvctl(&fake, &["incr", "n", "5", "--timeout", "2s"]);
    assert_eq!(unknown.code, 7, "{}", unknown.err);
    let id = unknown.err.split("--request-id ").nth(1).unwrap().split(' ').next().unwrap();
    let resolved = kvctl(&fake, &["incr", "n", "5", "--request-id", id, "-o", "json"]).json();
    assert_eq!((&resolved["number"], &resolved["repeated"]), (&json!(5), &json!(true)));
    assert_eq!(fake.value("n").as_deref(), Some("5"));
    assert_eq!(kvctl(&fake, &["incr", "n", "5", "--request-id", "garbage"]).code, 2);
}

#[test]
fn cas_stores_only_over_the_old_value() {
    let fake = Fake::start(1);
    kvctl(&fake, &["put", "k", "1"]);
    assert_eq!(kvctl(&fake, &["cas", "k", "1", "-2"]).code, 0);
    assert_eq!(kvctl(&fake, &["cas", "k", "1", "3"]).code, 4);
    assert_eq!(kvctl(&fake, &["cas", "k", "-2"]).code, 2);
    assert_eq!(kvctl(&fake, &["cas", "k", "-", "-"]).code, 2);
    assert_eq!(fake.value("k").as_deref(), Some("-2"));
}

#[test]
fn incr_and_del_print_their_results() {
    let fake = Fake::start(1);
    assert_eq!(kvctl(&fake, &["incr", "n"]).out, "1\n");
    assert_eq!(kvctl(&fake, &["incr", "n", "-4", "-o", "raw"]).out, "-3\n");
    kvctl(&fake, &["put", "text", "abc"]);
    let wrong = kvctl(&fake, &["incr", "text"]);
    assert_eq!(wrong.code, 4);
    assert!(wrong.err.contains("not a decimal 64-bit signed integer"), "{}", wrong.err);
    assert_eq!(kvctl(&fake, &["del", "n", "--prev"]).out, "OK\nprevious: -3\n");
    assert_eq!(kvctl(&fake, &["del", "n", "--prev"]).out, "OK\nprevious: none\n");
    let version = kvctl(&fake, &["-o", "json", "get", "text"]).json()["version"].as_str().unwrap().to_owned();
    assert_eq!(kvctl(&fake, &["del", "text", "--if-version", "1-1-1"]).code, 4);
    assert_eq!(kvctl(&fake, &["del", "text", "--if-version", &version]).code, 0);
}

#[test]
fn scan_prints_in_requested_format() {
    let fake = Fake::start(3);
    for key in ["a", "b1", "b2", "b3", "c"] {
        kvctl(&fake, &["put", key, "v\t1"]);
    }
    assert_eq!(kvctl(&fake, &["scan", "--prefix", "b", "--keys-only"]).out, "b1\nb2\nb3\n");
    assert_eq!(kvctl(&fake, &["scan", "--start", "b3"]).out, "b3\tv\\t1\nc\tv\\t1\n");
    assert_eq!(kvctl(&fake, &["scan", "--end", "b2", "--reverse", "--limit", "1", "--keys-only"]).out, "b1\n");
    assert_eq!(kvctl(&fake, &["scan", "--limit", "1", "--values-only", "-o", "raw"]).out, "v\t1\n");
    let lines = kvctl(&fake, &["scan", "--prefix", "b", "-o", "json"]).out;
    let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.len(), 4);
    assert_eq!(lines[0]["key"], json!({ "utf8": "b1" }));
    assert_eq!((&lines[3]["entries"], &lines[3]["receipts"][0]["level"]), (&json!(3), &json!("linearizable")));
}

#[test]
fn broken_scan_prints_received_entries_and_fails() {
    let fake = Fake::start(1);
    for key in ["a", "b", "c", "d"] {
        kvctl(&fake, &["put", key, "v"]);
    }
    fake.fault(0, Fault::BreakScan);
    let run = kvctl(&fake, &["scan", "--keys-only", "-o", "json"]);
    assert_eq!((run.code, run.out.lines().count()), (6, 2), "{}", run.err);
    assert!(!run.out.contains("receipts"), "a broken scan must not look complete");
}

#[test]
fn closed_pipe_is_not_an_error() {
    let fake = Fake::start(1);
    let value = "x".repeat(10_000);
    for key in 0..24 {
        assert_eq!(kvctl(&fake, &["put", &format!("k{key}"), &value]).code, 0);
    }
    let mut child =
        command(&fake.endpoints()).args(["scan"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 1];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
}

#[test]
fn batch_is_atomic() {
    let fake = Fake::start(1);
    let lines = concat!(
        r#"{"op":"put","key":"a","value":"1","if_absent":true}"#,
        "\n\n",
        r#"{"op":"incr","key":"n","by":-5}"#,
        "\n",
        r#"{"op":"del","key":{"b64":"/w=="}}"#,
    );
    let first = kvctl_with_input(&fake, &["batch", "-"], lines.as_bytes());
    assert_eq!((first.code, first.out.as_str()), (0, "1\tapplied\n2\tapplied\t-5\n3\tapplied\n"), "{}", first.err);
    let second = kvctl_with_input(&fake, &["batch", "-", "-o", "json"], lines.as_bytes());
    assert_eq!(second.code, 4);
    let document = second.json();
    assert_eq!((&document["applied"], &document["results"][0]["status"]), (&json!(false), &json!("condition_failed")));
    assert_eq!(fake.value("n").as_deref(), Some("-5"), "nothing of the second batch happened");
    let wrong = kvctl_with_input(&fake, &["batch", "-"], b"{\"op\":\"incr\",\"key\":\"n\"}\n{\"op\":\"drop\"}\n");
    assert_eq!(wrong.code, 2);
    assert!(wrong.err.contains("line 2: unknown variant `drop`"), "{}", wrong.err);
}

#[test]
fn cluster_status_shows_every_node() {
    let mut fake = Fake::start(3);
    fake.stop(1);
    let run = kvctl(&fake, &["cluster", "status"]);
    assert_eq!(run.code, 0, "{}", run.err);
    assert_eq!(run.out.lines().count(), 4, "{}", run.out);
    assert!(run.out.contains("LEADS") && run.out.contains("unreachable"), "{}", run.out);
    let rows = kvctl(&fake, &["cluster", "status", "--shards"]).out;
    assert!(rows.contains("leader") && rows.contains("follower"), "{rows}");
    assert!(run.err.contains(&fake.address(1)), "{}", run.err);
    let nodes = kvctl(&fake, &["status", "-o", "json"]).json();
    let reachable: Vec<bool> =
        nodes["nodes"].as_array().unwrap().iter().map(|node| node["reachable"].as_bool().unwrap()).collect();
    assert_eq!(reachable, [true, true, false]);
    // An endpoint that belongs to no member is not reported as a failed node.
    let endpoints = format!("{},127.0.0.1:1", fake.address(0));
    let run = kvctl(&fake, &["cluster", "status", "--endpoints", &endpoints]);
    assert!(run.code == 0 && !run.out.contains("127.0.0.1:1 "), "{}", run.out);
    assert!(run.err.contains("note: 127.0.0.1:1 does not answer"), "{}", run.err);
}

#[test]
fn start_count_is_shown_only_where_known() {
    let fake = Fake::start(3);
    let listed = kvctl(&fake, &["node", "list", "-o", "json"]).json();
    let starts: Vec<&Value> = listed["nodes"].as_array().unwrap().iter().map(|node| &node["start_count"]).collect();
    assert_eq!(starts, [&json!(4), &Value::Null, &Value::Null]);
    let table = kvctl(&fake, &["node", "list"]).out;
    // "METADATA VOTER" is one column of two words.
    let column = table.replace("METADATA VOTER", "METADATA-VOTER");
    let column = column.lines().next().unwrap().split_whitespace().position(|name| name == "STARTS").unwrap();
    let starts = |node: usize| table.lines().nth(node).unwrap().split_whitespace().nth(column).unwrap();
    assert_eq!((starts(1), starts(2)), ("4", "-"), "{table}");
}

#[test]
fn worker_error_is_shown_with_its_age() {
    let fake = Fake::start(1);
    let document = kvctl(&fake, &["workers", "-o", "json"]).json();
    let workers = &document["nodes"][0]["workers"];
    assert_eq!((&workers[0]["last_error"], &workers[0]["last_error_ms_ago"]), (&Value::Null, &Value::Null));
    assert_eq!(workers[1]["last_error"], json!("node 2 has not answered"));
    assert_eq!(workers[1]["last_error_ms_ago"], json!(3_600_000));
    let table = kvctl(&fake, &["workers"]).out;
    assert!(table.contains("node 2 has not answered") && table.contains("60 min ago"), "{table}");
}

#[test]
fn help_completions_and_version_need_no_cluster() {
    let mut fake = Fake::start(1);
    fake.stop_all();
    for shell in ["bash", "zsh", "fish"] {
        assert!(kvctl(&fake, &["completions", shell]).out.contains(" __keyspaces "), "{shell}");
    }
    assert!(kvctl(&fake, &["version"]).out.starts_with("kvctl "));
    assert_eq!(kvctl(&fake, &["version", "-o", "json"]).json()["name"], json!("kvctl"));
    let help = kvctl(&fake, &["--help"]);
    assert_eq!(help.code, 0);
    assert!(help.out.contains("7 outcome unknown"), "{}", help.out);
    assert!(help.out.contains("Keys and values:\n  get ") && !help.out.contains("Commands:"), "{}", help.out);
    for line in [&["set", "a", "1"][..], &["-k", "b", "SET", "a", "1"]] {
        let set = kvctl(&fake, line);
        assert!(set.code == 2 && set.err.contains("kvctl put KEY VALUE"), "{}", set.err);
    }
    let unused = kvctl(&fake, &["put", "a", "b", "--level", "local"]);
    assert_eq!(unused.code, 2);
    assert!(unused.err.contains("has no use for --level"), "{}", unused.err);
}

const FLIGHTS: &str = "carrier,flight,origin,tail,delay,hour\n\
    UA,1545,EWR,N14228,2,2013-01-01T10\n\
    UA,1714,LGA,NA,-4,2013-01-01T10\n\
    broken\n\
    AA,1141,JFK,N619AA,,2013-01-01T10\n";

#[test]
fn import_stores_rows_as_json_and_reports_rejected_ones() {
    let fake = Fake::start(3);
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("flights.csv.gz");
    let mut gzip = GzEncoder::new(std::fs::File::create(&path).unwrap(), Compression::fast());
    gzip.write_all(FLIGHTS.as_bytes()).unwrap();
    gzip.finish().unwrap();
    let errors = folder.path().join("errors.jsonl");
    let path = path.to_str().unwrap();
    let args = ["import", path, "--key", "{hour}/{carrier}{flight}/{origin}", "--null", "NA"];
    let run = kvctl(&fake, &[&args[..], &["--errors", errors.to_str().unwrap()]].concat());
    assert_eq!((run.code, run.out.as_str()), (1, ""), "{}", run.err);
    assert!(run.err.contains("line 4: 1 fields, the header has 6"), "{}", run.err);
    assert!(run.err.contains("4 rows: 3 imported, 1 rejected"), "{}", run.err);
    let stored = fake.value("2013-01-01T10/UA1714/LGA").unwrap();
    assert_eq!(
        stored,
        r#"{"carrier":"UA","flight":1714,"origin":"LGA","tail":null,"delay":-4,"hour":"2013-01-01T10"}"#
    );
    let written = std::fs::read_to_string(&errors).unwrap();
    let error: Value = serde_json::from_str(written.trim()).unwrap();
    assert_eq!((&error["line"], &error["text"]), (&json!(4), &json!("broken")));
    let lenient = kvctl(&fake, &[&args[..], &["--lenient", "-o", "json"]].concat());
    assert_eq!(lenient.code, 0);
    let summary = lenient.json();
    assert_eq!((&summary["rows"], &summary["imported"], &summary["rejected"]), (&json!(4), &json!(3), &json!(1)));
    assert!(summary["seconds"].as_f64().unwrap() > 0.0 && summary["bytes"].as_u64().unwrap() > 200);
}

#[test]
fn import_reads_json_lines_from_stdin() {
    let fake = Fake::start(1);
    let rows = b"{\"id\": 1, \"name\": \"a\"}\n{\"id\": 2}\n";
    let run = kvctl_with_input(&fake, &["import", "-", "--key", "row/{id}"], rows);
    assert_eq!(run.code, 0, "{}", run.err);
    assert_eq!(fake.value("row/1").unwrap(), "{\"id\": 1, \"name\": \"a\"}");
    let wrong = kvctl_with_input(&fake, &["import", "-", "--key", "row/{name}"], rows);
    assert_eq!(wrong.code, 1);
    assert!(wrong.err.contains("line 2: no field \"name\": the row has id"), "{}", wrong.err);
    assert_eq!(kvctl_with_input(&fake, &["import", "-", "--key", "{id}", "--null", "x"], rows).code, 2);
}

#[test]
fn last_row_of_a_pipe_decides_the_types_as_that_of_a_file_does() {
    let fake = Fake::start(1);
    let rows: String = (0..20).map(|row| format!("r{row};1.200;{}\n", "x".repeat(1_000_000))).collect();
    let text = format!("id;total;note\n{rows}broken\nlast;2.500,75;x\n");
    let run = kvctl_with_input(&fake, &["import", "-", "--key", "{id}"], text.as_bytes());
    assert!(run.err.contains("line 22: 1 fields") && run.err.contains("21 imported"), "{}", run.err);
    assert!(fake.value("r0").unwrap().starts_with(r#"{"id":"r0","total":1200,"#));
}

#[test]
fn import_refuses_a_template_with_an_unknown_column() {
    let fake = Fake::start(1);
    let run = kvctl_with_input(&fake, &["import", "-", "--key", "{carrier}/{day}"], FLIGHTS.as_bytes());
    assert_eq!(run.code, 2);
    let expected = "unknown column \"day\": stdin has carrier, flight, origin, tail, delay, hour";
    assert!(run.err.contains(expected), "{}", run.err);
    assert!(fake.seen("batch").is_empty());
}

#[test]
fn last_row_of_a_key_wins_despite_concurrency_and_retries() {
    let fake = Fake::start(1);
    let mut rows = String::from("key,n\n");
    for number in 0..3_000 {
        rows.push_str(&format!("k{},{number}\n", number % 7));
    }
    for _ in 0..15 {
        fake.fault(0, Fault::ApplyThenLose);
        fake.fault(0, Fault::Lose);
    }
    let args = ["import", "-", "--key", "{key}", "--batch", "3", "--concurrency", "16", "--allow-duplicates"];
    let run = kvctl_with_input(&fake, &args, rows.as_bytes());
    assert_eq!(run.code, 0, "{}", run.err);
    for key in 0..7 {
        let last = (0..3_000).rev().find(|number| number % 7 == key).unwrap();
        let value: Value = serde_json::from_str(&fake.value(&format!("k{key}")).unwrap()).unwrap();
        assert_eq!(value["n"], json!(last));
    }
}

#[test]
fn oversized_row_is_rejected_and_other_rows_are_stored() {
    let fake = Fake::start(1);
    let rows = format!("key,n\na,1\n{},2\nc,3\nd,4\n", "k".repeat(5_000));
    let run = kvctl_with_input(&fake, &["import", "-", "--key", "{key}"], rows.as_bytes());
    assert_eq!(run.code, 1);
    assert!(run.err.contains("line 3: key has 5000, the limit key_bytes_max is 4096"), "{}", run.err);
    assert!(fake.value("a").is_some() && fake.value("c").is_some() && fake.value("d").is_some());
    // When the server rejects a batch as over a limit, the import bisects it down to one row.
    let over_limit = ScriptedError::new(
        Code::InvalidArgument,
        "OVER_LIMIT",
        &[("effect", "none"), ("retry", "never"), ("limit", "x")],
    );
    for _ in 0..3 {
        fake.fault(0, Fault::Refuse(over_limit.clone()));
    }
    let args = ["import", "-", "--key", "{key}", "--concurrency", "1", "-o", "json"];
    let run = kvctl_with_input(&fake, &args, b"key,n\na,5\nb,6\nc,7\nd,8\n");
    assert_eq!((run.code, &run.json()["rejected"]), (1, &json!(1)), "{}", run.err);
    assert!(run.err.contains("line 2: told by the script"), "{}", run.err);
}

#[test]
fn failed_import_reports_cause_and_progress() {
    let mut fake = Fake::start(1);
    let run = kvctl_with_input(&fake, &["-k", "nowhere", "import", "-", "--key", "{carrier}"], FLIGHTS.as_bytes());
    assert_eq!(run.code, 2);
    assert!(run.err.contains("unknown keyspace") && run.err.contains("0 imported"), "{}", run.err);
    fake.fault(0, Fault::Hang);
    let args = ["import", "-", "--key", "{carrier}{flight}", "--timeout", "2s", "--concurrency", "1"];
    let run = kvctl_with_input(&fake, &args, FLIGHTS.as_bytes());
    assert_eq!(run.code, 7, "{}", run.err);
    fake.stop_all();
    assert_eq!(kvctl_with_input(&fake, &args, FLIGHTS.as_bytes()).code, 6);
    assert_eq!(kvctl(&fake, &["import", "/nowhere.csv", "--key", "{a}"]).code, 1);
}

/// Keys and values of any bytes, through a file, a gzipped file and a pipe.
#[test]
fn export_and_import_round_trip() {
    let from = Fake::start(1);
    let to = Fake::start(1);
    kvctl_with_input(&from, &["put", "text", "-"], "a\n\"b\"\u{0}ü".as_bytes());
    kvctl_with_input(&from, &["put", "bytes", "-"], &[0xff, 0x00, b'\n']);
    let binary = b"{\"key_base64\":\"/wA=\",\"value\":\"\"}\n";
    assert_eq!(kvctl_with_input(&from, &["import", "-"], binary).code, 0);
    kvctl(&from, &["put", "fleeting", "v", "--ttl", "1h"]);
    let exported = kvctl(&from, &["export", "--per-shard"]);
    assert_eq!((exported.code, exported.out.lines().count()), (0, 4), "{}", exported.err);
    let folder = TempDir::new().unwrap();
    for name in ["plain.jsonl", "packed.jsonl.gz"] {
        let path = folder.path().join(name);
        let path = path.to_str().unwrap();
        let written = kvctl(&from, &["export", "--per-shard", path, "-o", "json"]);
        assert_eq!(written.json()["rows"], json!(4));
        let taken = kvctl(&to, &["import", path]);
        assert_eq!(taken.code, 0, "{}", taken.err);
        assert_eq!(
            kvctl(&to, &["export", "--per-shard", "--prefix", "b"]).out,
            kvctl(&from, &["export", "--per-shard", "--prefix", "b"]).out
        );
    }
    for name in ["rows.csv", "rows.TSV.gz", "rows.parquet", "rows.jsonl.zst"] {
        let path = folder.path().join(name);
        let run = kvctl(&from, &["export", "--per-shard", path.to_str().unwrap()]);
        assert!(run.code == 2 && run.err.contains("JSON Lines") && !path.exists(), "{}", run.err);
    }
    let kept = |line: &&str| !line.contains("fleeting");
    let again = kvctl(&to, &["export", "--per-shard"]).out;
    assert!(again.lines().filter(kept).eq(exported.out.lines().filter(kept)), "{again}");
    assert!(again.contains("\"fleeting\",\"value\":\"v\",\"expires_ms\":17"), "{again}");
    // Expired entries are not imported.
    let over = b"{\"key\":\"over\",\"value\":\"v\",\"expires_ms\":5}\n";
    let run = kvctl_with_input(&to, &["import", "-", "-o", "json"], over).json();
    assert_eq!((&run["expired"], &run["imported"], to.value("over")), (&json!(1), &json!(0), None));
}

/// The fake cluster takes no snapshots, and answers a read at a moment with the present, which must not be printed.
#[test]
fn read_fails_without_its_snapshot() {
    let fake = Fake::start(1);
    kvctl(&fake, &["put", "k", "v"]);
    let reads: [&[&str]; 5] = [&["get", "k"], &["scan"], &["export"], &["aggregate", "count()"], &["correlate"]];
    for read in reads {
        for moment in [&["--snapshot"][..], &["--at", "-5m"][..]] {
            let run = kvctl(&fake, &[read, moment].concat());
            assert!([2, 6].contains(&run.code), "{read:?} {moment:?}: {}: {}", run.code, run.err);
            assert_eq!(run.out, "", "{read:?} {moment:?}: {}", run.err);
        }
    }
    let export = kvctl(&fake, &["export", "-q"]);
    assert!(export.code != 0 && export.out.is_empty() && export.err.contains("--per-shard"), "{}", export.err);
    for flag in ["--per-shard", "--level=local"] {
        assert_eq!(kvctl(&fake, &["export", flag]).out.lines().count(), 1, "{flag}");
    }
}

/// The next scan ends after some rows, and the one that continues it is denied.
fn break_scan_for_good(fake: &Fake) {
    fake.fault(0, Fault::BreakScan);
    fake.fault(0, rejection(Code::PermissionDenied, "none", "never"));
}

#[test]
fn failed_export_keeps_the_last_file_and_fails_the_reader_of_its_pipe() {
    let fake = Fake::start(1);
    for key in ["a", "b", "c", "d"] {
        kvctl(&fake, &["put", key, "v"]);
    }
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("a.jsonl");
    std::fs::write(&path, "the last good export").unwrap();
    break_scan_for_good(&fake);
    assert_eq!(kvctl(&fake, &["export", "--per-shard", "--overwrite", path.to_str().unwrap()]).code, 8);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "the last good export");
    break_scan_for_good(&fake);
    let piped = kvctl(&fake, &["export", "--per-shard"]);
    let import = kvctl_with_input(&fake, &["import", "-"], piped.out.as_bytes());
    assert!(import.code == 1 && import.err.contains("the export failed"), "{}", import.err);
}

/// A scan that breaks midway leaves a checkpoint to resume from.
#[test]
fn interrupted_export_resumes() {
    let fake = Fake::start(1);
    for key in ["a", "b", "c", "d"] {
        kvctl(&fake, &["put", key, "v"]);
    }
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("a.jsonl");
    let export = ["export", "--per-shard", path.to_str().unwrap()];
    break_scan_for_good(&fake);
    let broken = kvctl(&fake, &export);
    assert_eq!(broken.code, 8, "{}", broken.err);
    assert!(broken.err.contains("--resume") && !path.exists(), "{}", broken.err);
    let again = kvctl(&fake, &export);
    assert!(again.code == 2 && again.err.contains("--overwrite"), "{}", again.err);
    let other = kvctl(&fake, &["export", "--per-shard", export[2], "--resume", "--from", "b"]);
    assert!(other.code == 2 && other.err.contains("other bounds"), "{}", other.err);
    assert_eq!(kvctl(&fake, &["export", "--per-shard", export[2], "--resume"]).code, 0);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), kvctl(&fake, &["export", "--per-shard"]).out);
    let whole = kvctl(&fake, &["export", "--per-shard", export[2], "--resume"]);
    assert!(whole.code == 2 && whole.err.contains("is complete"), "{}", whole.err);
    assert_eq!(kvctl(&fake, &["export", "--per-shard", "--resume"]).code, 2);
}

/// An import resumes after its checkpoint, unless the file has changed.
#[test]
fn interrupted_import_resumes() {
    let fake = Fake::start(1);
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("rows.csv");
    let rows = |first: u64| (first..3_000).map(|row| format!("{row},{row}\n")).collect::<String>();
    std::fs::write(&path, format!("id,n\n{}", rows(0))).unwrap();
    let import = ["import", path.to_str().unwrap(), "--key", "{id}", "--concurrency", "1", "--timeout", "2s"];
    // The first requests succeed, then one is rejected permanently.
    fake.world.lock().refuses_batches_after = Some(6);
    let stopped = kvctl(&fake, &import);
    assert_eq!(stopped.code, 8, "{}", stopped.err);
    assert!(stopped.err.contains("1,536 rows are done"), "{}", stopped.err);
    fake.world.lock().refuses_batches_after = None;

    let resume = [&import[..], &["--resume", "-o", "json"]].concat();
    let text = std::fs::read(&path).unwrap();
    std::fs::write(&path, format!("id,n\n9,9\n{}", rows(1).replacen("1,1", "1,0", 1))).unwrap();
    let changed = kvctl(&fake, &resume);
    assert!(changed.code == 2 && changed.err.contains("has changed"), "{}", changed.err);
    std::fs::write(&path, [&text[..], b"3000,1\n"].concat()).unwrap();
    let longer = kvctl(&fake, &resume);
    assert!(longer.code == 2 && longer.err.contains("another length"), "{}", longer.err);
    std::fs::write(&path, text).unwrap();
    let resumed = kvctl(&fake, &resume);
    assert_eq!((resumed.code, &resumed.json()["imported"]), (0, &json!(3_000 - 1_536)), "{}", resumed.err);
    assert!((0..3_000).all(|row| fake.value(&row.to_string()).is_some()));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "a complete import has no checkpoint");
}

#[test]
fn session_file_carries_token_between_commands() {
    let fake = Fake::start(3);
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("session");
    let session = ["--session", file.to_str().unwrap()];
    assert_eq!(kvctl(&fake, &[&["put", "k", "v"][..], &session].concat()).code, 0);
    assert_eq!(kvctl(&fake, &[&["get", "k", "--transport", "unary"][..], &session].concat()).code, 0);
    let seen = fake.seen("get").pop().unwrap();
    assert!(!seen.token.is_empty() && seen.level.starts_with("Session"), "{seen:?}");
    assert!(fake.seen("put").pop().unwrap().token.is_empty(), "a write needs no token");
    std::fs::write(&file, "nonsense").unwrap();
    let wrong = kvctl(&fake, &[&["get", "k"][..], &session].concat());
    assert!(wrong.code == 1 && wrong.err.contains("holds no session token"), "{}", wrong.err);
    let nowhere = kvctl(&fake, &["put", "never", "v", "--session", "/nowhere/at/all"]);
    assert_eq!((nowhere.code, fake.value("never")), (1, None), "nothing is sent unless the token can be saved");
}

/// The write is not sent, and the file is left unchanged.
#[test]
fn session_of_another_keyspace_is_rejected_before_writing() {
    let fake = Fake::start(1);
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("session");
    let session = ["--session", file.to_str().unwrap()];
    assert_eq!(kvctl(&fake, &[&["put", "k", "v"][..], &session].concat()).code, 0);
    let token = std::fs::read(&file).unwrap();
    fake.world.lock().keyspace = 2;
    for transport in ["stream", "unary"] {
        let put = kvctl(&fake, &[&["put", "k", "w", "--transport", transport][..], &session].concat());
        assert_eq!((put.code, fake.value("k").as_deref()), (2, Some("v")), "{}", put.err);
        assert!(put.err.contains("(asked "), "only a node can tell a conversion from another keyspace: {}", put.err);
    }
    assert_eq!(kvctl(&fake, &[&["get", "k"][..], &session].concat()).code, 2);
    assert_eq!(std::fs::read(&file).unwrap(), token);
}

#[test]
fn export_that_cannot_start_leaves_existing_file_intact() {
    let fake = Fake::sharded(1, kvorum_api::Sharding::Hash, kvorum_api::PlacementRange::of_hashes(2));
    kvctl(&fake, &["put", "a", "1"]);
    let folder = TempDir::new().unwrap();
    for name in ["a.jsonl", "a.jsonl.gz"] {
        let path = folder.path().join(name);
        let shown = path.to_str().unwrap();
        assert_eq!(kvctl(&fake, &["export", "--per-shard", shown]).code, 0);
        let whole = std::fs::read(&path).unwrap();
        let again = kvctl(&fake, &["export", "--per-shard", shown]);
        assert!(again.code == 2 && again.err.contains("--overwrite"), "{}", again.err);
        let bounds = kvctl(&fake, &["export", "--per-shard", shown, "--prefix", "a", "--overwrite"]);
        assert!(bounds.code == 2 && bounds.err.contains("--full-scan"), "{}", bounds.err);
        fake.fault(0, rejection(Code::PermissionDenied, "none", "never"));
        assert_eq!(kvctl(&fake, &["export", "--per-shard", shown, "--overwrite"]).code, 8);
        assert_eq!(std::fs::read(&path).unwrap(), whole);
        kvctl(&fake, &["put", "b", "2"]);
        assert_eq!(kvctl(&fake, &["export", "--per-shard", shown, "--overwrite"]).code, 0);
        assert!(std::fs::read(&path).unwrap() != whole);
        kvctl(&fake, &["del", "b"]);
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2, "no checkpoint is left");
}

#[test]
fn recovery_plan_and_report_state_possible_loss() {
    let fake = Fake::start(1);
    let plan = kvctl(&fake, &["recover", "plan", "--lost", "2,3"]);
    let parts = ["majority lost, 2 of 3", "node 1 (4.120, chosen)", "2023-11-14", "nothing is left", "--begin-empty"];
    assert!(plan.code == 0 && parts.iter().all(|part| plan.out.contains(part)), "{}", plan.out);
    assert!(plan.err.contains("blocked: node 1 cannot declare"), "{}", plan.err);
    assert!(!plan.out.contains("execute --lost"), "a blocked plan must not suggest executing: {}", plan.out);
    let done = kvctl(&fake, &["recover", "execute", "--lost", "2,3", "--i-accept-data-loss"]);
    let parts = ["without nodes 2, 3", "replica 11 on node 1", "4.120", "it began empty", "everything"];
    assert!(done.code == 0 && parts.iter().all(|part| done.out.contains(part)), "{}", done.out);
    let report = kvctl(&fake, &["recover", "report", "-o", "json"]).json();
    assert_eq!(report["recoveries"][0]["shards"][0]["index"], json!(120));
    fake.fault(0, rejection(Code::InvalidArgument, "none", "never"));
    assert_eq!(kvctl(&fake, &["recover", "execute", "--lost", "2"]).code, 2);
}
