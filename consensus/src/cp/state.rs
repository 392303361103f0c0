//! State shared by the tasks of one Raft replica: identity, storage, role and lease.
//!
//! **Invariant.** Nothing here keeps the Raft instance alive. The instance's tasks hold this state, so a reference back
//! to them would form a cycle that is never freed.

use super::{
    CrossShardBatcher, SharedRounds,
    codec::message::{AppendExtras, LocalTime, ReplyExtras},
    group::{GroupContext, OpenOptions},
    read::{
        lease::{Lease, joint_majority_time},
        staleness::Staleness,
    },
    replication::{
        ack_times::AckTimes, full_follower::PendingDeletes, lazy_follower::LazyFollowers, progress::Progress,
        ticker::HeartbeatSwitch,
    },
    storage::ReplicaStore,
    types::{Metrics, Types, Vote},
};
use crate::{
    replicator::RequestContext,
    shared::{config::ShardConfig, context::NodeContext},
};
use kvorum_api::{GroupId, LogPosition, NodeId, ReplicaId, ShardId, error::LeaderHint};
use openraft::{ServerState, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The epoch until the initial settings are applied.
const EPOCH_UNINITIALIZED: u64 = 0;

/// Watch channel of openraft's metrics.
pub(crate) type MetricsReceiver = openraft::alias::WatchReceiverOf<Types, Metrics>;

/// The shared state of one Raft replica.
pub(crate) struct GroupState {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) config: ShardConfig,
    pub(crate) batcher: Arc<CrossShardBatcher>,
    pub(crate) shared_rounds: Arc<SharedRounds>,
    /// How many ReadIndex rounds had reads of this group.
    pub(crate) read_rounds: AtomicU64,
    /// The highest commit index that this replica has sent to a follower, which may apply it before the leader does.
    pub(crate) commit_sent: AtomicU64,
    pub(crate) replica: ReplicaId,
    pub(crate) group: GroupId,
    pub(crate) store: Arc<ReplicaStore>,
    pub(crate) staleness: Staleness,
    /// The leader lease: the promise not to vote as a follower, and the lease derived from such promises as a leader.
    pub(crate) lease: Lease,
    /// Whether the node is fit for this replica to lead.
    pub(crate) is_electable: AtomicBool,
    /// See [`OpenOptions::is_rowless`].
    pub(crate) is_rowless: bool,
    /// The term in which this replica has proposed a `Seal` whose outcome it does not know; 0 = none.
    pub(crate) sealing_term: AtomicU64,
    pub(crate) heartbeats: HeartbeatSwitch,
    /// First log index that a follower still needs. The leader sends it with every append.
    pub(crate) keep_from: AtomicU64,
    /// The reason, if the replica was stopped deliberately.
    pub(crate) stopped: OnceLock<String>,
    /// The latest term in which this replica started a leader transfer, and the time of the first attempt.
    transfer: Mutex<Option<(u64, Instant)>>,
    transfer_failed_at: Mutex<Option<Instant>>,
    /// Until then this replica asks leaders not to hand over to it.
    declines_until: Mutex<Option<Instant>>,
    /// What [`GroupState::fresh_as_of`] was when this replica last resigned.
    fresh_at_resignation: Mutex<Option<Instant>>,
    metrics: OnceLock<MetricsReceiver>,
    /// Per replica: the last index of the snapshot it is receiving or has installed.
    snapshots: Mutex<BTreeMap<u64, u64>>,
    followers: Mutex<BTreeMap<u64, ReplyExtras>>,
    pub(crate) pending_deletes: PendingDeletes,
    pub(crate) ack_times: AckTimes,
    pub(crate) progress: Progress,
    pub(crate) lazy_followers: Arc<LazyFollowers>,
}

/// This replica's current Raft role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RaftRole {
    /// Leader in this term.
    Leader { term: u64 },
    /// Follower, learner or candidate, with the leader if one is known.
    Follower { leader: Option<u64> },
    /// The Raft instance has stopped.
    Stopped { why: String },
}

