//! Tests of node fencing: wiped, restored, cloned and foreign data directories are refused.

use super::{get, put, refused, role};
use crate::support::{Machine, SHARD, Setup, TestCluster, WAIT_TIMEOUT, wait_until};
use kvorum_api::{ClusterId, NodeId, ReadLevel, StartCount};
use kvorum_consensus::{NodeConfig, replicator::Role};
use kvorum_storage::Journal;
use std::time::Duration;
use tokio::time::sleep;

/// Asserts that the node is refused with this message and takes no part, while the others keep working.
async fn assert_refused(cluster: &TestCluster, id: u64, message: &str) {
    let node = &cluster.nodes[&id];
    wait_until("the refusal", || node.status().refused.is_some()).await;
    assert!(refused(&node.status()).contains(message), "{:?}", node.status().refused);
    assert_ne!(role(node), Role::Leader);
    assert!(put(node, "k", "v").await.is_err(), "a refused node acknowledges nothing");
    for other in cluster.nodes.iter().filter(|(other, _)| **other != id) {
        assert_eq!(other.1.status().refused, None, "node {} is honest", other.0);
    }
    cluster.put_anywhere(SHARD, "later", "2").await;
}

#[tokio::test(start_paused = true)]
async fn wiped_directory_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    cluster.start(3).await;
    // The others have seen its second boot.
    sleep(Duration::from_secs(3)).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, Machine::default());
    cluster.start(3).await;
    assert_refused(&cluster, 3, "emptied, restored or cloned").await;
    assert!(cluster.nodes[&1].status().peers.iter().any(|peer| peer.node == NodeId(3) && peer.refused.is_some()));
}

#[tokio::test(start_paused = true)]
async fn wiped_directory_with_same_start_count_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, Machine::default());
    let config = NodeConfig { start: StartCount(1), boot_nonce: 77, ..cluster.config(3) };
    cluster.start_as(3, config).await;
    assert_refused(&cluster, 3, "started twice with start count 1").await;
}

/// Not even in the time before a peer refuses it.
#[tokio::test(start_paused = true)]
async fn wiped_first_member_does_not_bootstrap_again() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(1).await;
    cluster.machines.insert(1, Machine::default());
    cluster.start(1).await;
    assert_refused(&cluster, 1, "started twice").await;
    assert_eq!(cluster.nodes[&1].status().replicas[0].last_log_index, 0);
    let leader = cluster.wait_for_leader(SHARD).await;
    let found = get(&cluster.nodes[&leader], "first", ReadLevel::Linearizable).await;
    assert_eq!(found.as_ref().map(|value| value.as_deref()), Ok(Some(&b"1"[..])));
}

#[tokio::test(start_paused = true)]
async fn an_older_copy_taken_while_the_node_ran_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    let copy = cluster.machines[&3].image();
    for _ in 0..5 {
        cluster.put_anywhere(SHARD, "more", "x").await;
    }
    sleep(Duration::from_secs(3)).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, copy);
    cluster.start(3).await;
    assert_refused(&cluster, 3, "older copy").await;
}

/// A high start count or batch does not make up for the boot that its peers have seen.
#[tokio::test(start_paused = true)]
async fn wiped_directory_stays_refused_after_many_restarts() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    cluster.start(3).await;
    sleep(Duration::from_secs(3)).await;
    let seen = cluster.journals[&3].status().last_synced;
    cluster.stop(3).await;
    cluster.machines.insert(3, Machine::default());
    restart_isolated_until_beyond(&mut cluster, seen.0).await;
    for _ in 0..3 {
        cluster.start(3).await;
        assert_refused(&cluster, 3, "emptied, restored or cloned").await;
        cluster.stop(3).await;
    }
}

/// The batch recovered from the boot that peers have seen does not grow with later boots.
#[tokio::test(start_paused = true)]
async fn an_older_copy_that_grew_beyond_its_original_stays_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    let copy = cluster.machines[&3].image();
    for _ in 0..5 {
        cluster.put_anywhere(SHARD, "more", "x").await;
    }
    sleep(Duration::from_secs(3)).await;
    let seen = cluster.journals[&3].status().last_synced;
    cluster.stop(3).await;
    cluster.machines.insert(3, copy);
    restart_isolated_until_beyond(&mut cluster, seen.0).await;
    for _ in 0..3 {
        cluster.start(3).await;
        assert_refused(&cluster, 3, "older copy").await;
        cluster.stop(3).await;
    }
}

