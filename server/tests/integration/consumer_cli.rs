//! `kvctl consumer`, consumers in the cluster file, and the library's workers, against real nodes.

use crate::cluster::{
    Cluster, WAIT_TIMEOUT,
    program::{self, Run, program},
    wait_until,
};
use kvorum_client::{
    Client, Options,
    consumer::{ConsumerSpec, is_transient},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::Duration,
};

const FILE: &str = "\
keyspaces:
  orders: {shard-by: 'hash:2', changes: new_and_old}
consumers:
  billing: {keyspace: orders, prefix: eu/, on-full: refuse}
";

/// A key that a shell or a terminal would act on.
const HOSTILE_KEY: &str = "job/$(exit 1)'\u{1b}[2J";

/// On one node, because a change of leader would repeat batches that were acknowledged.
#[tokio::test]
async fn consumers_are_managed_and_worked_on() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster).await;
    file_creates_pauses_and_prunes(&cluster).await;
    mistakes_are_refused(&cluster).await;
    only_a_command_that_succeeds_acknowledges(&cluster, &client).await;
    interrupted_command_does_not_acknowledge(&cluster, &client).await;
    reset_and_drop(&cluster).await;
    command_keeps_its_lease_and_ends_without_it(&cluster, &client).await;
}

async fn connect(cluster: &Cluster) -> Client {
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    Client::connect(cluster.endpoints(), options).await.expect("the cluster is up")
}

/// Runs kvctl with a timeout that a busy machine does not reach.
async fn kvctl(cluster: &Cluster, arguments: &[&str]) -> Run {
    program::kvctl(cluster, &[&["--timeout", "60s"], arguments].concat()).await
}

async fn consumer(cluster: &Cluster, line: &str) -> Run {
    let arguments: Vec<&str> = line.split(' ').collect();
    kvctl(cluster, &[&["consumer"], &arguments[..]].concat()).await
}

/// Runs the consumer `jobs` with a shell script.
async fn run_script(cluster: &Cluster, flags: &[&str], script: &str) -> Run {
    kvctl(cluster, &[&["consumer", "run", "jobs"], flags, &["--", "/bin/sh", "-c", script]].concat()).await
}

fn events(run: &Run) -> Vec<Value> {
    run.out.lines().map(|line| serde_json::from_str(line).expect("a line is an event")).collect()
}

async fn apply(cluster: &Cluster, flags: &[&str], text: &str) -> Run {
    let path = cluster.root().join("cluster.yaml");
    fs::write(&path, text).expect("the directory is writable");
    kvctl(cluster, &[&["apply", "-f", &path.to_string_lossy()], flags].concat()).await
}

async fn file_creates_pauses_and_prunes(cluster: &Cluster) {
    let created = apply(cluster, &[], FILE).await.ok().out;
    assert!(created.contains("+ create consumer billing: keyspace orders, prefix eu/, from now"), "{created}");
    let paused = apply(cluster, &[], &FILE.replace("refuse}", "refuse, paused: true}")).await.ok().out;
    assert_eq!(paused, "~ pause consumer billing\n1 change applied\n");
    let dump = kvctl(cluster, &["dump"]).await.ok().out;
    assert!(dump.contains("consumers:\n  billing:\n") && dump.contains("paused: true"), "{dump}");
    assert_eq!(apply(cluster, &["--prune"], &dump).await.ok().out, "no changes\n");
    apply(cluster, &[], &FILE.replace("eu/", "us/")).await.refused(&["line 4", "cannot become us/"]);
    apply(cluster, &["--prune"], "consumers: {}\n").await.refused(&["--yes"]);
    let pruned = apply(cluster, &["--prune", "--yes"], "consumers: {}\n").await.ok().out;
    assert_eq!(pruned, "- drop consumer billing\n1 change applied\n");
}

