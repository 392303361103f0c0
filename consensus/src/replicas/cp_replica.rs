//! A CP replica on this node, active or hibernated.
//!
//! ```text
//!   Hibernated ── a request arrives ──────────▶ Active
//!       │      ◀── idle, and all agree ────────   │
//!       │   dropped from the map, or shutdown     │
//!       ▼                                         ▼
//!    Stopped ◀── the instance is released ─── Stopping
//! ```
//!
//! A replica that is *suspended* for a rebuild is stopped too, but can return to `Hibernated`.
//!
//! The shard always stays open: it is cheap, and serves reads that need no leader. The expensive part is the Raft
//! instance with its tasks and timers.
//!
//! **Invariant.** At most one Raft instance of a replica runs. Instances are started and stopped under a lock, never by
//! a caller that could be cancelled midway. An older instance modifies nothing.

use super::{
    hibernate::{
        gate::RequestGate,
        policy::{HibernatedState, WakeMode, Waker, choose_waker},
        tracker::HibernationTracker,
    },
    operator::progress::OperatorProgress,
    settings::SettingsSync,
    split::{Handover, Lineage},
};
use crate::{
    cp::{
        CrossShardBatcher, Group, GroupContext, SealSignal, SharedRounds,
        election::{campaign_until_elected, wait_for_leader},
        group::{OpenOptions, open_shard},
        hibernate::last_leader,
        membership::is_applied_member,
        storage::{
            apply_fence::{ApplyFence, FenceToken},
            commit_timer::CommitTimer,
            destroy::erase,
            force_new_group::write_first_entry,
        },
    },
    metadata::ShardStage,
    net::liveness::NodeLiveness,
    shared::{config::ShardConfig, context::NodeContext, error::StartError},
};
use arc_swap::ArcSwap;
use kvorum_api::{GroupId, NodeId, ReplicaId, ShardId};
use kvorum_storage::{CpShard, StorageError, cp_shard::kept_rows::RangePart, index::IndexSpec};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use thiserror::Error;
use tokio::{
    sync::{Semaphore, oneshot, watch},
    time::Instant,
};

/// Maximum concurrent wakes.
const WAKES_MAX: usize = 16;

/// Maximum concurrent hibernations.
const HIBERNATIONS_MAX: usize = 16;

/// The stop reason of a suspended replica.
const SUSPENDED: &str = "its replica on this node is damaged, and is being rebuilt: ask another node";

/// The cluster map's assignment of a replica to this node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Assignment {
    /// The shard, its replicas and its desired settings.
    pub(crate) config: ShardConfig,
    /// Whether the shard is still being created.
    pub(crate) stage: ShardStage,
    /// The node that should lead.
    pub(crate) preferred_leader: Option<NodeId>,
    /// Never hibernates, like the metadata shard.
    pub(crate) is_pinned: bool,
    /// An operator is changing its replicas or leader, which prevents hibernation.
    pub(crate) has_operator: bool,
    /// The indexes of its keyspace.
    pub(crate) indexes: Vec<IndexSpec>,
    /// Its place among splits.
    pub(crate) lineage: Lineage,
}

