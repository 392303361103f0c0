//! # Node: what a process is, without its doors
//!
//! The same `Node` runs under `kvd` and in simulation; only [`Env`] differs.
//!
//! ```text
//!   new ──▶ knows who it is; refuses peers: "starting"
//!    │ open: life and clock bound durable, shards and groups open, chores run
//!    ▼
//!   answers hello ──▶ a majority answered its own ──▶ replicas vote, append, lead
//!    │ drain: no new requests, leadership handed on
//!    ▼
//!   stop: chores, groups, clock bound, engine, journal, in this order
//! ```
//!
//! A server that must hand out the node before it is open (its peers may call while it opens) uses [`Node::new`] and
//! [`Node::open`]; [`Node::start`] is both.
//!
//! **Invariant.** A replica votes and appends only after a majority of the cluster (this node included) has confirmed
//! in this life who the node is. Nothing here is fenced by an epoch.
//!
//! **Deliberately absent.** What is answered to peers (`handshakes`), which replicas there are (`groups`), what a
//! message between them means (`cp`), and when the chores run (`chores`).

use crate::{
    chores::HandshakeTracker,
    cp::{CrossShardBatcher, RateLimiter},
    env::Env,
    groups::{CpReplica, FlushRequests, Liveness, NodeContext, NodeTasks, ReadyReport, ReplicaRegistry},
    health::Health,
    hello::{Handshake, HeldReplica, has_met_majority, majority},
    hlc::{BOUND_AHEAD_MS, Hlc},
    identity::Identity,
    keeper::HardStateWriter,
    metadata::{ClusterMap, MetadataService, ShardStage},
    peers::{Peers, TRACE},
    replicator::Replicator,
    steady::GuardedClock,
    suspect::SkewCheck,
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
use thiserror::Error;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

pub use crate::{
    config::{ApConfig, NodeConfig, ShardConfig, SizeLimits, Timing},
    status::{NodeStatus, PeerStatus, WorkerFailure, WorkerStatus},
};

/// A hello to a node that does not answer is given up after this.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the last note and the last flush of a node that stops may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node does not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// Its storage could not be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The consensus library refused.
    #[error("group of shard {shard}: {why}")]
    Group {
        /// The shard.
        shard: ShardId,
        /// What was said.
        why: String,
    },
}

/// A node without its doors.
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
    /// Held while the replica of the metadata here is held or handed down, and while a promise is made.
    pub(crate) takeover_lock: tokio::sync::Mutex<()>,
    /// Set once the node answers hellos.
    pub(crate) is_open: AtomicBool,
    pub(crate) handshakes: HandshakeTracker,
    workers: Workers,
}

/// What the watch found last.
pub(crate) struct Eligibility {
    /// Whether this node is fit to lead.
    pub(crate) is_eligible: bool,
    /// What its replicas were told last about standing for election.
    pub(crate) is_electable: bool,
    pub(crate) clock: SkewCheck,
    pub(crate) sync_overdue: Option<String>,
    /// Since when its disk is full.
    pub(crate) full_since: Option<Instant>,
}

impl Node {
    /// Both [`Node::new`] and [`Node::open`].
    ///
    /// # Errors
    /// Storage that cannot be opened, or a group the library refuses.
    pub async fn start(env: Env, config: NodeConfig) -> Result<Arc<Node>, StartError> {
        let node = Node::new(env, config)?;
        node.open().await?;
        Ok(node)
    }

