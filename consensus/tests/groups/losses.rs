//! Nodes are lost while groups are closed, or while they are being closed (rules G1-G3).

use crate::{
    groups::town::{SHARD, TestCluster, context, is_written},
    support::{put, wait_until},
};
use kvorum_api::{Effect, NodeId, ReadLevel};
use kvorum_consensus::{Replicator as _, peers::MessageKind, replicator::Role};
use kvorum_storage::{
    Journal as _,
    journal::{Completion, JournalOptions, MemJournal, MetaRecord},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Rule G3.
#[tokio::test(start_paused = true)]
async fn others_serve_after_hibernated_leader_dies() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.put_anywhere(SHARD, "k", "before").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    cluster.crash(leader).await;
    let survivor = *cluster.nodes.keys().next().unwrap();
    wait_until("the loss is seen", || cluster.nodes.values().all(|node| node.liveness().is_lost(NodeId(leader)))).await;
    let start = Instant::now();
    cluster.put(survivor, SHARD, "k", "after").await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(500), "it stands at once: {:?}", start.elapsed());
    assert_eq!(cluster.leader(SHARD), Some(survivor));
    cluster.wait_hibernated(SHARD).await;
    // The lost one comes back, closed as everything after a start, and is brought up to date.
    cluster.start(leader).await;
    wait_until("it has caught up", || cluster.is_converged(SHARD)).await;
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Local).await.unwrap().as_deref(), Some("after"));
}

/// Rule G2: the leader dies between the answers and its own end.
#[tokio::test(start_paused = true)]
async fn leader_crash_during_hibernation_loses_nothing() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let leader = cluster.wait_for_leader(SHARD).await;
    cluster.network.lose_replies(MessageKind::Hibernate, u32::MAX);
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    wait_until("the followers have closed", || {
        followers.iter().all(|id| cluster.status(*id, SHARD).role == Role::Closed)
    })
    .await;
    assert_eq!(cluster.leader(SHARD), Some(leader), "it has not heard their answers");
    cluster.crash(leader).await;
    cluster.network.lose_replies(MessageKind::Hibernate, 0);
    cluster.put_anywhere(SHARD, "k", "w").await;
    cluster.start(leader).await;
    wait_until("it has caught up", || cluster.is_converged(SHARD)).await;
}

/// Rule T3: the last leader's node is lost, and the next founder sees to what is due.
#[tokio::test(start_paused = true)]
async fn key_expires_although_last_leader_is_lost() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let (ttl, written_at) = (Duration::from_secs(30), Instant::now());
    cluster.replica(leader, SHARD).write(put("k", "v", Some(30_000)), context()).await.unwrap();
    let leader = cluster.wait_hibernated(SHARD).await;
    cluster.crash(leader).await;
    sleep(ttl + Duration::from_secs(3) - written_at.elapsed()).await;
    for id in cluster.nodes.keys() {
        assert_eq!(cluster.status(*id, SHARD).state.next_expiry_ms, None, "node {id}");
    }
}

/// Rules G1, G3: a leader that was deposed while it was closed resumes, and serves nothing stale.
#[tokio::test(start_paused = true)]
async fn deposed_hibernated_leader_serves_no_stale_reads() {
    let cluster = TestCluster::bootstrapped(1).await;
    cluster.put_anywhere(SHARD, "k", "old").await;
    let deposed = cluster.wait_hibernated(SHARD).await;
    cluster.network.cut(&[deposed]);
    sleep(Duration::from_secs(3)).await;
    let other = (1..=3).find(|id| *id != deposed).unwrap();
    cluster.put(other, SHARD, "k", "new").await.unwrap();
    // Alone it can prove nothing and decide nothing.
    assert!(cluster.get(deposed, SHARD, "k", ReadLevel::Linearizable).await.is_err());
    let error = cluster.put(deposed, SHARD, "k", "lost").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "nothing was appended without a majority's word: {error:?}");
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

