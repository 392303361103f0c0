//! Tests of read levels: their cost and their receipts.

use super::fixture::{GroupCluster, context, put};
use futures::future::join_all;
use kvorum_api::{NodeId, ReadError, ReadLevel, Refused};
use kvorum_consensus::Replicator;
use kvorum_storage::cp_shard::ScanRange;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn concurrent_reads_share_a_read_index_round() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    let before = cluster.group(leader).read_rounds();
    let reads = (0..200).map(|_| cluster.get(leader, "k", ReadLevel::Linearizable));
    assert!(join_all(reads).await.into_iter().all(|found| found.is_ok()));
    let rounds = cluster.group(leader).read_rounds() - before;
    assert!(rounds <= 2, "200 reads took {rounds} rounds");
}

#[tokio::test(start_paused = true)]
async fn read_never_joins_a_round_in_progress() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    let before = cluster.group(leader).read_rounds();
    let late = async {
        // The first round takes two milliseconds.
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(cluster.group(leader).read_rounds() - before, 1, "the first round is under way");
        join_all((0..50).map(|_| cluster.get(leader, "k", ReadLevel::Linearizable))).await
    };
    let (first, late) = tokio::join!(cluster.get(leader, "k", ReadLevel::Linearizable), late);
    assert!(first.is_ok() && late.into_iter().all(|found| found.is_ok()));
    assert_eq!(cluster.group(leader).read_rounds() - before, 2);
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_linearizable_read_with_leader_hint() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let refused = cluster.get(cluster.follower_of(leader), "k", ReadLevel::Linearizable).await.unwrap_err();
    let ReadError::NotLeader { leader: Some(hint), .. } = refused else { panic!("{refused:?}") };
    assert_eq!(hint.node, NodeId(leader));
}

/// A leader that does not know it was deposed must not serve stale data.
#[tokio::test(start_paused = true)]
async fn partitioned_leader_serves_no_linearizable_read() {
    let cluster = GroupCluster::bootstrapped().await;
    let old = cluster.leader().await;
    cluster.put(old, "k", "old").await.unwrap();
    cluster.net.isolate(old);
    cluster.eventually("another one leads", || cluster.leader_now().is_some_and(|leader| leader != old)).await;
    let new = cluster.leader_now().unwrap();
    cluster.eventually("it serves", || cluster.group(new).status().state.applied.position.is_some()).await;
    while cluster.put(new, "k", "new").await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let refused = cluster.get(old, "k", ReadLevel::Linearizable).await.unwrap_err();
    assert!(
        matches!(
            refused,
            ReadError::NoQuorum { .. } | ReadError::NotLeader { .. } | ReadError::DeadlineExceeded { .. }
        ),
        "{refused:?}"
    );
    let local = cluster.get(old, "k", ReadLevel::Local).await.unwrap();
    assert_eq!(local.entry.unwrap().value.unwrap(), "old", "local reads what is there");
    cluster.net.heal();
    assert_eq!(cluster.value("k").await.as_deref(), Some("new"));
}

/// Staleness is unknown after a restart, then bounded, and grows during a partition.
#[tokio::test(start_paused = true)]
async fn local_read_reports_its_staleness() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.converged().await;
    let follower = cluster.follower_of(leader);
    cluster.crash(follower).await;
    cluster.start(follower).await;
    let group = cluster.group(follower);
    assert_eq!(group.status().staleness, None, "unknown after a start");
    cluster.eventually("the follower knows", || group.status().staleness.is_some()).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let fresh = cluster.get(follower, "k", ReadLevel::Local).await.unwrap().receipt.staleness.unwrap();
    assert!(fresh > Duration::ZERO && fresh <= Duration::from_millis(1_000), "{fresh:?}");
    cluster.net.isolate(follower);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let stale = cluster.get(follower, "k", ReadLevel::Local).await.unwrap().receipt.staleness.unwrap();
    assert!(stale >= Duration::from_secs(20) && stale <= Duration::from_secs(21), "{stale:?}");
}

/// A delayed append must not make a follower look fresh.
#[tokio::test(start_paused = true)]
async fn network_delay_counts_as_staleness() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower_of(leader);
    cluster.net.delay(leader, follower, Duration::from_millis(200));
    tokio::time::sleep(Duration::from_secs(10)).await;
    // A heartbeat refers to an acknowledgement that is one interval old, and is then delayed in transit. The bound
    // includes both.
    for _ in 0..200 {
        let staleness = cluster.group(follower).status().staleness.unwrap();
        assert!(staleness >= Duration::from_millis(400), "{staleness:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_levels_are_rejected_by_name() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    for level in [ReadLevel::One, ReadLevel::Quorum, ReadLevel::All] {
        let refused = cluster.get(leader, "k", level).await.unwrap_err();
        let ReadError::Refused(Refused::LevelNotOffered { level: named, offered, .. }) = refused else {
            panic!("{refused:?}")
        };
        assert_eq!(named, level);
        assert_eq!(offered, "linearizable, session, bounded or local");
    }
}

#[tokio::test(start_paused = true)]
async fn scan_streams_one_snapshot_in_bounded_pages() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    join_all((0..100).map(|n| {
        let group = group.clone();
        let command = put(&format!("k{n:03}"), "v");
        async move { group.write(command, context(5_000)).await.unwrap() }
    }))
    .await;
    let mut rows = group.scan(ScanRange::default(), ReadLevel::Linearizable, context(5_000)).await.unwrap();
    assert_eq!(rows.receipt().level, Some(ReadLevel::Linearizable));
    cluster.put(leader, "k000x", "later").await.unwrap();
    let mut keys = Vec::new();
    loop {
        let page = rows.next(1 << 20, 7).await.unwrap();
        if page.is_empty() {
            break;
        }
        assert!(page.len() <= 7);
        keys.extend(page.into_iter().map(|row| row.key));
    }
    assert_eq!(keys.len(), 100);
    assert!(keys.is_sorted());
}
