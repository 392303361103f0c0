//! Tests of a node's bootstrap, drain, poisoning, full-disk handling, workers and message dispatch.

use super::{get, put, role};
use crate::support::{BEGIN_MS, SHARD, Setup, TestCluster, wait_until};
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId, ReadLevel, ReplicaId};
use kvorum_consensus::{
    net::{
        envelope::{Envelope, EnvelopeForm, Refusal},
        peers::MessageKind,
    },
    replicator::Role,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn group_bootstraps_once_all_initial_members_are_up() {
    let mut cluster = TestCluster::new(Setup::Static);
    cluster.start(1).await;
    cluster.start(2).await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster.leader(SHARD), None, "bootstrap needs all initial members");
    assert!(cluster.nodes.values().all(|node| node.status().replicas[0].last_log_index == 0));
    cluster.start(3).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn draining_hands_leadership_over() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let began = Instant::now();
    cluster.nodes[&leader].drain(Duration::from_secs(10)).await;
    assert!(began.elapsed() < Duration::from_secs(3), "it waited {:?}", began.elapsed());
    assert_ne!(role(&cluster.nodes[&leader]), Role::Leader);
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
    assert!(put(&cluster.nodes[&leader], "k", "v").await.is_err(), "a draining node takes nothing new");
    cluster.put_anywhere(SHARD, "k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn failed_sync_poisons_node_and_leadership_moves() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let node = &cluster.nodes[&leader];
    cluster.machines[&leader].journal.fail_next_sync();
    wait_until("the poison", || node.status().degraded.iter().any(|why| why.starts_with("poisoned"))).await;
    assert!(put(node, "k", "v").await.is_err(), "a poisoned node acknowledges nothing");
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
    let local = get(node, "first", ReadLevel::Local).await.unwrap();
    assert_eq!(local.as_deref(), Some(&b"1"[..]), "it stays for local reads");
    assert_eq!(node.status().refused, None);
}

#[tokio::test(start_paused = true)]
async fn a_background_error_of_the_engine_poisons() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let error = kvorum_storage::StorageError::Engine("compaction: checksum mismatch".to_owned());
    cluster.machines[&leader].engine.fail_in_background(error);
    let node = &cluster.nodes[&leader];
    wait_until("the poison", || node.status().degraded.iter().any(|why| why.contains("checksum mismatch"))).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_sync_hands_over_and_recovers() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let node = &cluster.nodes[&leader];
    cluster.machines[&leader].journal.stall(true);
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
    wait_until("the cause", || node.status().degraded.iter().any(|why| why.starts_with("sync_overdue"))).await;
    cluster.machines[&leader].journal.stall(false);
    cluster.journals[&leader].run();
    wait_until("the recovery", || node.status().degraded.is_empty()).await;
}

/// The followers finish each sync first, and so look fit while the leader's is still overdue.
#[tokio::test(start_paused = true)]
async fn node_keeps_leading_if_all_disks_are_slow() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    let resume = |id: u64| {
        cluster.machines[&id].journal.stall(false);
        cluster.journals[&id].run();
    };
    for _ in 0..5 {
        cluster.machines.values().for_each(|machine| machine.journal.stall(true));
        let slow_syncs = async {
            sleep(Duration::from_millis(2_300)).await;
            (1..=3).filter(|id| *id != leader).for_each(resume);
            sleep(Duration::from_millis(600)).await;
            resume(leader);
        };
        let _ = tokio::join!(put(&cluster.nodes[&leader], "k", "v"), slow_syncs);
    }
    assert_eq!(cluster.status(leader, SHARD).term, term);
}

