//! The election timer: when a replica without a leader campaigns. openraft's own timer is off.
//!
//! A campaign begins with a pre-vote, so a hopeless one changes nothing and is repeated after one random timeout. An
//! election that has begun needs several syncs in a row, and the next campaign would cancel it. So the wait after a
//! vote doubles with each term that has committed nothing, until it outlasts the slowest disk of a majority. All
//! replicas count those terms from the same log, and so back off together. A replica whose own vote was slow to sync
//! does not wait for the backoff to grow: it allows for the other syncs of the election at once.
//!
//! **Invariant.** Being unfit to lead delays a campaign, and never forbids it: the unfit replica may have the only log
//! that can win. Only a node that is poisoned or stopping does not campaign.

use super::{
    check_quorum::NO_CANDIDATE,
    group::{Group, OpenOptions},
    state::{GroupState, RaftRole},
    storage::{VoteWrite, state_machine::StateMachine},
    types::Types,
};
use crate::shared::config::Timing;
use kvorum_api::ReplicaId;
use kvorum_storage::planted;
use openraft::{Raft, async_runtime::watch::WatchReceiver as _};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Timeouts grow to at most two to this power times the configured ones.
const DOUBLINGS_MAX: u64 = 3;

/// The syncs that an election may need in a row. A voter saves its vote and the winner saves its victory, and each of
/// the two writes may first wait for a sync that is under way.
const SYNCS_PER_ELECTION: u32 = 4;

/// How many maximum election timeouts a replica leaves to the others if it is unfit, or was woken as a follower.
const DEFERRAL_TIMEOUTS: u32 = 2;

/// The interval between campaigns when the leader is known to be gone.
const EARLY_CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);

/// The delay between such campaigns of different replicas, by replica order.
pub(super) const STAGGER: Duration = Duration::from_millis(50);

/// The most terms that early campaigns may use. One is enough unless the vote is split, so one more is allowed.
const EARLY_TERMS_MAX: u64 = 2;

/// The factor by which timeouts are longer in `term`, after the terms before it that committed nothing.
pub(super) fn backoff_factor(core: &GroupState, term: u64) -> u32 {
    if planted!("election-timeout-fixed") {
        return 1;
    }
    let committed = core.with_metrics(|metrics| metrics.cluster_committed.max(metrics.last_applied)).flatten();
    let committed_term = committed.map_or(0, |log_id| log_id.leader_id.term);
    let failed_terms = term.saturating_sub(committed_term + 1);
    1 << failed_terms.min(DOUBLINGS_MAX)
}

/// How long the syncs of an election take, judging by that of this replica's last vote.
pub(super) fn sync_allowance(core: &GroupState) -> Duration {
    match core.store.vote_write() {
        VoteWrite::Synced { took, .. } if !planted!("election-timeout-fixed") => {
            SYNCS_PER_ELECTION * took.min(core.context.timing.election_max)
        }
        VoteWrite::Synced { .. } | VoteWrite::Syncing | VoteWrite::NotYet => Duration::ZERO,
    }
}

/// Like [`sync_allowance`], but no longer than the disk's present speed calls for. A leader may have voted long ago,
/// and a disk that has recovered since must not delay its resignation.
pub(super) fn leader_sync_allowance(core: &GroupState) -> Duration {
    let allowance = sync_allowance(core);
    let sync_time = *core.context.sync_time.lock();
    sync_time.map_or(allowance, |sync_time| allowance.min(SYNCS_PER_ELECTION * sync_time))
}

/// Decides when one Raft instance campaigns next.
pub(super) struct ElectionTimer {
    timing: Timing,
    rng_state: u64,
    /// Drawn between the minimum and the maximum election timeout, anew for each campaign.
    timeout: Duration,
    started_at: Instant,
    campaigned_at: Option<Instant>,
    /// A period in which this replica lets the others campaign first. A message from a leader ends the period.
    deferred: Option<Deferral>,
}

struct Deferral {
    since: Instant,
    until: Instant,
}

impl ElectionTimer {
    pub(super) fn new(timing: Timing, seed: u64, options: &OpenOptions) -> Self {
        let mut timer = ElectionTimer {
            timing,
            rng_state: seed,
            timeout: Duration::ZERO,
            started_at: Instant::now(),
            campaigned_at: None,
            deferred: None,
        };
        timer.draw_timeout();
        if options.expects_leader {
            timer.defer(DEFERRAL_TIMEOUTS * timing.election_max);
        }
        timer
    }

    /// Leaves the next election to the other replicas for this long.
    pub(super) fn defer(&mut self, delay: Duration) {
        let since = Instant::now();
        self.deferred = Some(Deferral { since, until: since + delay });
    }

