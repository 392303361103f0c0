//! The `redis-stream` workload: adds to a stream, reads of its tail, and the deliveries of a consumer group.

use super::{ONE_SHARD_DATABASE, encode, send, unexpected};
use crate::{
    history::Value,
    workload::{
        Call, Caller, Workload,
        adapter::{Connections, Protocol, Route},
        feed::retry_finally,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::time::Instant;

const KEY: &str = "redis-stream/events";
const GROUP: &str = "workers";
const START: &str = "0-0";
const BLOCK_MS: &str = "100";

/// Values are padded to this, so that the stream soon has several pages.
const VALUE_BYTES: usize = 256;

/// The entries that one delivery of the final drain asks for.
const DRAIN_COUNT: i64 = 100;

const ADD_SCRIPT: &str = "return redis.call('XADD', KEYS[1], '*', 'value', ARGV[1])";

/// The stream workload.
#[derive(Default)]
pub struct Streams {
    connections: Connections,
    /// The last id of a recent read.
    tail: Mutex<Option<String>>,
}

fn route_of(caller: &Caller) -> Route {
    Route::of(caller, Protocol::Redis).in_database(ONE_SHARD_DATABASE)
}

/// The reply to `XREAD` or `XREADGROUP` as a list of `[id value]`.
fn entries(reply: &Value) -> Option<Value> {
    let mut pairs = Vec::new();
    if !reply.is_nil() {
        let [stream] = reply.as_list()? else { return None };
        for entry in stream.as_list()?.get(1)?.as_list()? {
            let [id, fields] = entry.as_list()? else { return None };
            pairs.push(Value::List(vec![id.clone(), fields.as_list()?.get(1)?.clone()]));
        }
    }
    Some(Value::List(pairs))
}

/// The ids of entries, or of the reply to `XPENDING`.
fn ids(rows: &Value) -> Option<Vec<Value>> {
    rows.as_list()?.iter().map(|row| row.as_list()?.first().cloned()).collect()
}

impl Streams {
    /// Records a command with its converted reply. One whose wait ran out claims only that it had no effect.
    async fn run(
        &self,
        caller: &mut Caller,
        call: Call,
        words: &[&str],
        convert: fn(&Value) -> Option<Value>,
    ) -> Option<Value> {
        let route = route_of(caller);
        let commands = [encode(words)];
        let is_blocking = words.contains(&"BLOCK");
        let result = async {
            let reply = send(&self.connections, &route, &commands).await?;
            if is_blocking && reply.is_nil() {
                return Ok(None);
            }
            convert(&reply).map(Some).ok_or_else(|| unexpected(&reply))
        };
        caller.record_conditional(call, Box::pin(result)).await
    }

    async fn add(&self, caller: &mut Caller) {
        let value = caller.unique();
        let padded = format!("{value:0VALUE_BYTES$}");
        let words = if caller.rng.random_bool(0.3) {
            ["EVAL", ADD_SCRIPT, "1", KEY, padded.as_str()]
        } else {
            ["XADD", KEY, "*", "value", padded.as_str()]
        };
        self.run(caller, Call::write("xadd", KEY, value), &words, |id| id.as_text().map(Value::from)).await;
    }

    /// Returns the ids of all entries after this one.
    async fn read(&self, caller: &mut Caller, after: &str, wait: &[&str]) -> Option<Vec<Value>> {
        let mut words = vec!["XREAD"];
        words.extend_from_slice(wait);
        words.extend(["STREAMS", KEY, after]);
        let call = Call { operation: "xread", value: after.into(), ..Call::read(KEY) };
        ids(&self.run(caller, call, &words, entries).await?)
    }

    async fn read_tail(&self, caller: &mut Caller, wait: &[&str]) {
        let tail = self.tail.lock().clone();
        let found = self.read(caller, tail.as_deref().unwrap_or(START), wait).await.unwrap_or_default();
        if let Some(last) = found.last() {
            *self.tail.lock() = Some(last.to_name());
        }
    }

    /// Returns the ids of the new entries that the group gave this caller.
    async fn deliver(&self, caller: &mut Caller, count: i64, wait: &[&str]) -> Option<Vec<Value>> {
        let consumer = format!("c{}", caller.number);
        let limit = count.to_string();
        let mut words = vec!["XREADGROUP", "GROUP", GROUP, consumer.as_str(), "COUNT", limit.as_str()];
        words.extend_from_slice(wait);
        words.extend(["STREAMS", KEY, ">"]);
        ids(&self.run(caller, Call::write("xreadgroup", KEY, count), &words, entries).await?)
    }

    /// Leaves some entries pending.
    async fn consume(&self, caller: &mut Caller, wait: &[&str]) {
        let delivered = self.deliver(caller, 2, wait).await.unwrap_or_default();
        if delivered.is_empty() || caller.rng.random_bool(0.3) {
            return;
        }
        let mut words = vec!["XACK", KEY, GROUP];
        words.extend(delivered.iter().filter_map(Value::as_text));
        let call = Call::write("xack", KEY, Value::List(delivered.clone()));
        self.run(caller, call, &words, |count| count.as_int().map(Value::Int)).await;
    }
}

impl Workload for Streams {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            let route = route_of(caller);
            let create = [encode(&["XGROUP", "CREATE", KEY, GROUP, START, "MKSTREAM"])];
            while let Err(error) = send(&self.connections, &route, &create).await {
                if error.reason.starts_with("-BUSYGROUP") {
                    break;
                }
                retry_finally(began, &format!("XGROUP CREATE ({})", error.reason)).await?;
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let wait: &[&str] = if caller.rng.random_bool(0.5) { &["BLOCK", BLOCK_MS] } else { &[] };
            let percentile: u32 = caller.rng.random_range(0..100);
            match percentile {
                0..45 => self.add(caller).await,
                45..65 => self.read_tail(caller, wait).await,
                _ => self.consume(caller, wait).await,
            }
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            while self.read(caller, START, &[]).await.is_none() {
                retry_finally(began, "the read of the stream").await?;
            }
            while self.deliver(caller, DRAIN_COUNT, &[]).await.is_none_or(|delivered| !delivered.is_empty()) {
                retry_finally(began, "the drain of the group").await?;
            }
            let call = Call { operation: "xpending", ..Call::read(KEY) };
            let words = ["XPENDING", KEY, GROUP, "-", "+", "1000000"];
            while self.run(caller, call.clone(), &words, |rows| ids(rows).map(Value::List)).await.is_none() {
                retry_finally(began, "the read of the pending entries").await?;
            }
            Ok(())
        })
    }
}
