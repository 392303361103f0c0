//! A node without its network listeners: replicas, peers, clock and identity.
//!
//! The same `Node` runs under `kvd` and in simulation; only [`Env`] differs.
//!
//! ```text
//!   new ──▶ has its identity; rejects peers as "starting"
//!    │ open: persists boot id and clock bound, opens replicas, starts tasks
//!    ▼
//!   answers handshakes ──▶ a majority answered its own ──▶ replicas vote, append, lead
//!    │ drain: rejects new requests, transfers leadership
//!    ▼
//!   stop: tasks, replicas, clock bound, engine, journal, in this order
//! ```
//!
//! A server whose peers may call while the node is still opening uses [`Node::new`] and [`Node::open`]; [`Node::start`]
//! does both. Inbound messages are handled in `dispatch`, and periodic work in `tasks`.
//!
//! **Invariant.** A replica votes and appends only after a majority of the cluster (this node included) has confirmed
//! the node's identity during this boot. Nothing here is fenced by an epoch.

mod dispatch;
mod tasks;

use crate::{
    clock::{
        hlc::{BOUND_AHEAD_MS, Hlc},
        jump_guard::GuardedClock,
        skew::SkewCheck,
    },
    cp::{CrossShardBatcher, RateLimiter},
    env::Env,
    hard_state::HardStateWriter,
    health::Health,
    metadata::{ClusterMap, MetadataService, ShardStage},
    net::{
        fencing::Identity,
        handshake::{Handshake, HeldReplica, has_met_majority, majority},
        peers::{Peers, TRACE},
    },
    replicas::{CpReplica, FlushRequests, Liveness, NodeContext, NodeTasks, ReadyReport, ReplicaRegistry},
    replicator::Replicator,
    worker::Workers,
};
use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{Actor, GroupId, ShardId, Stamp};
use kvorum_storage::StorageError;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tasks::HandshakeTracker;
use thiserror::Error;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

pub use crate::{
    config::{ApConfig, NodeConfig, ShardConfig, SizeLimits, Timing},
    status::{NodeStatus, PeerStatus, WorkerFailure, WorkerStatus},
};

/// Timeout of a handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of each final write at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// Its storage could not be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A shard's group could not be started.
    #[error("group of shard {shard}: {why}")]
    Group {
        /// The shard.
        shard: ShardId,
        /// The underlying error.
        why: String,
    },
}

/// A node without its network listeners.
pub struct Node {
    pub(crate) env: Env,
    pub(crate) config: NodeConfig,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) guarded_clock: Arc<GuardedClock>,
    pub(crate) health: Arc<Health>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) hard_state: HardStateWriter,
    pub(crate) eligibility: Mutex<Eligibility>,
    pub(crate) replicas: ReplicaRegistry,
    pub(crate) metadata: Arc<MetadataService>,
    /// Held while the local metadata replica is created or taken over, and while nodes are being fenced.
    pub(crate) takeover_lock: tokio::sync::Mutex<()>,
    /// Set once the node answers handshakes.
    pub(crate) is_open: AtomicBool,
    pub(crate) handshakes: HandshakeTracker,
    workers: Workers,
}

/// The result of the last leader-eligibility check.
pub(crate) struct Eligibility {
    /// Whether this node may lead.
    pub(crate) is_eligible: bool,
    /// The value last applied to the replicas.
    pub(crate) is_electable: bool,
    pub(crate) clock: SkewCheck,
    pub(crate) sync_overdue: Option<String>,
    /// When the disk became full.
    pub(crate) full_since: Option<Instant>,
}

impl Node {
    /// Calls [`Node::new`] and [`Node::open`].
    ///
    /// # Errors
    /// Storage cannot be opened, or a group cannot be started.
    pub async fn start(env: Env, config: NodeConfig) -> Result<Arc<Node>, StartError> {
        let node = Node::new(env, config)?;
        node.open().await?;
        Ok(node)
    }

