//! The `redis-script` and `redis-multi` workloads: list-append transactions on strings in several shards.
//!
//! A transaction that is applied twice leaves a duplicate element. One that is applied in part makes a cycle with the
//! next read of its keys.

use super::{encode, send, unexpected};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        adapter::{Connections, Protocol, Route},
        feed::retry_finally,
        value_of,
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::RngExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// Appends each argument to its key, or reads the key if the argument is empty. It appends by a read and a write, so
/// that a stale read loses an element.
const SCRIPT: &str = "
local replies = {}
for i, key in ipairs(KEYS) do
    replies[i] = redis.call('GET', key) or ''
    if ARGV[i] ~= '' then redis.call('SET', key, replies[i] .. ARGV[i]) end
end
return replies";

pub(super) const GROUP_KEYS: u64 = 8;

/// The transactions that use one group of keys, which keeps the lists short.
pub(super) const GROUP_TRANSACTIONS: u64 = 50;

/// The other keys that a `MULTI` sets. They exceed what one batch takes.
const FILLER_KEYS: usize = 1_100;

/// What makes the steps one transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wrapper {
    Script,
    Multi,
}

/// An append of the element, or a read if there is none.
pub(super) struct Step {
    pub key: String,
    pub element: Option<i64>,
}

impl Step {
    /// What it adds to the stored string.
    pub fn suffix(&self) -> String {
        self.element.map(|element| format!("{element},")).unwrap_or_default()
    }

    /// The step as a history has it. An invocation has no reply yet.
    fn to_value(&self, reply: &Value) -> Value {
        let key = Value::from(self.key.as_str());
        if let Some(element) = self.element {
            return Value::List(vec!["append".into(), key, Value::Int(element)]);
        }
        let stored: String = match reply {
            Value::Nil => return Value::List(vec!["r".into(), key, Value::Nil]),
            Value::List(suffixes) => suffixes.iter().map(Value::to_name).collect(),
            string => string.to_name(),
        };
        let list = Value::List(stored.split_terminator(',').map(|it| value_of(it.as_bytes())).collect());
        Value::List(vec!["r".into(), key, list])
    }
}

/// The invocation of a transaction.
pub(super) fn call_of(steps: &[Step]) -> Call {
    let value = Value::List(steps.iter().map(|step| step.to_value(&Value::Nil)).collect());
    let is_write = steps.iter().any(|step| step.element.is_some());
    Call { operation: "txn", value, is_write, ..Call::default() }
}

/// The result of a transaction, from a list that starts with the replies to its steps.
pub(super) fn result_of(steps: &[Step], reply: &Value) -> Result<Value, CallError> {
    let Some(replies) = reply.as_list().and_then(|replies| replies.get(..steps.len())) else {
        return Err(unexpected(reply));
    };
    Ok(Value::List(steps.iter().zip(replies).map(|(step, reply)| step.to_value(reply)).collect()))
}

/// One of the two workloads.
pub struct Appends {
    wrapper: Wrapper,
    connections: Connections,
    /// The transactions that were drawn so far.
    transactions: AtomicU64,
}

impl Appends {
    pub fn new(wrapper: Wrapper) -> Self {
        Appends { wrapper, connections: Connections::default(), transactions: AtomicU64::new(0) }
    }

    fn key(&self, group: u64, index: u64) -> String {
        let prefix = if self.wrapper == Wrapper::Script { "redis-script" } else { "redis-multi" };
        format!("{prefix}/{group}/{index}")
    }

    fn commands(&self, caller: u64, steps: &[Step]) -> Vec<String> {
        let suffixes: Vec<String> = steps.iter().map(Step::suffix).collect();
        if self.wrapper == Wrapper::Script {
            let count = steps.len().to_string();
            let mut words = vec!["EVAL", SCRIPT, count.as_str()];
            words.extend(steps.iter().map(|step| step.key.as_str()));
            words.extend(suffixes.iter().map(String::as_str));
            return vec![encode(&words)];
        }
        let mut commands = vec![encode(&["MULTI"])];
        for (step, suffix) in steps.iter().zip(&suffixes) {
            match step.element {
                Some(_) => commands.push(encode(&["APPEND", &step.key, suffix])),
                None => commands.push(encode(&["GET", &step.key])),
            }
        }
        for index in 0..FILLER_KEYS {
            commands.push(encode(&["SET", &format!("redis-multi/filler/{caller}/{index}"), "1"]));
        }
        commands.push(encode(&["EXEC"]));
        commands
    }

    /// Returns whether it committed.
    async fn run(&self, caller: &mut Caller, steps: &[Step]) -> bool {
        let route = Route::of(caller, Protocol::Redis);
        let commands = self.commands(caller.number, steps);
        let committed = async {
            let reply = send(&self.connections, &route, &commands).await?;
            result_of(steps, &reply).map(|result| (result, None))
        };
        caller.record_with(call_of(steps), committed).await.is_some()
    }
}

impl Workload for Appends {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let group = self.transactions.fetch_add(1, Ordering::Relaxed) / GROUP_TRANSACTIONS;
            let mut steps = Vec::new();
            for _ in 0..caller.rng.random_range(2..=5) {
                let key = self.key(group, caller.rng.random_range(0..GROUP_KEYS));
                let element = if caller.rng.random_bool(0.5) { Some(caller.unique()) } else { None };
                steps.push(Step { key, element });
            }
            self.run(caller, &steps).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for group in 0..self.transactions.load(Ordering::Relaxed).div_ceil(GROUP_TRANSACTIONS) {
                let began = Instant::now();
                let read = |index| Step { key: self.key(group, index), element: None };
                let steps: Vec<Step> = (0..GROUP_KEYS).map(read).collect();
                while !self.run(caller, &steps).await {
                    retry_finally(began, "the read of a group of keys").await?;
                }
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{Options, Verdict, find, testing::history};

    /// The verdict on a script of unknown outcome that appends to two keys, and a read that finds these strings.
    fn verdict(stored: [&str; 2]) -> Verdict {
        let steps = |element, replies: [Value; 2]| {
            let step = |(key, reply): (&str, Value)| Step { key: key.to_owned(), element }.to_value(&reply);
            Value::List(["x", "y"].into_iter().zip(replies).map(step).collect()).to_json()
        };
        let append = steps(Some(7), [Value::Nil, Value::Nil]);
        let read = steps(None, [Value::Nil, Value::Nil]);
        let found = steps(None, stored.map(Value::from));
        let lines = format!("1-2 c1 txn {append} ?\n3-4 c2 txn {read} {found}");
        (find("list-append").unwrap().run)(&history(&lines), &Options::default()).unwrap().verdict
    }

    #[test]
    fn script_that_is_applied_in_part_or_twice_is_a_violation() {
        assert_eq!(verdict(["7,", "7,"]), Verdict::Ok);
        assert_eq!(verdict(["7,", ""]), Verdict::Violation);
        assert_eq!(verdict(["7,7,", "7,7,"]), Verdict::Violation);
    }
}
