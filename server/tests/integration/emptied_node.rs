//! The first node of a grown cluster loses its disk, and founds no second cluster.

use crate::{
    cluster::{
        Cluster, Kvd, Ports,
        program::{Run, kvctl, kvctl_at},
        small_config, wait_until_settled,
    },
    replicas::until_replicas,
};
use rustix::process::Signal;
use std::{fs, path::Path};

/// Gives a node its own ports and directory, and no other setting.
fn configure(node: &Kvd) {
    let Ports { client, peer, admin, .. } = node.ports;
    let text = format!(
        "[node]\ndata = {:?}\nlisten_client = \"127.0.0.1:{client}\"\nlisten_peer = \"127.0.0.1:{peer}\"\n\
         listen_admin = \"127.0.0.1:{admin}\"\n{}",
        node.data(),
        small_config()
    );
    fs::write(node.directory.join("node.toml"), text).unwrap();
}

fn peer(node: &Kvd) -> String {
    format!("127.0.0.1:{}", node.ports.peer)
}

fn join_flags(member: &Kvd, key: &Path) -> Vec<String> {
    vec!["--join".to_owned(), peer(member), "--cluster-key".to_owned(), key.display().to_string()]
}

/// Starts one node with `first_flags`, writes a row, and grows the cluster to three nodes.
async fn grown_cluster(first_flags: impl Fn(&Cluster) -> Vec<String>) -> Cluster {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 3);
    cluster.nodes.iter().for_each(configure);
    cluster.node(1).flags = first_flags(&cluster);
    cluster.node(1).start();
    cluster.node(1).ready().await;
    kvctl_at(&[cluster.node(1).address()], &["put", "boat", "blue"]).await.ok();
    let generated = cluster.node(1).data().join("cluster.key");
    let key = cluster.key_file();
    if generated.exists() {
        // Nodes follow their key file, and would adopt the one that a second cluster generates in its place.
        fs::copy(generated, &key).unwrap();
    }
    for id in [2, 3] {
        cluster.node(id).flags = join_flags(&cluster.nodes[0], &key);
        cluster.node(id).start();
        cluster.node(id).ready().await;
        cluster.node(id).flags.clear();
    }
    until_grown(&cluster).await;
    cluster
}

async fn until_grown(cluster: &Cluster) {
    until_replicas(cluster, "default", 3).await;
    wait_until_settled("three metadata voters", || async {
        let nodes = kvctl(cluster, &["node", "list", "-o", "json"]).await.json().to_string();
        let is_idle = !kvctl(cluster, &["operator", "list"]).await.out.contains("running");
        (nodes.matches("\"metadata_voter\":true").count() == 3 && is_idle).then_some(())
    })
    .await;
}

fn key_flags(cluster: &Cluster) -> Vec<String> {
    vec!["--cluster-key".to_owned(), cluster.key_file().display().to_string()]
}

async fn lose_first_disk(cluster: &mut Cluster) {
    cluster.node(1).kill();
    fs::remove_dir_all(cluster.node(1).data()).unwrap();
    kvctl(cluster, &["get", "boat", "--timeout", "30s"]).await.ok();
}

/// Waits until the first machine serves the old row as node 4, and follows the advice in its log.
async fn assert_rejoins(cluster: &mut Cluster) {
    let node = cluster.node(1);
    node.ready().await;
    assert_eq!(node.status().await.node, 4);
    assert_eq!(node.log_count("run `kvctl node forget 1`"), 1, "{}", node.log_tail());
    assert_eq!(kvctl_at(&[node.address()], &["get", "boat", "-o", "raw", "--timeout", "30s"]).await.ok().out, "blue");
    wait_until_settled("doctor to advise only that", || async {
        let report = kvctl(cluster, &["doctor"]).await.out;
        let misleads = report.contains("start node 1") || report.contains("[peer_refused]");
        (report.contains("has joined again as node 4") && !misleads).then_some(())
    })
    .await;
    wait_until_settled("node 1 to be forgotten", || async {
        (kvctl(cluster, &["node", "forget", "1", "--wait"]).await.code == 0).then_some(())
    })
    .await;
    until_replicas(cluster, "default", 3).await;
}

async fn exit_message(node: &mut Kvd) -> String {
    assert_eq!(node.exit().await.code(), Some(1), "{}", node.log_tail());
    node.exit_message()
}

/// Starts the first node while the others are paused, so that it founds a cluster.
async fn found_unheard(cluster: &mut Cluster) {
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    cluster.node(1).start();
    cluster.node(1).ready().await;
}

