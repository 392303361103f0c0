//! Short `jepsen` runs against real `kvd` processes.
//!
//! `kvd` belongs to another crate, and is built into the same directory by a workspace build. Without it these tests
//! print `SKIPPED`.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers may panic and print")]

#[path = "real/sick_nodes.rs"]
mod sick_nodes;

use bytes::Bytes;
use kvorum_api::{ReadLevel, limits};
use kvorum_client::{
    Client, Options,
    admin::{KeyspaceSettings, KeyspaceSpec, LeaderMode, PlacementOptions, Region},
};
use kvorum_jepsen::real::{
    cluster::{Cluster, ClusterSize, Features},
    directory::RunDirectory,
    namespace::Host,
    network::{self, End, Link, LinkFaults, NetworkKind},
    shim::Preload,
};
use parking_lot::RwLock;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The path of `kvd`, or `None` after printing why the test is skipped.
fn kvd() -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_BIN_EXE_jepsen")).with_file_name("kvd");
    if !path.exists() {
        println!("SKIPPED: {} is missing: build it with `cargo build -p kvorum-server --bin kvd`", path.display());
        return None;
    }
    Some(path)
}

/// Shared by the runs of these tests, and held alone by one that needs free cores.
static MACHINE: RwLock<()> = RwLock::new(());

fn jepsen(directory: &Path, arguments: &[&str]) -> Output {
    let _shared = MACHINE.read();
    run_jepsen(directory, arguments)
}

/// For runs with many queries. Their threads have a low priority, so the nodes of another run would starve them.
fn jepsen_alone(directory: &Path, arguments: &[&str]) -> Output {
    let _exclusive = MACHINE.write();
    run_jepsen(directory, arguments)
}

