//! A node's part in shard splits: handing a sealed parent's rows to its children, and retiring the parent.
//!
//! ```text
//!   the map plans a split ─▶ flush ─▶ Seal is applied ─▶ flush ─▶ open the children ─▶ route to them ─▶ report
//! ```
//!
//! `operator/split` logs the seal, `claims` decides when a child may open, and `retirement` reports the seal and ends
//! the parent.
//!
//! **Invariant.** A sealed replica serves no read and no write. A child runs only on a state that is flushed.

mod claims;
mod retirement;

use super::{Assignment, CpReplica, ReplicaRegistry, hibernate::policy::WakeMode};
use crate::{
    cp::split::CHILD_START,
    metadata::{ClusterMap, MetadataService, ShardRow, ShardStage, Task},
    shared::{context::NodeContext, error::StartError},
};
use kvorum_api::{GroupId, NodeId, OperatorId, ShardId};
use kvorum_storage::{StorageError, planted, split::Sealed};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

pub(crate) use retirement::run_splits;

/// How long a request to a sealed replica waits for the children, so that its retry finds them.
const CHILDREN_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a vote request waits for the child that it is meant for.
const VOTER_WAIT_MAX: Duration = Duration::from_millis(500);

/// A flush before a seal is repeated until it is this short, at most this often.
const SHORT_FLUSH: Duration = Duration::from_millis(100);
const FLUSHES_MAX: u32 = 3;

/// What the map says about a replica's place among splits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// The shard that this one was split from.
    pub(crate) parent: Option<ShardId>,
    /// The replica was added after its shard had split. It claims no range, so it must never store rows.
    pub(crate) is_rowless: bool,
    /// The shard is retired, and a majority of each child has its state.
    pub(crate) has_ready_children: bool,
}

impl Lineage {
    /// Of the replica of `row` on `node`.
    pub(super) fn of(map: &ClusterMap, row: &ShardRow, node: NodeId) -> Self {
        let Some(split) = map.splits.get(&row.shard) else {
            return Lineage { parent: row.parent, ..Lineage::default() };
        };
        let is_added = map.replica_on(row.shard, node).is_some_and(|replica| replica >= split.next_replica);
        Lineage {
            parent: row.parent,
            // A successor has a new id, but the data of an old member.
            is_rowless: is_added && map.successors_on(node).iter().all(|(shard, ..)| *shard != row.shard),
            has_ready_children: map.has_ready_children(row.shard),
        }
    }
}

/// How far this node has got with a sealed replica.
#[derive(Default)]
pub(crate) struct Handover {
    /// The reconciler has seen the seal, and so finds the states that it wrote.
    is_seal_seen: AtomicBool,
    /// The children that can open are open, and the routing map leads to them.
    is_done: AtomicBool,
}

/// What the registry remembers about splits.
pub(crate) struct SplitTracker {
    /// Starts the next round of the `splits` task at once.
    pub(crate) work: Arc<Notify>,
    /// The open splits for which the engine was flushed in advance.
    prepared: Mutex<BTreeSet<OperatorId>>,
    /// Whether the engine may hold the state of a shard that is not open.
    may_have_strays: AtomicBool,
    /// Whether the last search for such states failed. No child opens until one succeeds.
    is_search_pending: AtomicBool,
    /// Stored children of a split that an unsafe recovery of the metadata has lost. They are not erased.
    unrecorded: Mutex<BTreeSet<ShardId>>,
}

impl Default for SplitTracker {
    fn default() -> Self {
        SplitTracker {
            work: Arc::default(),
            prepared: Mutex::default(),
            may_have_strays: AtomicBool::new(true),
            is_search_pending: AtomicBool::new(false),
            unrecorded: Mutex::default(),
        }
    }
}

/// Flushes the engine, and again while that takes so long that many more rows have come in.
pub(super) async fn flush_until_short(context: &NodeContext) -> Result<(), StorageError> {
    for _ in 0..FLUSHES_MAX {
        let began = Instant::now();
        context.flush().await?;
        if began.elapsed() < SHORT_FLUSH {
            break;
        }
    }
    Ok(())
}

