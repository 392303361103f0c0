//! Tests of the order of LWW writes: each takes one stamp, above those of the writes that ended before it.

use super::fixture::{ApCluster, delete, session_after, with_ack};
use crate::support::{SHARD, keyspace_of, put};
use futures::future::join_all;
use kvorum_api::{Effect, ReadLevel, SessionToken, Stamp, WriteAck, WriteError, WriteOrder};
use kvorum_consensus::{Replicator as _, RequestContext, net::peers::MessageKind};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep};

const DELAY: Duration = Duration::from_millis(100);

pub(super) async fn start() -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    cluster
}

/// The clock of node 1 is 800 ms ahead of that of node 3, and the two cannot reach each other.
async fn start_skewed() -> ApCluster {
    let cluster = start().await;
    cluster.machines[&1].ahead_ms.store(400, Ordering::SeqCst);
    cluster.machines[&3].ahead_ms.store(-400, Ordering::SeqCst);
    sleep(Duration::from_secs(15)).await;
    cluster.network.cut_pair(1, 3);
    cluster
}

fn delay_requests_of_node_1(cluster: &ApCluster) {
    cluster.network.delay(1, 2, DELAY);
    cluster.network.delay(1, 3, DELAY);
}

#[tokio::test(start_paused = true)]
async fn late_put_does_not_undo_the_delete_that_followed_its_read() {
    let cluster = start().await;
    delay_requests_of_node_1(&cluster);
    let read_and_delete = async {
        while cluster.get(2, "job", ReadLevel::All).await.unwrap().is_none() {}
        cluster.write(2, delete("job"), WriteAck::Quorum).await.unwrap();
        assert_eq!(cluster.get(3, "job", ReadLevel::Quorum).await.unwrap(), None);
    };
    let (written, ()) = tokio::join!(cluster.put(1, "job", "pending", WriteAck::Quorum), read_and_delete);
    written.unwrap();
    assert_eq!(cluster.get(2, "job", ReadLevel::All).await.unwrap(), None);
}

/// The client passes no stamp, as after its restart.
#[tokio::test(start_paused = true)]
async fn later_write_wins_despite_slower_coordinator_clock() {
    for (ack, keys) in [(WriteAck::Quorum, &["k"][..]), (WriteAck::All, &["k"]), (WriteAck::Quorum, &["k", "a"])] {
        let cluster = start_skewed().await;
        cluster.put(1, "k", "first", WriteAck::Quorum).await.unwrap();
        cluster.network.heal();
        let commands = keys.iter().map(|key| put(key, "second", None)).collect();
        let second = cluster.replica(3).write_many(commands, with_ack(ack)).await.remove(0).unwrap();
        assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("second"), "{ack}");
        assert_eq!(Some(cluster.entries(3)[&b"k"[..]].version), second.receipt.version);
    }
}

#[tokio::test(start_paused = true)]
async fn write_does_not_rely_on_a_round_that_was_sent_before_it() {
    let cluster = start_skewed().await;
    cluster.network.delay_replies_from(2, 3, DELAY);
    let later_writes = async {
        sleep(DELAY / 4).await;
        cluster.put(1, "k", "first", WriteAck::Quorum).await.unwrap();
        cluster.put(3, "k", "second", WriteAck::Quorum).await.unwrap();
    };
    let (early, ()) = tokio::join!(cluster.put(3, "k", "early", WriteAck::Quorum), later_writes);
    early.unwrap();
    assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("second"));
}

#[tokio::test(start_paused = true)]
async fn overlapping_writes_take_two_round_trips_each() {
    let cluster = &start().await;
    delay_requests_of_node_1(cluster);
    let round_trips = |number: u32| async move {
        sleep(DELAY / 10 * number).await;
        let began = Instant::now();
        cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
        began.elapsed().div_duration_f64(DELAY)
    };
    let taken = join_all((0..30).map(round_trips)).await;
    assert!(taken.iter().all(|round_trips| (2.0..2.2).contains(round_trips)), "{taken:?}");
}

