//! End-to-end tests of `kvload suite` and `kvload run`, with valid loads on real nodes and with invalid ones.
//!
//! `kvd` belongs to another crate; a workspace build puts both binaries in one directory. Tests that need it are
//! skipped if it is missing.
//!
//! **Invariant.** No test asserts a duration or a throughput, only that one was measured.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "helpers of tests panic and print as tests do")]

use serde_json::Value;
use std::{
    fs,
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const HEAD: &str = "name = \"tiny\"\nseconds = 0.3\nwarm_up = 0.1\nrepetitions = 1\n";

fn kvload(home: &Path, suite: &str, more: &[&str]) -> Output {
    fs::write(home.join("suite.toml"), format!("{HEAD}{suite}")).unwrap();
    let directory = home.display().to_string();
    let arguments = ["suite", "suite.toml", "--output", "out", "--directory", &directory];
    Command::new(env!("CARGO_BIN_EXE_kvload")).current_dir(home).args(arguments).args(more).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Asserts that the suite fails before starting anything, with all of `parts` in its error output.
#[track_caller]
fn assert_rejected(suite: &str, parts: &[&str]) {
    let home = tempfile::tempdir().unwrap();
    let output = kvload(home.path(), suite, &[]);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    for part in parts {
        assert!(stderr.contains(part), "{part:?} is missing from: {stderr}");
    }
    assert!(!home.path().join("out").exists(), "the suite started");
}

#[test]
fn invalid_suite_is_rejected_before_anything_runs() {
    let cell = |rest: &str| format!("[peers.etcd]\n[[cells]]\nname = \"a\"\n{rest}\n");
    assert_rejected(
        &cell("workload = \"putt\"\ndrivers = [\"etcd\"]"),
        &["no workload \"putt\"", "ycsb-a", "cell \"a\""],
    );
    assert_rejected(&cell("workload = \"put\"\ndrivers = [\"etcd\"]\nclinets = 1"), &["clinets", "clients"]);
    assert_rejected(&cell("workload = \"scan\"\ndrivers = [\"redis\"]"), &["redis has no scan"]);
}

#[test]
fn missing_system_is_skipped_with_its_install_command() {
    let suite = "[peers.etcd]\nprogram = \"/no/such/etcd\"\n[[cells]]\nname = \"a\"\nworkload = \"put\"\n\
                 drivers = [\"etcd\"]\n";
    assert_rejected(suite, &["skipping etcd", "apt-get install -y etcd-server", "none of the suite's systems"]);
}

#[test]
fn port_in_use_and_unattainable_rate_are_rejected() {
    // Any program that has a version will do: it is not started.
    let etcd = |started: &str, cell: &str| {
        format!(
            "[peers.etcd]\nprogram = \"{}\"\n{started}\n[[cells]]\nname = \"a\"\nworkload = \"put\"\n\
             drivers = [\"etcd\"]\n{cell}\n",
            env!("CARGO_BIN_EXE_kvload"),
        )
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    assert_rejected(
        &etcd(&format!("first_port = {port}"), ""),
        &["etcd cannot be started", &format!("port {port}"), "in use"],
    );
    assert_rejected(&etcd("", "rate = 9000000"), &["cell \"a\"", "more than this generator can keep"]);
}

fn has_kvd() -> bool {
    let kvd = Path::new(env!("CARGO_BIN_EXE_kvload")).with_file_name("kvd");
    if !kvd.exists() {
        println!("SKIPPED: {} is missing: build it with `cargo build -p kvorum-server --bin kvd`", kvd.display());
    }
    kvd.exists()
}

#[test]
fn estimated_duration_includes_preloading() {
    let minutes = |keys: u64| {
        let suite = format!(
            "[peers.etcd]\nprogram = \"{}\"\n[[cells]]\nname = \"a\"\nworkload = \"get\"\ndrivers = [\"etcd\"]\n\
             nodes = 1\nvalue_bytes = 1\nkeys = {keys}\n",
            env!("CARGO_BIN_EXE_kvload"),
        );
        text(&kvload(tempfile::tempdir().unwrap().path(), &suite, &["--check"]).stderr)
    };
    assert!(minutes(10).contains("about 0 minutes"));
    assert!(minutes(1_200_000).contains("about 2 minutes"));
}

#[test]
fn writes_run_before_gets_and_failed_suite_keeps_its_results() {
    if !has_kvd() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let cell = |name: &str, rest: &str| format!("[[cells]]\nname = \"{name}\"\nkeys = 10\nclients = 2\n{rest}\n");
    let suite = [
        // This program reports a version but exits at once when started as etcd.
        format!("[peers.kvorum]\n[peers.etcd]\nprogram = \"{}\"\n", env!("CARGO_BIN_EXE_kvload")),
        cell("gets", "workload = \"get\"\ndrivers = [\"stream\"]"),
        cell("puts", "workload = \"put\"\ndrivers = [\"stream\"]"),
        cell("doomed", "workload = \"put\"\ndrivers = [\"etcd\"]\nnodes = [1, 3]"),
    ];
    let output = kvload(home.path(), &suite.concat(), &["--repetitions", "2"]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
    let lines = fs::read_to_string(home.path().join("out/cells.jsonl")).unwrap();
    let names: Vec<_> = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["name"].take()).collect();
    assert_eq!(names, ["puts", "puts", "gets", "gets"]);
    let report = fs::read_to_string(home.path().join("out/report.md")).unwrap();
    assert!(report.contains("**Unfinished**: 4 of 8 runs") && report.contains("| gets"), "{report}");
}

#[test]
fn suite_writes_json_lines_report_and_document_section() {
    if !has_kvd() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let document = home.path().join("doc.md");
    fs::write(&document, "# Mine\n<!-- kvload tiny: begin --><!-- kvload tiny: end -->\nstays\n").unwrap();
    let suite = "[peers.kvorum]\n\
                 [[cells]]\nname = \"mix\"\nworkload = \"ycsb-a\"\nkeys = 100\nclients = 4\n\
                 drivers = [\"unary\", \"stream@session/together\", \"ap-stream@quorum\"]\n\
                 [[cells]]\nname = \"scan\"\nworkload = \"scan\"\nkeys = 100\nclients = 2\n\
                 drivers = [\"unary\", \"stream\"]\n\
                 [[cells]]\nname = \"transfer\"\nworkload = \"transfer\"\nkeys = 100\nclients = 2\n\
                 drivers = [\"unary\", \"stream\"]\n\
                 [[cells]]\nname = \"swap\"\nworkload = \"swap\"\nkeys = 100\nclients = 2\n\
                 drivers = [\"stream\"]\n\
                 [[cells]]\nname = \"open\"\nworkload = \"put\"\nkeys = 100\nclients = 4\nrate = 100\n\
                 drivers = [\"stream\"]\n\
                 [[budgets]]\nwhat = \"syncs\"\ncell = \"mix\"\ndriver = \"unary\"\nfigure = \"syncs-per-write\"\n\
                 floor = 1.0\naim = 0.5\n";
    let output = kvload(home.path(), suite, &["--document", "doc.md"]);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    let lines = fs::read_to_string(home.path().join("out/cells.jsonl")).unwrap();
    let cells: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(cells.len(), 9);
    for cell in &cells {
        assert!(cell["operations"].as_u64().unwrap() > 0 && cell["errors"] == serde_json::json!({}), "{cell:#}");
        assert!(cell["server_cpu_seconds"].as_f64().unwrap() > 0.0, "{cell:#}");
    }
    assert!(cells[0]["syncs_per_write"].as_f64().unwrap() > 0.0, "{:#}", cells[0]);
    assert!(out.contains("stream@session/together") && out.contains("undecided"), "{out}");
    let written = fs::read_to_string(&document).unwrap();
    assert!(written.starts_with("# Mine\n") && written.ends_with("\nstays\n"), "{written}");
    assert!(written.contains("| mix") && written.contains("benches/plots/tiny.svg"), "{written}");
    assert!(!written.contains("Unfinished"), "{written}");
    let plot = fs::read_to_string(home.path().join("benches/plots/tiny.svg")).unwrap();
    assert!(plot.starts_with("<svg") && plot.contains("ap-stream@quorum"), "{plot}");
    let left = fs::read_dir(home.path()).unwrap().flatten().map(|entry| entry.file_name().into_string().unwrap());
    assert!(left.into_iter().all(|name| !name.starts_with("kvload-")), "data of servers was left behind");
}

#[test]
fn cell_with_tls_and_its_own_configuration_is_compared() {
    if !has_kvd() {
        return;
    }
    let suite = |config: &str| {
        format!(
            "[peers.kvorum]\n[[cells]]\nname = \"a\"\nworkload = \"get\"\nkeys = 100\nclients = 2\nbatch = 4\n\
             drivers = [\"stream\", \"unary\"]\nagainst = \"unary\"\ntls = true\nidle_keyspaces = 2\nconfig = '{config}'\n"
        )
    };
    let output = kvload(tempfile::tempdir().unwrap().path(), &suite(""), &[]);
    let out = text(&output.stdout);
    assert!(out.contains("client CPU µs") && out.contains("stream / unary"), "{out}\n{}", text(&output.stderr));
    let output = kvload(tempfile::tempdir().unwrap().path(), &suite("[no_such_section]"), &[]);
    assert!(text(&output.stderr).contains("no_such_section"), "{}", text(&output.stderr));
}

#[test]
fn hibernated_cell_runs_after_the_shards_have_hibernated() {
    if !has_kvd() {
        return;
    }
    let suite = "[peers.kvorum]\n[[cells]]\nname = \"a\"\nworkload = \"get\"\nkeys = 10\nclients = 2\nnodes = 1\n\
                 drivers = [\"stream\"]\nidle_keyspaces = 2\nhibernated = true\n\
                 config = \"[raft]\\nhibernate_after = '1s'\"\n";
    let output = kvload(tempfile::tempdir().unwrap().path(), suite, &[]);
    let stderr = text(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let (_, after) = stderr.split_once("all CP shards have hibernated").expect(&stderr);
    assert!(after.contains("1/1 a, stream"), "{stderr}");
}

#[test]
fn failover_and_large_report_their_figures() {
    if !has_kvd() {
        return;
    }
    let run = |arguments: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_kvload")).args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };
    assert!(run("failover --kills 1 --without-etcd").lines().nth(1).unwrap().starts_with("Kvorum "));
    let silent = run("failover --silent --kills 1 --without-etcd");
    assert!(silent.starts_with("silent leader") && silent.contains("\nKvorum "), "{silent}");
    let large = run("large --keys 2000 --seconds 1 --drivers stream --leaders together");
    assert!(
        ["leaders together: fill to 2000 keys", "| ycsb-e", "peak resident", "kill -9"]
            .iter()
            .all(|it| large.contains(it)),
        "{large}"
    );
}

/// The library refuses a range scan of a hash keyspace without sending anything.
#[tokio::test]
async fn run_ends_although_every_request_fails_at_once() {
    if !has_kvd() {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [client, peer, admin] = listeners.map(|listener| listener.local_addr().unwrap().to_string());
    let config = format!(
        "[node]\nlisten_client = '{client}'\nlisten_peer = '{peer}'\nlisten_admin = '{admin}'\n\
         [[keyspaces]]\nname = 'demo'\nshard_by = 'hash:2'\n"
    );
    fs::write(home.path().join("kvd.toml"), config).unwrap();
    let kvload = Path::new(env!("CARGO_BIN_EXE_kvload"));
    let mut node = Command::new(kvload.with_file_name("kvd"))
        .current_dir(home.path())
        .args(["--config", "kvd.toml"])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_ready(&admin).unwrap_or(false) && Instant::now() < deadline {
        sleep(Duration::from_millis(20)).await;
    }

    let output = Command::new("timeout")
        .args(["--signal=KILL", "60"])
        .arg(kvload)
        .args(["run", "--endpoints", &client, "--driver", "stream", "--workload", "scan"])
        .args(["--clients", "1", "--keys", "10", "--warm-up", "0.1", "--seconds", "0.3"])
        .output()
        .unwrap();
    node.kill().unwrap();
    node.wait().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stderr).contains("nothing was acknowledged"), "{output:?}");
}

/// A node's ports are open before it serves.
fn is_ready(admin: &str) -> std::io::Result<bool> {
    use std::io::{Read as _, Write as _};
    let mut stream = TcpStream::connect(admin)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    Ok(status.ends_with(b"200"))
}
