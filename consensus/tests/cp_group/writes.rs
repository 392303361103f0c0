//! Tests of write batching, durability and deduplication.

use super::fixture::{GroupCluster, context, increment, put};
use futures::future::join_all;
use kvorum_api::{Effect, NodeId, ReadLevel, Refused, Stamp, WriteError};
use kvorum_consensus::Replicator;
use kvorum_storage::{Outcome, RequestId, command::OperationStatus};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn acknowledged_write_is_applied_by_all_replicas() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let written = cluster.put(leader, "k", "v").await.unwrap();
    assert_eq!(written.receipt.durable_replicas, 2);
    assert_eq!(written.receipt.node, NodeId(leader));
    let Outcome::Written { applied: true, repeated: false, results } = written.outcome else { panic!("{written:?}") };
    assert_eq!(results[0].status, OperationStatus::Applied);
    assert_eq!(written.receipt.version, results[0].version);
    let found = cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap();
    assert_eq!(found.entry.unwrap().value.unwrap(), "v");
    assert!(found.receipt.position >= written.receipt.position);
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn trace_context_reaches_followers() {
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let traced = kvorum_consensus::RequestContext { trace: TRACE.to_owned(), ..context(5_000) };
    cluster.group(leader).write(put("k", "v"), traced).await.unwrap();
    cluster.converged().await;
    let followers: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    assert!(followers.iter().all(|follower| cluster.net.has_seen(*follower, TRACE)));
    assert!(!cluster.net.has_seen(leader, TRACE));
}

#[tokio::test(start_paused = true)]
async fn many_commands_share_an_entry() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let before = group.status().last_log_index;
    let writes = (0..500).map(|n| {
        let group = group.clone();
        let command = put(&format!("k{n}"), "v");
        async move { group.write(command, context(5_000)).await }
    });
    let written = join_all(writes).await;
    assert!(written.iter().all(Result::is_ok));
    let entries = group.status().last_log_index - before;
    assert!(entries <= 10, "500 commands took {entries} entries");
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_write_with_leader_hint() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let refused = cluster.put(cluster.follower_of(leader), "k", "v").await.unwrap_err();
    assert_eq!(refused.effect(), Effect::None);
    let WriteError::NotLeader { leader: Some(hint), .. } = refused else { panic!("{refused:?}") };
    assert_eq!(hint.node, NodeId(leader));
    assert_eq!(hint.address, format!("node{leader}:7100"));
}

/// A write is acknowledged only after it is durable.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_leader_that_loses_power() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let mut acknowledged = Vec::new();
    for round in 0..5 {
        let leader = cluster.leader().await;
        for n in 0..20 {
            let key = format!("k{round}-{n}");
            if cluster.put(leader, &key, "v").await.is_ok() {
                acknowledged.push(key);
            }
        }
        cluster.crash(leader).await;
        cluster.leader().await;
        cluster.start(leader).await;
    }
    assert!(acknowledged.len() >= 80, "{} writes were acknowledged", acknowledged.len());
    for key in acknowledged {
        assert_eq!(cluster.value(&key).await.as_deref(), Some("v"), "{key}");
    }
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_when_all_nodes_lose_power_at_once() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    for n in 0..50 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    for node in 1..=3 {
        cluster.crash(node).await;
    }
    cluster.start_all().await;
    for n in 0..50 {
        assert_eq!(cluster.value(&format!("k{n}")).await.as_deref(), Some("v"), "k{n}");
    }
}

/// A request with an unknown outcome is retried at the next leader under the same id.
#[tokio::test(start_paused = true)]
async fn request_retried_across_leader_change_is_applied_once() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let request =
        RequestId { client: 1, sequence: 1, first_sent: Stamp::from_ms(1_700_000_000_000), lowest_unanswered: 1 };
    let command = increment("n", Some(request));
    let group = cluster.group(leader);
    let first = group.write(command.clone(), context(5_000)).await.unwrap();
    cluster.crash(leader).await;
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let again = retry(&cluster, command).await;
    let Outcome::Written { repeated, results, .. } = again.outcome else { panic!("{again:?}") };
    assert!(repeated);
    let Outcome::Written { results: before, .. } = first.outcome else { panic!("not a write") };
    assert_eq!(results, before);
    assert_eq!(cluster.value("n").await.as_deref(), Some("1"));
}

async fn retry(cluster: &GroupCluster, command: kvorum_storage::WriteCommand) -> kvorum_consensus::WriteResult {
    for _ in 0..100 {
        let leader = cluster.leader().await;
        if let Ok(written) = cluster.group(leader).write(command.clone(), context(5_000)).await {
            return written;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("no write succeeds");
}

/// The proposal queue is bounded in bytes.
#[tokio::test(start_paused = true)]
async fn full_queue_rejects_and_names_its_limit() {
    let mut cluster = GroupCluster::new();
    cluster.budget.queue_bytes_max = 4_096;
    cluster.budget.proposals_in_flight_max = 1;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    let value = "x".repeat(1_000);
    let writes = (0..20).map(|n| {
        let group = cluster.group(leader);
        let command = put(&format!("k{n}"), &value);
        async move { group.write(command, context(5_000)).await }
    });
    let written = join_all(writes).await;
    let refused: Vec<_> = written.into_iter().filter_map(Result::err).collect();
    assert!(!refused.is_empty());
    for error in refused {
        assert_eq!(error, Refused::Overloaded { limit: "queue_bytes_max", max: 4_096 }.into());
        assert_eq!(error.effect(), Effect::None);
    }
}
