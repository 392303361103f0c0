//! One sick node of three, as an administrator meets it: clients are served, and `kvctl doctor` names the cause.

use super::{kvd, text};
use kvorum_client::{Client, Options, Routing};
use kvorum_jepsen::real::{
    cluster::{CARTS, Cluster, ClusterSize, Features, SPREAD},
    directory::RunDirectory,
    namespace::Host,
    network::{self, Link, NetworkKind},
    shim::{
        Preload,
        layout::{ALL_PARTS, Fault},
    },
};
use std::{path::Path, process::Command, time::Duration};
use tokio::{
    task::block_in_place,
    time::{Instant, sleep},
};

/// Exceeded only if a node is broken.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

async fn start(kvd: &Path, home: &Path, kind: NetworkKind) -> Cluster {
    let network = network::create(kind, 3, 1).await.unwrap().network;
    let directory = RunDirectory::claim(&home.join("run")).unwrap();
    let size = ClusterSize { initial_members: 3, joiners: 0 };
    let preload = Preload::find(None, kvd, false);
    Cluster::start(directory, network, kvd, &preload, size, Features::default()).await.unwrap()
}

/// Runs `kvctl` with node 1 as its first endpoint. Returns whether it succeeded, and all that it printed.
fn kvctl(cluster: &Cluster, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(cluster.kvd().with_file_name("kvctl"));
    command.arg("--endpoints").arg(cluster.endpoints().join(",")).args(arguments);
    let output = block_in_place(|| command.output()).unwrap();
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

async fn diagnosis_with(cluster: &Cluster, finding: &str) -> String {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let (_, findings) = kvctl(cluster, &["doctor"]);
        if findings.contains(finding) {
            return findings;
        }
        assert!(Instant::now() < deadline, "no {finding:?} in {findings}");
        sleep(Duration::from_millis(500)).await;
    }
}

/// Waits until every node serves keys of all shards, in CP and AP, and `avoided` acknowledges none of the writes.
async fn wait_until_served_without(cluster: &Cluster, avoided: &[u64]) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for endpoint in cluster.endpoints() {
        let client = Client::new([endpoint.clone()], Options::default()).unwrap().with_routing(Routing::Endpoints);
        for number in 0..32 {
            let key = format!("k{number}");
            loop {
                let written = client.keyspace(SPREAD).put(key.clone(), "v").await;
                if written.as_ref().is_ok_and(|written| !avoided.contains(&written.receipt.node.0)) {
                    break;
                }
                assert!(Instant::now() < deadline, "{key} through {endpoint}: {written:?}");
                sleep(Duration::from_millis(200)).await;
            }
            assert_eq!(client.keyspace(SPREAD).get(key.clone()).await.unwrap().values(), ["v"]);
            client.keyspace(CARTS).put(key, "v").await.unwrap();
        }
    }
}

fn cut(cluster: &Cluster, one: u64, other: u64) {
    cluster.network.cut(Link::between(one, other));
    cluster.network.cut(Link::between(other, one));
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_link_fails_no_key_and_doctor_gives_up_no_running_node() {
    let Some(kvd) = kvd() else { return };
    // Proxies cut only the peer ports, and nodes forward and sample through the client ports.
    if let Err(refused) = Host::here().ip() {
        println!("SKIPPED: {refused:#}");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let cluster = start(&kvd, home.path(), NetworkKind::Namespaces).await;
    let assert_harmless = |findings: &str| {
        for harmful in ["node_down", "no_majority", "node forget", "recover plan"] {
            assert!(!findings.contains(harmful), "{findings}");
        }
    };

    cut(&cluster, 1, 2);
    assert_harmless(&diagnosis_with(&cluster, "node 1: broken_link: it does not reach node 2").await);
    wait_until_served_without(&cluster, &[1, 2]).await;

    cut(&cluster, 1, 3);
    let findings = diagnosis_with(&cluster, "node 1: cut_off").await;
    assert_harmless(&findings);
    assert!(findings.contains("repair the network of node"), "{findings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_then_failing_disk_costs_only_its_node() {
    let Some(kvd) = kvd() else { return };
    let home = tempfile::tempdir().unwrap();
    let mut cluster = start(&kvd, home.path(), NetworkKind::Proxies).await;

    cluster.node(1).shim().unwrap().arm(Fault::SlowSync, ALL_PARTS, None, 600_000_000).unwrap();
    diagnosis_with(&cluster, "node 1: slow_disk").await;
    wait_until_served_without(&cluster, &[1]).await;
    let (is_written, receipt) = kvctl(&cluster, &["-k", CARTS, "-o", "json", "put", "k", "v"]);
    assert!(is_written && !receipt.contains(r#""node":1"#), "{receipt}");

    cluster.node(1).shim().unwrap().arm(Fault::FailSync, ALL_PARTS, Some(1), 0).unwrap();
    diagnosis_with(&cluster, "node 1: poisoned").await;
    let backup = home.path().join("backup").display().to_string();
    for arguments in
        [&["keyspace", "create", "new"][..], &["-k", "new", "put", "k", "v"], &["backup", "create", &backup]]
    {
        let (has_succeeded, printed) = kvctl(&cluster, arguments);
        assert!(has_succeeded, "{arguments:?}: {printed}");
    }
}
