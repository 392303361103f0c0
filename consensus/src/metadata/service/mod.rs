//! The metadata service: holds this node's copy of the cluster map and runs commands that change it.
//!
//! A command goes to the metadata leader, which reads the counters row linearizably, plans against the map at that
//! serial, and writes one batch conditional on that row. If no leader is found the effect is `None`; if the response is
//! lost it is `Unknown`. See also `plan`, `leader_discovery` and `sync`.
//!
//! **Invariant.** The published map's revision never decreases. A command is sent to one node at a time, and only to
//! one that confirmed that it leads. It is retried only if it provably had no effect or is idempotent.

mod balancer;
mod batch;
mod downtime;
pub(crate) mod drop_timers;
mod leader_discovery;
mod minimum_version;
mod splits;
mod sync;
mod usage;

use super::{
    BootstrapConfig, ConsumerChange, ConvertCommand, METADATA_KEYSPACE, METADATA_SHARD, MetadataCommand, MetadataReply,
    OperatorResult, OperatorRow, SplitCommand,
    model::{ClusterMap, ClusterVersion, Counters, NodeRow, ReplicaRow, ReplicaState, Row, RowKey},
    plan::{Plan, plan, plan_bootstrap},
    wire::{CommandResult, MetadataRequest, MetadataResponse},
};
use crate::{
    net::{
        liveness::Liveness,
        message::{CallError, Incoming, MessageKind},
        peers::Peers,
    },
    replicator::{Replicator, RequestContext, Role},
    shared::{
        config::{ApConfig, ShardConfig},
        context::NodeContext,
        env::Env,
    },
};
use arc_swap::ArcSwapOption;
use balancer::ShardSizes;
use bytes::Bytes;
use downtime::Downtime;
use drop_timers::DropTimers;
use futures::future::join_all;
use kvorum_api::{
    AdminError, Effect, NodeId, PlacementRange, ReadError, ReadLevel, ReplicaId, ShardId, Version, limits,
};
use kvorum_storage::{
    CpShard, Outcome, StorageError, WriteCommand,
    command::{ChangeImages, Settings},
};
use leader_discovery::FreshnessCheck;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicUsize},
    time::Duration,
};
use sync::{EncodedMap, MapReader};
use thiserror::Error;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

/// Timeout of one linearizable read of the counters, after which the leader is searched for again.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between attempts to reach the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a caller waits for the local map to show its change.
const LOCAL_MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for reporting an operator's result, after which the report is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node may take to confirm that its map has a revision.
const REVISION_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a command is planned again after losing to concurrent changes.
const PLAN_ATTEMPTS_MAX: u32 = 16;

