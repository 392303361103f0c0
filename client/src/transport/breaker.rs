//! Per-node circuit breaker. Pure: the caller passes in the time.
//!
//! ```text
//!   closed ──── one timeout, or 3 broken connections in a row ────▶ open ──── cooldown expires ────▶ half open
//!     ▲                                                              ▲                                  │ one probe
//!     └── answered ──────────────────────────────────────────────────┼───────────────── answered ───────┤
//!                                                                    └─── failed: longer cooldown ─────┘
//! ```
//!
//! **Invariant.** A dead node costs callers one timeout; it is then skipped until a background probe succeeds. The
//! cooldown doubles with every opening, up to a limit, until an operation succeeds. A node that another node names as
//! leader is probed at once, and from then on after the base cooldown.
//!
//! Slow responses do not open the breaker, because only the leader can serve a shard. They only move the node to the
//! end of the candidates ([`Health::Slow`]).

use crate::routing::selector::Health;
use std::time::Duration;
use tokio::time::Instant;

/// Consecutive broken connections that open the breaker. They fail fast, so a restart alone need not open it.
const BROKEN_IN_A_ROW_MAX: u32 = 3;

/// How many times the cooldown may double.
const DOUBLINGS_MAX: u32 = 3;

/// A new sample has weight `1 / LATENCY_WEIGHT` in the moving average.
const LATENCY_WEIGHT: u32 = 8;

/// Older latency samples are discarded. Slow nodes get no requests, so they would otherwise stay marked slow forever.
const LATENCY_AGE_MAX: Duration = Duration::from_secs(5);

/// A node that has failed for this long is not just restarting or being replaced as leader.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// A failure that counts against a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BreakerFailure {
    /// The connection was refused or broke, or the deadline was too short to judge the node.
    Broken,
    /// The node did not respond in time.
    TimedOut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Closed,
    Open {
        until: Instant,
    },
    /// A probe is in flight. Another may start if it has no result by `until`.
    HalfOpen {
        until: Instant,
    },
}

/// One client's circuit breaker and latency estimate for one node.
#[derive(Clone, Debug)]
pub(crate) struct Breaker {
    state: State,
    cooldown: Duration,
    probe_timeout: Duration,
    slow_threshold: Duration,
    broken_in_a_row: u32,
    openings: u32,
    last_failure: Option<Instant>,
    /// The first failure since the last response.
    failing_since: Option<Instant>,
    /// When the node last responded.
    last_response: Option<Instant>,
    /// Time of the last recorded success or failure.
    last_event: Option<Instant>,
    /// Mean latency, and the time of the last sample.
    latency: Option<(Duration, Instant)>,
    /// The best health that the node can have, going by what others say of it.
    hint: Health,
}

