//! A replica's hibernation state: what it remembers of its group, and the timers that decide when it hibernates and
//! when it stops waiting for another replica to wake the group.
//!
//! **Invariant.** No method holds two locks at once, or returns with one.

use super::policy::{HibernatedState, WakeMode};
use kvorum_api::ReplicaId;
use parking_lot::Mutex;
use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The pause after a refused or unanswered hibernate request. Each failed attempt wakes the followers that had
/// hibernated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A longer gap between two events starts a new series.
const SERIES_GAP_MAX: Duration = Duration::from_secs(10);

/// A series of occasions on which the hibernated replica has left the wake to another.
#[derive(Clone, Copy)]
struct Series {
    first: Instant,
    latest: Instant,
}

impl Series {
    /// Records an occasion, and returns how long its series has lasted.
    fn extend(series: &mut Option<Series>) -> Duration {
        let now = Instant::now();
        let first = match *series {
            Some(series) if series.latest.elapsed() < SERIES_GAP_MAX => series.first,
            Some(_) | None => now,
        };
        *series = Some(Series { first, latest: now });
        first.elapsed()
    }
}

pub(crate) struct HibernationTracker {
    /// As of the last time that no Raft instance ran.
    state: Mutex<HibernatedState>,
    /// When a client last needed the replica.
    last_used: Mutex<Instant>,
    /// Whether it was woken to lead, and no leader is known yet.
    is_awaiting_leader: AtomicBool,
    /// Requests that were redirected, and votes that were refused.
    redirects: Mutex<Option<Series>>,
    /// Rounds that found work for a leader. These do not show that the last leader fails to answer, so they are no
    /// reason to vote against it.
    pending_work: Mutex<Option<Series>>,
    /// When its last hibernate request was refused.
    refused_at: Mutex<Option<Instant>>,
    /// The latest series of terms in which each after the first began with this replica's wake as the leader.
    tenure: Mutex<RangeInclusive<u64>>,
}

impl HibernationTracker {
    pub(crate) fn new(state: HibernatedState) -> Self {
        HibernationTracker {
            state: Mutex::new(state),
            last_used: Mutex::new(Instant::now()),
            is_awaiting_leader: AtomicBool::new(false),
            redirects: Mutex::default(),
            pending_work: Mutex::default(),
            refused_at: Mutex::default(),
            tenure: Mutex::new(0..=0),
        }
    }

    pub(crate) fn state(&self) -> HibernatedState {
        self.state.lock().clone()
    }

    pub(crate) fn save(&self, state: HibernatedState) {
        *self.state.lock() = state;
    }

    /// The saved term and its leader.
    pub(crate) fn term_and_leader(&self) -> (u64, Option<ReplicaId>) {
        let state = self.state.lock();
        (state.term, state.leader)
    }

    pub(crate) fn leader(&self) -> Option<ReplicaId> {
        self.state.lock().leader
    }

    pub(crate) fn next_due_ms(&self) -> Option<u64> {
        self.state.lock().next_due_ms
    }

    /// Whether the replica hibernated by agreement. True only once, since a new instance may change its state.
    pub(crate) fn take_is_clean(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_clean)
    }

    /// Restarts the timers for a new Raft instance.
    pub(crate) fn record_wake(&self, mode: WakeMode) {
        self.touch();
        *self.redirects.lock() = None;
        *self.pending_work.lock() = None;
        self.is_awaiting_leader.store(matches!(mode, WakeMode::ResumeLeading | WakeMode::Campaign), Ordering::Release);
        if mode == WakeMode::ResumeLeading {
            let (term, _) = self.term_and_leader();
            let first_term = self.tenure_start(term);
            *self.tenure.lock() = first_term..=term + 1;
        }
    }

    /// The term since which this replica has led without another leader between, if it leads `term`. A wake starts a
    /// new term, but what a leader keeps in memory stays valid across it.
    pub(crate) fn tenure_start(&self, term: u64) -> u64 {
        let tenure = self.tenure.lock();
        if tenure.contains(&term) { *tenure.start() } else { term }
    }

    pub(crate) fn is_awaiting_leader(&self) -> bool {
        self.is_awaiting_leader.load(Ordering::Acquire)
    }

    /// Makes requests wait for a leader, as after a wake that campaigns.
    pub(crate) fn await_leader(&self) {
        self.is_awaiting_leader.store(true, Ordering::Release);
    }

    pub(crate) fn stop_awaiting_leader(&self) {
        self.is_awaiting_leader.store(false, Ordering::Release);
    }

    /// Records a redirect, and returns how long its series has lasted.
    pub(crate) fn record_redirect(&self) -> Duration {
        Series::extend(&mut self.redirects.lock())
    }

    /// Records that the group has work for a leader, and returns how long that has been so.
    pub(crate) fn record_pending_work(&self) -> Duration {
        Series::extend(&mut self.pending_work.lock())
    }

    /// Records that the followers did not agree to hibernate.
    pub(crate) fn record_refusal(&self) {
        *self.refused_at.lock() = Some(Instant::now());
    }

    /// Records a client request.
    pub(crate) fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    /// Whether no client has needed the replica for `idle_after`, and no hibernate request was refused recently.
    pub(crate) fn is_due(&self, idle_after: Duration) -> bool {
        let is_idle = self.last_used.lock().elapsed() >= idle_after;
        is_idle && self.refused_at.lock().is_none_or(|refused| refused.elapsed() >= RETRY_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn series_of_redirects_ends_with_a_gap_or_a_wake() {
        let tracker = HibernationTracker::new(HibernatedState::default());
        tracker.record_redirect();
        sleep(SECOND).await;
        assert!(tracker.record_redirect() >= SECOND);
        tracker.record_wake(WakeMode::Follow);
        assert_eq!(tracker.record_redirect(), Duration::ZERO);
        sleep(SERIES_GAP_MAX).await;
        assert_eq!(tracker.record_redirect(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn request_or_refusal_postpones_hibernation() {
        let tracker = HibernationTracker::new(HibernatedState::default());
        sleep(SECOND).await;
        assert!(tracker.is_due(SECOND));
        tracker.touch();
        assert!(!tracker.is_due(SECOND));
        tracker.record_refusal();
        sleep(SECOND).await;
        assert!(!tracker.is_due(SECOND));
        sleep(RETRY_INTERVAL).await;
        assert!(tracker.is_due(SECOND));
    }
}
