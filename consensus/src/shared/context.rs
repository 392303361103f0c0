//! The node-wide context shared by all replicas: environment, peers and common limits.

use crate::{
    net::{liveness::Liveness, peers::Peers},
    shared::{
        clock::hlc::Hlc,
        config::{SizeLimits, Timing},
        demand::Demands,
        disk_reserve::DiskReserve,
        dot_allocator::DotAllocators,
        durability::poison_if_fatal,
        env::Env,
        health::Health,
        load::LoadSampler,
        rate_limit::RateLimiter,
    },
};
use arc_swap::ArcSwap;
use kvorum_api::{Actor, NodeId, error::LeaderHint};
use kvorum_storage::{CpShard, StorageError, changelog::RingBudget, eviction::UseTable, index::Indexing};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Semaphore, task::JoinSet, time::Instant};

/// The minimum interval between engine flushes requested for hibernation. One flush serves all waiting groups.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// State shared by all replicas of a node.
pub struct NodeContext {
    pub(crate) env: Env,
    pub(crate) actor: Actor,
    /// Client addresses of all nodes, for leader hints. Updated from the cluster map.
    pub(crate) addresses: ArcSwap<BTreeMap<NodeId, String>>,
    pub(crate) timing: Timing,
    pub(crate) size_limits: SizeLimits,
    /// The memory budget shared by the in-memory change rings of all shards.
    pub(crate) ring_budget: Arc<RingBudget>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) health: Arc<Health>,
    pub(crate) disk_reserve: DiskReserve,
    /// How long a sync of the journal takes at present; `None` until the node has measured it.
    pub(crate) sync_time: Mutex<Option<Duration>>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) rate_limiter: RateLimiter,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) load: LoadSampler,
    pub(crate) demands: Demands,
    pub(crate) uses: UseTable,
    /// Held by the one AP replica that is running a full repair.
    pub(crate) full_repair_permits: Semaphore,
    pub(crate) issued: DotAllocators,
    pub(crate) tasks: NodeTasks,
    pub(crate) flush_requests: FlushRequests,
    /// Set before the replicas are opened. A node without it keeps no indexes.
    pub(crate) indexing: OnceLock<Indexing>,
}

impl NodeContext {
    /// Creates the context of the node that `peers` speaks for, with the same clock and health.
    pub fn new(
        env: Env,
        peers: Arc<Peers>,
        addresses: BTreeMap<NodeId, String>,
        timing: Timing,
        size_limits: SizeLimits,
    ) -> Arc<Self> {
        Arc::new(NodeContext {
            load: LoadSampler::new(env.seed, size_limits.split.window),
            env,
            actor: Actor { node: peers.me.node, start: peers.me.start },
            addresses: ArcSwap::from_pointee(addresses),
            timing,
            size_limits,
            ring_budget: RingBudget::new(size_limits.change_ring_bytes_max),
            hlc: Arc::clone(&peers.hlc),
            health: Arc::clone(&peers.health),
            disk_reserve: DiskReserve::default(),
            sync_time: Mutex::default(),
            rate_limiter: RateLimiter::new(size_limits.move_bytes_per_second),
            liveness: Arc::new(Liveness::new(peers.me.node)),
            peers,
            demands: Demands::default(),
            uses: UseTable::default(),
            full_repair_permits: Semaphore::new(1),
            issued: DotAllocators::default(),
            tasks: NodeTasks::default(),
            flush_requests: FlushRequests::default(),
            indexing: OnceLock::new(),
        })
    }

    /// Counts a read if the shard evicts by use. `is_use` says that it has found its row and is no inspection.
    #[inline]
    pub(crate) fn record_read(&self, shard: &CpShard, key: &[u8], is_use: bool) {
        if is_use && shard.evicts_by_use() {
            shard.record_use(&self.uses, key, self.hlc.physical_ms());
        }
    }

    pub(crate) fn me(&self) -> NodeId {
        self.actor.node
    }

    /// A node's client address, as a leader hint.
    pub(crate) fn leader_hint(&self, node: NodeId) -> Option<LeaderHint> {
        let address = self.addresses.load().get(&node)?.clone();
        Some(LeaderHint { node, address })
    }

    /// Flushes the engine now, without queueing behind maintenance work.
    pub(crate) async fn flush(&self) -> Result<(), StorageError> {
        let engine = self.env.engine.clone();
        let flushed = self.env.blocking.run(move || engine.flush()).await;
        flushed.inspect_err(|error| poison_if_fatal(&self.health, error))
    }

    /// Flushes the engine if a group needs it to hibernate and the flush interval has passed.
    pub(crate) async fn flush_if_requested(&self) -> Result<(), StorageError> {
        if !self.flush_requests.is_due() {
            return Ok(());
        }
        let engine = self.env.engine.clone();
        let flushed = self.env.blocking.maintenance().run(move || engine.flush()).await;
        self.flush_requests.done();
        flushed.inspect_err(|error| self.health.poison(format!("engine: {error}")))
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

    /// Aborts all tasks and refuses new ones.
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
