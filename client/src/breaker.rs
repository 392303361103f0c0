//! When a node is left alone: its circuit breaker. Pure: times in, verdicts out.
//!
//! ```text
//!   closed ──── one silence, or 3 broken connections in a row ────▶ open ──── its rest is over ────▶ half open
//!     ▲                                                              ▲                                  │ one probe
//!     └── answered ──────────────────────────────────────────────────┼───────────────── answered ───────┤
//!                                                                    └─── failed: a longer rest ───────┘
//! ```
//!
//! **Invariant.** A dead node costs its callers one timeout; then it is skipped until a probe, which no caller waits
//! for, was answered. The rest doubles with every opening until an operation is answered, up to a limit; a node that
//! another names as the leader is probed after a plain one.
//!
//! **Deliberately absent.** Opening because of slow answers: only a shard's leader can answer for it, and a slow leader
//! answers. Slowness moves a node behind the others where there is a choice ([`Health::Slow`]).

use crate::routing::Health;
use std::time::Duration;
use tokio::time::Instant;

/// Broken connections in a row that open it. They cost little, so a restart is no reason yet.
const BROKEN_IN_A_ROW_MAX: u32 = 3;

/// The rest is doubled at most this often.
const DOUBLINGS_MAX: u32 = 3;

/// An answer weighs this much against the mean latency so far.
const LATENCY_WEIGHT: u32 = 8;

/// A latency that was measured longer ago says nothing any more: who was slow once is asked again, or it would stay
/// slow for ever, since nobody asks the slow.
const LATENCY_AGE_MAX: Duration = Duration::from_secs(5);

/// A node that has failed for this long is not just restarting or being replaced as leader.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// What went wrong with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BreakerFailure {
    /// The connection was refused or broke, or a deadline ended the wait too early to tell.
    Broken,
    /// It let us wait.
    TimedOut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Closed,
    Open {
        until: Instant,
    },
    /// Somebody probes; if nothing is heard of it until then, somebody else may.
    HalfOpen {
        until: Instant,
    },
}

/// What one client thinks of one node.
#[derive(Clone, Debug)]
pub(crate) struct Breaker {
    state: State,
    cooldown: Duration,
    probe_timeout: Duration,
    slow_threshold: Duration,
    broken_in_a_row: u32,
    openings: u32,
    last_failure: Option<Instant>,
    /// The first failure after its last answer.
    failing_since: Option<Instant>,
    /// Whether it has ever answered.
    was_reached: bool,
    /// When something was heard of it last, good or bad.
    last_event: Option<Instant>,
    /// Mean time to an answer, and when the last one came.
    latency: Option<(Duration, Instant)>,
}

impl Breaker {
    /// Closed. `cooldown` is the first time out, `probe_timeout` how long a probe may take, and a mean above `slow_threshold` is slow.
    pub(crate) fn new(cooldown: Duration, probe_timeout: Duration, slow_threshold: Duration) -> Self {
        Breaker {
            state: State::Closed,
            cooldown,
            probe_timeout,
            slow_threshold,
            broken_in_a_row: 0,
            openings: 0,
            last_failure: None,
            failing_since: None,
            was_reached: false,
            last_event: None,
            latency: None,
        }
    }

    /// How the node stands now.
    pub(crate) fn health(&self, now: Instant) -> Health {
        let failed_recently = self.last_failure.is_some_and(|at| now.saturating_duration_since(at) < self.cooldown);
        match self.state {
            State::Open { .. } | State::HalfOpen { .. } => Health::Unresponsive,
            State::Closed if failed_recently => Health::Failed,
            State::Closed if self.latency(now).is_some_and(|latency| latency >= self.slow_threshold) => Health::Slow,
            State::Closed => Health::Good,
        }
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.was_reached
    }

    /// Whether its address seems to be of no use from here: it has only ever failed, or has failed for long.
    pub(crate) fn is_unreachable(&self, now: Instant) -> bool {
        let is_lasting = |since| !self.was_reached || now.saturating_duration_since(since) >= UNREACHABLE_AFTER;
        self.failing_since.is_some_and(is_lasting) && self.health(now) >= Health::Failed
    }

    /// Mean time to an answer; `None` = not measured lately.
    pub(crate) fn latency(&self, now: Instant) -> Option<Duration> {
        let is_fresh = |at: &Instant| now.saturating_duration_since(*at) <= LATENCY_AGE_MAX;
        self.latency.filter(|(_, at)| is_fresh(at)).map(|(mean, _)| mean)
    }