impl GroupState {
    pub(crate) fn new(
        context: GroupContext,
        replica: ReplicaId,
        store: Arc<ReplicaStore>,
        options: &OpenOptions,
    ) -> Arc<Self> {
        let GroupContext { node: context, config, batcher, shared_rounds } = context;
        // HLC timestamps are unique across restarts of the node, so one identifies this run of the replica.
        let run_id = context.hlc.now().0;
        let may_have_promised = Lease::may_have_promised(&store, &config.settings);
        let lease = Lease::new(&context.timing, may_have_promised.then_some(options.promised_before));
        Arc::new(GroupState {
            replica,
            group: store.group,
            staleness: Staleness::new(run_id),
            lease,
            is_electable: AtomicBool::new(options.is_electable),
            is_rowless: options.is_rowless,
            sealing_term: AtomicU64::new(0),
            heartbeats: HeartbeatSwitch::default(),
            keep_from: AtomicU64::new(0),
            stopped: OnceLock::new(),
            transfer: Mutex::default(),
            transfer_failed_at: Mutex::default(),
            declines_until: Mutex::default(),
            fresh_at_resignation: Mutex::default(),
            metrics: OnceLock::new(),
            snapshots: Mutex::default(),
            followers: Mutex::default(),
            pending_deletes: PendingDeletes::default(),
            ack_times: AckTimes::default(),
            progress: Progress::default(),
            lazy_followers: Arc::default(),
            context,
            config,
            batcher,
            shared_rounds,
            read_rounds: AtomicU64::new(0),
            commit_sent: AtomicU64::new(0),
            store,
        })
    }

