//! Tests of touches: they prolong a key on every replica, and undo neither a put nor a delete.

use super::fixture::{ApCluster, delete};
use crate::support::{put, wait_until};
use bytes::Bytes;
use kvorum_api::{Effect, Feature, ReadLevel, WriteAck, WriteError};
use kvorum_consensus::{metadata::ClusterVersion, net::peers::MessageKind, node::Timing};
use kvorum_storage::{Entry, Operation, Outcome, WriteCommand};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

const GC_GRACE: Duration = Duration::from_secs(20);
const HOUR_MS: u64 = 3_600_000;

async fn start() -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.map.lock().feature_version = ClusterVersion(Feature::Touches.version());
    cluster.timing = Timing { gc_grace: GC_GRACE, ..Timing::default() };
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    cluster
}

/// Returns whether the key was found.
async fn touch(cluster: &ApCluster, id: u64, key: &str, ttl_ms: u64, ack: WriteAck) -> Result<bool, WriteError> {
    let operation =
        Operation::Touch { key: Bytes::copy_from_slice(key.as_bytes()), ttl_ms: Some(ttl_ms), if_version: None };
    let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
    let written = cluster.write(id, command, ack).await?;
    Ok(matches!(written.outcome, Outcome::Written { applied: true, .. }))
}

/// The row, even if the GC may collect it.
fn row(cluster: &ApCluster, id: u64, key: &str) -> Option<Entry> {
    cluster.replica(id).shard().entry(key.as_bytes()).expect("the row can be read")
}

#[tokio::test(start_paused = true)]
async fn touch_at_quorum_prolongs_a_value_that_its_coordinator_has_missed() {
    let cluster = start().await;
    assert!(!touch(&cluster, 1, "k", HOUR_MS, WriteAck::Quorum).await.unwrap());
    assert_eq!(row(&cluster, 1, "k"), None, "a touch of an absent key writes nothing");

    cluster.network.cut_pair(1, 3);
    let written = cluster.write(1, put("k", "v", Some(5_000)), WriteAck::Quorum).await.unwrap();
    assert!(touch(&cluster, 3, "k", HOUR_MS, WriteAck::Quorum).await.unwrap());
    sleep(Duration::from_secs(6)).await;
    assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!(row(&cluster, 1, "k").map(|entry| entry.version), written.receipt.version);

    assert!(touch(&cluster, 2, "k", 1_000, WriteAck::All).await.unwrap());
    sleep(Duration::from_secs(2)).await;
    assert!(!touch(&cluster, 1, "k", HOUR_MS, WriteAck::Quorum).await.unwrap(), "it has expired");
    wait_until("the entry is collected", || (1..=3).all(|id| row(&cluster, id, "k").is_none())).await;
}

#[tokio::test(start_paused = true)]
async fn later_touch_across_a_partition_undoes_no_delete_and_no_put() {
    let cluster = start().await;
    for key in ["deleted", "replaced"] {
        cluster.put(1, key, "old", WriteAck::All).await.unwrap();
    }
    cluster.network.isolate(3);
    cluster.write(1, delete("deleted"), WriteAck::Quorum).await.unwrap();
    cluster.put(1, "replaced", "new", WriteAck::Quorum).await.unwrap();
    sleep(2 * GC_GRACE).await;
    for key in ["deleted", "replaced"] {
        assert_eq!(touch(&cluster, 3, key, HOUR_MS, WriteAck::Quorum).await.unwrap_err().effect(), Effect::None);
        assert!(touch(&cluster, 3, key, HOUR_MS, WriteAck::One).await.unwrap());
    }
    cluster.network.heal();
    cluster.wait_converged().await;
    wait_until("the tombstone is collected", || (1..=3).all(|id| row(&cluster, id, "deleted").is_none())).await;
    let replaced = row(&cluster, 3, "replaced").unwrap();
    assert_eq!((replaced.value, replaced.expires_ms), (Some("new".into()), None));
}

