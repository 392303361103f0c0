//! Tests of waking a hibernated group: which node does it, how fast, and which reads do not.

use super::context;
use crate::support::{BEGIN_MS, SHARD, Setup, TestCluster, keyspace_of, put, wait_until};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{
    Effect, NodeId, ReadError, ReadLevel, ShardId, WriteError,
    token::{SessionToken, ShardPosition},
};
use kvorum_consensus::{Replicator as _, RequestContext, net::peers::MessageKind, replicator::Role};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// This process hibernated the group cleanly, so the leader wins the next term at once.
#[tokio::test(start_paused = true)]
async fn first_write_wakes_group_without_an_election_timeout() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    let start = Instant::now();
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    assert!(start.elapsed() <= Duration::from_millis(10), "{:?} in simulated time", start.elapsed());
    assert_eq!((cluster.leader(SHARD), cluster.status(leader, SHARD).term), (Some(leader), term + 1));
    cluster.wait_hibernated(SHARD).await;
    let start = Instant::now();
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.unwrap().as_deref(), Some("v"));
    assert!(start.elapsed() <= Duration::from_millis(10), "{:?} in simulated time", start.elapsed());
    assert_eq!(cluster.status(leader, SHARD).term, term + 2);
}

#[tokio::test(start_paused = true)]
async fn woken_leader_with_a_purged_log_sends_no_snapshot() {
    let cluster = TestCluster::bootstrapped_with(Setup::Shards(1), |it| it.limits.journal_bytes_max = 0).await;
    for number in 0..20 {
        cluster.put_anywhere(SHARD, &format!("k{number}"), "v").await;
    }
    for round in 0..3 {
        let leader = cluster.wait_hibernated(SHARD).await;
        cluster.get(leader, SHARD, "k0", ReadLevel::Linearizable).await.unwrap();
        let leader = cluster.wait_hibernated(SHARD).await;
        assert!(cluster.status(leader, SHARD).purged_index >= 20);
        cluster.put(leader, SHARD, "after", &round.to_string()).await.unwrap();
    }
    assert_eq!(cluster.network.departed(MessageKind::SnapshotBegin), 0);
}

#[tokio::test(start_paused = true)]
async fn hibernated_follower_redirects_without_waking() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let error = cluster.put(other, SHARD, "k", "v").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None);
    let WriteError::NotLeader { leader: Some(hint), .. } = error else { panic!("{error:?}") };
    assert_eq!((hint.node.0, hint.address), (leader, format!("node-{leader}:1")));
    let error = cluster.get(other, SHARD, "k", ReadLevel::Linearizable).await.unwrap_err();
    assert!(matches!(error, ReadError::NotLeader { leader: Some(_), .. }), "{error:?}");
    assert!(cluster.is_hibernated(SHARD));
}

#[tokio::test(start_paused = true)]
async fn local_and_covered_session_reads_do_not_wake() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let written = cluster.put_anywhere(SHARD, "k", "v").await;
    cluster.wait_hibernated(SHARD).await;
    let seen = ShardPosition { incarnation: 0, position: written.receipt.position };
    let token = SessionToken { shards: BTreeMap::from([(SHARD, seen)]), ..SessionToken::new(keyspace_of(SHARD)) };
    for id in 1..=3 {
        let replica = cluster.replica(id, SHARD);
        let found = replica.get(Bytes::from_static(b"k"), ReadLevel::Local, context()).await.unwrap();
        assert_eq!(found.receipt.staleness, None, "staleness is unknown");
        let session = RequestContext { session: Some(token.clone()), ..context() };
        let found = replica.get(Bytes::from_static(b"k"), ReadLevel::Session, session).await.unwrap();
        assert_eq!(found.entry.and_then(|entry| entry.value).as_deref(), Some(&b"v"[..]));
        assert!(found.receipt.position >= seen.position);
        let mut rows = replica.scan(everything(), ReadLevel::Local, context()).await.unwrap();
        assert_eq!(rows.next(1 << 20, 10).await.unwrap().len(), 1);
    }
    assert!(cluster.is_hibernated(SHARD));
    // A session that is ahead of the replica wakes the group, whatever the read's result.
    let mut unseen = token;
    unseen.shards.values_mut().for_each(|seen| seen.position.index += 1_000);
    let leader = cluster.last_leader(SHARD);
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let session = RequestContext { session: Some(unseen), ..context() };
    let _ = cluster.replica(other, SHARD).get(Bytes::from_static(b"k"), ReadLevel::Session, session).await;
    assert_eq!(cluster.leader(SHARD), Some(leader), "the leader was asked to wake first");
}

fn everything() -> kvorum_storage::cp_shard::ScanRange {
    kvorum_storage::cp_shard::ScanRange { start: Bytes::new(), end: None, ..Default::default() }
}

