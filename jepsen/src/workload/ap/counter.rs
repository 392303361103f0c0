//! The `ap-counter` workload: CRDT counters incremented through several nodes at once. Every increment must count
//! exactly once.

use super::super::{Call, Caller, Workload, caller::CallResult, increment::read_counter, keys::KeyRing};
use crate::{history::Value, real::cluster::LIKES};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::{Get, Increment, ReadLevel, Write, WriteAck};
use rand::RngExt as _;

pub struct ApCounters {
    keys: KeyRing,
}

impl Default for ApCounters {
    fn default() -> Self {
        ApCounters { keys: KeyRing::new("likes/", 4, 400) }
    }
}

/// Discards the returned number: it reflects only one replica and bounds nothing.
async fn run_increment(increment: Write<Increment, kvorum_client::Ap>) -> CallResult {
    let result = increment.await?;
    Ok((Value::Nil, Some(result.written.receipt)))
}

fn read(caller: &Caller, key: &str, node: usize) -> Get {
    caller.keyspace_at(LIKES, node).counters().get(key).level(ReadLevel::Quorum)
}

impl Workload for ApCounters {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = self.keys.pick(&mut caller.rng);
            let node = caller.any_node();
            if caller.rng.random_bool(0.3) {
                let get = read(caller, &key, node);
                let call = Call { level: Some(ReadLevel::Quorum), ..Call::read(key.as_str()) };
                caller.record(call, read_counter(get)).await;
                return;
            }
            let step = caller.rng.random_range(1..=5);
            let counters = caller.keyspace_at(LIKES, node).counters();
            let increment = counters.increment(key.as_str(), step).ack(WriteAck::Quorum);
            caller.record(Call::write("increment", key.as_str(), step), run_increment(increment)).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for key in self.keys.names() {
                let call = Call { level: Some(ReadLevel::Quorum), ..Call::read(key.as_str()) };
                caller.retry_until_ok(call, |caller| read_counter(read(caller, &key, 0))).await?;
            }
            Ok(())
        })
    }
}
