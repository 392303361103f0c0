//! Tests of AP writes and reads at each level.

use super::fixture::{ApCluster, delete, session_after, with_ack};
use crate::support::{context, increment, put};
use kvorum_api::{Effect, Mode, ReadError, ReadLevel, WriteAck, WriteError};
use kvorum_consensus::{Replicator as _, RequestContext, net::peers::MessageKind, replicator::Role};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

#[tokio::test(start_paused = true)]
async fn any_replica_coordinates_and_receipt_reports_guarantees() {
    let cluster = ApCluster::start_lww().await;
    for (id, ack) in [(1, WriteAck::One), (2, WriteAck::Quorum), (3, WriteAck::All)] {
        let written = cluster.put(id, "k", &format!("by {id}"), ack).await.unwrap();
        let receipt = written.receipt;
        assert_eq!((receipt.mode, receipt.ack, receipt.node.0), (Mode::Ap, Some(ack), id));
        assert!(receipt.durable_replicas as usize >= ack.needs(3), "{ack}: {receipt:?}");
        assert_eq!(receipt.version.unwrap().actor.node.0, id);
        assert_eq!(cluster.get(id, "k", ReadLevel::One).await.unwrap().as_deref(), Some(&*format!("by {id}")));
    }
    assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("by 3"), "the last one wins");
    assert_eq!(cluster.replica(1).status().role, Role::Replica);
    cluster.wait_converged().await;
}

#[tokio::test(start_paused = true)]
async fn batched_writes_share_one_record() {
    let cluster = ApCluster::start_lww().await;
    let replica = cluster.replica(1);
    let stores = cluster.network.departed(MessageKind::Replicate);
    let commands: Vec<_> = (0..100).map(|number| put(&format!("k{number}"), "v", None)).collect();
    let written = replica.write_many(commands, with_ack(WriteAck::All)).await;
    assert!(written.iter().all(Result::is_ok));
    let versions: std::collections::BTreeSet<_> =
        written.into_iter().map(|written| written.unwrap().receipt.version).collect();
    assert_eq!(versions.len(), 100, "every write has a version of its own");
    assert_eq!(cluster.network.departed(MessageKind::Replicate) - stores, 2, "one message to each of the others");
}

#[tokio::test(start_paused = true)]
async fn unsupported_operations_are_rejected_without_effect() {
    let cluster = ApCluster::start_lww().await;
    let refused = cluster.write(1, increment("n", None), WriteAck::Quorum).await.unwrap_err();
    assert!(refused.to_string().contains("blind puts and deletes"), "{refused}");
    assert_eq!(refused.effect(), Effect::None);
    let mut both = put("a", "1", None);
    both.operations.extend(put("b", "2", None).operations);
    let refused = cluster.write(1, both, WriteAck::Quorum).await.unwrap_err();
    assert!(refused.to_string().contains("one operation at a time"), "{refused}");
    for level in [ReadLevel::Linearizable, ReadLevel::Local] {
        let refused = cluster.get(1, "a", level).await.unwrap_err();
        assert!(refused.to_string().contains("is not offered by a ap keyspace") || refused.to_string().contains("ap"));
    }
    assert_eq!(cluster.entries(1).len(), 0);
}