/// Followers must wait for the leader's first message, even when many groups wake at once.
#[tokio::test(start_paused = true)]
async fn sixteen_groups_woken_together_keep_their_leaders() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(16)).await;
    let shards: Vec<ShardId> = (1..=16).map(ShardId).collect();
    for _ in 0..3 {
        let mut expected = Vec::new();
        for shard in &shards {
            let leader = cluster.wait_hibernated(*shard).await;
            expected.push((leader, cluster.status(leader, *shard).term + 1));
        }
        let writes = shards.iter().zip(&expected).map(|(shard, (leader, _))| cluster.put(*leader, *shard, "k", "v"));
        for written in join_all(writes).await {
            written.unwrap();
        }
        sleep(Duration::from_secs(5)).await;
        let after: Vec<_> = shards
            .iter()
            .map(|shard| {
                let leader = cluster.leader(*shard).unwrap();
                (leader, cluster.status(leader, *shard).term)
            })
            .collect();
        assert_eq!(after, expected);
    }
}

/// The key expires about a second after it is due, without any request.
#[tokio::test(start_paused = true)]
async fn key_expires_in_hibernated_group() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    let ttl_ms = 30_000;
    let written_at = Instant::now();
    cluster.replica(leader, SHARD).write(put("k", "v", Some(ttl_ms)), context()).await.unwrap();
    cluster.wait_hibernated(SHARD).await;
    assert!(written_at.elapsed() < Duration::from_millis(ttl_ms));
    sleep(Duration::from_millis(ttl_ms + 2_000) - written_at.elapsed()).await;
    for id in 1..=3 {
        assert_eq!(cluster.status(id, SHARD).state.next_expiry_ms, None, "node {id}");
        assert_eq!(cluster.get(id, SHARD, "k", ReadLevel::Local).await.unwrap(), None);
    }
    assert!(cluster.status(leader, SHARD).state.logged_time_ms >= BEGIN_MS + ttl_ms);
    cluster.wait_hibernated(SHARD).await;
}

/// No term is resumed after a restart. The first write triggers an election without waiting for a timeout.
#[tokio::test(start_paused = true)]
async fn first_write_after_full_restart_elects_at_once() {
    let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.put_anywhere(SHARD, "k", "before").await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    assert!(cluster.is_hibernated(SHARD), "no request has arrived yet");
    wait_until("the nodes have met", || {
        cluster.nodes.values().all(|node| (1..=3).all(|id| node.liveness().is_alive(kvorum_api::NodeId(id))))
    })
    .await;
    let start = Instant::now();
    cluster.put(leader, SHARD, "k", "after").await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
    assert_eq!(cluster.leader(SHARD), Some(leader));
    assert!(cluster.status(leader, SHARD).term > term);
    assert_eq!(cluster.status(leader, SHARD).role, Role::Leader);
}

#[tokio::test(start_paused = true)]
async fn wake_repeats_vote_requests_that_did_not_arrive() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let leader = cluster.wait_hibernated(SHARD).await;
    let term = cluster.status(leader, SHARD).term;
    cluster.network.lose_requests(MessageKind::Vote, 2);
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
    assert_eq!(cluster.status(leader, SHARD).term, term + 1);
}

#[tokio::test(start_paused = true)]
async fn last_leader_with_a_stalled_disk_has_its_followers_elect() {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    let stalled = cluster.wait_hibernated(SHARD).await;
    cluster.machines[&stalled].journal.stall(true);
    assert_eq!(cluster.put(stalled, SHARD, "k", "v").await.unwrap_err().effect(), Effect::None);
    sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader(SHARD).expect("no request has reached a follower, and yet one leads");
    assert_ne!(leader, stalled);
    cluster.put(leader, SHARD, "k", "v").await.unwrap();
}

/// A leader that has resigned names no leader in its vote, while its followers still name it.
#[tokio::test(start_paused = true)]
async fn key_expires_after_a_restart_whichever_replica_has_resigned() {
    for leader in 1..=3 {
        let mut cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
        cluster.change(|map| map.shards.values_mut().for_each(|row| row.preferred_leader = NodeId(leader))).await;
        while cluster.leader(SHARD) != Some(leader) {
            cluster.put_anywhere(SHARD, "other", "v").await;
            sleep(Duration::from_millis(500)).await;
        }
        cluster.replica(leader, SHARD).write(put("k", "v", Some(30_000)), context()).await.unwrap();
        let due_at = Instant::now() + Duration::from_secs(30);
        wait_until("the write is applied", || cluster.is_converged(SHARD)).await;
        for follower in (1..=3).filter(|id| *id != leader) {
            cluster.stop(follower).await;
        }
        wait_until("the leader resigns", || cluster.leader(SHARD).is_none()).await;
        cluster.stop(leader).await;
        cluster.start_all().await;
        sleep_until(due_at + Duration::from_secs(5)).await;
        for id in 1..=3 {
            assert_eq!(cluster.get(id, SHARD, "k", ReadLevel::Local).await.unwrap(), None, "{leader} led, {id} reads");
        }
    }
}