    /// Creates the node and reads its hard state. It rejects all peers until it is opened.
    ///
    /// # Errors
    /// The hard state is in a format this build cannot read.
    pub fn new(env: Env, config: NodeConfig) -> Result<Arc<Node>, StartError> {
        let hard_state = HardStateWriter::read(Arc::clone(&env.journal), config.start, config.boot_nonce)?;
        let offset_max_ms = config.timing.clock_offset_max.as_millis() as u64;
        // Peers are sent the raw wall clock; everything else uses the jump-guarded one.
        let wall_env = env.clone();
        let guarded_clock = GuardedClock::new(env.clock.clone(), offset_max_ms);
        let env = Env { clock: guarded_clock.as_clock(), ..env };
        let hlc = Arc::new(Hlc::bounded(env.clock.clone(), hard_state.at_start().bound, offset_max_ms));
        let health = Arc::new(Health::default());
        let me =
            Identity { cluster: config.cluster, node: config.node, start: config.start, boot_nonce: config.boot_nonce };
        let nodes: BTreeSet<_> = config.nodes.keys().copied().collect();
        let peers =
            Peers::new(me, &nodes, &hard_state.at_start().peers, &wall_env, Arc::clone(&hlc), Arc::clone(&health));
        let eligibility = Eligibility {
            is_eligible: true,
            is_electable: true,
            clock: SkewCheck::TooFewSamples,
            sync_overdue: None,
            full_since: None,
        };
        // Nodes fenced in a recovery stay fenced, even if the map does not record it yet.
        peers.fence(&hard_state.fenced_nodes().lost);
        let liveness = Arc::new(Liveness::new(config.node));
        let erased_serial = hard_state.erased_serial();
        let (bootstrap, map) = (config.bootstrap.clone(), config.map.clone());
        let metadata =
            MetadataService::new(config.node, (env.clone(), Arc::clone(&peers)), Arc::clone(&liveness), bootstrap, map);
        let (openings, closings) = NodeContext::limits();
        let shared = NodeContext {
            env: env.clone(),
            actor: Actor { node: config.node, start: config.start },
            addresses: Arc::new(ArcSwap::from_pointee(config.nodes.clone())),
            timing: config.timing,
            size_limits: config.limits,
            ring_budget: kvorum_storage::changelog::RingBudget::new(config.limits.change_ring_bytes_max),
            hlc: Arc::clone(&hlc),
            health: Arc::clone(&health),
            peers: Arc::clone(&peers),
            rate_limiter: Arc::new(RateLimiter::new(config.limits.move_bytes_per_second)),
            batcher: CrossShardBatcher::new(env.idle_probe.clone(), &config.timing),
            liveness,
            wake_permits: openings,
            hibernate_permits: closings,
            full_repair_permits: Semaphore::new(1),
            issued: Default::default(),
            tasks: NodeTasks::default(),
            flush_requests: FlushRequests::default(),
            is_electable: AtomicBool::new(true),
            active: Mutex::default(),
        };
        Ok(Arc::new(Node {
            env,
            config,
            hlc,
            guarded_clock,
            health,
            peers,
            hard_state,
            eligibility: Mutex::new(eligibility),
            replicas: ReplicaRegistry::new(Arc::new(shared), erased_serial),
            metadata,
            takeover_lock: tokio::sync::Mutex::default(),
            is_open: AtomicBool::new(false),
            handshakes: HandshakeTracker::default(),
            workers: Workers::default(),
        }))
    }

