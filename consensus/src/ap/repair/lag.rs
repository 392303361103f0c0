//! Lag detection: notices that an AP replica lacks writes which a peer has had for a while, and measures how far
//! a peer is behind.
//!
//! A peer that has writes to pass on sends its version vector in every repair round, so this needs no message of its
//! own.

use crate::changes::feed::TRAILING_MAX;
use kvorum_api::{ReplicaId, VersionVector};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// A peer that has not sent its vector for this long is taken to be down. Its writes then do not count as lag, because
/// a subscriber could not move to that peer.
const REPORT_AGE_MAX: Duration = Duration::from_secs(2);

const SAMPLES_MAX: usize = 32;

/// The peers that have writes which the local replica lacks.
#[derive(Default)]
pub(crate) struct LagTracker(Mutex<BTreeMap<ReplicaId, Lag>>);

struct Lag {
    /// The peer's vector at `since`.
    vector: VersionVector,
    since: Instant,
    last_report: Instant,
}

impl LagTracker {
    /// Records the vector that a peer has sent.
    pub(crate) fn record(&self, peer: ReplicaId, theirs: VersionVector, own: &VersionVector, now: Instant) {
        let mut lags = self.0.lock();
        lags.retain(|_, lag| now.duration_since(lag.last_report) <= REPORT_AGE_MAX && !own.covers(&lag.vector));
        match lags.get_mut(&peer) {
            // A lag continues only while the peer still has the recorded writes. Its vector shrinks if it lost unsynced
            // writes in a crash, and then the lag starts again.
            Some(lag) if theirs.covers(&lag.vector) => lag.last_report = now,
            _ => drop(lags.insert(peer, Lag { vector: theirs, since: now, last_report: now })),
        }
    }

    /// Whether the local replica has lacked some peer's writes for longer than [`TRAILING_MAX`].
    pub(crate) fn is_trailing(&self, own: &VersionVector, now: Instant) -> bool {
        self.0.lock().values().any(|lag| {
            let is_current = now.duration_since(lag.last_report) <= REPORT_AGE_MAX;
            is_current && now.duration_since(lag.since) > TRAILING_MAX && !own.covers(&lag.vector)
        })
    }
}

/// Samples of the local version vector that one peer is not known to cover, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerLag(VecDeque<(Instant, Arc<VersionVector>)>);

impl PeerLag {
    /// Records the local vector at `now`. Once there are `SAMPLES_MAX` samples, new writes join the last one, and so
    /// count as older than they are.
    pub(super) fn sample(&mut self, own: &Arc<VersionVector>, now: Instant) {
        let is_full = self.0.len() >= SAMPLES_MAX;
        if let Some((_, last)) = self.0.back_mut()
            && (is_full || *last == *own)
        {
            *last = Arc::clone(own);
        } else if !own.is_empty() {
            self.0.push_back((now, Arc::clone(own)));
        }
    }

    /// Drops the samples up to the newest one that the peer covers. Older samples are dropped unchecked, because they
    /// may have dots that were trimmed since and that the peer's vector does not show.
    pub(super) fn confirm(&mut self, theirs: &VersionVector) {
        if let Some(newest) = self.0.iter().rposition(|(_, vector)| theirs.covers(vector)) {
            self.0.drain(..=newest);
        }
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        self.0.front().map_or(Duration::ZERO, |(sampled, _)| now.duration_since(*sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, Dot, NodeId, StartCount};

    fn vector(writes: u64) -> VersionVector {
        let actor = Actor { node: NodeId(1), start: StartCount(1) };
        let mut vector = VersionVector::new();
        for number in 1..=writes {
            vector.add(Dot { actor, number });
        }
        vector
    }

    #[test]
    fn peer_lag_is_the_age_of_the_oldest_unconfirmed_write() {
        let mut lag = PeerLag::default();
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        for step in 0..=100 {
            lag.sample(&Arc::new(vector(step)), at(step));
        }
        for (confirmed, seconds) in [(0, 99), (10, 89), (99, 100 - SAMPLES_MAX as u64), (100, 0)] {
            lag.confirm(&vector(confirmed));
            assert_eq!(lag.age(at(100)).as_secs(), seconds);
        }
    }

    #[test]
    fn only_writes_that_stay_missing_count() {
        let tracker = LagTracker::default();
        let start = Instant::now();
        let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
        // Always one write behind a busy peer.
        for step in 1..=30 {
            tracker.record(ReplicaId(1), vector(step), &vector(step - 1), at(step));
            assert!(!tracker.is_trailing(&vector(step - 1), at(step)));
        }
        for step in 31..=45 {
            tracker.record(ReplicaId(1), vector(step), &vector(29), at(step));
        }
        assert!(tracker.is_trailing(&vector(29), at(45)));
        assert!(!tracker.is_trailing(&vector(30), at(45)), "the oldest missing write has arrived");
        assert!(!tracker.is_trailing(&vector(29), at(70)), "the peer is gone");
    }
}
