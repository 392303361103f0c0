//! The replica registry: the CP and AP replicas on this node, reconciled with the cluster map.
//!
//! A CP replica keeps its shard open, which is cheap, and runs a Raft instance only while it is in use. Otherwise it
//! hibernates and remembers only its last leader and applied position. The failure detector determines which node wakes
//! a group, who campaigns and which voters hibernation skips. The submodules cover hibernation, request serving,
//! periodic tasks, operators, splits and garbage collection of dropped replicas.
//!
//! **Invariant.** Every shard that the newest map places here has exactly one replica, until a newer map drops it. It
//! is then kept as leaving until its data is erased. Only the child of a split waits while its range is claimed here. A
//! hibernated replica needs no task or timer.
//!
//! The cluster map belongs to `metadata`, and Raft to `cp`.

mod ap_replicas;
pub(crate) mod cp_replica;
mod gc;
pub(crate) mod hibernate;
mod indexes;
pub(crate) mod leader_router;
pub mod operator;
pub(crate) mod rebuild;
mod reconciler;
mod service;
mod settings;
pub(crate) mod split;
mod takeover;
mod tasks;

use crate::{
    ap::ApReplica,
    metadata::{ClusterMap, KeyspaceRow, ShardRow, ShardStage, model::settings_of},
    net::suspicion::SuspicionDetector,
    shared::{
        config::{ApConfig, ShardConfig},
        context::NodeContext,
        error::StartError,
    },
};
use cp_replica::RaftInstances;
use futures::future::join_all;
use hibernate::policy::WakeMode;
use kvorum_api::{GroupId, Mode, NodeId, ReplicaId};
use kvorum_storage::{
    StorageError,
    journal::{Completion, MetaRecord},
};
use parking_lot::{Mutex, RwLock};
use split::{Lineage, SplitTracker};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

pub use crate::net::liveness::{Liveness, NodeLiveness};
pub(crate) use cp_replica::Assignment;
pub use cp_replica::CpReplica;
pub(crate) use hibernate::HandleError;
pub use hibernate::policy::HibernatedState;
pub use operator::transfer_leader::TransferError;
pub(crate) use reconciler::Reconciler;
pub(crate) use service::RequiredRole;
pub use tasks::ReadyReport;

/// The registry of this node's replicas.
pub struct ReplicaRegistry {
    pub(crate) context: Arc<NodeContext>,
    instances: Arc<RaftInstances>,
    held: RwLock<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Replicas whose shard is being created. Handshakes report these.
    creating: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// AP replicas.
    ap: RwLock<BTreeMap<GroupId, Arc<ApReplica>>>,
    /// Replicas that a map dropped, until they are erased.
    leaving: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Erased groups and when they were erased, until the engine is flushed and the journal removes them.
    erased: Mutex<BTreeMap<GroupId, Instant>>,
    /// The revision of the newest reconciled map. Locked during reconciliation.
    revision: tokio::sync::Mutex<u64>,
    /// The serial of the newest map that caused an erase here.
    erased_serial: AtomicU64,
    /// Reports newly initialized shards to the metadata service.
    report: Mutex<Option<ReadyReport>>,
    /// Starts the next round of index builds at once.
    pub(crate) index_work: Arc<Notify>,
    pub(crate) splits: SplitTracker,
    suspicion: Mutex<SuspicionDetector>,
}

impl ReplicaRegistry {
    /// Creates an empty registry.
    pub(crate) fn new(context: Arc<NodeContext>, erased_serial: u64) -> Self {
        ReplicaRegistry {
            instances: RaftInstances::new(&context),
            context,
            held: RwLock::default(),
            creating: Mutex::default(),
            ap: RwLock::default(),
            leaving: Mutex::default(),
            erased: Mutex::default(),
            revision: tokio::sync::Mutex::new(0),
            erased_serial: AtomicU64::new(erased_serial),
            report: Mutex::new(None),
            index_work: Arc::default(),
            splits: SplitTracker::default(),
            suspicion: Mutex::default(),
        }
    }

    /// This node's CP replica of a group.
    pub fn get(&self, group: GroupId) -> Option<Arc<CpReplica>> {
        self.held.read().get(&group).cloned()
    }