/// Why the metadata could not be read, changed or synced.
#[derive(Debug, Error)]
pub enum MetadataError {
    #[error("this node holds no metadata")]
    NoLocalReplica,
    #[error("{0:?} is not a metadata request")]
    WrongKind(MessageKind),
    #[error("the metadata is not bootstrapped yet: {0}")]
    NotBootstrapped(String),
    #[error("the counters are {0:?}")]
    BadCounters(Box<Row>),
    #[error("{}", .0.join("; "))]
    NoLeader(Vec<String>),
    #[error("this node's map is at revision {local}, the newest is {newest}")]
    Behind { local: u64, newest: u64 },
    #[error("the metadata did not answer a moment ago")]
    FailedRecently,
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("node {0} has no newer map and no current metadata replica")]
    NoNewerMap(NodeId),
    #[error("its map of revision {0} was replaced during the transfer")]
    MapReplaced(u64),
    #[error("its update did not advance the map: revision {before} before, {after} after")]
    NoProgress { before: u64, after: u64 },
    #[error("node {0}: {1}")]
    Peer(NodeId, Box<MetadataError>),
    #[error("could not report its result to the metadata service: {0}")]
    Report(AdminError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// One node's access to the cluster metadata.
pub struct MetadataService {
    pub(super) me: NodeId,
    pub(super) env: Env,
    pub(super) peers: Arc<Peers>,
    pub(super) liveness: Arc<Liveness>,
    bootstrap: BootstrapConfig,
    map: watch::Sender<Arc<ClusterMap>>,
    /// `map` after `seals`.
    routing: watch::Sender<Arc<ClusterMap>>,
    /// Locked while either map is published.
    seals: Mutex<splits::Seals>,
    pub(super) local_replica: ArcSwapOption<LocalReplica>,
    /// Serializes plans on this node; a concurrent one would only fail its condition.
    plan_lock: tokio::sync::Mutex<()>,
    /// Read position in the local metadata replica.
    pub(super) map_reader: tokio::sync::Mutex<Option<MapReader>>,
    /// Selects the next peer to sync from.
    pub(super) sync_turn: AtomicUsize,
    downtime: Mutex<Downtime>,
    /// The balancer's blocked moves. Meaningful only on the leader.
    pub(super) blocked_moves: Mutex<Vec<String>>,
    /// Approximate shard sizes. Kept only on the leader.
    pub(super) shard_sizes: Mutex<ShardSizes>,
    drop_timers: Mutex<DropTimers>,
    /// The bytes of the local replicas in keyspaces with a quota.
    counted_bytes: Mutex<BTreeMap<ShardId, u64>>,
    /// The cached encoding served to nodes that need the whole map.
    pub(super) encoded_map: Mutex<Option<EncodedMap>>,
    /// The last freshness check; locked while one runs.
    pub(super) freshness: tokio::sync::Mutex<FreshnessCheck>,
}

/// The metadata replica on this node.
pub(super) struct LocalReplica {
    pub(super) replicator: Arc<dyn Replicator>,
    pub(super) shard: Arc<CpShard>,
}

impl MetadataService {
    /// Starts from the persisted map, or else from the bootstrap configuration.
    pub(crate) fn new(context: &NodeContext, bootstrap: BootstrapConfig, persisted: Option<ClusterMap>) -> Arc<Self> {
        let map = Arc::new(initial_map(&bootstrap, persisted));
        let service = Arc::new(MetadataService {
            me: context.me(),
            env: context.env.clone(),
            peers: Arc::clone(&context.peers),
            liveness: Arc::clone(&context.liveness),
            routing: watch::Sender::new(Arc::clone(&map)),
            map: watch::Sender::new(map),
            seals: Mutex::default(),
            bootstrap,
            local_replica: ArcSwapOption::empty(),
            plan_lock: tokio::sync::Mutex::default(),
            map_reader: tokio::sync::Mutex::default(),
            sync_turn: AtomicUsize::new(0),
            downtime: Mutex::default(),
            blocked_moves: Mutex::default(),
            shard_sizes: Mutex::default(),
            drop_timers: Mutex::default(),
            counted_bytes: Mutex::default(),
            encoded_map: Mutex::default(),
            freshness: tokio::sync::Mutex::default(),
        });
        service.update_peers(&service.map());
        service
    }

    /// The newest map this node has.
    pub fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.borrow())
    }

    /// The newest map, as it changes.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// The configuration of the local metadata replica, if any. That is the one the map assigns here, or else the one
    /// `recorded` in the journal unless the map dropped it: an old map may not know the replica, and without its vote
    /// there may never be a newer map.
    pub(crate) fn shard_config(&self, map: &ClusterMap, recorded: Option<ReplicaId>) -> Option<ShardConfig> {
        let mut replicas = map.metadata.clone();
        // A replica newer than the map is a recovery successor of the one the map lists here.
        if map.is_bootstrapped() && recorded.is_some_and(|replica| replica >= map.counters.next_replica) {
            replicas.retain(|row| row.node != self.me);
        }
        if replicas.iter().all(|row| row.node != self.me) {
            let replica = recorded.filter(|replica| !map.has_dropped(METADATA_SHARD, *replica))?;
            replicas.push(ReplicaRow { replica, node: self.me, state: ReplicaState::Joining });
        }
        Some(metadata_shard(self.bootstrap.metadata(), replicas, map.feature_version))
    }

    /// Attaches the local metadata replica, or detaches it with `None`.
    pub(crate) async fn set_local_replica(&self, local_replica: Option<(Arc<dyn Replicator>, Arc<CpShard>)>) {
        // Wait for the current reader, and discard its position in the old replica.
        let mut map_reader = self.map_reader.lock().await;
        *map_reader = None;
        self.local_replica.store(local_replica.map(|(replicator, shard)| Arc::new(LocalReplica { replicator, shard })));
    }

    /// Whether a metadata replica is attached.
    pub(crate) fn has_local_replica(&self) -> bool {
        self.local_replica.load().is_some()
    }

    /// Runs a command on the metadata leader. Then waits up to a second for the local map to show the change.
    ///
    /// # Errors
    /// The command is invalid, or `Unavailable` with its effect.
    pub async fn command(&self, command: MetadataCommand, wait_until: Duration) -> Result<MetadataReply, AdminError> {
        let deadline = Instant::now() + wait_until;
        let is_idempotent = is_idempotent(&command);
        let mut effect = Effect::None;
        loop {
            let why = match self.attempt(&command, deadline).await {
                CommandResult::Done(reply) => {
                    let wait_until = deadline.min(Instant::now() + LOCAL_MAP_TIMEOUT);
                    let mut map = self.watch();
                    let _ = timeout_at(wait_until, map.wait_for(|map| map.revision >= reply.revision)).await;
                    return Ok(reply);
                }
                CommandResult::Refused(error) => return Err(error),
                CommandResult::NotDone(why) => why,
                CommandResult::Unknown(why) if is_idempotent => {
                    effect = Effect::Unknown;
                    why
                }
                CommandResult::Unknown(why) => return Err(AdminError::Unavailable { why, effect: Effect::Unknown }),
            };
            if Instant::now() + RETRY_DELAY >= deadline || self.peers.health.is_poisoned() {
                return Err(AdminError::Unavailable { why, effect });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits a short time for every node's map to reach `revision`. Returns the nodes that did not confirm it.
    pub async fn nodes_behind(&self, revision: u64, time_limit: Duration) -> Vec<NodeId> {
        let nodes: Vec<NodeId> = self.map().nodes.keys().copied().collect();
        self.behind_among(nodes, revision, time_limit).await
    }

    async fn behind_among(&self, nodes: Vec<NodeId>, revision: u64, time_limit: Duration) -> Vec<NodeId> {
        let time_limit = time_limit.min(REVISION_TIMEOUT);
        let confirm = |node: NodeId| async move {
            let request = MetadataRequest::WaitForRevision(revision);
            let has_it = match node == self.me {
                true => self.map().revision >= revision,
                false => matches!(self.request(node, &request, time_limit).await, Ok(MetadataResponse::HasRevision)),
            };
            (!has_it).then_some(node)
        };
        join_all(nodes.into_iter().map(confirm)).await.into_iter().flatten().collect()
    }

    async fn wait_for_revision(&self, revision: u64) -> Result<(), MetadataError> {
        let mut map = self.watch();
        let reached = timeout(REVISION_TIMEOUT, map.wait_for(|map| map.revision >= revision)).await;
        reached.map(drop).map_err(|_| MetadataError::Timeout(REVISION_TIMEOUT))
    }

    /// Handles a metadata RPC from a peer.
    ///
    /// # Errors
    /// Why the request was refused.
    pub async fn handle(&self, incoming: Incoming) -> Result<Bytes, MetadataError> {
        match incoming.kind {
            MessageKind::MetadataSync => self.handle_sync(incoming.payload).await,
            MessageKind::MetadataCommand => {
                let response = match MetadataRequest::decode(incoming.payload)? {
                    MetadataRequest::GetLeader if self.is_leader() => MetadataResponse::IsLeader,
                    MetadataRequest::GetLeader => {
                        MetadataResponse::NotLeader(self.leader().or_else(|| self.live_holder()))
                    }
                    MetadataRequest::Execute(command, time_limit) => {
                        MetadataResponse::CommandResult(self.execute(&command, Instant::now() + time_limit).await)
                    }
                    MetadataRequest::DryRun(command) => self.dry_run_locally(&command).await,
                    MetadataRequest::ShardSizes => MetadataResponse::ShardSizes(self.local_shard_sizes().await),
                    MetadataRequest::CountedBytes => MetadataResponse::ShardSizes(self.counted_bytes.lock().clone()),
                    MetadataRequest::WaitForRevision(revision) => {
                        self.wait_for_revision(revision).await?;
                        MetadataResponse::HasRevision
                    }
                };
                Ok(response.encode())
            }
            other => Err(MetadataError::WrongKind(other)),
        }
    }

    /// Writes the initial map, if this node leads the metadata group and that is still empty.
    ///
    /// # Errors
    /// Why the write failed.
    pub async fn bootstrap_if_needed(&self) -> Result<(), MetadataError> {
        if self.map().is_bootstrapped() || !self.is_leader() || self.bootstrap.nodes.is_empty() {
            return Ok(());
        }
        let _one_at_a_time = self.plan_lock.lock().await;
        let deadline = Instant::now() + READ_TIMEOUT;
        if self.counters(deadline).await?.is_some() {
            return Ok(());
        }
        let plan = plan_bootstrap(&self.bootstrap, self.env.clock.now_ms())?;
        match self.write(plan, None, deadline).await {
            // Another leader bootstrapped it first.
            Ok(false) => Ok(()),
            Ok(true) => {
                tracing::info!(nodes = self.bootstrap.nodes.len(), "bootstrapped the cluster metadata");
                Ok(())
            }
            Err(outcome) => Err(MetadataError::NotBootstrapped(format!("{outcome:?}"))),
        }
    }

    /// Whether this node has a zone that the map lacks. The initial map has none for members that were listed without.
    #[must_use]
    pub fn has_unannounced_zone(&self) -> bool {
        let has_zone = self.bootstrap.nodes.iter().any(|row| row.node == self.me && !row.zone.is_empty());
        has_zone && self.map().nodes.get(&self.me).is_some_and(|row| row.zone.is_empty())
    }

    /// Updates this node's row if its addresses, zone or build have changed.
    ///
    /// # Errors
    /// Why the update failed.
    pub async fn announce(&self) -> Result<(), MetadataError> {
        let map = self.map();
        let (Some(configured), true) =
            (self.bootstrap.nodes.iter().find(|row| row.node == self.me), map.is_bootstrapped())
        else {
            return Ok(());
        };
        let known = map.nodes.get(&self.me);
        if known.is_some_and(|known| {
            let NodeRow { directory, state, .. } = known.clone();
            *known == NodeRow { directory, state, ..configured.clone() }
        }) {
            return Ok(());
        }
        let NodeRow { client, peer, zone, feature_version, build, .. } = configured.clone();
        let command = MetadataCommand::Announce { node: self.me, client, peer, zone, feature_version, build };
        self.command(command, READ_TIMEOUT).await.map(drop).map_err(Into::into)
    }

    /// Publishes `map` if it is bootstrapped and newer than the current one.
    pub(super) fn publish(&self, map: ClusterMap) {
        if !map.is_bootstrapped() {
            return;
        }
        let map = Arc::new(map);
        let mut seals = self.seals.lock();
        if map.revision <= self.map().revision {
            return;
        }
        self.routing.send_replace(splits::with_seals(Arc::clone(&map), &mut seals));
        self.map.send_replace(Arc::clone(&map));
        drop(seals);
        self.update_peers(&map);
    }

    /// Updates the peer table and the transport with the cluster's nodes and addresses.
    fn update_peers(&self, map: &ClusterMap) {
        if map.nodes.is_empty() {
            return;
        }
        self.peers.fence(&map.fenced_nodes());
        self.peers.set_nodes(&map.nodes.keys().copied().collect(), map.holders());
        self.peers.note_allocated_ids(map.counters.next_node);
        self.env.transport.set_peers(&map.nodes.values().map(|row| (row.node, row.peer.clone())).collect());
    }

    /// The metadata leader according to the local replica.
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.local_replica.load().as_ref()?.replicator.status().leader
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.local_replica
            .load()
            .as_ref()
            .is_some_and(|local_replica| local_replica.replicator.status().role == Role::Leader)
    }

    async fn attempt(&self, command: &MetadataCommand, deadline: Instant) -> CommandResult {
        if self.is_leader() {
            return self.execute(command, deadline).await;
        }
        match self.find_leader(deadline).await {
            Ok(node) => self.forward(node, command, deadline).await,
            Err(why) => CommandResult::NotDone(why.to_string()),
        }
    }

    /// Plans and commits a command on this node, which must be the leader.
    async fn execute(&self, command: &MetadataCommand, deadline: Instant) -> CommandResult {
        let Ok(_one_at_a_time) = timeout_at(deadline, self.plan_lock.lock()).await else {
            return CommandResult::NotDone("timed out waiting for other metadata changes".to_owned());
        };
        for _ in 0..PLAN_ATTEMPTS_MAX {
            let (version, counters) = match self.counters(deadline).await {
                Ok(Some(result)) => result,
                Ok(None) => return CommandResult::NotDone("the metadata is not bootstrapped yet".to_owned()),
                Err(why) => return CommandResult::NotDone(why.to_string()),
            };
            let map = match command {
                // The synced copy may belong to the history that ended with the lost nodes.
                MetadataCommand::Recover(_) => self.local_replica_map().await,
                _ => self.map_at_serial(counters.serial, deadline).await,
            };
            let Some(map) = map else {
                return CommandResult::NotDone("this node's copy of the map did not catch up in time".to_owned());
            };
            if map.counters != counters {
                // Another change was committed since the counters were read.
                continue;
            }
            let plan = match self.plan(Arc::clone(&map), command).await {
                Ok(plan) => plan,
                Err(error) => return CommandResult::Refused(error),
            };
            let Plan { keyspace, node, operator, .. } = plan;
            let mut reply = MetadataReply { revision: map.revision, keyspace, node, operator };
            if plan.edits.is_empty() {
                return CommandResult::Done(reply);
            }
            // Each edit is one changelog record, and the batch is atomic.
            reply.revision += plan.edits.len() as u64;
            match self.write(plan, Some(version), deadline).await {
                Ok(true) => return CommandResult::Done(reply),
                Ok(false) => {}
                Err(outcome) => return outcome,
            }
        }
        CommandResult::NotDone(format!("{PLAN_ATTEMPTS_MAX} other changes came first"))
    }

    /// The local map, once it has reached `serial`.
    async fn map_at_serial(&self, serial: u64, deadline: Instant) -> Option<Arc<ClusterMap>> {
        let mut map = self.watch();
        let seen = timeout_at(deadline, map.wait_for(|map| map.counters.serial >= serial)).await;
        seen.ok()?.ok().map(|map| Arc::clone(&map))
    }

    /// Runs on the blocking pool, because placing thousands of shards is slow.
    async fn plan(&self, map: Arc<ClusterMap>, command: &MetadataCommand) -> Result<Plan, AdminError> {
        let command = command.clone();
        let now_ms = self.env.clock.now_ms();
        let lost = self.lost();
        self.env.blocking.run(move || plan(&map, &command, now_ms, &lost)).await
    }

    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        self.map().nodes.keys().copied().filter(|node| self.is_lost(*node)).collect()
    }

    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.liveness.is_lost(node)
    }

    /// Reads the counters and their version linearizably; `None` before bootstrap.
    async fn counters(&self, deadline: Instant) -> Result<Option<(Version, Counters)>, MetadataError> {
        let local_replica = self.local_replica.load_full().ok_or(MetadataError::NoLocalReplica)?;
        let timeout = READ_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let context = RequestContext { timeout, ..RequestContext::default() };
        let key = RowKey::Counters.encode();
        let result = local_replica.replicator.get(key, ReadLevel::Linearizable, context).await;
        let entry = result?.entry;
        let Some((version, value)) = entry.and_then(|entry| Some((entry.version, entry.value?))) else {
            return Ok(None);
        };
        match Row::decode(RowKey::Counters, value)? {
            Row::Counters(counters) => Ok(Some((version, counters))),
            other => Err(MetadataError::BadCounters(Box::new(other))),
        }
    }

    /// Writes a plan if the counters still have version `before`. Returns whether they did.
    async fn write(&self, plan: Plan, before: Option<Version>, deadline: Instant) -> Result<bool, CommandResult> {
        let local_replica = self
            .local_replica
            .load_full()
            .ok_or_else(|| CommandResult::NotDone(MetadataError::NoLocalReplica.to_string()))?;
        let operations = batch::operations(plan.edits, before).map_err(CommandResult::Refused)?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let context = RequestContext { timeout, ..RequestContext::default() };
        match local_replica.replicator.write(WriteCommand { request: None, principal: None, operations }, context).await
        {
            Ok(written) => Ok(matches!(written.outcome, Outcome::Written { applied: true, .. })),
            Err(error) => Err(match error.effect() {
                Effect::None => CommandResult::NotDone(error.to_string()),
                Effect::Unknown => CommandResult::Unknown(error.to_string()),
            }),
        }
    }
}

