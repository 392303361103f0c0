//! Leader lease: the leader serves linearizable reads locally while no other replica can have been elected.
//!
//! ```text
//!   leader     sent t ────────────────▶ lease valid until t + min(promise, election_min) / 2
//!   follower        received at r, acknowledged ────────────────────▶ refuses votes until r + promise
//! ```
//!
//! A follower that acknowledges an append sent at `t` received it after `t`. It then refuses votes for its own
//! `election_max`, and from feature version 6 on it states that promise in its reply. The leader relies on half of each
//! promise, and on none that was not stated, so the nodes' settings may differ. Only the *rates* of two monotonic
//! clocks matter, never their values: they would have to differ by a factor of two before a second leader could be
//! elected during the lease.
//!
//! These cases could break the promise:
//! - A restart or a new Raft instance forgets it. If the group may use leases (they are enabled in the applied, logged
//!   or desired settings), a replica that has ever participated neither votes nor campaigns until its last possible
//!   promise is over. That began at the process start, or at the previous instance's last contact with a leader. The
//!   settings may have changed since, so no follower states more than [`PROMISE_MAX`], and the guard lasts at least as
//!   long.
//! - openraft forgets it on seeing another vote. The promise is therefore enforced here, before a request reaches
//!   openraft. While a vote is on its way there, no promise is made to a leader that it would depose.
//! - A leader transfer starts an election that overrides promises. The leader first gives up its lease for the rest of
//!   the term, because the request may arrive late.
//! - A leader removed from the voters keeps leading until it is replaced, and openraft may start a transfer on its own.
//!   A non-voter therefore holds no lease.
//! - Hibernation stops the Raft instances. The leader suspends its lease first, and after resuming counts only appends
//!   sent since.
//! - A follower ends its promise when the leader's node seems to have failed. It does so only if nothing that it has
//!   logged or applied since its Raft instance started enables leases, and no append is in progress.
//!
//! **Assumption, and the reason leases are off by default.** The monotonic clock keeps running while the process or
//! machine is paused. Do not enable leases on a machine whose clock stops when it is suspended.
//!
//! **Invariant.** While a leader's lease is valid, no leader has been elected in a later term.

use crate::{
    cp::{
        codec::raft::{decode_entry, decode_proposal},
        error::RpcError,
        replication::ack_times::AckTimes,
        split::CHILD_START,
        state::{GroupState, RaftRole},
        storage::ReplicaStore,
        types::{Metrics, Payload},
    },
    shared::config::Timing,
};
use kvorum_api::GroupId;
use kvorum_storage::{
    Journal, StorageError,
    command::{Command, Settings},
    planted,
};
use openraft::ServerState;
use parking_lot::Mutex;
use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};
use tokio::time::Instant;

/// The longest promise that a follower states, and the shortest startup guard. Every build must use the same value.
const PROMISE_MAX: Duration = Duration::from_millis(1_500);

/// The feature version from which followers state their promises, and a leader's lease counts only stated ones.
pub(crate) const PROMISE_VERSION: u32 = 6;

/// Bytes of log scanned per read.
const SCAN_BYTES: usize = 1 << 20;

/// A follower further behind does not search its log for the lease setting, and keeps its promise.
const UNAPPLIED_ENTRIES_MAX: u64 = 256;

/// A follower's promise not to vote.
#[derive(Default)]
struct Promise {
    /// The time of the last message from a leader; `None` if there was none or the promise was ended.
    made_at: Option<Instant>,
    /// When a promise was last ended early.
    released_at: Option<Instant>,
    /// Appends that made the promise and are not answered yet. They may enable leases.
    open_appends: usize,
    /// The terms of the votes that were allowed and are not decided yet.
    open_votes: Vec<u64>,
}

/// Keeps the promise from being ended while an append is handled.
pub(crate) struct OpenAppend<'a>(&'a Lease);

impl Drop for OpenAppend<'_> {
    fn drop(&mut self) {
        self.0.promise.lock().open_appends -= 1;
    }
}

