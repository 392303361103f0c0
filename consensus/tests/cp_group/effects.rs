//! Tests that every write error reports the correct `Effect`.

use super::fixture::{GroupCluster, context, increment};
use kvorum_api::{Effect, ReadError, ReadLevel, WriteError};
use kvorum_consensus::Replicator;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn proposed_write_without_result_has_unknown_effect() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.net.isolate(leader);
    let error = cluster.group(leader).write(increment("n", None), context(500)).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert!(matches!(error, WriteError::DeadlineExceeded { .. }), "{error:?}");
}

/// A leader without a recent quorum acknowledgement confirms first. If that fails, nothing was appended.
#[tokio::test(start_paused = true)]
async fn leader_without_majority_rejects_before_appending() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.net.isolate(leader);
    // The lease expires. This node does not know whether another has been elected.
    tokio::time::sleep(Duration::from_millis(1_600)).await;
    let before = cluster.group(leader).status().last_log_index;
    let error = cluster.group(leader).write(increment("n", None), context(10_000)).await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error:?}");
    assert!(matches!(error, WriteError::NoQuorum { .. } | WriteError::NotLeader { .. }), "{error:?}");
    assert_eq!(cluster.group(leader).status().last_log_index, before);
}

/// `LeaseExpired` means "confirm with a majority", not "leader unknown", so the write succeeds.
#[tokio::test(start_paused = true)]
async fn leader_with_expired_lease_reconfirms_and_writes() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.net.isolate(leader);
    // Long enough for its lease to expire, and too short for an election.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.net.heal();
    let term = cluster.group(leader).status().term;
    cluster.put(leader, "k", "v").await.unwrap();
    assert_eq!(cluster.group(leader).status().term, term);
}

/// A command still queued at its deadline is withdrawn.
#[tokio::test(start_paused = true)]
async fn write_still_queued_at_deadline_has_no_effect() {
    let mut cluster = GroupCluster::new();
    cluster.budget.proposals_in_flight_max = 1;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    cluster.net.isolate(leader);
    let (first, second) = tokio::join!(group.write(increment("n", None), context(1_000)), async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        group.write(increment("n", None), context(500)).await
    });
    assert_eq!(first.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(second.unwrap_err().effect(), Effect::None);
}

/// Counts increments: acknowledged ones apply once, those with `Effect::None` never, and the rest at most once.
#[tokio::test(start_paused = true)]
async fn effects_are_accurate_across_leader_changes() {
    let cluster = GroupCluster::bootstrapped().await;
    let mut acknowledged = 0;
    let mut unknown = 0;
    for round in 0..60 {
        let leader = cluster.leader().await;
        if round % 6 == 3 {
            let group = cluster.group(leader);
            let write = async {
                let mut results = Vec::new();
                for _ in 0..20 {
                    results.push(group.write(increment("n", None), context(3_000)).await.map(|_| ()));
                }
                results
            };
            let (transferred, results) = tokio::join!(group.transfer_leadership(Duration::from_secs(3)), write);
            assert!(transferred);
            for error in results {
                match error.map_err(|error| error.effect()) {
                    Ok(()) => acknowledged += 1,
                    Err(Effect::Unknown) => unknown += 1,
                    Err(Effect::None) => {}
                }
            }
        }
        if round % 10 == 5 {
            cluster.net.isolate(leader);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        match cluster.group(leader).write(increment("n", None), context(700)).await.map_err(|error| error.effect()) {
            Ok(_) => acknowledged += 1,
            Err(Effect::Unknown) => unknown += 1,
            Err(Effect::None) => {}
        }
        cluster.net.heal();
    }
    cluster.converged().await;
    let counted: u64 = cluster.value("n").await.unwrap().parse().unwrap();
    assert!(acknowledged <= counted && counted <= acknowledged + unknown, "{acknowledged} {counted} {unknown}");
    assert!(acknowledged > 30, "most writes between the faults succeed: {acknowledged}");
}

#[tokio::test(start_paused = true)]
async fn without_majority_only_local_reads_succeed() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.converged().await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    for node in &others {
        cluster.crash(*node).await;
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let error = cluster.put(leader, "k", "w").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error:?}");
    let error = cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap_err();
    assert!(matches!(error, ReadError::NoQuorum { .. } | ReadError::NotLeader { .. }), "{error:?}");
    let found = cluster.get(leader, "k", ReadLevel::Local).await.unwrap();
    assert_eq!(found.entry.unwrap().value.unwrap(), "v");
    assert!(found.receipt.staleness.is_none_or(|staleness| staleness >= Duration::from_secs(9)), "{:?}", found.receipt);
    for node in others {
        cluster.start(node).await;
    }
    assert_eq!(cluster.value("k").await.as_deref(), Some("v"));
}
