//! # Groups: the replicas a node holds, most of them closed
//!
//! ```text
//!   map ──reconcile──▶ one Replica per shard held here          replica   open on need, close in agreement
//!                       │  shard: always open, cheap            closing   the agreement, and messages to the closed
//!                       │  record: who led, up to where         serve     what the router sees
//!                       └─ group: only while somebody needs it  rest      reads that need no group
//!                                                               rounds    what is done unasked
//!                       └─ leaving: dropped, not erased yet     dropping  what a newer map no longer names
//!                                                             moves     replicas that change, step by step (steps)
//!                                                             heirs    what a lost majority has left
//!   hellos ──▶ liveness ──▶ who opens, who stands, who is skipped (decide: pure)
//! ```
//!
//! **Invariant.** Every shard that the newest map places here has exactly one `Replica`, from then on until a newer
//! map drops it; then it leaves, and is kept until nothing of it is left on the disk. A closed one costs no task and no
//! timer.
//!
//! **Deliberately absent.** What the map says and how it comes here (`metadata`); Raft (`cp`).

mod closing;
#[cfg(test)]
mod closing_tests;
pub(crate) mod decide;
mod dropping;
mod gate;
mod heirs;
mod leaderless;
pub mod liveness;
mod moves;
mod replica;
mod rest;
mod rounds;
mod serve;
pub(crate) mod shared;
pub mod steps;
mod transfer;
mod wish;

pub(crate) use closing::HandleError;
pub use decide::HibernatedState;
pub use liveness::{Liveness, NodeLiveness};
pub(crate) use moves::report_operator_result;
pub(crate) use replica::Assignment;
pub use replica::CpReplica;
pub use rounds::ReadyReport;
pub(crate) use shared::{FlushRequests, NodeContext, NodeTasks};
pub use transfer::TransferError;
pub use wish::settings_of;

use crate::{
    ap::ApReplica,
    config::{ApConfig, ShardConfig},
    metadata::{ClusterMap, KeyspaceRow, ShardRow, ShardStage},
    node::StartError,
};
use decide::WakeMode;
use futures::future::join_all;
use kvorum_api::{GroupId, Mode, NodeId, ReplicaId};
use kvorum_storage::{
    StorageError,
    journal::{Completion, MetaRecord},
};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The replicas a node holds.
pub struct ReplicaRegistry {
    pub(crate) context: Arc<NodeContext>,
    held: RwLock<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Those whose shard is being created: what a hello speaks of.
    creating: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Those of ap shards.
    ap: RwLock<BTreeMap<GroupId, Arc<ApReplica>>>,
    /// Those that a map has dropped, until they are erased.
    leaving: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Those that are erased, and since when, until the engine is flushed and the journal has forgotten them.
    erased: Mutex<BTreeMap<GroupId, Instant>>,
    /// The revision of the newest map taken in; held while one is.
    revision: tokio::sync::Mutex<u64>,
    /// The serial of the newest map by which something was erased here.
    erased_serial: AtomicU64,
    /// Whom the leaders of new shards tell that they are founded.
    report: Mutex<Option<ReadyReport>>,
}

impl ReplicaRegistry {
    /// Holds nothing yet.
    pub(crate) fn new(context: Arc<NodeContext>, erased_serial: u64) -> Self {
        ReplicaRegistry {
            context,
            held: RwLock::default(),
            creating: Mutex::default(),
            ap: RwLock::default(),
            leaving: Mutex::default(),
            erased: Mutex::default(),
            revision: tokio::sync::Mutex::new(0),
            erased_serial: AtomicU64::new(erased_serial),
            report: Mutex::new(None),
        }
    }

    /// The replica of a group here.
    pub fn get(&self, group: GroupId) -> Option<Arc<CpReplica>> {
        self.held.read().get(&group).cloned()
    }

    /// Every replica here.
    pub fn all(&self) -> Vec<Arc<CpReplica>> {
        self.held.read().values().cloned().collect()
    }

    /// Those whose shard is being created.
    pub fn creating(&self) -> Vec<Arc<CpReplica>> {
        self.creating.lock().values().cloned().collect()
    }

    /// Those that are open.
    pub fn active(&self) -> Vec<Arc<CpReplica>> {
        self.context.active.lock().values().cloned().collect()
    }

