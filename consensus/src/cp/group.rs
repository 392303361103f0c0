//! One replica of a Raft group: starts and stops the openraft instance and its tasks.
//!
//! ```text
//!   once per process:  open the shard ─▶ finish an interrupted snapshot install
//!   on every wake:     read the log ─▶ create the Raft instance ─▶ run
//! ```
//!
//! **Invariant.** A Raft instance leads only in a term that it won itself. A leader that crashed before its own flush
//! could otherwise give one log id to two entries.

use super::{
    consistency_check::check_consistency,
    detached_call::{DetachedCall, DetachedTasks},
    election::ElectionTimer,
    error::RpcError,
    failover::release_openraft_promise,
    leadership,
    lock_wait::LockQueue,
    maintenance, metrics,
    read::{
        ReadPath,
        read_index::read_index,
        shared_round::{self, SharedRounds},
    },
    replication::{handler, network::Network, ticker::run_ticker},
    snapshot::{install::finish_interrupted, receive::SnapshotInbox},
    split::{SealSignal, begin_child_log},
    state::{GroupState, MetricsReceiver, RaftRole},
    storage::{
        NodeStorage, ReplicaStore,
        apply_fence::{ApplyFence, FenceToken},
        commit_timer::CommitTimer,
        log_store::LogStore,
        state_machine::StateMachine,
    },
    types::{Member, Runtime, Types},
    write::{
        cross_shard_batch::CrossShardBatcher, evictor::run_evictor, path::WritePath, proposer::Proposer,
        queue::ProposalQueue,
    },
};
use crate::{
    net::message::Incoming,
    shared::{config::ShardConfig, context::NodeContext, env::Env, error::StartError},
};
use bytes::Bytes;
use kvorum_api::{GroupId, ReplicaId};
use kvorum_storage::{CpShard, StorageError, cp_shard::ShardSpec, planted};
use openraft::{
    Config, Raft, SnapshotPolicy,
    async_runtime::watch::{RecvError, WatchReceiver},
    metrics::RaftServerMetrics,
    raft::VoteRequest,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

/// How long a snapshot transfer may go without progress. The final install counts as one step.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Maximum entries per append. Bytes are limited separately.
const APPEND_ENTRIES_MAX: u64 = 1_024;

/// Watch channel of openraft's role.
type RoleReceiver = openraft::alias::WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Options for starting one Raft instance of a replica.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The fencing token for modifying the shard.
    pub token: FenceToken,
    /// Whether this process hibernated the replica as the leader. It then asks for the next term at once.
    pub resumes_leading: bool,
    /// Whether the replica was woken as a follower, and so waits longer for a first message from a leader.
    pub expects_leader: bool,
    /// Whether the node is fit to lead.
    pub is_electable: bool,
    /// An upper bound on the time of any lease promise made by an earlier instance or process run.
    pub promised_before: Instant,
    /// Restarted by each commit across shards.
    pub commit_timer: Arc<CommitTimer>,
    /// Raised when the shard becomes sealed.
    pub seal_signal: Arc<SealSignal>,
    /// Whether the replica was added to a shard that had split, and so must never store rows.
    pub is_rowless: bool,
}

/// What a group needs from its node.
#[derive(Clone)]
pub struct GroupContext {
    /// The state shared by all replicas of the node.
    pub node: Arc<NodeContext>,
    /// The shard and its initial members.
    pub config: ShardConfig,
    /// The node's cross-shard batcher.
    pub batcher: Arc<CrossShardBatcher>,
    /// The node's ReadIndex rounds.
    pub shared_rounds: Arc<SharedRounds>,
}

/// One replica of one Raft group. It is the CP `Replicator`.
pub struct Group {
    pub(crate) core: Arc<GroupState>,
    pub(crate) raft: Raft<Types, StateMachine>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) reads: ReadPath,
    pub(crate) lock_queue: LockQueue,
    pub(crate) snapshot_receiver: SnapshotInbox,
    /// The proposer, ReadIndex rounds, timers, evictor and role watcher. They stop with the group.
    tasks: Mutex<JoinSet<()>>,
    detached: DetachedTasks,
}

impl Group {
    /// Opens the shard and starts its first Raft instance in this process.
    ///
    /// # Errors
    /// Storage cannot be opened, or openraft fails to start.
    pub async fn open(context: GroupContext) -> Result<Arc<Group>, StartError> {
        let shard = open_shard(&context.node.env, &context.config).await?;
        let token = Arc::new(ApplyFence::default()).new_token();
        let options = OpenOptions {
            token,
            resumes_leading: false,
            expects_leader: false,
            is_electable: true,
            promised_before: Instant::now(),
            commit_timer: Arc::default(),
            seal_signal: Arc::default(),
            is_rowless: false,
        };
        Group::open_on(context, shard, options).await
    }