/// Rule G3: it asks for the vote of a closed replica whose leader lives, and is refused.
#[tokio::test(start_paused = true)]
async fn partitioned_follower_does_not_depose_hibernated_leader() {
    let cluster = TestCluster::bootstrapped(1).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    let cut = (1..=3).find(|id| *id != leader).unwrap();
    cluster.network.cut(&[cut]);
    wait_until("the others have closed", || {
        (1..=3).filter(|id| *id != cut).all(|id| cluster.status(id, SHARD).role == Role::Closed)
    })
    .await;
    cluster.network.cut(&[]);
    sleep(Duration::from_secs(20)).await;
    cluster.wait_hibernated(SHARD).await;
    assert_eq!((cluster.last_leader(SHARD), cluster.status(leader, SHARD).term), (leader, term));
}

/// Rule G3: whoever names a leader that does not lead sends callers away only for as long as a leader takes to speak.
#[tokio::test(start_paused = true)]
async fn replicas_naming_each_other_as_leader_still_serve() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let first = cluster.wait_hibernated(SHARD).await;
    let (term, others) = (cluster.status(first, SHARD).term, (1..=3).filter(|id| *id != first));
    let second = others.min().unwrap();
    let second_replica = cluster.replica(second, SHARD).id();
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    // The first has heard of an election of the second that the second itself does not remember.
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

/// A node that can promise nothing more answers hellos all the same. To its groups it is lost: another leads, and sees
/// to what is due (rule T3).
#[tokio::test(start_paused = true)]
async fn hibernated_group_with_poisoned_leader_elects_another() {
    let cluster = TestCluster::bootstrapped(1).await;
    let first = cluster.wait_for_leader(SHARD).await;
    let (ttl, written_at) = (Duration::from_secs(40), Instant::now());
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

/// Rule G2: a follower on a poisoned node is skipped like one on a dead node.
#[tokio::test(start_paused = true)]
async fn group_hibernates_despite_poisoned_follower() {
    let cluster = TestCluster::bootstrapped(1).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let poisoned = (1..=3).find(|id| *id != leader).unwrap();
    poison(&cluster, poisoned).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != poisoned).collect();
    wait_until("the others have closed", || others.iter().all(|id| cluster.status(*id, SHARD).role == Role::Closed))
        .await;
    let offers = cluster.network.arrived(MessageKind::Hibernate);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.network.arrived(MessageKind::Hibernate), offers, "it stays closed");
}

/// Its next sync fails; it makes one soon, for its note.
async fn poison(cluster: &TestCluster, id: u64) {
    cluster.machines[&id].journal.fail_next_sync();
    let why = || cluster.nodes[&id].status().degraded;
    wait_until("the poison", || why().iter().any(|why| why.starts_with("poisoned"))).await;
}

/// Rule G3: whoever refuses its vote because the leader lives does so only for as long as a leader takes to speak.
#[tokio::test(start_paused = true)]
async fn replica_cut_off_from_hibernated_leader_is_elected() {
    let cluster = TestCluster::bootstrapped(1).await;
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

/// Rule G5: who has promised nothing for longer than a lease is not held up by leases.
#[tokio::test(start_paused = true)]
async fn hibernated_group_with_leases_fails_over_at_once() {
    let mut cluster = TestCluster::empty(1).await;
    cluster.map.lock().keyspaces.values_mut().for_each(|row| row.has_leases = true);
    cluster.bootstrap().await;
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

/// Rule G3: the leader that the records name has no replica any more. Its node lives, and has nothing to open.
#[tokio::test(start_paused = true)]
async fn contacted_replica_leads_if_last_leader_was_removed() {
    let cluster = TestCluster::bootstrapped(1).await;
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
        cluster.put(contacted, SHARD, "k", "w").await.expect("it does not send anybody to a node that has nothing");
    assert!(is_written(&written));
}
