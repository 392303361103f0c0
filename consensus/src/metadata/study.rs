//! # Study: the one object that holds the map, changes it and follows it
//!
//! ```text
//!   command ─▶ find who leads group 0 ─▶ there: read row `i` (linearizable) ─▶ map at that serial ─▶ plan ─▶ one batch
//!                      │ nobody: nothing was sent, Effect::None                                    on condition of `i`
//!                      └ the answer got lost: Effect::Unknown
//! ```
//!
//! **Invariant.** The published map never goes back in revision. A command is sent to one node at a time, and only to
//! one that has said that it leads; it is tried again only if it was provably not done, or if doing it twice is doing
//! it once.
//!
//! **Deliberately absent.** What a change is (`plan`), who leads (`search`), and how the map gets here (`follow`).

use super::{
    BootstrapConfig, METADATA_KEYSPACE, METADATA_SHARD, MetadataCommand, MetadataReply,
    figures::ShardSizes,
    follow::{EncodedMap, MapReader},
    map::{ClusterMap, ClusterVersion, Counters, NodeRow, ReplicaRow, ReplicaState, Row, RowEdit, RowKey},
    plan::{Plan, plan, plan_bootstrap},
    search::FreshnessCheck,
    wire::{CommandResult, MetadataRequest, MetadataResponse},
};
use crate::{
    config::{ApConfig, ShardConfig},
    env::Env,
    groups::Liveness,
    message::{Incoming, MessageKind},
    peers::Peers,
    replicator::{Replicator, RequestContext, Role},
};
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use kvorum_api::{AdminError, Effect, NodeId, PlacementRange, ReadLevel, ReplicaId, Version, limits};
use kvorum_storage::{
    Condition, CpShard, Operation, Outcome, WriteCommand,
    command::{ChangeImages, Settings},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// How long one linearizable read of the counters may take before the search for a leader begins anew.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Between two searches for a leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a caller waits for its own copy of the map to show what it changed.
const LOCAL_MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// Plans that may lose against others before the caller is told.
const PLAN_ATTEMPTS_MAX: u32 = 16;

/// What the cluster has agreed about itself, as one node knows it and changes it.
pub struct MetadataService {
    pub(super) me: NodeId,
    pub(super) env: Env,
    pub(super) peers: Arc<Peers>,
    pub(super) liveness: Arc<Liveness>,
    bootstrap: BootstrapConfig,
    map: watch::Sender<Arc<ClusterMap>>,
    pub(super) local_replica: ArcSwapOption<LocalReplica>,
    /// One plan at a time on this node: a second one would only lose.
    plan_lock: tokio::sync::Mutex<()>,
    /// Where this node's own replica of group 0 was read up to.
    pub(super) map_reader: tokio::sync::Mutex<Option<MapReader>>,
    /// Whose turn it is to be followed, if no replica of the metadata is here.
    pub(super) sync_turn: AtomicUsize,
    /// The revision that the replicas here are in line with.
    pub(super) reconciled: AtomicU64,
    /// Since when nodes are seen to be lost, while the metadata is led here.
    pub(super) lost_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// What the balancer would do and cannot, and why; empty where the metadata is not led.
    pub(super) blocked_moves: Mutex<Vec<String>>,
    /// About how many bytes each shard has, while the metadata is led here.
    pub(super) shard_sizes: Mutex<ShardSizes>,
    /// The whole map as it is handed out, in pages.
    pub(super) encoded_map: Mutex<Option<EncodedMap>>,
    /// Whether the map here was the newest when that was asked last. Held by who asks.
    pub(super) freshness: tokio::sync::Mutex<FreshnessCheck>,
}

/// The replica of group 0 on this node.
pub(super) struct LocalReplica {
    pub(super) replicator: Arc<dyn Replicator>,
    pub(super) shard: Arc<CpShard>,
}

impl MetadataService {
    /// Begins with the durable copy of the map, or with what the founding says.
    pub fn new(
        me: NodeId,
        (env, peers): (Env, Arc<Peers>),
        liveness: Arc<Liveness>,
        bootstrap: BootstrapConfig,
        persisted: Option<ClusterMap>,
    ) -> Arc<Self> {
        let service = Arc::new(MetadataService {
            me,
            env,
            peers,
            liveness,
            map: watch::Sender::new(Arc::new(initial_map(&bootstrap, persisted))),
            bootstrap,
            local_replica: ArcSwapOption::empty(),
            plan_lock: tokio::sync::Mutex::default(),
            map_reader: tokio::sync::Mutex::default(),
            sync_turn: AtomicUsize::new(0),
            reconciled: AtomicU64::new(0),
            lost_since: Mutex::default(),
            blocked_moves: Mutex::default(),
            shard_sizes: Mutex::default(),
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

    /// What the replica of group 0 here is opened with; `None` = there is none. It is the one that the map places here,
    /// or else the one that the journal has `recorded` and the map has not dropped: a copy of the map that is older
    /// than the replica does not know it, and without its vote there may never be a newer one.
    pub(crate) fn shard_config(&self, map: &ClusterMap, recorded: Option<ReplicaId>) -> Option<ShardConfig> {
        let mut replicas = map.metadata.clone();
        // A replica that is newer than the map has taken over the one that the map places here.
        if map.is_bootstrapped() && recorded.is_some_and(|replica| replica >= map.counters.next_replica) {
            replicas.retain(|row| row.node != self.me);
        }
        if replicas.iter().all(|row| row.node != self.me) {
            let replica = recorded.filter(|replica| !map.has_dropped(METADATA_SHARD, *replica))?;
            replicas.push(ReplicaRow { replica, node: self.me, state: ReplicaState::Joining });
        }
        Some(metadata_shard(self.bootstrap.metadata(), replicas, map.feature_version))
    }

    /// Tells of the replica of group 0 on this node, once it is in and open; `None` = there is none any more.
    pub(crate) async fn set_local_replica(&self, local_replica: Option<(Arc<dyn Replicator>, Arc<CpShard>)>) {
        // Whoever reads its diary now finishes, and what was read of another replica is of no use.
        *self.map_reader.lock().await = None;
        self.local_replica.store(local_replica.map(|(replicator, shard)| Arc::new(LocalReplica { replicator, shard })));
    }

    /// Whether a replica of group 0 is here, and in.
    pub(crate) fn has_local_replica(&self) -> bool {
        self.local_replica.load().is_some()
    }

    /// Changes the map, through whoever leads group 0, and returns once this node's own copy shows it or a second
    /// later.
    ///
    /// # Errors
    /// What cannot be, or `Unavailable` with its effect.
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
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(AdminError::Unavailable { why, effect });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Answers another node.
    ///
    /// # Errors
    /// Why it cannot be answered.
    pub async fn handle(&self, incoming: Incoming) -> Result<Bytes, String> {
        match incoming.kind {
            MessageKind::MetadataSync => self.handle_sync(incoming.payload).await,
            MessageKind::MetadataCommand => {
                let response = match MetadataRequest::decode(incoming.payload).map_err(|error| error.to_string())? {
                    MetadataRequest::GetLeader if self.is_leader() => MetadataResponse::IsLeader,
                    MetadataRequest::GetLeader => {
                        MetadataResponse::NotLeader(self.leader().or_else(|| self.live_holder()))
                    }
                    MetadataRequest::Execute(command, time_limit) => {
                        MetadataResponse::CommandResult(self.execute(&command, Instant::now() + time_limit).await)
                    }
                    MetadataRequest::DryRun(command) => self.dry_run_locally(&command).await,
                    MetadataRequest::ShardSizes => MetadataResponse::ShardSizes(self.local_shard_sizes().await),
                };
                Ok(response.encode())
            }
            other => Err(format!("{other:?} is no question about the metadata")),
        }
    }

    /// Makes the first change of all, once this node leads group 0 and nothing is there.
    ///
    /// # Errors
    /// Why it could not.
    pub async fn bootstrap_if_needed(&self) -> Result<(), String> {
        if self.map().is_bootstrapped() || !self.is_leader() || self.bootstrap.nodes.is_empty() {
            return Ok(());
        }
        let _one_at_a_time = self.plan_lock.lock().await;
        let deadline = Instant::now() + READ_TIMEOUT;
        if self.counters(deadline).await?.is_some() {
            return Ok(());
        }
        let plan = plan_bootstrap(&self.bootstrap, self.env.clock.now_ms()).map_err(|error| error.to_string())?;
        match self.write(plan, None, deadline).await {
            // Another leader was quicker.
            Ok(false) => Ok(()),
            Ok(true) => {
                tracing::info!(nodes = self.bootstrap.nodes.len(), "founded the metadata");
                Ok(())
            }
            Err(outcome) => Err(format!("the metadata is not founded yet: {outcome:?}")),
        }
    }

    /// Says where this node is, if the map says something else.
    ///
    /// # Errors
    /// Why it could not.
    pub async fn announce(&self) -> Result<(), String> {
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
        self.command(command, READ_TIMEOUT).await.map(drop).map_err(|error| error.to_string())
    }

    /// Takes a newer map; an older one changes nothing, nor does one that nobody has founded.
    pub(super) fn publish(&self, map: ClusterMap) {
        if !map.is_bootstrapped() {
            return;
        }
        let map = Arc::new(map);
        let is_newer = self.map.send_if_modified(|current| {
            let is_newer = map.revision > current.revision;
            if is_newer {
                *current = Arc::clone(&map);
            }
            is_newer
        });
        if is_newer {
            self.update_peers(&map);
        }
    }

    /// Lets the peers and the transport know who is in the cluster, and where.
    fn update_peers(&self, map: &ClusterMap) {
        if map.nodes.is_empty() {
            return;
        }
        self.peers.fence(&map.fenced_nodes());
        self.peers.set_nodes(&map.nodes.keys().copied().collect(), map.holders());
        self.peers.note_allocated_ids(map.counters.next_node);
        self.env.transport.set_peers(&map.nodes.values().map(|row| (row.node, row.peer.clone())).collect());
    }

    /// The node that leads group 0, as far as this one's replica knows.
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
            Err(why) => CommandResult::NotDone(why),
        }
    }

    /// Carries a command out here, if this node leads.
    async fn execute(&self, command: &MetadataCommand, deadline: Instant) -> CommandResult {
        let Ok(_one_at_a_time) = timeout_at(deadline, self.plan_lock.lock()).await else {
            return CommandResult::NotDone("other changes took all the time".to_owned());
        };
        for _ in 0..PLAN_ATTEMPTS_MAX {
            let (version, counters) = match self.counters(deadline).await {
                Ok(Some(result)) => result,
                Ok(None) => return CommandResult::NotDone("the metadata is not founded yet".to_owned()),
                Err(why) => return CommandResult::NotDone(why),
            };
            let map = match command {
                // The copy here may be of a history that ended with the nodes that are lost.
                MetadataCommand::Recover(_) => self.local_replica_map().await,
                _ => self.map_at_serial(counters.serial, deadline).await,
            };
            let Some(map) = map else {
                return CommandResult::NotDone("this node's copy of the map did not catch up in time".to_owned());
            };
            if map.counters != counters {
                // Another change came between: what was read is old already.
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
            // Every edit is one change of the diary, and nothing else can come between.
            reply.revision += plan.edits.len() as u64;
            match self.write(plan, Some(version), deadline).await {
                Ok(true) => return CommandResult::Done(reply),
                Ok(false) => {}
                Err(outcome) => return outcome,
            }
        }
        CommandResult::NotDone(format!("{PLAN_ATTEMPTS_MAX} other changes came first"))
    }

    /// This node's copy, once it has seen that many changes.
    async fn map_at_serial(&self, serial: u64, deadline: Instant) -> Option<Arc<ClusterMap>> {
        let mut map = self.watch();
        let seen = timeout_at(deadline, map.wait_for(|map| map.counters.serial >= serial)).await;
        seen.ok()?.ok().map(|map| Arc::clone(&map))
    }

    /// Placing thousands of shards takes its time.
    async fn plan(&self, map: Arc<ClusterMap>, command: &MetadataCommand) -> Result<Plan, AdminError> {
        let (command, now_ms, lost) = (command.clone(), self.env.clock.now_ms(), self.lost());
        self.env.blocking.run(move || plan(&map, &command, now_ms, &lost)).await
    }

    /// Who is lost, and for how long this node has seen that without a break.
    pub(super) fn lost_for(&self) -> BTreeMap<NodeId, Duration> {
        let (now, lost) = (Instant::now(), self.lost());
        let mut lost_since = self.lost_since.lock();
        lost_since.retain(|node, _| lost.contains(node));
        lost.into_iter().map(|node| (node, now - *lost_since.entry(node).or_insert(now))).collect()
    }

    /// What the balancer would do and cannot, and why; nothing where the metadata is not led.
    pub fn balancer_blocked_moves(&self) -> Vec<String> {
        if self.is_leader() { self.blocked_moves.lock().clone() } else { Vec::new() }
    }

    pub(crate) fn lost(&self) -> BTreeSet<NodeId> {
        self.map().nodes.keys().copied().filter(|node| self.is_lost(*node)).collect()
    }

    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.liveness.is_lost(node)
    }

    /// The counters as they are now, and their version; `None` = nothing was founded.
    async fn counters(&self, deadline: Instant) -> Result<Option<(Version, Counters)>, String> {
        let local_replica = self.local_replica.load_full().ok_or("this node holds no metadata")?;
        let timeout = READ_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let context = RequestContext { timeout, ..RequestContext::default() };
        let key = RowKey::Counters.encode();
        let result = local_replica.replicator.get(key, ReadLevel::Linearizable, context).await;
        let entry = result.map_err(|error| error.to_string())?.entry;
        let Some((version, value)) = entry.and_then(|entry| Some((entry.version, entry.value?))) else {
            return Ok(None);
        };
        match Row::decode(RowKey::Counters, value).map_err(|error| error.to_string())? {
            Row::Counters(counters) => Ok(Some((version, counters))),
            other => Err(format!("the counters are {other:?}")),
        }
    }

    /// Writes a plan, if the counters are still in this version; whether they were.
    async fn write(&self, plan: Plan, before: Option<Version>, deadline: Instant) -> Result<bool, CommandResult> {
        let local_replica = self
            .local_replica
            .load_full()
            .ok_or_else(|| CommandResult::NotDone("this node holds no metadata".to_owned()))?;
        let condition = before.map_or(Condition::Absent, Condition::Version);
        let operations = plan.edits.into_iter().map(|edit| operation(edit, &condition)).collect();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let context = RequestContext { timeout, ..RequestContext::default() };
        match local_replica.replicator.write(WriteCommand { request: None, operations }, context).await {
            Ok(written) => Ok(matches!(written.outcome, Outcome::Written { applied: true, .. })),
            Err(error) => Err(match error.effect() {
                Effect::None => CommandResult::NotDone(error.to_string()),
                Effect::Unknown => CommandResult::Unknown(error.to_string()),
            }),
        }
    }
}

/// Doing it twice is doing it once.
fn is_idempotent(command: &MetadataCommand) -> bool {
    match command {
        MetadataCommand::Join { .. }
        | MetadataCommand::Announce { .. }
        | MetadataCommand::CancelOperator { .. }
        | MetadataCommand::OperatorEnded { .. }
        | MetadataCommand::SetNodeState { .. }
        | MetadataCommand::RaiseFeatureVersion { .. }
        | MetadataCommand::Recover(_)
        | MetadataCommand::ShardsReady { .. } => true,
        MetadataCommand::CreateKeyspace { .. }
        | MetadataCommand::AlterKeyspace { .. }
        | MetadataCommand::Operate { .. }
        | MetadataCommand::DropKeyspace { .. } => false,
    }
}

fn operation(edit: RowEdit, before: &Condition) -> Operation {
    match edit {
        RowEdit::Put(row) => Operation::Put {
            key: row.key().encode(),
            value: row.encode(),
            ttl_ms: None,
            condition: if matches!(row, Row::Counters(_)) { before.clone() } else { Condition::Always },
            return_previous: false,
        },
        RowEdit::Remove(key) => {
            Operation::Delete { key: key.encode(), condition: Condition::Always, return_previous: false }
        }
    }
}

/// The durable copy, or until something is founded: the first nodes, and where the metadata will be.
pub(crate) fn initial_map(bootstrap: &BootstrapConfig, persisted: Option<ClusterMap>) -> ClusterMap {
    persisted.unwrap_or_else(|| ClusterMap {
        nodes: bootstrap.nodes.iter().map(|row| (row.node, row.clone())).collect::<BTreeMap<_, _>>(),
        metadata: ReplicaRow::members(&bootstrap.metadata()),
        ..ClusterMap::default()
    })
}

/// Group 0 keeps new images: its diary alone must be enough to follow.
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
        },
        ap: ApConfig::default(),
    }
}