    /// The time of the next campaign if nothing happens before; `None` while a vote is being synced.
    pub(super) fn deadline(&self, core: &GroupState) -> Option<Instant> {
        let (term, _) = core.known_leader();
        // A leader resigns by a vote for no candidate, which other replicas may adopt. No election follows from such a
        // vote, so the timer does not wait for one.
        let is_resignation = core.saved_vote().is_some_and(|vote| vote.leader_id.voted_for == NO_CANDIDATE);
        let mut deadline = match core.store.vote_write() {
            VoteWrite::Syncing => return None,
            VoteWrite::Synced { .. } if is_resignation => self.started_at,
            VoteWrite::Synced { at, .. } => {
                at + (backoff_factor(core, term) * self.timeout).max(self.timeout + sync_allowance(core))
            }
            VoteWrite::NotYet if core.is_sole_voter() => self.started_at,
            VoteWrite::NotYet => self.started_at + self.timeout,
        };
        let contact = core.lease.promised_at();
        if let Some(contact) = contact {
            deadline = deadline.max(contact + self.timing.election_max + self.timeout);
        }
        if let Some(guard_end) = core.lease.guarded_until() {
            // Replicas that restart together must not campaign together.
            deadline = deadline.max(guard_end + (self.timeout - self.timing.election_min));
        }
        if !core.is_electable.load(Ordering::Relaxed) {
            if planted!("unfit-never-campaigns") {
                return None;
            }
            deadline += DEFERRAL_TIMEOUTS * self.timing.election_max;
        }
        if let Some(deferral) = &self.deferred
            && contact < Some(deferral.since)
        {
            deadline = deadline.max(deferral.until);
        }
        // The timer also waits one timeout after a released promise, while the early campaigns run. Otherwise the
        // timers of all followers would be overdue, and would fire together in the group's next heartbeat slot.
        if let Some(campaigned_at) = self.campaigned_at.max(core.lease.released_at()) {
            deadline = deadline.max(campaigned_at + self.timeout);
        }
        Some(deadline)
    }

    pub(super) fn record_campaign(&mut self) {
        self.campaigned_at = Some(Instant::now());
        self.draw_timeout();
    }

    /// Uses the high bits of a linear congruential generator, with Knuth's constants.
    fn draw_timeout(&mut self) {
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let fraction = f64::from((self.rng_state >> 32) as u32) / f64::from(u32::MAX);
        let spread = self.timing.election_max.saturating_sub(self.timing.election_min);
        self.timeout = self.timing.election_min + spread.mul_f64(fraction);
    }
}

/// Starts a pre-vote, unless this replica has promised a leader not to vote, which includes a vote for itself.
pub(super) async fn campaign(core: &GroupState, raft: &Raft<Types, StateMachine>) {
    let causes = core.context.health.causes();
    if causes.poisoned.is_some() || causes.draining {
        return;
    }
    let (term, _) = core.known_leader();
    if let Ok(_open_vote) = core.lease.begin_vote(term + 1) {
        // The call fails only if the Raft instance has stopped, so the error is ignored.
        let _ = raft.trigger().elect(true).await;
    }
}

/// Campaigns ahead of the election timer until the group has a leader other than `previous` in `term`. The campaign is
/// repeated, because the other replicas may notice the lost leader slightly later, and refuse to vote until then.
pub(crate) async fn campaign_until_elected(group: &Group, (term, previous): (u64, Option<ReplicaId>)) {
    let core = &group.core;
    let deadline = Instant::now() + 2 * core.context.timing.election_max;
    while Instant::now() < deadline {
        let (current_term, leader) = core.known_leader();
        let has_new_leader = leader.is_some() && (current_term, leader) != (term, previous);
        if core.is_leading() || has_new_leader || group.is_stopped() || current_term >= term + EARLY_TERMS_MAX {
            return;
        }
        let wait = match core.store.vote_write() {
            VoteWrite::NotYet => Duration::ZERO,
            VoteWrite::Syncing => EARLY_CAMPAIGN_INTERVAL,
            VoteWrite::Synced { at, .. } => wait_after_vote(core).saturating_sub(at.elapsed()),
        };
        if !wait.is_zero() {
            sleep(wait.min(EARLY_CAMPAIGN_INTERVAL)).await;
            continue;
        }
        if core.is_electable.load(Ordering::Relaxed) {
            let core = Arc::clone(core);
            group.call_raft(|raft| async move { campaign(&core, &raft).await }).await;
        }
        sleep(EARLY_CAMPAIGN_INTERVAL).await;
    }
}

/// The time from a vote to the next early campaign. The candidates of a split vote have voted at the same moment, and
/// would split the vote again after equal waits. So a replica adds the time of one pre-vote for each voter with a lower
/// id.
fn wait_after_vote(core: &GroupState) -> Duration {
    let mut wait = EARLY_CAMPAIGN_INTERVAL;
    let Some(membership) = core.with_metrics(|metrics| metrics.membership_config.clone()) else { return wait };
    for voter in membership.voter_ids().filter(|voter| *voter < core.replica.0) {
        wait += STAGGER + core.node_of(voter).map_or(Duration::ZERO, |node| core.context.peers.round_trip(node));
    }
    wait
}

/// Waits at most `wait_timeout` until this replica leads or stops, or follows a term and leader other than
/// `previous`.
pub(crate) async fn wait_for_leader(core: &GroupState, previous: (u64, Option<ReplicaId>), wait_timeout: Duration) {
    let Some(mut metrics) = core.metrics() else { return };
    let elected = async {
        loop {
            match core.role() {
                RaftRole::Leader { .. } | RaftRole::Stopped { .. } => return,
                RaftRole::Follower { leader: Some(_) } if core.known_leader() != previous => return,
                RaftRole::Follower { .. } => {}
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    let _ = timeout(wait_timeout, elected).await;
}
