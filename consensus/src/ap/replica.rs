//! One replica of an AP shard on this node: assembles its parts, and is their interface to the rest of the node.

use super::{
    async_durability::RestartRecovery,
    changelog::{self, Changelog},
    error::ApError,
    fence::FenceWriter,
    handler,
    load::{LoadError, Loader},
    membership::{bootstrap::Reconfiguration, departure::Departure},
    read::{ReadCoordinator, barrier, multi_get, scan},
    repair::{anti_entropy::Repairer, lag::LagTracker, tombstone_gc::TombstoneGc},
    replica_core::{ReplicaCore, others},
    startup::recover,
    write::{coordinator::WriteCoordinator, queue::ObservedEntries, touch_read},
};
use crate::{
    changes::feed::{Subscription, check_majority},
    metadata::{ClusterMap, MetadataService},
    net::message::Incoming,
    replicator::{MultiGetResult, ReadResult, ReplicaStatus, Replicator, RequestContext, Role, Rows, WriteResult},
    shared::{
        config::{ReplicaRow, ShardConfig},
        context::NodeContext,
        durability::poison_if_fatal,
        error::StartError,
        load::RequestKind,
    },
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    GroupId, LogPosition, Mode, NodeId, ReadError, ReadLevel, Receipt, ReplicaId, ShardId, Stamp, VersionVector,
    WriteError,
};
use kvorum_storage::{
    StorageError, WriteCommand,
    ap_shard::{ApShard, ApShardSpec, RUNS_MAX},
    backup::CopyBatch,
    cp_shard::{AppliedState, ScanRange, ShardState},
    fence::Fence,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tracing::Instrument as _;

/// How long a new subscription may wait for the node's first clock check.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Versions that are further ahead than this, beyond the allowed clock offset, are reported.
const AHEAD_MS_MAX: u64 = 10_000;

/// One replica of an AP (leaderless) shard on this node.
pub struct ApReplica {
    pub(super) core: Arc<ReplicaCore>,
    writes: Arc<WriteCoordinator>,
    reads: ReadCoordinator,
    zone_reads: ReadCoordinator,
    fence_writer: Arc<FenceWriter>,
    loader: Loader,
    pub(super) repairer: Arc<Repairer>,
    pub(super) lag: LagTracker,
    pub(super) gc: Arc<TombstoneGc>,
    pub(super) reconfig: Reconfiguration,
    pub(super) restart: Arc<RestartRecovery>,
    departure: Arc<Departure>,
    changelog: Arc<Changelog>,
}

impl ApReplica {
    /// Opens the replica that the map assigns to this node, and recovers it from the log and the engine.
    pub(crate) async fn open(shared: Arc<NodeContext>, config: ShardConfig) -> Result<Arc<Self>, StartError> {
        let shard_id = config.shard;
        let me = shared.me();
        let Some(id) = config.owner_on(me) else {
            return Err(StartError::Group { shard: shard_id, why: format!("node {me} holds none of its replicas") });
        };
        let spec =
            ApShardSpec { shard: shard_id, keyspace: config.keyspace, range: config.settings.range.clone(), node: me };
        let engine = shared.env.engine.clone();
        let images = changelog::images_at_start(&config, me);
        let open = move || {
            let shard = ApShard::open(engine, spec)?;
            shard.set_changelog(images).map(|()| shard)
        };
        let shard = shared.env.blocking.run(open).await?;
        let others: Vec<ReplicaId> = others(&config, me).map(|(replica, _)| replica).collect();
        let initial_members = config.initial_members.iter().map(|(replica, _)| *replica).collect();
        let last = recover(&shared, shard.clone(), others, initial_members).await?;
        let core = Arc::new(ReplicaCore::new(shared, config, id, shard, last));
        let restart = Arc::new(RestartRecovery::new(core.clone()));
        let writes = Arc::new(WriteCoordinator::new(core.clone()));
        let fence_writer = Arc::new(FenceWriter::new(core.clone()));
        let repairer = Arc::new(Repairer::new(core.clone()));
        let replica = Arc::new(ApReplica {
            loader: Loader::new(core.clone(), writes.clone(), fence_writer.clone()),
            writes,
            fence_writer,
            zone_reads: ReadCoordinator::zonal(core.clone()),
            reads: ReadCoordinator::new(core.clone()),
            departure: Arc::new(Departure::new(core.clone(), repairer.clone())),
            repairer,
            lag: LagTracker::default(),
            gc: Arc::new(TombstoneGc::new(core.clone())),
            reconfig: Reconfiguration::new(core.clone(), restart.clone()),
            changelog: Arc::new(Changelog::new(core.clone(), images)),
            restart,
            core,
        });
        replica.restart.mark_started().await?;
        Ok(replica)
    }

    /// The shard's id.
    pub fn shard_id(&self) -> ShardId {
        self.core.shard_id()
    }

    /// This replica's id.
    pub fn id(&self) -> ReplicaId {
        self.core.id
    }

    /// The replica's storage.
    pub fn shard(&self) -> &Arc<ApShard> {
        &self.core.shard
    }

    pub(crate) fn group_id(&self) -> GroupId {
        GroupId::from(self.core.shard_id())
    }

    /// The shard's configuration from the cluster map.
    pub fn config(&self) -> Arc<ShardConfig> {
        self.core.config()
    }

    /// Applies a new configuration from the cluster map.
    pub(crate) fn set_config(&self, config: ShardConfig) {
        let core = &self.core;
        if **core.config.load() == config {
            return;
        }
        let others: BTreeSet<ReplicaId> = others(&config, core.node.me()).map(|(replica, _)| replica).collect();
        let removed = self.repairer.update_peers(&others);
        let epoch = config.settings.epoch;
        let are_changes_altered = core.config.load().ap.changes != config.ap.changes;
        core.enforce(config.settings.fence);
        self.restart.store_config(config);
        self.fence_writer.follow_map();
        if are_changes_altered {
            let changelog = self.changelog.clone();
            // A failure is retried and reported by the retention task.
            core.node.tasks.spawn(async move { drop(changelog.configure().await) });
        }
        // The epoch is published after the configuration is stored, so that a task that waits for the epoch finds the
        // new configuration.
        core.epoch.send_replace(epoch);
        // An abandoned replica may have sent some writes only here, so all remaining peers get a full repair.
        let was_abandoned = self.restart.abandoned().iter().any(|replica| removed.contains(replica));
        if !removed.is_empty() {
            let core = core.clone();
            self.core.node.tasks.spawn(async move {
                let dropped = core.blocking(move |shard| {
                    if was_abandoned {
                        for other in others {
                            shard.request_full_repair(other)?;
                        }
                    }
                    removed.into_iter().try_for_each(|one| shard.drop_peer(one))
                });
                // If this fails, the next start drops the hints.
                dropped.await.unwrap_or_else(|error| poison_if_fatal(&core.node.health, &error));
            });
        }
    }

    /// The logged fence. Every write that this replica coordinated under a lower one is in its version vector.
    pub fn fence(&self) -> Fence {
        self.core.shard.marks().fence
    }

    /// Durably raises the fence, and the stamp that new writes exceed. Lower values change nothing.
    ///
    /// # Errors
    /// The log has failed, or the replica has stopped.
    pub async fn raise_fence(&self, fence: Fence, floor: Stamp) -> Result<(), StorageError> {
        self.fence_writer.raise(fence, floor).await
    }

    /// The version vector, if it names every write that this replica holds or has acknowledged.
    pub fn complete_vector(&self) -> Option<VersionVector> {
        let shard = &self.core.shard;
        let has_overflow = self.core.others().iter().any(|(replica, _)| shard.has_overflow_for(*replica));
        if has_overflow || self.needs_repair() || !self.is_ready() {
            return None;
        }
        let vector = shard.vector();
        if vector.is_full(RUNS_MAX) { None } else { Some(VersionVector::clone(&vector)) }
    }

    /// Stores a conversion's batch on all replicas. Every batch for a shard must go through the same replica, and name
    /// the `start` count of its node.
    ///
    /// # Errors
    /// See [`LoadError`]. Some rows may have been stored.
    pub async fn load_copy(&self, batch: CopyBatch, start: u64, timeout: Duration) -> Result<(), LoadError> {
        match tokio::time::timeout(timeout, self.loader.load(batch, start, timeout)).await {
            Ok(loaded) => loaded,
            Err(_) => Err(LoadError::Retry(format!("shard {} did not store a batch in time", self.shard_id()))),
        }
    }

    /// For each named zone that has another member: the age of the oldest local write that a member in that zone is not
    /// known to have.
    pub fn zone_lag(&self) -> BTreeMap<String, Duration> {
        let config = self.core.config();
        let mut lags: BTreeMap<String, Duration> = BTreeMap::new();
        for row in config.replicas.iter().filter(|row| row.is_member() && row.replica != self.core.id) {
            if let Some(zone) = config.ap.zones.get(&row.replica).filter(|zone| !zone.is_empty()) {
                let lag = lags.entry(zone.clone()).or_default();
                *lag = self.repairer.lag_of(row.replica).max(*lag);
            }
        }
        lags
    }

    /// A warning if a fast clock has left the shard's versions in the future, so that time does not order its writes.
    pub(crate) fn ahead_reason(&self) -> Option<String> {
        let node = &self.core.node;
        let ahead_ms = self.core.shard.highest().ms().saturating_sub(node.hlc.physical_ms());
        let allowed_ms = node.timing.clock_offset_max.as_millis() as u64 + AHEAD_MS_MAX;
        if ahead_ms <= allowed_ms || !node.health.is_clock_confirmed() {
            return None;
        }
        Some(format!(
            "shard {} was written while a clock was ahead, and its versions cannot go back: for another {} min, only \
             writes at quorum are always ordered, and deleted keys keep their space",
            self.shard_id(),
            ahead_ms.div_ceil(60_000)
        ))
    }

    /// Whether that replica, on that node, is a current or departed one of the shard.
    pub(crate) fn has_peer(&self, sender: (ReplicaId, NodeId)) -> bool {
        let config = self.core.config.load();
        config.replicas.iter().any(|row| row.address() == sender) || config.ap.departed.contains(&sender)
    }

    /// Whether this replica was replaced in its absence, and only hands over its writes.
    pub fn is_departed(&self) -> bool {
        self.core.is_departed()
    }

    /// Starts the next step of a departed replica.
    pub(crate) fn hand_over(&self, metadata: &Arc<MetadataService>) {
        let departure = self.departure.clone();
        let metadata = metadata.clone();
        self.core.node.tasks.spawn(async move { departure.drive(&metadata).await });
    }

    /// Stops the replica.
    pub(crate) fn stop(&self, why: &str) {
        let _ = self.core.stop_reason.set(why.to_owned());
        self.core.log.end();
        self.writes.queue.close();
    }

    /// Stops accepting writes and, under interval durability, records that none was lost.
    pub(crate) async fn mark_clean_shutdown(&self) {
        self.restart.mark_clean_shutdown(&self.writes.queue).await;
    }

    /// Merges no records until the guard is dropped.
    pub(crate) async fn pause_merges(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.core.log.merge_lock.lock().await
    }

    /// Whether this replica may serve reads. A joining replica may once it has caught up.
    pub fn is_ready(&self) -> bool {
        self.core.is_ready()
    }

    /// Whether a crash may have lost writes that this replica acknowledged, and its peers have not repaired it yet.
    pub fn needs_repair(&self) -> bool {
        !self.core.is_quorum_eligible()
    }

    /// Asks another replica of the shard for its version vector; `None` if it does not answer.
    pub async fn vector_of(&self, peer: &ReplicaRow) -> Option<VersionVector> {
        self.core.fetch_vector(peer.address(), &self.core.shard.vector()).await.ok()
    }

    /// What this replica's membership change is waiting for, if anything.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<String> {
        self.reconfig.blocked_reason.lock().clone()
    }

    /// Handles one message from another replica of this shard.
    pub(crate) async fn handle(&self, message: Incoming) -> Result<Bytes, ApError> {
        handler::handle(self, message).await
    }

    pub(crate) async fn drive_reconfig(&self, metadata: &MetadataService, map: &ClusterMap) {
        self.reconfig.drive(metadata, map).await;
    }

    /// Requests the repairs that this replica needs, and starts those that its peers need.
    pub(crate) fn run_repair_round(&self, metadata: &Arc<MetadataService>) {
        self.fence_writer.follow_map();
        self.restart.request_repairs();
        self.restart.start_map_check(metadata);
        self.repairer.start_rounds();
    }

    /// Starts anti-entropy with the replica on `node` early, after a hint that the two differ and have stopped
    /// changing. A wrong hint costs one comparison of version vectors.
    pub fn expedite_repair(&self, node: NodeId) {
        if let Some(peer) = self.core.config().replica_on(node) {
            self.repairer.expedite(peer);
        }
    }

    pub(crate) fn repair_errors(&self) -> Vec<String> {
        let mut errors = self.repairer.errors();
        errors.extend(self.departure.error());
        errors
    }

    /// Forces a full repair of every peer. After an engine error, some peers may not be marked.
    pub(crate) async fn request_full_repair(&self) -> Result<(), StorageError> {
        let mut others = self.core.others().into_iter();
        self.core.blocking(move |shard| others.try_for_each(|(replica, _)| shard.request_full_repair(replica))).await
    }

    pub(crate) fn advance_gc_watermark(&self) {
        self.gc.start_step();
    }

    /// Purges log records that crash recovery does not need, and trims the changelog. Called every second.
    pub(crate) async fn run_retention(&self) -> Result<(), ApError> {
        let node = &self.core.node;
        let is_over = node.env.journal.status().bytes > node.size_limits.journal_bytes_max;
        let retained = self.core.log.purge_flushed(is_over).await.and(match self.changelog.maintain().await {
            Err(StorageError::Installing) => Ok(()),
            maintained => maintained,
        });
        retained.map_err(|error| {
            poison_if_fatal(&node.health, &error);
            ApError::Retention(self.shard_id(), error)
        })
    }

    fn reads_at(&self, level: ReadLevel, context: &RequestContext) -> &ReadCoordinator {
        if context.is_local_quorum && level == ReadLevel::Quorum { &self.zone_reads } else { &self.reads }
    }

    /// The span carries ids and the operation name, never keys or values.
    fn span(&self, operation: &'static str, context: &RequestContext) -> tracing::Span {
        let shard = self.shard_id();
        let replica = self.id();
        tracing::debug_span!("ap", %shard, %replica, operation, trace = %context.trace)
    }
}

