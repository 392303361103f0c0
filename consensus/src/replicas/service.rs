//! The `Replicator` implementation of a CP replica, active or hibernated.
//!
//! **Invariant.** Hibernation affects a request's latency, never its guarantee. A read that the shard alone can serve
//! does not wake the group, nor does a request that a sealed shard refuses.

use super::{
    cp_replica::CpReplica,
    hibernate::{
        gate::GatePermit,
        policy::{WakeMode, Waker, blocked_reason},
        reads::ShardRead,
    },
};
use crate::{
    changes::feed::{Subscription, TRAILING_MAX, check_majority},
    cp::{Group, fence::check_readable, split},
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
    replicator::{
        CommitAge, IndexReader, MultiGetResult, PageReader, ReadResult, ReplicaStatus, Replicator, RequestContext,
        Role, Rows, WriteResult, get_each,
    },
    shared::load::RequestKind,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{Effect, Mode, NodeId, ReadError, ReadLevel, Receipt, ReplicaId, WriteError, error::LeaderHint};
use kvorum_storage::{WriteCommand, cp_shard::ScanRange};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// An idle follower's proof of freshness is up to three heartbeats old.
const TRAILING_HEARTBEATS: u32 = 5;

/// The role a request needs from the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredRole {
    /// The leader.
    Leader,
    /// Any replica in contact with its leader.
    Member,
}

/// Why a request cannot reach the group.
pub(crate) enum AcquireError {
    /// Another node leads it.
    NotLeader(Option<LeaderHint>),
    /// It did not wake in time.
    Timeout,
    /// It was removed or cannot be woken.
    Stopped(String),
}

/// An active group, kept from hibernating while this is held.
pub(crate) struct ActiveGroup<'a> {
    pub(crate) group: Arc<Group>,
    _permit: GatePermit<'a>,
}