/// Why a Raft instance could not be started.
#[derive(Debug, Error)]
pub(crate) enum WakeError {
    #[error("the replica is gone")]
    Gone,
    #[error("the node is stopping")]
    NodeStopping,
    #[error("{0}")]
    Stopped(String),
    #[error(transparent)]
    FirstEntry(#[from] std::io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Whether a replica runs a Raft instance, and whether it may start one.
enum Lifecycle {
    /// No instance runs. A wake starts one.
    Hibernated,
    Active(Arc<Group>),
    /// Stopped for this reason, but still holding its last instance.
    Stopping(Arc<Group>, String),
    /// Stopped for this reason.
    Stopped(String),
}

impl Lifecycle {
    /// The state with this instance and stop reason. An instance may finish starting after the replica was stopped.
    fn new(instance: Option<Arc<Group>>, stop_reason: Option<String>) -> Self {
        match (instance, stop_reason) {
            (None, None) => Lifecycle::Hibernated,
            (Some(instance), None) => Lifecycle::Active(instance),
            (Some(instance), Some(why)) => Lifecycle::Stopping(instance, why),
            (None, Some(why)) => Lifecycle::Stopped(why),
        }
    }

    fn instance(&self) -> Option<Arc<Group>> {
        match self {
            Lifecycle::Active(instance) | Lifecycle::Stopping(instance, _) => Some(instance.clone()),
            Lifecycle::Hibernated | Lifecycle::Stopped(_) => None,
        }
    }

    fn stop_reason(&self) -> Option<String> {
        match self {
            Lifecycle::Stopping(_, why) | Lifecycle::Stopped(why) => Some(why.clone()),
            Lifecycle::Hibernated | Lifecycle::Active(_) => None,
        }
    }

    fn permanent_reason(&self) -> Option<String> {
        self.stop_reason().filter(|why| why != SUSPENDED)
    }
}

/// What the Raft instances of a node share.
pub(crate) struct RaftInstances {
    /// Replicas with a running instance. Tasks that run more than once a second visit only these.
    pub(super) active: Mutex<BTreeMap<GroupId, Arc<CpReplica>>>,
    /// Whether they are fit to lead.
    pub(super) is_electable: AtomicBool,
    pub(super) hibernate_permits: Semaphore,
    pub(super) seal_signal: Arc<SealSignal>,
    /// Changes when a child of a split opens, and when requests can be routed to a sealed replica's children.
    pub(super) split_progress: watch::Sender<()>,
    wake_permits: Semaphore,
    batcher: Arc<CrossShardBatcher>,
    /// Started with the first instance.
    shared_rounds: OnceLock<Arc<SharedRounds>>,
}

impl RaftInstances {
    pub(super) fn new(context: &NodeContext) -> Arc<Self> {
        Arc::new(RaftInstances {
            active: Mutex::default(),
            is_electable: AtomicBool::new(true),
            hibernate_permits: Semaphore::new(HIBERNATIONS_MAX),
            seal_signal: Arc::default(),
            split_progress: watch::Sender::new(()),
            wake_permits: Semaphore::new(WAKES_MAX),
            batcher: CrossShardBatcher::new(context.env.idle_probe.clone(), &context.timing),
            shared_rounds: OnceLock::new(),
        })
    }
}

/// One replica of a CP shard on this node.
pub struct CpReplica {
    pub(crate) context: Arc<NodeContext>,
    pub(super) instances: Arc<RaftInstances>,
    pub(crate) id: ReplicaId,
    pub(crate) shard: Arc<CpShard>,
    pub(crate) gate: RequestGate,
    pub(crate) hibernation: HibernationTracker,
    pub(crate) operator: OperatorProgress,
    pub(super) handover: Handover,
    pub(super) settings: SettingsSync,
    pub(super) commit_timer: Arc<CommitTimer>,
    me: Weak<CpReplica>,
    fence: Arc<ApplyFence>,
    lifecycle: ArcSwap<Lifecycle>,
    /// Held while the Raft instance is started or stopped.
    lifecycle_lock: tokio::sync::Mutex<()>,
    assignment: ArcSwap<Assignment>,
    /// An upper bound on the time of any lease promise made by an earlier Raft instance or process run.
    promised_before: Mutex<Instant>,
    /// Whether a background wake or restart is in progress.
    is_in_transition: AtomicBool,
    /// Whether it may participate for the rest of this process run, because it is no longer pristine.
    is_admitted: AtomicBool,
}

impl CpReplica {
    /// Opens a replica in the hibernated state, which is read from the journal and the shard.
    pub(crate) async fn new(
        context: Arc<NodeContext>,
        instances: Arc<RaftInstances>,
        assignment: Assignment,
    ) -> Result<Arc<Self>, StartError> {
        let shard_id = assignment.config.shard;
        let me = context.me();
        let Some(id) = assignment.config.replica_on(me) else {
            return Err(StartError::Group { shard: shard_id, why: format!("node {me} holds none of its replicas") });
        };
        let shard = open_shard(&context.env, &assignment.config).await?;
        let state = shard.state();
        let (term, leader) = last_leader(&*context.env.journal, GroupId::from(shard_id));
        let hibernated_state = HibernatedState {
            term,
            leader,
            position: state.applied.position,
            next_due_ms: state.next_due_ms(),
            ..HibernatedState::default()
        };
        let lifecycle = Lifecycle::new(None, state.is_installing.then(|| SUSPENDED.to_owned()));
        Ok(Arc::new_cyclic(|me| CpReplica {
            context,
            instances,
            id,
            shard,
            gate: RequestGate::default(),
            hibernation: HibernationTracker::new(hibernated_state),
            operator: OperatorProgress::default(),
            handover: Handover::default(),
            commit_timer: Arc::default(),
            me: me.clone(),
            fence: Arc::default(),
            lifecycle_lock: tokio::sync::Mutex::new(()),
            assignment: ArcSwap::from_pointee(assignment),
            settings: SettingsSync::default(),
            lifecycle: ArcSwap::from_pointee(lifecycle),
            promised_before: Mutex::new(Instant::now()),
            is_in_transition: AtomicBool::new(false),
            is_admitted: AtomicBool::new(false),
        }))
    }

    /// The shard's id.
    pub fn shard_id(&self) -> ShardId {
        self.shard.spec().shard
    }

    /// The replica's state machine.
    pub fn shard(&self) -> &Arc<CpShard> {
        &self.shard
    }

    /// The replica's id.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The Raft group, unless hibernated.
    pub fn group(&self) -> Option<Arc<Group>> {
        self.lifecycle.load().instance()
    }

    /// Runs `work` on the group if it is active and not about to hibernate.
    pub(crate) async fn run_if_active<T>(&self, work: impl AsyncFnOnce(Arc<Group>) -> T) -> Option<T> {
        let (_permit, group) = self.gate.try_enter().zip(self.group())?;
        Some(work(group).await)
    }

    pub(crate) fn group_id(&self) -> GroupId {
        GroupId::from(self.shard_id())
    }

    pub(crate) fn assignment(&self) -> Arc<Assignment> {
        self.assignment.load_full()
    }

    /// Updates the assignment from a new map.
    pub(crate) fn set_assignment(&self, assignment: Assignment) {
        if **self.assignment.load() != assignment {
            let limits = |it: &Assignment| (it.config.settings.bounds, it.config.settings.history);
            let has_new_limits = limits(&assignment) != limits(self.assignment().as_ref());
            let has_new_fence = assignment.config.settings.fence != self.assignment().config.settings.fence;
            self.assignment.store(Arc::new(assignment));
            self.settings.invalidate();
            if has_new_limits || has_new_fence {
                self.context.demands.settings_work.notify_one();
            }
            if has_new_limits {
                self.context.demands.division_work.notify_one();
            }
        }
    }

    /// The current term, if this replica leads and holds a valid lease. For invariant checks.
    #[must_use]
    pub fn lease_term(&self) -> Option<u64> {
        self.group()?.core.lease_term()
    }

    /// Whether this replica has never voted, logged or applied anything.
    pub(crate) fn is_pristine(&self) -> bool {
        self.context.env.journal.group(self.group_id()).vote.is_none() && !self.has_log()
    }

    /// Whether this replica has ever logged or applied anything.
    pub(crate) fn has_log(&self) -> bool {
        let state = self.context.env.journal.group(self.group_id());
        let is_logged = state.purged.is_some() || state.entries.is_some() || state.installing.is_some();
        is_logged || self.shard.state().applied.position.is_some()
    }

    /// Initializes the group although this replica has voted: the candidate was lost before it sent the first entry.
    /// openraft refuses that, so the entry is written while its instance is stopped.
    pub(crate) fn initialize_after_vote(&self) {
        if self.context.health.causes().disk_full.is_some() {
            return;
        }
        self.spawn_transition(|me| async move {
            let _gate_guard = me.gate.try_shut();
            if let Some(group) = me.group() {
                me.stop_instance(&group, "restarting to write its first entry", Vec::new()).await;
            }
            if let Err(why) = me.clone().start_instance(WakeMode::Initialize).await {
                tracing::warn!(shard = %me.shard_id(), %why, "could not initialize the group");
            }
        });
    }

    /// Whether the replica was found not to be new, so that it participates for the rest of this process run.
    pub(crate) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    pub(crate) fn admit(&self) {
        self.is_admitted.store(true, Ordering::Release);
    }

    /// The last known leader's node and its liveness. `None` also if that replica has since been removed: its node may
    /// be alive but cannot wake the group.
    pub(crate) fn last_known_leader(&self) -> Option<(NodeId, NodeLiveness)> {
        let leader = self.hibernation.leader()?;
        let node = self.assignment.load().config.holder_of(leader)?;
        Some((node, self.context.liveness.of(node)))
    }

    /// The nodes of the group's members, with their liveness.
    pub(crate) fn members(&self) -> Vec<(NodeId, NodeLiveness)> {
        self.assignment().config.holders().map(|node| (node, self.context.liveness.of(node))).collect()
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.assignment.load().config.node_of(replica)
    }

    /// Whether the sender belongs to the group according to the map or to Raft's membership. Either may be out of date.
    pub(crate) fn is_group_member(&self, sender: (ReplicaId, NodeId)) -> bool {
        let is_placed = self.assignment.load().config.replicas.iter().any(|row| row.address() == sender);
        is_placed
            || self.group().is_some_and(|group| group.core.has_member(sender))
            || is_applied_member(&self.shard, sender)
    }

    /// Which node should wake the group now.
    pub(crate) fn waker(&self) -> Waker {
        choose_waker(&self.hibernation.state(), self.last_known_leader(), self.context.me())
    }

    /// Records a redirect, and returns whether requests have been redirected for longer than an election timeout. A
    /// leader that wakes its group also wakes this replica, so in that case the last known leader does not lead, and
    /// may even be redirecting here.
    pub(crate) fn record_redirect_and_check_overdue(&self) -> bool {
        self.hibernation.record_redirect() > self.context.timing.election_max
    }

    /// Why the replica is stopped or suspended, if it is.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.lifecycle.load().stop_reason()
    }

    /// Whether no Raft instance runs, and one may be started.
    pub(crate) fn is_hibernated(&self) -> bool {
        matches!(**self.lifecycle.load(), Lifecycle::Hibernated)
    }

    /// Publishes or withdraws the Raft instance. The lifecycle lock must be held.
    fn set_instance(&self, group: Option<&Arc<Group>>) {
        self.lifecycle.rcu(|state| Lifecycle::new(group.cloned(), state.stop_reason()));
        match group.and(self.me.upgrade()) {
            Some(me) => self.instances.active.lock().insert(self.group_id(), me),
            None => self.instances.active.lock().remove(&self.group_id()),
        };
    }

    /// Refuses requests and wakes from now on, without waiting for the lifecycle lock. The first permanent reason
    /// is kept.
    fn mark_stopped(&self, why: &str) {
        self.lifecycle
            .rcu(|state| Lifecycle::new(state.instance(), state.permanent_reason().or_else(|| Some(why.into()))));
    }

    /// Starts or restarts the instance in the background, unless that is already in progress. Attempts must not pile up
    /// on a stalled disk.
    fn spawn_transition<F: Future<Output = ()> + Send + 'static>(&self, transition: impl FnOnce(Arc<Self>) -> F) {
        let Some(me) = self.me.upgrade().filter(|me| !me.is_in_transition.swap(true, Ordering::AcqRel)) else { return };
        let transition = transition(me.clone());
        self.context.tasks.spawn(async move {
            transition.await;
            me.is_in_transition.store(false, Ordering::Release);
        });
    }

