//! Rolling restart and upgrade of a serving cluster, with the real `kvctl`.

use crate::cluster::{
    self, Cluster, FAST_ELECTIONS, WAIT_TIMEOUT,
    program::{kvctl, kvctl_json, program},
    wait_until,
};
use kvorum_api::ClusterId;
use kvorum_client::{Client, Options};
use kvorum_consensus::metadata::ClusterVersion;
use kvorum_server_core::datadir::map_file::MapFile;
use kvorum_storage::cp_shard::FEATURE_VERSION;
use serde_json::json;
use std::{
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinSet;

/// Writes distinct keys until `stop` is set. Returns the acknowledged keys and the number of failures.
async fn write_until_stopped(endpoints: Vec<String>, writer: usize, stop: Arc<AtomicBool>) -> (Vec<String>, usize) {
    let options = Options { timeout: Duration::from_secs(10), ..Options::default() };
    let client = Client::connect(endpoints, options).await.unwrap();
    let keyspace = client.keyspace("orders");
    let mut acknowledged = Vec::new();
    let mut failed = 0;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("w{writer}-{number:06}");
        match keyspace.put(key.as_str(), "v").await {
            Ok(_) => acknowledged.push(key),
            Err(_) => failed += 1,
        }
    }
    (acknowledged, failed)
}