impl Replicator for ApReplica {
    fn write_many(
        &self,
        commands: Vec<WriteCommand>,
        context: RequestContext,
    ) -> BoxFuture<'_, Vec<Result<WriteResult, WriteError>>> {
        self.core.node.load.count_writes(self.shard_id(), &commands, || true);
        let span = self.span("write", &context);
        if commands.iter().any(|command| touch_read::touched_key(command).is_some()) {
            return Box::pin(touch_read::read_and_write(&self.core, &self.writes, commands, context).instrument(span));
        }
        Box::pin(self.writes.coordinate(commands, ObservedEntries::new(), context).instrument(span))
    }

    fn get(
        &self,
        key: Bytes,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<ReadResult, ReadError>> {
        let keys = std::slice::from_ref(&key);
        self.core.node.load.count_reads(self.shard_id(), keys, RequestKind::ReplicaRead, || false);
        let span = self.span(level.as_str(), &context);
        let read = async move {
            self.core.check_open()?;
            let result = self.reads_at(level, &context).read(key, level, context).await;
            self.core.check_open()?;
            result
        };
        Box::pin(read.instrument(span))
    }

    fn get_many(&self, keys: Vec<Bytes>, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, MultiGetResult> {
        self.core.node.load.count_reads(self.shard_id(), &keys, RequestKind::ReplicaRead, || false);
        let span = self.span(level.as_str(), &context);
        Box::pin(multi_get::read_many(self.reads_at(level, &context), keys, level, context).instrument(span))
    }

    fn scan(
        &self,
        range: ScanRange,
        level: ReadLevel,
        context: RequestContext,
    ) -> BoxFuture<'_, Result<Box<dyn Rows>, ReadError>> {
        let span = self.span("scan", &context);
        let read = async move {
            self.core.check_open()?;
            let result = scan::scan_range(self.reads_at(level, &context), range, level, context).await;
            self.core.check_open()?;
            result
        };
        Box::pin(read.instrument(span))
    }

    fn read_barrier(&self, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, Result<Receipt, ReadError>> {
        Box::pin(async move {
            self.core.check_open()?;
            let result = barrier::read_barrier(self.reads_at(level, &context), level, &context).await;
            self.core.check_open()?;
            result
        })
    }

    fn confirm_local_reads(&self, level: ReadLevel, context: RequestContext) -> BoxFuture<'_, bool> {
        Box::pin(barrier::confirm_local_reads(self.reads_at(level, &context), level, context.timeout))
    }

    fn subscribe(&self) -> BoxFuture<'_, Result<Subscription, ReadError>> {
        Box::pin(async {
            let context = RequestContext { timeout: SUBSCRIBE_TIMEOUT, ..RequestContext::default() };
            self.reads.check_may_read_range(ReadLevel::One, &context).await?;
            self.changelog.configure().await.map_err(|error| self.reads.read_error(error))?;
            Subscription::open(self.core.shard.clone(), self.core.node.clone(), self.shard_id(), Mode::Ap).await
        })
    }

    fn check_feed(&self) -> Result<(), ReadError> {
        self.core.check_open()?;
        self.reads.check_may_read(ReadLevel::One, &RequestContext::default())?;
        self.reads.check_clock()?;
        let causes = self.core.node.health.causes();
        if let Some(why) = causes.poisoned.clone().or_else(|| self.core.log.damage().map(|error| error.to_string())) {
            return Err(ReadError::Stopped { shard: self.shard_id(), why });
        }
        if causes.disk_full.is_some() && !self.core.replicas_with_space(&causes).is_empty() {
            let why = "its disk is full, so its replica misses new values: ask another node".to_owned();
            return Err(ReadError::Stopped { shard: self.shard_id(), why });
        }
        check_majority(&self.core.node, &self.core.config())
    }

    fn trailing_reason(&self) -> Option<String> {
        if !self.lag.is_trailing(&self.core.shard.vector(), Instant::now()) {
            return None;
        }
        Some(format!("the replica on node {} lacks writes that another replica has", self.core.node.me()))
    }

    /// An AP replica has no term or leader, and its log indexes are local.
    fn status(&self) -> ReplicaStatus {
        let last = self.core.log.last();
        let applied = self.core.shard.merged();
        let position = Some(LogPosition { term: 0, index: applied }).filter(|position| position.index > 0);
        ReplicaStatus {
            shard: self.shard_id(),
            replica: self.core.id,
            role: if self.core.stop_reason().is_some() { Role::Stopped } else { Role::Replica },
            term: 0,
            leader: None,
            blocked_reason: None,
            differs: None,
            last_log_index: last,
            committed_index: applied,
            flushed_index: applied,
            purged_index: self.core.node.env.journal.group(self.group_id()).purged.map_or(0, |(index, _)| index),
            staleness: None,
            state: ShardState {
                applied: AppliedState { position, ..AppliedState::default() },
                ..ShardState::default()
            },
            repair: Some(self.repairer.status()),
        }
    }
}