    /// The reason to refuse new data, if full disks leave no majority of live voters with free space.
    pub(crate) fn no_space_reason(&self) -> Option<String> {
        let causes = self.context.health.causes();
        let me = self.context.actor.node;
        let voters: Vec<NodeId> = self.with_metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            membership.voter_ids().filter_map(|voter| Some(membership.get_node(&voter)?.node)).collect()
        })?;
        let is_full = |node: &&NodeId| causes.full_peers.contains(node) || **node == me && causes.disk_full.is_some();
        let full: Vec<String> = voters.iter().filter(is_full).map(ToString::to_string).collect();
        let with_space = voters.iter().filter(|node| !is_full(node) && !causes.lost_peers.contains(node)).count();
        (!full.is_empty() && with_space < crate::net::handshake::majority(voters.len()))
            .then(|| format!("too few replicas have room: the disk of node {} is full", full.join(", ")))
    }

    pub(crate) fn shard_id(&self) -> ShardId {
        self.config.shard
    }

    /// Called once, when the Raft instance is created.
    pub(crate) fn set_metrics(&self, metrics: MetricsReceiver) {
        assert!(self.metrics.set(metrics).is_ok(), "a replica has one Raft instance");
    }

    /// Reads openraft's metrics. The underlying lock blocks openraft, so it must never be held across an await.
    pub(crate) fn with_metrics<T>(&self, read: impl FnOnce(&Metrics) -> T) -> Option<T> {
        self.metrics.get().map(|metrics| read(&metrics.borrow_watched()))
    }

    /// Subscribes to openraft's metrics.
    pub(crate) fn metrics(&self) -> Option<MetricsReceiver> {
        self.metrics.get().cloned()
    }

    pub(crate) fn role(&self) -> RaftRole {
        if let Some(why) = self.stopped.get() {
            return RaftRole::Stopped { why: why.clone() };
        }
        let role = self.with_metrics(|metrics| match &metrics.running_state {
            Err(fatal) => RaftRole::Stopped { why: fatal.to_string() },
            Ok(()) => match metrics.state {
                ServerState::Leader => RaftRole::Leader { term: metrics.current_term },
                ServerState::Shutdown => RaftRole::Stopped { why: "raft stopped".to_owned() },
                ServerState::Learner | ServerState::Follower | ServerState::Candidate => {
                    RaftRole::Follower { leader: metrics.current_leader.filter(|leader| *leader != self.replica.0) }
                }
            },
        });
        role.unwrap_or(RaftRole::Follower { leader: None })
    }

    /// The applied position.
    pub(crate) fn applied(&self) -> LogPosition {
        self.store.shard.watch_applied().borrow().as_ref().copied().unwrap_or_default()
    }

    /// The shard's epoch and the reason for refusal, if the request carries an older epoch. A request with a newer
    /// epoch is checked against this replica's own range, since the change is not yet applied here.
    pub(crate) fn refuse_stale_epoch(&self, context: &RequestContext) -> Option<(u64, String)> {
        let request_epoch = context.epoch?;
        let epoch = self.epoch();
        (request_epoch < epoch).then(|| (epoch, format!("the request was routed with epoch {request_epoch}")))
    }

    /// The applied epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.store.shard.state().settings.map_or(EPOCH_UNINITIALIZED, |settings| settings.epoch)
    }

    /// The current term and leader, as known to this replica.
    pub(crate) fn known_leader(&self) -> (u64, Option<ReplicaId>) {
        let known = self.with_metrics(|metrics| (metrics.current_term, metrics.current_leader.map(ReplicaId)));
        known.unwrap_or_default()
    }

    /// The last vote that was saved; `None` if there is none, or if a later Raft instance may have voted.
    pub(crate) fn saved_vote(&self) -> Option<Vote> {
        self.store.with_bounds(|bounds| bounds.vote).filter(|_| self.stopped.get().is_none())
    }

    /// The term of [`GroupState::saved_vote`].
    pub(crate) fn saved_term(&self) -> Option<u64> {
        self.saved_vote().map(|vote| vote.leader_id.term)
    }

    /// Whether this replica and the voters that `counts` selects are a majority of every voter set.
    pub(crate) fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        self.is_majority(|voter| voter == self.replica.0 || counts(voter))
    }

    /// Whether `counts` selects a voter of any voter set.
    pub(crate) fn has_voter(&self, counts: impl Fn(u64) -> bool) -> bool {
        let membership = self.with_metrics(|metrics| metrics.membership_config.clone());
        membership.is_some_and(|membership| membership.voter_ids().any(counts))
    }

    /// Whether the voters that `counts` selects are a majority of every voter set.
    pub(crate) fn is_majority(&self, counts: impl Fn(u64) -> bool) -> bool {
        let Some(membership) = self.with_metrics(|metrics| metrics.membership_config.clone()) else { return false };
        let voter_sets = membership.get_joint_config();
        let has_majority = |voters: &BTreeSet<u64>| {
            let counted = voters.iter().filter(|voter| counts(**voter)).count();
            counted > voters.len() / 2
        };
        !voter_sets.is_empty() && voter_sets.iter().all(has_majority)
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.is_quorum(|_| false)
    }

    /// The reason to distrust this node's clock, if there is one. The replica must then put no time into the log and
    /// judge no expiry, and leads only in order to transfer leadership.
    pub(crate) fn time_doubt(&self) -> Option<String> {
        let health = &self.context.health;
        match health.causes().clock_suspect {
            Some(why) => Some(why),
            // While this replica is electable, a clock that fits the last run is trusted even if its comparison with
            // the peers has not finished.
            None if self.is_electable.load(Ordering::Relaxed) => None,
            None => health.time_doubt(),
        }
    }

    pub(crate) fn is_leading(&self) -> bool {
        matches!(self.role(), RaftRole::Leader { .. })
    }

    /// Whether the latest Raft membership has this replica on this node.
    pub(crate) fn has_member(&self, (replica, node): (ReplicaId, NodeId)) -> bool {
        let is_member = self.with_metrics(|metrics| {
            metrics.membership_config.membership().get_node(&replica.0).is_some_and(|member| member.node == node)
        });
        is_member == Some(true)
    }

    /// Records that this leader is about to transfer leadership. For the rest of the term it serves no lease reads and
    /// does not hibernate: the transferee's election overrides lease promises, however late the request arrives.
    pub(crate) fn start_transfer(&self) {
        let RaftRole::Leader { term } = self.role() else { return };
        let mut transfer = self.transfer.lock();
        if transfer.is_none_or(|(started_in, _)| started_in != term) {
            *transfer = Some((term, Instant::now()));
        }
    }

    /// The start time of the leader transfer in progress, if any.
    pub(crate) fn transferring_since(&self) -> Option<Instant> {
        let RaftRole::Leader { term } = self.role() else { return None };
        self.transfer_started_in(term)
    }

    /// When the first leader transfer of `term` started, if any.
    pub(crate) fn transfer_started_in(&self, term: u64) -> Option<Instant> {
        self.transfer.lock().filter(|(started_in, _)| *started_in == term).map(|(_, since)| since)
    }

    pub(crate) fn decline_transfers_for(&self, period: Duration) {
        *self.declines_until.lock() = Some(Instant::now() + period);
    }

    pub(crate) fn record_failed_transfer(&self) {
        *self.transfer_failed_at.lock() = Some(Instant::now());
    }

    pub(crate) fn has_transfer_failed_within(&self, period: Duration) -> bool {
        self.transfer_failed_at.lock().is_some_and(|at| at.elapsed() < period)
    }

    /// The node that holds a replica, from the latest membership or the initial members.
    pub(crate) fn node_of(&self, replica: u64) -> Option<NodeId> {
        let known = self.with_metrics(|metrics| {
            metrics.membership_config.membership().get_node(&replica).map(|member| member.node)
        });
        known.flatten().or_else(|| self.config.node_of(ReplicaId(replica)))
    }

    /// The leader's node and client address.
    pub(crate) fn leader_hint(&self, leader: Option<u64>) -> Option<LeaderHint> {
        self.context.leader_hint(self.node_of(leader?)?)
    }

    /// The minimum number of replicas on which a committed entry is durable.
    pub(crate) fn majority(&self) -> u32 {
        let voters = self.with_metrics(|metrics| {
            let configs = metrics.membership_config.membership().get_joint_config();
            configs.iter().map(BTreeSet::len).max().unwrap_or(1)
        });
        (voters.unwrap_or(1) / 2 + 1) as u32
    }

    /// The latest time, on the leader's clock, at which a majority has acknowledged this leader. `None` unless this
    /// replica leads and has committed an entry of its term. Also `None` while the outcome of a proposed `Seal` is
    /// unknown, because the children of the split may already take writes.
    pub(crate) fn quorum_ack_time(&self) -> Option<Instant> {
        let acked_at = self.last_quorum_ack()?;
        // `sealing_term` is read after the time. A `Seal` that is proposed after this read cannot have let a child take
        // a write before that time.
        let sealing_term = self.sealing_term.load(Ordering::SeqCst);
        if sealing_term != 0 && sealing_term == self.known_leader().0 && self.store.shard.sealed().is_none() {
            return None;
        }
        Some(acked_at)
    }

    fn last_quorum_ack(&self) -> Option<Instant> {
        self.with_metrics(|metrics| {
            let has_committed_in_term = metrics.state == ServerState::Leader
                && metrics.cluster_committed.is_some_and(|log_id| log_id.leader_id.term == metrics.current_term);
            if !has_committed_in_term {
                return None;
            }
            let is_sole_voter = metrics.membership_config.voter_ids().all(|voter| voter == self.replica.0);
            // A sole voter is its own majority.
            if is_sole_voter {
                return Some(Instant::now());
            }
            let acked = metrics.last_quorum_acked.and_then(|acked| to_tokio_instant(*acked))?;
            let configs = metrics.membership_config.membership().get_joint_config();
            let ack_times = joint_majority_time(configs, self.replica.0, |voter| {
                self.ack_times.in_term(metrics.current_term, voter)
            });
            ack_times.map(|ack_times| ack_times.min(acked))
        })
        .flatten()
    }

    /// The last index that openraft knows to be committed.
    pub(crate) fn committed_index(&self) -> u64 {
        self.with_metrics(|metrics| metrics.cluster_committed.map_or(0, |log_id| log_id.index)).unwrap_or(0)
    }

    /// On the leader: the last index that `replica` is known to have.
    pub(crate) fn matched_index(&self, replica: u64) -> u64 {
        let matched = self.with_metrics(|metrics| *metrics.replication.as_ref()?.get(&replica)?);
        matched.flatten().map_or(0, |log_id| log_id.index)
    }

    /// A time such that every write acknowledged before it is applied here, provable without contacting another
    /// replica; `None` = unknown. Call it before the lookup it is meant to describe.
    pub(crate) fn fresh_as_of(&self) -> Option<Instant> {
        let applied = self.store.shard.watch_applied().borrow().as_ref().copied();
        let as_follower = self.staleness.fresh_as_of(applied.map(|position| position.index));
        let leader_term = match self.role() {
            RaftRole::Leader { term } => Some(term),
            RaftRole::Follower { .. } | RaftRole::Stopped { .. } => None,
        };
        // A leader applies a write before acknowledging it, and the writes of earlier leaders precede its first entry.
        let is_current = leader_term.is_some() && applied.map(|position| position.term) == leader_term;
        let as_leader = if is_current { self.quorum_ack_time() } else { *self.fresh_at_resignation.lock() };
        as_leader.max(as_follower)
    }

    /// Keeps a leader's proof of freshness, which stays true after it resigns.
    pub(crate) fn keep_freshness(&self) {
        let fresh_as_of = self.fresh_as_of();
        *self.fresh_at_resignation.lock() = fresh_as_of;
    }

    /// An upper bound on the staleness of a `local` read.
    pub(crate) fn local_staleness(&self) -> Option<Duration> {
        self.fresh_as_of().map(|instant| instant.elapsed())
    }

    /// Records that a snapshot up to index `last` is being sent to `target`, which will need the log after it.
    pub(crate) fn snapshot_started(&self, target: u64, last: u64) {
        self.snapshots.lock().insert(target, last);
    }

    pub(crate) fn snapshot_failed(&self, target: u64) {
        self.snapshots.lock().remove(&target);
    }

    /// The last index of the snapshot that `target` is receiving or has received.
    pub(crate) fn snapshot_index_for(&self, target: u64) -> Option<u64> {
        self.snapshots.lock().get(&target).copied()
    }

    /// The extra fields of an append to `target`.
    pub(crate) fn append_extras(&self, target: u64) -> AppendExtras {
        AppendExtras {
            quorum_age: self.quorum_ack_time().map(|instant| instant.elapsed()),
            echo: self
                .followers
                .lock()
                .get(&target)
                .map(|extras| extras.now)
                .filter(|now| *now != LocalTime::default()),
            keep_from: self.keep_from.load(Ordering::Relaxed),
            has_deletes_ahead: false,
        }
    }

    /// Records the extra fields of a reply from `target`.
    pub(crate) fn record_reply(&self, target: u64, extras: ReplyExtras) {
        self.followers.lock().insert(target, extras);
    }

    /// Records that `target` acknowledged entries up to `index`.
    pub(crate) fn record_ack(&self, target: u64, index: u64) {
        self.with_metrics(|metrics| {
            let configs = metrics.membership_config.membership().get_joint_config();
            self.lazy_followers.record_ack(target, index, self.replica.0, configs);
        });
    }

    /// Whether `target` reported itself eligible for election in its last reply.
    pub(crate) fn is_follower_electable(&self, target: u64) -> bool {
        self.followers.lock().get(&target).is_some_and(|extras| extras.is_electable)
    }

    pub(crate) fn is_follower_declining(&self, target: u64) -> bool {
        self.followers.lock().get(&target).is_some_and(|extras| extras.is_declining)
    }

    /// The extra fields of this replica's append reply.
    pub(crate) fn reply_extras(&self) -> ReplyExtras {
        let has_resigned = self.declines_until.lock().is_some_and(|until| Instant::now() < until);
        let is_declining = has_resigned || self.context.health.is_degraded();
        ReplyExtras {
            now: self.staleness.local_time(),
            is_electable: self.is_electable.load(Ordering::Relaxed),
            is_declining,
            promise: self.lease.stated_promise(&self.store),
        }
    }
}

/// Converts an openraft instant to a tokio instant, erring on the early side.
pub(crate) fn to_tokio_instant(raft_instant: impl openraft::async_runtime::Instant) -> Option<Instant> {
    let now = Instant::now();
    now.checked_sub(raft_instant.elapsed())
}
