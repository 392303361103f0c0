//! # Group: one replica of one Raft group
//!
//! ```text
//!   shard, once per process:  open the shard ─▶ finish an interrupted installation
//!   open, as often as needed: read the log ─▶ make the Raft instance ─▶ run
//! ```
//!
//! **Invariant.** A replica resumes leading without an election only if this process closed it (rule G1): a leader that
//! crashed before its own flush could give one log id to two entries.

use super::{
    asking::{DetachedCall, DetachedTasks},
    convoy::CrossShardBatcher,
    core::{GroupState, MetricsReceiver, RaftRole},
    door::{ApplyFence, FenceToken},
    figures,
    install::finish_interrupted,
    lease::campaign_after_guard,
    log_store::LogStore,
    network::Network,
    pace::RateLimiter,
    proposer::Proposer,
    pulse::run_ticker,
    queue::ProposalQueue,
    read_index::{ReadIndex, read_index},
    snapshot_receive::SnapshotInbox,
    state_machine::StateMachine,
    store::ReplicaStore,
    types::{Member, Runtime, Types},
};
use crate::{
    env::Env,
    health::Health,
    hlc::Hlc,
    node::{ShardConfig, SizeLimits, StartError, Timing},
    peers::Peers,
};
use arc_swap::ArcSwap;
use kvorum_api::{Actor, GroupId, NodeId, ReplicaId};
use kvorum_storage::{CpShard, shard::ShardSpec};
use openraft::{
    Config, Raft, SnapshotPolicy,
    async_runtime::watch::{RecvError, WatchReceiver},
    metrics::RaftServerMetrics,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

/// How long a snapshot that is sent may make no progress; its installation at the end is one step.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Largest election timeouts that a replica opened as a follower waits for a leader before it stands itself.
const CAMPAIGN_DELAY_TIMEOUTS: u32 = 2;

/// Entries of one append; bytes are bounded besides.
const APPEND_ENTRIES_MAX: u64 = 1_024;

/// What part openraft plays, as it changes.
type RoleReceiver = openraft::alias::WatchReceiverOf<Types, RaftServerMetrics<Types>>;

/// Client addresses of all nodes, for leader hints: they follow the map.
pub type Addresses = Arc<ArcSwap<BTreeMap<NodeId, String>>>;

/// One opening of a replica.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The right to change the shard.
    pub token: FenceToken,
    /// Whether a leader goes on leading in its term without an election: only if this process closed it (rule G1).
    pub may_restore: bool,
    /// Whether it may stand for election before a leader has spoken (rule G3).
    pub may_campaign: bool,
    /// What earlier openings and lives of the replica have promised a leader, they promised before then (rule G5).
    pub promised_before: Instant,
}

/// What a group needs from its node.
#[derive(Clone)]
pub struct GroupContext {
    /// The world.
    pub env: Env,
    /// The shard and its founders.
    pub config: ShardConfig,
    /// This node and its life.
    pub actor: Actor,
    /// Client addresses, for leader hints.
    pub nodes: Addresses,
    /// Timings.
    pub timing: Timing,
    /// Sizes.
    pub size_limits: SizeLimits,
    /// The node's clock.
    pub hlc: Arc<Hlc>,
    /// What keeps the node from its duties.
    pub health: Arc<Health>,
    /// Other nodes.
    pub peers: Arc<Peers>,
    /// How fast the node sends snapshots.
    pub rate_limiter: Arc<RateLimiter>,
    /// When the entries of all its shards leave.
    pub batcher: Arc<CrossShardBatcher>,
}

/// One replica of one Raft group. It is the CP `Replicator`.
pub struct Group {
    pub(super) core: Arc<GroupState>,
    pub(super) raft: Raft<Types, StateMachine>,
    pub(super) queue: Arc<ProposalQueue>,
    pub(super) read_index: ReadIndex,
    pub(super) snapshot_receiver: SnapshotInbox,
    /// One `expire` at a time.
    pub(super) expiring: tokio::sync::Mutex<()>,
    /// Proposer, read rounds and the watch over the office: they end with the group.
    tasks: Mutex<JoinSet<()>>,
    detached: DetachedTasks,
}

impl Group {
    /// Opens a replica whose shard is not open yet, for the first time in this process.
    ///
    /// # Errors
    /// Storage that cannot be opened, or what openraft refuses.
    pub async fn open(context: GroupContext) -> Result<Arc<Group>, StartError> {
        let shard = open_shard(&context.env, &context.config).await?;
        let token = Arc::new(ApplyFence::default()).new_token();
        let promised_before = Instant::now();
        let options = OpenOptions { token, may_restore: false, may_campaign: true, promised_before };
        Group::open_on(context, shard, options).await
    }