    /// Starts a Raft instance on an open shard. Does not initialize the group.
    ///
    /// # Errors
    /// Storage cannot be read, or openraft fails to start.
    pub async fn open_on(
        context: GroupContext,
        shard: Arc<CpShard>,
        options: OpenOptions,
    ) -> Result<Arc<Group>, StartError> {
        let shard_id = context.config.shard;
        let start_error = |why: String| StartError::Group { shard: shard_id, why };
        let Some(replica) = context.config.replica_on(context.node.actor.node) else {
            return Err(start_error(format!("node {} holds none of its replicas", context.node.actor.node)));
        };
        let store = open_store(&context, shard).await?;
        let config = raft_config(&context, &options).validate().map_err(|error| start_error(error.to_string()))?;
        let core = GroupState::new(context, replica, store.clone(), &options);
        let seed = seed(&core, options.token.number());
        let timer = ElectionTimer::new(core.context.timing, seed, &options);
        let stored_vote = core.saved_vote().filter(|vote| vote.committed);
        let resumed_term = stored_vote.filter(|_| options.resumes_leading).map(|vote| vote.leader_id.term + 1);
        let raft = {
            let core = core.clone();
            let store = store.clone();
            Runtime::scope(seed, async move {
                let log = LogStore::new(store.clone());
                let machine = StateMachine::with_token(store.clone(), options.token, options.commit_timer)
                    .with_seal_signal(options.seal_signal);
                let raft = Raft::build(replica.0, Arc::new(config), Network::new(core.clone()), log, machine).await?;
                store.is_starting.store(false, Ordering::Release);
                core.set_metrics(raft.metrics());
                raft.run();
                Ok::<_, openraft::errors::RaftError<Types, openraft::ConfigError>>(raft)
            })
            .await
            .map_err(|fatal| start_error(fatal.to_string()))?
        };
        let queue = Arc::new(ProposalQueue::new(core.context.size_limits.queue_bytes_max));
        let (read_index, rounds) = read_index(core.clone(), raft.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(Proposer::new(core.clone(), raft.clone(), queue.clone()).run());
        tasks.spawn(rounds.run());
        tasks.spawn(watch_role(core.clone(), raft.server_metrics(), queue.clone(), resumed_term));
        tasks.spawn(run_ticker(core.clone(), raft.clone(), timer));
        let writes = WritePath::new(core.clone(), queue);
        tasks.spawn(run_evictor(writes.clone()));
        let group = Arc::new(Group {
            snapshot_receiver: SnapshotInbox::new(core.clone()),
            reads: ReadPath { core: core.clone(), read_index, writes: writes.clone() },
            core,
            raft,
            writes,
            lock_queue: LockQueue::default(),
            tasks: Mutex::new(tasks),
            detached: DetachedTasks::default(),
        });
        if let Some(vote) = stored_vote {
            if vote.leader_id.voted_for != replica.0 {
                // openraft starts with a promise to the last leader. The startup guard keeps it only where a lease may
                // rely on it, so that a hibernated group replaces a dead leader at once.
                release_openraft_promise(&group, vote).await;
            } else if planted!("open-restores-always") {
                let _ = group.raft.vote(VoteRequest::new(vote, store.with_bounds(|bounds| bounds.last))).await;
            }
        }
        Ok(group)
    }

    /// This replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.core.replica
    }

    /// The replica's state machine.
    pub fn shard(&self) -> &Arc<CpShard> {
        &self.core.store.shard
    }

    /// Whether this replica has never voted, logged or applied anything.
    pub fn is_pristine(&self) -> bool {
        let state = self.core.store.journal.group(self.core.group);
        let is_unlogged =
            state.vote.is_none() && state.purged.is_none() && state.entries.is_none() && state.installing.is_none();
        is_unlogged && self.shard().state().applied.position.is_none()
    }

    /// Bootstraps the group with its initial membership. Every initial member that calls this writes the same entry.
    /// The first leader then proposes the initial `Configure` before anything else.
    ///
    /// # Errors
    /// openraft refuses the initialization.
    pub async fn initialize(&self) -> Result<(), StartError> {
        let initial_members = &self.core.config.initial_members;
        let members: BTreeMap<u64, Member> =
            initial_members.iter().map(|(replica, node)| (replica.0, Member { node: *node })).collect();
        let initialized = self
            .call_raft(|raft| async move { raft.initialize(members).await.map_err(|error| error.to_string()) })
            .await;
        initialized.map_err(|why| StartError::Group { shard: self.core.shard_id(), why })
    }

    /// Handles one message from another replica of this group.
    ///
    /// # Errors
    /// The reason for refusing it, for the sender's log.
    pub async fn handle(&self, message: Incoming) -> Result<Bytes, RpcError> {
        handler::handle(self, message).await
    }