async fn mistakes_are_refused(cluster: &Cluster) {
    consumer(cluster, "create a").await.refused(&["changes"]);
    consumer(cluster, "create a -k orders --sink nowhere").await.refused(&["nowhere"]);
    for line in ["describe a", "pause a", "drop a --yes", "run a"] {
        consumer(cluster, line).await.code_is(3);
    }
    consumer(cluster, "create jobs -k orders --prefix job/").await.ok();
    consumer(cluster, "create jobs -k orders").await.code_is(5);
}

async fn only_a_command_that_succeeds_acknowledges(cluster: &Cluster, client: &Client) {
    let orders = client.keyspace("orders");
    orders.put(HOSTILE_KEY, "one").await.unwrap();
    orders.put(HOSTILE_KEY, "two").await.unwrap();
    // A status leaves out a shard that is slow to answer.
    wait_until("a lag of 2", || async {
        let listed = consumer(cluster, "list -k orders -o json").await.ok().json();
        (listed["consumers"][0]["lag_changes"] == 2).then_some(())
    })
    .await;

    let failed = run_script(cluster, &["--attempts", "2", "--batch", "1"], "/bin/cat; exit 42").await;
    let seen = events(&failed);
    assert!(failed.code == 42 && seen.len() == 2 && seen[0] == seen[1], "{failed:?}");
    assert_eq!(consumer(cluster, "run jobs -- /no/such/program").await.code, 127);

    let done = run_script(cluster, &["--count", "2"], "test $KVORUM_CONSUMER = jobs && /bin/cat").await.ok();
    let delivered = events(&done);
    assert_eq!(delivered[0], seen[0]);
    assert_eq!(delivered[1]["key"], HOSTILE_KEY);
    assert_eq!((&delivered[1]["value"], &delivered[1]["previous"]), (&json!("two"), &json!("one")));
    orders.put(HOSTILE_KEY, "three").await.unwrap();
    let unread = run_script(cluster, &["--count", "1"], "true").await;
    assert!(unread.code == 1 && unread.err.contains("read no event"), "{unread:?}");
    assert_eq!(events(&consumer(cluster, "run jobs --until-idle 100ms").await.ok())[0]["value"], "three");
}

/// `head` reads a whole buffer, and the shell's `read` byte by byte. Rows of the scan follow the changes.
#[tokio::test]
async fn only_the_events_that_were_read_are_acknowledged() {
    let cluster = Cluster::start(1).await;
    let orders = connect(&cluster).await.keyspace("orders");
    kvctl(&cluster, &["keyspace", "create", "orders", "--changes", "new", "--shard-by", "hash:1"]).await.ok();
    for number in 0..8 {
        orders.put(format!("row/{number}"), "x".repeat(3_000 * number)).await.unwrap();
    }
    consumer(&cluster, "create jobs -k orders --from initial --paused").await.ok();
    for number in 0..4 {
        orders.delete(format!("row/{number}")).await.unwrap();
    }
    let paused = consumer(&cluster, "run jobs --until-idle 100ms").await;
    assert!(paused.code == 1 && paused.err.contains("consumer resume jobs"), "{paused:?}");
    consumer(&cluster, "resume jobs").await.ok();
    consumer(&cluster, "reset jobs --from initial").await.refused(&["--yes"]);

    let piped = async |reader: &str| {
        let worker = format!("'{}' -e {} --timeout 60s consumer run jobs", program().display(), cluster.endpoints()[0]);
        let mut shell = tokio::process::Command::new("/bin/sh");
        let output = shell.args(["-c", &format!("{worker} | {reader}")]).output().await.unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let mut lines = piped("/bin/sleep 0.5").await;
    lines += &piped("/usr/bin/head -n 1").await;
    lines += &run_script(&cluster, &["--count", "4"], "/usr/bin/head -n 2").await.ok().out;
    lines += &run_script(&cluster, &["--until-idle", "100ms"], "read -r line && echo \"$line\"").await.ok().out;
    let keys: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["key"].take()).collect();
    assert_eq!(keys[..4], ["row/0", "row/1", "row/2", "row/3"]);
    let mut rows = Vec::from_iter(keys[4..].iter().filter_map(Value::as_str));
    rows.sort_unstable();
    assert_eq!(rows, ["row/4", "row/5", "row/6", "row/7"]);
}

