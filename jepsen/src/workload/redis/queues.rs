//! The `redis-queue` and `redis-shard-queue` workloads: job queues in lists, with plain and blocking pops and moves.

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
use rand::RngExt as _;
use tokio::time::Instant;

/// Elements are padded to this, so that a backlog is several times what one row holds.
const ELEMENT_BYTES: usize = 64;
const BACKLOG: usize = 1_000;

const BLOCK_SECONDS: &str = "0.1";

/// The elements that one pop of the final drain asks for.
const DRAIN_COUNT: i64 = 100;

struct Queue {
    key: &'static str,
    /// Without one, the queue is mostly empty and blocking pops wait.
    has_backlog: bool,
    /// Whether its consumers move elements to a second list instead of popping them.
    is_moved: bool,
}

const QUEUES: &[Queue] = &[
    Queue { key: "redis-queue/short", has_backlog: false, is_moved: false },
    Queue { key: "redis-queue/long", has_backlog: true, is_moved: false },
    Queue { key: "redis-queue/short-moved", has_backlog: false, is_moved: true },
    Queue { key: "redis-queue/long-moved", has_backlog: true, is_moved: true },
];

impl Queue {
    fn second_list(&self) -> String {
        format!("{}/taken", self.key)
    }

    /// The command that takes one element.
    fn take(&self, is_blocking: bool) -> String {
        let second = self.second_list();
        match (self.is_moved, is_blocking) {
            (false, false) => encode(&["RPOP", self.key]),
            (false, true) => encode(&["BRPOP", self.key, BLOCK_SECONDS]),
            (true, false) => encode(&["LMOVE", self.key, &second, "RIGHT", "LEFT"]),
            (true, true) => encode(&["BLMOVE", self.key, &second, "RIGHT", "LEFT", BLOCK_SECONDS]),
        }
    }

    /// The elements in a reply. That of `BRPOP` also has the key.
    fn elements(&self, reply: &Value) -> Vec<Value> {
        match reply {
            Value::Nil => Vec::new(),
            Value::List(members) => members.iter().flat_map(|member| self.elements(member)).collect(),
            key if key.as_text() == Some(self.key) => Vec::new(),
            element => vec![element.clone()],
        }
    }
}

/// The queue workload.
#[derive(Default)]
pub struct Queues {
    connections: Connections,
    database: u8,
}

impl Queues {
    /// Queues whose moves stay within a shard, and so run at its leader.
    pub fn in_one_shard() -> Self {
        Queues { connections: Connections::default(), database: ONE_SHARD_DATABASE }
    }

    /// Returns whether it was acknowledged.
    async fn push(&self, caller: &mut Caller, queue: &Queue, count: usize) -> bool {
        let route = Route::of(caller, Protocol::Redis).in_database(self.database);
        let elements: Vec<i64> = (0..count).map(|_| caller.unique()).collect();
        let padded: Vec<String> = elements.iter().map(|element| format!("{element:0ELEMENT_BYTES$}")).collect();
        let mut words = vec!["LPUSH", queue.key];
        words.extend(padded.iter().map(String::as_str));
        let commands = [encode(&words)];
        let pushed = async {
            let length = send(&self.connections, &route, &commands).await?;
            if length.as_int().is_none() {
                return Err(unexpected(&length));
            }
            Ok((Value::Nil, None))
        };
        let call = Call::write("push", queue.key, Value::List(elements.into_iter().map(Value::Int).collect()));
        caller.record_with(call, pushed).await.is_some()
    }

    /// Records the elements that the commands return, and returns their number.
    async fn fetch(&self, caller: &mut Caller, queue: &Queue, call: Call, commands: &[String]) -> Option<usize> {
        let route = Route::of(caller, Protocol::Redis).in_database(self.database);
        let fetched = async {
            let reply = send(&self.connections, &route, commands).await?;
            Ok((Value::List(queue.elements(&reply)), None))
        };
        let elements = caller.record_with(call, fetched).await?;
        elements.as_list().map(<[Value]>::len)
    }

    async fn drain(&self, caller: &mut Caller, queue: &Queue) -> Result<()> {
        let began = Instant::now();
        let pop = [encode(&["RPOP", queue.key, &DRAIN_COUNT.to_string()])];
        loop {
            match self.fetch(caller, queue, Call::write("pop", queue.key, DRAIN_COUNT), &pop).await {
                Some(0) => break,
                // Also bounds the drain of a queue that never becomes empty.
                _ => retry_finally(began, "the drain of a queue").await?,
            }
        }
        let read = [
            encode(&["MULTI"]),
            encode(&["LRANGE", queue.key, "0", "-1"]),
            encode(&["LRANGE", &queue.second_list(), "0", "-1"]),
            encode(&["EXEC"]),
        ];
        while self.fetch(caller, queue, Call::read(queue.key), &read).await.is_none() {
            retry_finally(began, "the read of a queue").await?;
        }
        Ok(())
    }
}

impl Workload for Queues {
    fn prepare<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let began = Instant::now();
            for queue in QUEUES {
                while queue.has_backlog && !self.push(caller, queue, BACKLOG).await {
                    retry_finally(began, "the push of a backlog").await?;
                }
            }
            Ok(())
        })
    }

    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let queue = &QUEUES[caller.rng.random_range(0..QUEUES.len())];
            if caller.rng.random_bool(0.35) {
                let count = caller.rng.random_range(1..=2);
                self.push(caller, queue, count).await;
                return;
            }
            let commands = [queue.take(caller.rng.random_bool(0.5))];
            let operation = if queue.is_moved { "move" } else { "pop" };
            self.fetch(caller, queue, Call::write(operation, queue.key, Value::Int(1)), &commands).await;
        })
    }

    fn final_reads<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for queue in QUEUES {
                self.drain(caller, queue).await?;
            }
            Ok(())
        })
    }
}
