//! Tests of `session` and `bounded` reads and their receipts.

use super::fixture::{GroupCluster, SPEC, context};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{KeyspaceId, NodeId, ReadError, ReadLevel, Receipt, Refused, SessionToken};
use kvorum_consensus::{Replicator, RequestContext, replicator::ReadResult};
use kvorum_storage::cp_shard::ScanRange;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

pub fn session_context(receipt: &Receipt, timeout_ms: u64) -> RequestContext {
    RequestContext { session: Some(SessionToken::of(SPEC.keyspace, receipt)), ..context(timeout_ms) }
}

async fn bounded(cluster: &GroupCluster, node: u64, bound_ms: u64) -> Result<ReadResult, ReadError> {
    let level = ReadLevel::Bounded(Duration::from_millis(bound_ms));
    cluster.group(node).get(Bytes::from_static(b"k"), level, context(1_000)).await
}

/// A follower waits until it has reached the position in a token from another node.
#[tokio::test(start_paused = true)]
async fn session_token_from_one_node_is_honoured_by_another() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    for n in 0..20 {
        let written = cluster.put(leader, "k", &n.to_string()).await.unwrap();
        let behind = cluster.group(follower).status().state.applied.position.unwrap() < written.receipt.position;
        let context = session_context(&written.receipt, 5_000);
        let found = cluster.group(follower).get("k".into(), ReadLevel::Session, context.clone()).await.unwrap();
        assert_eq!(found.entry.unwrap().value.unwrap(), n.to_string().as_str());
        assert!(found.receipt.position >= written.receipt.position);
        assert_eq!((found.receipt.level, found.receipt.node), (Some(ReadLevel::Session), NodeId(follower)));
        assert!(behind, "the follower learns of the commit later, so it had to wait");
        let rows = cluster.group(follower).scan(ScanRange::default(), ReadLevel::Session, context).await.unwrap();
        assert!(rows.receipt().position >= written.receipt.position);
    }
}