    /// All CP replicas on this node.
    pub fn all(&self) -> Vec<Arc<CpReplica>> {
        self.held.read().values().cloned().collect()
    }

    /// The replicas whose shard is being created.
    pub fn creating(&self) -> Vec<Arc<CpReplica>> {
        self.creating.lock().values().cloned().collect()
    }

    /// The replicas with a running Raft instance.
    pub fn active(&self) -> Vec<Arc<CpReplica>> {
        self.instances.active.lock().values().cloned().collect()
    }

    /// Opens a replica that never hibernates: the metadata shard, or a statically configured one.
    pub(crate) async fn open_pinned(&self, config: ShardConfig, stage: ShardStage) -> Result<(), StartError> {
        let assignment = Assignment {
            config,
            stage,
            preferred_leader: None,
            is_pinned: true,
            has_operator: false,
            indexes: Vec::new(),
            lineage: Lineage::default(),
        };
        self.open_replica(assignment).await
    }

    /// Reconciles the local replicas with `map`, unless it is older than the last one. Dropped replicas are stopped and
    /// erased, and new ones are opened. A shard being created starts its Raft instance at once. Repeat with the same or
    /// a newer map until it succeeds.
    ///
    /// # Errors
    /// The first replica that could not be opened or removed. The others are reconciled.
    pub async fn reconcile(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut revision = self.revision.lock().await;
        if map.revision < *revision {
            return Ok(());
        }
        // Takeovers first, then removals: a new replica may need the place of an old one.
        self.flush_for_planned_splits(map);
        let took_over = self.take_over(map).await;
        let dropped = self.collect_dropped_ap(map).await.and(self.collect_dropped(map).await);
        let dropped = dropped.and(self.remove_erased_if_due(map).await);
        let placed = self.open_all(self.assignments(map, Mode::Cp), map).await.and(self.open_ap_replicas(map).await);
        *revision = map.revision;
        took_over.and(placed).and(dropped)
    }

    /// Removes erased groups from the journal once that is due.
    ///
    /// # Errors
    /// Engine or journal errors. The caller retries.
    pub(crate) async fn remove_erased_in_time(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _guard = self.revision.lock().await;
        self.remove_erased_if_due(map).await
    }

    /// Whether reconciling with `map` would erase anything. If so, the caller first records its serial durably.
    pub(crate) fn would_erase(&self, map: &ClusterMap) -> bool {
        self.has_dropped_cp(map)
            || self.has_dropped_ap(map)
            || !self.leaving.lock().is_empty()
            || !self.orphans(map).is_empty()
    }

    /// From now on, a map with a lower serial cannot create replicas here.
    pub(crate) fn record_erased_serial(&self, serial: u64) {
        self.erased_serial.fetch_max(serial, Ordering::AcqRel);
    }

    /// Opens the replicas that `map` places here at startup. Erasing dropped replicas is left to a background task, so
    /// that a failure there does not block startup.
    pub(crate) async fn open_initial(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _guard = self.revision.lock().await;
        if let Err(error) = self.take_over(map).await {
            tracing::warn!(%error, "a successor replica could not take over yet");
        }
        if let Err(error) = self.disown_strays(map).await {
            tracing::warn!(%error, "could not look for states that a split left behind");
        }
        let placed = self.assignments(map, Mode::Cp);
        // The background task also handles replicas whose predecessor is not erased yet, or that a newer map may have
        // erased.
        let ready =
            placed.into_iter().filter(|assignment| self.check_can_open(assignment, map.counters.serial).is_ok());
        self.open_all(ready.collect(), map).await?;
        // The background task retries on failure.
        if let Err(error) = self.open_ap_replicas(map).await {
            tracing::info!(%error, "a replica could not be opened yet");
        }
        Ok(())
    }

    async fn open_all(&self, assignments: Vec<Assignment>, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for assignment in assignments {
            let is_new_child =
                assignment.lineage.parent.is_some() && self.get(assignment.config.shard.into()).is_none();
            let opened = match is_new_child {
                true => self.open_child(assignment, map).await,
                false => self.open_or_update(assignment, map.counters.serial).await,
            };
            first_failure = first_failure.and(opened);
        }
        first_failure
    }