fn is_idempotent(command: &MetadataCommand) -> bool {
    match command {
        MetadataCommand::Batch(commands) => commands.iter().all(is_idempotent),
        MetadataCommand::Split(command) => !matches!(command, SplitCommand::Begin(_)),
        MetadataCommand::Convert(command) => !matches!(
            command,
            ConvertCommand::Pause(_)
                | ConvertCommand::Resume(_)
                | ConvertCommand::Restart(_)
                | ConvertCommand::Swap { .. }
        ),
        MetadataCommand::Consumer(change) => {
            !matches!(change, ConsumerChange::Create(_) | ConsumerChange::Reset { .. })
        }
        MetadataCommand::Join { .. }
        | MetadataCommand::Announce { .. }
        | MetadataCommand::CancelOperator { .. }
        | MetadataCommand::OperatorEnded { .. }
        | MetadataCommand::SetNodeState { .. }
        | MetadataCommand::RaiseFeatureVersion { .. }
        | MetadataCommand::Recover(_)
        | MetadataCommand::SeedRedisDatabases(_)
        | MetadataCommand::Drop(_)
        | MetadataCommand::ConfigureHistory { .. }
        | MetadataCommand::ConfigureBound { .. }
        | MetadataCommand::ConfigureEviction { .. }
        | MetadataCommand::RaiseReplicas { .. }
        | MetadataCommand::ShareBound { .. }
        | MetadataCommand::ShareHistory { .. }
        | MetadataCommand::RecordBackup(_)
        | MetadataCommand::RecordContinuousBackup(_)
        | MetadataCommand::Leaders(_)
        | MetadataCommand::FinishRestore(..)
        | MetadataCommand::HandedOver { .. }
        | MetadataCommand::ShardsReady { .. } => true,
        MetadataCommand::CreateKeyspace { .. }
        | MetadataCommand::AlterKeyspace { .. }
        | MetadataCommand::Operate { .. }
        | MetadataCommand::ChangeAccess(_)
        | MetadataCommand::CreateIndex { .. }
        | MetadataCommand::DropIndex { .. }
        | MetadataCommand::DropKeyspace { .. } => false,
    }
}