    /// Holds a shard that is never closed: the metadata, or what a configuration places.
    pub(crate) async fn open_pinned(&self, config: ShardConfig, stage: ShardStage) -> Result<(), StartError> {
        let assignment = Assignment { config, stage, preferred_leader: None, is_pinned: true, has_operator: false };
        self.open_replica(assignment).await
    }

    /// Brings the replicas here in line with a map that is not older than the last. Shards that are gone are ended,
    /// erased and forgotten; new ones are held; one that is being created is opened at once. To be repeated, with the
    /// same map or a newer one, until it succeeds.
    ///
    /// # Errors
    /// The first replica that could not be held, erased or forgotten; the others are in line.
    pub async fn reconcile(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut revision = self.revision.lock().await;
        if map.revision < *revision {
            return Ok(());
        }
        // First what is handed down, then what goes: a replica that comes may need the place of a former one.
        let took_over = self.take_over(map).await;
        let dropped = self.collect_dropped_ap(map).await.and(self.collect_dropped(map).await);
        let dropped = dropped.and(self.remove_erased_if_due(map).await);
        let placed = self.open_all(self.assignments(map, Mode::Cp), map).await.and(self.open_ap_replicas(map).await);
        *revision = map.revision;
        took_over.and(placed).and(dropped)
    }

    /// Has the journal forget what was erased a while ago.
    ///
    /// # Errors
    /// The engine's or the journal's: to be repeated.
    pub(crate) async fn remove_erased_in_time(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _guard = self.revision.lock().await;
        self.remove_erased_if_due(map).await
    }

    /// Whether taking that map in erases something here: then its serial is noted durably before.
    pub(crate) fn would_erase(&self, map: &ClusterMap) -> bool {
        self.has_dropped_cp(map)
            || self.has_dropped_ap(map)
            || !self.leaving.lock().is_empty()
            || !self.orphans(map).is_empty()
    }

    /// From now on only maps of at least that serial place replicas here that have nothing here yet.
    pub(crate) fn record_erased_serial(&self, serial: u64) {
        self.erased_serial.fetch_max(serial, Ordering::AcqRel);
    }

    /// Holds what a map places here, and nothing more: what it has dropped since is a chore's to erase, and may fail
    /// without keeping the node from its start.
    pub(crate) async fn open_initial(&self, map: &ClusterMap) -> Result<(), StartError> {
        let _guard = self.revision.lock().await;
        if let Err(error) = self.take_over(map).await {
            tracing::warn!(%error, "an heir could not take over yet");
        }
        let placed = self.assignments(map, Mode::Cp);
        // Whose former replica is not erased yet, or who may have been erased since that map, is the chore's as well.
        let ready =
            placed.into_iter().filter(|assignment| self.check_can_open(assignment, map.counters.serial).is_ok());
        self.open_all(ready.collect(), map).await?;
        // What cannot be held yet, the chore will.
        if let Err(error) = self.open_ap_replicas(map).await {
            tracing::info!(%error, "a replica is not held yet");
        }
        Ok(())
    }

    async fn open_all(&self, assignments: Vec<Assignment>, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for assignment in assignments {
            first_failure = first_failure.and(self.open_or_update(assignment, map.counters.serial).await);
        }
        first_failure
    }

    /// Holds a replica that the map of that serial places here, or tells the one that is held what the map says now.
    pub(crate) async fn open_or_update(&self, assignment: Assignment, serial: u64) -> Result<(), StartError> {
        self.check_can_open(&assignment, serial)?;
        match self.get(GroupId::from(assignment.config.shard)) {
            Some(replica) => {
                replica.set_assignment(assignment);
                self.track_creating(&replica);
                Ok(())
            }
            None => self.open_replica(assignment).await,
        }
    }

    /// Whether a replica may be held: nothing of a former one of the shard is here any more, and it was not itself
    /// erased by a newer map than the one that places it.
    pub(crate) fn check_can_open(&self, assignment: &Assignment, serial: u64) -> Result<(), StartError> {
        let (shard, group) = (assignment.config.shard, GroupId::from(assignment.config.shard));
        let wanted = assignment.config.replica_on(self.context.me());
        let held = self.get(group).map(|replica| replica.id());
        let held = held.or_else(|| self.ap_replica(shard).map(|replica| replica.id()));
        let owner = held.or_else(|| self.recorded_owner(group, &assignment.config.initial_members));
        let is_leaving = self.leaving.lock().contains_key(&group);
        let erased = self.erased_serial.load(Ordering::Acquire);
        let why = match owner {
            Some(_) if owner == wanted && !is_leaving => return Ok(()),
            None if serial >= erased && !is_leaving => return Ok(()),
            None if !is_leaving => format!(
                "this copy of the map is of change {serial}, and something was erased here by change {erased}: waits for a \
                 newer one"
            ),
            Some(_) | None => "a former replica of it is not erased yet".to_owned(),
        };
        Err(StartError::Group { shard, why })
    }