/// Waits until `doctor` reports the claim of `sender`, and checks that the node still serves.
async fn until_reported(node: &Kvd, sender: &str) {
    let endpoints = [node.address()];
    let is_reported = |run: Run| run.out.contains("[second_cluster]") && run.out.contains(sender);
    wait_until_settled("the finding", || async { is_reported(kvctl_at(&endpoints, &["doctor"]).await).then_some(()) })
        .await;
    kvctl_at(&endpoints, &["put", "order", "paid", "--timeout", "30s"]).await.ok();
}

/// Its key was generated, and is lost with the disk.
#[tokio::test]
async fn first_node_without_settings_says_how_to_rejoin_and_nothing_is_lost() {
    let mut cluster = grown_cluster(|_| Vec::new()).await;
    lose_first_disk(&mut cluster).await;
    cluster.node(1).start();
    let message = exit_message(cluster.node(1)).await;
    assert!(message.contains("--join HOST:PORT --cluster-key FILE"), "{message}");

    // On a busy machine the claim may have come after the node had listened, which ends as this does.
    fs::remove_dir_all(cluster.node(1).data()).unwrap();
    found_unheard(&mut cluster).await;
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    let message = exit_message(cluster.node(1)).await;
    assert!(message.contains("holds a second cluster") && message.contains("move this directory away"), "{message}");
    let starts = cluster.node(1).log_count("node starts");
    cluster.node(1).start();
    assert_eq!(exit_message(cluster.node(1)).await, message);
    assert_eq!(cluster.node(1).log_count("node starts"), starts, "a restart does not serve");

    // Nothing proves that claim, so it does not stop a cluster that is no longer new.
    fs::remove_file(cluster.node(1).data().join("displaced")).unwrap();
    cluster.node(1).start();
    until_reported(cluster.node(1), "with another cluster key").await;
    cluster.node(1).kill();

    fs::remove_dir_all(cluster.node(1).data()).unwrap();
    cluster.node(1).flags = join_flags(&cluster.nodes[1], &cluster.nodes[1].data().join("cluster.key"));
    cluster.node(1).start();
    assert_rejoins(&mut cluster).await;
}

#[tokio::test]
async fn only_listed_node_rejoins_by_itself() {
    let listed = |cluster: &Cluster| [key_flags(cluster), vec!["--peers".to_owned(), peer(&cluster.nodes[0])]].concat();
    let mut cluster = grown_cluster(listed).await;
    lose_first_disk(&mut cluster).await;
    cluster.node(1).start();
    assert_rejoins(&mut cluster).await;
}

#[tokio::test]
async fn one_stale_node_is_reported_and_only_a_majority_stops_a_new_cluster() {
    let mut cluster = grown_cluster(key_flags).await;
    lose_first_disk(&mut cluster).await;
    cluster.node(3).kill();
    cluster.node(1).flags.push("--new-cluster".to_owned());
    cluster.node(1).start();
    cluster.node(1).ready().await;
    until_reported(cluster.node(1), "node 2 of another cluster").await;

    cluster.node(3).start();
    let message = exit_message(cluster.node(1)).await;
    assert!(message.contains("holds a second cluster") && message.contains(&peer(&cluster.nodes[1])), "{message}");
}

#[tokio::test]
async fn sole_metadata_voter_stops_no_new_cluster() {
    let mut cluster = Cluster::start(1).await;
    cluster.join().await;
    let flags = [key_flags(&cluster), vec!["--new-cluster".to_owned()]].concat();
    let node = cluster.node(2);
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    node.flags = flags;
    node.start();
    node.ready().await;
    until_reported(node, "node 1 of another cluster").await;
}

/// With fixed ids, the second cluster has the id of the first.
#[tokio::test]
async fn second_cluster_with_the_configured_id_stops() {
    let mut cluster = Cluster::start(1).await;
    kvctl(&cluster, &["put", "boat", "blue"]).await.ok();
    cluster.join().await;
    cluster.join().await;
    until_grown(&cluster).await;
    lose_first_disk(&mut cluster).await;
    found_unheard(&mut cluster).await;
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    let message = exit_message(cluster.node(1)).await;
    assert!(message.contains("holds a second cluster"), "{message}");
    kvctl(&cluster, &["get", "boat", "--timeout", "30s"]).await.ok();
}

#[tokio::test]
async fn node_beyond_loopback_generates_a_key_only_when_told_to() {
    let root = tempfile::tempdir().unwrap();
    let mut node = Kvd::new(1, root.path());
    node.configure(&format!("advertise_peer = \"{}\"\n{}", peer(&node), small_config()));
    node.flags = vec!["--listen-peer".to_owned(), format!("0.0.0.0:{}", node.ports.peer)];
    node.start();
    let message = exit_message(&mut node).await;
    assert!(message.contains("--new-cluster,") && message.contains("--join"), "{message}");
    node.flags.push("--new-cluster".to_owned());
    node.start();
    node.ready().await;
    assert!(node.stop().await.success());
    node.flags.pop();
    node.start();
    node.ready().await;
}