    /// Makes the Raft instance over a shard that is open. Does not initialize the group.
    ///
    /// # Errors
    /// Storage that cannot be read, or what openraft refuses.
    pub async fn open_on(
        context: GroupContext,
        shard: Arc<CpShard>,
        options: OpenOptions,
    ) -> Result<Arc<Group>, StartError> {
        let shard_id = context.config.shard;
        let start_error = |why: String| StartError::Group { shard: shard_id, why };
        let Some(replica) = context.config.replica_on(context.actor.node) else {
            return Err(start_error(format!("node {} holds none of its replicas", context.actor.node)));
        };
        let store = open_store(&context, shard).await?;
        let config = raft_config(&context, &options).validate().map_err(|error| start_error(error.to_string()))?;
        let core = GroupState::new(context, replica, store.clone(), options.promised_before);
        core.may_campaign.store(options.may_campaign, Ordering::Relaxed);
        let raft = {
            let (core, store) = (core.clone(), store.clone());
            let seed = seed(&core, options.token.number());
            Runtime::scope(seed, async move {
                let log = LogStore::new(store.clone());
                let machine = StateMachine::with_token(store.clone(), options.token);
                let raft = Raft::build(replica.0, Arc::new(config), Network::new(core.clone()), log, machine).await?;
                store.is_starting.store(false, Ordering::Release);
                core.set_metrics(raft.metrics());
                core.refresh_campaigning(&raft);
                raft.run();
                Ok::<_, openraft::errors::Fatal<Types>>(raft)
            })
            .await
            .map_err(|fatal| start_error(fatal.to_string()))?
        };
        let queue = Arc::new(ProposalQueue::new(core.context.size_limits.queue_bytes_max));
        let (read_index, rounds) = read_index(core.clone(), raft.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(Proposer::new(core.clone(), raft.clone(), queue.clone()).run());
        tasks.spawn(rounds.run());
        tasks.spawn(campaign_after_guard(core.clone(), raft.clone()));
        tasks.spawn(watch_role(core.clone(), raft.server_metrics(), queue.clone()));
        tasks.spawn(run_ticker(core.clone(), raft.clone()));
        if !options.may_campaign {
            tasks.spawn(campaign_after_delay(core.clone(), raft.clone()));
        }
        Ok(Arc::new(Group {
            snapshot_receiver: SnapshotInbox::new(core.clone()),
            core,
            raft,
            queue,
            read_index,
            expiring: tokio::sync::Mutex::new(()),
            tasks: Mutex::new(tasks),
            detached: DetachedTasks::default(),
        }))
    }

    /// This replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.core.replica
    }

    /// The shard behind it.
    pub fn shard(&self) -> &Arc<CpShard> {
        &self.core.store.shard
    }

    /// Whether this replica has ever voted, logged or applied anything.
    pub fn is_pristine(&self) -> bool {
        let state = self.core.store.journal.group(self.core.group);
        let is_unlogged =
            state.vote.is_none() && state.purged.is_none() && state.entries.is_none() && state.installing.is_none();
        is_unlogged && self.shard().state().applied.position.is_none()
    }

    /// Makes the founding membership (rule G8). Whoever then leads proposes the founding `Configure` before anything
    /// else (rule C1). Every founder that calls it writes the same entry.
    ///
    /// # Errors
    /// What openraft refuses.
    pub async fn initialize(&self) -> Result<(), StartError> {
        let initial_members = &self.core.context.config.initial_members;
        let members: BTreeMap<u64, Member> =
            initial_members.iter().map(|(replica, node)| (replica.0, Member { node: *node })).collect();
        let initialized = self
            .call_raft(|raft| async move { raft.initialize(members).await.map_err(|error| error.to_string()) })
            .await;
        initialized.map_err(|why| StartError::Group { shard: self.core.shard_id(), why })
    }

    /// Read-index rounds run so far: many reads share one.
    pub fn read_rounds(&self) -> u64 {
        self.read_index.rounds()
    }

    /// Marks asked of the leader so far: many reads share one.
    pub fn follower_read_rounds(&self) -> u64 {
        self.read_index.follower_rounds()
    }

    /// The term whose lease this replica trusts now, if it leads and does.
    pub(crate) fn lease_term(&self) -> Option<u64> {
        self.core.lease_term()
    }

    /// Stops the Raft instance and waits for it.
    pub async fn stop(&self) {
        self.shut_down("stopped in order").await;
    }

    /// Stops the Raft instance and waits for it; whoever still waits for it learns why.
    pub(crate) async fn stop_with_reason(&self, why: &str) {
        self.shut_down(why).await;
    }

    /// Whether it takes no part any more.
    pub(crate) fn is_stopped(&self) -> bool {
        self.core.stopped.get().is_some()
    }

    /// Its node is not fit to lead: it does not stand for election until told otherwise.
    pub(crate) fn mark_ineligible(&self) {
        self.core.is_electable.store(false, Ordering::Relaxed);
        self.refresh_campaigning();
    }

    /// Ends the replica for the reason given; the first reason is kept.
    pub(super) async fn shut_down(&self, why: &str) {
        let _ = self.core.stopped.set(why.to_owned());
        self.queue.close();
        self.core.store.begin_shutdown();
        // First of all openraft: whoever asks it something while it ends waits for that, and must not be dropped there.
        match self.call_raft(|raft| async move { raft.shutdown().await.map_err(|error| error.to_string()) }).await {
            Ok(()) => {}
            Err(why) => {
                tracing::error!(shard = %self.core.shard_id(), why, "the raft task ended badly");
            }
        }
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.snapshot_receiver.end().await;
    }

