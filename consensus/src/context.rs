//! The node-wide context shared by all replicas: environment, peers and common limits.

use crate::{
    ap::DotAllocators,
    clock::hlc::Hlc,
    config::{ShardConfig, SizeLimits, Timing},
    cp::{Addresses, CrossShardBatcher, GroupContext, RateLimiter},
    env::Env,
    health::Health,
    net::{liveness::Liveness, peers::Peers},
    replicas::cp_replica::CpReplica,
};
use kvorum_api::{Actor, GroupId, NodeId, error::LeaderHint};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, task::JoinSet, time::Instant};

/// Maximum concurrent wakes.
const WAKES_MAX: usize = 16;

/// Maximum concurrent hibernations.
const HIBERNATIONS_MAX: usize = 16;

/// The minimum interval between engine flushes requested for hibernation. One flush serves all waiting groups.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// State shared by all replicas of a node.
pub(crate) struct NodeContext {
    pub(crate) env: Env,
    pub(crate) actor: Actor,
    pub(crate) addresses: Addresses,
    pub(crate) timing: Timing,
    pub(crate) size_limits: SizeLimits,
    /// The memory budget shared by the in-memory change rings of all shards.
    pub(crate) ring_budget: Arc<kvorum_storage::changelog::RingBudget>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) health: Arc<Health>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) rate_limiter: Arc<RateLimiter>,
    pub(crate) batcher: Arc<CrossShardBatcher>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) wake_permits: Semaphore,
    pub(crate) hibernate_permits: Semaphore,
    /// Held by the one AP replica that is running a full repair.
    pub(crate) full_repair_permits: Semaphore,
    pub(crate) issued: DotAllocators,
    pub(crate) tasks: NodeTasks,
    pub(crate) flush_requests: FlushRequests,
    /// Whether this node's replicas may campaign.
    pub(crate) is_electable: AtomicBool,
    /// Replicas with a running Raft instance. Tasks that run more than once a second visit only these.
    pub(crate) active: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
}

impl NodeContext {
    pub(crate) fn limits() -> (Semaphore, Semaphore) {
        (Semaphore::new(WAKES_MAX), Semaphore::new(HIBERNATIONS_MAX))
    }

    pub(crate) fn me(&self) -> NodeId {
        self.actor.node
    }

    /// What a group needs from its node.
    pub(crate) fn group_context(&self, config: ShardConfig) -> GroupContext {
        GroupContext {
            env: self.env.clone(),
            config,
            actor: self.actor,
            nodes: self.addresses.clone(),
            timing: self.timing,
            size_limits: self.size_limits,
            hlc: self.hlc.clone(),
            health: self.health.clone(),
            peers: self.peers.clone(),
            rate_limiter: self.rate_limiter.clone(),
            batcher: self.batcher.clone(),
        }
    }

    /// A node's client address, as a leader hint.
    pub(crate) fn leader_hint(&self, node: NodeId) -> Option<LeaderHint> {
        let address = self.addresses.load().get(&node)?.clone();
        Some(LeaderHint { node, address })
    }

    /// Flushes the engine if a group needs it to hibernate and the flush interval has passed.
    pub(crate) async fn flush_if_requested(&self) -> Result<(), String> {
        if !self.flush_requests.is_due() {
            return Ok(());
        }
        let engine = self.env.engine.clone();
        let flushed = self.env.blocking.maintenance().run(move || engine.flush()).await;
        self.flush_requests.done();
        flushed.map_err(|error| {
            self.health.poison(format!("engine: {error}"));
            error.to_string()
        })
    }
}

/// Tasks owned by the node, which run to completion even if their caller is cancelled.
#[derive(Default)]
pub(crate) struct NodeTasks {
    running: Mutex<JoinSet<()>>,
    is_shut_down: AtomicBool,
}

impl NodeTasks {
    /// Runs `work` until it is done or the node stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut running = self.running.lock();
        while running.try_join_next().is_some() {}
        if !self.is_shut_down.load(Ordering::Acquire) {
            running.spawn(work);
        }
    }

    /// Aborts all tasks and rejects new ones.
    pub(crate) async fn shut_down(&self) {
        let mut running = {
            let mut running = self.running.lock();
            self.is_shut_down.store(true, Ordering::Release);
            std::mem::take(&mut *running)
        };
        running.shutdown().await;
    }
}

/// Rate-limits the engine flushes that hibernating groups request.
#[derive(Default)]
pub(crate) struct FlushRequests {
    is_requested: AtomicBool,
    last: Mutex<Option<Instant>>,
}

impl FlushRequests {
    pub(crate) fn request(&self) {
        self.is_requested.store(true, Ordering::Release);
    }

    fn is_due(&self) -> bool {
        self.is_requested.load(Ordering::Acquire)
            && self.last.lock().is_none_or(|last| last.elapsed() >= FLUSH_INTERVAL)
    }

    fn done(&self) {
        self.is_requested.store(false, Ordering::Release);
        *self.last.lock() = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flushes_are_rate_limited() {
        let flush_requests = FlushRequests::default();
        assert!(!flush_requests.is_due());
        flush_requests.request();
        assert!(flush_requests.is_due());
        flush_requests.done();
        flush_requests.request();
        assert!(!flush_requests.is_due(), "too soon");
        tokio::time::advance(FLUSH_INTERVAL).await;
        assert!(flush_requests.is_due());
    }
}
