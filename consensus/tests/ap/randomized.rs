//! Randomized test: writes, partitions, message loss and crashes in any order, followed by healing.
//!
//! **Invariant.** Afterwards all replicas are equal, and each acknowledged write, or a newer one of its key, is
//! present.

use super::fixture::{ApCluster, delete};
use crate::support::put;
use bytes::Bytes;
use kvorum_api::{Version, WriteAck};
use kvorum_consensus::net::peers::MessageKind;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::sleep;

const SEEDS: u64 = 24;
const STEPS: usize = 120;

/// The newest acknowledged version of each key.
type AckedVersions = BTreeMap<Bytes, Version>;

async fn step(cluster: &mut ApCluster, rng: &mut SmallRng, acked: &mut AckedVersions) {
    let node = rng.random_range(1..=3);
    match rng.random_range(0..20) {
        0 if cluster.nodes.len() == 3 => cluster.crash(node).await,
        1 | 2 => {
            for id in 1..=3 {
                if !cluster.nodes.contains_key(&id) {
                    cluster.start(id).await;
                }
            }
        }
        3 => cluster.network.isolate(node),
        4 => cluster.network.cut_pair(node, node % 3 + 1),
        5 | 6 => cluster.network.heal(),
        7 => cluster.network.lose_replies(MessageKind::Replicate, 2),
        8 => cluster.network.lose_requests(MessageKind::Replicate, 2),
        9 => sleep(Duration::from_millis(rng.random_range(0..4_000))).await,
        _ if !cluster.nodes.contains_key(&node) => {}
        _ => {
            let key = format!("k{}", rng.random_range(0..6));
            let ack = WriteAck::ALL[rng.random_range(0..4)];
            let command = if rng.random_ratio(1, 4) { delete(&key) } else { put(&key, "v", None) };
            if let Ok(written) = cluster.write(node, command, ack).await {
                let version = written.receipt.version.expect("a write has a version");
                let newest = acked.entry(key.into()).or_default();
                *newest = (*newest).max(version);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_acknowledged_write_is_lost_and_replicas_converge() {
    for seed in 0..SEEDS {
        let mut cluster = ApCluster::start_lww().await;
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut acked = AckedVersions::new();
        for _ in 0..STEPS {
            step(&mut cluster, &mut rng, &mut acked).await;
        }
        cluster.network.heal();
        cluster.network.lose_requests(MessageKind::Replicate, 0);
        cluster.network.lose_replies(MessageKind::Replicate, 0);
        for id in 1..=3 {
            if !cluster.nodes.contains_key(&id) {
                cluster.start(id).await;
            }
        }
        cluster.wait_converged().await;
        let held = cluster.entries(1);
        for (key, version) in acked {
            let found = held.get(&key).map(|entry| entry.version);
            assert!(found >= Some(version), "seed {seed}: {key:?} has {found:?}, {version:?} was acknowledged");
        }
    }
}