#[tokio::test]
async fn backlog_is_reported_at_half_and_refuses_writes_unless_it_may_be_lost() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let configuration = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_bytes_max = \"1MiB\"\n");
    cluster.node(1).configure(&configuration);
    cluster.node(1).start();
    cluster.node(1).ready().await;
    let orders = connect(&cluster).await.keyspace("orders");
    kvctl(&cluster, &["keyspace", "create", "orders", "--changes", "new"]).await.ok();
    consumer(&cluster, "create jobs -k orders").await.ok();
    let until_state = async |state: &str| {
        let described = async || consumer(&cluster, "describe jobs -o json").await.ok().json();
        wait_until(state, async || (described().await["state"] == state).then_some(())).await;
    };
    let value = "v".repeat(600 << 10);
    orders.put("a", value.clone()).await.unwrap();
    let is_reported = async || kvctl(&cluster, &["doctor"]).await.out.contains("has a backlog of 58 %");
    wait_until("the warning", async || is_reported().await.then_some(())).await;
    orders.put("b", value).await.unwrap();
    until_state("full").await;
    let refused = orders.put("c", "v").timeout(Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(refused.failure().unwrap().reason, "BACKLOG_FULL");

    apply(&cluster, &[], "consumers: {jobs: {keyspace: orders, on-full: lose}}").await.ok();
    until_state("lost").await;
    orders.put("c", "v").await.unwrap();
    assert_eq!(consumer(&cluster, "alter jobs --on-full refuse -o json").await.ok().json()["on_full"], "refuse");
    consumer(&cluster, "reset jobs --from initial").await.ok();
}

#[tokio::test]
async fn run_from_begin_is_lost_at_a_put_without_its_value() {
    let cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "a", "1"]).await.ok();
    kvctl(&cluster, &["keyspace", "alter", "default", "--changes", "new"]).await.ok();
    consumer(&cluster, "create jobs --from begin").await.ok();
    let lost = consumer(&cluster, "run jobs --until-idle 10s").await;
    assert!(lost.code == 3 && lost.err.contains("--from initial"), "{lost:?}");
}

async fn interrupted_command_does_not_acknowledge(cluster: &Cluster, client: &Client) {
    client.keyspace("orders").put("job/2", "x").await.unwrap();
    let script = "trap 'exit 0' TERM; /bin/sleep 600 & echo started; wait";
    let mut command = Command::new(program());
    command.env_clear().args(["consumer", "run", "jobs", "--timeout", "60s", "-e", &cluster.endpoints()[0]]);
    command.args(["--", "/bin/sh", "-c", script]);
    let mut worker = command.stdout(Stdio::piped()).spawn().unwrap();
    let started = BufReader::new(worker.stdout.take().unwrap()).lines().next();
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    assert_eq!(worker.wait().unwrap().code(), Some(143));
    assert_eq!(started.unwrap().unwrap(), "started");
    assert_eq!(events(&consumer(cluster, "run jobs --count 1").await.ok())[0]["key"], "job/2");
}

async fn reset_and_drop(cluster: &Cluster) {
    let paused = consumer(cluster, "pause jobs -o json").await.ok().json();
    assert_eq!(paused["paused"], true);
    consumer(cluster, "resume jobs").await.ok();
    consumer(cluster, "reset jobs --from now").await.refused(&["--yes"]);
    let reset = consumer(cluster, "reset jobs --from initial --yes -o json").await.ok().json();
    assert!(reset["run"].as_u64() > paused["run"].as_u64());
    let rows = events(&consumer(cluster, "run jobs --count 2").await.ok());
    assert!(rows.len() == 2 && rows.iter().all(|row| row["initial"] == true), "{rows:?}");
    let described = consumer(cluster, "describe jobs").await.ok().out;
    assert!(described.contains("from initial") && described.contains("SHARD"), "{described}");
    consumer(cluster, "drop jobs").await.refused(&["--yes"]);
    consumer(cluster, "drop jobs --yes").await.ok();
}