    /// A node that knows who it is and what it noted in earlier lives, and refuses every peer until it is open.
    ///
    /// # Errors
    /// A note that this build cannot read.
    pub fn new(env: Env, config: NodeConfig) -> Result<Arc<Node>, StartError> {
        let hard_state = HardStateWriter::read(Arc::clone(&env.journal), config.start, config.boot_nonce)?;
        let offset_max_ms = config.timing.clock_offset_max.as_millis() as u64;
        // Peers are shown the clock on the wall; everything else goes by the steady one.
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
        // What was promised is kept also where the map has not heard of it (rule G9).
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

    /// Finishes interrupted installations, opens every shard and its group, starts the chores. Returns before any peer
    /// was met: the caller can let peers in as soon as it has the node.
    ///
    /// # Errors
    /// Storage that cannot be opened, or a group the library refuses.
    pub async fn open(self: &Arc<Self>) -> Result<(), StartError> {
        // First of all: what an aborted start adds to the journal before this would count for the life before it.
        self.hard_state.persist_boot(&self.peers).await?;
        self.wait_for_clock().await;
        self.hard_state.persist_if_due(&self.hlc, &self.peers).await?;
        for config in &self.config.shards {
            self.replicas.open_pinned(config.clone(), ShardStage::Creating).await?;
        }
        let map = self.map();
        self.update_addresses(&map);
        // What cannot be held yet, because a former replica is not erased, the chore will.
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

    /// Answers one envelope of a peer. Never fails: a refusal is an envelope too, and what is no envelope at all gets
    /// an answer that says so.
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
        // A map that names another replica here may be news of a moment ago: whoever keeps what this gives would keep
        // one that is about to end.
        let named = self.map().replica_on(shard, self.config.node);
        let is_named = |id| named.is_none_or(|named| named == id);
        let ap_replica = || self.replicas.ap_replica(shard).filter(|replica| is_named(replica.id()));
        match self.replica(shard).filter(|replica| is_named(replica.id())) {
            Some(replica) => Some(replica as Arc<dyn Replicator>),
            None => ap_replica().map(|replica| replica as Arc<dyn Replicator>),
        }
    }

    /// The replica of a cp shard, with what only this house needs to know.
    pub fn replica(&self, shard: ShardId) -> Option<Arc<CpReplica>> {
        self.replicas.get(GroupId::from(shard))
    }

    /// What the change of a shard waits for, as far as its replica here knows.
    pub fn operator_blocked_reason(&self, shard: ShardId) -> Option<String> {
        let ap_replica = || self.replicas.ap_replica(shard).and_then(|replica| replica.blocked_reason());
        self.replica(shard).and_then(|replica| replica.wait_reason()).or_else(ap_replica)
    }

    /// Has the replicas of these ap shards that are here compare everything with the others', whatever they believe.
    /// Gives those that are here.
    ///
    /// # Errors
    /// The engine's: some may have begun all the same.
    pub async fn repair(&self, shards: &BTreeSet<ShardId>) -> Result<Vec<ShardId>, StorageError> {
        let held = self.replicas.ap_replicas();
        let wanted: Vec<_> = held.iter().filter(|replica| shards.contains(&replica.shard_id())).collect();
        for replica in &wanted {
            replica.request_full_repair().await?;
        }
        Ok(wanted.iter().map(|replica| replica.shard_id()).collect())
    }

    /// Brings what this node holds in line with the newest map: replicas, and the addresses that hints name. An older
    /// map than the last changes nothing.
    ///
    /// # Errors
    /// The first replica that could not be held, erased or forgotten; the others are in line.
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

    /// Whom to tell that shards led here are founded.
    pub fn set_ready_report(&self, report: ReadyReport) {
        self.replicas.set_ready_report(report);
    }

    /// Which nodes are there, as far as this one has heard.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.replicas.context.liveness
    }

    /// Bytes of snapshots that this node has sent: replicas that come, and those that were too far behind.
    pub fn move_bytes(&self) -> u64 {
        self.replicas.context.rate_limiter.sent_bytes()
    }

    /// The replicas held here.
    pub fn replicas(&self) -> &ReplicaRegistry {
        &self.replicas
    }

    /// The node's hybrid logical clock, now, as others take it.
    pub fn stamp(&self) -> Stamp {
        self.hlc.now_advertised()
    }

