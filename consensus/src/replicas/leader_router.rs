//! Finds the leader of a CP shard, for a service that calls it from any node.
//!
//! A call tries one node at a time: the leader that the last answer named, or a guess, or the next live replica. The
//! pause between tries grows. Which answers end the call is the service's decision.

use super::ReplicaRegistry;
use crate::{
    metadata::{ClusterMap, ShardRow},
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
    replicator::Replicator as _,
};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, ShardId, limits::transfer_time};
use kvorum_storage::{StorageError, journal::NODE_GROUP};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// The time for a leader's answer to arrive, so that a call that times out there reports its exact effect.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

const PAUSE_STEP: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The error text of a try for which there is no node.
pub(crate) const NO_NODE: &str = "none of its nodes can be reached";

/// When a call guesses at the leader, and from what. The last resort is the map's preferred leader.
#[derive(Clone, Copy)]
pub(crate) enum Guess {
    /// On the first try: the node that last answered, or the local replica's leader, even if it is hibernated.
    FirstTry,
    /// On every other try that has no hint: the leader of the active local replica, or the node that last answered.
    EveryOtherTry,
}

/// Why a try has no answer from another node.
pub(crate) enum SendError {
    NotSent(String),
    /// The node may have received the call.
    Unanswered(String),
}

/// The time limits of one try.
#[derive(Clone, Copy)]
pub(crate) struct TryLimits {
    /// How long the node may take.
    pub(crate) timeout: Duration,
    /// The deadline of the call, up to which a slow transfer may extend the try.
    pub(crate) deadline: Instant,
}

pub(crate) struct LeaderRouter {
    replicas: Arc<ReplicaRegistry>,
    kind: MessageKind,
    guess: Guess,
    /// Where a shard last answered.
    last_nodes: Mutex<BTreeMap<ShardId, NodeId>>,
}

impl LeaderRouter {
    pub(crate) fn new(replicas: Arc<ReplicaRegistry>, kind: MessageKind, guess: Guess) -> Self {
        LeaderRouter { replicas, kind, guess, last_nodes: Mutex::default() }
    }

    /// Begins a call that may go on until `deadline`.
    pub(crate) fn tries(&self, shard: ShardId, deadline: Instant) -> Tries<'_> {
        Tries { router: self, shard, deadline, count: 0, hint: None }
    }

    /// Sends one try, which may take `timeout` on `node`, and decodes the answer.
    pub(crate) async fn send<T>(
        &self,
        node: NodeId,
        lane: Lane,
        payload: Bytes,
        TryLimits { timeout, deadline }: TryLimits,
        decode: fn(Bytes) -> Result<T, StorageError>,
    ) -> Result<T, SendError> {
        let peers = &self.replicas.context.peers;
        if let Some(why) = peers.send_block_reason(self.kind) {
            return Err(SendError::NotSent(why));
        }
        // On a slow link, the transport waits for as long as bytes move.
        let last_moment = deadline.max(Instant::now()) + 2 * ANSWER_MARGIN + transfer_time(payload.len());
        let answer = peers.call(Outgoing {
            to: node,
            lane,
            group: NODE_GROUP,
            from_replica: ReplicaId(0),
            to_replica: ReplicaId(0),
            kind: self.kind,
            payload,
            timeout: timeout + ANSWER_MARGIN,
        });
        let unanswered = |why: String| SendError::Unanswered(format!("node {node}: {why}"));
        let Ok(answer) = timeout_at(last_moment, answer).await else {
            return Err(unanswered("no answer before the deadline".to_owned()));
        };
        let answer = answer.map_err(|error| unanswered(error.to_string()))?;
        decode(answer).map_err(|error| unanswered(error.to_string()))
    }

    pub(crate) fn note_answer(&self, shard: ShardId, node: NodeId) {
        self.last_nodes.lock().insert(shard, node);
    }

    pub(crate) fn forget_dropped_shards(&self, map: &ClusterMap) {
        let mut last_nodes = self.last_nodes.lock();
        if last_nodes.len() > map.shards.len() {
            last_nodes.retain(|shard, _| map.shards.contains_key(shard));
        }
    }

    pub(crate) fn live_leader(&self, row: &ShardRow) -> Option<NodeId> {
        let leader = match self.replicas.get(row.shard.into()) {
            Some(replica) => replica.node_of(replica.group()?.core.known_leader().1?)?,
            None => self.guess_leader(row),
        };
        let is_member = row.replicas.iter().any(|replica| replica.node == leader);
        if is_member && !self.replicas.context.liveness.is_lost(leader) { Some(leader) } else { None }
    }

    fn guess_leader(&self, row: &ShardRow) -> NodeId {
        let last_node = || self.last_nodes.lock().get(&row.shard).copied();
        let local = || self.replicas.get(row.shard.into());
        let known = match self.guess {
            Guess::FirstTry => last_node().or_else(|| local()?.status().leader),
            Guess::EveryOtherTry => {
                local().and_then(|replica| replica.node_of(replica.group()?.core.known_leader().1?)).or_else(last_node)
            }
        };
        known.unwrap_or(row.preferred_leader)
    }
}

/// The tries of one call.
pub(crate) struct Tries<'a> {
    router: &'a LeaderRouter,
    shard: ShardId,
    deadline: Instant,
    count: u32,
    /// The leader that the last answer named.
    pub(crate) hint: Option<NodeId>,
}

impl Tries<'_> {
    /// The node to try now; `None` if the map lacks the shard, or all its nodes are lost.
    pub(crate) fn next_node(&mut self, map: &ClusterMap) -> Option<NodeId> {
        let row = map.shards.get(&self.shard)?;
        let mut nodes: Vec<NodeId> = row.replicas.iter().map(|replica| replica.node).collect();
        nodes.retain(|node| !self.router.replicas.context.liveness.is_lost(*node));
        let (may_guess, turn) = match self.router.guess {
            Guess::FirstTry => (self.count == 0, self.count),
            Guess::EveryOtherTry => (self.count.is_multiple_of(2), self.count / 2),
        };
        let mut likely = self.hint.take();
        if likely.is_none() && may_guess {
            likely = Some(self.router.guess_leader(row));
        }
        match likely {
            Some(node) if nodes.contains(&node) => Some(node),
            _ if nodes.is_empty() => None,
            _ => Some(nodes[turn as usize % nodes.len()]),
        }
    }

    /// Waits until the next try. Returns false at once if the deadline leaves no time for one.
    pub(crate) async fn pause(&mut self) -> bool {
        let pause = PAUSE_MAX.min(PAUSE_STEP * self.count);
        if Instant::now() + pause >= self.deadline {
            return false;
        }
        sleep(pause).await;
        self.count += 1;
        true
    }
}