/// Acts as a service manager: restarts a node gracefully when a file named after its id appears.
fn serve_restarts(cluster: &mut Cluster, triggers: &Path) -> JoinSet<()> {
    let mut services = JoinSet::new();
    for mut node in std::mem::take(&mut cluster.nodes) {
        let trigger = triggers.join(node.id.to_string());
        services.spawn(async move {
            loop {
                if trigger.exists() {
                    assert!(node.stop().await.success());
                    node.start();
                    std::fs::remove_file(&trigger).unwrap();
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    services
}

/// All three nodes restart in turn, the metadata leader last, while clients write. No acknowledged write is lost, and
/// almost none fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn rolling_restart_loses_no_writes_and_fails_few() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", "hash:4", "--replicas", "3"]).await.ok();
    let restart = |rest: &[&str], triggers: &Path| {
        // The command creates the trigger file and waits until the restart has removed it.
        let line = format!(": > {0}/{{node}}; while [ -e {0}/{{node}} ]; do sleep 0.05; done", triggers.display());
        let own = ["cluster", "rolling-restart", "--patience", "60s", "--command"].map(str::to_owned);
        own.into_iter().chain([line]).chain(rest.iter().map(|part| (*part).to_owned())).collect::<Vec<_>>()
    };
    let run = |endpoints: String, arguments: Vec<String>| async move {
        let mut command = Command::new(program());
        command.env_clear().env("PATH", "/usr/bin:/bin").env("KVCTL_ENDPOINTS", endpoints);
        command.args(arguments).stdin(Stdio::null());
        tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap()
    };
    let triggers = tempfile::tempdir().unwrap();
    let endpoints = cluster.endpoints();
    let before = kvctl_json(&cluster, &["cluster", "status"]).await;
    let leads_metadata = |node: &&serde_json::Value| {
        let mut replicas = node["replicas"].as_array().unwrap().iter();
        replicas.any(|replica| replica["shard"] == 0 && replica["role"] == "leader")
    };
    let last = before["nodes"].as_array().unwrap().iter().find(leads_metadata).unwrap()["node"].clone();
    let dry_run = run(endpoints.join(","), restart(&["--dry-run", "-o", "json"], triggers.path())).await;
    let dry_run: serde_json::Value = serde_json::from_slice(&dry_run.stdout).unwrap();
    let steps = dry_run["steps"].as_array().unwrap();
    assert_eq!((steps.len(), &steps[2]["node"]), (3, &last), "{dry_run}");
    assert_eq!(std::fs::read_dir(triggers.path()).unwrap().count(), 0, "nothing was run");

    let services = serve_restarts(&mut cluster, triggers.path());
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..4 {
        writers.spawn(write_until_stopped(endpoints.clone(), writer, stop.clone()));
    }
    let done = run(endpoints.join(","), restart(&[], triggers.path())).await;
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(done.status.success(), "{stderr}");
    assert!(String::from_utf8_lossy(&done.stdout).contains("3 node(s) restarted"), "{done:?}");
    assert_eq!(stderr.matches("healthy again").count(), 3, "{stderr}");
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    let mut failed = 0;
    for (keys, failures) in writers.join_all().await {
        acknowledged.extend(keys);
        failed += failures;
    }
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    assert!(failed * 200 <= acknowledged.len(), "{failed} of {} failed", acknowledged.len());
    let client =
        Client::connect(endpoints.clone(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap();
    let keyspace = client.keyspace("orders");
    for key in &acknowledged {
        assert!(keyspace.get(key.as_str()).await.unwrap().entry.is_some(), "{key} was acknowledged");
    }
    for report in client.admin().node_status().await {
        assert_eq!(report.status.unwrap().start_count, 2);
    }
    drop(services);
}

/// With a command that restarts nothing, kvctl stops at the first node and prints how to continue.
#[tokio::test]
async fn rolling_restart_stops_at_a_node_that_does_not_restart() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    let restart = ["cluster", "rolling-restart", "--nodes", "2,3", "--patience", "2s", "--command"];
    wait_until("the cluster to be healthy", || async {
        let run = kvctl(&cluster, &[&restart[..], &["true"]].concat()).await;
        assert_eq!(run.code, if run.err.contains("was not touched") { 6 } else { 7 }, "{run:?}");
        let parts = ["node 2", "was not restarted", "--nodes 2,3"];
        parts.iter().all(|part| run.err.contains(part)).then_some(())
    })
    .await;
    let failed = kvctl(&cluster, &[&restart[..], &["exit 9"]].concat()).await;
    failed.code_is(7);
    let unknown = kvctl(&cluster, &["cluster", "rolling-restart", "--nodes", "9", "--command", "true"]).await;
    assert_eq!(unknown.code, 3, "{unknown:?}");
    cluster.node(3).kill();
    let untouched = kvctl(&cluster, &[&restart[..], &["true"]].concat()).await;
    assert_eq!(untouched.code, 6, "{untouched:?}");
    assert!(untouched.err.contains("node 2 was not touched"), "{untouched:?}");
}

/// The status shows each node's supported feature version and any blockers. A dead node blocks finalization, and a
/// build older than the cluster's version does not start.
#[tokio::test]
async fn upgrade_is_blocked_by_dead_node_and_rejects_older_builds() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    let upgrade = |what: &'static str| ["cluster", "upgrade", what];
    let status = kvctl_json(&cluster, &upgrade("status")).await;
    assert_eq!(
        (&status["behaviour"], &status["newest"]),
        (&json!(FEATURE_VERSION), &json!(FEATURE_VERSION)),
        "{status}"
    );
    assert_eq!((&status["can_be_raised"], &status["in_the_way"]), (&json!(false), &json!([])), "{status}");
    let nodes = status["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["build"] != ""));
    // Replicas adopt the feature version shortly after bootstrap.
    wait_until("no replica to be behind", || async {
        let status = kvctl_json(&cluster, &upgrade("status")).await;
        status["nodes"].as_array().unwrap().iter().all(|node| node["replicas_behind"] == 0).then_some(())
    })
    .await;
    let newest = format!("is at feature version {FEATURE_VERSION}, the newest");
    assert!(kvctl(&cluster, &upgrade("finalize")).await.ok().out.contains(&newest));
    cluster.node(3).kill();
    wait_until("node 3 to be detected as lost", || async {
        let run = kvctl(&cluster, &upgrade("finalize")).await;
        (run.code == 2 && run.err.contains("node 3 does not answer")).then_some(())
    })
    .await;
    assert!(kvctl(&cluster, &upgrade("status")).await.ok().err.contains("blocked: node 3"));

    // Simulate a map left by a newer build, with a feature version that this one does not support.
    let cluster_id = ClusterId(u128::from_str_radix(cluster::CLUSTER, 16).unwrap().to_be_bytes());
    let map_file = MapFile::new(&cluster.node(3).data(), cluster_id);
    let mut map = map_file.load().unwrap();
    map.feature_version = ClusterVersion(99);
    map_file.save(&map).unwrap();
    cluster.node(3).start();
    assert_eq!(cluster.node(3).exit().await.code(), Some(1));
    let message = cluster.node(3).exit_message();
    assert!(message.contains("raised to 99") && message.contains("newer build"), "{message}");
}