impl CpReplica {
    /// If the replica is sealed, waits a short time until requests can be routed to its children.
    pub(crate) async fn wait_for_children(&self, time_limit: Duration) {
        if self.shard.sealed().is_none() {
            return;
        }
        let mut progress = self.instances.split_progress.subscribe();
        let is_done = progress.wait_for(|()| self.handover.is_done.load(Ordering::Acquire));
        let _ = timeout(CHILDREN_WAIT_MAX.min(time_limit / 2), is_done).await;
    }

    /// Ends the replica's claim if it is sealed by now. Only then may the reconciler open its children. Returns
    /// whether the seal is new.
    pub(super) fn note_seal(&self) -> bool {
        self.shard.sealed().is_some() && !self.handover.is_seal_seen.swap(true, Ordering::AcqRel)
    }

    /// The seal, if the replica has one, once requests can be routed to the children or a short wait is over.
    pub(super) async fn check_sealed(&self, time_limit: Duration) -> Option<Arc<Sealed>> {
        let sealed = self.shard.sealed()?;
        Box::pin(self.wait_for_children(time_limit)).await;
        Some(sealed)
    }

    /// Whether the group may hibernate at its stage. A retired one keeps replicating until its children are ready.
    pub(super) fn is_settled(&self) -> bool {
        let assignment = self.assignment();
        match assignment.stage {
            ShardStage::Ready => true,
            ShardStage::Retired => assignment.lineage.has_ready_children && self.shard.sealed().is_some(),
            ShardStage::Creating | ShardStage::Pending | ShardStage::Starting => false,
        }
    }
}

impl ReplicaRegistry {
    /// Flushes the engine once for each newly planned split, so that the flush after its seal is short.
    pub(super) fn flush_for_planned_splits(&self, map: &ClusterMap) {
        let mut planned = BTreeSet::new();
        for operator in map.operators.values().filter(|row| row.is_open()) {
            if matches!(operator.task, Task::Split { .. }) && self.get(operator.shard.into()).is_some() {
                planned.insert(operator.id);
            }
        }
        let mut prepared = self.splits.prepared.lock();
        if !planned.is_subset(&prepared) {
            let context = self.context.clone();
            self.context.tasks.spawn(async move {
                if let Err(error) = flush_until_short(&context).await {
                    tracing::warn!(%error, "could not flush the engine before a split");
                }
            });
        }
        *prepared = planned;
    }

    /// Routes requests to the children of newly sealed replicas, and releases the requests that wait for that.
    pub(super) fn finish_handovers(&self, metadata: &MetadataService) {
        for replica in self.all() {
            let handover = &replica.handover;
            if !handover.is_seal_seen.load(Ordering::Acquire) || handover.is_done.load(Ordering::Acquire) {
                continue;
            }
            let Some(children) = replica.shard.sealed().as_deref().map(Sealed::children) else { continue };
            metadata.note_sealed(replica.shard_id(), children);
            handover.is_done.store(true, Ordering::Release);
            self.instances.split_progress.send_replace(());
            self.splits.work.notify_one();
        }
    }

    /// Opens a replica of a shard that came from a split, unless its range is still claimed here. That is no failure:
    /// the end of the claim starts another round.
    pub(super) async fn open_child(&self, assignment: Assignment, map: &ClusterMap) -> Result<(), StartError> {
        let shard = assignment.config.shard;
        if let Some(ancestor) = self.claiming_ancestor(map, shard)
            && !self.ignores_claims(&assignment)
        {
            tracing::debug!(%shard, %ancestor, "the replica waits for the seal of an ancestor");
            return Ok(());
        }
        if self.splits.is_search_pending.load(Ordering::Acquire) || self.is_of_cancelled_split(&assignment) {
            return Ok(());
        }
        self.check_can_open(&assignment, map.counters.serial)?;
        match claims::stored_state(&self.context.env, shard).await? {
            Some(state) if state.position == Some(CHILD_START) => self.adopt_inherited(&assignment, map).await?,
            Some(_) => {}
            None => {
                if !self.finish_erasures(map).await? {
                    return Ok(());
                }
                if claims::keeps_rows(&self.context.env, shard).await? {
                    self.give_to_successor(&assignment, map).await?;
                }
            }
        }
        let replica = self.load_replica(assignment).await?;
        self.start_child(&replica).await
    }