async fn command_keeps_its_lease_and_ends_without_it(cluster: &Cluster, client: &Client) {
    consumer(cluster, "create jobs -k orders").await.ok();
    let orders = client.keyspace("orders");
    let flags = ["--lease", "600ms", "--attempts", "1", "--count", "1"];
    let inner = format!("'{}' --timeout 60s consumer", program().display());
    // The command is a second worker, which waits for longer than the lease and gets nothing. A busy machine can make
    // an extension late, so one round that passes is enough: without extensions none does.
    let rival = format!("read -r event; exec {inner} run jobs --until-idle 900ms --lease 600ms");
    wait_until("a command that outlasts its first lease alone", || async {
        orders.put("slow", "x").await.unwrap();
        let run = run_script(cluster, &flags, &rival).await;
        (run.code == 0 && run.out.is_empty()).then_some(())
    })
    .await;

    // A worker that dies leaves its lease behind, which the next one outwaits.
    orders.put("orphan", "x").await.unwrap();
    let dead = client.consumer("jobs").with_lease(Duration::from_secs(2));
    dead.fetch(Duration::from_secs(30)).await.unwrap().unwrap();
    assert!(consumer(cluster, "run jobs --until-idle 100ms").await.ok().out.contains("orphan"));

    orders.put("slow", "y").await.unwrap();
    let ended = run_script(cluster, &flags, &format!("{inner} reset jobs --from now --yes && /bin/sleep 60")).await;
    assert!(ended.code == 1 && ended.err.contains("could not be extended"), "{ended:?}");
}

/// Every write arrives, and each key's first deliveries are in order.
#[tokio::test]
async fn workers_share_a_consumer_across_a_kill() {
    const KEYS: usize = 8;
    const ROUNDS: u64 = 6;
    let mut cluster = Cluster::start(3).await;
    let client = connect(&cluster).await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--changes", "new", "--shard-by", "hash:2"]).await.ok();
    let status = client.admin().create_consumer(ConsumerSpec::new("shared", "orders")).await.unwrap();
    let leader = status.shards.iter().find_map(|shard| shard.leader).map_or(1, |node| node.0);
    let latest = parking_lot::Mutex::new(BTreeMap::<Vec<u8>, u64>::new());
    let work = async || {
        let shared = client.consumer("shared").with_batch_size(3).with_lease(Duration::from_secs(1));
        loop {
            let batch = shared.next_batch().await.unwrap();
            for event in &batch.events {
                let round: u64 = str::from_utf8(&event.new.as_ref().unwrap().value).unwrap().parse().unwrap();
                let mut latest = latest.lock();
                let known = latest.entry(event.key.to_vec()).or_default();
                assert!(round <= *known + 1, "{:?} skips from round {known} to {round}", event.key);
                *known = round.max(*known);
            }
            if let Err(error) = shared.ack(&batch.token).await {
                assert!(is_transient(&error), "{error}");
            }
        }
    };
    let write = async {
        let orders = client.keyspace("orders");
        for round in 1..=ROUNDS {
            for key in 0..KEYS {
                orders.put(format!("key-{key}"), round.to_string()).await.unwrap();
            }
            if round == ROUNDS / 2 {
                cluster.node(leader).kill();
            }
        }
        let is_complete = || latest.lock().values().filter(|round| **round == ROUNDS).count() == KEYS;
        wait_until("the workers have every write", || std::future::ready(is_complete().then_some(()))).await;
    };
    tokio::select! {
        () = Box::pin(write) => {}
        () = Box::pin(work()) => {}
        () = Box::pin(work()) => {}
    }
}