    /// Opens a replica placed here by the map with this serial, or updates its assignment if it is open.
    pub(crate) async fn open_or_update(&self, assignment: Assignment, serial: u64) -> Result<(), StartError> {
        self.check_can_open(&assignment, serial)?;
        match self.get(GroupId::from(assignment.config.shard)) {
            Some(replica) => {
                let are_indexes_changed = replica.assignment().indexes != assignment.indexes;
                replica.set_assignment(assignment);
                if are_indexes_changed {
                    self.index_work.notify_one();
                }
                self.track_creating(&replica);
                Ok(())
            }
            None => self.open_replica(assignment).await,
        }
    }

    /// Checks that no earlier replica of the shard remains here, and that this one was not erased under a newer map
    /// than the one that places it.
    pub(crate) fn check_can_open(&self, assignment: &Assignment, serial: u64) -> Result<(), StartError> {
        let shard = assignment.config.shard;
        let group = GroupId::from(assignment.config.shard);
        let wanted = assignment.config.owner_on(self.context.me());
        let held = self.get(group).map(|replica| replica.id());
        let held = held.or_else(|| self.held_ap_replica(shard).map(|replica| replica.id()));
        let owner = held.or_else(|| self.recorded_owner(group, &assignment.config.initial_members));
        let is_leaving = self.leaving.lock().contains_key(&group);
        let erased = self.erased_serial.load(Ordering::Acquire);
        let why = match owner {
            Some(_) if owner == wanted && !is_leaving => return Ok(()),
            None if serial >= erased && !is_leaving => return Ok(()),
            None if !is_leaving => format!(
                "this copy of the map is at change {serial}, but data was erased here at change {erased}: waiting for \
                 a newer map"
            ),
            Some(_) | None => "a former replica of it is not erased yet".to_owned(),
        };
        Err(StartError::Group { shard, why })
    }

    /// The replica that owns a group's data in the journal: the recorded one, or else this node's initial member.
    /// `None` = the journal has no data for the group.
    pub(crate) fn recorded_owner(&self, group: GroupId, initial_members: &[(ReplicaId, NodeId)]) -> Option<ReplicaId> {
        let state = self.context.env.journal.group(group);
        let initial_member =
            || initial_members.iter().find(|(_, node)| *node == self.context.me()).map(|(replica, _)| *replica);
        let is_unknown = state == kvorum_storage::journal::GroupState::default();
        if is_unknown { None } else { state.replica.map(ReplicaId).or_else(initial_member) }
    }

    async fn open_replica(&self, assignment: Assignment) -> Result<(), StartError> {
        let starts_active = assignment.is_pinned || assignment.stage == ShardStage::Creating;
        let replica = self.load_replica(assignment).await?;
        self.held.write().insert(replica.group_id(), replica.clone());
        self.track_creating(&replica);
        if starts_active {
            let opened = replica.wake(WakeMode::Start).await;
            // A damaged replica is started by its rebuild.
            if self.context.env.engine.integrity().is_none_or(|integrity| integrity.damage().is_none()) {
                opened.map_err(|why| StartError::Group { shard: replica.shard_id(), why: why.to_string() })?;
            }
        }
        Ok(())
    }

    /// Opens a replica in the hibernated state. The caller publishes it.
    async fn load_replica(&self, assignment: Assignment) -> Result<Arc<CpReplica>, StartError> {
        let replica = CpReplica::new(self.context.clone(), self.instances.clone(), assignment).await?;
        // Before the first entry is applied, or the stored indexes would have to be built again.
        indexes::set_indexes(&replica).await;
        self.record_owner(replica.group_id(), replica.id(), &replica.assignment().config.initial_members)?;
        // The search for strays came after anything that an earlier instance applied.
        replica.note_seal();
        Ok(replica)
    }

    /// Records the owner of a group's data in the journal before any data is written. No sync is needed, since all
    /// later records of the group follow it. An initial member is the default owner, so it can skip the record on a
    /// full disk.
    fn record_owner(
        &self,
        group: GroupId,
        id: ReplicaId,
        initial_members: &[(ReplicaId, NodeId)],
    ) -> Result<(), StartError> {
        let journal = &self.context.env.journal;
        if journal.group(group).replica == Some(id.0) {
            return Ok(());
        }
        match journal.append_meta(group, MetaRecord::Replica(id.0), Completion::None) {
            Err(StorageError::DiskFull(_))
                if initial_members.iter().any(|(initial_member, _)| *initial_member == id) =>
            {
                Ok(())
            }
            marked => Ok(marked?),
        }
    }

