//! Delivers a consumer's call to the leader of a shard, on this node or over the peer connections.

use super::{
    leader::{Leader, check_serves, children_of, confirm_leadership, log},
    status::{SinkReports, shard_status},
    wire::{self, Answer, Call, Request, Response, ShardError},
};
use crate::{
    metadata::ShardRow,
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
    replicas::CpReplica,
    replicator::Replicator as _,
};
use kvorum_api::{
    ConsumerId, NodeId, ReplicaId, ShardId,
    limits::{CONSUMER_BATCH_EVENTS_MAX, CONSUMER_LEASE_MS_MAX, CONSUMER_WAIT_MS_MAX},
};
use kvorum_storage::{consumer::ConsumerCommand, journal::NODE_GROUP};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// How long a leader may take for one call, besides the wait that the call asks for.
const TRY_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for a leader's answer to arrive.
const ANSWER_MARGIN: Duration = Duration::from_millis(100);

const PAUSE_STEP: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

pub(super) struct Router {
    pub(super) leader: Arc<Leader>,
    pub(super) sinks: SinkReports,
    /// Where a shard last answered.
    last_nodes: Mutex<BTreeMap<ShardId, NodeId>>,
}

impl Router {
    pub(super) fn new(leader: Leader) -> Self {
        Router { leader: Arc::new(leader), sinks: SinkReports::default(), last_nodes: Mutex::default() }
    }

    /// Calls the shard's leader, and tries again until `deadline`.
    pub(super) async fn call(&self, consumer: ConsumerId, shard: ShardId, call: Call, deadline: Instant) -> Response {
        let mut hint = None;
        let mut tries = 0;
        loop {
            let map = self.leader.metadata.routing_map();
            let node = map.shards.get(&shard).and_then(|row| self.choose_node(row, hint.take(), tries));
            drop(map);
            let response = match node {
                Some(node) => self.try_node(node, consumer, shard, call.clone(), deadline).await,
                None => Err(ShardError::Unavailable("none of its nodes can be reached".to_owned())),
            };
            match &response {
                Err(ShardError::NotLeader(leader)) => hint = *leader,
                Err(ShardError::Unavailable(_)) => {}
                Ok(_) | Err(ShardError::Split(..) | ShardError::Lost) => return response,
            }
            let pause = PAUSE_MAX.min(PAUSE_STEP * tries);
            if Instant::now() + pause >= deadline {
                return response;
            }
            sleep(pause).await;
            tries += 1;
        }
    }

    /// The hint, or at first the best guess; otherwise each live replica in turn.
    fn choose_node(&self, row: &ShardRow, hint: Option<NodeId>, tries: u32) -> Option<NodeId> {
        let mut nodes: Vec<NodeId> = row.replicas.iter().map(|replica| replica.node).collect();
        nodes.retain(|node| !self.leader.context.liveness.is_lost(*node));
        let mut guess = hint;
        if tries == 0 {
            guess = self.last_nodes.lock().get(&row.shard).copied();
            if guess.is_none() {
                let local = self.leader.replicas.get(row.shard.into()).and_then(|replica| replica.status().leader);
                guess = Some(local.unwrap_or(row.preferred_leader));
            }
        }
        match guess {
            Some(node) if nodes.contains(&node) => Some(node),
            _ if nodes.is_empty() => None,
            _ => Some(nodes[tries as usize % nodes.len()]),
        }
    }

    /// One try.
    pub(super) async fn try_node(
        &self,
        node: NodeId,
        consumer: ConsumerId,
        shard: ShardId,
        call: Call,
        deadline: Instant,
    ) -> Response {
        let context = &self.leader.context;
        let wait = if let Call::Wait { wait_ms } = call { Duration::from_millis(wait_ms) } else { Duration::ZERO };
        let timeout = deadline.saturating_duration_since(Instant::now()).min(wait + TRY_TIMEOUT);
        // A large batch must not hold up Raft's messages.
        let lane = if matches!(call, Call::Take { .. }) { Lane::Bulk } else { Lane::Data };
        let revision = self.leader.metadata.map().revision;
        let request = Request { shard, consumer, revision, timeout_ms: timeout.as_millis() as u64, call };
        let response = if node == context.me() {
            self.serve(request).await
        } else {
            if let Some(why) = context.peers.send_block_reason(MessageKind::Consumer) {
                return Err(ShardError::Unavailable(why));
            }
            let answer = context.peers.call(Outgoing {
                to: node,
                lane,
                group: NODE_GROUP,
                from_replica: ReplicaId(0),
                to_replica: ReplicaId(0),
                kind: MessageKind::Consumer,
                payload: request.encode(),
                timeout: timeout + ANSWER_MARGIN,
            });
            let failed = |why: String| ShardError::Unavailable(format!("node {node}: {why}"));
            let answer = answer.await.map_err(|error| failed(error.to_string()))?;
            wire::decode_response(answer).map_err(|error| failed(error.to_string()))?
        };
        if response.is_ok() {
            self.last_nodes.lock().insert(shard, node);
        }
        response
    }

