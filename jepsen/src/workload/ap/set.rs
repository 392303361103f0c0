//! The `ap-set` workload: grow-only CRDT sets, written on all sides of a partition. In the end every replica must have
//! all elements without read repair.

use super::super::{
    Call, Caller, Workload,
    caller::{CallResult, run_write, value_of},
};
use crate::{history::Value, real::cluster::TAGS};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use kvorum_client::{Get, ReadLevel, WriteAck};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Approximate size at which a new set is started, because each add sends the whole set.
const ELEMENTS_MAX: u64 = 100;

/// Time for the replicas to converge after healing.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Replicas of a set.
const REPLICAS: usize = 3;

/// Sets whose adds are acknowledged by one replica.
#[derive(Default)]
pub struct ApSets {
    adds: AtomicU64,
}

async fn read_set(get: Get) -> CallResult {
    let reply = get.await?;
    let elements = reply.values().iter().map(|element| value_of(element)).collect();
    Ok((Value::List(elements), Some(reply.receipt)))
}

impl ApSets {
    /// A read of one replica's own state.
    fn local_get(caller: &Caller, set: &str, node: usize) -> Get {
        caller.keyspace_at(TAGS, node).sets().get(set).level(ReadLevel::One)
    }
}

impl Workload for ApSets {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let set = format!("tags/{}", self.adds.fetch_add(1, Ordering::Relaxed) / ELEMENTS_MAX);
            let element = caller.unique();
            let node = caller.any_node();
            let add = caller.keyspace_at(TAGS, node).sets().add(set.as_str(), element.to_string()).ack(WriteAck::One);
            caller.record(Call::write("add", set, element), run_write(add)).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let sets = self.adds.load(Ordering::Relaxed) / ELEMENTS_MAX;
            let until = Instant::now() + CONVERGE_TIMEOUT;
            for set in (0..=sets).map(|set| format!("tags/{set}")) {
                loop {
                    // Key by the responding node: the client may have contacted another one, and some nodes have no
                    // replica.
                    let mut by_node = BTreeMap::new();
                    for node in 0..caller.nodes() {
                        if let Ok((value, Some(receipt))) = read_set(ApSets::local_get(caller, &set, node)).await {
                            by_node.insert(receipt.node, value);
                        }
                    }
                    let mut values = by_node.values();
                    let first = values.next();
                    if by_node.len() >= REPLICAS && values.all(|other| Some(other) == first) {
                        break;
                    }
                    if Instant::now() > until {
                        let nodes = by_node.len();
                        let after = CONVERGE_TIMEOUT.as_secs();
                        bail!(
                            "{set:?} has not converged on {REPLICAS} nodes {after} s after healing ({nodes} responded)"
                        );
                    }
                    sleep(Duration::from_millis(100)).await;
                }
                for node in 0..caller.nodes() {
                    let read = |caller: &Caller| read_set(ApSets::local_get(caller, &set, node));
                    caller
                        .retry_until_ok(Call { level: Some(ReadLevel::One), ..Call::read(set.as_str()) }, read)
                        .await?;
                }
            }
            Ok(())
        })
    }
}