    /// Whose data the journal has of a group: as it says itself, or else the founder's; `None` = it has none.
    pub(crate) fn recorded_owner(&self, group: GroupId, initial_members: &[(ReplicaId, NodeId)]) -> Option<ReplicaId> {
        let state = self.context.env.journal.group(group);
        let initial_member =
            || initial_members.iter().find(|(_, node)| *node == self.context.me()).map(|(replica, _)| *replica);
        let is_unknown = state == kvorum_storage::journal::GroupState::default();
        if is_unknown { None } else { state.replica.map(ReplicaId).or_else(initial_member) }
    }

    async fn open_replica(&self, assignment: Assignment) -> Result<(), StartError> {
        let starts_active = assignment.is_pinned || assignment.stage == ShardStage::Creating;
        let replica = CpReplica::new(self.context.clone(), assignment).await?;
        self.record_owner(replica.group_id(), replica.id(), &replica.assignment().config.initial_members)?;
        self.held.write().insert(replica.group_id(), replica.clone());
        self.track_creating(&replica);
        if starts_active {
            let opened = replica.wake(WakeMode::Start).await;
            opened.map_err(|why| StartError::Group { shard: replica.shard_id(), why })?;
        }
        Ok(())
    }

    /// Says in the journal whose data the group's are, before there are any. It is not waited for: whatever follows in
    /// the group is behind it. A full disk can wait for what a founder need not say.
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
            ShardStage::Ready => drop(creating.remove(&replica.group_id())),
        }
    }

    /// Turns standing for election on or off for every replica, those opened later included.
    pub(crate) async fn set_electable(&self, is_electable: bool) {
        self.context.is_electable.store(is_electable, Ordering::Release);
        let active = self.active();
        let groups = active.iter().filter_map(|replica| replica.group());
        join_all(groups.map(|group| async move { group.set_electable(is_electable).await })).await;
    }

    /// Ends every replica.
    pub(crate) async fn stop(&self) {
        join_all(self.ap_replicas().iter().map(|replica| replica.mark_clean_shutdown())).await;
        self.context.tasks.shut_down().await;
        let leaving: Vec<Arc<CpReplica>> = self.leaving.lock().values().cloned().collect();
        join_all(self.all().iter().chain(&leaving).map(|replica| replica.stop())).await;
        self.ap_replicas().iter().for_each(|replica| replica.stop("the node is stopping"));
    }
}

/// What becomes of writes that did not know of each other; nothing can in a shard that agrees first.
fn ap_config_of(map: &ClusterMap, keyspace: &KeyspaceRow, row: &ShardRow) -> ApConfig {
    if keyspace.mode == Mode::Cp {
        return ApConfig::default();
    }
    let zone = |node: NodeId| map.nodes.get(&node).map(|node| node.zone.clone()).unwrap_or_default();
    let zones = row.replicas.iter().map(|row| (row.replica, zone(row.node))).collect();
    let interval = Duration::from_millis(keyspace.interval_ms.into());
    let changes = keyspace.options.ap_changelog.then_some(keyspace.images);
    ApConfig { rule: keyspace.merge, value_bytes_max: keyspace.limits.value_bytes_max, interval, zones, changes }
}

/// What a map says of one shard; `None` = it names no keyspace of it.
fn assignment_of(map: &ClusterMap, row: &ShardRow) -> Option<Assignment> {
    let keyspace = map.keyspaces.get(&row.keyspace)?;
    let config = ShardConfig {
        shard: row.shard,
        keyspace: row.keyspace,
        incarnation: row.incarnation,
        initial_members: row.initial_members.clone(),
        replicas: row.replicas.clone(),
        settings: settings_of(keyspace, row, map.feature_version),
        ap: ap_config_of(map, keyspace, row),
    };
    let has_operator = map.operator_of(row.shard).is_some();
    Some(Assignment {
        config,
        stage: row.stage,
        preferred_leader: Some(row.preferred_leader),
        is_pinned: false,
        has_operator,
    })
}
