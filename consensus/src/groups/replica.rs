//! # Replica: one copy of one shard on this node, whether its group is open or closed
//!
//! ```text
//!             somebody needs it                        idle, and all agree
//!   closed ───────────────────▶ opening ──▶ open ──────────────────────────▶ closing ──▶ closed
//!   the shard and a record                  a Raft instance         gate shut: arrivals wait
//! ```
//!
//! The shard stays open all the time: it is cheap, and answers reads that need no leader. What costs is the Raft
//! instance with its tasks and timers.
//!
//! **Invariant.** At most one Raft instance of a replica runs; it is made and ended in turn, never by a caller that
//! might go away in between. A former one changes nothing (rule G3).

use super::{
    decide::{HibernatedState, WakeMode, Waker, choose_waker},
    gate::RequestGate,
    liveness::NodeLiveness,
    shared::NodeContext,
};
use crate::cp::refound::write_first_entry;
use crate::{
    config::ShardConfig,
    cp::{
        Group,
        close::last_leader,
        door::ApplyFence,
        group::{OpenOptions, open_shard},
        membership::is_applied_member,
        removal::erase,
    },
    metadata::ShardStage,
    node::StartError,
};
use arc_swap::{ArcSwap, ArcSwapOption};
use kvorum_api::{GroupId, NodeId, ReplicaId, ShardId};
use kvorum_storage::{CpShard, StorageError, planted};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// Between two offers to close, after one that somebody refused or did not answer: each opens again whoever has closed.
const HIBERNATE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Who comes after a longer break says nothing about who came before it.
const REDIRECT_WINDOW: Duration = Duration::from_secs(10);

/// Between two attempts to be elected, of a replica whose leader is lost.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);

/// What the map says of a replica.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Assignment {
    /// The shard, its replicas, and the settings that are wished for.
    pub(crate) config: ShardConfig,
    /// How far the making of the shard has come.
    pub(crate) stage: ShardStage,
    /// The node that should lead.
    pub(crate) preferred_leader: Option<NodeId>,
    /// Never closed: the metadata.
    pub(crate) is_pinned: bool,
    /// Its replicas or its leader are being changed: it is not closed meanwhile.
    pub(crate) has_operator: bool,
}

/// One copy of one shard on this node.
pub struct CpReplica {
    pub(super) context: Arc<NodeContext>,
    pub(super) id: ReplicaId,
    pub(super) shard: Arc<CpShard>,
    pub(super) gate: RequestGate,
    pub(super) hibernated_state: Mutex<HibernatedState>,
    me: Weak<CpReplica>,
    fence: Arc<ApplyFence>,
    /// Held while the Raft instance is made or ended.
    lifecycle_lock: tokio::sync::Mutex<()>,
    assignment: ArcSwap<Assignment>,
    /// Whether the wish may not be in force: looked at again only after the place has changed.
    may_differ: AtomicBool,
    active: ArcSwapOption<Group>,
    /// When a client last needed it.
    last_used: Mutex<Instant>,
    /// Whether it was opened to be led from here, and nobody is known to lead yet.
    pub(super) is_awaiting_leader: AtomicBool,
    /// Since when it has sent those who need the leader elsewhere, or refused them a vote, without having been opened;
    /// and when it did so last.
    redirects: Mutex<Option<(Instant, Instant)>>,
    /// When an offer to close was last refused.
    hibernate_rejected_at: Mutex<Option<Instant>>,
    /// What its ended Raft instances, or earlier lives of the node, have promised a leader, they promised before then.
    promised_before: Mutex<Instant>,
    /// Whether somebody is opening it unasked.
    is_waking: AtomicBool,
    /// Whether it may take part for the rest of this life: it is not pristine any more.
    is_admitted: AtomicBool,
    /// Why it is gone.
    stop_reason: OnceLock<String>,
    /// One step of a change at a time; what the last one waits for.
    pub(super) step_lock: tokio::sync::Mutex<()>,
    pub(super) wait_reason: Mutex<Option<String>>,
}