    /// Whether the asker should probe the node now. True once per rest: the breaker is half open then.
    pub(crate) fn try_start_probe(&mut self, now: Instant) -> bool {
        let (State::Open { until } | State::HalfOpen { until }) = self.state else { return false };
        if now < until {
            return false;
        }
        self.state = State::HalfOpen { until: now + self.probe_timeout };
        true
    }

    /// It answered a greeting: it is there.
    pub(crate) fn record_handshake(&mut self, now: Instant) {
        self.state = State::Closed;
        self.broken_in_a_row = 0;
        (self.last_failure, self.failing_since, self.was_reached) = (None, None, true);
        self.last_event = Some(now);
    }

    /// It answered an operation: it does its work.
    pub(crate) fn record_success(&mut self, latency: Duration, now: Instant) {
        self.record_handshake(now);
        self.openings = 0;
        self.record_latency(latency, now);
    }

    /// An answer takes so long, or did: says nothing of whether it comes.
    pub(crate) fn record_latency(&mut self, latency: Duration, now: Instant) {
        let mean = match self.latency(now) {
            Some(mean) => (mean * (LATENCY_WEIGHT - 1) + latency) / LATENCY_WEIGHT,
            None => latency,
        };
        self.latency = Some((mean, now));
    }

    /// Another node says that this one leads: after one plain rest it is worth a probe, however often it has failed.
    /// Whoever leads nothing is asked nothing, so its earlier openings would count for ever.
    pub(crate) fn record_leader_hint(&mut self, now: Instant) {
        let base_expiry = self.last_failure.map_or(now, |failed| failed + self.cooldown);
        if let State::Open { until } = &mut self.state {
            *until = (*until).min(base_expiry.max(now));
        }
    }

