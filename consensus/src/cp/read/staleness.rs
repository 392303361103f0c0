//! Staleness bound of follower reads, computed without comparing clocks of different machines.
//!
//! ```text
//!   follower   ──reply, stamped with its clock time m──────────────────────────▶ leader
//!              ◀──append: echo m, age a of the majority's last ack, commit c───
//! ```
//!
//! The append was sent after `m`, so a majority acknowledged the leader after `m - a` on the follower's own clock. No
//! newer leader can have acknowledged a write before then, and this leader's writes are at or below `c`. Once the
//! follower has applied `c`, it has every write acknowledged before `m - a`, however long the append was in transit.
//!
//! **Invariant.** Staleness is unknown after a restart. Freshness is never assumed.

use crate::cp::codec::message::{AppendExtras, LocalTime};
use parking_lot::Mutex;
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// Maximum proofs waiting for their index to be applied.
const PENDING_MAX: usize = 64;

/// What a follower can prove about its own staleness.
pub(crate) struct Staleness {
    run_id: u64,
    started_at: Instant,
    proofs: Mutex<Proofs>,
}

#[derive(Default)]
struct Proofs {
    /// Every write acknowledged before this time is applied here.
    fresh_as_of: Option<Instant>,
    /// Pairs of (index, time): the time becomes valid once the index is applied.
    pending: VecDeque<(u64, Instant)>,
    /// The newest time passed to [`Staleness::time_without_proof`].
    newest_seen: Option<Instant>,
}

impl Staleness {
    /// Starts with unknown staleness. `run_id` distinguishes this run's timestamps from those of earlier runs.
    pub(crate) fn new(run_id: u64) -> Self {
        Staleness { run_id, started_at: Instant::now(), proofs: Mutex::default() }
    }

    /// This replica's clock, for its leader to echo.
    pub(crate) fn local_time(&self) -> LocalTime {
        LocalTime { run_id: self.run_id, at_us: self.started_at.elapsed().as_micros() as u64 }
    }

    /// How long the replica has gone without a proof of freshness, given its current proof `fresh_as_of`. Earlier
    /// proofs and the start of this run count too, because the replica has no proof for a moment after a start or a
    /// change of role. The result is only a hint, and not a bound on staleness.
    pub(crate) fn time_without_proof(&self, fresh_as_of: Option<Instant>) -> Duration {
        let mut proofs = self.proofs.lock();
        proofs.newest_seen = proofs.newest_seen.max(fresh_as_of);
        proofs.newest_seen.unwrap_or(self.started_at).max(self.started_at).elapsed()
    }

    /// Records the proof carried by an accepted append with commit index `commit`.
    pub(crate) fn record(&self, extras: &AppendExtras, commit: Option<u64>) {
        let (Some(age), Some(echo), Some(commit)) = (extras.quorum_age, extras.echo, commit) else { return };
        if echo.run_id != self.run_id {
            return;
        }
        let sent_after = self.started_at + Duration::from_micros(echo.at_us);
        if sent_after > Instant::now() {
            return;
        }
        let Some(acknowledged_after) = sent_after.checked_sub(age) else { return };
        let mut proofs = self.proofs.lock();
        if proofs.pending.len() >= PENDING_MAX {
            // Drop the newest: older proofs become valid sooner.
            proofs.pending.pop_back();
        }
        proofs.pending.push_back((commit, acknowledged_after));
    }

    /// The time before which every acknowledged write is in the shard, given its applied index; `None` = unknown. A
    /// result's staleness is the time elapsed since then.
    pub(crate) fn fresh_as_of(&self, applied: Option<u64>) -> Option<Instant> {
        let mut proofs = self.proofs.lock();
        let Proofs { fresh_as_of, pending, .. } = &mut *proofs;
        pending.retain(|(commit, instant)| {
            let is_proven = applied.is_some_and(|applied| applied >= *commit);
            if is_proven {
                *fresh_as_of = (*fresh_as_of).max(Some(*instant));
            }
            !is_proven
        });
        *fresh_as_of
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Staleness {
        fn bound(&self, applied: Option<u64>) -> Option<Duration> {
            self.fresh_as_of(applied).map(|instant| instant.elapsed())
        }
    }

    fn extras(age_ms: u64, echo: LocalTime) -> AppendExtras {
        AppendExtras { quorum_age: Some(Duration::from_millis(age_ms)), echo: Some(echo), ..AppendExtras::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn staleness_is_unknown_after_a_start() {
        assert_eq!(Staleness::new(1).bound(Some(100)), None);
    }

    /// Transit time counts as staleness although it is not measured.
    #[tokio::test(start_paused = true)]
    async fn transit_delay_counts_as_staleness() {
        let staleness = Staleness::new(1);
        tokio::time::advance(Duration::from_millis(500)).await;
        let echo = staleness.local_time();
        tokio::time::advance(Duration::from_millis(3_000)).await;
        staleness.record(&extras(100, echo), Some(7));
        assert_eq!(staleness.bound(Some(6)), None, "the commit index is not applied yet");
        assert_eq!(staleness.bound(Some(7)), Some(Duration::from_millis(3_100)));
    }

    /// Under a steady stream of appends, older proofs keep becoming valid.
    #[tokio::test(start_paused = true)]
    async fn constantly_lagging_follower_has_a_bound() {
        let staleness = Staleness::new(1);
        tokio::time::advance(Duration::from_millis(50)).await;
        for index in 0..1_000 {
            staleness.record(&extras(1, staleness.local_time()), Some(index));
            tokio::time::advance(Duration::from_millis(1)).await;
            let bound = staleness.bound(index.checked_sub(10));
            assert_eq!(bound.is_some(), index >= 10);
            assert!(bound.is_none_or(|bound| bound <= Duration::from_millis(13)), "{bound:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timestamp_from_another_run_or_the_future_is_ignored() {
        let staleness = Staleness::new(2);
        tokio::time::advance(Duration::from_millis(50)).await;
        staleness.record(&extras(1, LocalTime { run_id: 1, at_us: 10 }), Some(1));
        staleness.record(&extras(1, LocalTime { run_id: 2, at_us: u64::MAX / 2_000 }), Some(1));
        assert_eq!(staleness.bound(Some(1)), None);
    }
}
