//! Tests that leader leases save ReadIndex rounds and never cause a stale read.

use super::fixture::GroupCluster;
use futures::future::join_all;
use kvorum_api::{NodeId, ReadError, ReadLevel};
use kvorum_consensus::{Replicator as _, node::Timing};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn leader_with_lease_reads_without_a_round() {
    let cluster = GroupCluster::bootstrapped_with_leases().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cluster.group(leader).read_rounds();
    for _ in 0..200 {
        assert!(cluster.get(leader, "k", ReadLevel::Linearizable).await.is_ok());
        tokio::time::sleep(Duration::from_millis(7)).await;
    }
    let rounds = cluster.group(leader).read_rounds() - before;
    assert_eq!(rounds, 0, "heartbeats renew the lease");
}

#[tokio::test(start_paused = true)]
async fn without_leases_every_read_takes_a_round() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cluster.group(leader).read_rounds();
    for _ in 0..20 {
        assert!(cluster.get(leader, "k", ReadLevel::Linearizable).await.is_ok());
    }
    assert_eq!(cluster.group(leader).read_rounds() - before, 20);
}

/// After the lease expires a read needs a round, which fails without a majority.
#[tokio::test(start_paused = true)]
async fn expired_lease_falls_back_to_read_index() {
    let cluster = GroupCluster::bootstrapped_with_leases().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.net.isolate(leader);
    assert!(cluster.get(leader, "k", ReadLevel::Linearizable).await.is_ok(), "no other replica can lead yet");
    // Half of the smallest election timeout; the process may have been paused meanwhile.
    tokio::time::advance(Duration::from_millis(500)).await;
    let before = cluster.group(leader).read_rounds();
    let refused = cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap_err();
    assert!(
        matches!(
            refused,
            ReadError::NoQuorum { .. } | ReadError::NotLeader { .. } | ReadError::DeadlineExceeded { .. }
        ),
        "{refused:?}"
    );
    assert!(cluster.group(leader).read_rounds() > before);
}

/// A leader gives up its lease before a transfer, because the transferee's election overrides promises.
#[tokio::test(start_paused = true)]
async fn leader_transfer_causes_no_stale_read() {
    for delay_ms in 0..12 {
        let cluster = GroupCluster::bootstrapped_with_leases().await;
        let old = cluster.leader().await;
        cluster.put(old, "k", "old").await.unwrap();
        tokio::time::sleep(Duration::from_millis(2_000 + delay_ms * 20)).await;
        let group = cluster.group(old);
        // The old leader never learns of the election it requested.
        for other in (1..=3).filter(|other| *other != old) {
            cluster.net.delay(other, old, Duration::from_secs(3));
        }
        let transferring = async { group.transfer_leadership(Duration::from_millis(400)).await };
        let reading = async { assert_no_stale_reads(&cluster, old, Duration::from_millis(600)).await };
        let (_, was_deposed) = tokio::join!(transferring, reading);
        assert!(was_deposed, "the transferee leads before the old leader knows");
    }
}

/// The hazard: a follower acknowledges the leader, restarts, and votes for another replica during the lease. Whenever
/// it restarts, no read may return the old value once the new one is acknowledged.
#[tokio::test(start_paused = true)]
async fn restarted_follower_keeps_its_lease_promise() {
    for offset_ms in (0..1_500).step_by(50) {
        let mut cluster = GroupCluster::bootstrapped_with_leases().await;
        let old = cluster.leader().await;
        cluster.put(old, "k", "old").await.unwrap();
        let mut others = (1..=3).filter(|node| *node != old);
        let voter = others.next().unwrap();
        let candidate = others.next().unwrap();
        cluster.net.cut_pair(old, candidate);
        // The candidate has lost contact with the leader and campaigns repeatedly. The voter still follows the old
        // leader.
        tokio::time::sleep(Duration::from_millis(6_000 + offset_ms)).await;
        assert_eq!(cluster.leader_now(), Some(old));
        cluster.crash(voter).await;
        cluster.net.cut_pair(old, voter);
        cluster.start(voter).await;
        assert_no_stale_reads(&cluster, old, Duration::from_secs(4)).await;
        cluster.eventually("the others elect one of them", || cluster.leader_now() != Some(old)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn lease_ends_within_the_promises_of_followers_with_shorter_timeouts() {
    let cluster = GroupCluster::bootstrapped_with(|cluster| {
        cluster.settings.has_leases = true;
        let election_min = Duration::from_secs(10);
        cluster.timings.insert(1, Timing { election_min, election_max: 2 * election_min, ..Timing::default() });
    })
    .await;
    cluster.put(1, "k", "old").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.net.isolate(1);
    assert!(cluster.get(1, "k", ReadLevel::Linearizable).await.is_ok(), "it has a lease");
    assert!(assert_no_stale_reads(&cluster, 1, Duration::from_secs(6)).await, "a successor took a write");
}

#[tokio::test(start_paused = true)]
async fn reads_take_a_round_until_followers_state_their_promises() {
    let cluster = GroupCluster::bootstrapped_with(|cluster| {
        cluster.settings.has_leases = true;
        cluster.settings.feature_version = 5;
    })
    .await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cluster.group(1).read_rounds();
    cluster.get(1, "k", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(cluster.group(1).read_rounds(), before + 1);
}

/// Writes at any new leader while reading at `old`, and asserts that no read is stale. Returns whether a new write was
/// acknowledged while `old` still believed it led.
async fn assert_no_stale_reads(cluster: &GroupCluster, old: u64, during: Duration) -> bool {
    let end = tokio::time::Instant::now() + during;
    let mut is_new = false;
    let mut was_deposed = false;
    while tokio::time::Instant::now() < end {
        if let Some(new) = cluster.leader_now().filter(|new| *new != old && !is_new) {
            let write = tokio::time::timeout(Duration::from_millis(20), cluster.put(new, "k", "new")).await;
            is_new = matches!(write, Ok(Ok(_)));
        }
        let reads = (0..2).map(|_| cluster.get(old, "k", ReadLevel::Linearizable));
        let reads = tokio::time::timeout(Duration::from_millis(10), join_all(reads)).await;
        for found in reads.into_iter().flatten().flatten() {
            let value = found.entry.unwrap().value.unwrap();
            assert!(!is_new || value == "new", "a stale read");
        }
        was_deposed |= is_new && cluster.group(old).status().leader == Some(NodeId(old));
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    was_deposed
}
