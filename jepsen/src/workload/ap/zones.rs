//! The `ap-zones` workload: a keyspace with a replica on every node, which each client uses at `local_quorum`.
//!
//! A client is in the zone of its node. Each zone has registers of its own, and all zones write a few contested keys.
//!
//! **Invariant.** A zone's registers are linearizable, so their reads are recorded without a level. After healing, all
//! zones come to read the same value of every key.

use super::super::{
    Call, Caller, Workload,
    caller::{run_get, run_write},
};
use crate::real::cluster::NODE_TIMEOUT;
use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use kvorum_client::{Ap, Keyspace, WriteAck};
use parking_lot::Mutex;
use rand::RngExt as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The keyspace.
pub const ZONED: &str = "zoned";

const CONTESTED: &str = "contested";

/// Keys retire at this interval, so that writes after a partition do not hide what it has left behind.
const TURN_SECONDS: u64 = 3;

pub struct ApZones {
    begun: Instant,
    written: Mutex<BTreeSet<String>>,
}

impl Default for ApZones {
    fn default() -> Self {
        ApZones { begun: Instant::now(), written: Mutex::default() }
    }
}

fn keyspace_at(caller: &Caller, node: usize) -> Keyspace<Ap> {
    caller.keyspace_at(ZONED, node).leaderless().with_local_quorum()
}

/// A local read repairs no other zone, so the zones must come to agree by themselves.
async fn zones_agree(caller: &Caller, key: &str) -> bool {
    let mut values = BTreeSet::new();
    for node in 0..caller.nodes() {
        let Ok((value, _)) = run_get(keyspace_at(caller, node).get(key)).await else { return false };
        values.insert(value);
    }
    values.len() == 1
}

impl Workload for ApZones {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut counts: BTreeMap<String, u32> = BTreeMap::new();
            for zone in &caller.adapters().zones[..caller.nodes()] {
                *counts.entry(zone.clone()).or_default() += 1;
            }
            let counts: Vec<String> = counts.iter().map(|(zone, count)| format!("{zone}={count}")).collect();
            let line = format!("keyspace create {ZONED} --mode ap --replicas {}", counts.join(","));
            let administrator = caller.adapters().kvctl.clone().context("the run has no administrator")?;
            administrator.kvctl(&line).await
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let node = caller.number as usize % caller.nodes();
            let keyspace = keyspace_at(caller, node);
            let number = self.begun.elapsed().as_secs() / TURN_SECONDS + caller.rng.random_range(0..2_u64);
            let mut key = format!("{}/{number}", caller.adapters().zones[node]);
            if caller.rng.random_bool(0.5) {
                caller.record(Call::read(key.as_str()), run_get(keyspace.get(key.as_str()))).await;
                return;
            }
            if caller.rng.random_ratio(1, 5) {
                key = format!("{CONTESTED}/{number}");
            }
            self.written.lock().insert(key.clone());
            let value = caller.unique();
            let put = keyspace.put(key.as_str(), value.to_string()).ack(WriteAck::LocalQuorum);
            caller.record(Call::write("write", key.as_str(), value), run_write(put)).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let keys = self.written.lock().clone();
            let until = Instant::now() + NODE_TIMEOUT;
            for key in &keys {
                while !zones_agree(caller, key).await {
                    ensure!(Instant::now() < until, "the zones differ on {key:?} for {} s", NODE_TIMEOUT.as_secs());
                    sleep(Duration::from_millis(100)).await;
                }
                // Clocks order the writes of different zones.
                if !key.starts_with(CONTESTED) {
                    let read = |caller: &Caller| run_get(keyspace_at(caller, 0).get(key.as_str()));
                    caller.retry_until_ok(Call::read(key.as_str()), read).await?;
                }
            }
            Ok(())
        })
    }
}
