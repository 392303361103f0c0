//! Tests of group bootstrap, leader transfer, elections and the consistency check.

use super::fixture::GroupCluster;
use crate::support::{context, increment};
use kvorum_api::{Effect, WriteError};
use kvorum_consensus::{Replicator, replicator::Role};
use kvorum_storage::{
    Engine as _,
    engine::{Batch, ColumnFamily},
    keys,
};
use std::time::Duration;

/// A group is pristine before initialization and never after.
#[tokio::test(start_paused = true)]
async fn group_is_initialized_once() {
    let mut cluster = GroupCluster::new();
    cluster.start_all().await;
    assert!((1..=3).all(|node| cluster.group(node).is_pristine()));
    cluster.bootstrap().await;
    assert!((1..=3).all(|node| !cluster.group(node).is_pristine()));
    assert!(cluster.group(1).initialize().await.is_err());
    for node in 1..=3 {
        cluster.crash(node).await;
    }
    cluster.start_all().await;
    assert!((1..=3).all(|node| !cluster.group(node).is_pristine()));
}

/// The first leader proposes the initial settings, even if the initializing replica crashed.
#[tokio::test(start_paused = true)]
async fn any_first_leader_proposes_the_initial_settings() {
    let mut cluster = GroupCluster::new();
    cluster.start_all().await;
    cluster.group(1).initialize().await.unwrap();
    cluster
        .eventually("the others have the membership", || {
            (2..=3).all(|node| cluster.group(node).status().last_log_index > 0)
        })
        .await;
    cluster.crash(1).await;
    let leader = cluster.leader().await;
    cluster
        .eventually("the initial settings are applied", || cluster.group(leader).shard().state().settings.is_some())
        .await;
    while cluster.put(leader, "k", "v").await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.start(1).await;
    cluster.converged().await;
}

/// A restarted leader does not resume its old term.
#[tokio::test(start_paused = true)]
async fn restarted_leader_campaigns_again() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let term = cluster.group(leader).status().term;
    cluster.crash(leader).await;
    cluster.start(leader).await;
    assert_ne!(cluster.group(leader).status().role, Role::Leader);
    cluster.leader().await;
    let next = cluster.leader().await;
    assert!(cluster.group(next).status().term > term);
}

#[tokio::test(start_paused = true)]
async fn leadership_transfers_to_a_live_follower() {
    let mut cluster = GroupCluster::bootstrapped().await;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let dead = cluster.follower_of(leader);
        cluster.crash(dead).await;
        // A follower counts as alive until it has been silent for an election timeout.
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        assert!(cluster.group(leader).transfer_leadership(Duration::from_millis(500)).await);
        let next = cluster.leader().await;
        assert!(next != leader && next != dead);
        cluster.start(dead).await;
        cluster.converged().await;
    }
}

/// An unresponsive follower is never chosen, so a leader without a live follower keeps leading.
#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_dead_followers() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    for node in (1..=3).filter(|node| *node != leader) {
        cluster.crash(node).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!cluster.group(leader).transfer_leadership(Duration::from_secs(1)).await);
}

/// A node with a suspect clock transfers leadership and does not campaign, but still votes.
#[tokio::test(start_paused = true)]
async fn node_with_suspect_clock_neither_leads_nor_is_chosen() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.running[&leader].health.set_clock_suspect(Some("10000 ms ahead".into()));
    let error = cluster.put(leader, "k", "v").await.unwrap_err();
    assert!(matches!(error, WriteError::ClockSuspect { .. }), "{error:?}");
    assert_eq!(error.effect(), Effect::None);
    cluster.group(leader).set_electable(false).await;
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let third = (1..=3).find(|node| *node != leader && *node != next).unwrap();
    // With the third node gone the suspect's vote is needed, and given.
    cluster.crash(third).await;
    while cluster.put(next, "k", "v").await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!cluster.group(next).transfer_leadership(Duration::from_secs(1)).await, "the suspect is not asked");
    assert_eq!(cluster.leader().await, next);
}

#[test]
fn same_seed_gives_same_history() {
    let run = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        // The runtime's RNG decides which follower is sent to first, and so which one is lazy.
        runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(b"one"));
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut cluster = GroupCluster::bootstrapped().await;
            let mut history = Vec::new();
            for round in 0..4 {
                let leader = cluster.leader().await;
                for n in 0..5 {
                    history.push(format!("{:?}", cluster.put(leader, &format!("k{n}"), "v").await));
                }
                cluster.crash(leader).await;
                cluster.leader().await;
                cluster.start(leader).await;
                cluster.converged().await;
                history.push(format!("{round} {leader} {:?}", cluster.group(leader).shard().state()));
            }
            history
        })
    };
    assert_eq!(run(), run());
}

/// A follower loses a row, so an increment gives it a different result than the leader.
#[tokio::test(start_paused = true)]
async fn diverged_replica_is_reported_by_it_and_its_leader() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    let count = async || cluster.group(leader).write(increment("n", None), context(5_000)).await.unwrap();
    count().await;
    cluster.converged().await;
    tokio::time::sleep(Duration::from_secs(25)).await;
    let differs = |node| cluster.group(node).status().differs;
    assert_eq!((1..=3).find_map(differs), None);
    let mut lost = Batch::new();
    lost.delete(ColumnFamily::Data, keys::data_key(cluster.group(leader).shard().spec().keyspace, b"n"));
    cluster.running[&follower].engine.write(&lost).unwrap();
    count().await;
    cluster.eventually("both say so", || differs(leader).is_some() && differs(follower).is_some()).await;
    let others = (1..=3).filter(|node| ![leader, follower].contains(node));
    assert_eq!(others.filter_map(differs).count(), 0);
}
