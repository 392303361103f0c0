//! Lag: pure decisions on whether a replica has caught up, and on how long its node waits for it.
//!
//! **Invariant.** A node waits without limit only for what a ready node has. So the nodes of a cluster are never all
//! held back by replicas that make no progress.

use kvorum_consensus::net::handshake::majority;
use std::time::Duration;
use tokio::time::Instant;

/// How long a node waits for a replica that makes no progress, unless a ready node is ahead of it.
const STALL_MAX: Duration = Duration::from_secs(10);

/// A follower that has reached an older commit index of its leader is still working off a backlog.
const STALENESS_MAX: Duration = Duration::from_secs(5);

/// After this long, a replica that lags has its group woken without waiting for the remaining members to answer.
const WAKE_AFTER: Duration = Duration::from_secs(3);

/// The same for a replica that could not be compared with a majority. One survey that times out must not wake all.
const WAKE_UNCOMPARED_AFTER: Duration = Duration::from_secs(7);

/// What a replica or the map lacks.
#[derive(Debug, PartialEq, Eq)]
pub struct Lag {
    pub why: String,
    /// Whether a ready node is ahead, so that clients are better served there.
    pub is_served_elsewhere: bool,
}

/// The log of a CP replica.
#[derive(Clone, Copy, Debug)]
pub struct LogState {
    pub applied: u64,
    pub last: u64,
    pub is_hibernated: bool,
}

/// The log of a replica on another node.
#[derive(Clone, Copy, Debug)]
pub struct PeerLog {
    pub log: LogState,
    pub is_ready: bool,
}

/// What is known of a CP shard.
#[derive(Debug)]
pub struct CpProgress {
    pub local: LogState,
    /// The local replica has applied every write that was acknowledged this long ago.
    pub staleness: Option<Duration>,
    /// The other members that have answered since the catch-up began.
    pub peers: Vec<PeerLog>,
    /// The number of members, with the local one.
    pub members: usize,
    /// The time since the catch-up began.
    pub elapsed: Duration,
}

impl CpProgress {
    /// `None` if the local replica has applied every write that was acknowledged before the catch-up began.
    pub fn lag(&self) -> Option<Lag> {
        let LogState { applied, last, is_hibernated } = self.local;
        if self.staleness.is_some_and(|staleness| staleness <= self.elapsed.min(STALENESS_MAX)) {
            return None;
        }
        // Every majority has each acknowledged write in one of its logs. So no leader is needed for this proof.
        let not_ahead = self.peers.iter().filter(|peer| peer.log.last <= applied).count();
        // A replica that is not bootstrapped yet looks hibernated too, but cannot serve.
        let is_bootstrapped = applied > 0;
        if is_hibernated && is_bootstrapped && last <= applied && not_ahead + 1 >= majority(self.members) {
            return None;
        }
        let target = self.peers.iter().map(|peer| peer.log.applied).max().unwrap_or(0);
        let why = if target > applied {
            format!("has applied {applied} of {target} entries")
        } else {
            "no leader has confirmed that it is up to date".to_owned()
        };
        let is_served_elsewhere = self.peers.iter().any(|peer| peer.is_ready && peer.log.applied > applied);
        Some(Lag { why, is_served_elsewhere })
    }

    /// For a replica that lags: whether it has to wake the group. An active group reaches it unasked.
    pub fn needs_wake(&self) -> bool {
        let is_asleep = self.local.is_hibernated && self.peers.iter().all(|peer| peer.log.is_hibernated);
        let compared = self.peers.len() + 1;
        let delay = if compared >= majority(self.members) { WAKE_AFTER } else { WAKE_UNCOMPARED_AFTER };
        (is_asleep && compared == self.members) || self.elapsed > delay
    }
}

/// Measures for how long waiting has been of no use.
#[derive(Debug)]
pub struct StallTimer {
    applied: u64,
    since: Instant,
}

impl StallTimer {
    pub fn new(now: Instant) -> Self {
        StallTimer { applied: 0, since: now }
    }

    /// Notes how far a CP replica is.
    pub fn record_applied(&mut self, applied: u64, now: Instant) {
        if applied > self.applied {
            *self = StallTimer { applied, since: now };
        }
    }

    /// Whether the node should stop waiting.
    pub fn has_expired(&mut self, lag: &Lag, now: Instant) -> bool {
        if lag.is_served_elsewhere {
            self.since = now;
        }
        now.duration_since(self.since) > STALL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hibernated(applied: u64, last: u64) -> LogState {
        LogState { applied, last, is_hibernated: true }
    }

    fn of_three(local: LogState, peers: &[LogState]) -> CpProgress {
        let peers = peers.iter().map(|log| PeerLog { log: *log, is_ready: true }).collect();
        CpProgress { local, staleness: None, peers, members: 3, elapsed: Duration::from_secs(1) }
    }

    #[test]
    fn hibernated_replica_is_judged_by_the_logs_of_a_majority() {
        let equal = hibernated(9, 9);
        let ahead = hibernated(12, 12);
        assert_eq!(of_three(equal, &[equal]).lag(), None);
        assert_eq!(of_three(equal, &[equal, hibernated(9, 10)]).lag(), None, "entry 10 was never committed");
        assert!(of_three(hibernated(9, 10), &[equal, equal]).lag().is_some(), "its own log is not applied");
        let empty = hibernated(0, 0);
        assert!(of_three(empty, &[empty, empty]).lag().is_some(), "the group is not bootstrapped");

        let alone = of_three(equal, &[]);
        assert!(alone.lag().is_some_and(|lag| !lag.is_served_elsewhere) && !alone.needs_wake());
        assert!(!CpProgress { elapsed: WAKE_AFTER * 2, ..alone }.needs_wake());
        let behind = of_three(equal, &[ahead, ahead]);
        let why = "has applied 9 of 12 entries".to_owned();
        assert_eq!(behind.lag(), Some(Lag { why, is_served_elsewhere: true }));
        assert!(behind.needs_wake());
        assert!(!of_three(equal, &[ahead, LogState { is_hibernated: false, ..ahead }]).needs_wake());
    }

    #[test]
    fn active_replica_needs_a_recent_proof_from_after_its_return() {
        let active = LogState { applied: 9, last: 9, is_hibernated: false };
        let lags = |staleness_s: Option<u64>, elapsed_s: u64| {
            let staleness = staleness_s.map(Duration::from_secs);
            let elapsed = Duration::from_secs(elapsed_s);
            CpProgress { staleness, elapsed, ..of_three(active, &[active, active]) }.lag().is_some()
        };
        assert!(!lags(Some(1), 2));
        assert!(lags(None, 2));
        assert!(lags(Some(3), 2), "the proof is from before the partition ended");
        assert!(lags(Some(20), 60), "it is still 20 s behind");
    }

    #[test]
    fn wait_ends_only_without_progress_and_without_a_ready_node_ahead() {
        let lag = |is_served_elsewhere| Lag { why: String::new(), is_served_elsewhere };
        let start = Instant::now();
        let mut timer = StallTimer::new(start);
        assert!(!timer.has_expired(&lag(true), start + 5 * STALL_MAX));
        assert!(!timer.has_expired(&lag(false), start + 6 * STALL_MAX));
        timer.record_applied(7, start + 7 * STALL_MAX);
        assert!(!timer.has_expired(&lag(false), start + 8 * STALL_MAX));
        timer.record_applied(7, start + 9 * STALL_MAX);
        assert!(timer.has_expired(&lag(false), start + 9 * STALL_MAX));
    }
}
