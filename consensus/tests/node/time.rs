//! Tests of clock skew, clock jumps and the HLC.

use super::{context, get, put, role};
use crate::support::{self, BEGIN_MS, SHARD, Setup, TestCluster, wait_until};
use kvorum_api::{ReadLevel, Stamp};
use kvorum_consensus::{Node, Replicator as _, replicator::Role};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn a_clock_ten_seconds_ahead_neither_leads_nor_is_elected() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let suspect = cluster.wait_for_leader(SHARD).await;
    cluster.machines[&suspect].ahead_ms.store(10_000, Ordering::SeqCst);
    let node = &cluster.nodes[&suspect];
    wait_until("the skew is detected", || node.status().degraded.iter().any(|why| why.starts_with("clock_suspect")))
        .await;
    let offset_ms = node.status().clock_offset_ms.expect("two others are heard");
    assert!((9_900..10_100).contains(&offset_ms), "{offset_ms}");
    assert!(put(node, "k", "v").await.is_err(), "a suspect does not coordinate");
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|leader| leader != suspect)).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
    for (id, other) in cluster.nodes.iter().filter(|(id, _)| **id != suspect) {
        assert!(other.status().degraded.is_empty(), "node {id} has a good clock: {:?}", other.status().degraded);
    }

    // It is not elected even if it is one of only two reachable nodes.
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.network.cut(&[leader]);
    for _ in 0..600 {
        sleep(Duration::from_millis(10)).await;
        assert_ne!(role(node), Role::Leader, "a suspect was elected");
    }
    cluster.network.cut(&[]);

    cluster.machines[&suspect].ahead_ms.store(0, Ordering::SeqCst);
    wait_until("the recovery", || node.status().degraded.is_empty()).await;
    cluster.put_anywhere(SHARD, "k", "recovered").await;
}

/// Its handshakes are too slow to confirm a clock, but not to refute one that is hours off.
#[tokio::test(start_paused = true)]
async fn clock_hours_ahead_is_suspect_over_slow_links() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.crash(3).await;
    cluster.machines[&3].ahead_ms.store(7_200_000, Ordering::SeqCst);
    for peer in [1, 2] {
        cluster.network.delay(3, peer, Duration::from_millis(350));
        cluster.network.delay(peer, 3, Duration::from_millis(350));
    }
    let node = cluster.start(3).await;
    wait_until("the skew is detected", || node.status().degraded.iter().any(|why| why.starts_with("clock_suspect")))
        .await;
}

/// It has no clocks to compare with.
#[tokio::test(start_paused = true)]
async fn isolated_node_is_not_clock_suspect() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.machines[&3].ahead_ms.store(10_000, Ordering::SeqCst);
    let node = &cluster.nodes[&3];
    let is_suspect = || node.status().degraded.iter().any(|why| why.starts_with("clock_suspect"));
    wait_until("the skew is detected", is_suspect).await;
    cluster.network.cut(&[3]);
    wait_until("the condition clears", || !is_suspect()).await;
    assert_eq!(node.status().clock_offset_ms, None);
}

/// No earlier boot limits the error of its clock.
#[tokio::test(start_paused = true)]
async fn dispute_at_the_first_boot_lasts_until_a_majority_decides() {
    let mut cluster = TestCluster::new(Setup::Static);
    cluster.machines[&3].ahead_ms.store(7_200_000, Ordering::SeqCst);
    let node = cluster.start(1).await;
    let fast = cluster.start(3).await;
    let is_suspect = |node: &Node| node.status().degraded.iter().any(|why| why.starts_with("clock_suspect"));
    wait_until("the dispute", || is_suspect(&node) && is_suspect(&fast)).await;
    cluster.network.cut(&[3]);
    sleep(Duration::from_secs(15)).await;
    assert!(is_suspect(&node) && is_suspect(&fast));
    cluster.start(2).await;
    wait_until("a majority confirms node 1", || !is_suspect(&node)).await;
    assert!(is_suspect(&fast));
}