    /// Finishes interrupted snapshot installs, opens all replicas and starts the periodic tasks. Returns before any
    /// handshake, so the caller can accept peers as soon as it has the node.
    ///
    /// # Errors
    /// Storage cannot be opened, or a group cannot be started.
    pub async fn open(self: &Arc<Self>) -> Result<(), StartError> {
        // Must come first: journal batches that an aborted start wrote before this would be attributed to the previous
        // boot.
        self.hard_state.persist_boot(&self.peers).await?;
        self.wait_for_clock().await;
        self.hard_state.persist_if_due(&self.hlc, &self.peers).await?;
        for config in &self.config.shards {
            self.replicas.open_pinned(config.clone(), ShardStage::Creating).await?;
        }
        let map = self.map();
        self.update_addresses(&map);
        // If a former replica is not destroyed yet, the reconcile task creates this one later.
        if let Some(assignment) = self
            .metadata_assignment(&map)
            .filter(|assignment| self.replicas.check_can_open(assignment, map.counters.serial).is_ok())
        {
            self.replicas.open_or_update(assignment, map.counters.serial).await?;
        }
        self.attach_metadata_replica(&map).await;
        self.replicas.open_initial(&map).await?;
        self.is_open.store(true, Ordering::Release);
        self.admit_if_known();
        self.start_tasks(&self.workers);
        Ok(())
    }

    /// Handles one envelope from a peer. Never fails: errors, including malformed input, are returned as refusal
    /// envelopes.
    pub async fn handle(&self, envelope: Bytes) -> Bytes {
        let request = match self.peers.receive(&envelope) {
            Ok(request) => request,
            Err(refusal) => return refusal,
        };
        let trace = request.envelope.trace.clone();
        TRACE.scope(trace, self.respond(request)).await
    }

    /// The replica of a shard on this node.
    pub fn replicator(&self, shard: ShardId) -> Option<Arc<dyn Replicator>> {
        // If the map already lists a different replica here, the old one is about to stop, and callers must not cache
        // it.
        let named = self.map().replica_on(shard, self.config.node);
        let is_named = |id| named.is_none_or(|named| named == id);
        let ap_replica = || self.replicas.ap_replica(shard).filter(|replica| is_named(replica.id()));
        match self.replica(shard).filter(|replica| is_named(replica.id())) {
            Some(replica) => Some(replica as Arc<dyn Replicator>),
            None => ap_replica().map(|replica| replica as Arc<dyn Replicator>),
        }
    }

    /// The CP replica of a shard, as its concrete type.
    pub fn replica(&self, shard: ShardId) -> Option<Arc<CpReplica>> {
        self.replicas.get(GroupId::from(shard))
    }

    /// What the shard's operator is waiting for, according to the local replica.
    pub fn operator_blocked_reason(&self, shard: ShardId) -> Option<String> {
        let ap_replica = || self.replicas.ap_replica(shard).and_then(|replica| replica.blocked_reason());
        self.replica(shard).and_then(|replica| replica.wait_reason()).or_else(ap_replica)
    }

    /// Forces a full repair from the local replicas of these AP shards. Returns the shards that have a local replica.
    ///
    /// # Errors
    /// An engine error; some repairs may have been requested anyway.
    pub async fn repair(&self, shards: &BTreeSet<ShardId>) -> Result<Vec<ShardId>, StorageError> {
        let held = self.replicas.ap_replicas();
        let wanted: Vec<_> = held.iter().filter(|replica| shards.contains(&replica.shard_id())).collect();
        for replica in &wanted {
            replica.request_full_repair().await?;
        }
        Ok(wanted.iter().map(|replica| replica.shard_id()).collect())
    }

    /// Reconciles the local replicas, and the addresses used in leader hints, with `map`. A map older than the last one
    /// has no effect.
    ///
    /// # Errors
    /// The first replica that could not be created or destroyed; the others are reconciled.
    pub async fn reconcile(&self, map: &ClusterMap) -> Result<(), StartError> {
        self.update_addresses(map);
        if self.replicas.would_erase(map) {
            self.replicas.record_erased_serial(map.counters.serial);
            self.hard_state.persist_erased_serial(map.counters.serial, &self.hlc, &self.peers).await?;
        }
        self.attach_metadata_replica(map).await;
        let reconciled = self.replicas.reconcile(map).await;
        let metadata_result = self.reconcile_metadata(map).await;
        reconciled.and(metadata_result)
    }

