//! Tests of joining and of address changes.

use super::commands::{create, join, run_command};
use crate::support::{Setup, TestCluster, node_row, wait_until};
use futures::future::join_all;
use kvorum_api::NodeId;
use kvorum_consensus::metadata::{BootstrapConfig, ClusterMap, METADATA_SHARD, NodeRow};

#[tokio::test(start_paused = true)]
async fn joining_twice_with_one_directory_gives_one_id() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let joined = join_all(cluster.nodes.values().map(|node| run_command(node, join(7)))).await;
    let ids: Vec<_> = joined.into_iter().map(|joined| joined.unwrap().node).collect();
    assert_eq!(ids, [Some(NodeId(4)); 3]);
    let another = run_command(&cluster.nodes[&2], join(8)).await.unwrap();
    assert_eq!(another.node, Some(NodeId(5)));
    let leader = cluster.wait_for_leader(METADATA_SHARD).await;
    cluster.crash(leader).await;
    let via = cluster.nodes.values().next().unwrap();
    assert_eq!(run_command(via, join(7)).await.unwrap().node, Some(NodeId(4)), "also in another term");
}

/// The joining node has no metadata replica. It starts from the map it was given and receives shards like any other.
#[tokio::test(start_paused = true)]
async fn joined_node_syncs_map_and_gets_shards() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    let joined = run_command(&cluster.nodes[&1], join(7)).await.unwrap();
    cluster.saved_maps.insert(4, ClusterMap::clone(&cluster.nodes[&1].map()));
    let own = cluster.saved_maps[&4].nodes[&joined.node.unwrap()].clone();
    cluster.start_with_bootstrap(4, BootstrapConfig { nodes: vec![own], keyspaces: Vec::new() }).await;
    // The others detect from handshakes that it is up.
    wait_until("node 1 has heard from the new node", || {
        cluster.nodes[&1].status().peers.iter().any(|peer| peer.node == NodeId(4) && peer.heard_ago.is_some())
    })
    .await;
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    let made = run_command(&cluster.nodes[&4], create("orders", 8)).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    let map = cluster.nodes[&4].map();
    let here = map.shards.keys().filter(|shard| map.replica_on(**shard, NodeId(4)).is_some()).count();
    assert_eq!(here, 6, "24 replicas on 4 nodes");
    assert_eq!(cluster.nodes[&4].status().refused, None);
    let addresses = cluster.network.addresses.lock();
    assert_eq!(addresses[&NodeId(2)][&NodeId(4)], "joined-7:7201", "the transport was told where it is");
}

#[tokio::test(start_paused = true)]
async fn node_announces_its_new_address() {
    let mut cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
    cluster.crash(2).await;
    let moved = NodeRow { peer: "elsewhere:7201".to_owned(), client: "elsewhere:7101".to_owned(), ..node_row(2) };
    let nodes = vec![node_row(1), moved, node_row(3), node_row(9)];
    cluster.start_with_bootstrap(2, BootstrapConfig { nodes, keyspaces: Vec::new() }).await;
    wait_until("the move", || {
        cluster.nodes.values().all(|node| node.map().nodes[&NodeId(2)].client == "elsewhere:7101")
    })
    .await;
    assert_eq!(cluster.nodes[&2].map().nodes.len(), 3, "the rest of the bootstrap configuration is ignored");
    assert_eq!(cluster.network.addresses.lock()[&NodeId(1)][&NodeId(2)], "elsewhere:7201");
}
