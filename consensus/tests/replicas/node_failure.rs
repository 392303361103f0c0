//! Tests of node failures during and after hibernation.

use super::{context, is_written};
use crate::support::{SHARD, Setup, TestCluster, put, wait_until};
use kvorum_api::{Effect, NodeId, ReadLevel};
use kvorum_consensus::{Replicator as _, net::peers::MessageKind, replicator::Role};
use kvorum_storage::{
    Journal as _,
    journal::{Completion, JournalOptions, MemJournal, MetaRecord},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn others_serve_after_hibernated_leader_dies() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "before").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    cluster.crash(leader).await;
    let survivor = *cluster.nodes.keys().next().unwrap();
    wait_until("the loss is seen", || cluster.nodes.values().all(|node| node.liveness().is_lost(NodeId(leader)))).await;
    let start = Instant::now();
    cluster.put(survivor, SHARD, "k", "after").await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(500), "it campaigns at once: {:?}", start.elapsed());
    assert_eq!(cluster.leader(SHARD), Some(survivor));
    cluster.wait_hibernated(SHARD).await;
    // The node restarts with the group hibernated and is brought up to date.
    cluster.start(leader).await;
    wait_until("it has caught up", || cluster.is_converged(SHARD)).await;
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Local).await.unwrap().as_deref(), Some("after"));
}

/// The leader dies after the followers agreed and before it stops its own instance.
#[tokio::test(start_paused = true)]
async fn leader_crash_during_hibernation_loses_nothing() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.network.lose_replies(MessageKind::Hibernate, u32::MAX);
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    wait_until("the followers have hibernated", || {
        followers.iter().all(|id| cluster.status(*id, SHARD).role == Role::Closed)
    })
    .await;
    assert_eq!(cluster.leader(SHARD), Some(leader), "it has not received their responses");
    cluster.crash(leader).await;
    cluster.network.lose_replies(MessageKind::Hibernate, 0);
    cluster.put_anywhere(SHARD, "k", "w").await;
    cluster.start(leader).await;
    wait_until("it has caught up", || cluster.is_converged(SHARD)).await;
}

/// The first live member wakes the group.
#[tokio::test(start_paused = true)]
async fn key_expires_although_last_leader_is_lost() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let ttl = Duration::from_secs(30);
    let written_at = Instant::now();
    cluster.replica(leader, SHARD).write(put("k", "v", Some(30_000)), context()).await.unwrap();
    let leader = cluster.wait_hibernated(SHARD).await;
    cluster.crash(leader).await;
    sleep(ttl + Duration::from_secs(3) - written_at.elapsed()).await;
    for id in cluster.nodes.keys() {
        assert_eq!(cluster.status(*id, SHARD).state.next_expiry_ms, None, "node {id}");
    }
}

/// A leader that was deposed while hibernated resumes its old term.
#[tokio::test(start_paused = true)]
async fn deposed_hibernated_leader_serves_no_stale_reads() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "old").await;
    let deposed = cluster.wait_hibernated(SHARD).await;
    cluster.network.cut(&[deposed]);
    sleep(Duration::from_secs(3)).await;
    let other = (1..=3).find(|id| *id != deposed).unwrap();
    cluster.put(other, SHARD, "k", "new").await.unwrap();
    // Alone, it can neither confirm a read nor commit a write.
    assert!(cluster.get(deposed, SHARD, "k", ReadLevel::Linearizable).await.is_err());
    let error = cluster.put(deposed, SHARD, "k", "lost").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "nothing is appended without a quorum acknowledgement: {error:?}");
    cluster.network.cut(&[]);
    for _ in 0..100 {
        if let Ok(found) = cluster.get(deposed, SHARD, "k", ReadLevel::Linearizable).await {
            assert_eq!(found.as_deref(), Some("new"));
        }
        sleep(Duration::from_millis(20)).await;
    }
    wait_until("all agree", || cluster.is_converged(SHARD)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.unwrap().as_deref(), Some("new"));
}

/// A hibernated replica whose leader is alive refuses the vote request.
#[tokio::test(start_paused = true)]
async fn partitioned_follower_does_not_depose_hibernated_leader() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    let cut = (1..=3).find(|id| *id != leader).unwrap();
    cluster.network.cut(&[cut]);
    wait_until("the others have hibernated", || {
        (1..=3).filter(|id| *id != cut).all(|id| cluster.status(id, SHARD).role == Role::Closed)
    })
    .await;
    cluster.network.cut(&[]);
    sleep(Duration::from_secs(20)).await;
    cluster.wait_hibernated(SHARD).await;
    // The leader has woken once.
    assert_eq!((cluster.last_leader(SHARD), cluster.status(leader, SHARD).term), (leader, term + 1));
}

