//! A node without its network listeners: replicas, peers, clock and identity.
//!
//! The same `Node` runs under `kvd` and in simulation; only [`Env`] differs.
//!
//! ```text
//!   new ──▶ has its identity; refuses peers as "starting"
//!    │ open: persists boot id and clock bound, opens replicas, starts tasks
//!    ▼
//!   answers handshakes ──▶ a majority answered its own ──▶ replicas vote, append, lead
//!    │ drain: refuses new requests, transfers leadership
//!    ▼
//!   stop: tasks, replicas, clock bound, engine, journal, in this order
//! ```
//!
//! A server whose peers may call while the node is still opening uses [`Node::new`] and [`Node::open`]; [`Node::start`]
//! does both. Inbound messages are handled in `dispatch`, and periodic work in `tasks`.
//!
//! **Invariant.** A replica votes and appends only after a majority of the cluster (this node included) has confirmed
//! the node's identity during this boot. Nothing here is fenced by an epoch.

mod clock_monitor;
mod damage;
mod degradation;
mod dispatch;
mod eligibility;
mod handshakes;
#[cfg(test)]
mod hibernate_tests;
mod load;
mod scrub;
mod server_calls;
mod shares;
mod tasks;

use crate::{
    changes::consumer::Consumers,
    copy::conversion::Conversions,
    cp::service::log_ahead_reason,
    hard_state::HardStateWriter,
    metadata::{
        BootstrapConfig, ClusterMap, MetadataCommand, MetadataError, MetadataReply, MetadataService, RecoveryId,
    },
    net::{
        fencing::Identity,
        handshake::{HealthReport, majority},
        liveness::Liveness,
        peers::{Peers, TRACE},
    },
    recovery::{Coordinator, RecoveryPlan},
    replicas::{CpReplica, ReadyReport, Reconciler, ReplicaRegistry, rebuild::RowSource},
    replicator::{ReplicaStatus, Replicator},
    shared::{
        clock::{
            boot::BootClock,
            hlc::{BOUND_AHEAD_MS, Hlc},
            jump_guard::GuardedClock,
        },
        config::ReplicaRow,
        context::NodeContext,
        env::{Clock, Env},
        span::{Kind, Span},
        worker::Workers,
    },
    snapshot::Snapshots,
    txn::Transactions,
};
use bytes::Bytes;
use clock_monitor::ClockMonitor;
use damage::DamageRepair;
use degradation::DegradationMonitor;
use eligibility::EligibilityMonitor;
use futures::future::join_all;
use handshakes::HandshakeTracker;
use kvorum_api::{AdminError, ClusterId, GroupId, NodeId, ShardId, Stamp, StartCount};
use kvorum_storage::{StorageError, index::Indexing, planted};
use scrub::Scrubber;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

pub use crate::shared::{
    config::{ApConfig, ScrubConfig, ShardConfig, SizeLimits, Timing},
    error::StartError,
    status::{NodeStatus, PeerStatus, WorkerFailure, WorkerStatus},
};
pub use load::{LoadError, LoadService};
pub use scrub::ScrubPass;
pub use server_calls::{ServerCalls, Topic};
pub use shares::report::ShardUsage;

/// Timeout of each final write at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's startup configuration. Peer addresses are not part of it; the transport resolves them.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its id.
    pub node: NodeId,
    /// The start count of this boot. The caller persists it before `start`.
    pub start: StartCount,
    /// Random per process; distinguishes two processes started from the same directory image.
    pub boot_nonce: u64,
    /// What the initial members create at their first start. This node's row always gives its location; the rest is
    /// ignored once a map exists.
    pub bootstrap: BootstrapConfig,
    /// The newest map persisted by an earlier boot or by joining.
    pub map: Option<ClusterMap>,
    /// Client addresses of all nodes, itself included (`host:port`), for leader hints.
    pub nodes: BTreeMap<NodeId, String>,
    /// The shards and where their replicas are.
    pub shards: Vec<ShardConfig>,
    /// Raft timings.
    pub timing: Timing,
    /// Queue and log size limits.
    pub limits: SizeLimits,
}

