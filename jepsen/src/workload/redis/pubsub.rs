//! The `redis-pubsub` workload: each client publishes unique numbers on one channel, and subscribes to it.

use super::{encode, send, unexpected};
use crate::{
    history::Value,
    workload::{
        Call, CallError, Caller, Workload,
        adapter::{Connections, Protocol, Route, within},
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use kvorum_client::Effect;

const CHANNEL: &str = "redis-pubsub";

/// The Pub/Sub workload.
#[derive(Default)]
pub struct PubSub {
    publishers: Connections,
    /// They stay subscribed between steps, so that they meet the faults.
    subscribers: Connections,
}

impl PubSub {
    /// Returns the messages that have arrived. The reply to a command marks their end.
    async fn receive(&self, route: &Route) -> Result<Value, CallError> {
        // A second `SUBSCRIBE` could repair a subscription that a fault has broken.
        let command = if self.subscribers.is_open(route) { encode(&["PING"]) } else { encode(&["SUBSCRIBE", CHANNEL]) };
        let mut connection = self.subscribers.take(route).await?;
        within(route.deadline, Effect::None, connection.write(&command)).await?;
        let mut messages = Vec::new();
        loop {
            let reply = within(route.deadline, Effect::None, connection.redis_reply()).await??;
            match reply.as_list() {
                Some([kind, _, message]) if kind.as_text() == Some("message") => messages.push(message.clone()),
                Some([kind, ..]) if matches!(kind.as_text(), Some("subscribe" | "pong")) => break,
                _ => return Err(unexpected(&reply)),
            }
        }
        self.subscribers.put_back(route, connection);
        Ok(Value::List(messages))
    }
}

impl Workload for PubSub {
    fn step<'a>(&'a self, caller: &'a mut Caller) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let route = Route::of(caller, Protocol::Redis);
            // The process changes after an unknown outcome, and the session does not.
            let session = Some(format!("client {}", caller.number));
            let call = Call { operation: "receive", session: session.clone(), ..Call::default() };
            caller.record_with(call, async { Ok((self.receive(&route).await?, None)) }).await;

            let message = caller.unique();
            let commands = [encode(&["PUBLISH", CHANNEL, &message.to_string()])];
            let call = Call { operation: "publish", value: message.into(), session, is_write: true, ..Call::default() };
            caller.record_with(call, async { Ok((send(&self.publishers, &route, &commands).await?, None)) }).await;
        })
    }

    fn final_reads<'a>(&'a self, _caller: &'a mut Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }
}