/// This holds for stamps from clients and from peers.
#[tokio::test(start_paused = true)]
async fn stamps_from_the_future_are_not_adopted() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let node = &cluster.nodes[&1];
    let now_ms = node.stamp().ms();
    assert!(node.observe(Stamp::from_ms(now_ms + 60_000)).is_err_and(|ahead_ms| ahead_ms > 59_000));
    assert!(node.stamp().ms() < now_ms + 1_000);
    assert_eq!(node.observe(Stamp::from_ms(now_ms + 100)), Ok(()));
    assert!(node.stamp() > Stamp::from_ms(now_ms + 100), "what follows a stamp is ordered after it");

    cluster.machines[&2].ahead_ms.store(3_600_000, Ordering::SeqCst);
    sleep(Duration::from_secs(5)).await;
    assert!(node.stamp().ms() < now_ms + 60_000, "the stamps of a node an hour ahead did not spread");
}

/// A leader whose clock jumps briefly expires no live keys and issues no stamps that other nodes refuse.
#[tokio::test(start_paused = true)]
async fn clock_jump_on_one_node_affects_neither_stamps_nor_expiry() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let replicator = cluster.nodes[&leader].replicator(SHARD).unwrap();
    replicator.write(support::put("mortal", "v", Some(60_000)), context()).await.unwrap();
    let other = &cluster.nodes[&(1 + leader % 3)];
    for _ in 0..3 {
        cluster.machines[&leader].ahead_ms.store(207_000, Ordering::SeqCst);
        for _ in 0..30 {
            // Whether or not the node is leader or suspect, other nodes accept its stamps.
            let _ = put(&cluster.nodes[&leader], "k", "v").await;
            assert_eq!(other.observe(cluster.nodes[&leader].stamp()), Ok(()));
            sleep(Duration::from_millis(20)).await;
        }
        cluster.machines[&leader].ahead_ms.store(0, Ordering::SeqCst);
        sleep(Duration::from_millis(200)).await;
    }
    cluster.put_anywhere(SHARD, "k", "afterwards").await;
    let value =
        get(&cluster.nodes[&cluster.wait_for_leader(SHARD).await], "mortal", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"v"[..]), "its TTL is a minute");
}

#[tokio::test(start_paused = true)]
async fn jump_of_all_clocks_is_followed() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let before_ms = cluster.nodes[&1].stamp().ms();
    for machine in cluster.machines.values() {
        machine.ahead_ms.store(3_600_000, Ordering::SeqCst);
    }
    let has_followed = || cluster.nodes.values().all(|node| node.stamp().ms() >= before_ms + 3_600_000);
    wait_until("all nodes follow the jump", has_followed).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    assert!(cluster.nodes.values().all(|node| node.status().degraded.is_empty()));
}

/// The HLC starts above the previous boot's bound, whatever the physical clock shows.
#[tokio::test(start_paused = true)]
async fn stamps_grow_over_a_crash_with_the_clock_set_back() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.machines[&2].ahead_ms.store(400, Ordering::SeqCst);
    sleep(Duration::from_secs(2)).await;
    let issued = cluster.nodes[&2].stamp();
    assert!(issued.ms() > BEGIN_MS);
    cluster.crash(2).await;
    cluster.machines[&2].ahead_ms.store(-400, Ordering::SeqCst);
    cluster.start(2).await;
    assert!(cluster.nodes[&2].stamp() > issued);
}

/// After a crash a node waits until its stamps are close to its clock, or others would refuse them.
#[tokio::test(start_paused = true)]
async fn stamps_after_restart_are_accepted_by_peers() {
    let mut cluster = TestCluster::bootstrapped(Setup::Static).await;
    cluster.crash(2).await;
    cluster.start(2).await;
    let stamp = cluster.nodes[&2].stamp();
    assert_eq!(cluster.nodes[&1].observe(stamp), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn key_expires_while_every_disk_is_full() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.replica(leader, SHARD).write(support::put("k", "v", Some(3_000)), support::context(5_000)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    for node in cluster.nodes.values() {
        node.set_disk_reserve(1 << 20);
        node.set_disk_full(Some("10 MiB left".to_owned()));
    }
    sleep(Duration::from_secs(4)).await;
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Local).await, Ok(None));
}
