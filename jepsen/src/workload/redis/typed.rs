//! The `redis-ap-typed` workload: strings, hash fields and scores of an AP keyspace that are incremented through any
//! node, while their keys are prolonged. Every increment must count exactly once.

use super::{encode, send, unexpected};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        adapter::{Connections, Protocol, Route},
        keys::KeyRing,
    },
};
use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use kvorum_client::{Effect, ReadLevel, Receipt};
use rand::RngExt as _;

/// The keyspace, which merges by `typed`.
pub const TYPED: &str = "typed";
const DATABASE: u8 = 5;

/// The keys that hold the fields and the scores. Concurrent writes to one key then also differ in their element.
const HASH: &str = "hash";
const SORTED_SET: &str = "scores";

pub struct TypedCounters {
    connections: Connections,
    counters: [KeyRing; 3],
}

impl Default for TypedCounters {
    fn default() -> Self {
        let counters = ["string/", "field/", "score/"].map(|prefix| KeyRing::new(prefix, 2, 400));
        TypedCounters { connections: Connections::default(), counters }
    }
}

/// The key of a counter, the command that adds `step` to it, and the one that reads it.
fn commands_of<'a>(counter: &'a str, step: &str) -> (&'a str, String, String) {
    match counter.split_once('/') {
        Some(("field", _)) => (HASH, encode(&["HINCRBY", HASH, counter, step]), encode(&["HGET", HASH, counter])),
        Some(("score", _)) => {
            (SORTED_SET, encode(&["ZINCRBY", SORTED_SET, step, counter]), encode(&["ZSCORE", SORTED_SET, counter]))
        }
        _ => (counter, encode(&["INCRBY", counter, step]), encode(&["GET", counter])),
    }
}

fn route(caller: &Caller) -> Route {
    Route::of(caller, Protocol::Redis).in_database(DATABASE)
}

fn read_call(counter: &str) -> Call {
    Call { level: Some(ReadLevel::Quorum), ..Call::read(counter) }
}

impl TypedCounters {
    async fn read(&self, route: Route, counter: &str) -> Result<(Value, Option<Receipt>), CallError> {
        let reply = send(&self.connections, &route, &[commands_of(counter, "0").2]).await?;
        let number = match &reply {
            Value::Nil => Some(0),
            reply => reply.as_int().or_else(|| reply.as_text()?.parse().ok()),
        };
        Ok((Value::Int(number.ok_or_else(|| unexpected(&reply))?), None))
    }
}

impl Workload for TypedCounters {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let administrator = caller.adapters().kvctl.clone().context("the run has no administrator")?;
            administrator.kvctl(&format!("keyspace create {TYPED} --mode ap --merge typed --shard-by hash:2")).await
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let counter = self.counters[caller.rng.random_range(0..self.counters.len())].pick(&mut caller.rng);
            let route = route(caller);
            if caller.rng.random_bool(0.3) {
                caller.record_with(read_call(&counter), self.read(route, &counter)).await;
                return;
            }
            let step: i64 = caller.rng.random_range(1..=5);
            let (key, increment, _) = commands_of(&counter, &step.to_string());
            let mut commands = vec![increment];
            if caller.rng.random_bool(0.3) {
                commands.push(encode(&["EXPIRE", key, "3600"]));
            }
            let is_pipeline = commands.len() > 1;
            let incremented = async {
                // The reply is that of one replica, and bounds nothing.
                match send(&self.connections, &route, &commands).await {
                    Ok(_) => Ok((Value::Nil, None)),
                    Err(error) if is_pipeline => Err(CallError { effect: Effect::Unknown, ..error }),
                    Err(error) => Err(error),
                }
            };
            caller.record_with(Call::write("increment", counter.as_str(), step), incremented).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for counter in self.counters.iter().flat_map(KeyRing::names).collect::<Vec<_>>() {
                caller.retry_until_ok(read_call(&counter), |caller| self.read(route(caller), &counter)).await?;
            }
            Ok(())
        })
    }
}