#[tokio::test(start_paused = true)]
async fn deleted_and_expired_keys_are_not_found() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    cluster.write(2, delete("k"), WriteAck::All).await.unwrap();
    cluster.write(3, put("short", "v", Some(1_000)), WriteAck::All).await.unwrap();
    for (id, level) in [(1, ReadLevel::One), (2, ReadLevel::Quorum), (3, ReadLevel::All)] {
        assert_eq!(cluster.get(id, "k", level).await.unwrap(), None, "{level}");
        assert_eq!(cluster.get(id, "short", level).await.unwrap().as_deref(), Some("v"), "{level}");
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.get(1, "short", ReadLevel::All).await.unwrap(), None);
    let range = kvorum_storage::cp_shard::ScanRange::default();
    let mut rows = cluster.replica(1).scan(range, ReadLevel::One, context(5_000)).await.unwrap();
    assert!(rows.next(usize::MAX, usize::MAX).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_session_reads_its_writes_at_any_replica() {
    let cluster = ApCluster::start_lww().await;
    // The write is not replicated.
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    let written = cluster.put(1, "k", "mine", WriteAck::One).await.unwrap();
    let stale = cluster.get(2, "k", ReadLevel::One).await.unwrap();
    assert_eq!(stale, None, "level one promises nothing");
    let session = session_after(&written.receipt);
    let found = cluster.read(2, "k", ReadLevel::Session, session.clone()).await.unwrap();
    assert_eq!(found.entry.unwrap().value.unwrap(), "mine", "the read fetched it from a peer");
    // The read's own receipt covers the entry too.
    let again = session_after(&found.receipt);
    assert!(cluster.read(3, "k", ReadLevel::Session, again).await.unwrap().entry.is_some());
    cluster.network.cut(&[1]);
    let refused = cluster.read(2, "k", ReadLevel::Session, session).await.unwrap_err();
    assert!(matches!(refused, ReadError::SessionNotCovered { .. }), "{refused}");
}

/// After a quorum read, every later quorum read finds the value.
#[tokio::test(start_paused = true)]
async fn quorum_read_repairs_stale_replicas() {
    let cluster = ApCluster::start_lww().await;
    cluster.network.lose_requests(MessageKind::Replicate, 2);
    cluster.put(1, "k", "new", WriteAck::One).await.unwrap();
    assert!(cluster.entries(2).is_empty() && cluster.entries(3).is_empty());
    cluster.network.cut_pair(2, 3);
    assert_eq!(cluster.get(2, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("new"));
    cluster.network.heal();
    cluster.network.cut(&[1]);
    assert_eq!(cluster.get(3, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn bounded_read_needs_all_replicas() {
    let cluster = ApCluster::start_lww().await;
    let bounded = ReadLevel::Bounded(Duration::from_millis(200));
    cluster.network.lose_requests(MessageKind::Replicate, 2);
    cluster.put(1, "k", "new", WriteAck::One).await.unwrap();
    assert_eq!(cluster.get(2, "k", bounded).await.unwrap().as_deref(), Some("new"));
    cluster.network.cut(&[3]);
    let refused = cluster.get(2, "k", bounded).await.unwrap_err();
    assert!(matches!(refused, ReadError::TooStale { .. }), "{refused}");
}

/// Its stamps could wrongly win or lose against later writes from other nodes.
#[tokio::test(start_paused = true)]
async fn node_with_skewed_clock_does_not_coordinate() {
    let cluster = ApCluster::start_lww().await;
    cluster.machines[&1].ahead_ms.store(-10_000, std::sync::atomic::Ordering::SeqCst);
    sleep(Duration::from_secs(15)).await;
    let refused = cluster.put(1, "k", "v", WriteAck::One).await.unwrap_err();
    assert!(matches!(refused, WriteError::ClockSuspect { .. }), "{refused}");
    cluster.put(2, "k", "v", WriteAck::All).await.unwrap();
}

/// This applies to replicated writes as well as to clients' writes.
#[tokio::test(start_paused = true)]
async fn full_disk_accepts_only_deletes_and_catches_up_later() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "old", "v", WriteAck::All).await.unwrap();
    cluster.nodes[&3].set_disk_full(Some("1 MiB left".to_owned()));
    assert!(matches!(cluster.put(3, "k", "v", WriteAck::All).await, Err(WriteError::DiskFull { .. })));
    let redirected = cluster.put(3, "k", "v", WriteAck::Quorum).await.unwrap_err();
    assert_eq!(redirected.retry(), kvorum_api::Retry::Elsewhere, "{redirected}");
    cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    cluster.write(1, delete("old"), WriteAck::All).await.unwrap();
    assert!(!cluster.entries(3).contains_key(&b"k"[..]));
    cluster.nodes[&3].set_disk_full(None);
    cluster.wait_converged().await;
    assert_eq!(cluster.get(3, "k", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
}

/// A session that did not read an unreplicated write can still be served after that replica is lost.
#[tokio::test(start_paused = true)]
async fn session_does_not_depend_on_unreplicated_writes_it_never_read() {
    let mut cluster = ApCluster::start_lww().await;
    cluster.put(1, "old", "v", WriteAck::All).await.unwrap();
    cluster.network.cut(&[1]);
    cluster.put(1, "alone", "v", WriteAck::One).await.unwrap();
    let old = cluster.read(1, "old", ReadLevel::One, context(5_000)).await.unwrap().receipt;
    let alone = cluster.read(1, "alone", ReadLevel::One, context(5_000)).await.unwrap().receipt;
    cluster.crash(1).await;
    let found = cluster.read(2, "old", ReadLevel::Session, session_after(&old)).await.unwrap();
    assert!(found.entry.is_some());
    let refused = cluster.read(2, "old", ReadLevel::Session, session_after(&alone)).await.unwrap_err();
    assert!(matches!(refused, ReadError::SessionNotCovered { .. }), "{refused}");
    cluster.start(1).await;
    cluster.network.heal();
    cluster.wait_converged().await;
    assert!(cluster.read(2, "old", ReadLevel::Session, session_after(&alone)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn write_outlasts_stalled_disks_within_its_deadline() {
    for ack in [WriteAck::Quorum, WriteAck::All] {
        for (stall_s, timeout_ms) in [(3, 5_000), (20, 30_000)] {
            let cluster = ApCluster::start_lww().await;
            let stall = async {
                cluster.stall(&[2, 3], true);
                sleep(Duration::from_secs(stall_s)).await;
                cluster.stall(&[2, 3], false);
            };
            let replica = cluster.replica(1);
            let write = replica.write(put("k", "v", None), RequestContext { ack, ..context(timeout_ms) });
            let ((), written) = tokio::join!(stall, write);
            written.unwrap();
        }
    }
}

/// Every reply takes longer than the first timeout, and longer than what is left for the resend.
#[tokio::test(start_paused = true)]
async fn write_waits_longer_after_slow_replicas_have_failed_one() {
    for ack in [WriteAck::Quorum, WriteAck::All] {
        let cluster = ApCluster::start_lww().await;
        cluster.network.delay_replies(MessageKind::Replicate, Duration::from_millis(3_500));
        let error = cluster.put(1, "k", "v", ack).await.unwrap_err();
        assert!(matches!(error, WriteError::NotAcknowledged { .. }), "{error}");
        cluster.put(1, "k", "v", ack).await.unwrap();
    }
}

/// Node 2 refuses the first attempt at once, and node 3 stays stalled.
#[tokio::test(start_paused = true)]
async fn resend_also_goes_to_a_replica_that_was_unreachable() {
    let cluster = ApCluster::start_lww().await;
    cluster.stall(&[3], true);
    cluster.network.lose_requests(MessageKind::Replicate, 1);
    let began = Instant::now();
    cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2), "the first attempt has succeeded");
}

/// The two requests share a round.
#[tokio::test(start_paused = true)]
async fn each_write_of_a_round_is_answered_before_its_own_deadline() {
    let cluster = ApCluster::start_lww().await;
    cluster.stall(&[2, 3], true);
    let replica = cluster.replica(1);
    let write = |key, ms| replica.write(put(key, "v", None), RequestContext { ack: WriteAck::Quorum, ..context(ms) });
    let short = async {
        let error = write("short", 5_000).await.unwrap_err();
        assert!(matches!(error, WriteError::NotAcknowledged { durable: 1, .. }), "{error}");
        cluster.stall(&[2, 3], false);
    };
    let ((), long) = tokio::join!(short, write("long", 30_000));
    long.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_is_not_sent_again_once_its_caller_has_gone() {
    let cluster = ApCluster::start_lww().await;
    cluster.stall(&[2, 3], true);
    let replica = cluster.replica(1);
    let write = replica.write(put("k", "v", None), RequestContext { ack: WriteAck::Quorum, ..context(30_000) });
    timeout(Duration::from_secs(1), write).await.unwrap_err();
    let before = cluster.network.departed(MessageKind::Replicate);
    sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster.network.departed(MessageKind::Replicate) - before, 2, "only one hint for each peer");
}