impl CpReplica {
    /// Returns the active group within `time_limit`, waking it if necessary.
    pub(crate) async fn acquire_group(
        &self,
        required: RequiredRole,
        time_limit: Duration,
    ) -> Result<ActiveGroup<'_>, AcquireError> {
        timeout(time_limit, self.acquire_group_inner(required, time_limit)).await.unwrap_or(Err(AcquireError::Timeout))
    }

    async fn acquire_group_inner(
        &self,
        required: RequiredRole,
        time_limit: Duration,
    ) -> Result<ActiveGroup<'_>, AcquireError> {
        let permit = self.gate.enter().await;
        if let Some(why) = self.stop_reason() {
            return Err(AcquireError::Stopped(why));
        }
        let group = match self.group() {
            Some(group) => group,
            None => self.wake_for(required).await?,
        };
        self.wait_for_election(&group, time_limit).await;
        Ok(ActiveGroup { group, _permit: permit })
    }

    async fn wake_for(&self, required: RequiredRole) -> Result<Arc<Group>, AcquireError> {
        let mode = match (self.waker(), required) {
            (Waker::Here(mode), _) => mode,
            (Waker::Elsewhere(_), RequiredRole::Leader) if self.record_redirect_and_check_overdue() => {
                WakeMode::Campaign
            }
            (Waker::Elsewhere(node), RequiredRole::Leader) => {
                return Err(AcquireError::NotLeader(self.context.leader_hint(node)));
            }
            (Waker::Elsewhere(node), RequiredRole::Member) => {
                // First the leader, since a follower alone could only wait.
                if let Some(leader) = self.hibernation.leader() {
                    self.request_wake(leader, node, Bytes::new()).await;
                }
                WakeMode::Follow
            }
        };
        self.wake(mode).await.map_err(|error| AcquireError::Stopped(error.to_string()))
    }

    /// Has the group woken in the background, so that its leader brings this replica up to date. All members are asked,
    /// because a replica that lags may not know the last leader; the others refuse.
    pub fn wake_group(self: &Arc<Self>) {
        if self.has_log()
            && let Waker::Here(mode) = self.waker()
        {
            self.spawn_wake(mode);
        }
        let assignment = self.assignment();
        for row in assignment.config.replicas.iter().copied() {
            if row.is_member() && row.replica != self.id && self.context.liveness.is_alive(row.node) {
                let me = self.clone();
                self.context.tasks.spawn(async move { me.request_wake(row.replica, row.node, Bytes::new()).await });
            }
        }
    }

    /// Requests that `replica`, on `node`, wake the group. Without a payload, only the last leader does.
    pub(super) async fn request_wake(&self, replica: ReplicaId, node: NodeId, payload: Bytes) {
        let call = self.context.peers.call(Outgoing {
            to: node,
            lane: Lane::Control,
            group: self.group_id(),
            from_replica: self.id,
            to_replica: replica,
            kind: MessageKind::Wake,
            payload,
            timeout: self.context.timing.election_min,
        });
        if let Err(error) = call.await {
            tracing::debug!(shard = %self.shard_id(), %node, %error, "the node did not wake the group");
        }
    }

    pub(crate) fn write_error(&self, error: AcquireError, deadline: Duration) -> WriteError {
        let shard = self.shard_id();
        match error {
            AcquireError::NotLeader(leader) => WriteError::NotLeader { shard, leader },
            AcquireError::Timeout => WriteError::DeadlineExceeded { shard, deadline, effect: Effect::None },
            AcquireError::Stopped(why) => WriteError::Stopped { shard, why, effect: Effect::None },
        }
    }

    fn read_error(&self, error: AcquireError, deadline: Duration) -> ReadError {
        let shard = self.shard_id();
        match error {
            AcquireError::NotLeader(leader) => ReadError::NotLeader { shard, leader },
            AcquireError::Timeout => ReadError::DeadlineExceeded { shard, deadline },
            AcquireError::Stopped(why) => ReadError::Stopped { shard, why },
        }
    }

    fn is_leading(&self) -> bool {
        self.group().is_some_and(|group| group.core.is_leading())
    }

    #[inline]
    fn count_reads(&self, keys: &[Bytes], level: ReadLevel) {
        let kind = if level == ReadLevel::Linearizable { RequestKind::LeaderRead } else { RequestKind::ReplicaRead };
        self.context.load.count_reads(self.shard_id(), keys, kind, || self.is_leading());
    }

    /// The group that serves a read, or `None` if the hibernated shard can serve it.
    async fn group_for_read(
        &self,
        level: ReadLevel,
        context: &RequestContext,
    ) -> Result<Option<ActiveGroup<'_>>, ReadError> {
        if let Some(sealed) = self.check_sealed(context.timeout).await {
            let why = split::refusal_reason(&sealed);
            return Err(ReadError::StaleEpoch { shard: self.shard_id(), epoch: sealed.epoch(), why });
        }
        let required = match level {
            ReadLevel::Linearizable => RequiredRole::Leader,
            ReadLevel::Local | ReadLevel::Session | ReadLevel::Bounded(_) => RequiredRole::Member,
            // The group refuses these levels with its own error.
            ReadLevel::One | ReadLevel::Quorum | ReadLevel::All => RequiredRole::Member,
        };
        if self.is_hibernated() && (ShardRead { replica: self, level, context }).can_serve() {
            return Ok(None);
        }
        if level != ReadLevel::Local {
            self.hibernation.touch();
        }
        let deadline = context.timeout;
        self.acquire_group(required, deadline).await.map(Some).map_err(|error| self.read_error(error, deadline))
    }
}

/// Deducts the elapsed time from the request's timeout.
fn with_remaining_timeout(context: RequestContext, start: Instant) -> RequestContext {
    RequestContext { timeout: context.timeout.saturating_sub(start.elapsed()), ..context }
}

