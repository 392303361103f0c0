//! Workloads of the Redis port's scripts, transactions, pipelines, locks, queues, streams, eviction and Pub/Sub.
//!
//! **Invariant.** A command is sent once, so whatever is applied twice was repeated by a node.

mod appends;
mod cache;
mod locks;
mod pipelines;
mod pubsub;
mod queues;
mod streams;
mod typed;

pub use appends::{Appends, Wrapper};
pub use cache::{BOUNDED_CACHE, FullCache};
pub use locks::Locks;
pub use pipelines::Pipelines;
pub use pubsub::PubSub;
pub use queues::Queues;
pub use streams::Streams;
pub use typed::{TYPED, TypedCounters};

use super::{
    CallError,
    adapter::{Connections, Route, within},
};
use crate::history::Value;
use kvorum_client::Effect;

/// The database of the keyspace `ordered`. It starts with one shard, whose leader is the target `leader` of faults.
const ONE_SHARD_DATABASE: u8 = 3;

/// A command in RESP.
fn encode(words: &[&str]) -> String {
    let mut command = format!("*{}\r\n", words.len());
    for word in words {
        command.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    command
}

/// Sends encoded commands together. Returns the last reply, or the first error.
async fn send(connections: &Connections, route: &Route, commands: &[String]) -> Result<Value, CallError> {
    let mut connection = connections.take(route).await?;
    let exchange = async {
        connection.write(&commands.concat()).await?;
        for _ in 1..commands.len() {
            if let Err(error) = connection.redis_reply().await? {
                // The commands after it may still run.
                return Ok(Err(CallError { effect: Effect::Unknown, ..error }));
            }
        }
        connection.redis_reply().await
    };
    let reply = within(route.deadline, Effect::Unknown, exchange).await??;
    connections.put_back(route, connection);
    Ok(reply)
}

fn unexpected(reply: &Value) -> CallError {
    CallError { reason: format!("unexpected reply: {reply}"), effect: Effect::Unknown }
}