/// Both proposals wait for the leader's disk, so no later entry shows that the followers have recovered.
#[tokio::test(start_paused = true)]
async fn leader_hands_over_if_only_its_own_disk_stays_stalled() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.machines.values().for_each(|machine| machine.journal.stall(true));
    let second_put = async {
        sleep(Duration::from_millis(200)).await;
        put(&cluster.nodes[&leader], "k", "2").await
    };
    let _ = tokio::join!(put(&cluster.nodes[&leader], "k", "1"), second_put, sleep(Duration::from_millis(2_500)));
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.machines[&id].journal.stall(false);
        cluster.journals[&id].run();
    }
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
}

#[tokio::test(start_paused = true)]
async fn full_disk_moves_leadership_to_node_with_space() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.nodes[&leader].set_disk_full(Some("12 MiB left of 64 MiB".to_owned()));
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
    cluster.put_anywhere(SHARD, "k", "by another").await;
    assert!(cluster.nodes[&leader].status().degraded[0].starts_with("disk_full"));
    cluster.nodes[&leader].set_disk_full(None);
    assert!(cluster.nodes[&leader].status().degraded.is_empty());
}

/// Without a leader, nothing could be deleted.
#[tokio::test(start_paused = true)]
async fn group_keeps_a_leader_when_all_disks_are_full() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    for node in cluster.nodes.values() {
        node.set_disk_full(Some("no room".to_owned()));
    }
    sleep(Duration::from_secs(20)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let error = put(&cluster.nodes[&leader], "k", "v").await.unwrap_err();
    assert!(error.contains("disk_full"), "{error}");
    let found = get(&cluster.nodes[&leader], "first", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(found.as_deref(), Some(&b"1"[..]));
}

/// A follower that cannot lead at first may be able to later.
#[tokio::test(start_paused = true)]
async fn ineligible_leader_keeps_trying_to_transfer_leadership() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let group_of = |id: &u64| cluster.replica(*id, SHARD).group().unwrap();
    for id in &followers {
        group_of(id).set_electable(false).await;
    }
    sleep(Duration::from_secs(1)).await;
    cluster.nodes[&leader].set_disk_full(Some("no room".to_owned()));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(role(&cluster.nodes[&leader]), Role::Leader, "no follower can take over");
    for id in &followers {
        group_of(id).set_electable(true).await;
    }
    wait_until("another leader", || cluster.leader(SHARD).is_some_and(|other| other != leader)).await;
}

/// Followers that cannot sync still answer heartbeats.
#[tokio::test(start_paused = true)]
async fn leader_resigns_while_its_followers_disks_hang_and_writes_resume_afterwards() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &followers {
        cluster.machines[id].journal.stall(true);
    }
    assert!(put(&cluster.nodes[&leader], "k", "v").await.is_err());
    wait_until("the leader resigns", || role(&cluster.nodes[&leader]) != Role::Leader).await;
    sleep(Duration::from_secs(30)).await;
    for id in &followers {
        cluster.machines[id].journal.stall(false);
        cluster.journals[id].run();
    }
    cluster.put_anywhere(SHARD, "k", "after").await;
}

#[tokio::test(start_paused = true)]
async fn every_worker_is_listed() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let workers = cluster.nodes[&1].status().workers;
    let names: Vec<_> = workers.iter().map(|worker| worker.name).collect();
    assert_eq!(
        names,
        [
            "note",
            "watch",
            "fitness",
            "hello",
            "founding",
            "expiry",
            "transactions",
            "retention",
            "liveness",
            "closing",
            "records",
            "moving",
            "together",
            "map",
            "reconcile",
            "metadata",
            "operators",
            "balancer",
            "drops",
            "indexes",
            "load",
            "sizes",
            "splits",
            "consumers",
            "shares",
            "conversions",
            "salvage",
            "rebuild",
            "scrub",
        ]
    );
    assert!(workers.iter().all(|worker| worker.runs > 0), "{workers:?}");
}