fn run_jepsen(directory: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command.current_dir(directory).args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Processes whose command line names this directory.
fn left_running(directory: &Path) -> Vec<String> {
    let named = directory.display().to_string();
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines.map(|line| text(&line)).filter(|line| line.contains(&named) && line.contains("kvd")).collect()
}

#[test]
fn leader_kill_and_partition_lose_no_acknowledged_write_while_credentials_rotate() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output = jepsen(home.path(), &["run", "smoke", "--seed", "3", "--secure", "--out", "run"]);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    let run = home.path().join("run");
    let result = result_of(&run);
    assert_eq!(result["verdict"], "ok");
    assert!(result["operations"]["ok"].as_u64().unwrap() > 200, "{result:#}");
    for kind in ["certificates", "cluster_keys", "storage_keys"] {
        assert!(result["rotations"][kind].as_u64().unwrap() > 0, "{kind}: {result:#}");
    }
    assert!(result["replay"].as_str().unwrap().ends_with(" --secure"), "{result:#}");
    let faults = result["faults"].as_array().unwrap();
    for name in ["kill leader", "partition leader"] {
        let is_it = |fault: &&Value| fault["fault"] == name && fault["outcome"] == "installed";
        assert!(faults.iter().any(|fault| is_it(&fault)), "{name}: {result:#}");
    }
    assert!(!result["recoveries_ms"].as_array().unwrap().is_empty(), "{result:#}");
    let page = fs::read_to_string(run.join("report.html")).unwrap();
    assert!(page.contains("<svg") && !page.contains("src=\"http") && page.contains("kill leader"));
    let left = left_running(&run.canonicalize().unwrap());
    assert!(left.is_empty(), "still running: {left:?}");
    assert!(!run.join("running").exists() && !run.join("n1/data").exists());
    // The recorded history can be checked again offline.
    let again = jepsen(home.path(), &["check", "run/history.jsonl", "--model", "register"]);
    assert_eq!(again.status.code(), Some(0), "{}", text(&again.stdout));
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn repair_that_meets_a_second_fault_loses_nothing() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output = jepsen(home.path(), &["run", "disturbed-repair", "--seed", "1", "--seconds", "10", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn default_levels_show_acknowledged_writes_in_every_protocol() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output = jepsen(home.path(), &["run", "default-levels", "--seed", "1", "--seconds", "8", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn watches_caches_and_aggregates_hold_under_kills_pauses_and_partitions() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output = jepsen_alone(home.path(), &["run", "feed", "--seed", "1", "--seconds", "30", "--out", "run"]);
    // An ok verdict requires that every check had results to verify, and that every fault was injected.
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
    let again = jepsen(home.path(), &["check", "run/history-ap-aggregate.jsonl"]);
    assert_eq!(again.status.code(), Some(0), "{}", text(&again.stdout));
}

#[test]
fn transactions_and_locks_hold_under_kills_and_pauses() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    // The built-in experiment with short faults. The warm-up lets locks change hands even on a slow machine.
    let experiment = include_str!("../experiments/transactions.yaml");
    let (head, _) = experiment.split_once("faults:").unwrap();
    let faults = "warm_up: 8s\nquiet: 2s\nfaults: [{fault: kill, target: one, every: 1s, hold: 1s},\n\
                  \x20 {fault: pause, target: one, every: 1s, hold: 2500ms}]\n";
    fs::write(home.path().join("short.yaml"), format!("{head}{faults}")).unwrap();
    let output = jepsen(home.path(), &["run", "short.yaml", "--seed", "1", "--seconds", "9", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
}

/// The run's `result.json`.
fn result_of(run: &Path) -> Value {
    serde_json::from_str(&fs::read_to_string(run.join("result.json")).unwrap()).unwrap()
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn events_of_the_whole_product_take_effect_and_every_client_gets_on() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let experiment = "name: events\nabout: x\nseconds: 16\nwarm_up: 1s\nquiet: 1s\nhibernate_after: 1s\ndraw: 1\n\
                      workloads: [{workload: progress, rate: 20}]\nfaults:\n\
                      - {fault: idle, every: 1s, hold: 1s}\n\
                      - {fault: leaders, every: 1s, hold: 1s}\n\
                      - {fault: low-disk, every: 1s, hold: 5s}\n\
                      - {fault: drop-keyspace, every: 1s, hold: 1s}\n\
                      - {fault: backup-restore, every: 1s, hold: 1s}\n\
                      - {fault: export-import, every: 1s, hold: 1s}\n";
    fs::write(home.path().join("events.yaml"), experiment).unwrap();
    let output = jepsen(home.path(), &["run", "events.yaml", "--seed", "1", "--secure", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(result_of(&home.path().join("run"))["faults"].as_array().unwrap().len(), 6);
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn conversions_complete_beside_a_killed_node_and_a_cut_off_replica() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let experiment = "name: short\nabout: x\nseconds: 3\nwarm_up: 1s\nquiet: 1s\ndraw: 1\n\
                      workloads: [{workload: converted-register, rate: 40}]\nfaults:\n\
                      - {fault: convert, target: kill-node, every: 500ms, hold: 1s}\n\
                      - {fault: convert, target: cut-replica, every: 500ms, hold: 1s}\n";
    fs::write(home.path().join("short.yaml"), experiment).unwrap();
    let output = jepsen(home.path(), &["run", "short.yaml", "--seed", "1", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(result_of(&home.path().join("run"))["faults"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn node_that_boots_with_a_wrong_clock_costs_no_key_and_no_removal() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let experiment = "name: clocks\nabout: x\nseconds: 8\nwarm_up: 2s\nquiet: 1s\ndraw: 1\n\
                      workloads: [{workload: expiry, rate: 60}]\nfaults:\n\
                      - {fault: clock-boot, target: one, every: 1s, hold: 3s}\n\
                      - {fault: clock-boot, target: pair, every: 1s, hold: 3s}\n";
    fs::write(home.path().join("clocks.yaml"), experiment).unwrap();
    let output = jepsen(home.path(), &["run", "clocks.yaml", "--seed", "1", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(result_of(&home.path().join("run"))["faults"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn one_way_partition_in_namespaces_drops_packets_and_passes() {
    let Some(_kvd) = kvd() else { return };
    if let Err(refused) = Host::here().ip() {
        println!("SKIPPED: {refused:#}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let experiment = "name: unheard\nabout: x\nseconds: 10\nwarm_up: 2s\nquiet: 2s\nworkloads: [{workload: register}]\n\
                      faults: [{fault: partition, target: one-way, every: 2s, hold: 3s}]\n";
    fs::write(home.path().join("unheard.yaml"), experiment).unwrap();
    let arguments = ["run", "unheard.yaml", "--seed", "11", "--network", "namespaces", "--out", "run"];
    let output = jepsen(home.path(), &arguments);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    let result = result_of(&home.path().join("run"));
    assert_eq!(result["network"]["name"], "network namespaces");
    assert_eq!(result["network"]["weaker_because"], Value::Null);
    let seen = &result["faults"][0]["seen"];
    assert!(seen["dropped_bytes"].as_u64().unwrap() > 0, "{result:#}");
    // Packets in flight at the moment of the cut may still be counted.
    assert!(seen["passed_bytes"].as_u64().unwrap() < 20_000, "{result:#}");
    assert!(left_running(&home.path().canonicalize().unwrap()).is_empty());
}

#[test]
fn packet_faults_are_skipped_with_proxies_and_reported() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let arguments = ["run", "packet-faults", "--seed", "1", "--seconds", "9", "--network", "proxies", "--out", "run"];
    let output = jepsen(home.path(), &arguments);
    assert_eq!(output.status.code(), Some(4), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert!(text(&output.stderr).contains("degrade-links all skipped: proxies carry connections"), "vacuous, and why");
    let result = result_of(&home.path().join("run"));
    assert!(result["network"]["weaker_because"].is_string());
    assert_eq!(result["network"]["instead_because"], Value::Null, "proxies were requested explicitly");
}

const POWER_LOSS_EXPERIMENT: &str = "
name: dark
about: Power is lost, a sync fails, a clock is wrong.
seconds: 9
warm_up: 2s
quiet: 1s
workloads: [{workload: register, rate: 60}]
faults:
  - {fault: power-loss, target: all, every: 1s, hold: 200ms}
  - {fault: failing-sync, target: one, times: 1, every: 1s, hold: 500ms}
  - {fault: clock-offset, target: one, offset: 50ms..200ms, every: 1s, hold: 500ms}
hypothesis: [{probe: availability_percent, above: 1}]
";

#[test]
fn acknowledged_writes_survive_power_loss() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("dark.yaml"), POWER_LOSS_EXPERIMENT).unwrap();
    let output = jepsen(home.path(), &["run", "dark.yaml", "--seed", "2", "--out", "run"]);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    let result = fs::read_to_string(home.path().join("run/result.json")).unwrap();
    let result: Value = serde_json::from_str(&result).unwrap();
    assert!(result["shim"].as_str().unwrap().contains("in 3 of 3 nodes"), "{result:#}");
    let lost = result["faults"].as_array().unwrap().iter().filter(|fault| fault["fault"] == "power-loss all");
    let lost = lost.filter(|fault| fault["outcome"] == "installed");
    assert!(lost.map(|fault| fault["told"]["unsynced_names"].as_u64().unwrap()).sum::<u64>() > 0, "{result:#}");
}

#[test]
fn shim_faults_are_skipped_without_shim_and_run_is_vacuous() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("dark.yaml"), POWER_LOSS_EXPERIMENT).unwrap();
    let output =
        jepsen(home.path(), &["run", "dark.yaml", "--seed", "2", "--shim", "/nowhere/shim.so", "--out", "run"]);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{}\n{err}", text(&output.stdout));
    assert!(err.contains("power-loss all skipped: there is no shim at /nowhere/shim.so: build it with"), "{err}");
}

#[test]
fn invalid_run_exits_without_verdict_and_explains() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("wrong.yaml"), "name: wrong\nabout: x\nseconds: 5\nworkloads: [{workload: registr}]\n")
        .unwrap();
    for (arguments, why) in [
        (&["run", "smoek"][..], "did you mean smoke"),
        (&["run", "wrong.yaml"], "did you mean register"),
        (&["run", "absent.yaml"], "absent.yaml cannot be read"),
        (&["run", "smoke", "--nodes", "2"], "nodes: 2"),
        (&["run", "smoke", "--kvd", "/nowhere/kvd"], "there is no kvd at /nowhere/kvd"),
        (&["run", "smoke", "--kvd", "/bin/false", "--out", "run"], "--new-cluster-key failed"),
    ] {
        let output = jepsen(home.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", text(&output.stderr));
        assert!(text(&output.stderr).contains(why), "{arguments:?}: {}", text(&output.stderr));
        assert_eq!(text(&output.stdout), "", "no verdict");
    }
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn campaign_records_runs_and_ledger_sums_them() {
    let home = tempfile::tempdir().unwrap();
    let mut arguments =
        vec!["campaign", "--seeds", "3..5", "--seconds", "4", "--jobs", "1", "--ledger", "ledger.jsonl"];
    if kvd().is_some() {
        arguments.extend(["--runs", "1", "--experiments", "smoke", "--run-seconds", "8", "--first-seed", "5"]);
    }
    let output = jepsen(home.path(), &arguments);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    let totals = text(&jepsen(home.path(), &["ledger", "ledger.jsonl"]).stdout);
    assert!(totals.contains("simulated: 2 seeds") && totals.contains("0 failed"), "{totals}");
    if kvd().is_some() {
        assert!(totals.contains("real nodes: 1 runs, 8 s of faults: 1 ok"), "{totals}");
        assert!(totals.contains("killed leader to next acknowledged write: median"), "{totals}");
    }
    // A run that cannot start is recorded too, without a verdict.
    let broken = ["campaign", "--runs", "1", "--experiments", "smoke", "--kvd", "/nowhere", "--ledger", "ledger.jsonl"];
    assert_eq!(jepsen(home.path(), &broken).status.code(), Some(2));
    let totals = text(&jepsen(home.path(), &["ledger", "ledger.jsonl"]).stdout);
    assert!(totals.contains("1 none"), "{totals}");
}

#[test]
fn invalid_campaign_explains_why() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("torn"), "{\"commit\": \"a").unwrap();
    for (arguments, why) in [
        (&["campaign"][..], "nothing to do"),
        (&["campaign", "--runs", "1", "--experiments", "smoke,leader-kiled"], "did you mean leader-killed"),
        (&["campaign", "--seeds", "9..9"], "names no seed"),
        (&["ledger", "absent"], "absent cannot be read"),
        (&["ledger", "torn"], "torn: line 1"),
    ] {
        let output = jepsen(home.path(), arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(why), "{arguments:?}: {stderr}");
    }
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn forwarded_requests_hold_under_leader_kills() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output = jepsen(home.path(), &["run", "forwarding", "--seed", "1", "--seconds", "15", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
}

#[test]
#[ignore = "a fault run that needs the whole machine: ./dev nightly faults"]
fn http_and_redis_clients_stay_linearizable_under_leader_kills() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let output =
        jepsen(home.path(), &["run", "protocols", "--seed", "1", "--seconds", "12", "--secure", "--out", "run"]);
    assert_eq!(output.status.code(), Some(0), "{}\n{}", text(&output.stdout), text(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_write_commits_over_slow_and_distant_links() {
    let Some(kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let network = network::create(NetworkKind::Proxies, 3, 1).await.unwrap().network;
    let directory = RunDirectory::claim(&home.path().join("run")).unwrap();
    let size = ClusterSize { initial_members: 3, joiners: 0 };
    let cluster =
        Cluster::start(directory, network.clone(), &kvd, &Preload::NotWanted, size, Default::default()).await.unwrap();
    let faults = LinkFaults { delay: Duration::from_millis(150), bandwidth_mbit: 20.0, ..LinkFaults::default() };
    let links = (1..=3).flat_map(|from| (1..=3).map(move |to| Link::between(from, to)));
    links.for_each(|link| network.degrade(link, faults));
    let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let largest = Bytes::from(vec![7; limits::VALUE_BYTES_CEILING]);
    let write = async |mode: &str| {
        let spec = KeyspaceSpec { mode: mode.to_owned(), value_bytes_max: largest.len() as u64, ..Default::default() };
        client.admin().create_keyspace_from(mode, spec.into()).await.unwrap();
        let keyspace =
            client.keyspace(mode).with_level(if mode == "cp" { ReadLevel::Linearizable } else { ReadLevel::Quorum });
        while keyspace.put("small", "v").await.is_err() {}
        let before = network.stats();
        assert!(keyspace.put("large", largest.clone()).await.unwrap().receipt.durable_replicas >= 2);
        assert_eq!(keyspace.get("small").await.unwrap().values(), ["v"]);
        let sent = network.stats().into_iter().map(|(link, carried)| carried.since(&before[&link]).passed_bytes);
        assert!(sent.max().unwrap() < 2 * largest.len() as u64, "the value is not resent repeatedly");
    };
    write("cp").await;
    write("ap").await;
}

/// The zone of each of nine nodes.
const REGIONS: [&str; 9] = ["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"];

/// Half of the round trip between two regions.
fn delay_between(from: &str, to: &str) -> LinkFaults {
    let round_trip_ms = match (from.min(to), from.max(to)) {
        ("eu", "us") => 80,
        ("ap", "us") => 120,
        ("ap", "eu") => 200,
        _ => 0,
    };
    LinkFaults { delay: Duration::from_millis(round_trip_ms / 2), ..LinkFaults::default() }
}

/// The median time of a request that is sent again and again, in milliseconds.
async fn median_ms(request: impl AsyncFn()) -> u128 {
    let mut times = Vec::new();
    for _ in 0..21 {
        let began = Instant::now();
        request().await;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    times[times.len() / 2].as_millis()
}

/// Waits until a key is written through a leader in `zone`.
async fn until_led_from(client: &Client, keyspace: &str, key: &str, zone: &str) {
    let until = Instant::now() + Duration::from_secs(120);
    loop {
        let written = client.keyspace(keyspace).put(key, "v").await;
        if written.as_ref().is_ok_and(|written| REGIONS[written.receipt.node.0 as usize - 1] == zone) {
            return;
        }
        assert!(Instant::now() < until, "{key} of {keyspace} is not led from {zone}: {written:?}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Prints the latencies of each layout in docs/operations/scaling.md.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts nine nodes and measures latencies: ./dev splits"]
async fn three_regions_keep_their_rows_and_leaders() {
    let Some(kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let network = network::create(NetworkKind::Proxies, 9, 1).await.unwrap().network;
    let directory = RunDirectory::claim(&home.path().join("run")).unwrap();
    let size = ClusterSize { initial_members: 9, joiners: 0 };
    let features = Features { zones: REGIONS.map(str::to_owned).to_vec(), ..Features::default() };
    let cluster = Cluster::start(directory, network.clone(), &kvd, &Preload::NotWanted, size, features).await.unwrap();
    for (node, zone) in (1..).zip(REGIONS) {
        for (other, other_zone) in (1..).zip(REGIONS) {
            network.degrade(Link::between(node, other), delay_between(zone, other_zone));
        }
        network.degrade(Link { from: End::Clients, to: End::Node(node) }, delay_between("eu", zone));
        network.degrade(Link { from: End::Node(node), to: End::Clients }, delay_between("eu", zone));
    }
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let pinned = ["eu", "us", "ap"].map(|zone| Region::new(format!("{zone}/"), [zone]));
    for (name, placement, has_leases) in [
        ("pinned", PlacementOptions::default().regions(pinned), false),
        ("led-from-eu", PlacementOptions::default().leader_zone("eu"), false),
        ("leased-in-eu", PlacementOptions::default().leader_zone("eu"), true),
        ("led-from-us", PlacementOptions::default().leader_zone("us"), false),
    ] {
        let spec = KeyspaceSpec { leases: Some(has_leases), ..KeyspaceSpec::default() };
        client
            .admin()
            .create_keyspace_from(name, KeyspaceSettings::from(spec).placement(placement.leaders(LeaderMode::Spread)))
            .await
            .unwrap();
    }
    for shard in client.admin().keyspaces(&["pinned"]).await.unwrap().remove(0).shards {
        if let Some(zone) = shard.start.strip_suffix(b"/") {
            let is_there = |node: u64| REGIONS[node as usize - 1].as_bytes() == zone;
            assert!(shard.replicas.iter().all(|replica| is_there(replica.node)), "{shard:?}");
        }
    }
    println!("| keyspace | key | put, ms | linearizable get, ms |");
    for (name, key, zone) in [
        ("pinned", "eu/1", "eu"),
        ("pinned", "us/1", "us"),
        ("pinned", "ap/1", "ap"),
        ("led-from-eu", "1", "eu"),
        ("leased-in-eu", "1", "eu"),
        ("led-from-us", "1", "us"),
    ] {
        until_led_from(&client, name, key, zone).await;
        let keyspace = client.keyspace(name);
        let put_ms = median_ms(async || drop(keyspace.put(key, "v").await.unwrap())).await;
        let get_ms = median_ms(async || assert_eq!(keyspace.get(key).await.unwrap().values(), ["v"])).await;
        println!("| {name} | {key} | {put_ms} | {get_ms} |");
    }
    let both = async || drop(client.transaction().put("pinned", "eu/1", "v").put("pinned", "us/1", "v").await.unwrap());
    println!("a transaction on eu/1 and us/1: {} ms", median_ms(both).await);
}

/// Writes an experiment with three short phases, and returns its file name.
fn short_experiment(home: &Path, more: &str) -> &'static str {
    let name = "it's mine.yaml";
    let head = "name: smoke\nabout: x\nwarm_up: 1s\nquiet: 1s\ndeadline: 600ms\nworkloads: [{workload: register}]\n";
    fs::write(home.join(name), format!("{head}{more}")).unwrap();
    name
}

#[test]
fn run_without_faults_says_so_and_its_printed_command_repeats_it() {
    let Some(kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let file = short_experiment(home.path(), "seconds: 0\n");
    let arguments = ["run", file, "--network", "proxies", "--kvd", kvd.to_str().unwrap(), "--out", "it's a run"];
    let first = jepsen(home.path(), &arguments);
    let verdict = text(&first.stdout).lines().next().unwrap().to_owned();
    assert!(verdict.starts_with("smoke: OK") && verdict.ends_with("without any fault"), "{verdict}");
    let progress = text(&first.stderr);
    let (_, again) = progress.lines().find_map(|line| line.split_once("again: ")).unwrap();
    assert!(again.contains("--kvd"), "{again}");
    fs::write(home.path().join(file), "edited").unwrap();
    let second = Command::new("sh").current_dir(home.path()).args(["-c", again]).output().unwrap();
    assert!(text(&second.stdout).starts_with(&verdict), "{}", text(&second.stderr));
}

#[test]
fn latency_claim_fails_in_an_outage_and_faults_that_test_nothing_are_vacuous() {
    let Some(_kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let more = "seconds: 4\noverlap: true\nhypothesis: [{probe: p99_ms, below: 5000}]\nfaults:\n\
                - {fault: pause, every: 100ms, hold: 0s}\n\
                - {fault: upgrade, every: 1s, hold: 0s}\n\
                - {fault: kill, target: all, every: 1s, hold: 2500ms}\n";
    let file = short_experiment(home.path(), more);
    let output = jepsen(home.path(), &["run", file, "--seed", "1", "--network", "proxies"]);
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{out}\n{err}");
    assert!(out.contains("p99_ms below 5000: infinite, because operations failed"), "{out}");
    assert!(out.contains("vacuous: the fault upgrade all never took effect"), "{out}");
    assert!(err.contains("pause one over"), "a fault without a hold ends at once: {err}");
}

#[test]
fn nodes_end_with_a_hangup_and_clean_finds_those_of_a_killed_run_anywhere() {
    let Some(_kvd) = kvd() else { return };
    for signal in [Signal::HUP, Signal::KILL] {
        let home = tempfile::tempdir().unwrap();
        let file = short_experiment(home.path(), "seconds: 600\n");
        let mut harness = Command::new("env")
            .args(["--default-signal=HUP", env!("CARGO_BIN_EXE_jepsen"), "run", file])
            .args(["--network", "proxies", "--out", "run"])
            .current_dir(home.path())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // The pipe is closed afterwards, as a terminal would be.
        let mut progress = BufReader::new(harness.stderr.take().unwrap()).lines();
        assert!(progress.any(|line| line.unwrap().contains("warm-up")));
        drop(progress);
        let run = home.path().canonicalize().unwrap().join("run");
        assert_eq!(left_running(&run).len(), 3);
        kill_process(Pid::from_child(&harness), signal).unwrap();
        let status = harness.wait().unwrap();
        if signal == Signal::HUP {
            assert_eq!(status.code(), Some(2), "no verdict");
        } else {
            let elsewhere = tempfile::tempdir().unwrap();
            assert!(jepsen(elsewhere.path(), &["clean"]).status.success());
        }
        let left = left_running(&run);
        assert!(left.is_empty() && !run.join("running").exists(), "{signal:?}: {left:?}");
    }
}