    /// Adopts a stamp received from a client; `Err(ahead_ms)` if it is too far ahead (rule T1).
    ///
    /// # Errors
    /// How far it is ahead of this node's physical clock, milliseconds.
    pub fn observe(&self, stamp: Stamp) -> Result<(), u64> {
        self.hlc.observe(stamp)
    }

    /// Tells the node whether the disk is below its low-water mark (rule S5): writes are refused, deletes and reads
    /// served, leadership handed on while another node has room.
    pub fn set_disk_full(&self, why: Option<String>) {
        self.health.set_disk_full(why);
    }

    /// How it is doing.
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

    /// Whether too few nodes live, as seen from here, to agree on anything.
    fn check_cut_off(&self) -> Option<String> {
        let others = self.peers.quorum_nodes();
        let lost = others.iter().filter(|node| self.liveness().is_lost(**node)).count();
        let (all, live) = (others.len() + 1, others.len() + 1 - lost);
        (live < majority(all)).then(|| format!("cut_off: {live} of {all} nodes live, as seen from here"))
    }

    /// Refuses new requests, hands leadership on and waits until others lead, at most `time_limit`.
    pub async fn drain(&self, time_limit: Duration) {
        self.health.set_draining();
        {
            // Handing over is done here, so the chore need not do it as well.
            let mut eligibility = self.eligibility.lock();
            (eligibility.is_eligible, eligibility.is_electable) = (false, false);
        }
        let open = self.replicas.active();
        let groups = open.iter().filter_map(|replica| replica.group());
        join_all(groups.map(|group| async move { group.transfer_leadership(time_limit).await })).await;
        self.replicas.set_electable(false).await;
    }

    /// Stops every group and chore, flushes the engine, stops the journal.
    pub async fn stop(&self) {
        self.health.set_draining();
        self.workers.stop().await;
        self.replicas.stop().await;
        // A later life need not wait for a bound that this one never used up.
        let final_write = tokio::time::timeout(STOP_TIMEOUT, self.hard_state.persist_final(&self.hlc, &self.peers));
        if !matches!(final_write.await, Ok(Ok(()))) {
            tracing::warn!("the last note of this life is not known durable");
        }
        let engine = Arc::clone(&self.env.engine);
        match self.env.blocking.run(move || engine.flush()).await {
            Ok(()) => {
                if !matches!(tokio::time::timeout(STOP_TIMEOUT, self.replicas.remove_flushed()).await, Ok(Ok(()))) {
                    tracing::warn!("what was erased is found again with the next start");
                }
            }
            Err(error) => tracing::warn!(%error, "the engine was not flushed at the end"),
        }
        self.env.journal.stop();
    }

    /// What this node says of itself.
    pub(crate) fn handshake(&self) -> Handshake {
        // A group that was founded needs no newcomers sorted out: a hello stays small however many groups there are.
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

    /// How many nodes count where a majority is asked, this one included.
    pub(crate) fn node_count(&self) -> usize {
        self.peers.quorum_nodes().len() + 1
    }

    /// Lets replicas speak once a majority has confirmed who this node is.
    pub(crate) fn admit_if_known(&self) {
        let voting_peers = self.peers.quorum_nodes();
        let responded = self.peers.handshakes().keys().filter(|node| voting_peers.contains(node)).count();
        if has_met_majority(voting_peers.len() + 1, responded) {
            self.peers.admit();
        }
    }

    /// A crash left the bound of the clock a little ahead of the clock: a node whose stamps are too far ahead would be
    /// refused by others (rule T1). A clock that was set back far is not waited for; it will be suspect.
    async fn wait_for_clock(&self) {
        let ahead_ms = self.hlc.highest().ms().saturating_sub(self.hlc.physical_ms());
        let wait_ms = ahead_ms.saturating_sub(self.config.timing.clock_offset_max.as_millis() as u64 / 2);
        sleep(Duration::from_millis(wait_ms.min(BOUND_AHEAD_MS))).await;
    }

    /// Clock offsets measured within `age_max`, and after a moment if there is one.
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