/// A node without its network listeners.
pub struct Node {
    context: Arc<NodeContext>,
    static_shards: Vec<ShardConfig>,
    hard_state: Arc<HardStateWriter>,
    clock: ClockMonitor,
    eligibility: EligibilityMonitor,
    degradation: DegradationMonitor,
    /// `None` if the engine cannot find damage, and so is the next.
    damage: Option<DamageRepair>,
    scrubber: Option<Scrubber>,
    row_source: RowSource,
    replicas: Arc<ReplicaRegistry>,
    metadata: Arc<MetadataService>,
    reconciler: Arc<Reconciler>,
    transactions: Arc<Transactions>,
    conversions: Conversions,
    snapshots: Snapshots,
    consumers: Consumers,
    server_calls: ServerCalls,
    load: LoadService,
    handshakes: HandshakeTracker,
    workers: Workers,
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

    /// As [`Node::start`], for a node that keeps the indexes of its keyspaces.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn start_with_indexing(
        env: Env,
        config: NodeConfig,
        indexing: Indexing,
    ) -> Result<Arc<Node>, StartError> {
        let node = Node::new(env, config)?;
        node.set_indexing(indexing);
        node.open().await?;
        Ok(node)
    }

    /// Has the node keep indexes. Call it once, before [`Node::open`].
    pub fn set_indexing(&self, indexing: Indexing) {
        self.context.indexing.get_or_init(|| indexing);
    }

    /// Creates the node and reads its hard state. It refuses all peers until it is opened.
    ///
    /// # Errors
    /// The hard state is in a format this build cannot read.
    pub fn new(env: Env, config: NodeConfig) -> Result<Arc<Node>, StartError> {
        let hard_state = HardStateWriter::read(Arc::clone(&env.journal), config.start, config.boot_nonce)?;
        let offset_max_ms = config.timing.clock_offset_max.as_millis() as u64;
        // Peers are sent the raw wall clock; everything else uses the jump-guarded one.
        let wall_env = env.clone();
        let guarded_clock = GuardedClock::new(env.clock.clone(), offset_max_ms);
        let boot_clock = if config.timing.trusts_clock_at_boot {
            BootClock::Plausible
        } else {
            BootClock::of(env.clock.now_ms(), hard_state.at_start().bound, offset_max_ms)
        };
        if let BootClock::Ahead { last_ms } = boot_clock
            && !planted!("fast-clock-collects")
        {
            guarded_clock.set(last_ms);
        }
        let env = Env { clock: guarded_clock.as_clock(), ..env };
        let hlc = Arc::new(Hlc::bounded(env.clock.clone(), hard_state.at_start().bound, offset_max_ms));
        let me =
            Identity { cluster: config.cluster, node: config.node, start: config.start, boot_nonce: config.boot_nonce };
        let nodes: BTreeSet<_> = config.nodes.keys().copied().collect();
        let peers = Peers::new(me, &nodes, &hard_state.at_start().peers, &wall_env, hlc, Arc::default());
        // Nodes fenced in a recovery stay fenced, even if the map does not record it yet.
        peers.fence(&hard_state.fenced_nodes().lost);
        let context = NodeContext::new(env, peers, config.nodes, config.timing, config.limits);
        let metadata = MetadataService::new(&context, config.bootstrap, config.map);
        let replicas = Arc::new(ReplicaRegistry::new(Arc::clone(&context), hard_state.erased_serial()));
        let hard_state = Arc::new(hard_state);
        let transactions = Arc::new(Transactions::new(&context, &replicas, &metadata));
        let integrity = context.env.engine.integrity();
        Ok(Arc::new(Node {
            static_shards: config.shards,
            clock: ClockMonitor::new(Arc::clone(&context), guarded_clock, boot_clock),
            eligibility: EligibilityMonitor::new(Arc::clone(&context)),
            degradation: DegradationMonitor::default(),
            damage: integrity.clone().map(|it| DamageRepair::new(it, config.limits.move_bytes_per_second)),
            scrubber: integrity.map(|it| Scrubber::new(it, config.limits.scrub)),
            row_source: RowSource::default(),
            reconciler: Arc::new(Reconciler::new(
                Arc::clone(&replicas),
                Arc::clone(&metadata),
                Arc::clone(&hard_state),
            )),
            snapshots: Snapshots::new(transactions.coordinator.clone()),
            conversions: Conversions::new(&replicas, &metadata, &transactions, config.boot_nonce),
            transactions,
            consumers: Consumers::new(&replicas, &metadata),
            server_calls: ServerCalls::new(&context),
            load: LoadService::new(&context, &replicas, &metadata),
            context,
            hard_state,
            replicas,
            metadata,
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
        self.hard_state.persist_boot(&self.context.peers).await?;
        // A cluster of one node confirms its clock here.
        self.clock.check();
        self.wait_for_clock().await;
        self.hard_state.persist_if_due(&self.context.hlc, &self.context.peers).await?;
        // A sole voter leads as soon as it opens, so it must know by then whether its clock is in doubt.
        self.eligibility.check(&self.clock);
        self.eligibility.apply(&self.replicas).await;
        self.reconciler.open(&self.static_shards).await?;
        self.clock.mark_open();
        self.context.peers.admit_if_known();
        // Only now: a node that cannot start for lack of space must say so and exit.
        self.context.env.engine.set_wait_for_space(true);
        tasks::start_all(self);
        Ok(())
    }

    /// Handles one envelope from a peer. Never fails: errors, including malformed input, are returned as refusal
    /// envelopes.
    pub async fn handle(&self, envelope: Bytes) -> Bytes {
        let request = match self.context.peers.receive(&envelope) {
            Ok(request) => request,
            Err(refusal) => return refusal,
        };
        let mut trace = request.envelope.trace.clone();
        let _span = Span::enter("peer.handle", Kind::Server, &mut trace);
        TRACE.scope(trace, dispatch::respond(self, request)).await
    }

    /// The replica of a shard on this node.
    pub fn replicator(&self, shard: ShardId) -> Option<Arc<dyn Replicator>> {
        // If the map already lists a different replica here, the old one is about to stop, and callers must not cache
        // it. The routing map is published first, so no caller has seen a newer one.
        let named = self.metadata.routing_map().replica_on(shard, self.context.me());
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
        self.replica(shard).and_then(|replica| replica.operator.wait_reason()).or_else(ap_replica)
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

    /// The newest pass of the scrub, after requesting one if `starts`.
    pub fn scrub(&self, starts: bool) -> Option<ScrubPass> {
        let scrubber = self.scrubber.as_ref()?;
        if starts {
            scrubber.request();
        }
        scrubber.pass()
    }

    /// How often this process has replaced a damaged engine.
    pub fn salvages(&self) -> u64 {
        self.damage.as_ref().map_or(0, |damage| damage.salvages.load(Ordering::Relaxed))
    }

    /// The transaction and lease service.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The service of durable consumers.
    pub fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    /// The conversion service.
    pub fn conversions(&self) -> &Conversions {
        &self.conversions
    }

    /// The snapshot service.
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Requests between this node's server and those of other nodes.
    pub fn server_calls(&self) -> &ServerCalls {
        &self.server_calls
    }

    /// The load of all shards, and their split points.
    pub fn load(&self) -> &LoadService {
        &self.load
    }

    /// The metadata service.
    pub fn metadata(&self) -> &MetadataService {
        &self.metadata
    }

    /// The newest map this node has.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.metadata.map()
    }

    /// The newest map, as it changes.
    pub fn watch_map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.metadata.watch()
    }

    /// Waits until the local map includes everything committed before this call. Concurrent calls share one request.
    ///
    /// # Errors
    /// Why that could not be confirmed.
    pub async fn catch_up_with_map(&self, time_limit: Duration) -> Result<(), MetadataError> {
        self.metadata.catch_up(time_limit).await
    }

    /// Runs a command on the metadata leader.
    ///
    /// # Errors
    /// The command is invalid, or `Unavailable` with its effect.
    pub async fn change_metadata(
        &self,
        command: MetadataCommand,
        time_limit: Duration,
    ) -> Result<MetadataReply, AdminError> {
        self.metadata.command(command, time_limit).await
    }

    /// Reconciles the local replicas with `map`, unless it is older than the last one.
    ///
    /// # Errors
    /// The first replica that could not be created or destroyed; the others are reconciled.
    pub async fn reconcile(&self, map: &ClusterMap) -> Result<(), StartError> {
        self.reconciler.reconcile(map).await
    }

    /// How long a node must be unreachable before it can be declared lost.
    pub fn recover_after(&self) -> Duration {
        self.context.size_limits.recover_after
    }

    /// Plans a recovery without the `lost` nodes. Changes nothing.
    ///
    /// # Errors
    /// `lost` is empty, or names an unknown node or this one.
    pub async fn plan_recovery(&self, lost: &BTreeSet<NodeId>) -> Result<RecoveryPlan, AdminError> {
        Coordinator::new(&self.reconciler).plan(lost).await
    }

    /// Continues from the replicas that survived the loss of these nodes. With `begins_empty`, shards without a
    /// survivor restart empty. Also finishes an interrupted recovery. Returns the id under which the map records it.
    ///
    /// # Errors
    /// A blocker, in which case no group was created; or the map could not be updated in time, in which case repeat the
    /// call.
    pub async fn recover(
        &self,
        lost: &BTreeSet<NodeId>,
        begins_empty: bool,
        time_limit: Duration,
    ) -> Result<RecoveryId, AdminError> {
        Coordinator::new(&self.reconciler).recover(lost, begins_empty, time_limit).await
    }

    /// Sets the callback that reports bootstrapped shards led by this node.
    pub fn set_ready_report(&self, report: ReadyReport) {
        self.replicas.set_ready_report(report);
    }

    /// The failure detector.
    pub fn liveness(&self) -> &Arc<Liveness> {
        &self.context.liveness
    }

    /// This node's damage, if a healthy node has another of `replicas` and so can read in its place.
    pub fn avoidable_damage(&self, replicas: &[ReplicaRow]) -> Option<String> {
        let damage = self.context.health.causes().damaged?;
        for (node, handshake) in self.context.peers.handshakes() {
            if replicas.iter().any(|row| row.node == node && row.is_member())
                && self.context.liveness.is_alive(node)
                && handshake.report.is_some_and(|report| report.is_fit && !report.is_degraded)
            {
                return Some(damage);
            }
        }
        None
    }

    /// Snapshot bytes that this node has sent to joining and lagging replicas.
    pub fn move_bytes(&self) -> u64 {
        self.context.rate_limiter.sent_bytes()
    }

    /// The registry of local replicas.
    pub fn replicas(&self) -> &ReplicaRegistry {
        &self.replicas
    }

    /// The current HLC stamp, capped so that other nodes accept it.
    pub fn stamp(&self) -> Stamp {
        self.context.hlc.now_advertised()
    }

    /// Adopts a stamp received from a client, unless it is too far ahead.
    ///
    /// # Errors
    /// How far it is ahead of this node's physical clock, in milliseconds.
    pub fn observe(&self, stamp: Stamp) -> Result<(), u64> {
        self.context.hlc.observe(stamp)
    }

    /// Sets whether free space is below the low-water mark. Then writes are refused, deletes and reads are served, and
    /// leadership moves to a node with space if there is one.
    pub fn set_disk_full(&self, why: Option<String>) {
        self.context.health.set_disk_full(why);
    }

    /// The time that this node uses: its wall clock without the errors that it has noticed.
    pub fn clock(&self) -> Clock {
        self.context.env.clock.clone()
    }

    /// See [`crate::shared::health::Health::time_doubt`].
    pub fn time_doubt(&self) -> Option<String> {
        self.context.health.time_doubt()
    }

    /// See [`crate::shared::health::Health::is_time_estimated`].
    pub fn is_time_estimated(&self) -> bool {
        self.context.health.is_time_estimated()
    }

    /// See [`crate::shared::health::Health::wait_for_clock_check`].
    pub async fn wait_for_clock_check(&self, time_limit: Duration) {
        self.context.health.wait_for_clock_check(time_limit).await;
    }

    /// See [`crate::shared::health::Health::is_clock_confirmed`].
    pub fn is_clock_confirmed(&self) -> bool {
        self.context.health.is_clock_confirmed()
    }

    /// The failure that has poisoned this node, if one has.
    pub fn poison(&self) -> Option<String> {
        self.context.health.causes().poisoned
    }

    /// Whether new data is refused for lack of space.
    pub fn is_disk_full(&self) -> bool {
        self.context.health.causes().disk_full.is_some()
    }

    /// Sets how many bytes followers may write to catch up with deletes while the disk counts as full.
    pub fn set_disk_reserve(&self, bytes: u64) {
        self.context.disk_reserve.set(bytes);
    }

    pub fn status(&self) -> NodeStatus {
        let clock_offset_ms = self.clock.ahead_ms();
        let eligibility = self.eligibility.state.lock();
        let causes = self.context.health.causes();
        let is_unconfirmed = self.is_time_estimated();
        let degraded = [
            causes.poisoned.map(|why| format!("poisoned: {why}")),
            causes.clock_suspect.map(|why| format!("clock_suspect: {why}")),
            self.time_doubt().filter(|_| is_unconfirmed).map(|why| format!("clock_unconfirmed: {why}")),
            causes.disk_full.map(|why| format!("disk_full: {why}")),
            eligibility.sync_overdue.as_ref().map(|why| format!("sync_overdue: {why}")),
            causes.slow_disk.map(|why| format!("slow_disk: {why}")),
            causes.broken_link.map(|why| format!("broken_link: {why}")),
            causes.damaged.map(|why| format!("damaged: {why}")),
            causes.draining.then(|| "draining".to_owned()),
            self.cut_off_reason(),
        ];
        let mut replicas: Vec<_> = self.replicas.all().iter().map(|replica| replica.status()).collect();
        let log_ahead = self.check_log_ahead(&replicas);
        let ap_replicas = self.replicas.ap_replicas();
        let newest = ap_replicas.iter().max_by_key(|replica| replica.shard().highest());
        let versions_ahead = newest.and_then(|replica| Some(format!("versions_ahead: {}", replica.ahead_reason()?)));
        let log_ahead = log_ahead.into_iter().chain(versions_ahead);
        replicas.extend(ap_replicas.iter().map(|replica| replica.status()));
        let blocked = replicas.iter().filter_map(|replica| {
            Some(format!("held_up: shard {}: {}", replica.shard, replica.blocked_reason.as_ref()?))
        });
        let differs = replicas
            .iter()
            .filter_map(|replica| Some(format!("differs: shard {}: {}", replica.shard, replica.differs.as_ref()?)));
        let peers = self.context.peers.peer_states().into_iter().map(|(node, seen)| PeerStatus {
            node,
            start: seen.boot.map(|boot| boot.start),
            heard_ago: seen.last_contact.map(|heard| heard.elapsed()),
            clock_offset_ms: seen.clock.map(|(offset_ms, _)| offset_ms),
            refused: seen.refused,
        });
        NodeStatus {
            degraded: degraded.into_iter().flatten().chain(log_ahead).chain(blocked).chain(differs).collect(),
            replicas,
            peers: peers.collect(),
            workers: self.workers.status(),
            clock_offset_ms,
            refused: self.context.peers.rejection(),
        }
    }

    /// What this node compares with its peers, and they with it.
    fn health_report(&self) -> HealthReport {
        let relayed = self.context.env.transport.relayed_nodes();
        HealthReport {
            sync_time: self.hard_state.sync_time(),
            peers_reached: u16::try_from(self.context.liveness.alive_count(&relayed)).unwrap_or(u16::MAX),
            is_fit: self.eligibility.is_eligible() && !self.context.health.has_slow_disk(),
            is_degraded: self.context.health.is_degraded(),
        }
    }

    /// The `log_ahead` degraded state, for the CP shard whose logged time is furthest in the future.
    fn check_log_ahead(&self, replicas: &[ReplicaStatus]) -> Option<String> {
        let replica = replicas.iter().max_by_key(|replica| replica.state.request_horizon_ms)?;
        let why = log_ahead_reason(&self.context, replica.shard, &replica.state)?;
        Some(format!("log_ahead: {why}"))
    }

    /// The `cut_off` degraded state, if this node cannot reach a majority of nodes.
    pub fn cut_off_reason(&self) -> Option<String> {
        let others = self.context.peers.quorum_nodes();
        let lost = others.iter().filter(|node| self.context.liveness.is_lost(**node)).count();
        let all = others.len() + 1;
        let live = others.len() + 1 - lost;
        (live < majority(all)).then(|| format!("cut_off: {live} of {all} nodes live, as seen from here"))
    }

    /// Refuses new requests, transfers leadership, and waits up to `time_limit` for other nodes to take over.
    pub async fn drain(&self, time_limit: Duration) {
        self.context.health.set_draining();
        {
            // Leadership is transferred here, so the eligibility task need not do it too.
            let mut eligibility = self.eligibility.state.lock();
            eligibility.is_eligible = false;
            eligibility.is_electable = false;
        }
        let open = self.replicas.active();
        let groups: Vec<_> = open.iter().filter_map(|replica| replica.group()).collect();
        // First, or a new leader could hand its shard back. This node would refuse it, and the shard would stall.
        for group in &groups {
            group.mark_ineligible();
        }
        join_all(groups.iter().map(|group| group.transfer_leadership(time_limit))).await;
        self.replicas.set_electable(false).await;
    }

    /// Stops all tasks and replicas, flushes the engine and stops the journal.
    pub async fn stop(&self) {
        self.context.health.set_draining();
        self.context.env.engine.set_wait_for_space(false);
        self.workers.stop().await;
        self.conversions.stop().await;
        self.replicas.stop().await;
        // Persist the exact HLC value, so that the next boot need not wait out the unused part of the bound.
        let final_write =
            tokio::time::timeout(STOP_TIMEOUT, self.hard_state.persist_final(&self.context.hlc, &self.context.peers));
        if !matches!(final_write.await, Ok(Ok(()))) {
            tracing::warn!("could not persist the node's hard state at shutdown");
        }
        let engine = Arc::clone(&self.context.env.engine);
        match self.context.env.blocking.run(move || engine.flush()).await {
            Ok(()) => {
                if !matches!(tokio::time::timeout(STOP_TIMEOUT, self.replicas.remove_flushed()).await, Ok(Ok(()))) {
                    tracing::warn!("could not finish removing destroyed replicas; the next start will");
                }
            }
            Err(error) => tracing::warn!(%error, "could not flush the engine at shutdown"),
        }
        self.context.env.journal.stop();
    }

    /// After a crash the HLC starts slightly ahead of the physical clock. Waits for that to catch up, or other nodes
    /// would refuse the stamps. A clock that was set far back is not waited for; skew detection flags it.
    async fn wait_for_clock(&self) {
        let ahead_ms = self.context.hlc.highest().ms().saturating_sub(self.context.hlc.physical_ms());
        let wait_ms = ahead_ms.saturating_sub(self.context.timing.clock_offset_max.as_millis() as u64 / 2);
        sleep(Duration::from_millis(wait_ms.min(BOUND_AHEAD_MS))).await;
    }
}