impl CpReplica {
    /// A replica that is closed. Its record is what the journal and the shard say.
    pub(crate) async fn new(context: Arc<NodeContext>, assignment: Assignment) -> Result<Arc<Self>, StartError> {
        let (shard_id, me) = (assignment.config.shard, context.me());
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
            next_expiry_ms: state.next_expiry_ms,
            ..HibernatedState::default()
        };
        Ok(Arc::new_cyclic(|me| CpReplica {
            context,
            id,
            shard,
            gate: RequestGate::default(),
            hibernated_state: Mutex::new(hibernated_state),
            me: me.clone(),
            fence: Arc::default(),
            lifecycle_lock: tokio::sync::Mutex::new(()),
            assignment: ArcSwap::from_pointee(assignment),
            may_differ: AtomicBool::new(true),
            active: ArcSwapOption::empty(),
            last_used: Mutex::new(Instant::now()),
            is_awaiting_leader: AtomicBool::new(false),
            redirects: Mutex::default(),
            hibernate_rejected_at: Mutex::default(),
            promised_before: Mutex::new(Instant::now()),
            is_waking: AtomicBool::new(false),
            is_admitted: AtomicBool::new(false),
            stop_reason: OnceLock::new(),
            step_lock: tokio::sync::Mutex::new(()),
            wait_reason: Mutex::default(),
        }))
    }

    /// The shard's number.
    pub fn shard_id(&self) -> ShardId {
        self.shard.spec().shard
    }

    /// The shard behind it.
    pub fn shard(&self) -> &Arc<CpShard> {
        &self.shard
    }

    /// This copy's number.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The group, while it is open.
    pub fn group(&self) -> Option<Arc<Group>> {
        self.active.load_full()
    }

    pub(crate) fn group_id(&self) -> GroupId {
        GroupId::from(self.shard_id())
    }

    pub(crate) fn assignment(&self) -> Arc<Assignment> {
        self.assignment.load_full()
    }

    /// Takes in what the map says now.
    pub(crate) fn set_assignment(&self, assignment: Assignment) {
        if **self.assignment.load() != assignment {
            self.assignment.store(Arc::new(assignment));
            self.may_differ.store(true, Ordering::Release);
        }
    }

    /// Whether the settings may differ from what the map wishes: the cheap question.
    pub(super) fn may_differ_from_spec(&self) -> bool {
        self.may_differ.load(Ordering::Acquire)
    }

    /// Remembers what a comparison with the wish of `assignment` has found.
    pub(super) fn record_spec_check(&self, assignment: &Arc<Assignment>, differs: bool) {
        if !differs && self.shard.state().settings.is_some() {
            self.may_differ.store(false, Ordering::Release);
            // The map may have changed meanwhile.
            if !Arc::ptr_eq(assignment, &self.assignment()) {
                self.may_differ.store(true, Ordering::Release);
            }
        }
    }

    /// The term whose lease this replica trusts now, if it leads and does: for observers.
    #[must_use]
    pub fn lease_term(&self) -> Option<u64> {
        self.group()?.lease_term()
    }

    /// What it knows of its group while it is closed.
    pub(crate) fn hibernated_state(&self) -> HibernatedState {
        self.hibernated_state.lock().clone()
    }

    /// Whether this replica has ever voted, logged or applied anything.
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
        let Some(me) = self.me.upgrade().filter(|me| me.context.health.causes().disk_full.is_none()) else { return };
        if me.is_waking.swap(true, Ordering::AcqRel) {
            return;
        }
        self.context.tasks.spawn(async move {
            let _gate_guard = me.gate.try_shut();
            if let Some(group) = me.group() {
                me.stop_instance(&group, "its first entry is written", Vec::new()).await;
            }
            if let Err(why) = me.clone().start_instance(WakeMode::Initialize).await {
                tracing::warn!(shard = %me.shard_id(), why, "could not initialize the group");
            }
            me.is_waking.store(false, Ordering::Release);
        });
    }

    /// Whether it was found to be no newcomer: then it takes part for the rest of this life.
    pub(crate) fn is_admitted(&self) -> bool {
        self.is_admitted.load(Ordering::Acquire)
    }

    pub(crate) fn admit(&self) {
        self.is_admitted.store(true, Ordering::Release);
    }

    /// The node of the leader that the record names, and how it looks; `None` also if that replica has gone since: its
    /// node lives, perhaps, and can open nothing.
    pub(crate) fn last_known_leader(&self) -> Option<(NodeId, NodeLiveness)> {
        let leader = self.hibernated_state.lock().leader?;
        let node = self.assignment.load().config.holder_of(leader)?;
        Some((node, self.context.liveness.of(node)))
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.assignment.load().config.node_of(replica)
    }

    /// Whether that replica, on that node, is one of the group's: by the map, or by Raft's own membership, of which
    /// either may be behind.
    pub(crate) fn is_group_member(&self, sender: (ReplicaId, NodeId)) -> bool {
        let is_placed = self.assignment.load().config.replicas.iter().any(|row| row.address() == sender);
        is_placed
            || self.group().is_some_and(|group| group.has_member(sender))
            || is_applied_member(&self.shard, sender)
    }

    /// Who should open it now.
    pub(crate) fn waker(&self) -> Waker {
        choose_waker(&self.hibernated_state(), self.last_known_leader(), self.context.me())
    }

    /// Whether those who need the leader have been sent elsewhere for longer than it takes to hear of a leader. A
    /// leader that opens the group speaks to this replica, which opens it: so the node that the record names does not
    /// lead, and may even name this one.
    pub(super) fn record_redirect_and_check_overdue(&self) -> bool {
        let now = Instant::now();
        let mut redirects = self.redirects.lock();
        let since = redirects.filter(|(_, last)| last.elapsed() < REDIRECT_WINDOW).map_or(now, |(since, _)| since);
        *redirects = Some((since, now));
        since.elapsed() > self.context.timing.election_max
    }

    pub(super) fn record_hibernate_rejection(&self) {
        *self.hibernate_rejected_at.lock() = Some(Instant::now());
    }

    /// Whether the others have not refused to close a moment ago.
    pub(super) fn may_request_hibernate(&self) -> bool {
        self.hibernate_rejected_at.lock().is_none_or(|refused| refused.elapsed() >= HIBERNATE_RETRY_INTERVAL)
    }

    /// A client needs it.
    pub(crate) fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    /// How long no client has needed it.
    pub(crate) fn idle_for(&self) -> Duration {
        self.last_used.lock().elapsed()
    }

    /// Why it is gone, if it is.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.stop_reason.get().cloned()
    }

    /// Its group, opened like this if it is closed.
    ///
    /// # Errors
    /// Why it cannot be opened.
    pub(crate) async fn wake(&self, mode: WakeMode) -> Result<Arc<Group>, String> {
        if let Some(group) = self.group() {
            return Ok(group);
        }
        let Some(me) = self.me.upgrade() else { return Err("the replica is gone".to_owned()) };
        let (result_tx, result_rx) = oneshot::channel();
        // Not the caller's to give up: a Raft instance half made would be nobody's.
        self.context.tasks.spawn(async move {
            let result = me.clone().start_instance(mode).await;
            let _ = result_tx.send(result);
        });
        result_rx.await.unwrap_or_else(|_| Err("the node is stopping".to_owned()))
    }

    /// Opens it unasked, unless somebody does already: on a disk that stalls, rounds must not pile up.
    pub(crate) fn spawn_wake(&self, mode: WakeMode) {
        let Some(me) = self.me.upgrade().filter(|me| me.group().is_none()) else { return };
        if me.is_waking.swap(true, Ordering::AcqRel) {
            return;
        }
        self.context.tasks.spawn(async move {
            if let Err(why) = me.clone().start_instance(mode).await {
                tracing::warn!(shard = %me.shard_id(), why, "could not open the group");
            }
            me.is_waking.store(false, Ordering::Release);
        });
    }

    /// Opens it again if a node without which it was closed is there: it came back while the group was closing.
    pub(super) fn wake_if_skipped_returned(&self) {
        let skipped = self.hibernated_state().skipped;
        let has_returned = skipped
            .iter()
            .any(|skipped| self.node_of(*skipped).is_some_and(|node| self.context.liveness.is_alive(node)));
        if has_returned && let Waker::Here(mode) = self.waker() {
            self.spawn_wake(mode);
        }
    }

    /// Ends a Raft instance that is deaf after a transfer of leadership that came to nothing, and stands for election
    /// with another one. Whoever waits for the old one learns that it ended; whoever arrives meanwhile waits.
    pub(super) fn spawn_restart(&self) {
        let Some(me) = self.me.upgrade() else { return };
        if me.is_waking.swap(true, Ordering::AcqRel) {
            return;
        }
        self.context.tasks.spawn(async move {
            let _gate_guard = me.gate.try_shut();
            if let Some(group) = me.group().filter(|group| group.is_stuck_in_transfer()) {
                let why = "a transfer of leadership came to nothing";
                tracing::warn!(shard = %me.shard_id(), why, "stands for election");
                me.stop_instance(&group, why, Vec::new()).await;
                if let Err(why) = me.clone().start_instance(WakeMode::Campaign).await {
                    tracing::warn!(shard = %me.shard_id(), why, "could not open the group");
                }
            }
            me.is_waking.store(false, Ordering::Release);
        });
    }

    async fn start_instance(self: Arc<Self>, mode: WakeMode) -> Result<Arc<Group>, String> {
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            return Ok(group);
        }
        if let Some(why) = self.stop_reason() {
            return Err(why);
        }
        let context = &self.context;
        let _permit = context.wake_permits.acquire().await.map_err(|error| error.to_string())?;
        let is_clean = std::mem::take(&mut self.hibernated_state.lock().is_clean);
        let mode = if mode == WakeMode::ResumeLeading && !is_clean { WakeMode::Campaign } else { mode };
        if mode == WakeMode::Initialize && !self.has_log() {
            let initial_members = (self.id(), &self.assignment().config.initial_members[..]);
            let written = write_first_entry(&context.env, &context.health, self.shard.clone(), initial_members).await;
            written.map_err(|error| error.to_string())?;
        }
        let mode = if mode == WakeMode::Initialize { WakeMode::Campaign } else { mode };
        let may_restore = mode == WakeMode::ResumeLeading || planted!("bug-open-restores-always");
        let promised_before = *self.promised_before.lock();
        let options = OpenOptions {
            token: self.fence.new_token(),
            may_restore,
            may_campaign: mode != WakeMode::Follow,
            promised_before,
        };
        let group_context = context.group_context(self.assignment().config.clone());
        let group =
            Group::open_on(group_context, self.shard.clone(), options).await.map_err(|error| error.to_string())?;
        tracing::debug!(shard = %self.shard_id(), ?mode, "opened");
        self.touch();
        *self.redirects.lock() = None;
        self.is_awaiting_leader.store(matches!(mode, WakeMode::ResumeLeading | WakeMode::Campaign), Ordering::Release);
        self.active.store(Some(group.clone()));
        context.active.lock().insert(self.group_id(), self.clone());
        if !context.is_electable.load(Ordering::Acquire) {
            group.mark_ineligible();
        }
        if mode == WakeMode::Campaign {
            let candidate = group.clone();
            let time_limit = 2 * context.timing.election_max;
            context.tasks.spawn(async move { campaign_until_elected(&candidate, time_limit).await });
        }
        Ok(group)
    }

    /// Closes it, as was agreed. The gate is shut.
    pub(super) async fn hibernate(&self, group: &Arc<Group>, skipped: Vec<ReplicaId>) {
        self.stop_instance(group, "closed", skipped).await;
        self.shard.release_caches();
    }

    /// Ends the Raft instance and notes what is known.
    async fn stop_instance(&self, group: &Arc<Group>, why: &str, skipped: Vec<ReplicaId>) {
        let _guard = self.lifecycle_lock.lock().await;
        let agreed = group.known_leader();
        group.stop_with_reason(why).await;
        if let Some(promised_at) = group.promised_at() {
            *self.promised_before.lock() = promised_at;
        }
        // Until its very end it may have been elected or have heard of another leader. Named is whom the journal names:
        // a record that is behind could name somebody whose own, newer record names this replica.
        let (term, leader) = last_leader(&*self.context.env.journal, self.group_id());
        let state = self.shard.state();
        *self.hibernated_state.lock() = HibernatedState {
            term,
            leader,
            position: state.applied.position,
            next_expiry_ms: state.next_expiry_ms,
            is_clean: (term, leader) == agreed && !group.has_started_transfer(term),
            skipped,
        };
        self.active.store(None);
        self.context.active.lock().remove(&self.group_id());
        tracing::debug!(shard = %self.shard_id(), term, ?leader, why, "closed");
    }

    /// Ends it for good: the map names it no more. What waits for it is told; its data is gone from the engine, durably
    /// with the next flush.
    pub(crate) async fn remove(&self, why: &str) -> Result<(), StorageError> {
        self.retire(why).await;
        erase(&self.context.env, self.shard.clone()).await
    }

    /// Ends it for good, and leaves what it has.
    pub(super) async fn retire(&self, why: &str) {
        let _ = self.stop_reason.set(why.to_owned());
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            group.stop_with_reason(why).await;
        }
        // Nothing of a former opening is applied from here on.
        drop(self.fence.new_token());
        self.active.store(None);
        self.context.active.lock().remove(&self.group_id());
    }

    /// Ends the Raft instance because the node stops.
    pub(crate) async fn stop(&self) {
        let _ = self.stop_reason.set("the node is stopping".to_owned());
        let _guard = self.lifecycle_lock.lock().await;
        if let Some(group) = self.group() {
            group.stop().await;
        }
    }
}

/// Stands for election until somebody leads: the others may find out a moment later that the leader is lost.
pub(super) async fn campaign_until_elected(group: &Group, time_limit: Duration) {
    let deadline = Instant::now() + time_limit;
    let (term, previous) = group.known_leader();
    while Instant::now() < deadline {
        let (now, leader) = group.known_leader();
        if group.is_leading() || (leader.is_some() && (now, leader) != (term, previous)) || group.is_stopped() {
            return;
        }
        group.campaign().await;
        tokio::time::sleep(CAMPAIGN_INTERVAL).await;
    }
}