/// Keeps a promise from being made while a vote is handled.
pub(crate) struct OpenVote<'a> {
    lease: &'a Lease,
    term: u64,
}

impl Drop for OpenVote<'_> {
    fn drop(&mut self) {
        let open_votes = &mut self.lease.promise.lock().open_votes;
        if let Some(position) = open_votes.iter().position(|term| *term == self.term) {
            open_votes.swap_remove(position);
        }
    }
}

/// The leader and follower sides of one replica's lease.
pub(crate) struct Lease {
    /// How long the lease lasts at most, from the send time of an acknowledged append.
    lease_duration: Duration,
    /// How long a follower refuses votes after a message from its leader.
    promise_duration: Duration,
    /// A promise made by an earlier process run or Raft instance may be in force until then.
    guarded_until: Option<Instant>,
    promise: Mutex<Promise>,
    leader_state: Mutex<LeaderState>,
    /// The send times of the appends that followers answered with a promise. Each is moved back by as much as its
    /// promise falls short of supporting `lease_duration`.
    lease_starts: AckTimes,
}

#[derive(Default)]
struct LeaderState {
    /// The term whose lease was suspended, to hibernate or to resign.
    suspended_in: Option<u64>,
    /// Only appends sent at or after this time count.
    valid_from: Option<Instant>,
}

impl Lease {
    /// `promised_before` bounds the time of any promise made by an earlier process run or Raft instance; `None` = there
    /// was none.
    pub(crate) fn new(timing: &Timing, promised_before: Option<Instant>) -> Self {
        Lease {
            lease_duration: if planted!("lease-too-long") { 6 * timing.election_max } else { timing.election_min / 2 },
            promise_duration: timing.election_max,
            guarded_until: promised_before.map(|before| before + timing.election_max.max(PROMISE_MAX)),
            promise: Mutex::default(),
            leader_state: Mutex::default(),
            lease_starts: AckTimes::default(),
        }
    }

    /// Whether an earlier run of this replica may have made a promise that a lease relies on. `desired` holds the
    /// desired settings.
    pub(crate) fn may_have_promised(store: &ReplicaStore, desired: &Settings) -> bool {
        let state = store.journal.group(store.group);
        // A new child has inherited its settings, and has followed no leader.
        let shard = store.shard.state();
        let has_applied = shard.settings.is_some() && shard.applied.position != Some(CHILD_START);
        let has_participated = state.vote.is_some() || state.entries.is_some() || has_applied;
        has_participated && (desired.has_leases || store.has_had_leases.load(Ordering::SeqCst))
    }

    /// The end of the startup guard, during which the replica neither votes nor campaigns; `None` if it is over.
    pub(crate) fn guarded_until(&self) -> Option<Instant> {
        self.guarded_until.filter(|until| Instant::now() < *until)
    }