    /// Answers a request on the local replica.
    pub(super) async fn serve(&self, request: Request) -> Response {
        let leader = &self.leader;
        let id = request.consumer;
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.min(u32::MAX.into()));
        let replica = leader.replicas.get(request.shard.into()).ok_or(ShardError::NotLeader(None))?;
        if !matches!(request.call, Call::Ack { .. } | Call::Hold { .. } | Call::Log { .. }) {
            let mut maps = leader.metadata.watch();
            let is_current = timeout_at(deadline, maps.wait_for(|map| map.revision >= request.revision)).await.is_ok();
            if !is_current {
                return Err(ShardError::Unavailable(format!("node {} has an old cluster map", leader.context.me())));
            }
        }
        match request.call {
            Call::Open => leader.open(&replica, id, deadline).await.map(|()| Answer::Flag(true)),
            Call::Wait { wait_ms } => {
                let until = deadline.min(Instant::now() + Duration::from_millis(wait_ms.min(CONSUMER_WAIT_MS_MAX)));
                leader.wait(&replica, id, until).await.map(Answer::Flag)
            }
            Call::Take { events_max, lease_ms } => {
                let events_max = events_max.clamp(1, CONSUMER_BATCH_EVENTS_MAX as u64) as usize;
                let lease = Duration::from_millis(lease_ms.min(CONSUMER_LEASE_MS_MAX));
                leader.take(&replica, id, events_max, lease, deadline).await.map(Answer::Batch)
            }
            Call::Ack { lease } => leader.settle(&replica, id, lease, None).map(Answer::Flag),
            Call::Hold { lease, hold_ms } => {
                // The worker goes on with its batch, so a deposed leader must not answer.
                if hold_ms > 0 {
                    confirm_leadership(&replica, deadline).await?;
                }
                let hold = Duration::from_millis(hold_ms.min(CONSUMER_LEASE_MS_MAX));
                leader.settle(&replica, id, lease, Some(hold)).map(Answer::Flag)
            }
            Call::Wake => confirm_leadership(&replica, deadline).await.map(|_| Answer::Flag(true)),
            Call::Status => self.status(&replica, id, deadline).await,
            Call::Log { run, action } => {
                log(&replica, ConsumerCommand { id: id.0, run, action }, deadline).await?;
                // A child that is sealed too may now be able to release its own children.
                leader.work.notify_one();
                Ok(Answer::Flag(true))
            }
        }
    }

    async fn status(&self, replica: &CpReplica, id: ConsumerId, deadline: Instant) -> Response {
        check_serves(replica)?;
        if replica.is_hibernated() && !replica.is_hibernated_and_current() {
            confirm_leadership(replica, deadline).await?;
        }
        let map = self.leader.metadata.map();
        let status = match map.consumers.get(&id) {
            Some(consumer) => shard_status(&self.leader, &self.sinks, replica, consumer).await,
            None => return Err(ShardError::Unavailable("the consumer was dropped".to_owned())),
        };
        let children = children_of(&map, replica).map(Vec::from);
        Ok(Answer::Status(status, children.unwrap_or_default()))
    }

    /// Drops what it knows about shards and consumers that are gone.
    pub(super) fn forget_ended(&self) {
        let map = self.leader.metadata.map();
        self.last_nodes.lock().retain(|shard, _| map.shards.contains_key(shard));
        self.leader.forget_ended_cursors();
        self.sinks.forget_ended(&self.leader);
    }
}