impl Breaker {
    /// Creates a closed breaker. `cooldown` is the base cooldown; a mean latency of `slow_threshold` or more is slow.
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
            last_response: None,
            last_event: None,
            latency: None,
            hint: Health::Good,
        }
    }

    pub(crate) fn health(&self, now: Instant) -> Health {
        let failed_recently = self.last_failure.is_some_and(|at| now.saturating_duration_since(at) < self.cooldown);
        let observed = match self.state {
            State::Open { .. } | State::HalfOpen { .. } => Health::Unresponsive,
            State::Closed if failed_recently => Health::Failed,
            State::Closed if self.latency(now).is_some_and(|latency| latency >= self.slow_threshold) => Health::Slow,
            State::Closed => Health::Good,
        };
        observed.max(self.hint)
    }

    #[cfg(feature = "internal")]
    pub(crate) fn set_hint(&mut self, hint: Health) {
        self.hint = hint;
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.last_response.is_some()
    }

    pub(crate) fn last_response(&self) -> Option<Instant> {
        self.last_response
    }

    /// Whether the address looks unreachable from this client: it has never responded, or has failed for a long time.
    pub(crate) fn is_unreachable(&self, now: Instant) -> bool {
        let is_lasting = |since| !self.was_reached() || now.saturating_duration_since(since) >= UNREACHABLE_AFTER;
        self.failing_since.is_some_and(is_lasting) && self.health(now) >= Health::Failed
    }

    /// Mean latency, or `None` without a recent sample.
    pub(crate) fn latency(&self, now: Instant) -> Option<Duration> {
        let is_fresh = |at: &Instant| now.saturating_duration_since(*at) <= LATENCY_AGE_MAX;
        self.latency.filter(|(_, at)| is_fresh(at)).map(|(mean, _)| mean)
    }

    /// Whether the caller should probe the node now. True once per cooldown; the breaker becomes half open.
    pub(crate) fn try_start_probe(&mut self, now: Instant) -> bool {
        let (State::Open { until } | State::HalfOpen { until }) = self.state else { return false };
        if now < until {
            return false;
        }
        self.state = State::HalfOpen { until: now + self.probe_timeout };
        true
    }

    /// Records a successful handshake, which closes the breaker.
    pub(crate) fn record_handshake(&mut self, now: Instant) {
        self.state = State::Closed;
        self.broken_in_a_row = 0;
        self.last_failure = None;
        self.failing_since = None;
        self.last_response = Some(now);
        self.last_event = Some(now);
    }

    /// Records a response to an operation, which also resets the cooldown.
    pub(crate) fn record_success(&mut self, latency: Duration, now: Instant) {
        self.record_untimed_success(now);
        self.record_latency(latency, now);
    }

    /// Like [`Self::record_success`], for a response whose latency is unknown.
    pub(crate) fn record_untimed_success(&mut self, now: Instant) {
        self.record_handshake(now);
        self.openings = 0;
    }

    /// Records a latency sample without changing the breaker's state.
    pub(crate) fn record_latency(&mut self, latency: Duration, now: Instant) {
        let mean = match self.latency(now) {
            Some(mean) => (mean * (LATENCY_WEIGHT - 1) + latency) / LATENCY_WEIGHT,
            None => latency,
        };
        self.latency = Some((mean, now));
    }

    /// Another node named this one as leader: shortens the wait to the base cooldown. A node that leads nothing gets no
    /// requests, so its earlier openings would otherwise never be reset. The first opening gets no wait at all: one
    /// call with a very short timeout causes it too, and must not keep all others from a healthy leader.
    pub(crate) fn record_leader_hint(&mut self, now: Instant) {
        let wait = if self.openings > 1 { self.cooldown } else { Duration::ZERO };
        let base_expiry = self.last_failure.map_or(now, |failed| failed + wait);
        if let State::Open { until } = &mut self.state {
            *until = (*until).min(base_expiry.max(now));
        }
    }

    /// Records the failure of a request sent at `sent_at`. Requests sent before the last recorded event are ignored,
    /// because one broken stream fails many calls.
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
            let cooldown = kvorum_api::backoff::delay(self.cooldown, Duration::MAX, self.openings.min(DOUBLINGS_MAX));
            self.state = State::Open { until: now + cooldown };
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
        assert!(!breaker.try_start_probe(now + COOLDOWN / 2), "still cooling down");
        assert!(breaker.try_start_probe(now + COOLDOWN));
        assert!(!breaker.try_start_probe(now + COOLDOWN), "one probe at a time");
        assert_eq!(breaker.health(now + COOLDOWN), Health::Unresponsive, "half open is still skipped");
        assert!(breaker.try_start_probe(now + COOLDOWN + PROBE), "a probe without a result is repeated");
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
        assert!(breaker.try_start_probe(now + COOLDOWN), "a successful operation resets the cooldown");
    }

    /// After many power losses, a client that has not needed a node since must not skip it for long once it is the
    /// leader.
    #[test]
    fn leader_hint_shortens_cooldown_to_base() {
        let (mut breaker, mut now) = breaker();
        for _ in 0..5 {
            breaker.record_failure(BreakerFailure::TimedOut, now, now);
            now += COOLDOWN * 8;
            assert!(breaker.try_start_probe(now));
        }
        breaker.record_failure(BreakerFailure::TimedOut, now, now);
        assert!(!breaker.try_start_probe(now + COOLDOWN), "the cooldown has grown");
        breaker.record_leader_hint(now + COOLDOWN / 2);
        assert!(!breaker.try_start_probe(now + COOLDOWN - Duration::from_millis(1)), "the base cooldown still applies");
        assert!(breaker.try_start_probe(now + COOLDOWN));
        breaker.record_handshake(now + COOLDOWN);
        breaker.record_leader_hint(now + COOLDOWN);
        assert_eq!(breaker.health(now + COOLDOWN), Health::Good, "a hint does not open a closed breaker");
    }

    #[test]
    fn latency_sample_does_not_close_breaker() {
        let (mut breaker, now) = breaker();
        breaker.record_latency(Duration::from_millis(50), now);
        assert_eq!(breaker.latency(now), Some(Duration::from_millis(50)));
        for _ in 0..3 {
            breaker.record_failure(BreakerFailure::TimedOut, now, now);
        }
        let health = breaker.health(now);
        breaker.record_latency(Duration::from_millis(1), now);
        assert_eq!(breaker.health(now), health);
    }

    /// Slow nodes get no requests while others are fast, so old samples must expire.
    #[test]
    fn old_latency_sample_expires() {
        let (mut breaker, now) = breaker();
        breaker.record_success(Duration::from_secs(3), now);
        assert_eq!((breaker.health(now), breaker.latency(now)), (Health::Slow, Some(Duration::from_secs(3))));
        let later = now + LATENCY_AGE_MAX + Duration::from_millis(1);
        assert_eq!((breaker.health(later), breaker.latency(later)), (Health::Good, None));
        breaker.record_success(Duration::from_millis(1), later);
        assert_eq!(breaker.latency(later), Some(Duration::from_millis(1)), "the old mean is discarded");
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
        assert!(breaker.try_start_probe(now + COOLDOWN), "the first cooldown is not doubled");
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