/// The persisted map or, before bootstrap, one with only the initial nodes and metadata replicas.
pub(crate) fn initial_map(bootstrap: &BootstrapConfig, persisted: Option<ClusterMap>) -> ClusterMap {
    persisted.unwrap_or_else(|| ClusterMap {
        nodes: bootstrap.nodes.iter().map(|row| (row.node, row.clone())).collect::<BTreeMap<_, _>>(),
        metadata: ReplicaRow::members(&bootstrap.metadata()),
        ..ClusterMap::default()
    })
}

/// The metadata shard's configuration. Its changelog stores new values, so that a map can be synced from it alone.
pub(crate) fn metadata_shard(
    initial_members: Vec<(ReplicaId, NodeId)>,
    replicas: Vec<ReplicaRow>,
    feature_version: ClusterVersion,
) -> ShardConfig {
    ShardConfig {
        shard: METADATA_SHARD,
        keyspace: METADATA_KEYSPACE,
        incarnation: 0,
        initial_members,
        replicas,
        settings: Settings {
            feature_version: feature_version.0,
            images: ChangeImages::New,
            request_window_ms: limits::REQUEST_ID_AGE_MS_MAX,
            request_outcomes_max: limits::REQUEST_OUTCOMES_MAX,
            range: PlacementRange::all(),
            epoch: 1,
            has_leases: false,
            history: Default::default(),
            bounds: Default::default(),
            fence: Default::default(),
        },
        ap: ApConfig::default(),
    }
}

/// Reports an operator's result to the metadata service.
///
/// # Errors
/// The reason the report failed. The caller retries.
pub(crate) async fn report_operator_result(
    metadata: &MetadataService,
    operator: &OperatorRow,
    ending: OperatorResult,
) -> Result<(), MetadataError> {
    let OperatorRow { id, shard, task, .. } = operator;
    tracing::info!(%shard, operator = %id, %task, ?ending, "the operator has ended");
    let result =
        metadata.command(MetadataCommand::OperatorEnded { operator: *id, result: ending }, REPORT_TIMEOUT).await;
    result.map(drop).map_err(MetadataError::Report)
}