    /// It did not answer what it was asked at `sent_at`. Calls that were under way when something else was heard of it
    /// say nothing new: one broken stream fails many calls.
    pub(crate) fn record_failure(&mut self, failure: BreakerFailure, sent_at: Instant, now: Instant) {
        if self.last_event.is_some_and(|last_event| sent_at < last_event) {
            return;
        }
        self.last_failure = Some(now);
        self.failing_since.get_or_insert(now);
        self.last_event = Some(now);
        self.broken_in_a_row = self.broken_in_a_row.saturating_add(1);
        let opens = match (self.state, failure) {
            (State::Open { .. }, _) => false,
            (State::HalfOpen { .. }, _) | (State::Closed, BreakerFailure::TimedOut) => true,
            (State::Closed, BreakerFailure::Broken) => self.broken_in_a_row >= BROKEN_IN_A_ROW_MAX,
        };
        if opens {
            self.state = State::Open { until: now + self.cooldown * (1 << self.openings.min(DOUBLINGS_MAX)) };
            self.openings = self.openings.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COOLDOWN: Duration = Duration::from_secs(2);
    const PROBE: Duration = Duration::from_secs(1);

    fn breaker() -> (Breaker, Instant) {
        (Breaker::new(COOLDOWN, PROBE, Duration::from_secs(1)), Instant::now())
    }

    #[test]
    fn one_timeout_opens_breaker_and_cooldown_admits_one_probe() {
        let (mut breaker, now) = breaker();
        assert_eq!(breaker.health(now), Health::Good);
        breaker.record_failure(BreakerFailure::TimedOut, now, now);
        assert_eq!(breaker.health(now), Health::Unresponsive);
        assert!(!breaker.try_start_probe(now + COOLDOWN / 2), "it rests");
        assert!(breaker.try_start_probe(now + COOLDOWN));
        assert!(!breaker.try_start_probe(now + COOLDOWN), "one probe at a time");
        assert_eq!(breaker.health(now + COOLDOWN), Health::Unresponsive, "half open is still skipped");
        assert!(breaker.try_start_probe(now + COOLDOWN + PROBE), "a probe nothing was heard of is repeated");
        breaker.record_handshake(now);
        assert_eq!(breaker.health(now + COOLDOWN), Health::Good);
    }

    #[test]
    fn failed_probe_doubles_cooldown_up_to_limit() {
        let (mut breaker, mut now) = breaker();
        breaker.record_failure(BreakerFailure::TimedOut, now, now);
        for doublings in [1_u32, 2, 3, 3, 3] {
            now += COOLDOWN * 8;
            assert!(breaker.try_start_probe(now));
            breaker.record_failure(BreakerFailure::TimedOut, now, now);
            let cooldown = COOLDOWN * (1 << doublings);
            assert!(!breaker.try_start_probe(now + cooldown - Duration::from_millis(1)));
            assert_eq!(breaker.health(now + cooldown), Health::Unresponsive);
        }
        breaker.record_handshake(now);
        breaker.record_success(Duration::from_millis(1), now);
        breaker.record_failure(BreakerFailure::TimedOut, now, now);
        assert!(breaker.try_start_probe(now + COOLDOWN), "an answered operation ends the doubling");
    }

    /// Found by the inspector: after many losses of power a new leader was left alone for 16 s by those who had not
    /// needed it meanwhile, although the others named it.
    #[test]
    fn leader_hint_shortens_cooldown_to_base() {
        let (mut breaker, mut now) = breaker();
        for _ in 0..5 {
            breaker.record_failure(BreakerFailure::TimedOut, now, now);
            now += COOLDOWN * 8;
            assert!(breaker.try_start_probe(now));
        }
        breaker.record_failure(BreakerFailure::TimedOut, now, now);
        assert!(!breaker.try_start_probe(now + COOLDOWN), "it rests for long");
        breaker.record_leader_hint(now + COOLDOWN / 2);
        assert!(!breaker.try_start_probe(now + COOLDOWN - Duration::from_millis(1)), "one plain rest is kept");
        assert!(breaker.try_start_probe(now + COOLDOWN));
        breaker.record_handshake(now + COOLDOWN);
        breaker.record_leader_hint(now + COOLDOWN);
        assert_eq!(breaker.health(now + COOLDOWN), Health::Good, "who rests not is not made to");
    }

    #[test]
    fn latency_sample_does_not_close_breaker() {
        let (mut breaker, now) = breaker();
        breaker.record_latency(Duration::from_millis(50), now);
        assert_eq!(breaker.latency(now), Some(Duration::from_millis(50)));
        (0..3).for_each(|_| breaker.record_failure(BreakerFailure::TimedOut, now, now));
        let health = breaker.health(now);
        breaker.record_latency(Duration::from_millis(1), now);
        assert_eq!(breaker.health(now), health);
    }

    /// Nobody asks the slow while others are quick: a node that was slow once would never show that it is not any more.
    #[test]
    fn old_latency_sample_expires() {
        let (mut breaker, now) = breaker();
        breaker.record_success(Duration::from_secs(3), now);
        assert_eq!((breaker.health(now), breaker.latency(now)), (Health::Slow, Some(Duration::from_secs(3))));
        let later = now + LATENCY_AGE_MAX + Duration::from_millis(1);
        assert_eq!((breaker.health(later), breaker.latency(later)), (Health::Good, None));
        breaker.record_success(Duration::from_millis(1), later);
        assert_eq!(breaker.latency(later), Some(Duration::from_millis(1)), "the old mean weighs nothing");
    }

    #[test]
    fn third_consecutive_broken_connection_opens_breaker() {
        let (mut breaker, now) = breaker();
        for _ in 0..2 {
            breaker.record_failure(BreakerFailure::Broken, now, now);
            assert_eq!(breaker.health(now), Health::Failed);
        }
        breaker.record_success(Duration::from_millis(1), now);
        assert_eq!(breaker.health(now), Health::Good);
        for _ in 0..3 {
            breaker.record_failure(BreakerFailure::Broken, now, now);
        }
        assert_eq!(breaker.health(now), Health::Unresponsive);
    }

    #[test]
    fn in_flight_failures_do_not_reopen_breaker() {
        let (mut breaker, now) = breaker();
        for _ in 0..9 {
            breaker.record_failure(BreakerFailure::TimedOut, now, now);
        }
        assert!(breaker.try_start_probe(now + COOLDOWN), "the first rest is not doubled");
    }

    #[test]
    fn broken_stream_counts_as_one_failure() {
        let (mut breaker, sent_at) = breaker();
        for ms in 1..60 {
            breaker.record_failure(BreakerFailure::Broken, sent_at, sent_at + Duration::from_millis(ms));
        }
        assert_eq!(breaker.health(sent_at + Duration::from_millis(60)), Health::Failed);
        breaker.record_success(Duration::from_millis(1), sent_at + Duration::from_millis(60));
        breaker.record_failure(BreakerFailure::TimedOut, sent_at, sent_at + Duration::from_millis(70));
        assert_eq!(breaker.health(sent_at + Duration::from_millis(70)), Health::Good, "it answered others meanwhile");
    }

    #[test]
    fn slow_responses_mark_node_slow_without_opening() {
        let (mut breaker, now) = breaker();
        for _ in 0..9 {
            breaker.record_success(Duration::from_secs(3), now);
        }
        assert_eq!(breaker.health(now), Health::Slow);
        for _ in 0..40 {
            breaker.record_success(Duration::from_millis(1), now);
        }
        assert_eq!(breaker.health(now), Health::Good);
    }
}