    fn track_creating(&self, replica: &Arc<CpReplica>) {
        let mut creating = self.creating.lock();
        match replica.assignment().stage {
            ShardStage::Creating => drop(creating.insert(replica.group_id(), replica.clone())),
            ShardStage::Ready | ShardStage::Pending | ShardStage::Starting | ShardStage::Retired => {
                drop(creating.remove(&replica.group_id()))
            }
        }
    }

    /// Sets whether replicas may campaign, including those woken later.
    pub(crate) async fn set_electable(&self, is_electable: bool) {
        self.instances.is_electable.store(is_electable, Ordering::Release);
        let active = self.active();
        let groups = active.iter().filter_map(|replica| replica.group());
        join_all(groups.map(|group| async move { group.set_electable(is_electable).await })).await;
    }

    /// Stops every replica.
    pub(crate) async fn stop(&self) {
        join_all(self.held_ap_replicas().iter().map(|replica| replica.mark_clean_shutdown())).await;
        self.context.tasks.shut_down().await;
        let leaving: Vec<Arc<CpReplica>> = self.leaving.lock().values().cloned().collect();
        join_all(self.all().iter().chain(&leaving).map(|replica| replica.stop())).await;
        for replica in self.held_ap_replicas() {
            replica.stop("the node is stopping");
        }
    }
}

/// The AP settings of a shard, such as its conflict resolution rule. Defaults for a CP shard.
fn ap_config_of(map: &ClusterMap, keyspace: &KeyspaceRow, row: &ShardRow) -> ApConfig {
    if keyspace.mode == Mode::Cp {
        return ApConfig::default();
    }
    let zone = |node: NodeId| map.nodes.get(&node).map(|node| node.zone.clone()).unwrap_or_default();
    let addresses = row.replicas.iter().map(|row| row.address()).chain(row.departed.iter().copied());
    let zones = addresses.map(|(replica, node)| (replica, zone(node))).collect();
    let interval = Duration::from_millis(keyspace.interval_ms.into());
    let changes = if keyspace.options.ap_changelog {
        Some(keyspace.images)
    } else if keyspace.options.convert.conversion.is_some() {
        // The copier follows the changed keys.
        Some(kvorum_storage::command::ChangeImages::Keys)
    } else {
        None
    };
    // A restored value keeps the expiry that it had.
    let is_restoring = keyspace.options.is_restoring && keyspace.options.convert.converts.is_none();
    ApConfig {
        rule: keyspace.merge,
        default_ttl_ms: if is_restoring { 0 } else { keyspace.options.bound.default_ttl_ms },
        write_order: keyspace.options.write_order,
        value_bytes_max: keyspace.limits.value_bytes_max,
        interval,
        zones,
        changes,
        departed: row.departed.clone(),
        ingests_runs: keyspace.options.is_restoring && map.has(kvorum_api::Feature::IngestedRuns),
    }
}

/// The map's assignment of one shard to `node`; `None` if its keyspace is missing.
fn assignment_of(map: &ClusterMap, row: &ShardRow, node: NodeId) -> Option<Assignment> {
    let keyspace = map.keyspaces.get(&row.keyspace)?;
    let config = ShardConfig {
        shard: row.shard,
        keyspace: row.keyspace,
        incarnation: row.incarnation,
        initial_members: row.initial_members.clone(),
        replicas: row.replicas.clone(),
        settings: settings_of(map, keyspace, row),
        ap: ap_config_of(map, keyspace, row),
    };
    let has_operator = map.operator_of(row.shard).is_some();
    Some(Assignment {
        config,
        stage: row.stage,
        preferred_leader: Some(row.preferred_leader),
        is_pinned: false,
        has_operator,
        indexes: keyspace.options.indexes.clone(),
        lineage: Lineage::of(map, row, node),
    })
}