    /// Transfers leadership to the best follower. Returns whether this replica no longer leads.
    pub async fn transfer_leadership(&self, time_limit: Duration) -> bool {
        leadership::transfer_leadership(self, time_limit).await
    }

    /// Checks the node's health, then runs one round of TTL expiry. Called every 250 ms.
    pub async fn expire_due(&self) {
        maintenance::check_health(self).await;
        self.writes.expire_due().await;
    }

    pub(crate) fn is_syncing_vote(&self) -> bool {
        matches!(self.core.store.vote_write(), super::storage::VoteWrite::Syncing)
    }

    /// Sets whether this replica is fit to lead (not with a suspect clock or a full disk). An unfit one campaigns last,
    /// and transfers its leadership if another is fit.
    pub async fn set_electable(&self, is_electable: bool) {
        self.core.is_electable.store(is_electable, Ordering::Relaxed);
        if !is_electable && self.core.is_leading() && !maintenance::are_all_disks_slow(&self.core) {
            self.transfer_leadership(2 * self.core.context.timing.election_max).await;
        }
    }

    /// One round of retention: trims the changelog, flushes, snapshots and purges the log if the journal is over its
    /// limit, then runs the replica consistency check. Called every second.
    pub async fn run_retention(&self) {
        self.snapshot_receiver.sweep().await;
        let retained = match maintenance::trim_changelog(&self.core).await {
            Ok(()) => maintenance::compact_log(self).await,
            failed => failed,
        };
        if let Err(error) = retained {
            self.core.store.poison_if_fatal(&error);
            tracing::warn!(shard = %self.core.shard_id(), %error, "retention failed");
        }
        check_consistency(&self.core).await;
    }

    /// Answers a term check: whether this replica is in `term`, and so has voted in no later one.
    #[must_use]
    pub fn confirms_term(&self, term: u64) -> bool {
        self.core.saved_term() == Some(term) || planted!("read-vote-ignored")
    }

    /// Whether a shared round would serve a read if these replicas confirmed the term. For invariant checks.
    #[must_use]
    pub fn is_read_confirmed_by(&self, replicas: &[ReplicaId]) -> bool {
        shared_round::is_confirmed_by(&self.core, replicas)
    }

    /// One voter set, or two in joint consensus. For invariant checks.
    #[must_use]
    pub fn voter_sets(&self) -> Vec<BTreeSet<ReplicaId>> {
        let sets = self.core.with_metrics(|metrics| metrics.membership_config.membership().get_joint_config().clone());
        sets.into_iter().flatten().map(|voters| voters.into_iter().map(ReplicaId).collect()).collect()
    }

    /// When this replica last promised a leader not to vote for another candidate.
    pub(crate) fn promised_at(&self) -> Option<Instant> {
        self.core.lease.promised_at()
    }

    /// The number of ReadIndex rounds so far. Many reads share one round.
    pub fn read_rounds(&self) -> u64 {
        self.core.read_rounds.load(Ordering::Relaxed)
    }

    /// The number of ReadIndex requests sent to the leader so far. Many reads share one request.
    pub fn follower_read_rounds(&self) -> u64 {
        self.reads.read_index.follower_rounds()
    }

    /// Stops the Raft instance and waits for it.
    pub async fn stop(&self) {
        self.shut_down("stopped in order").await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.core.stopped.get().is_some()
    }

    /// Whether openraft has stopped by itself, after an error.
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.core.role(), RaftRole::Stopped { .. }) && !self.is_stopped()
    }

    /// Like [`Group::set_electable`] with `false`, without the transfer.
    pub(crate) fn mark_ineligible(&self) {
        self.core.is_electable.store(false, Ordering::Relaxed);
    }

    /// Stops the replica. Pending requests fail with `why`. If called more than once, the first reason is kept.
    pub(crate) async fn shut_down(&self, why: &str) {
        let _ = self.core.stopped.set(why.to_owned());
        self.writes.queue.close();
        self.core.store.begin_shutdown();
        // Stop openraft first: a task that calls it during shutdown waits for the shutdown and must not be aborted
        // there.
        match self.call_raft(|raft| async move { raft.try_shutdown().await.map_err(|error| error.to_string()) }).await {
            Ok(()) => {}
            Err(why) => {
                tracing::error!(shard = %self.core.shard_id(), why, "the raft task failed during shutdown");
            }
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.snapshot_receiver.end().await;
    }

    /// Calls openraft. The call runs to completion even if the caller is dropped.
    pub(crate) fn call_raft<T, A>(&self, call: impl FnOnce(Raft<Types, StateMachine>) -> A) -> DetachedCall<'_, T>
    where
        T: Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        self.detached.call(call(self.raft.clone()))
    }
}