/// A replica redirects to a silent leader for only one election timeout.
#[tokio::test(start_paused = true)]
async fn replicas_naming_each_other_as_leader_still_serve() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let first = cluster.wait_hibernated(SHARD).await;
    let term = cluster.status(first, SHARD).term;
    let others = (1..=3).filter(|id| *id != first);
    let second = others.min().unwrap();
    let second_replica = cluster.replica(second, SHARD).id();
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    // Give the first replica a vote for the second that the second does not remember.
    let disk = cluster.machines[&first].journal.clone();
    let journal = MemJournal::open(disk.clone(), JournalOptions::small()).unwrap();
    let vote = [&[1][..], &(term + 1).to_be_bytes(), &second_replica.0.to_be_bytes(), &[1]].concat();
    journal.append_meta(SHARD.into(), MetaRecord::Vote(vote.into()), Completion::None).unwrap();
    journal.stop();
    disk.kill();
    for id in [first, second] {
        cluster.start(id).await;
    }
    assert_eq!(cluster.status(first, SHARD).leader, Some(NodeId(second)));
    assert_eq!(cluster.status(second, SHARD).leader, Some(NodeId(first)));
    wait_until("the nodes have met", || cluster.nodes[&first].liveness().is_alive(NodeId(second))).await;
    wait_until("and the reverse", || cluster.nodes[&second].liveness().is_alive(NodeId(first))).await;
    let start = Instant::now();
    cluster.put_anywhere(SHARD, "k", "w").await;
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
}

/// A poisoned node still responds to handshakes but counts as lost, so another replica leads and expires keys.
#[tokio::test(start_paused = true)]
async fn hibernated_group_with_poisoned_leader_elects_another() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let first = cluster.wait_for_leader(SHARD).await;
    let ttl = Duration::from_secs(40);
    let written_at = Instant::now();
    cluster.replica(first, SHARD).write(put("k", "v", Some(40_000)), context()).await.unwrap();
    let poisoned = cluster.wait_hibernated(SHARD).await;
    poison(&cluster, poisoned).await;
    sleep(ttl + Duration::from_secs(5) - written_at.elapsed()).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != poisoned).collect();
    for id in &others {
        assert_eq!(cluster.status(*id, SHARD).state.next_expiry_ms, None, "node {id}");
    }
    wait_until("another leads", || cluster.leader(SHARD).is_some_and(|leader| leader != poisoned)).await;
    let leader = cluster.leader(SHARD).unwrap();
    cluster.put(leader, SHARD, "k", "w").await.unwrap();
}

/// A follower on a poisoned node is skipped like one on a dead node.
#[tokio::test(start_paused = true)]
async fn group_hibernates_despite_poisoned_follower() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let poisoned = (1..=3).find(|id| *id != leader).unwrap();
    poison(&cluster, poisoned).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != poisoned).collect();
    wait_until("the others have hibernated", || {
        others.iter().all(|id| cluster.status(*id, SHARD).role == Role::Closed)
    })
    .await;
    let offers = cluster.network.arrived(MessageKind::Hibernate);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.network.arrived(MessageKind::Hibernate), offers, "it stays hibernated");
}

/// Fails the node's next sync, which comes soon when it writes its hard state.
async fn poison(cluster: &TestCluster, id: u64) {
    cluster.machines[&id].journal.fail_next_sync();
    let why = || cluster.nodes[&id].status().degraded;
    wait_until("the node is poisoned", || why().iter().any(|why| why.starts_with("poisoned"))).await;
}

/// A hibernated replica refuses votes in favour of a live leader for only one election timeout.
#[tokio::test(start_paused = true)]
async fn replica_cut_off_from_hibernated_leader_is_elected() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let cut_off = (1..=3).find(|id| *id != leader).unwrap();
    cluster.network.cut_pair(leader, cut_off);
    wait_until("the loss", || cluster.nodes[&cut_off].liveness().is_lost(NodeId(leader))).await;
    let start = Instant::now();
    while cluster.put(cut_off, SHARD, "k", "w").await.is_err() {
        assert!(start.elapsed() < Duration::from_secs(10), "it is refused for ever");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Promises older than the lease do not delay the election.
#[tokio::test(start_paused = true)]
async fn hibernated_group_with_leases_fails_over_at_once() {
    let mut cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |cluster| {
        cluster.map.lock().keyspaces.values_mut().for_each(|row| row.has_leases = true);
    })
    .await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let survivor = (1..=3).find(|id| *id != leader).unwrap();
    sleep(Duration::from_secs(2)).await;
    cluster.crash(leader).await;
    wait_until("the loss", || cluster.nodes.values().all(|node| node.liveness().is_lost(NodeId(leader)))).await;
    let start = Instant::now();
    cluster.put(survivor, SHARD, "k", "w").await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(500), "{:?}", start.elapsed());
}

/// The last leader's replica was removed. Its node is alive but cannot wake the group.
#[tokio::test(start_paused = true)]
async fn contacted_replica_leads_if_last_leader_was_removed() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let former = cluster.wait_hibernated(SHARD).await;
    cluster
        .change(|map| {
            let row = map.shards.get_mut(&SHARD).expect("a shard of the map");
            row.replicas.retain(|replica| replica.node.0 != former);
            map.counters.serial += 1;
        })
        .await;
    let contacted = (1..=3).find(|id| *id != former).expect("two are left");
    let written =
        cluster.put(contacted, SHARD, "k", "w").await.expect("it must not redirect to a node without a replica");
    assert!(is_written(&written));
}
