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

/// Every seed from this one on runs transactions and snapshots.
pub(super) const FIRST_DEDICATED_SEED: u64 = 10_000;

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
    /// `Some` for seeds that end in 0 or 9, and for all from 10,000 on. The others include every regression seed.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        if !matches!(seed % 10, 0 | 9) && seed < FIRST_DEDICATED_SEED {
            return None;
        }
        let mut rng = SimRng::new(seed, "transactions");
        let mut workloads: Vec<&Spec> = SPECS.iter().filter(|_| rng.hits(WORKLOAD_PER_MILLE)).collect();
        if workloads.is_empty() {
            workloads.push(&SPECS[0]);
        }
        Some(TxnScenario { workloads, stalled_per_mille: *rng.pick(&[0, 2, 5, 15]) })
    }
}

/// Clients work fast, which makes them conflict, and rest together, which lets groups hibernate.
pub(super) fn pause_between_bursts(rng: &mut SimRng, elapsed: Duration, think_ms: u64) -> Duration {
    let left_ms = PERIOD_MS - elapsed.as_millis() as u64 % PERIOD_MS;
    Duration::from_millis(if left_ms <= REST_MS { left_ms } else { 0 }) + rng.millis(1..think_ms / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_seeds_run_no_transactions() {
        assert!((1..=8).chain([18, 35, 73, 84, 122, 142, 144, 294]).all(|seed| TxnScenario::new(seed).is_none()));
        assert_eq!((1..=200).filter_map(TxnScenario::new).count(), 40);
        assert_eq!((10_000..10_100).filter_map(TxnScenario::new).count(), 100);
    }
}
