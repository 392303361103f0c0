//! Tests of forming a cluster from `cluster.peers`, and of sizing by `limits.memory`.

use crate::cluster::{
    self, Cluster, Kvd, Ports,
    certificates::{TestCa, write_identity},
    program, small_config, wait_until,
};
use std::fs;

const WAITING: &str = "waiting for the nodes of cluster.peers";

/// Nodes that differ only in their ports and directories. The first three are listed, by name.
fn prepare(count: u64) -> Cluster {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), count);
    let peers: Vec<String> = cluster.nodes.iter().take(3).map(|it| format!("localhost:{}", it.ports.peer)).collect();
    let key = cluster.key_file().display().to_string();
    for node in &mut cluster.nodes {
        let Ports { client, peer, admin, .. } = node.ports;
        let text = format!(
            "[node]\ndata = {:?}\nlisten_client = \"127.0.0.1:{client}\"\nlisten_peer = \"127.0.0.1:{peer}\"\n\
             listen_admin = \"127.0.0.1:{admin}\"\n[limits]\nmemory = \"512MiB\"\n{}",
            node.data(),
            small_config()
        );
        fs::write(node.directory.join("node.toml"), text).unwrap();
        node.flags = vec!["--peers".to_owned(), peers.join(","), "--cluster-key".to_owned(), key.clone()];
    }
    cluster
}

async fn logged(node: &Kvd, text: &str) {
    wait_until(text, || async { (node.log_count(text) > 0).then_some(()) }).await;
}

#[tokio::test]
async fn listed_nodes_form_one_cluster_which_unlisted_and_wiped_nodes_join() {
    let mut cluster = prepare(4);
    for early in [4, 1, 2] {
        cluster.node(early).start();
        logged(cluster.node(early), WAITING).await;
    }
    assert!(cluster.node(2).stop().await.success(), "a waiting node stops cleanly");
    cluster.node(2).start();
    cluster.node(3).start();
    let mut ids = Vec::new();
    for node in &mut cluster.nodes {
        node.ready().await;
        ids.push(node.status().await.node);
    }
    ids[..3].sort_unstable();
    assert_eq!(ids, [1, 2, 3, 4]);
    assert_eq!(cluster.node(1).log_count("engine_mib=128"), 1, "{}", cluster.node(1).log_tail());
    program::kvctl_at(&cluster.endpoints(), &["put", "boat", "blue"]).await.ok();

    let map_file = cluster.node(2).data().join("map");
    wait_until("node 2 to store the map", || async { map_file.exists().then_some(()) }).await;

    // While the others are down, the wiped node cannot know of their cluster.
    let before = cluster.node(1).status().await;
    cluster.nodes.iter_mut().for_each(Kvd::kill);
    fs::remove_dir_all(cluster.node(1).data()).unwrap();
    fs::remove_file(cluster.node(1).directory.join("kvd.log")).unwrap();
    cluster.node(1).start();
    logged(cluster.node(1), WAITING).await;
    fs::remove_file(map_file).unwrap();
    cluster.nodes[1..].iter_mut().for_each(Kvd::start);
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    let after = cluster.node(1).status().await;
    assert_eq!((after.cluster, after.node), (before.cluster, 5));
    assert_eq!(cluster.node(4).status().await.node, 4);
    let (code, why) = crate::cluster::http(cluster.node(1).ports.admin, "/readyz?replicated=true").unwrap();
    assert!(code == 503 && why.contains(&format!("kvctl node forget {}", before.node)), "{why}");
    program::kvctl_at(&cluster.endpoints(), &["get", "boat", "--timeout", "30s"]).await.ok();
}

#[tokio::test]
async fn node_with_another_key_is_named_and_not_admitted() {
    let mut cluster = prepare(3);
    let other = cluster::key_file(&cluster.node(2).directory);
    cluster.node(2).flags[3] = other.display().to_string();
    cluster.nodes.iter_mut().for_each(Kvd::start);
    let peer = cluster.node(2).ports.peer;
    let why = kvorum_api::AdminError::WrongKey;
    logged(cluster.node(1), &format!("localhost:{peer}: {why}")).await;
    assert!(cluster.nodes.iter().all(|node| node.log_count("node starts") == 0));
}

#[tokio::test]
async fn list_needs_a_key_and_does_not_adopt_the_directory_of_another_cluster() {
    let mut cluster = prepare(3);
    let node = cluster.node(1);
    let flags = node.flags.clone();
    node.flags.truncate(2);
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("--new-cluster-key"), "{}", node.exit_message());

    node.flags.clear();
    node.start();
    node.ready().await;
    assert!(node.stop().await.success());
    node.flags = flags;
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("has none of the nodes of cluster.peers"), "{}", node.exit_message());
}

#[tokio::test]
async fn node_whose_certificate_lacks_its_address_does_not_join_unasked_and_stops_no_backup() {
    let ca = TestCa::new();
    let mut cluster = prepare(4);
    for node in &mut cluster.nodes {
        let config = node.directory.join("node.toml");
        let text = fs::read_to_string(&config).unwrap();
        fs::write(config, text + &ca.tls_config(&node.directory)).unwrap();
        write_identity(&node.directory, "node", &ca.issue("node", &["localhost", "127.0.0.1"]));
    }
    write_identity(&cluster.node(4).directory, "node", &ca.issue("node", &["elsewhere.example"]));
    cluster.nodes.iter_mut().for_each(Kvd::start);
    let stray = cluster.node(4);
    assert_eq!(stray.exit().await.code(), Some(1));
    assert!(stray.exit_message().contains("Set node.advertise_peer"), "{}", stray.exit_message());

    // A renewal can bring a member into the same state.
    for id in 1..=3 {
        cluster.node(id).ready().await;
    }
    let endpoint = format!("localhost:{}", cluster.node(1).ports.client);
    let ca_file = cluster.node(1).directory.join("ca.pem").display().to_string();
    let environment = [("KVCTL_ENDPOINTS", endpoint.as_str()), ("KVCTL_CACERT", ca_file.as_str())];
    program::kvctl_with(&environment, &["keyspace", "create", "wide", "--shard-by", "hash:6"]).await.ok();
    write_identity(&cluster.node(2).directory, "node", &ca.issue("node", &["elsewhere.example"]));
    logged(cluster.node(2), "does not cover the advertised client host").await;
    let doctor = program::kvctl_with(&environment, &["doctor"]).await;
    assert_eq!(doctor.code, 4, "{doctor:?}");
    assert!(
        doctor.out.contains("error [certificate]: node 2: certificate: tls.cert_file does not cover"),
        "{doctor:?}"
    );
    let place = cluster.root().join("backups").display().to_string();
    program::kvctl_with(&environment, &["backup", "create", &place]).await.ok();
}
