//! `kvctl txn`, `lease`, `lock` and `elect` against real nodes: output and exit codes as a script sees them.

mod failures;
mod lock_faults;

use crate::{
    cluster::{
        Cluster,
        program::{Run, kvctl, kvctl_json, program},
        wait_until,
    },
    txn_library::start,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::{
    fs::{self, File},
    future::ready,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

const ORDER: &str = r#"{"op":"check", "keyspace":"data", "key":"stock", "if_value":"5"}

{"op":"put", "key":"order", "value":"placed", "if_absent":true}
{"op":"incr", "keyspace":"data", "key":"stock", "by":-2}
{"op":"get", "keyspace":"data", "key":"stock"}
{"op":"get", "key":"nothing"}
"#;

async fn txn(cluster: &Cluster, lines: &str, flags: &[&str]) -> Run {
    let file = cluster.root().join("txn.jsonl");
    fs::write(&file, lines).unwrap();
    kvctl(cluster, &[&["txn", file.to_str().unwrap()], flags].concat()).await
}

/// A kvctl that runs in the background, in the cluster's directory, with its stdout and stderr in one file.
struct Background {
    child: Child,
    output: PathBuf,
}

impl Background {
    fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> Background {
        let output = cluster.root().join(name);
        let mut command = Command::new(program());
        let file = File::create(&output).unwrap();
        command.env_clear().env("PATH", "/usr/bin:/bin").env("KVCTL_ENDPOINTS", cluster.endpoints().join(","));
        command.args(arguments).current_dir(cluster.root()).stdin(Stdio::null());
        Background { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), output }
    }

    /// Runs a shell script under the lock `job`.
    fn lock(cluster: &Cluster, name: &str, ttl: &str, script: &str) -> Background {
        Background::start(cluster, name, &["-k", "data", "lock", "job", "--ttl", ttl, "--", "sh", "-c", script])
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    async fn until_printed(&self, text: &str) -> String {
        wait_until(text, || ready(Some(self.output()).filter(|output| output.contains(text)))).await
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    async fn exit_code(&mut self) -> Option<i32> {
        wait_until("kvctl to exit", || ready(self.child.try_wait().unwrap())).await.code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            println!("--- {}:\n{}", self.output.display(), fs::read_to_string(&self.output).unwrap_or_default());
        }
    }
}

async fn until_queued(cluster: &Cluster, count: usize) {
    let queue = ["-k", "data", "scan", "--prefix", "job/queue/", "--full-scan", "--keys-only", "-o", "raw"];
    wait_until("the queue", async || (kvctl(cluster, &queue).await.out.lines().count() == count).then_some(())).await;
}

fn is_running(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[tokio::test]
async fn txn_applies_a_file_once_and_names_the_line_that_failed() {
    let (cluster, _client) = start(1).await;
    kvctl(&cluster, &["-k", "data", "put", "stock", "5"]).await.ok();
    let cursor = kvctl(&cluster, &["watch", "order", "--count", "0"]).await.ok().out;
    let first = txn(&cluster, ORDER, &["-o", "json"]).await.ok().json();
    assert_eq!((&first["results"][2]["number"], &first["results"][3]["value"]), (&json!(3), &json!({ "utf8": "3" })));

    let id = first["request_id"].as_str().unwrap();
    let again = txn(&cluster, ORDER, &["--request-id", id]).await.ok();
    assert_eq!(again.out, "1\tpassed\n2\tapplied\n3\tapplied\t3\n4\tfound\t3\n5\tabsent\n");
    assert!(again.err.contains("applied before"), "{again:?}");
    assert_eq!(txn(&cluster, ORDER, &["--request-id", id, "-o", "raw"]).await.ok().out, "stock\t3\nnothing\n");

    let watch = ["watch", "order", "--count", "1", "--from", cursor.trim()];
    assert_eq!(kvctl_json(&cluster, &watch).await["transaction"], first["transaction"]);
    let line = format!("insert\torder\tplaced\ttransaction {}\n", first["transaction"].as_str().unwrap());
    assert_eq!(kvctl(&cluster, &watch).await.ok().out, line);

    let second = ORDER.replace("\"5\"", "\"3\"");
    let failed = txn(&cluster, &second, &[]).await;
    assert_eq!((failed.code, &*failed.out), (4, "placed\n"), "{failed:?}");
    assert!(failed.err.contains("line 3 (key \"order\" in default), operation 2: condition failed"), "{failed:?}");
    let failure = &txn(&cluster, &second, &["-o", "json"]).await.json()["failure"];
    assert_eq!((&failure["line"], &failure["current"]["value"]), (&json!(3), &json!({ "utf8": "placed" })));
    assert_eq!(kvctl(&cluster, &["-k", "data", "get", "stock"]).await.ok().out, "3\n");

    txn(&cluster, "", &[]).await.refused(&["at least one"]);
    txn(&cluster, r#"{"op":"check","key":"a"}"#, &[]).await.refused(&["line 1", "needs a condition"]);
    let astray = format!(
        "{}\n{}\n",
        json!({ "op": "get", "key": "a" }),
        json!({ "op": "get", "keyspace": "nowhere", "key": "a" })
    );
    txn(&cluster, &astray, &[]).await.refused(&["line 2: unknown keyspace \"nowhere\""]);
    txn(&cluster, r#"{"op":"get","key":"a"}"#, &["--request-id", id]).await.refused(&["read-only"]);
    txn(&cluster, &"{\"op\":\"get\",\"key\":\"a\"}\n".repeat(100_001), &[]).await.refused(&["txn_operations_max"]);
    let puts: String = (0..20).map(|key| format!("{}\n", json!({ "op": "incr", "key": key.to_string() }))).collect();
    txn(&cluster, &puts, &["-k", "data"]).await.ok();
    let file = cluster.root().join("txn.jsonl");
    kvctl(&cluster, &["-k", "data", "batch", file.to_str().unwrap()]).await.refused(&["kvctl txn"]);
    let is_empty = async || (kvctl_json(&cluster, &["txn", "list"]).await["transactions"] == json!([])).then_some(());
    wait_until("no pending transaction", is_empty).await;
}

#[tokio::test]
async fn lease_is_granted_kept_alive_listed_and_revoked() {
    let (cluster, _client) = start(1).await;
    let granted = kvctl(&cluster, &["lease", "grant", "--ttl", "3s"]).await.ok().out;
    let id = granted.trim();
    let mut keeper = Background::start(&cluster, "keeper", &["lease", "keep-alive", id]);
    assert_eq!(kvctl(&cluster, &["put", "host", "up", "--lease", id]).await.ok().out, "OK\n");
    let failed = kvctl(&cluster, &["put", "host", "down", "--lease", id, "--if-absent"]).await;
    assert_eq!((failed.code, &*failed.out), (4, "up\n"), "{failed:?}");
    kvctl(&cluster, &["lease", "keep-alive", id, "--once"]).await.ok();
    let listed = &kvctl_json(&cluster, &["lease", "list"]).await["leases"][0];
    assert_eq!((&listed["id"], &listed["ttl_ms"]), (&json!(id), &json!(3_000)));
    keeper.until_printed("alive").await;

    kvctl(&cluster, &["lease", "revoke", id]).await.ok();
    assert_eq!(kvctl(&cluster, &["get", "host"]).await.code, 3);
    kvctl(&cluster, &["put", "host", "up", "--lease", id]).await.code_is(3);
    kvctl(&cluster, &["lease", "revoke", id]).await.code_is(3);
    assert_eq!(keeper.exit_code().await, Some(3));
}

#[tokio::test]
async fn second_lock_command_runs_only_after_the_first_ends_or_its_lease_expires() {
    let (cluster, _client) = start(1).await;
    let wait = "echo token $KVORUM_FENCING_TOKEN; until [ -e go ]; do sleep 0.05; done; touch done; exit 42";
    let mut first = Background::lock(&cluster, "first", "1m", wait);
    let token: u64 = first.until_printed("\n").await.trim().strip_prefix("token ").unwrap().parse().unwrap();
    kvctl(&cluster, &["-k", "data", "lock", "job", "--wait", "0s", "--", "/bin/true"]).await.code_is(5);
    let hang = "test -e done || exit; sleep 600 & echo $! $KVORUM_FENCING_TOKEN; wait";
    let mut second = Background::lock(&cluster, "second", "3s", hang);
    until_queued(&cluster, 2).await;
    let mut impatient = Background::lock(&cluster, "impatient", "1h", "echo ran");
    until_queued(&cluster, 3).await;
    impatient.signal(Signal::INT);
    assert_eq!((impatient.exit_code().await, &*impatient.output()), (Some(130), ""));
    let mut third = Background::lock(&cluster, "third", "1m", "echo token $KVORUM_FENCING_TOKEN");
    until_queued(&cluster, 3).await;

    assert_eq!(second.output(), "");
    fs::write(cluster.root().join("go"), "").unwrap();
    assert_eq!(first.exit_code().await, Some(42));
    let printed = second.until_printed("\n").await;
    let token_in = |output: &str| output.trim().split_once(' ').unwrap().1.parse::<u64>().unwrap();
    assert!(token_in(&printed) > token);
    assert_eq!(third.output(), "");

    second.signal(Signal::KILL);
    assert_eq!((second.exit_code().await, third.exit_code().await), (None, Some(0)));
    assert!(token_in(&third.output()) > token_in(&printed));
    assert!(!is_running(printed.split(' ').next().unwrap()), "the command goes with kvctl");
    kvctl(&cluster, &["-k", "data", "lock", "job", "--", "/no/such/program"]).await.code_is(127);
    until_queued(&cluster, 0).await;
}

#[tokio::test]
async fn lock_command_gets_signals_and_is_terminated_when_the_lease_is_lost() {
    let (cluster, _client) = start(1).await;
    let mut polite = Background::lock(&cluster, "polite", "1h", "trap 'exit 9' TERM; echo up; sleep 600 & wait");
    polite.until_printed("up").await;
    polite.signal(Signal::TERM);
    assert_eq!(polite.exit_code().await, Some(9));

    let mut stubborn = Background::lock(&cluster, "stubborn", "3s", "trap '' TERM; echo $$ $KVORUM_LEASE; sleep 600");
    let printed = stubborn.until_printed("\n").await;
    let (pid, lease) = printed.trim().split_once(' ').unwrap();
    kvctl(&cluster, &["-k", "data", "lease", "revoke", lease]).await.ok();
    assert_eq!(stubborn.exit_code().await, Some(5));
    assert!(stubborn.output().contains("the command was terminated") && !is_running(pid));
}

#[tokio::test]
async fn observer_sees_each_leader_of_an_election() {
    let (cluster, _client) = start(1).await;
    assert_eq!(kvctl(&cluster, &["elect", "primary"]).await.code, 3);
    let observer = Background::start(&cluster, "observer", &["elect", "primary", "--observe"]);
    let mut first = Background::start(&cluster, "first", &["elect", "primary", "host-1"]);
    let token: u64 = first.until_printed("\n").await.trim().parse().unwrap();
    observer.until_printed(&format!("{token}\thost-1\n")).await;
    let second = Background::start(&cluster, "second", &["elect", "primary", "host-2"]);
    first.signal(Signal::TERM);
    assert_eq!(first.exit_code().await, Some(0));
    let next: u64 = second.until_printed("\n").await.trim().parse().unwrap();
    assert!(next > token);
    observer.until_printed(&format!("{next}\thost-2\n")).await;
    let leader = json!({ "token": next, "value": { "utf8": "host-2" } });
    assert_eq!(kvctl_json(&cluster, &["elect", "primary"]).await, leader);
}
