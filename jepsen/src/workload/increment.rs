//! The `increment` workload: increments that return the new value, and linearizable reads.

use super::{
    Call, Caller, Workload,
    caller::{CallResult, run_get},
    keys::KeyRing,
};
use crate::{history::Value, real::cluster::SPREAD};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{Increment, Write};
use rand::RngExt as _;

pub struct Increments {
    keys: KeyRing,
}

impl Default for Increments {
    fn default() -> Self {
        Increments { keys: KeyRing::new("counter/", 6, 150) }
    }
}

pub(super) async fn run_increment(increment: Write<Increment>) -> CallResult {
    let result = increment.await?;
    Ok((Value::Int(result.number), Some(result.written.receipt)))
}

/// Reads a counter; an absent key is zero.
pub(super) async fn read_counter(get: kvorum_client::Get) -> CallResult {
    let (value, receipt) = run_get(get).await?;
    Ok((if value.is_nil() { Value::Int(0) } else { value }, receipt))
}

impl Workload for Increments {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            let keyspace = caller.keyspace(SPREAD);
            if caller.rng.random_bool(0.3) {
                caller.record(Call::read(key.as_str()), read_counter(keyspace.get(key.as_str()))).await;
                return;
            }
            let step = caller.rng.random_range(1..=5);
            let increment = keyspace.increment(key.as_str(), step);
            let result = caller.record(Call::write("increment", key.as_str(), step), run_increment(increment)).await;
            self.keys.record_result(&key, result.as_ref());
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let read = |caller: &Caller| read_counter(caller.keyspace(SPREAD).get(key.as_str()));
                caller.retry_until_ok(Call::read(key.as_str()), read).await?;
            }
            Ok(())
        })
    }
}