/// The batches that a start writes must not hide the missing one.
#[tokio::test(start_paused = true)]
async fn a_copy_that_lacks_one_acknowledged_write_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    sleep(Duration::from_secs(3)).await;
    let copy = cluster.machines[&3].image();
    cluster.put_anywhere(SHARD, "one", "more").await;
    // The next heartbeats carry the new batch number.
    sleep(Duration::from_millis(500)).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, copy);
    cluster.start(3).await;
    assert_refused(&cluster, 3, "older copy").await;
}

#[tokio::test(start_paused = true)]
async fn node_that_restarted_often_while_peer_was_down_is_accepted() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    sleep(Duration::from_secs(3)).await;
    cluster.crash(1).await;
    for round in 0..20 {
        if round % 2 == 0 {
            cluster.stop(3).await
        } else {
            cluster.crash(3).await
        }
        cluster.start(3).await;
        sleep(Duration::from_secs(1)).await;
    }
    cluster.start(1).await;
    cluster.crash(2).await;
    cluster.put_anywhere(SHARD, "by the two who had not met", "y").await;
    for node in cluster.nodes.values() {
        assert_eq!(node.status().refused, None);
    }
}

/// Restarts node 3 in isolation until its last batch exceeds `batch`, and leaves it stopped.
async fn restart_isolated_until_beyond(cluster: &mut TestCluster, batch: u64) {
    cluster.network.cut(&[3]);
    let mut boots = 0;
    while boots < 10 || cluster.journals[&3].status().last_synced.0 <= batch + 10 {
        cluster.start(3).await;
        sleep(Duration::from_secs(5)).await;
        cluster.stop(3).await;
        boots += 1;
        assert!(boots < 100, "each boot must add batches");
    }
    cluster.network.cut(&[]);
}

/// The copy was taken while the node was stopped, and the original has started once since.
#[tokio::test(start_paused = true)]
async fn older_copy_of_stopped_node_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    let copy = cluster.machines[&3].image();
    cluster.start(3).await;
    sleep(Duration::from_secs(3)).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, copy);
    cluster.start(3).await;
    assert_refused(&cluster, 3, "started twice with start count 2").await;
}

#[tokio::test(start_paused = true)]
async fn two_processes_with_one_id_do_not_both_serve() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    let original = cluster.nodes[&3].clone();
    // Another directory, started with the same id in its configuration.
    cluster.machines.insert(3, Machine::default());
    cluster.start(3).await;
    assert_refused(&cluster, 3, "two processes run with one id").await;
    assert_eq!(original.status().refused, None, "the one that was there first goes on");
    cluster.network.connect(NodeId(3), original.clone());
    cluster.nodes.insert(3, original);
    let leader = cluster.wait_for_leader(SHARD).await;
    assert!(put(&cluster.nodes[&leader], "k", "v").await.is_ok());
}

/// An up-to-date clone takes over the identity; the original then has a lower start count and is refused.
#[tokio::test(start_paused = true)]
async fn a_clone_and_its_original_do_not_both_serve() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    let original = cluster.nodes[&3].clone();
    let clone = cluster.machines[&3].image();
    cluster.machines.insert(3, clone);
    cluster.start(3).await;
    let clone = cluster.nodes[&3].clone();
    wait_until("one of them ends", || original.status().refused.is_some() || clone.status().refused.is_some()).await;
    sleep(WAIT_TIMEOUT).await;
    let serving = [&original, &clone].iter().filter(|node| node.status().refused.is_none()).count();
    assert!(serving <= 1, "both serve");
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_cluster_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, Machine::default());
    let foreign = ClusterId(*b"another cluster.");
    let config = NodeConfig { cluster: foreign, start: StartCount(1), ..cluster.config(3) };
    cluster.start_as(3, config).await;
    assert_refused(&cluster, 3, "belongs to cluster").await;
}