/// Opens a shard and finishes a snapshot install that a previous run left incomplete. Call once per process and
/// replica.
///
/// # Errors
/// Storage cannot be opened.
pub async fn open_shard(env: &Env, config: &ShardConfig) -> Result<Arc<CpShard>, StartError> {
    let Env { engine, journal, blocking, .. } = env;
    let spec = ShardSpec { shard: config.shard, keyspace: config.keyspace };
    let shard = {
        let engine = engine.clone();
        blocking.run(move || CpShard::open(engine, spec)).await?
    };
    match finish_interrupted(journal, engine, blocking, &shard).await {
        // The install found damaged data. The shard stays in the installing state, and the replica's rebuild finishes
        // the install.
        Err(StorageError::Damaged(_)) => return Ok(shard),
        finished => finished?,
    }
    begin_child_log(&**journal, &shard)?;
    Ok(shard)
}

/// Opens the replica's store, and waits until its whole log is synced.
async fn open_store(context: &GroupContext, shard: Arc<CpShard>) -> Result<Arc<ReplicaStore>, StartError> {
    let env = &context.node.env;
    let storage = NodeStorage::of(env);
    let health = context.node.health.clone();
    let read_bytes_max = context.node.size_limits.proposal_bytes_max;
    let store = env.blocking.run(move || ReplicaStore::open(storage, shard, health, read_bytes_max)).await?;
    // openraft takes the log that it finds at its start for durable, and acknowledges those entries without I/O. An
    // earlier instance in this process may have left entries in the journal's queue.
    if let Some((_, last)) = store.journal.group(store.group).entries
        && !planted!("restart-trusts-queued-log")
    {
        store.wait_durable(last).await?;
    }
    Ok(store)
}

/// The random seed of a Raft instance. It differs between replicas, process runs and instances, so that election
/// timeouts do not coincide.
fn seed(core: &GroupState, instance: u64) -> u64 {
    let mixed = [core.group.0, core.replica.0, core.context.actor.start.0, instance];
    mixed
        .iter()
        .fold(core.context.env.seed, |seed, part| (seed ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
}

fn raft_config(context: &GroupContext, options: &OpenOptions) -> Config {
    let timing = context.node.timing;
    Config {
        cluster_name: format!("shard {}", GroupId::from(context.config.shard)),
        // The ticker sends the heartbeats. openraft warns of one that takes longer than this.
        heartbeat_interval: timing.heartbeat.max(timing.election_min / 2).as_millis() as u64,
        election_timeout_min: timing.election_min.as_millis() as u64,
        election_timeout_max: timing.election_max.as_millis() as u64,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(options.resumes_leading),
        enable_tick: false,
        enable_elect: false,
        allow_log_reversion: Some(false),
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT.as_millis() as u64,
        // Snapshots are built on demand, and `maintenance` decides when to purge the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

/// Logs role changes and wakes the proposer on each, until the Raft instance stops. `resumed_term` is the one with
/// which a hibernated leader continues.
async fn watch_role(
    core: Arc<GroupState>,
    mut roles: RoleReceiver,
    queue: Arc<ProposalQueue>,
    resumed_term: Option<u64>,
) {
    let Some(mut metrics) = core.metrics() else { return };
    let mut known = RaftRole::Follower { leader: None };
    let mut has_ended = false;
    loop {
        let role = core.role();
        if role != known {
            match &role {
                RaftRole::Leader { term } => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, term, "became leader");
                    if Some(*term) != resumed_term {
                        metrics::election_won();
                    }
                    // The proposer may have to propose the initial settings.
                    queue.wake();
                }
                RaftRole::Follower { leader } => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, ?leader, "became follower");
                    // The proposer refuses queued writes.
                    queue.wake();
                }
                RaftRole::Stopped { why } if core.stopped.get().is_some() && !core.context.health.is_poisoned() => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, why, "replica was stopped");
                    return;
                }
                RaftRole::Stopped { why } => {
                    tracing::error!(
                        shard = %core.shard_id(), replica = %core.replica, why, "replica stopped after a failure"
                    );
                    return;
                }
            }
            known = role;
        }
        if has_ended {
            return;
        }
        has_ended = wait_for_role_change(&mut roles, &mut metrics).await.is_err();
    }
}

/// Waits until the role may have changed. The role channel changes less often than the full metrics. It is updated
/// slightly earlier, so this then waits for the metrics to agree.
async fn wait_for_role_change(roles: &mut RoleReceiver, metrics: &mut MetricsReceiver) -> Result<(), RecvError> {
    let metrics_are_current = |roles: &RoleReceiver, metrics: &MetricsReceiver| {
        let role = roles.borrow_watched();
        let metrics = metrics.borrow_watched();
        (role.state, role.current_leader, role.vote) == (metrics.state, metrics.current_leader, metrics.vote)
    };
    roles.changed().await?;
    while !metrics_are_current(roles, metrics) {
        metrics.changed().await?;
    }
    Ok(())
}
