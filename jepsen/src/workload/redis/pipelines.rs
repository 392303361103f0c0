//! The `redis-pipeline` workload: list-append transactions in one shard, as scripts and as mixed pipelines.
//!
//! Each client stays with one node, so most commands are forwarded to the leader. A pipeline is not atomic: each of its
//! commands is a transaction of the history, concurrent with the others. Their order is checked here.

use super::{
    ONE_SHARD_DATABASE,
    appends::{GROUP_KEYS, GROUP_TRANSACTIONS, Step, call_of, result_of},
    encode,
};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        adapter::{Connections, Protocol, Route, within},
        feed::retry_finally,
    },
};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use kvorum_client::Effect;
use parking_lot::Mutex;
use rand::{RngExt as _, seq::IndexedRandom as _};
use std::{
    io,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::time::Instant;

/// Runs the commands in its argument. Like the scripts of job queues, it uses keys that it does not declare.
const SCRIPT: &str = "
local replies = {}
for i, words in ipairs(cjson.decode(ARGV[1])) do replies[i] = redis.call(unpack(words)) end
return replies";

/// Commands of further kinds, which stand between the transactions of a pipeline and are not in the history.
const FILLERS: &[&[&str]] = &[
    &["SET", "redis-pipeline/filler/string", "1"],
    &["DEL", "redis-pipeline/filler/string"],
    &["INCR", "redis-pipeline/filler/counter"],
    &["HINCRBY", "redis-pipeline/filler/hash", "field", "1"],
    &["EXPIRE", "redis-pipeline/filler/hash", "600"],
];

/// The pipeline workload.
#[derive(Default)]
pub struct Pipelines {
    connections: Connections,
    /// The pipelines that were drawn so far.
    drawn: AtomicU64,
    /// The results of a pipeline whose commands took effect out of order.
    reordered: Mutex<Option<Value>>,
}

fn key(group: u64, index: u64) -> String {
    let kind = if index < GROUP_KEYS / 2 { "list" } else { "string" };
    format!("redis-pipeline/{group}/{index}/{kind}")
}

/// A plain command for one step, and a script for several.
fn command(steps: &[Step]) -> String {
    let suffixes: Vec<String> = steps.iter().map(Step::suffix).collect();
    let mut commands: Vec<Vec<&str>> = Vec::new();
    for (step, suffix) in steps.iter().zip(&suffixes) {
        let key = step.key.as_str();
        commands.push(match (key.ends_with("list"), step.element) {
            (true, Some(_)) => vec!["RPUSH", key, suffix.as_str()],
            (true, None) => vec!["LRANGE", key, "0", "-1"],
            (false, Some(_)) => vec!["APPEND", key, suffix.as_str()],
            (false, None) => vec!["GET", key],
        });
    }
    match commands.as_slice() {
        [words] => encode(words),
        _ => encode(&["EVAL", SCRIPT, "1", &steps[0].key, &serde_json::json!(commands).to_string()]),
    }
}

/// Whether each read of these results has the appends to its key that precede it, and none of those that follow it.
fn is_in_order(results: &[Value]) -> bool {
    let steps: Vec<&[Value]> = results.iter().filter_map(Value::as_list).flatten().filter_map(Value::as_list).collect();
    for (appended_at, append) in steps.iter().enumerate() {
        let [_, key, element @ Value::Int(_)] = *append else { continue };
        for (read_at, read) in steps.iter().enumerate() {
            let [_, read_key, list @ (Value::Nil | Value::List(_))] = *read else { continue };
            let is_seen = list.as_list().unwrap_or_default().contains(element);
            if read_key == key && is_seen != (appended_at < read_at) {
                return false;
            }
        }
    }
    true
}

impl Pipelines {
    /// Sends the commands together, and returns the outcome of each.
    async fn send_all(&self, route: &Route, commands: &[String]) -> Vec<Result<Value, CallError>> {
        let mut connection = match self.connections.take(route).await {
            Ok(connection) => connection,
            Err(error) => return vec![Err(error); commands.len()],
        };
        let mut replies = Vec::new();
        let exchange = async {
            connection.write(&commands.concat()).await?;
            while replies.len() < commands.len() {
                replies.push(connection.redis_reply().await?);
            }
            io::Result::Ok(())
        };
        let ended = within(route.deadline, Effect::Unknown, exchange).await;
        match ended {
            Ok(()) => self.connections.put_back(route, connection),
            Err(error) => replies.resize(commands.len(), Err(error)),
        }
        replies
    }

    /// Returns whether every transaction committed.
    async fn run(&self, caller: &mut Caller, transactions: &[Vec<Step>]) -> bool {
        let route = Route::of(caller, Protocol::Redis).in_database(ONE_SHARD_DATABASE);
        let mut commands = vec![command(&transactions[0])];
        for steps in &transactions[1..] {
            commands.push(encode(FILLERS.choose(&mut caller.rng).expect("there are fillers")));
            commands.push(command(steps));
        }
        let outcomes = async {
            let replies = self.send_all(&route, &commands).await;
            let mut outcomes = Vec::new();
            for (steps, reply) in transactions.iter().zip(replies.into_iter().step_by(2)) {
                outcomes.push(match reply {
                    Ok(reply) if steps.len() == 1 => result_of(steps, &Value::List(vec![reply])),
                    Ok(reply) => result_of(steps, &reply),
                    Err(error) => Err(error),
                });
            }
            outcomes
        };
        let calls: Vec<Call> = transactions.iter().map(Vec::as_slice).map(call_of).collect();
        let results = caller.record_pipeline(&calls, outcomes).await;
        let is_complete = results.len() == transactions.len();
        if !is_in_order(&results) {
            *self.reordered.lock() = Some(Value::List(results));
        }
        is_complete
    }
}

impl Workload for Pipelines {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let group = self.drawn.fetch_add(1, Ordering::Relaxed) / GROUP_TRANSACTIONS;
            let mut transactions = Vec::new();
            for _ in 0..caller.rng.random_range(1..=4) {
                let count = if caller.rng.random_bool(0.4) { 3 } else { 1 };
                let mut steps = Vec::new();
                for _ in 0..count {
                    let index = caller.rng.random_range(0..GROUP_KEYS);
                    let element = if caller.rng.random_bool(0.5) { Some(caller.unique()) } else { None };
                    steps.push(Step { key: key(group, index), element });
                }
                transactions.push(steps);
            }
            self.run(caller, &transactions).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for group in 0..self.drawn.load(Ordering::Relaxed).div_ceil(GROUP_TRANSACTIONS) {
                let began = Instant::now();
                let read = |index| Step { key: key(group, index), element: None };
                let transactions: [Vec<Step>; 1] = [(0..GROUP_KEYS).map(read).collect()];
                while !self.run(caller, &transactions).await {
                    retry_finally(began, "the read of a group of keys").await?;
                }
            }
            if let Some(results) = self.reordered.lock().take() {
                bail!("the commands of a pipeline took effect out of order: {results}");
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_must_see_exactly_the_earlier_appends_of_its_pipeline() {
        let result = |element: Option<i64>, reply: Value| {
            result_of(&[Step { key: key(0, 0), element }], &Value::List(vec![reply])).unwrap()
        };
        let append = result(Some(7), Value::Int(2));
        let with = result(None, Value::List(vec!["5,".into(), "7,".into()]));
        let without = result(None, Value::Nil);
        assert!(is_in_order(&[without.clone(), append.clone(), with.clone()]));
        assert!(!is_in_order(&[append.clone(), without]));
        assert!(!is_in_order(&[with, append]));
    }
}
