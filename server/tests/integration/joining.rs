//! Tests of joining a cluster: authentication, id assignment and interrupted joins.

use crate::cluster::{self, Cluster, calls, program::kvctl, small_config, wait_until};
use kvorum_api::proto;
use kvorum_server_core::{
    datadir::identity::DataDirectory,
    peer::{join::JoinRequest, join_client},
};
use std::{fs, time::Duration};

/// The node ids in one node's cluster map.
async fn node_ids_seen_by(cluster: &mut Cluster, node: u64) -> Vec<u64> {
    let reply = cluster.node(node).admin().list_nodes(proto::ListNodesRequest {}).await.unwrap().into_inner();
    reply.nodes.iter().map(|node| node.id).collect()
}

/// Two nodes join three. Each gets the map, holds and serves replicas of new keyspaces, and restarts without flags.
#[tokio::test]
async fn joined_nodes_hold_replicas_and_restart_without_flags() {
    let mut cluster = Cluster::start(3).await;
    assert_eq!(cluster.join().await, 4);
    assert_eq!(cluster.join().await, 5);
    // Replicas are placed only on nodes that are known to be alive.
    for node in 1..=5 {
        wait_until("every node to see all five alive", || async {
            let reply = cluster.nodes[node - 1].admin().list_nodes(proto::ListNodesRequest {}).await.ok()?.into_inner();
            let alive = reply.nodes.iter().filter(|node| node.liveness == "alive").map(|node| node.id);
            (alive.collect::<Vec<_>>() == [1, 2, 3, 4, 5]).then_some(())
        })
        .await;
    }
    let request = calls::spread_keyspace("orders", calls::hash(10));
    let created = cluster.node(5).keyspaces().create(request).await.unwrap().into_inner();
    for node in [4, 5] {
        let held =
            created.shards.iter().filter(|shard| shard.replicas.iter().any(|replica| replica.node == node)).count();
        assert!(held >= 4, "node {node} holds {held} of ten shards with three replicas on five nodes");
    }
    for number in 0..40 {
        let key = format!("k{number}");
        wait_until("a write on the leader", || put_on_any_node(&cluster, "orders", &key)).await;
    }

    for node in [4, 5] {
        assert!(cluster.node(node).stop().await.success(), "{}", cluster.node(node).log_tail());
        cluster.node(node).flags.clear();
        let file = cluster.node(node).directory.join("node.toml");
        let text = fs::read_to_string(&file).unwrap();
        assert!(!text.contains("\nid = "), "{text}");
        cluster.node(node).start();
        cluster.node(node).ready().await;
        let status = cluster.node(node).status().await;
        assert_eq!((status.node, status.start_count), (node, 2));
    }
    for number in 0..40 {
        let key = format!("k{number}");
        wait_until("a write on the leader", || put_on_any_node(&cluster, "orders", &key)).await;
    }
}

/// Tries each node until one accepts the write.
async fn put_on_any_node(cluster: &Cluster, keyspace: &str, key: &str) -> Option<()> {
    for node in &cluster.nodes {
        if node.kv().put(calls::put_in(keyspace, key, "v")).await.is_ok() {
            return Some(());
        }
    }
    None
}

/// Joined nodes that hold no replicas do not count towards any quorum: two of the three replica holders can serve, also
/// after a restart.
#[tokio::test]
async fn dead_joined_nodes_without_replicas_do_not_block_service() {
    // The balancer would give them replicas immediately.
    let mut cluster = Cluster::start_with(3, |_| "[balance]\nenabled = false\n".to_owned()).await;
    for node in [cluster.join().await, cluster.join().await] {
        cluster.node(node).kill();
    }
    cluster.node(2).kill();
    cluster.node(3).kill();
    cluster.node(3).start();
    cluster.node(3).ready().await;
    wait_until("a write at two of three", || put_on_any_node(&cluster, "default", "k")).await;
}

/// `--join` on a directory that bootstrapped its own cluster would be ignored, so it is rejected unless it names that
/// cluster.
#[tokio::test]
async fn initial_member_cannot_join_another_cluster() {
    let mut cluster = Cluster::start(3).await;
    let mut standalone = cluster.prepare_joiner();
    let join = std::mem::take(&mut standalone.flags);
    standalone.configure(small_config());
    standalone.start();
    standalone.ready().await;
    assert!(standalone.stop().await.success());
    standalone.flags = join[..2].to_vec();
    standalone.start();
    assert!(!standalone.is_ready().await, "it serves a cluster of its own");
    let message = standalone.exit_message();
    assert!(message.contains("bootstrapped cluster") && message.contains("omit --join"), "{message}");
    standalone.kill();
    // The key of another cluster is rejected too.
    standalone.flags = join[2..].to_vec();
    standalone.start();
    assert!(!standalone.is_ready().await);
    let message = standalone.exit_message();
    assert!(message.contains("differs from the stored key"), "{message}");
    standalone.kill();
    // `--join` with a peer of the node's own cluster is accepted and has no effect.
    let peer = format!("127.0.0.1:{}", cluster.node(2).ports.peer);
    assert!(cluster.node(1).stop().await.success());
    cluster.node(1).flags = vec!["--join".to_owned(), peer];
    cluster.node(1).start();
    cluster.node(1).ready().await;
}

