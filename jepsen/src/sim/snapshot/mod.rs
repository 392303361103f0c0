//! Runs the `snapshot` workload in a simulated world.
//!
//! Snapshots, reads at a moment, aggregates, mirrors and the merge of a watch are the product's. Exports and Arrow
//! Flight need gRPC, and are tested on real nodes.

mod client;
mod watch;

use super::{
    env::rng::SimRng,
    feed::{Spec, spec, store::SimStore},
    txn::{SimCluster, pause_between_bursts},
};
use crate::workload::{
    Workload,
    snapshot::{History, KEYSPACES, Settings, Snapshots},
};
use kvorum_api::Mode;
use std::{sync::Arc, time::Duration};

/// The workload's pace does not vary, because it runs beside the others.
const THINK_MS: u64 = 800;

/// Many, so that some get on while others wait for a lock or a leader.
const CLIENTS: u64 = 10;

pub(super) static SPECS: [Spec; 1] = [Spec {
    make: workload,
    pause: |rng, elapsed, _| pause_between_bursts(rng, elapsed, THINK_MS),
    clients: CLIENTS,
    records_clock_faults: true,
    ..spec("snapshot", Mode::Cp, "snapshot.jsonl", "snapshot")
}];

fn workload(store: SimStore) -> Arc<dyn Workload> {
    let settings = settings(&mut store.rng());
    store.workload.trace.event(format_args!("snapshot workload: {settings:?}"));
    Arc::new(Snapshots::new(SimCluster::new(store), settings))
}

fn settings(rng: &mut SimRng) -> Settings {
    let mut histories = Vec::new();
    for keyspace in KEYSPACES {
        if rng.hits(400) {
            let keep = Duration::from_secs(*rng.pick(&[2, 5, 60]));
            let bytes_max = *rng.pick(&[None, None, Some(8 << 10), Some(32 << 10)]);
            histories.push(History { keyspace, keep, bytes_max });
        }
    }
    Settings { histories, keep_ms_max: *rng.pick(&[1_000, 4_000, 10_000]), reads_present: rng.hits(650) }
}