    /// Whether an old map shows this child, although a later split has sealed its parent.
    fn is_of_cancelled_split(&self, assignment: &Assignment) -> bool {
        let parent = assignment.lineage.parent.and_then(|parent| self.get(parent.into()));
        let sealed = parent.and_then(|parent| parent.shard.sealed());
        sealed.is_some_and(|sealed| !sealed.children().contains(&assignment.config.shard))
    }

    /// Whether a planted bug opens this child in spite of an ancestor's claim.
    fn ignores_claims(&self, assignment: &Assignment) -> bool {
        let journal = &self.context.env.journal;
        planted!("child-opens-before-parent-seals") && assignment.stage != ShardStage::Pending
            || planted!("child-starts-before-flush") && journal.group(assignment.config.shard.into()).purged.is_some()
    }

    /// Makes the state that `Seal` wrote durable. After an unsafe recovery, it then goes to the successor.
    async fn adopt_inherited(&self, assignment: &Assignment, map: &ClusterMap) -> Result<(), StartError> {
        let config = &assignment.config;
        if !claims::is_state_flushed(&self.context.env, config.shard).await? && !planted!("child-starts-before-flush") {
            self.context.flush().await?;
        }
        self.give_to_successor(assignment, map).await
    }

    /// Runs the takeover of a child that has never been open here, if the map names its successor.
    async fn give_to_successor(&self, assignment: &Assignment, map: &ClusterMap) -> Result<(), StartError> {
        let config = &assignment.config;
        let group = GroupId::from(config.shard);
        for (shard, source, successor) in map.successors_on(self.context.me()) {
            if shard == config.shard && self.recorded_owner(group, &config.initial_members).is_none() {
                self.record_owner(group, source, &[])?;
                self.transfer_to_successor(config, source, successor).await?;
            }
        }
        Ok(())
    }

    /// Publishes a child. Where its parent leads, it campaigns at once.
    async fn start_child(&self, replica: &Arc<CpReplica>) -> Result<(), StartError> {
        // A request that came before the wake would make a follower campaign too.
        let gate_guard = replica.gate.try_shut();
        self.held.write().insert(replica.group_id(), replica.clone());
        self.track_creating(replica);
        self.instances.split_progress.send_replace(());
        let assignment = replica.assignment();
        let is_new = self.context.env.journal.group(replica.group_id()).vote.is_none();
        if matches!(assignment.stage, ShardStage::Ready | ShardStage::Retired) {
            drop(gate_guard);
            // The group may have hibernated without this replica.
            if is_new {
                replica.wake_group();
            }
            return Ok(());
        }
        let parent = assignment.lineage.parent.and_then(|parent| self.get(parent.into()));
        let is_parent_led_here = parent.and_then(|parent| parent.group()).is_some_and(|group| group.core.is_leading());
        let has_inherited = is_new && replica.has_log();
        let mode = if has_inherited && is_parent_led_here { WakeMode::Campaign } else { WakeMode::Start };
        let woken = replica.wake(mode).await;
        woken.map_err(|why| StartError::Group { shard: replica.shard_id(), why: why.to_string() })?;
        if has_inherited {
            replica.hibernation.await_leader();
        }
        Ok(())
    }

    /// Waits a short time for a new child that this node is about to open. Its first candidate is usually faster.
    pub(crate) async fn wait_for_child(&self, map: &ClusterMap, shard: ShardId) {
        let stage = map.shards.get(&shard).map(|row| row.stage);
        if !matches!(stage, Some(ShardStage::Pending | ShardStage::Starting)) {
            return;
        }
        let mut progress = self.instances.split_progress.subscribe();
        let _ = timeout(VOTER_WAIT_MAX, progress.wait_for(|()| self.get(shard.into()).is_some())).await;
    }
}
