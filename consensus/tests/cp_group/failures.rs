//! Tests with unreachable peers and with failing, stalled or full disks.

use super::fixture::{GroupCluster, context, put};
use kvorum_api::{Effect, ReadLevel, WriteError};
use kvorum_consensus::{Replicator, replicator::Role};
use std::time::Duration;

/// A dead peer costs a few messages per second, not a busy loop.
#[tokio::test(start_paused = true)]
async fn dead_peer_does_not_make_the_leader_spin() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let dead = cluster.follower_of(leader);
    cluster.crash(dead).await;
    for n in 0..50 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let before = cluster.net.sent(leader, dead);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let sent = cluster.net.sent(leader, dead) - before;
    assert!((60..=600).contains(&sent), "{sent} messages to a dead peer in a minute");
}

#[tokio::test(start_paused = true)]
async fn silent_peer_does_not_make_the_leader_spin() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let silent = cluster.follower_of(leader);
    cluster.net.delay(leader, silent, Duration::from_secs(3_600));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let before = cluster.net.sent(leader, silent);
    for n in 0..50 {
        cluster.put(leader, &format!("k{n}"), "v").await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    let sent = cluster.net.sent(leader, silent) - before;
    assert!(sent <= 600, "{sent} messages to a silent peer in a minute");
}

/// After a failed sync a node steps down and acknowledges nothing, but still serves `local` reads.
#[tokio::test(start_paused = true)]
async fn leader_with_failed_sync_steps_down_and_serves_local_reads() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.disks[&leader].journal.fail_next_sync();
    let error = cluster.put(leader, "k", "w").await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown, "{error:?}");
    cluster.eventually("the replica has ended", || cluster.group(leader).status().role == Role::Stopped).await;
    let error = cluster.put(leader, "k", "x").await.unwrap_err();
    assert!(matches!(error, WriteError::Poisoned { effect: Effect::None, .. }), "{error:?}");
    let local = cluster.get(leader, "k", ReadLevel::Local).await.unwrap();
    assert!(local.entry.is_some());
    cluster.eventually("another one leads", || cluster.leader_now().is_some_and(|node| node != leader)).await;
    cluster.crash(leader).await;
    cluster.start(leader).await;
    let value = cluster.value("k").await.unwrap();
    assert!(value == "v" || value == "w", "{value}");
    cluster.converged().await;
}

/// A leader transfers leadership when its sync is overdue by the maximum election timeout.
#[tokio::test(start_paused = true)]
async fn leader_with_stalled_sync_transfers_leadership() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.disks[&leader].journal.stall(true);
    let group = cluster.group(leader);
    // The other two can still commit it, but this node cannot apply what it has not synced.
    let write = async { group.write(put("k", "v"), context(20_000)).await };
    let moved = cluster.eventually("another one leads", || cluster.leader_now().is_some_and(|node| node != leader));
    let (written, ()) = tokio::join!(write, moved);
    assert_ne!(written.map(|_| ()).map_err(|error| error.effect()), Err(Effect::None));
    cluster.disks[&leader].journal.stall(false);
    cluster.running[&leader].journal.run();
    assert_eq!(cluster.value("k").await.as_deref(), Some("v"));
    cluster.converged().await;
}

#[tokio::test(start_paused = true)]
async fn leader_stays_if_all_disks_are_slow() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let term = group.status().term;
    for _ in 0..5 {
        cluster.disks.values().for_each(|disk| disk.journal.stall(true));
        let slow_syncs = async {
            tokio::time::sleep(Duration::from_millis(2_900)).await;
            for (node, disk) in &cluster.disks {
                disk.journal.stall(false);
                cluster.running[node].journal.run();
            }
        };
        let (written, ()) = tokio::join!(group.write(put("k", "v"), context(20_000)), slow_syncs);
        written.unwrap();
    }
    assert_eq!(group.status().term, term);
}

/// A full disk does not poison the follower.
#[tokio::test(start_paused = true)]
async fn full_follower_rejects_data_and_catches_up_later() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let full = cluster.follower_of(leader);
    cluster.running[&full].health.set_disk_full(Some("10 MiB left".into()));
    cluster.put(leader, "k", "v").await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(cluster.get(full, "k", ReadLevel::Local).await.unwrap().entry.is_none());
    assert_eq!(cluster.group(full).status().role, Role::Follower);
    cluster.running[&full].health.set_disk_full(None);
    cluster.converged().await;
    assert!(cluster.get(full, "k", ReadLevel::Local).await.unwrap().entry.is_some());
}

#[tokio::test(start_paused = true)]
async fn full_leader_accepts_only_deletes() {
    let cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    cluster.put(leader, "k", "v").await.unwrap();
    cluster.running[&leader].health.set_disk_full(Some("10 MiB left".into()));
    let error = cluster.put(leader, "k", "w").await.unwrap_err();
    assert!(matches!(error, WriteError::DiskFull { .. }), "{error:?}");
    assert_eq!(error.effect(), Effect::None);
    let delete = kvorum_storage::WriteCommand {
        request: None,
        principal: None,
        operations: vec![kvorum_storage::Operation::Delete {
            key: "k".into(),
            condition: kvorum_storage::command::Condition::Always,
            return_previous: false,
        }],
    };
    cluster.group(leader).write(delete, context(5_000)).await.unwrap();
}

/// Apply waits for the journal, so a stalled one stands in for a slow engine.
#[tokio::test(start_paused = true)]
async fn follower_that_cannot_apply_takes_a_bounded_backlog() {
    let cluster = GroupCluster::bootstrapped_with(|cluster| cluster.budget.queue_bytes_max = 2 << 10).await;
    let leader = cluster.leader().await;
    let slow = cluster.follower_of(leader);
    let last_index = |node: u64| {
        let journal: &dyn kvorum_storage::Journal = &*cluster.running[&node].journal;
        journal.group(super::fixture::SPEC.shard.into()).entries.unwrap().1
    };
    cluster.disks[&slow].journal.stall(true);
    for _ in 0..60 {
        cluster.put(leader, "k", &"v".repeat(500)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert!(last_index(slow) + 30 < last_index(leader), "{} of {}", last_index(slow), last_index(leader));
    cluster.disks[&slow].journal.stall(false);
    cluster.running[&slow].journal.run();
    cluster.converged().await;
}