impl Replicator for CpReplica {
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        self.context.load.count_writes(self.shard_id(), &commands, || self.is_leading());
        Box::pin(async move {
            if let Some(sealed) = self.check_sealed(context.timeout).await {
                return vec![Err(split::refuse_write(self.shard_id(), &sealed)); commands.len()];
            }
            self.hibernation.touch();
            let start = Instant::now();
            let deadline = context.timeout;
            match self.acquire_group(RequiredRole::Leader, deadline).await {
                Ok(active) => active.group.write_many(commands, with_remaining_timeout(context, start)).await,
                Err(cause) => {
                    let error = self.write_error(cause, deadline);
                    vec![Err(error); commands.len()]
                }
            }
        })
    }

    fn get(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        self.count_reads(std::slice::from_ref(&key), level);
        Box::pin(async move {
            let start = Instant::now();
            match self.group_for_read(level, &context).await? {
                Some(active) => active.group.get(key, level, with_remaining_timeout(context, start)).await,
                None => ShardRead { replica: self, level, context: &context }.get(key).await,
            }
        })
    }

    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        Box::pin(async move {
            let start = Instant::now();
            match self.group_for_read(level, &context).await {
                Ok(Some(active)) => {
                    self.count_reads(&keys, level);
                    active.group.get_many(keys, level, with_remaining_timeout(context, start)).await
                }
                Ok(None) => get_each(self, keys, level, context).await,
                Err(error) => MultiGetResult::PerKey(vec![Err(error); keys.len()]),
            }
        })
    }

    fn has_locks(&self) -> bool {
        self.shard.has_locks()
    }

    fn commit_age(&self) -> Option<CommitAge> {
        Some(self.commit_timer.across_shards.age())
    }

    fn write_age(&self) -> Option<CommitAge> {
        Some(self.commit_timer.any_write.age())
    }

    fn index_reader(&self) -> Option<IndexReader> {
        if self.stop_reason().is_some() { None } else { Some(IndexReader(self.shard.clone())) }
    }

    fn page_reader(&self) -> Option<PageReader> {
        if self.stop_reason().is_some() {
            return None;
        }
        Some(PageReader { shard: self.shard.clone(), blocking: self.context.env.blocking.clone() })
    }

    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        Box::pin(async move {
            let start = Instant::now();
            match self.group_for_read(level, &context).await? {
                Some(active) => active.group.scan(range, level, with_remaining_timeout(context, start)).await,
                None => ShardRead { replica: self, level, context: &context }.scan(range).await,
            }
        })
    }

    fn read_barrier(&self, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async move {
            let start = Instant::now();
            // Unlike a linearizable read, a linearizable barrier also works on a follower.
            let routed_as = if level == ReadLevel::Linearizable { ReadLevel::Bounded(Duration::ZERO) } else { level };
            match self.group_for_read(routed_as, &context).await? {
                Some(active) => active.group.read_barrier(level, with_remaining_timeout(context, start)).await,
                None => {
                    let read = ShardRead { replica: self, level, context: &context };
                    read.refuse_stale_epoch()?;
                    Ok(read.receipt(self.shard.state().applied.position.unwrap_or_default(), None))
                }
            }
        })
    }

    fn subscribe(&self) -> BoxFuture<'_, Result<Subscription, ReadError>> {
        Box::pin(async {
            if let Some(why) = self.stop_reason() {
                return Err(ReadError::Stopped { shard: self.shard_id(), why });
            }
            Subscription::open(self.shard.clone(), self.context.clone(), self.shard_id(), Mode::Cp).await
        })
    }

    fn check_feed(&self) -> Result<(), ReadError> {
        let shard = self.shard_id();
        let status = self.status();
        if let Some(why) = self.stop_reason().or_else(|| self.context.health.causes().poisoned) {
            return Err(ReadError::Stopped { shard, why });
        }
        check_readable(&self.shard)?;
        if status.leader.is_none_or(|leader| self.context.liveness.is_lost(leader)) {
            return Err(ReadError::NoQuorum { shard, why: format!("node {} reaches no leader", self.context.me()) });
        }
        check_majority(&self.context, &self.assignment().config)
    }

    /// A hibernated replica has every write, since the next one wakes it.
    fn trailing_reason(&self) -> Option<String> {
        let group = self.group()?;
        let unproven = group.core.staleness.time_without_proof(group.core.fresh_as_of());
        if unproven <= TRAILING_MAX.max(TRAILING_HEARTBEATS * self.context.timing.heartbeat) {
            return None;
        }
        let me = self.context.me();
        Some(match self.context.health.causes().disk_full {
            Some(_) => format!("the replica on node {me} is behind its leader, because its disk is full"),
            None => format!("the replica on node {me} has not been in step with a leader and a majority recently"),
        })
    }

    fn status(&self) -> ReplicaStatus {
        if let Some(group) = self.group() {
            let status = group.status();
            let blocked_reason = if status.leader.is_none() { blocked_reason(&self.members()) } else { None };
            return ReplicaStatus { blocked_reason, ..status };
        }
        let saved = self.hibernation.state();
        let state = self.shard.state();
        let journal = self.context.env.journal.group(self.group_id());
        let index = state.applied.position.map_or(0, |position| position.index);
        ReplicaStatus {
            shard: self.shard_id(),
            replica: self.id,
            role: if self.stop_reason().is_some() { Role::Stopped } else { Role::Closed },
            term: saved.term,
            leader: saved.leader.and_then(|leader| self.node_of(leader)),
            blocked_reason: None,
            differs: None,
            last_log_index: journal.entries.map_or(index, |(_, last)| last.max(index)),
            committed_index: index,
            flushed_index: index,
            purged_index: journal.purged.map_or(0, |(index, _)| index),
            staleness: None,
            state,
            repair: None,
        }
    }
}
