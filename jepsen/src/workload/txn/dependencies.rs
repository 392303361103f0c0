//! The workloads whose checks search for dependency cycles: list-append, rw-register and long-fork.
//!
//! Transactions use one group of keys at a time. Each group starts empty, so scans keep meeting absent keys.

use super::{
    GROUP_KEYS, Key, Reads, Step, Store, group,
    steps::{Way, random_scan, read_all},
};
use crate::{
    history::Value,
    workload::{Call, Caller, Workload, feed::retry_finally, value_of},
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// What the keys hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Model {
    /// Lists that only grow.
    ListAppend,
    /// Registers.
    RwRegister,
    /// Registers that are written once, and read together.
    LongFork,
}

/// One of the three workloads.
pub struct Dependencies<S> {
    store: S,
    model: Model,
    /// The writes that were drawn so far.
    writes: AtomicU64,
}

impl<S: Store> Dependencies<S> {
    /// The workload of this model.
    pub fn new(store: S, model: Model) -> Self {
        Dependencies { store, model, writes: AtomicU64::new(0) }
    }

    /// The keys that are in use after this many writes.
    fn keys_after(&self, writes: u64) -> Vec<Key> {
        group(["list", "register", "fork"][self.model as usize], writes / self.writes_per_group())
    }

    fn writes_per_group(&self) -> u64 {
        GROUP_KEYS as u64 * if self.model == Model::LongFork { 1 } else { 12 }
    }

    fn draw(&self, caller: &mut Caller) -> Vec<Step> {
        let keys = self.keys_after(self.writes.load(Ordering::Relaxed));
        let mut steps = Vec::new();
        if self.model == Model::LongFork {
            if caller.rng.random_ratio(2, 3) {
                return read_all(&keys, &mut caller.rng);
            }
            let writes = self.writes.fetch_add(1, Ordering::Relaxed);
            // A stride of 3 visits every key once, and changes the shard or the keyspace each time.
            return vec![Step::Put(self.keys_after(writes).swap_remove(writes as usize * 3 % GROUP_KEYS), 1)];
        }
        for _ in 0..caller.rng.random_range(1..=4) {
            let key = keys[caller.rng.random_range(0..GROUP_KEYS)].clone();
            match (caller.rng.random_range(0..20), self.model) {
                (0..=6, _) => steps.push(Step::Get(key)),
                (7..=9, _) => steps.push(random_scan(&keys, &mut caller.rng)),
                (_, Model::ListAppend) => steps.push(Step::Append(key, caller.unique())),
                (10..=12, _) => steps.push(Step::Put(key, caller.unique())),
                // The read shows which write this one follows.
                _ => steps.extend([Step::Get(key.clone()), Step::Put(key, caller.unique())]),
            }
        }
        self.writes.fetch_add(steps.iter().filter(|step| step.is_write()).count() as u64, Ordering::Relaxed);
        steps
    }

    /// The steps as a history has them. An invocation has no reads yet.
    fn encode(&self, steps: &[Step], reads: Reads) -> Value {
        let decode = |stored: String| match self.model {
            Model::ListAppend => Value::List(stored.split(',').map(|element| value_of(element.as_bytes())).collect()),
            Model::RwRegister | Model::LongFork => value_of(stored.as_bytes()),
        };
        let mut reads = reads.into_iter().map(|read| read.map(decode));
        let mut encoded = Vec::new();
        let mut push = |function: &str, key: &Key, value| {
            encoded.push(Value::List(vec![function.into(), key.name.as_str().into(), value]));
        };
        for step in steps {
            match step {
                Step::Put(key, value) => push("w", key, Value::Int(*value)),
                Step::Append(key, value) => push("append", key, Value::Int(*value)),
                read => read.reads().iter().for_each(|key| push("r", key, reads.next().flatten().unwrap_or_default())),
            }
        }
        Value::List(encoded)
    }

    /// Returns whether it committed.
    async fn run(&self, caller: &mut Caller, steps: &[Step]) -> bool {
        let client = self.store.client(caller);
        let way = Way::draw(steps, &mut caller.rng);
        let value = self.encode(steps, Reads::new());
        let is_write = steps.iter().any(Step::is_write);
        let made = async { Ok(way.run(&client, steps).await?.map(|reads| self.encode(steps, reads))) };
        caller.record_conditional(Call { operation: "txn", value, is_write, ..Call::default() }, made).await.is_some()
    }
}

impl<S: Store> Workload for Dependencies<S> {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.store.prepare(caller))
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let steps = self.draw(caller);
            if self.run(caller, &steps).await
                && let Some(Step::Put(key, _) | Step::Append(key, _)) = steps.iter().find(|step| step.is_write())
                && caller.rng.random_ratio(1, 3)
            {
                // Just after the reply the write may still be an intent.
                self.run(caller, &[Step::Get(key.clone())]).await;
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for writes in (0..=self.writes.load(Ordering::Relaxed)).step_by(self.writes_per_group() as usize) {
                let began = Instant::now();
                let steps = Vec::from_iter(self.keys_after(writes).into_iter().map(Step::Get));
                while !self.run(caller, &steps).await {
                    retry_finally(began, "the read of a group of keys").await?;
                }
            }
            self.store.wait_until_resolved(caller).await
        })
    }
}