#[tokio::test(start_paused = true)]
async fn malformed_envelope_gets_a_refusal() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    for bytes in [&b""[..], b"\x09", b"GET / HTTP/1.1\r\n\r\n"] {
        let response = cluster.nodes[&1].handle(Bytes::copy_from_slice(bytes)).await;
        let response = Envelope::decode(&response).unwrap();
        assert_eq!((response.form, response.kind), (EnvelopeForm::Refusal, Refusal::Malformed as u8));
        assert!(!response.payload.is_empty(), "a refusal says why");
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_replica_id_is_refused_as_unknown_replica() {
    let cluster = TestCluster::bootstrapped(Setup::Static).await;
    let handshake = cluster.nodes[&2].handle(request(&cluster, MessageKind::Handshake, (0, 0))).await;
    assert_eq!(Envelope::decode(&handshake).unwrap().form, EnvelopeForm::Reply, "the sender is known");
    for replicas in [(11, 99), (13, 12), (99, 12)] {
        let response = cluster.nodes[&2].handle(request(&cluster, MessageKind::PreVote, replicas)).await;
        let response = Envelope::decode(&response).unwrap();
        assert_eq!((response.form, response.kind), (EnvelopeForm::Refusal, Refusal::UnknownReplica as u8));
        assert!(response.payload.starts_with(b"unknown replica"), "{:?}", response.payload);
    }
}

/// A request from node 1 to node 2 between the given replicas.
fn request(cluster: &TestCluster, kind: MessageKind, (from_replica, to_replica): (u64, u64)) -> Bytes {
    let config = cluster.config(1);
    let boot_nonce = cluster.nonces[&1];
    Envelope {
        form: EnvelopeForm::Request,
        cluster: config.cluster,
        from: NodeId(1),
        to: NodeId(2),
        boot: kvorum_consensus::net::fencing::BootId {
            start: config.start,
            boot_nonce,
            last_synced: kvorum_storage::journal::BatchNumber(1),
        },
        stamp: kvorum_api::Stamp::default(),
        physical_ms: BEGIN_MS,
        group: GroupId::from(SHARD),
        from_replica: ReplicaId(from_replica),
        to_replica: ReplicaId(to_replica),
        kind: kind as u8,
        trace: Bytes::new(),
        payload: Bytes::new(),
    }
    .encode()
}

/// Node 3 is full, and lacks entries that the others have purged.
async fn cluster_whose_full_follower_needs_a_snapshot() -> TestCluster {
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| {
        cluster.timing.hibernate_after = Duration::ZERO;
        cluster.limits.journal_bytes_max = 0;
        cluster.limits.follower_log_bytes_max = 0;
    })
    .await;
    cluster.nodes[&3].set_disk_reserve(1 << 20);
    cluster.nodes[&3].set_disk_full(Some("10 MiB left".to_owned()));
    sleep(Duration::from_secs(2)).await;
    for number in 0..30 {
        cluster.put_anywhere(SHARD, &format!("k{number}"), "v").await;
    }
    let needs_snapshot = || cluster.status(2, SHARD).purged_index > cluster.status(3, SHARD).last_log_index;
    wait_until("the log is purged", needs_snapshot).await;
    cluster
}

/// The full follower reaches both voters with space, and so sees no need.
#[tokio::test(start_paused = true)]
async fn full_follower_takes_a_snapshot_if_its_leader_is_cut_off_from_the_third_replica() {
    let cluster = cluster_whose_full_follower_needs_a_snapshot().await;
    cluster.network.cut_pair(1, 2);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(cluster.get(3, SHARD, "k29", ReadLevel::Local).await.unwrap().as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn full_follower_takes_a_snapshot_if_the_majority_needs_it() {
    let mut cluster = cluster_whose_full_follower_needs_a_snapshot().await;
    cluster.crash(1).await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(cluster.get(2, SHARD, "k29", ReadLevel::Linearizable).await.unwrap().as_deref(), Some("v"));
    assert_eq!(cluster.get(3, SHARD, "k29", ReadLevel::Local).await.unwrap().as_deref(), Some("v"));
}
