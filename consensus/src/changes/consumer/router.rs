//! Delivers a consumer's call to the leader of a shard, on this node or over the peer connections.

use super::{
    cursor::Cursor,
    leader::{Leader, check_serves, children_of, confirm_leadership, log},
    status::{SinkReports, shard_status},
    wire::{self, Answer, Call, Request, Response, ShardError},
};
use crate::{
    net::{peers::MessageKind, transport::Lane},
    replicas::{
        CpReplica,
        leader_router::{Guess, LeaderRouter, NO_NODE, SendError, TryLimits},
    },
};
use kvorum_api::{
    ConsumerId, Feature, NodeId, ShardId,
    limits::{CONSUMER_BATCH_EVENTS_MAX, CONSUMER_LEASE_MS_MAX, CONSUMER_WAIT_MS_MAX},
};
use kvorum_storage::consumer::ConsumerCommand;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long a leader may take for one call, besides the wait that the call asks for.
const TRY_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Router {
    pub(super) leader: Arc<Leader>,
    pub(super) sinks: SinkReports,
    leaders: LeaderRouter,
}

impl Router {
    pub(super) fn new(leader: Leader) -> Self {
        let leaders = LeaderRouter::new(leader.replicas.clone(), MessageKind::Consumer, Guess::FirstTry);
        Router { leader: Arc::new(leader), sinks: SinkReports::default(), leaders }
    }

    /// Calls the shard's leader, and tries again until `deadline`.
    pub(super) async fn call(&self, consumer: ConsumerId, shard: ShardId, call: Call, deadline: Instant) -> Response {
        let mut tries = self.leaders.tries(shard, deadline);
        loop {
            let node = tries.next_node(&self.leader.metadata.routing_map());
            let response = match node {
                Some(node) => self.try_node(node, consumer, shard, call.clone(), deadline).await,
                None => Err(ShardError::Unavailable(NO_NODE.to_owned())),
            };
            match &response {
                Err(ShardError::NotLeader(leader)) => tries.hint = *leader,
                Err(ShardError::Unavailable(_)) => {}
                Ok(_) | Err(ShardError::Split(..) | ShardError::Lost) => return response,
            }
            if !tries.pause().await {
                return response;
            }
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
        let wait = if let Call::Wait { wait_ms } = call { Duration::from_millis(wait_ms) } else { Duration::ZERO };
        let timeout = deadline.saturating_duration_since(Instant::now()).min(wait + TRY_TIMEOUT);
        // A large batch must not hold up Raft's messages.
        let lane = if matches!(call, Call::Take { .. }) { Lane::Bulk } else { Lane::Data };
        let revision = self.leader.metadata.map().revision;
        let request = Request { shard, consumer, revision, timeout_ms: timeout.as_millis() as u64, call };
        let response = if node == self.leader.context.me() {
            self.serve(request).await
        } else {
            let limits = TryLimits { timeout, deadline };
            match self.leaders.send(node, lane, request.encode(), limits, wire::decode_response).await {
                Ok(response) => response,
                // Every call may be repeated.
                Err(SendError::NotSent(why) | SendError::Unanswered(why)) => Err(ShardError::Unavailable(why)),
            }
        };
        if response.is_ok() {
            self.leaders.note_answer(shard, node);
        }
        response
    }

    /// Answers a request on the local replica.
    pub(super) async fn serve(&self, request: Request) -> Response {
        let leader = &self.leader;
        let id = request.consumer;
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.min(u32::MAX.into()));
        let replica = leader.replicas.get(request.shard.into()).ok_or(ShardError::NotLeader(None))?;
        if !matches!(request.call, Call::Ack { .. } | Call::NackFrom { .. } | Call::Hold { .. } | Call::Log { .. }) {
            let mut maps = leader.metadata.watch();
            let is_current = timeout_at(deadline, maps.wait_for(|map| map.revision >= request.revision)).await.is_ok();
            if !is_current {
                return Err(ShardError::Unavailable(format!("node {} has an old cluster map", leader.context.me())));
            }
        }
        match request.call {
            Call::Open => leader.open(&replica, id, deadline).await.map(|()| Answer::Done),
            Call::Wait { wait_ms } => {
                let until = deadline.min(Instant::now() + Duration::from_millis(wait_ms.min(CONSUMER_WAIT_MS_MAX)));
                leader.wait(&replica, id, until).await.map(Answer::done_if)
            }
            Call::Take { events_max, lease_ms } => {
                let events_max = events_max.clamp(1, CONSUMER_BATCH_EVENTS_MAX as u64) as usize;
                let lease = Duration::from_millis(lease_ms.min(CONSUMER_LEASE_MS_MAX));
                leader.take(&replica, id, events_max, lease, deadline).await.map(Answer::Batch)
            }
            Call::Ack { lease } => leader.settle(&replica, id, |cursor| cursor.acknowledge(lease)).map(Answer::done_if),
            Call::NackFrom { lease, position } => {
                let give_back = |cursor: &mut Cursor| {
                    cursor.acknowledge_part(lease, &position) && cursor.hold(lease, Duration::ZERO, Instant::now())
                };
                leader.settle(&replica, id, give_back).map(Answer::done_if)
            }
            Call::Hold { lease, hold_ms } => {
                // The worker goes on with its batch, so a deposed leader must not answer.
                if hold_ms > 0 {
                    confirm_leadership(&replica, deadline).await?;
                }
                let hold = Duration::from_millis(hold_ms.min(CONSUMER_LEASE_MS_MAX));
                leader.settle(&replica, id, |cursor| cursor.hold(lease, hold, Instant::now())).map(Answer::done_if)
            }
            Call::Wake => confirm_leadership(&replica, deadline).await.map(|_| Answer::Done),
            Call::Status => self.status(&replica, id, deadline).await,
            Call::Log { run, action } => {
                log(&replica, ConsumerCommand { id: id.0, run, action }, deadline).await?;
                // A child that is sealed too may now be able to release its own children.
                leader.work.notify_one();
                Ok(Answer::Done)
            }
        }
    }

    async fn status(&self, replica: &CpReplica, id: ConsumerId, deadline: Instant) -> Response {
        check_serves(replica)?;
        if replica.is_hibernated() && !replica.is_hibernated_and_current() {
            confirm_leadership(replica, deadline).await?;
        }
        let map = self.leader.metadata.map();
        let mut status = match map.consumers.get(&id) {
            Some(consumer) => shard_status(&self.leader, &self.sinks, replica, consumer).await,
            None => return Err(ShardError::Unavailable("the consumer was dropped".to_owned())),
        };
        if let Some(status) = status.as_mut().filter(|_| !map.has(Feature::BacklogSizes)) {
            status.backlog_percent = 0;
        }
        let children = children_of(&map, replica).map(Vec::from);
        Ok(Answer::Status(status, children.unwrap_or_default()))
    }

    /// Drops what it knows about shards and consumers that are gone.
    pub(super) fn forget_ended(&self) {
        self.leaders.forget_dropped_shards(&self.leader.metadata.map());
        self.leader.forget_ended_cursors();
        self.sinks.forget_ended(&self.leader);
    }
}