#[tokio::test(start_paused = true)]
async fn simultaneous_writes_share_a_version_round_and_keep_their_order() {
    let cluster = start().await;
    let written = join_all(["a", "b", "c"].map(|key| cluster.put(1, key, "v", WriteAck::All))).await;
    assert!(written.into_iter().map(|written| written.unwrap().receipt.version).is_sorted());
    let sent = [MessageKind::DigestRead, MessageKind::HighestStamp].map(|kind| cluster.network.departed(kind));
    assert_eq!(sent, [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn write_that_ends_in_its_version_round_has_no_effect() {
    let cluster = start().await;
    delay_requests_of_node_1(&cluster);
    let hurried = RequestContext { timeout: DELAY / 2, ..with_ack(WriteAck::Quorum) };
    let error = cluster.replica(1).write(put("k", "late", None), hurried).await.unwrap_err();
    assert!(matches!(error, WriteError::DeadlineExceeded { effect: Effect::None, .. }), "{error}");
    sleep(3 * DELAY).await;
    cluster.network.cut(&[1]);
    let error = cluster.put(1, "k", "cut off", WriteAck::Quorum).await.unwrap_err();
    assert!(matches!(error, WriteError::TooFewReplicas { living: 1, .. }), "{error}");
    cluster.network.heal();
    assert_eq!(cluster.get(2, "k", ReadLevel::All).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn write_does_not_wait_for_the_round_of_a_stronger_level() {
    let cluster = start().await;
    cluster.network.delay(1, 3, DELAY);
    let weaker = async {
        let began = Instant::now();
        cluster.put(1, "b", "v", WriteAck::Quorum).await.unwrap();
        cluster.put(1, "c", "v", WriteAck::One).await.unwrap();
        assert!(began.elapsed() < DELAY / 2);
        assert_eq!(cluster.entries(1).len(), 2, "the write at all still waits for node 3");
    };
    let (written, ()) = tokio::join!(cluster.put(1, "a", "v", WriteAck::All), weaker);
    written.unwrap();
}

#[tokio::test(start_paused = true)]
async fn write_in_clock_order_takes_one_round_trip() {
    let mut cluster = ApCluster::empty();
    for keyspace in cluster.map.lock().keyspaces.values_mut() {
        keyspace.options.write_order = WriteOrder::Clock;
    }
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    delay_requests_of_node_1(&cluster);
    let began = Instant::now();
    cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    assert!((1.0..1.2).contains(&began.elapsed().div_duration_f64(DELAY)), "{:?}", began.elapsed());
}

/// The shard was written while all clocks were an hour fast, and they are right again.
async fn start_with_versions_ahead() -> ApCluster {
    let mut cluster = start().await;
    for ahead_ms in [3_600_000, 0] {
        for id in 1..=3 {
            cluster.stop(id).await;
            cluster.machines[&id].ahead_ms.store(ahead_ms, Ordering::SeqCst);
        }
        cluster.start_all().await;
        sleep(Duration::from_secs(15)).await;
        cluster.put(1, "another", "v", WriteAck::All).await.expect("all replicas are up");
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn session_orders_its_writes_while_versions_are_ahead_of_the_clocks() {
    let cluster = start_with_versions_ahead().await;
    let degraded = cluster.nodes[&1].status().degraded;
    assert!(degraded.iter().any(|why| why.starts_with("versions_ahead")), "{degraded:?}");
    cluster.network.cut(&[3]);
    cluster.put(1, "cart", "one apple", WriteAck::Quorum).await.unwrap();
    let second = cluster.put(1, "cart", "two apples", WriteAck::Quorum).await.unwrap();
    let token = SessionToken::of(keyspace_of(SHARD), &second.receipt).for_write().expect("the version is ahead");
    let session = Some(SessionToken::decode(&token.encode()).unwrap());
    let in_session = RequestContext { session, ..with_ack(WriteAck::One) };
    cluster.replica(3).write(put("cart", "paid", None), in_session).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!(cluster.get(1, "cart", ReadLevel::One).await.unwrap().as_deref(), Some("paid"));
}

#[tokio::test(start_paused = true)]
async fn forged_token_does_not_put_versions_ahead() {
    let cluster = start().await;
    let mut receipt = cluster.put(1, "k", "v", WriteAck::All).await.unwrap().receipt;
    assert_eq!(SessionToken::of(keyspace_of(SHARD), &receipt).for_write(), None);
    let forged = Stamp::from_ms(receipt.stamp.ms() + 60_000);
    receipt.version.as_mut().unwrap().stamp = forged;
    let refused = cluster.replica(1).write(put("k", "forged", None), session_after(&receipt)).await.unwrap_err();
    assert_eq!(refused.effect(), Effect::None, "{refused}");
    let next = cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    assert!(next.receipt.version.unwrap().stamp < forged);
}