    /// Records a message from the leader of `term`, which renews the promise not to vote.
    pub(crate) fn promise(&self, term: u64) -> Result<OpenAppend<'_>, RpcError> {
        let mut promise = self.promise.lock();
        if promise.open_votes.iter().any(|voted_in| *voted_in > term) {
            return Err(RpcError::Voting);
        }
        promise.made_at = Some(Instant::now());
        promise.open_appends += 1;
        Ok(OpenAppend(self))
    }

    /// The promise to state in an append reply. `None` until this replica has applied the setting for leases, because
    /// it would not keep a promise across a restart before that.
    pub(crate) fn stated_promise(&self, store: &ReplicaStore) -> Option<Duration> {
        let settings = store.shard.state().settings?;
        if !settings.has_leases || settings.feature_version < PROMISE_VERSION {
            return None;
        }
        // The flag is set here too, because the setting may have come with a snapshot and not with an applied entry.
        store.has_had_leases.store(true, Ordering::SeqCst);
        Some(self.promise_duration.min(PROMISE_MAX))
    }

    /// Records that `replica` answered an append of `term`, sent at `sent`, with this promise.
    pub(crate) fn record_promise(&self, replica: u64, term: u64, sent: Instant, promise: Duration) {
        let is_ignored = planted!("lease-outlasts-promise") || planted!("lease-too-long");
        let shortfall = if is_ignored { Duration::ZERO } else { self.lease_duration.saturating_sub(promise / 2) };
        if let Some(start) = sent.checked_sub(shortfall) {
            self.lease_starts.record(replica, term, start);
        }
    }

    /// The time of this Raft instance's last promise.
    pub(crate) fn promised_at(&self) -> Option<Instant> {
        self.promise.lock().made_at
    }

    /// When a promise was last ended early. Only the first release of a promise sets this time, because each new value
    /// postpones the election timer.
    pub(crate) fn released_at(&self) -> Option<Instant> {
        self.promise.lock().released_at
    }

    /// Ends the promise unless a lease may rely on it. Returns whether it did.
    pub(crate) fn release_promise(&self, core: &GroupState) -> bool {
        let mut promise = self.promise.lock();
        let may_end =
            promise.open_appends == 0 && (!may_support_lease(&core.store) || planted!("failover-ignores-lease"));
        if may_end && promise.made_at.take().is_some() {
            promise.released_at = Some(Instant::now());
        }
        may_end
    }

    /// Refuses a pre-vote while a promise is in force.
    pub(crate) fn check_vote_allowed(&self) -> Result<(), RpcError> {
        self.check_promise(&self.promise.lock())
    }

    /// Refuses a vote in `term` while a promise is in force. Hold the result until openraft has the request.
    pub(crate) fn begin_vote(&self, term: u64) -> Result<OpenVote<'_>, RpcError> {
        let mut promise = self.promise.lock();
        self.check_promise(&promise)?;
        promise.open_votes.push(term);
        Ok(OpenVote { lease: self, term })
    }

    fn check_promise(&self, promise: &Promise) -> Result<(), RpcError> {
        if self.guarded_until().is_some() {
            return Err(RpcError::LeaseGuard);
        }
        if promise.made_at.is_some_and(|at| at.elapsed() < self.promise_duration) {
            return Err(RpcError::LeasePromised);
        }
        Ok(())
    }

    /// Suspends the lease of `term` until [`Lease::resume`].
    pub(crate) fn suspend(&self, term: u64) {
        self.leader_state.lock().suspended_in = Some(term);
    }

    /// Resumes the lease. Only appends sent from now on count.
    pub(crate) fn resume(&self) {
        let mut leader_state = self.leader_state.lock();
        leader_state.suspended_in = None;
        leader_state.valid_from = Some(Instant::now());
    }

    /// Whether the leader of `term` may serve a read locally now.
    pub(crate) fn is_valid(&self, core: &GroupState, term: u64) -> bool {
        let state = core.store.shard.state();
        let Some(applied) = state.applied.position else { return false };
        if !state.settings.is_some_and(|settings| settings.has_leases) {
            return false;
        }
        let leader_state = self.leader_state.lock();
        let is_suspended = leader_state.suspended_in == Some(term) || core.transfer_started_in(term).is_some();
        // The saved term is checked too, because the metrics may still show a leader that has voted in a later term.
        if applied.term != term || is_suspended || core.saved_term() != Some(term) {
            return false;
        }
        let sent_at =
            core.with_metrics(|metrics| quorum_send_time(core.replica.0, &self.lease_starts, metrics, term)).flatten();
        sent_at.is_some_and(|sent| Some(sent) >= leader_state.valid_from && sent.elapsed() < self.lease_duration)
    }
}

impl GroupState {
    /// The current term, if this replica leads and holds a valid lease.
    pub(crate) fn lease_term(&self) -> Option<u64> {
        let RaftRole::Leader { term } = self.role() else { return None };
        self.lease.is_valid(self, term).then_some(term)
    }

    /// Suspends the lease if this replica leads.
    pub(crate) fn suspend_lease(&self) {
        if let RaftRole::Leader { term } = self.role() {
            self.lease.suspend(term);
        }
    }
}

