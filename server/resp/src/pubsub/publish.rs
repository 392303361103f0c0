//! `PUBLISH` and `SPUBLISH`. The command only buffers its message in the view, so that a transaction or a script can
//! run it again. The message is authorized before the commit, and sent after it.

use super::{Broker, INVALIDATION_CHANNEL, PEER_TIMEOUT, TURN_MAX, check_name};
use crate::{
    databases::check_assigned,
    publication::{Kind, MESSAGE_OVERHEAD_BYTES, Message, Publication},
    reply::{Code, ELEMENT_BYTES, Error, Reply, Result},
    store::Store,
    view::View,
};
use bytes::Bytes;
use kvorum_api::{NodeId, Permission};
use kvorum_server_core::{
    access::Need,
    frontend::{Cost, Intent},
};
use std::sync::Arc;
use tokio::{
    sync::oneshot,
    task::yield_now,
    time::{Instant, timeout_at},
};

/// The largest payload, which equals the default limit of a value. It is limited because every subscriber's connection
/// copies the payload.
const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// Also `SPUBLISH`.
pub fn publish(view: &mut View<'_>, args: &[Bytes], kind: Kind) -> Result {
    let channel = &args[1];
    let payload = &args[2];
    check_assigned(view.db)?;
    check_name(channel)?;
    if channel == INVALIDATION_CHANNEL {
        return Err(Error::fixed("only the server publishes to __redis__:invalidate: use another channel"));
    }
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(Error::fixed("a message has at most 1 MiB: store it under a key, and publish the key"));
    }
    view.charge(MESSAGE_OVERHEAD_BYTES + view.numbering.count() * ELEMENT_BYTES + channel.len() + payload.len())?;
    // The channel and payload are copied, so that the message does not keep the connection's input buffer alive.
    let channel = Bytes::copy_from_slice(channel);
    let payload = Bytes::copy_from_slice(payload);
    let message = Message { kind, keyspace: String::new(), audience: Vec::new(), channel, payload };
    view.publications.push(Publication { reply: None, command: 0, db: view.db, message });
    Ok(Reply::Integer(0))
}

fn need_to_write<'a>(keyspace: &'a str, channel: &'a [u8]) -> Need<'a> {
    Need { action: Permission::Write, keyspace, prefix: channel }
}

/// Checks the caller's grants and rate, and decides in which keyspaces each message may be received.
pub fn authorize(store: &Store, publications: &mut [Publication]) -> Result<()> {
    if publications.is_empty() {
        return Ok(());
    }
    let server = &*store.server;
    let authorizer = store.caller.authorizer()?;
    let mut intents = Vec::with_capacity(publications.len());
    let mut bytes = 0;
    for Publication { db, message, .. } in publications.iter() {
        intents.push(Intent::Data(need_to_write(&server.databases[*db], &message.channel)));
        bytes += message.channel.len() + message.payload.len();
    }
    let cost = Cost::Requests { count: intents.len() as u64, bytes };
    server.frontend.admit(&authorizer, intents.iter().copied(), cost)?;
    // The subscribers of other nodes would miss the message, and never learn of that if this node stopped.
    if server.broker.is_cut_off() {
        return Err(Error::coded(Code::TryAgain, "this node is cut off from its cluster: publish through another"));
    }
    for Publication { db, message, .. } in publications {
        message.keyspace.clone_from(&server.databases[*db]);
        let keyspaces = store.numbering.assigned().map(|(_, db)| &server.databases[db]);
        let writable = keyspaces.filter(|keyspace| authorizer.allows(need_to_write(keyspace, &message.channel)));
        message.audience = writable.cloned().collect();
    }
    Ok(())
}

/// Sends authorized messages in order, and puts the numbers of their receivers into `replies`. The subscribers of a
/// node that does not answer in time are not counted.
pub async fn send(store: &Store, publications: Vec<Publication>, replies: &mut [Reply]) {
    if publications.is_empty() {
        return;
    }
    let mut dispatcher = Dispatcher::new(store.server.broker.clone());
    let mut sent = Vec::with_capacity(publications.len());
    for publication in publications {
        sent.push((publication.reply, dispatcher.dispatch(publication.message).await));
    }
    let deadline = Instant::now() + PEER_TIMEOUT;
    for (reply, receivers) in sent {
        let count = receivers.count(deadline).await;
        if let Some(index) = reply
            && let Some(reply) = replies.get_mut(index as usize)
        {
            *reply = count;
        }
    }
}

/// Sends consecutive messages without waiting for the other nodes, so that the messages share round trips.
pub struct Dispatcher {
    broker: Arc<Broker>,
    nodes: Vec<NodeId>,
    turn_started: Instant,
}

impl Dispatcher {
    pub fn new(broker: Arc<Broker>) -> Self {
        Dispatcher { nodes: broker.other_nodes(), broker, turn_started: Instant::now() }
    }

    /// Delivers an authorized message to this node's subscribers, and queues it for the other nodes.
    pub async fn dispatch(&mut self, message: Message) -> Receivers {
        metrics::counter!("kv_server_redis_published_total").increment(1);
        let message = Arc::new(message);
        let remote: Vec<_> = self.nodes.iter().filter_map(|node| self.broker.outbound.push(*node, &message)).collect();
        let local = self.broker.registry.deliver(&message);
        if self.turn_started.elapsed() > TURN_MAX {
            yield_now().await;
            self.turn_started = Instant::now();
        }
        Receivers { local, remote }
    }

    /// Whether more than a full batch waits for some node.
    pub fn is_congested(&self) -> bool {
        self.broker.outbound.is_congested()
    }
}

/// The numbers of subscriptions that got a message: on this node, and on each node that is still to answer.
pub struct Receivers {
    local: u64,
    remote: Vec<oneshot::Receiver<u64>>,
}

impl Receivers {
    /// The reply to the message's command. It leaves out the nodes that have not answered by `deadline`.
    pub async fn count(self, deadline: Instant) -> Reply {
        let mut receivers = self.local;
        for count in self.remote {
            if let Ok(Ok(count)) = timeout_at(deadline, count).await {
                receivers += count;
            }
        }
        Reply::Integer(receivers as i64)
    }
}
