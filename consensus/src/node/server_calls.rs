//! Requests between the servers of two nodes, about state that they keep in memory. The node only carries them.
//!
//! A request is its topic u8, then its body.

use crate::{
    net::{
        peers::{CallError, MessageKind, Outgoing},
        transport::Lane,
    },
    shared::context::NodeContext,
};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, ready};
use kvorum_api::{NodeId, ReplicaId, limits::transfer_time};
use kvorum_storage::journal::NODE_GROUP;
use parking_lot::RwLock;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// What a request is about. The numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Topic {
    /// The body is a Redis `SCAN` cursor u64. The answer is its key, or empty if the node does not know it.
    RedisCursor = 1,
    /// The body lists keyspaces. The answer is how far the node's replicas have built their indexes.
    IndexProgress = 2,
    /// The body is a request of Redis Pub/Sub: published messages, the end of an idle lease, or a listing.
    RedisPubSub = 3,
    /// The body lists keyspaces. The answer is what the node's replicas hold of their bound.
    BoundUsage = 4,
    /// As `BoundUsage`, with history, ages and requests for room. The node answers it.
    ShareUsage = 5,
    /// The body pushes, finds or pulls Redis scripts.
    RedisScripts = 6,
    /// The body is a bounded keyspace. The answer is the node's hits and misses in it.
    BoundLookups = 8,
    /// The body is Redis commands for their shard's leader. A node without a Redis port answers with no bytes.
    RedisBatch = 7,
}

/// A larger batch travels with snapshots, so that those which wait for a commit cannot hold up Raft's messages.
const DATA_LANE_BATCH_BYTES_MAX: usize = 16 << 10;

type Handler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// Sends and answers the requests of one node.
pub struct ServerCalls {
    context: Arc<NodeContext>,
    handlers: RwLock<BTreeMap<u8, Handler>>,
}

impl ServerCalls {
    pub(super) fn new(context: &Arc<NodeContext>) -> Self {
        ServerCalls { context: context.clone(), handlers: RwLock::default() }
    }

    /// Answers the requests of a topic from now on. `handler` must not block.
    pub fn serve(&self, topic: Topic, handler: impl Fn(Bytes) -> Bytes + Send + Sync + 'static) {
        self.serve_async(topic, move |body| ready(handler(body)).boxed());
    }

    /// As [`ServerCalls::serve`], for answers that take time. The future is dropped if the connection breaks.
    pub fn serve_async(
        &self,
        topic: Topic,
        handler: impl Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        self.handlers.write().insert(topic as u8, Box::new(handler));
    }

    /// Sends a request to another node, and returns its answer.
    ///
    /// # Errors
    /// The node did not answer or does not serve the topic.
    pub async fn call(&self, to: NodeId, topic: Topic, body: &[u8], timeout: Duration) -> Result<Bytes, CallError> {
        if let Some(why) = self.context.peers.send_block_reason(MessageKind::Server) {
            return Err(CallError::Unreachable(why));
        }
        let is_bulk = topic == Topic::RedisBatch && body.len() > DATA_LANE_BATCH_BYTES_MAX;
        let request = Outgoing {
            to,
            lane: if is_bulk { Lane::Bulk } else { Lane::Data },
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind: MessageKind::Server,
            payload: [&[topic as u8][..], body].concat().into(),
            timeout,
        };
        // On a slow link, the transport waits for as long as bytes move.
        let wait_max = timeout + transfer_time(body.len());
        let response = tokio::time::timeout(wait_max, self.context.peers.call(request)).await;
        response.map_err(|_| CallError::Timeout(wait_max))?
    }

    pub(super) fn handle(&self, mut payload: Bytes) -> Result<BoxFuture<'static, Bytes>, &'static str> {
        let handlers = self.handlers.read();
        match payload.first().and_then(|topic| handlers.get(topic)) {
            Some(handler) => Ok(handler(payload.split_off(1))),
            // A refusal would leave the sender in doubt.
            None if payload.starts_with(&[Topic::RedisBatch as u8]) => Ok(ready(Bytes::new()).boxed()),
            None => Err("this node does not serve the request's topic"),
        }
    }
}