/// Whether a leader may count this follower towards a lease. The leader may still use leases after they were switched
/// off on this replica, so the result is true if this Raft instance has ever known them to be enabled.
fn may_support_lease(store: &ReplicaStore) -> bool {
    let state = store.shard.state();
    let applied = state.applied.position.map(|position| position.index);
    let last = store.with_bounds(|bounds| bounds.last.map_or(0, |last| last.index));
    state.is_installing
        || state.settings.is_some_and(|settings| settings.has_leases)
        || store.has_had_leases.load(Ordering::SeqCst)
        || last > applied.unwrap_or(0) + UNAPPLIED_ENTRIES_MAX
        || log_enables_leases(&*store.journal, store.group, applied).unwrap_or(true)
}

/// The latest of `lease_starts` that a majority has reached. `None` unless this replica leads in `term`, has committed
/// an entry in it and is a voter. (openraft makes a removed leader transfer leadership on its own, which overrides
/// promises.)
fn quorum_send_time(own: u64, lease_starts: &AckTimes, metrics: &Metrics, term: u64) -> Option<Instant> {
    let has_committed_in_term = metrics.state == ServerState::Leader
        && metrics.current_term == term
        && metrics.membership_config.voter_ids().any(|voter| voter == own)
        && metrics.cluster_committed.is_some_and(|log_id| log_id.leader_id.term == term);
    if !has_committed_in_term {
        return None;
    }
    let sent = |voter: u64| lease_starts.in_term(term, voter);
    let membership = metrics.membership_config.membership();
    let learner_time =
        || membership.non_write_voter_ids().filter_map(sent).max().filter(|_| planted!("learner-counted"));
    joint_majority_time(membership.get_joint_config(), own, |voter| sent(voter).max(learner_time()))
}

/// The latest time reached by a majority of every voter set. A joint configuration has two sets.
pub(crate) fn joint_majority_time(
    configs: &[BTreeSet<u64>],
    own: u64,
    reached: impl Fn(u64) -> Option<Instant>,
) -> Option<Instant> {
    configs.iter().map(|voters| majority_time(voters, own, Instant::now(), &reached)).min().flatten()
}

/// The latest time reached by a majority of `voters`. `own` counts as `now`.
fn majority_time(
    voters: &BTreeSet<u64>,
    own: u64,
    now: Instant,
    reached: impl Fn(u64) -> Option<Instant>,
) -> Option<Instant> {
    let mut times: Vec<Option<Instant>> =
        voters.iter().map(|voter| if *voter == own { Some(now) } else { reached(*voter) }).collect();
    times.sort_by(|left, right| right.cmp(left));
    times.get(voters.len() / 2).copied().flatten()
}