#[tokio::test(start_paused = true)]
async fn session_not_reached_within_a_second_redirects_to_leader() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.converged().await;
    cluster.net.isolate(follower);
    let written = cluster.put(leader, "k", "v").await.unwrap();
    let start = Instant::now();
    let refused =
        cluster.group(follower).get("k".into(), ReadLevel::Session, session_context(&written.receipt, 30_000)).await;
    let ReadError::SessionNotMet { at, wanted, leader: Some(hint), .. } = refused.unwrap_err() else {
        panic!("the follower cannot have it")
    };
    assert!(start.elapsed() <= Duration::from_millis(1_010), "{:?}", start.elapsed());
    assert_eq!((wanted, hint.node), (written.receipt.position, NodeId(leader)));
    assert!(at < wanted);
    // A session at an earlier position is still served.
    let earlier = Receipt { position: at, ..written.receipt };
    assert!(cluster.group(follower).get("k".into(), ReadLevel::Session, session_context(&earlier, 100)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn token_of_another_keyspace_or_incarnation_is_rejected() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let written = cluster.put(leader, "k", "v").await.unwrap();
    let other_keyspace = SessionToken::of(KeyspaceId(9), &written.receipt);
    let recovered = Receipt { incarnation: 1, ..written.receipt };
    for token in [other_keyspace, SessionToken::of(SPEC.keyspace, &recovered)] {
        let context = RequestContext { session: Some(token), ..context(1_000) };
        let refused = cluster.group(leader).get("k".into(), ReadLevel::Session, context).await.unwrap_err();
        assert!(
            matches!(refused, ReadError::Refused(Refused::Malformed { field: "session_token", .. })),
            "{refused:?}"
        );
    }
}

/// A recent proof costs nothing. Otherwise all waiting reads share one ReadIndex request.
#[tokio::test(start_paused = true)]
async fn follower_serves_bounded_reads_from_proof_or_read_index() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.put(leader, "k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let group = cluster.group(follower);
    let requests = group.follower_read_rounds();
    let rounds = cluster.group(leader).read_rounds();
    for _ in 0..50 {
        let found = bounded(&cluster, follower, 1_000).await.unwrap();
        assert!(found.receipt.staleness.unwrap() <= Duration::from_millis(1_000));
        tokio::time::sleep(Duration::from_millis(17)).await;
    }
    assert_eq!(
        (group.follower_read_rounds(), cluster.group(leader).read_rounds()),
        (requests, rounds),
        "no ReadIndex request was needed"
    );
    for _ in 0..20 {
        let written = cluster.put(leader, "k", "new").await.unwrap();
        // Let the existing proof become too old.
        tokio::time::sleep(Duration::from_millis(21)).await;
        let found = join_all((0..10).map(|_| bounded(&cluster, follower, 20))).await;
        for found in found {
            let receipt = found.unwrap().receipt;
            assert!(receipt.staleness.unwrap() <= Duration::from_millis(20), "{receipt:?}");
            assert!(receipt.position >= written.receipt.position, "the read index was requested after the write");
        }
    }
    let sent = group.follower_read_rounds() - requests;
    assert!((1..=40).contains(&sent), "200 reads sent {sent} ReadIndex requests");
}

/// A bound that cannot be proven is refused within the deadline, with a leader hint.
#[tokio::test(start_paused = true)]
async fn partitioned_follower_rejects_bounded_reads_in_time() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.put(leader, "k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.net.isolate(follower);
    tokio::time::sleep(Duration::from_millis(600)).await;
    let start = Instant::now();
    let refused = bounded(&cluster, follower, 200).await.unwrap_err();
    assert!(matches!(refused, ReadError::TooStale { leader: Some(ref hint), .. } if hint.node == NodeId(leader)));
    assert!(start.elapsed() <= Duration::from_secs(1));
    // The last proof still satisfies a larger bound, until a pause makes it too old.
    assert!(bounded(&cluster, follower, 2_000).await.is_ok());
    tokio::time::advance(Duration::from_secs(2)).await;
    let refused = bounded(&cluster, follower, 2_000).await.unwrap_err();
    assert!(matches!(refused, ReadError::TooStale { .. }), "{refused:?}");
}

/// Staleness counts until the result is returned, so a slow ReadIndex request cannot prove a small bound.
#[tokio::test(start_paused = true)]
async fn slow_read_index_proves_only_a_larger_bound() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.net.delay(follower, leader, Duration::from_millis(300));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let refused = bounded(&cluster, follower, 50).await.unwrap_err();
    assert!(matches!(refused, ReadError::TooStale { .. }), "{refused:?}");
    let found = bounded(&cluster, follower, 350).await.unwrap();
    assert!(found.receipt.staleness.unwrap() <= Duration::from_millis(350));
}

/// A read that misses an acknowledged write reports a staleness of at least that write's age.
#[tokio::test(start_paused = true)]
async fn staleness_is_never_underestimated() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let cut = cluster.follower_of(leader);
    cluster.put(leader, "k", "0").await.unwrap();
    cluster.converged().await;
    let mut acknowledged: VecDeque<(u64, Instant)> = VecDeque::new();
    let mut missed = 0;
    for n in 1..600_u64 {
        if n % 200 == 100 {
            cluster.net.isolate(cut);
        } else if n % 200 == 0 {
            cluster.net.heal();
        }
        if cluster.put(leader, "k", &n.to_string()).await.is_ok() {
            acknowledged.push_back((n, Instant::now()));
        }
        tokio::time::sleep(Duration::from_millis(n % 13)).await;
        for node in 1..=3 {
            for level in [ReadLevel::Local, ReadLevel::Bounded(Duration::from_millis(300)), ReadLevel::Session] {
                let Ok(found) = cluster.get(node, "k", level).await else { continue };
                let value: u64 =
                    String::from_utf8(found.entry.unwrap().value.unwrap().to_vec()).unwrap().parse().unwrap();
                let first_missed = acknowledged.iter().find(|(written, _)| *written > value);
                let Some((_, acked_at)) = first_missed else { continue };
                missed += 1;
                let reported = found.receipt.staleness;
                assert!(
                    reported.is_none_or(|reported| reported >= acked_at.elapsed()),
                    "node {node} {level}: {reported:?}"
                );
                let bound = Duration::from_millis(300);
                assert!(!matches!(level, ReadLevel::Bounded(_)) || reported.is_some_and(|reported| reported <= bound));
            }
        }
    }
    assert!(missed > 100, "only {missed} reads missed a write: nothing was tested");
}