    /// Asks openraft, and goes on asking if the caller goes away.
    pub(super) fn call_raft<T, A>(&self, call: impl FnOnce(Raft<Types, StateMachine>) -> A) -> DetachedCall<'_, T>
    where
        T: Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        self.detached.call(call(self.raft.clone()))
    }
}

/// Opens a shard, and finishes what an earlier life began to install there. Once per process and replica.
///
/// # Errors
/// Storage that cannot be opened.
pub async fn open_shard(env: &Env, config: &ShardConfig) -> Result<Arc<CpShard>, StartError> {
    let Env { engine, journal, blocking, .. } = env;
    let spec = ShardSpec { shard: config.shard, keyspace: config.keyspace };
    let shard = {
        let engine = engine.clone();
        blocking.run(move || CpShard::open(engine, spec)).await?
    };
    finish_interrupted(journal, engine, blocking, &shard).await?;
    Ok(shard)
}

/// Opens what the replica stands on.
async fn open_store(context: &GroupContext, shard: Arc<CpShard>) -> Result<Arc<ReplicaStore>, StartError> {
    let Env { engine, journal, blocking, .. } = &context.env;
    let parts = (journal.clone(), engine.clone(), blocking.clone());
    let (health, read_bytes_max) = (context.health.clone(), context.size_limits.proposal_bytes_max);
    Ok(blocking.run(move || ReplicaStore::open(parts, shard, health, read_bytes_max)).await?)
}

/// Which chance a replica has in this opening: different ones for its peers, its other lives and openings, so that they
/// do not stand for election in step.
fn seed(core: &GroupState, instance: u64) -> u64 {
    let mixed = [core.group.0, core.replica.0, core.context.actor.start.0, instance];
    mixed
        .iter()
        .fold(core.context.env.seed, |seed, part| (seed ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29))
}

fn raft_config(context: &GroupContext, options: &OpenOptions) -> Config {
    let timing = context.timing;
    Config {
        cluster_name: format!("shard {}", GroupId::from(context.config.shard)),
        // openraft waits this long for the answer to a heartbeat, so it must exceed the round trip. `pulse` sends them.
        heartbeat_interval: timing.heartbeat.max(timing.election_min / 2).as_millis() as u64,
        election_timeout_min: timing.election_min.as_millis() as u64,
        election_timeout_max: timing.election_max.as_millis() as u64,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(options.may_restore),
        enable_elect: options.may_campaign,
        allow_log_reversion: Some(false),
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT.as_millis() as u64,
        // Snapshots are promises and purging is ours to decide (rule S2).
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

/// A replica that was opened to follow stands for election only after a leader spoke, or after a silence that is longer
/// than any leader keeps (rule G3).
async fn campaign_after_delay(core: Arc<GroupState>, raft: Raft<Types, StateMachine>) {
    tokio::time::sleep(CAMPAIGN_DELAY_TIMEOUTS * core.context.timing.election_max).await;
    if !core.may_campaign.swap(true, Ordering::Relaxed) {
        core.refresh_campaigning(&raft);
    }
}

/// Tells the proposer of a new office, and the log of the end of the Raft instance.
async fn watch_role(core: Arc<GroupState>, mut roles: RoleReceiver, queue: Arc<ProposalQueue>) {
    let Some(mut metrics) = core.metrics() else { return };
    let (mut known, mut has_ended) = (RaftRole::Follower { leader: None }, false);
    loop {
        let role = core.role();
        if role != known {
            match &role {
                RaftRole::Leader { term } => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, term, "leads");
                    figures::election_won();
                    // It may have to found the group.
                    queue.wake();
                }
                RaftRole::Follower { leader } => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, ?leader, "follows");
                    // What waits is refused.
                    queue.wake();
                }
                RaftRole::Stopped { why } if core.stopped.get().is_some() && !core.context.health.is_poisoned() => {
                    tracing::info!(shard = %core.shard_id(), replica = %core.replica, why, "replica was stopped");
                    return;
                }
                RaftRole::Stopped { why } => {
                    tracing::error!(shard = %core.shard_id(), replica = %core.replica, why, "replica ended");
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

/// Waits until openraft plays another part. Its figures change with every message, and who follows all of them is woken
/// as often; what part it plays is told apart, a moment before them.
async fn wait_for_role_change(roles: &mut RoleReceiver, metrics: &mut MetricsReceiver) -> Result<(), RecvError> {
    let metrics_are_current = |roles: &RoleReceiver, metrics: &MetricsReceiver| {
        let (role, metrics) = (roles.borrow_watched(), metrics.borrow_watched());
        (role.state, role.current_leader, role.vote) == (metrics.state, metrics.current_leader, metrics.vote)
    };
    roles.changed().await?;
    while !metrics_are_current(roles, metrics) {
        metrics.changed().await?;
    }
    Ok(())
}