/// Whether any log entry after `after`, committed or not, enables leases.
pub(crate) fn log_enables_leases(
    journal: &dyn Journal,
    group: GroupId,
    after: Option<u64>,
) -> Result<bool, StorageError> {
    let Some((first, last)) = journal.group(group).entries else { return Ok(false) };
    let mut next = first.max(after.map_or(0, |index| index + 1));
    while next <= last {
        let records = journal.entries(group, next..last + 1, SCAN_BYTES)?;
        let Some(end) = records.last().map(|record| record.index) else { return Ok(false) };
        for record in records {
            let entry = decode_entry(record)?;
            let Payload::Normal(encoded) = entry.payload else { continue };
            let commands = decode_proposal(&encoded)?.commands;
            if commands.iter().any(|command| matches!(command, Command::Configure(settings) if settings.has_leases)) {
                return Ok(true);
            }
        }
        next = end + 1;
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cp::types::{LogId, Membership, StoredMembership};
    use std::sync::Arc;

    fn timing() -> Timing {
        Timing::default()
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_replica_rejects_votes_for_one_election_timeout() {
        let start = Instant::now();
        let lease = Lease::new(&timing(), Some(start));
        assert!(lease.check_vote_allowed().is_err() && lease.begin_vote(4).is_err());
        tokio::time::advance(timing().election_max).await;
        assert_eq!(lease.check_vote_allowed(), Ok(()));
        let opened_later = Lease::new(&timing(), Some(start));
        assert_eq!(opened_later.check_vote_allowed(), Ok(()), "the earlier promise has expired");
    }

    #[tokio::test(start_paused = true)]
    async fn promise_rejects_votes_until_it_ends() {
        let lease = Lease::new(&timing(), None);
        assert_eq!(lease.check_vote_allowed(), Ok(()));
        drop(lease.promise(3));
        tokio::time::advance(timing().election_max - Duration::from_millis(1)).await;
        assert!(lease.check_vote_allowed().is_err());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(lease.check_vote_allowed(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn no_promise_is_made_to_a_leader_that_an_open_vote_would_depose() {
        let lease = Lease::new(&timing(), None);
        let open_vote = lease.begin_vote(4).unwrap();
        assert_eq!(lease.promise(3).err(), Some(RpcError::Voting));
        assert!(lease.promise(4).is_ok(), "the winner of that term");
        drop(open_vote);
        assert!(lease.promise(3).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn guard_outlasts_a_promise_made_with_longer_timeouts() {
        let shortened = Timing { election_max: Duration::from_millis(200), ..timing() };
        let start = Instant::now();
        assert_eq!(Lease::new(&shortened, Some(start)).guarded_until(), Some(start + PROMISE_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn reply_of_a_learner_renews_no_lease() {
        let log_id = LogId::new_term_index(3, 7);
        let membership = Membership::new_with_defaults(vec![[1, 2, 3].into()], [1, 2, 3, 4]);
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.current_term = 3;
        metrics.cluster_committed = Some(log_id);
        metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id), membership));
        let sent = Instant::now();
        let ack_times = AckTimes::default();
        ack_times.record(2, 3, sent);
        tokio::time::advance(Duration::from_secs(1)).await;
        ack_times.record(4, 3, Instant::now());
        assert_eq!(quorum_send_time(1, &ack_times, &metrics, 3), Some(sent));
    }

    /// The successor of a removed leader may be elected despite promises.
    #[tokio::test(start_paused = true)]
    async fn non_voting_leader_holds_no_lease() {
        let sent = Instant::now();
        let ack_times = AckTimes::default();
        let log_id = LogId::new_term_index(3, 7);
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.current_term = 3;
        metrics.last_log_index = Some(7);
        metrics.cluster_committed = Some(log_id);
        for voter in [2, 3, 4] {
            ack_times.record(voter, 3, sent);
        }
        let mut lease_start = |configs: &[&[u64]]| {
            let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
            let membership = Membership::new_with_defaults(configs, [1, 2, 3, 4]);
            metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id), membership));
            quorum_send_time(1, &ack_times, &metrics, 3)
        };
        assert_eq!(lease_start(&[&[1, 2, 3]]), Some(sent));
        assert_eq!(lease_start(&[&[1, 2, 3], &[2, 3, 4]]), Some(sent), "still a voter in the joint configuration");
        assert_eq!(lease_start(&[&[2, 3, 4]]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn majority_time_is_that_of_its_oldest_member() {
        tokio::time::advance(Duration::from_secs(1)).await;
        let now = Instant::now();
        let ago = |ms: u64| now.checked_sub(Duration::from_millis(ms));
        let three = BTreeSet::from([1, 2, 3]);
        let reached = |voter: u64| match voter {
            2 => ago(300),
            3 => ago(100),
            _ => None,
        };
        assert_eq!(majority_time(&three, 1, now, reached), ago(100));
        assert_eq!(majority_time(&BTreeSet::from([1, 2]), 1, now, reached), ago(300));
        assert_eq!(majority_time(&BTreeSet::from([1, 2, 3, 4, 5]), 1, now, reached), ago(300));
        assert_eq!(majority_time(&three, 1, now, |voter| ago(9).filter(|_| voter == 9)), None);
        assert_eq!(majority_time(&BTreeSet::from([1]), 1, now, |_| None), Some(now));
        assert_eq!(majority_time(&BTreeSet::from([2, 3]), 1, now, reached), ago(300), "the leader is not a voter");
    }
}
