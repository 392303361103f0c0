//! Runs the transaction workloads in a simulated world.
//!
//! Coordinators, participants and leases are the product's. The client library needs gRPC, so its protocol for
//! interactive transactions is repeated here, and the library itself is tested on real nodes.

mod client;
mod interactive;

use super::{
    env::rng::SimRng,
    feed::{Spec, spec},
};
use crate::workload::txn::{Bank, Dependencies, Model, Mutexes};
pub(super) use client::SimCluster;
use kvorum_api::Mode;
use std::{sync::Arc, time::Duration};

/// Of a thousand seeds with transactions, those that run a given workload.
const WORKLOAD_PER_MILLE: u32 = 300;

/// Clients start nothing in the last `REST_MS` of each period.
const PERIOD_MS: u64 = 11_000;
const REST_MS: u64 = 2_500;

pub(super) static SPECS: [Spec; 5] = [
    Spec {
        make: |store| Arc::new(Dependencies::new(SimCluster::new(store), Model::ListAppend)),
        ..named("list-append", "list-append.jsonl")
    },
    Spec {
        make: |store| Arc::new(Dependencies::new(SimCluster::new(store), Model::RwRegister)),
        ..named("rw-register", "rw-register.jsonl")
    },
    Spec {
        make: |store| Arc::new(Dependencies::new(SimCluster::new(store), Model::LongFork)),
        ..named("long-fork", "long-fork.jsonl")
    },
    Spec { make: |store| Arc::new(Bank::new(SimCluster::new(store))), ..named("bank", "bank.jsonl") },
    Spec { make: |store| Arc::new(Mutexes(SimCluster::new(store))), ..spec("mutex", Mode::Cp, "mutex.jsonl", "mutex") },
];

const fn named(name: &'static str, file: &'static str) -> Spec {
    Spec { pause: pause_between_bursts, ..spec(name, Mode::Cp, file, name) }
}

/// The transaction part of a scenario.
#[derive(Clone, Debug)]
pub struct TxnScenario {
    pub workloads: Vec<&'static Spec>,
    /// Share of the coordinators' messages that arrive seconds late or lose their reply.
    pub stalled_per_mille: u32,
}

impl TxnScenario {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "transactions");
        let mut workloads: Vec<&Spec> = SPECS.iter().filter(|_| rng.hits(WORKLOAD_PER_MILLE)).collect();
        if workloads.is_empty() {
            workloads.push(&SPECS[0]);
        }
        TxnScenario { workloads, stalled_per_mille: *rng.pick(&[0, 2, 5, 15]) }
    }
}

/// Clients work fast, which makes them conflict, and rest together, which lets groups hibernate.
pub(super) fn pause_between_bursts(rng: &mut SimRng, elapsed: Duration, think_ms: u64) -> Duration {
    let left_ms = PERIOD_MS - elapsed.as_millis() as u64 % PERIOD_MS;
    Duration::from_millis(if left_ms <= REST_MS { left_ms } else { 0 }) + rng.millis(1..think_ms / 5)
}