/// One node of another cluster must not make the two real members exit.
#[tokio::test(start_paused = true)]
async fn foreign_minority_cannot_get_members_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, Machine::default());
    let config = NodeConfig { cluster: ClusterId(*b"another cluster."), ..cluster.config(3) };
    cluster.start_as(3, config).await;
    sleep(WAIT_TIMEOUT).await;
    assert_eq!(cluster.nodes[&1].status().refused, None);
    assert_eq!(cluster.nodes[&2].status().refused, None);
    let seen = cluster.nodes[&1].status();
    assert!(
        seen.peers.iter().any(|peer| peer.refused.as_deref().is_some_and(|why| why.contains("belongs to cluster")))
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_that_the_cluster_does_not_know_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.machines.insert(9, Machine::default());
    let mut config = cluster.config(9);
    config.nodes.insert(NodeId(9), "node-9:1".to_owned());
    config.shards.clear();
    let stranger = cluster.start_as(9, config).await;
    cluster.nodes.remove(&9);
    wait_until("the refusal", || stranger.status().refused.is_some()).await;
    assert!(refused(&stranger.status()).contains("node 9 is not in this cluster"), "{:?}", stranger.status().refused);
    cluster.put_anywhere(SHARD, "later", "2").await;
}

#[tokio::test(start_paused = true)]
async fn node_with_intact_directory_is_accepted_after_any_crash() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    for round in 0..3 {
        for id in 1..=3 {
            cluster.crash(id).await;
            cluster.put_anywhere(SHARD, "while one is down", "x").await;
            cluster.start(id).await;
        }
        for id in 1..=3 {
            cluster.crash(id).await;
        }
        for id in 1..=3 {
            cluster.start(id).await;
        }
        cluster.put_anywhere(SHARD, "after all were down", "y").await;
        for node in cluster.nodes.values() {
            assert_eq!(node.status().refused, None, "round {round}");
        }
    }
}

/// This ensures that a node that lost its data is detected before it votes.
#[tokio::test(start_paused = true)]
async fn node_takes_no_part_before_handshakes_with_majority() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.put_anywhere(SHARD, "acknowledged", "yes").await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    cluster.network.cut(&[1, 2, 3]);
    for id in 1..=3 {
        cluster.start(id).await;
    }
    sleep(WAIT_TIMEOUT).await;
    let terms: Vec<u64> = cluster.nodes.values().map(|node| node.status().replicas[0].term).collect();
    assert_eq!(cluster.leader(SHARD), None, "no leader in terms {terms:?}");
    cluster.network.cut(&[3]);
    cluster.put_anywhere(SHARD, "two are enough", "2").await;
    cluster.network.cut(&[]);
    let leader = cluster.wait_for_leader(SHARD).await;
    let found = get(&cluster.nodes[&leader], "acknowledged", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"yes"[..]));
}

/// Node 2 missed the boot that the copy lacks, and node 1 starts a moment later.
#[tokio::test(start_paused = true)]
async fn older_copy_waits_for_the_one_peer_that_can_refuse_it() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.stop(2).await;
    cluster.stop(3).await;
    let copy = cluster.machines[&3].image();
    cluster.start(3).await;
    cluster.put_anywhere(SHARD, "x", "new").await;
    cluster.stop(1).await;
    cluster.stop(3).await;
    cluster.machines.insert(3, copy);
    cluster.timing.heartbeat = Duration::from_millis(20);
    cluster.timing.election_min = Duration::from_millis(100);
    cluster.timing.election_max = Duration::from_millis(200);
    cluster.start(2).await;
    cluster.start(3).await;
    sleep(Duration::from_millis(700)).await;
    assert_eq!(cluster.leader(SHARD), None);
    cluster.start(1).await;
    assert_refused(&cluster, 3, "started twice").await;
    let leader = cluster.wait_for_leader(SHARD).await;
    assert_eq!(cluster.get(leader, SHARD, "x", ReadLevel::Linearizable).await, Ok(Some("new".to_owned())));
}

/// It has the start count and the nonce that its peers know.
#[tokio::test(start_paused = true)]
async fn machine_that_is_resumed_from_a_snapshot_of_its_memory_is_refused() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    let copy = cluster.machines[&3].image();
    let config = NodeConfig { boot_nonce: cluster.nonces[&3], ..cluster.config(3) };
    for _ in 0..30 {
        cluster.put_anywhere(SHARD, "more", "x").await;
        sleep(Duration::from_millis(200)).await;
    }
    cluster.crash(3).await;
    cluster.machines.insert(3, copy);
    cluster.start_as(3, config).await;
    assert_refused(&cluster, 3, "resumed from a snapshot").await;
    cluster.stop(3).await;
    cluster.start(3).await;
    assert_refused(&cluster, 3, "kvctl node forget 3").await;
}