/// Node 3 prolongs the key after it has set its fence, and before it learns that node 1 has cut the key's time short.
#[tokio::test(start_paused = true)]
async fn touch_that_has_missed_a_shorter_expiry_reaches_every_replica() {
    let cluster = start().await;
    cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    touch(&cluster, 1, "k", 1_000, WriteAck::One).await.unwrap();
    let expires_ms = row(&cluster, 1, "k").unwrap().expires_ms.unwrap();
    wait_until("node 3 has a fence", || cluster.replica(3).shard().marks().gc_fence.ms() >= expires_ms).await;
    assert!(touch(&cluster, 3, "k", HOUR_MS, WriteAck::One).await.unwrap());
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    sleep(3 * GC_GRACE).await;
    cluster.wait_converged().await;
    assert_eq!(cluster.get(1, "k", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
}

async fn start_stopped_nodes(cluster: &mut ApCluster) {
    for id in 1..=3 {
        if !cluster.nodes.contains_key(&id) {
            cluster.start(id).await;
        }
    }
}

/// What was acknowledged of a key that is put once.
#[derive(Default)]
struct Acknowledged {
    is_deleted: bool,
    /// Whether the last write that may have had an effect is a touch at `quorum` that gave it an hour.
    is_prolonged: bool,
    /// Whether a delete, or a touch that no quorum has, may beat such a touch.
    is_in_doubt: bool,
}

async fn write_at_random(cluster: &ApCluster, rng: &mut SmallRng, node: u64, key: &str, acked: &mut Acknowledged) {
    let ack = if rng.random() { WriteAck::One } else { WriteAck::Quorum };
    if rng.random_ratio(1, 8) {
        acked.is_deleted |= cluster.write(node, delete(key), ack).await.is_ok();
        acked.is_in_doubt = true;
        return;
    }
    let ttl_ms = if rng.random() { HOUR_MS } else { rng.random_range(1..20_000) };
    match touch(cluster, node, key, ttl_ms, ack).await {
        Ok(true) if ack == WriteAck::Quorum => acked.is_prolonged = ttl_ms == HOUR_MS,
        Ok(false) => {}
        Err(error) if error.effect() == Effect::None => {}
        Ok(true) | Err(_) => acked.is_in_doubt |= ttl_ms < HOUR_MS,
    }
}

#[tokio::test(start_paused = true)]
async fn touches_under_faults_and_gc_converge_and_are_not_lost() {
    let mut prolonged = 0;
    for seed in 0..12 {
        let mut cluster = start().await;
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut keys: BTreeMap<String, Acknowledged> = BTreeMap::new();
        for step in 0..150 {
            let node = rng.random_range(1..=3);
            let key = format!("k{}", step / 10 + rng.random_range(0..2));
            match rng.random_range(0..20) {
                0 if cluster.nodes.len() == 3 => cluster.crash(node).await,
                1 | 2 => start_stopped_nodes(&mut cluster).await,
                3 => cluster.network.isolate(node),
                4 | 5 => cluster.network.heal(),
                6 => cluster.network.lose_requests(MessageKind::Replicate, 3),
                7..=9 => sleep(Duration::from_millis(rng.random_range(0..9_000))).await,
                _ if !cluster.nodes.contains_key(&node) => {}
                _ if let Some(acked) = keys.get_mut(&key) => {
                    write_at_random(&cluster, &mut rng, node, &key, acked).await
                }
                _ => {
                    drop(cluster.write(node, put(&key, "v", Some(15_000)), WriteAck::One).await);
                    keys.insert(key, Acknowledged::default());
                    // A later delete wins by the clock.
                    sleep(Duration::from_millis(5)).await;
                }
            }
        }
        cluster.network.heal();
        cluster.network.lose_requests(MessageKind::Replicate, 0);
        start_stopped_nodes(&mut cluster).await;
        sleep(4 * GC_GRACE).await;
        cluster.wait_converged().await;
        for (key, acked) in keys {
            let is_there = cluster.get(1, &key, ReadLevel::All).await.unwrap().is_some();
            assert!(!(is_there && acked.is_deleted), "seed {seed}: {key} is back");
            let must_be_there = acked.is_prolonged && !acked.is_in_doubt;
            assert!(is_there || !must_be_there, "seed {seed}: the touch of {key} is lost");
            prolonged += usize::from(must_be_there);
            let has_row = |id| row(&cluster, id, &key).is_some();
            wait_until("only live keys have rows", || (1..=3).all(|id| has_row(id) == is_there)).await;
        }
    }
    assert!(prolonged >= 5, "only {prolonged} touches were checked");
}

#[tokio::test(start_paused = true)]
async fn touch_of_a_version_that_was_replaced_leaves_the_new_value_alone() {
    let cluster = start().await;
    let if_version = cluster.put(1, "k", "old", WriteAck::Quorum).await.unwrap().receipt.version;
    cluster.put(2, "k", "new", WriteAck::Quorum).await.unwrap();
    let operations = vec![Operation::Touch { key: "k".into(), ttl_ms: Some(1_000), if_version }];
    cluster.write(3, WriteCommand { request: None, principal: None, operations }, WriteAck::Quorum).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("new"));
}

/// Together the values are larger than one record may be.
#[tokio::test(start_paused = true)]
async fn touches_of_a_large_value_are_spread_over_rounds() {
    let cluster = start().await;
    cluster.put(1, "k", &"v".repeat(1 << 20), WriteAck::All).await.unwrap();
    let touches = (0..24).map(|_| touch(&cluster, 1, "k", HOUR_MS, WriteAck::Quorum));
    for touched in futures::future::join_all(touches).await {
        assert!(!matches!(&touched, Err(error) if error.to_string().contains("record_bytes_max")), "{touched:?}");
    }
}