/// The rejected node is not added to the map.
#[tokio::test]
async fn join_with_wrong_key_is_rejected() {
    let mut cluster = Cluster::start(3).await;
    let mut outsider = cluster.prepare_joiner();
    let key = cluster::key_file(&outsider.directory);
    *outsider.flags.last_mut().unwrap() = key.display().to_string();
    outsider.start();
    assert_eq!(outsider.exit().await.code(), Some(1), "{}", outsider.log_tail());
    let message = outsider.exit_message();
    assert!(message.contains("rejected the join request: cluster key mismatch"), "{message}");
    assert_eq!(node_ids_seen_by(&mut cluster, 1).await, [1, 2, 3]);

    // The same directory can then join with the right key.
    *outsider.flags.last_mut().unwrap() = cluster.key_file().display().to_string();
    outsider.start();
    outsider.ready().await;
    assert_eq!(outsider.status().await.node, 4);
}

/// The errors are reported before any node is contacted.
#[tokio::test]
async fn invalid_join_options_are_rejected_immediately() {
    let cluster = Cluster::start(1).await;
    let mut node = cluster.prepare_joiner();
    let flags = node.flags.clone();
    node.flags.truncate(2);
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("--join needs --cluster-key FILE"), "{}", node.exit_message());

    node.flags = flags;
    node.configure(&cluster.configuration(""));
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("--join and [[cluster.nodes]] exclude each other"), "{}", node.exit_message());

    let file = node.directory.join("node.toml");
    node.configure(small_config());
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replacen("[node]", "[node]\nid = 9", 1)).unwrap();
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("--join and node.id exclude each other"), "{}", node.exit_message());
}

/// A node that was assigned an id but crashed before persisting it gets the same id on retry.
#[tokio::test]
async fn interrupted_join_gets_the_same_id() {
    let mut cluster = Cluster::start(3).await;
    let mut node = cluster.prepare_joiner();
    let number = DataDirectory::open(&node.data()).unwrap().directory_number(0x77, 1).unwrap();
    let joiner = JoinRequest {
        directory: number,
        client: format!("127.0.0.1:{}", node.ports.client),
        peer: format!("127.0.0.1:{}", node.ports.peer),
        zone: String::new(),
    };
    let tls = cluster::certificates::peer_tls(&cluster.key_file(), None);
    let peers = [format!("127.0.0.1:{}", cluster.node(2).ports.peer)];
    let grant = join_client::request_join(&peers, &joiner, &tls, Duration::from_secs(60)).await.unwrap();
    assert_eq!(grant.node.0, 4);

    // Kill it twice at an arbitrary point; it keeps its directory number.
    for _ in 0..2 {
        node.start();
        wait_until("the join request", || async {
            (node.log_count("requesting to join the cluster") > 0).then_some(())
        })
        .await;
        node.kill();
    }
    node.start();
    node.ready().await;
    assert_eq!(node.status().await.node, 4);
    assert_eq!(node_ids_seen_by(&mut cluster, 1).await, [1, 2, 3, 4]);
}

/// With both map files corrupt, startup fails with a hint; `--join` then fetches the map and keeps the node id.
#[tokio::test]
async fn joined_node_recovers_lost_map_with_join() {
    let mut cluster = Cluster::start(1).await;
    assert_eq!(cluster.join().await, 2);
    let node = cluster.node(2);
    let flags = std::mem::take(&mut node.flags);
    assert!(node.stop().await.success());
    for file in ["map", "map.previous"] {
        fs::write(node.data().join(file), b"torn").unwrap();
    }
    node.start();
    assert_eq!(node.exit().await.code(), Some(1));
    assert!(node.exit_message().contains("start once with --join"), "{}", node.exit_message());
    node.flags = flags;
    node.start();
    node.ready().await;
    assert_eq!(node.status().await.node, 2);
}

/// The only initial member has given its metadata replica away, so without its map files it knows no other node.
#[tokio::test]
async fn sole_initial_member_recovers_lost_map_from_a_copy() {
    let mut cluster = Cluster::start_with(1, |_| "[balance]\nenabled = false\n".to_owned()).await;
    assert_eq!(cluster.join().await, 2);
    wait_until("the move of the metadata", || async {
        let run = kvctl(&cluster, &["shard", "move", "0", "--from", "1", "--to", "2"]).await;
        (run.code == 0).then_some(())
    })
    .await;
    wait_until("node 1 to drop its metadata replica", || async {
        let status = cluster.nodes[0].status().await;
        status.replicas.iter().all(|replica| replica.shard != 0).then_some(())
    })
    .await;
    let copy = cluster.node(2).data().join("map");
    let node = cluster.node(1);
    assert!(node.stop().await.success());
    for file in ["map", "map.previous"] {
        fs::write(node.data().join(file), b"torn").unwrap();
    }
    node.start();
    wait_until("the hint", || async { (node.log_count("copy the file `map`") > 0).then_some(()) }).await;
    node.kill();
    fs::copy(copy, node.data().join("map")).unwrap();
    node.start();
    node.ready().await;
    assert_eq!(node_ids_seen_by(&mut cluster, 1).await, [1, 2]);
}
