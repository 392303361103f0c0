//! Fencing of wiped, restored, duplicated and foreign nodes: such a node exits with an explanation while the others
//! continue. Also covers clock skew and a full disk on one node.

use crate::cluster;
use crate::cluster::{
    Cluster, Kvd,
    calls::{self, ErrorDetails},
    copy_directory, wait_until,
};
use kvorum_api::proto;
use std::{fs, time::Duration};

/// Retries on all nodes until a write is acknowledged.
async fn write(cluster: &Cluster, key: &str) {
    wait_until("an acknowledged write", || async {
        for node in &cluster.nodes {
            let mut request = tonic::Request::new(calls::put(key, "v"));
            request.set_timeout(Duration::from_secs(2));
            if node.kv().put(request).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await;
}

/// Waits until a node has the highest applied index, so that its peers know its journal position.
async fn wait_for_catch_up(cluster: &Cluster, id: u64) {
    wait_until("the node to catch up", || async {
        let mut applied = Vec::new();
        for node in &cluster.nodes {
            applied.push((node.id, cluster::first_data_replica(&node.try_status().await?)?.applied_index));
        }
        let highest = applied.iter().map(|(_, index)| *index).max();
        applied.iter().any(|(node, index)| *node == id && Some(*index) == highest).then_some(())
    })
    .await;
}

/// Waits for a node to exit after its peers reject it, checks that the others continue, and returns its message.
async fn expect_fenced(cluster: &mut Cluster, id: u64) -> String {
    let status = cluster.node(id).exit().await;
    assert_eq!(status.code(), Some(1), "{}", cluster.node(id).log_tail());
    let message = cluster.node(id).exit_message();
    for other in (1..=3).filter(|other| *other != id) {
        assert!(cluster.node(other).is_running(), "node {other} went down with it");
    }
    write(cluster, "after").await;
    message
}

/// A wiped node has lost its votes and acknowledged entries.
#[tokio::test]
async fn node_with_wiped_directory_is_fenced() {
    let mut cluster = Cluster::start(3).await;
    write(&cluster, "before").await;
    wait_for_catch_up(&cluster, 3).await;
    let node = cluster.node(3);
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    node.start();
    let message = expect_fenced(&mut cluster, 3).await;
    // The fresh directory has the same start count as the wiped one, so peers cannot distinguish it from a second
    // process.
    let expected = "node 3 was started twice with start count 1: two processes run with one id, or its data directory was \
                    emptied or cloned";
    assert!(message.contains(expected), "{message}");
}

/// A copy taken while the node ran lacks the batches synced afterwards.
#[tokio::test]
async fn node_restored_from_a_live_copy_is_fenced() {
    let mut cluster = Cluster::start(3).await;
    write(&cluster, "before").await;
    wait_for_catch_up(&cluster, 3).await;
    let image = cluster.root().join("image");
    let node = cluster.node(3);
    node.copy_running(&image);
    for number in 0..20 {
        write(&cluster, &format!("later {number}")).await;
    }
    wait_for_catch_up(&cluster, 3).await;
    let node = cluster.node(3);
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    fs::rename(&image, node.data()).unwrap();
    node.start();
    let message = expect_fenced(&mut cluster, 3).await;
    assert!(message.contains("node 3 shows journal batch "), "{message}");
    assert!(message.contains("was seen durable: its data directory is an older copy"), "{message}");
}

#[tokio::test]
async fn node_restored_from_an_offline_copy_is_fenced() {
    let mut cluster = Cluster::start(3).await;
    write(&cluster, "before").await;
    wait_for_catch_up(&cluster, 3).await;
    let image = cluster.root().join("image");
    let node = cluster.node(3);
    assert!(node.stop().await.success());
    copy_directory(&node.data(), &image);
    node.start();
    node.ready().await;
    write(&cluster, "later").await;
    wait_for_catch_up(&cluster, 3).await;
    let node = cluster.node(3);
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    fs::rename(&image, node.data()).unwrap();
    node.start();
    let message = expect_fenced(&mut cluster, 3).await;
    let expected = "node 3 has no record of its boot 2 that was seen before: its data directory was emptied, restored";
    assert!(message.contains(expected), "{message}");
}

/// The original process keeps running.
#[tokio::test]
async fn second_process_with_the_same_node_id_exits() {
    let mut cluster = Cluster::start(3).await;
    write(&cluster, "before").await;
    wait_for_catch_up(&cluster, 3).await;
    let mut twin = Kvd::new(3, &cluster.root().join("twin"));
    twin.configure(&cluster.configuration(""));
    twin.start();
    let status = twin.exit().await;
    assert_eq!(status.code(), Some(1), "{}", twin.log_tail());
    let message = twin.exit_message();
    let expected = "node 3 was started twice with start count 1: two processes run with one id";
    assert!(message.contains(expected), "{message}");
    for id in 1..=3 {
        assert!(cluster.node(id).is_running());
    }
    write(&cluster, "after").await;
    wait_for_catch_up(&cluster, 3).await;
}

#[tokio::test]
async fn node_of_another_cluster_is_rejected_with_the_cluster_id() {
    let mut cluster = Cluster::start(3).await;
    write(&cluster, "before").await;
    let foreign = cluster.configuration("").replace(cluster::CLUSTER, "ffffffffffffffffffffffffffffffff");
    let node = cluster.node(3);
    assert!(node.stop().await.success());
    fs::remove_dir_all(node.data()).unwrap();
    node.configure(&foreign);
    node.start();
    let message = expect_fenced(&mut cluster, 3).await;
    assert!(message.contains("cluster") && message.contains(cluster::CLUSTER), "{message}");
}

/// A node whose clock is 10 s ahead neither leads nor accepts writes, but still replicates.
#[tokio::test]
async fn node_with_skewed_clock_is_suspect_and_never_leads() {
    let mut cluster = Cluster::start(3).await;
    crate::clocks::reboot_with_offset(&mut cluster, 3, "10s");
    let status = wait_until("the clock to be reported as suspect", || async {
        let status = cluster.nodes[2].try_status().await?;
        status.degraded.iter().any(|why| why.starts_with("clock_suspect")).then_some(status)
    })
    .await;
    assert!(status.clock_offset_ms.is_some_and(|offset| (9_000..=11_000).contains(&offset)), "{status:?}");
    wait_until("another leader", || async {
        let status = cluster.nodes[2].try_status().await?;
        (cluster::first_data_replica(&status)?.leader_node.is_some()
            && cluster::first_data_replica(&status)?.role != "leader")
            .then_some(())
    })
    .await;
    let mut routed = calls::put("k", "v");
    routed.header.as_mut().unwrap().epoch = 1;
    let refused = cluster.node(3).kv().put(routed).await.unwrap_err();
    let error = ErrorDetails::of(&refused);
    assert!(["CLOCK_SUSPECT", "NOT_LEADER"].contains(&error.reason.as_str()), "{error:?}");
    assert_eq!(error.effect(), "none");

    // Kill one healthy node; the other is elected with the skewed node's vote.
    let leader = cluster.leader().await;
    assert_ne!(leader, 3);
    cluster.node(leader).kill();
    let next = cluster.leader().await;
    assert_eq!(next, 3 - leader);
    let stamp = cluster.node(next).kv().handshake(proto::HandshakeRequest::default()).await.unwrap().into_inner().stamp;
    write(&cluster, "k").await;
    let written = cluster.node(next).kv().get(calls::get("k")).await.unwrap().into_inner().entry.unwrap();
    let ahead_ms = (written.version.unwrap().stamp >> 16).saturating_sub(stamp >> 16);
    assert!(ahead_ms < 9_000, "the good nodes' time was dragged ahead by {ahead_ms} ms");
    wait_for_equal_hashes(&cluster, leader).await;
}

async fn wait_for_equal_hashes(cluster: &Cluster, without: u64) {
    wait_until("the skewed node to apply the committed entries", || async {
        let mut hashes = Vec::new();
        for node in cluster.nodes.iter().filter(|node| node.id != without) {
            hashes.push(cluster::first_data_replica(&node.try_status().await?)?.rolling_hash.clone());
        }
        (hashes[0] == hashes[1]).then_some(())
    })
    .await;
}

/// A leader with a full disk transfers leadership. As a follower it rejects appends without being poisoned, and the
/// other two form a quorum.
#[tokio::test]
async fn node_with_full_disk_does_not_block_the_others_and_recovers() {
    let root = tempfile::tempdir().unwrap();
    let file = |id: u64| root.path().join(format!("free{id}"));
    for id in 1..=3 {
        fs::write(file(id), "1000000000").unwrap();
    }
    let mut cluster =
        Cluster::start_with(3, |id| format!("[fault]\ndisk_free_from = \"{}\"\n", file(id).display())).await;
    let leader = cluster.leader().await;
    write(&cluster, "before").await;
    fs::write(file(leader), "1000").unwrap();
    let next = wait_until("another leader", || async {
        for node in cluster.nodes.iter().filter(|node| node.id != leader) {
            if cluster::first_data_replica(&node.try_status().await?)?.role == "leader" {
                return Some(node.id);
            }
        }
        None
    })
    .await;
    let mut request = tonic::Request::new(calls::put("during", "v"));
    request.set_timeout(Duration::from_secs(20));
    cluster.node(next).kv().put(request).await.unwrap();
    assert!(cluster.node(leader).is_running());
    fs::write(file(leader), "1000000000").unwrap();
    write(&cluster, "after").await;
    wait_for_catch_up(&cluster, leader).await;
    assert!(cluster.node(leader).status().await.degraded.is_empty());
}