    fn update_addresses(&self, map: &ClusterMap) {
        if !map.nodes.is_empty() {
            let addresses = map.nodes.values().map(|row| (row.node, row.client.clone())).collect();
            self.replicas.context.addresses.store(Arc::new(addresses));
        }
    }

    /// Sets the callback that reports bootstrapped shards led by this node.
    pub fn set_ready_report(&self, report: ReadyReport) {
        self.replicas.set_ready_report(report);
    }

    /// The failure detector.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.replicas.context.liveness
    }

    /// Snapshot bytes that this node has sent to joining and lagging replicas.
    pub fn move_bytes(&self) -> u64 {
        self.replicas.context.rate_limiter.sent_bytes()
    }

    /// The registry of local replicas.
    pub fn replicas(&self) -> &ReplicaRegistry {
        &self.replicas
    }

    /// The current HLC stamp, capped so that other nodes accept it.
    pub fn stamp(&self) -> Stamp {
        self.hlc.now_advertised()
    }

    /// Adopts a stamp received from a client, unless it is too far ahead.
    ///
    /// # Errors
    /// How far it is ahead of this node's physical clock, in milliseconds.
    pub fn observe(&self, stamp: Stamp) -> Result<(), u64> {
        self.hlc.observe(stamp)
    }

    /// Sets whether free space is below the low-water mark. Then writes are rejected, deletes and reads are served, and
    /// leadership moves to a node with space if there is one.
    pub fn set_disk_full(&self, why: Option<String>) {
        self.health.set_disk_full(why);
    }

    pub fn status(&self) -> NodeStatus {
        let eligibility = self.eligibility.lock();
        let causes = self.health.causes();
        let degraded = [
            causes.poisoned.map(|why| format!("poisoned: {why}")),
            causes.clock_suspect.map(|why| format!("clock_suspect: {why}")),
            causes.disk_full.map(|why| format!("disk_full: {why}")),
            eligibility.sync_overdue.as_ref().map(|why| format!("sync_overdue: {why}")),
            causes.draining.then(|| "draining".to_owned()),
            self.check_cut_off(),
        ];
        let mut replicas: Vec<_> = self.replicas.all().iter().map(|replica| replica.status()).collect();
        replicas.extend(self.replicas.ap_replicas().iter().map(|replica| replica.status()));
        let blocked = replicas.iter().filter_map(|replica| {
            Some(format!("held_up: shard {}: {}", replica.shard, replica.blocked_reason.as_ref()?))
        });
        let differs = replicas
            .iter()
            .filter_map(|replica| Some(format!("differs: shard {}: {}", replica.shard, replica.differs.as_ref()?)));
        let peers = self.peers.peer_states().into_iter().map(|(node, seen)| PeerStatus {
            node,
            start: seen.boot.map(|boot| boot.start),
            heard_ago: seen.last_contact.map(|heard| heard.elapsed()),
            clock_offset_ms: seen.clock.map(|(offset_ms, _)| offset_ms),
            refused: seen.refused,
        });
        NodeStatus {
            degraded: degraded.into_iter().flatten().chain(blocked).chain(differs).collect(),
            replicas,
            peers: peers.collect(),
            workers: self.workers.status(),
            clock_offset_ms: eligibility.clock.ahead_ms(),
            refused: self.peers.rejection(),
        }
    }

    /// The `check_cut_off` degraded state, if this node cannot reach a majority of nodes.
    fn check_cut_off(&self) -> Option<String> {
        let others = self.peers.quorum_nodes();
        let lost = others.iter().filter(|node| self.liveness().is_lost(**node)).count();
        let (all, live) = (others.len() + 1, others.len() + 1 - lost);
        (live < majority(all)).then(|| format!("cut_off: {live} of {all} nodes live, as seen from here"))
    }

    /// Rejects new requests, transfers leadership, and waits up to `time_limit` for other nodes to take over.
    pub async fn drain(&self, time_limit: Duration) {
        self.health.set_draining();
        {
            // Leadership is transferred here, so the eligibility task need not do it too.
            let mut eligibility = self.eligibility.lock();
            (eligibility.is_eligible, eligibility.is_electable) = (false, false);
        }
        let open = self.replicas.active();
        let groups = open.iter().filter_map(|replica| replica.group());
        join_all(groups.map(|group| async move { group.transfer_leadership(time_limit).await })).await;
        self.replicas.set_electable(false).await;
    }

    /// Stops all tasks and replicas, flushes the engine and stops the journal.
    pub async fn stop(&self) {
        self.health.set_draining();
        self.workers.stop().await;
        self.replicas.stop().await;
        // Persist the exact HLC value, so that the next boot need not wait out the unused part of the bound.
        let final_write = tokio::time::timeout(STOP_TIMEOUT, self.hard_state.persist_final(&self.hlc, &self.peers));
        if !matches!(final_write.await, Ok(Ok(()))) {
            tracing::warn!("could not persist the node's hard state at shutdown");
        }
        let engine = Arc::clone(&self.env.engine);
        match self.env.blocking.run(move || engine.flush()).await {
            Ok(()) => {
                if !matches!(tokio::time::timeout(STOP_TIMEOUT, self.replicas.remove_flushed()).await, Ok(Ok(()))) {
                    tracing::warn!("could not finish removing destroyed replicas; the next start will");
                }
            }
            Err(error) => tracing::warn!(%error, "could not flush the engine at shutdown"),
        }
        self.env.journal.stop();
    }

    /// This node's handshake message.
    pub(crate) fn handshake(&self) -> Handshake {
        // Only groups that are being bootstrapped are listed, so the message stays small with many groups.
        let creating = self.replicas.creating();
        let groups = creating.iter().map(|replica| {
            (replica.group_id(), HeldReplica { replica: replica.id(), is_pristine: replica.is_pristine() })
        });
        Handshake {
            is_disk_full: self.health.causes().disk_full.is_some(),
            is_poisoned: self.health.is_poisoned(),
            groups: groups.collect(),
            past_boots: self.hard_state.boot_history().past.clone(),
        }
    }

    /// The number of nodes that count towards a majority, including this one.
    pub(crate) fn node_count(&self) -> usize {
        self.peers.quorum_nodes().len() + 1
    }

    /// Lets the replicas take part once a majority has confirmed this node's identity.
    pub(crate) fn admit_if_known(&self) {
        let voting_peers = self.peers.quorum_nodes();
        let responded = self.peers.handshakes().keys().filter(|node| voting_peers.contains(node)).count();
        if has_met_majority(voting_peers.len() + 1, responded) {
            self.peers.admit();
        }
    }

    /// After a crash the HLC starts slightly ahead of the physical clock. Waits for that to catch up, or other nodes
    /// would reject the stamps. A clock that was set far back is not waited for; skew detection flags it.
    async fn wait_for_clock(&self) {
        let ahead_ms = self.hlc.highest().ms().saturating_sub(self.hlc.physical_ms());
        let wait_ms = ahead_ms.saturating_sub(self.config.timing.clock_offset_max.as_millis() as u64 / 2);
        sleep(Duration::from_millis(wait_ms.min(BOUND_AHEAD_MS))).await;
    }

    /// Peer clock offsets measured within `age_max`, and later than `after` if given.
    pub(crate) fn clock_offsets_ms(&self, age_max: Duration, after: Option<Instant>) -> Vec<i64> {
        let now = Instant::now();
        let fresh =
            |measured: Instant| now.duration_since(measured) <= age_max && after.is_none_or(|after| measured > after);
        let seen = self.peers.peer_states();
        seen.values()
            .filter_map(|seen| seen.clock)
            .filter(|(_, at)| fresh(*at))
            .map(|(offset_ms, _)| offset_ms)
            .collect()
    }
}