    /// Returns the Raft group, waking it in mode `mode` if it is hibernated.
    ///
    /// # Errors
    /// The reason it cannot be woken.
    pub(crate) async fn wake(&self, mode: WakeMode) -> Result<Arc<Group>, WakeError> {
        if let Some(group) = self.group() {
            return Ok(group);
        }
        let Some(me) = self.me.upgrade() else { return Err(WakeError::Gone) };
        let (result_tx, result_rx) = oneshot::channel();
        // Spawned, so that a cancelled caller does not leak a half-started Raft instance.
        self.context.tasks.spawn(async move {
            let result = me.clone().start_instance(mode).await;
            let _ = result_tx.send(result);
        });
        result_rx.await.unwrap_or_else(|_| Err(WakeError::NodeStopping))
    }

    /// Wakes the group in the background.
    pub(crate) fn spawn_wake(&self, mode: WakeMode) {
        if self.group().is_some() {
            return;
        }
        self.spawn_transition(|me| async move {
            if let Err(why) = me.clone().start_instance(mode).await {
                tracing::warn!(shard = %me.shard_id(), %why, "could not wake the group");
            }
        });
    }

    /// Wakes the group again if a skipped voter came back while it was hibernating.
    pub(crate) fn wake_if_skipped_returned(&self) {
        let skipped = self.hibernation.state().skipped;
        let has_returned = skipped
            .iter()
            .any(|skipped| self.node_of(*skipped).is_some_and(|node| self.context.liveness.is_alive(node)));
        if has_returned && let Waker::Here(mode) = self.waker() {
            self.spawn_wake(mode);
        }
    }

