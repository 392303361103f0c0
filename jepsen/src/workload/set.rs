//! The `set` workload: each element is a key under the set's prefix, and a linearizable scan of their shard must return
//! them all.

use super::{
    Call, Caller, Workload,
    caller::{CallResult, run_write, value_of},
};
use crate::{history::Value, real::cluster::ORDERED};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::Scan;
use rand::RngExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

/// Approximate size at which a new set is started.
const ELEMENTS_MAX: u64 = 200;

const READS_PERCENT: u32 = 25;

#[derive(Default)]
pub struct Set {
    adds: AtomicU64,
}

impl Set {
    fn name(adds: u64) -> String {
        format!("set{}", adds / ELEMENTS_MAX)
    }
}

/// Runs a scan and returns its elements, with the receipt if it covered a single shard.
pub(super) async fn run_scan(scan: Scan) -> CallResult {
    let mut stream = scan.await?;
    let mut elements = Vec::new();
    while let Some(entry) = stream.next().await? {
        elements.push(value_of(&entry.value));
    }
    // No single receipt describes a scan of several shards.
    let receipt = Some(stream.receipts()).filter(|receipts| receipts.len() == 1).and_then(|one| one.first().cloned());
    Ok((Value::List(elements), receipt))
}

impl Workload for Set {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let keyspace = caller.keyspace(ORDERED);
            if caller.rng.random_ratio(READS_PERCENT, 100) {
                let set = Set::name(self.adds.load(Ordering::Relaxed));
                let scan = keyspace.scan().prefix(format!("{set}/"));
                caller.record(Call::read(set), run_scan(scan)).await;
                return;
            }
            let set = Set::name(self.adds.fetch_add(1, Ordering::Relaxed));
            let element = caller.unique();
            let put = keyspace.put(format!("{set}/{element}"), element.to_string());
            caller.record(Call::write("add", set, element), run_write(put)).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let sets = self.adds.load(Ordering::Relaxed) / ELEMENTS_MAX;
            for set in (0..=sets).map(|set| format!("set{set}")) {
                let scan = |caller: &Caller| run_scan(caller.keyspace(ORDERED).scan().prefix(format!("{set}/")));
                caller.retry_until_ok(Call::read(set.as_str()), scan).await?;
            }
            Ok(())
        })
    }
}