    /// Holds a request for at most `time_limit` while a group that was woken to lead has its election.
    pub(crate) async fn wait_for_election(&self, group: &Group, time_limit: Duration) {
        if self.hibernation.is_awaiting_leader() {
            let previous = self.hibernation.term_and_leader();
            wait_for_leader(&group.core, previous, time_limit.min(2 * self.context.timing.election_max)).await;
            self.hibernation.stop_awaiting_leader();
        }
    }

    async fn start_instance(self: Arc<Self>, mode: WakeMode) -> Result<Arc<Group>, WakeError> {
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            return Ok(group);
        }
        if let Some(why) = self.stop_reason() {
            return Err(WakeError::Stopped(why));
        }
        let context = &self.context;
        let _permit = self.instances.wake_permits.acquire().await.map_err(|_| WakeError::NodeStopping)?;
        let is_clean = self.hibernation.take_is_clean();
        let mode = if mode == WakeMode::ResumeLeading && !is_clean { WakeMode::Campaign } else { mode };
        if mode == WakeMode::Initialize && !self.has_log() {
            let members = &self.assignment().config.initial_members;
            write_first_entry(&context.env, &context.health, self.shard.clone(), self.id, members).await?;
        }
        let mode = if mode == WakeMode::Initialize { WakeMode::Campaign } else { mode };
        let promised_before = *self.promised_before.lock();
        let options = OpenOptions {
            token: self.fence.new_token(),
            resumes_leading: mode == WakeMode::ResumeLeading,
            expects_leader: mode == WakeMode::Follow,
            is_electable: self.instances.is_electable.load(Ordering::Acquire),
            promised_before,
            commit_timer: self.commit_timer.clone(),
            seal_signal: self.instances.seal_signal.clone(),
            is_rowless: self.assignment().lineage.is_rowless,
        };
        let group_context = GroupContext {
            node: context.clone(),
            config: self.assignment().config.clone(),
            batcher: self.instances.batcher.clone(),
            shared_rounds: self.instances.shared_rounds.get_or_init(|| SharedRounds::start(context)).clone(),
        };
        let group = Group::open_on(group_context, self.shard.clone(), options).await?;
        tracing::debug!(shard = %self.shard_id(), ?mode, "Raft instance started");
        self.hibernation.record_wake(mode);
        self.set_instance(Some(&group));
        // A change since the options were made did not find this instance.
        group.core.is_electable.store(self.instances.is_electable.load(Ordering::Acquire), Ordering::Relaxed);
        if mode == WakeMode::ResumeLeading {
            context.tasks.spawn(super::hibernate::delegate::delegate_if_stalled(self.clone(), group.clone()));
        }
        if mode == WakeMode::Campaign {
            let candidate = group.clone();
            let previous = self.hibernation.term_and_leader();
            context.tasks.spawn(async move { campaign_until_elected(&candidate, previous).await });
        }
        Ok(group)
    }

    /// Hibernates after the replicas have agreed. The gate must be shut.
    pub(crate) async fn hibernate(&self, group: &Arc<Group>, skipped: Vec<ReplicaId>) {
        self.stop_instance(group, "closed", skipped).await;
        self.shard.release_caches();
    }

    /// Stops the Raft instance and saves the hibernated state.
    async fn stop_instance(&self, group: &Arc<Group>, why: &str, skipped: Vec<ReplicaId>) {
        let _guard = self.lifecycle_lock.lock().await;
        // A suspension may have stopped it first.
        if self.group().is_some_and(|running| Arc::ptr_eq(&running, group)) {
            self.stop_locked(group, why, skipped).await;
        }
    }

    async fn stop_locked(&self, group: &Group, why: &str, skipped: Vec<ReplicaId>) {
        let agreed = group.core.known_leader();
        group.shut_down(why).await;
        if let Some(promised_at) = group.promised_at() {
            *self.promised_before.lock() = promised_at;
        }
        self.save_hibernated_state(Some(agreed), skipped);
        self.set_instance(None);
        tracing::debug!(shard = %self.shard_id(), ?agreed, why, "Raft instance stopped");
    }

    /// `agreed` is the term and the leader with which the group went to rest, if it did.
    fn save_hibernated_state(&self, agreed: Option<(u64, Option<ReplicaId>)>, skipped: Vec<ReplicaId>) {
        // The vote may have changed until the instance stopped, so read it from the journal. An outdated state could
        // redirect to a replica whose newer state redirects back here.
        let (term, leader) = last_leader(&*self.context.env.journal, self.group_id());
        let state = self.shard.state();
        self.hibernation.save(HibernatedState {
            term,
            leader,
            position: state.applied.position,
            next_due_ms: state.next_due_ms(),
            is_clean: Some((term, leader)) == agreed,
            skipped,
        });
    }

    /// Stops the replica until [`CpReplica::resume`]. Returns the right to modify its shard and log, which a permanent
    /// stop takes away; `None` after one.
    pub(crate) async fn suspend(&self) -> Option<FenceToken> {
        self.mark_stopped(SUSPENDED);
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            self.stop_locked(&group, SUSPENDED, Vec::new()).await;
        }
        self.is_suspended().then(|| self.fence.new_token())
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.stop_reason().is_some_and(|why| why == SUSPENDED)
    }

    /// Ends a suspension, during which a snapshot may have been installed.
    pub(crate) fn resume(&self) {
        self.commit_timer.restart_for_install();
        if self.shard.sealed().is_some() {
            self.instances.seal_signal.raise();
        }
        self.save_hibernated_state(None, Vec::new());
        self.lifecycle.rcu(|state| Lifecycle::new(state.instance(), state.permanent_reason()));
        self.spawn_wake(WakeMode::Start);
    }

    /// Permanently stops a replica that the map dropped, fails its pending requests and erases its data. The erase is
    /// durable after the next flush.
    pub(crate) async fn remove(&self, why: &str, parts: Vec<RangePart>) -> Result<(), StorageError> {
        self.retire(why).await;
        erase(&self.context.env, self.shard.clone(), parts).await
    }

    /// Permanently stops the replica and keeps its data.
    pub(crate) async fn retire(&self, why: &str) {
        self.mark_stopped(why);
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            group.shut_down(why).await;
        }
        // Fence out all earlier instances.
        drop(self.fence.new_token());
        self.set_instance(None);
    }

    /// Stops the Raft instance at node shutdown.
    pub(crate) async fn stop(&self) {
        self.mark_stopped("the node is stopping");
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            group.stop().await;
        }
    }
}
