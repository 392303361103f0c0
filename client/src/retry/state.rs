//! Retry state of one call: the nodes left to try, the failures so far, backoff, and the final error.
//!
//! **Invariant.** Once one attempt of a write has an unknown effect, so has the whole call, whatever later attempts are
//! rejected with; only a response resolves it. The timeout of an attempt that started too close to the deadline neither
//! marks its node unresponsive nor replaces the cause of the failure.

use crate::{
    client::Inner,
    failure::{CLIENT_OVERLOADED, DEADLINE_EXCEEDED, Failure, QUOTA_EXCEEDED, REQUEST_ID_EXPIRED},
    options::Options,
    retry::{RetryPolicy, attempt_log::AttemptLog},
    routing::shard_map::Address,
    transport::pool::ConnectionPool,
};
use kvorum_api::{Effect, Retry};
use rand::RngExt as _;
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Leader hints and map updates followed without delay in one round. The limit makes a cycle of hints back off.
const HINTS_PER_ROUND_MAX: u32 = 3;

/// A write is not resent with less time than this, or than a tenth of its timeout if that is less.
const RESEND_TIME_MIN: Duration = Duration::from_millis(250);

/// A call that got no response. The failure carries the combined effect of all attempts.
#[derive(Debug)]
pub(crate) struct CallFailure {
    pub(crate) failure: Failure,
    /// How many times the request was handed to a connection.
    pub(crate) sent: u32,
}

impl CallFailure {
    /// Whether the request id was refused while no attempt of this call was in doubt, whose reason would be the call's.
    /// An id that only this call has sent was then never executed. That happens after the machine was suspended, and
    /// after a conversion to AP.
    pub(crate) fn is_id_refused(&self) -> bool {
        self.failure.is(REQUEST_ID_EXPIRED)
    }
}

/// The retry state of one call.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    pub(crate) round: VecDeque<Address>,
    pub(crate) rounds: u32,
    /// Whether the round was built without a shard map, and should be rebuilt once there is one.
    pub(crate) is_unrouted: bool,
    pub(crate) sent: u32,
    /// When it was first handed to a connection.
    pub(crate) first_sent: Option<Instant>,
    last_sent: Option<Instant>,
    /// Attempts that start after this have too little time to judge their node.
    full_attempt_until: Option<Instant>,
    hints: u32,
    level_failures: u32,
    requested_pause: Duration,
    /// The node that refused the call for a quota. The next round starts there, because each node counts for itself.
    throttled_by: Option<Address>,
    has_new_stamp: bool,
    has_new_map: bool,
    /// Set when a node did not know the keyspace. The map is then refreshed, once.
    pub(crate) unknown_keyspace: Option<Failure>,
    /// The latest failure, and the first with an unknown effect.
    last: Option<Failure>,
    pub(crate) indeterminate: Option<Failure>,
    /// The pool's count of replaced credentials before the first attempt that may have been applied.
    pub(crate) credential_changes: usize,
    log: AttemptLog,
    failed_nodes: BTreeSet<Box<str>>,
    /// The nodes whose last error was one of TLS, and the first such error.
    tls_nodes: BTreeSet<Box<str>>,
    first_tls: Option<Failure>,
}

impl RetryState {
    /// Starts a call with a total `timeout`. Half of it always counts as enough for a node to respond, or a caller with
    /// a short timeout would never learn to skip a hung node.
    pub(crate) fn new(options: &Options, started_at: Instant, timeout: Duration) -> Self {
        let attempt_min = options.attempt_timeout.min(options.connect_timeout).min(timeout / 2);
        RetryState { full_attempt_until: Some(started_at + (timeout - attempt_min)), ..RetryState::default() }
    }

    pub(crate) fn begin_round(&mut self, round: VecDeque<Address>, is_unrouted: bool) {
        self.round = round;
        if let Some(address) = self.throttled_by.take() {
            self.try_next(address);
        }
        self.is_unrouted = is_unrouted;
        self.rounds += 1;
        self.hints = 0;
        self.level_failures = 0;
        self.requested_pause = Duration::ZERO;
    }

    /// Replaces the current round with a better-routed one, without backoff.
    pub(crate) fn reroute(&mut self, round: VecDeque<Address>) {
        self.round = round;
        self.is_unrouted = false;
    }

    pub(crate) fn record_send(&mut self, now: Instant) {
        self.sent += 1;
        self.last_sent = Some(now);
    }

    pub(crate) fn record_failure(
        &mut self,
        pool: &ConnectionPool,
        address: &str,
        started_at: Instant,
        failure: &Failure,
        policy: RetryPolicy,
    ) {
        // An attempt may have waited on this side before it was sent.
        let since = self.last_sent.map_or(started_at, |sent| sent.max(started_at));
        if failure.is_timeout() && self.full_attempt_until.is_some_and(|until| since > until) {
            self.record_cut_short(failure, policy);
            pool.record_cut_short(address, failure, started_at);
        } else {
            self.record(failure, policy);
            pool.record_failure(address, failure, started_at);
        }
    }

    pub(crate) fn has_failed_at(&self, address: &str) -> bool {
        self.failed_nodes.contains(address)
    }

    /// Keeps the earlier failure as the cause. A write may still have happened, however little time it had.
    fn record_cut_short(&mut self, failure: &Failure, policy: RetryPolicy) {
        // A call continues after a final rejection only to double-check it, so that rejection is not kept.
        if self.last.as_ref().is_none_or(|last| last.retry == Retry::Never) {
            return self.record(failure, policy);
        }
        self.log.record(failure, true);
        self.failed_nodes.extend(failure.node.clone());
        if is_indeterminate(failure, policy) {
            self.indeterminate.get_or_insert_with(|| failure.clone());
        }
    }

    fn record(&mut self, failure: &Failure, policy: RetryPolicy) {
        self.log.record(failure, false);
        if is_indeterminate(failure, policy) {
            // Report the first unknown outcome: later attempts have less time and are less informative.
            self.indeterminate.get_or_insert_with(|| failure.clone());
        }
        if let Some(node) = &failure.node {
            self.failed_nodes.insert(node.clone());
            if failure.is_tls() {
                self.tls_nodes.insert(node.clone());
                // One node's certificate is not why the others failed.
                self.first_tls.get_or_insert_with(|| failure.clone());
                return;
            }
            self.tls_nodes.remove(node);
        }
        self.last = Some(failure.clone());
    }

    /// Whether a write that has certainly failed so far should end here. An attempt whose answer cannot arrive in time
    /// would only make its outcome unknown.
    pub(crate) fn is_too_late_to_resend(&self, policy: RetryPolicy, deadline: Instant, timeout: Duration) -> bool {
        let is_rejected_write = policy != RetryPolicy::Always && self.sent > 0 && self.indeterminate.is_none();
        is_rejected_write && Instant::now() + RESEND_TIME_MIN.min(timeout / 10) >= deadline
    }

    /// Whether one more hint of this round may be followed at once.
    pub(crate) fn may_follow_hint(&mut self) -> bool {
        self.hints += 1;
        self.hints <= HINTS_PER_ROUND_MAX
    }

    pub(crate) fn try_next(&mut self, address: Address) {
        self.round.retain(|other| *other != address);
        self.round.push_front(address);
    }

    /// Moves `address` to the end of the round, if present.
    pub(crate) fn try_last(&mut self, address: &Address) {
        let (mut same, others): (VecDeque<_>, _) = self.round.drain(..).partition(|other| other == address);
        self.round = others;
        self.round.append(&mut same);
    }

    /// A replica could not meet the read level. Returns `true` from the second time on: try the leader.
    pub(crate) fn level_not_met(&mut self) -> bool {
        self.level_failures += 1;
        self.level_failures > 1
    }

    /// Allows one retry with a new stamp per call.
    pub(crate) fn allow_new_stamp(&mut self) -> bool {
        !std::mem::replace(&mut self.has_new_stamp, true)
    }

    /// Allows one retry with a new map per call, in case the cached one is of a dropped keyspace.
    pub(crate) fn allow_new_map(&mut self) -> bool {
        !std::mem::replace(&mut self.has_new_map, true)
    }

    pub(crate) fn pause(&mut self, pause: Duration, address: &Address, failure: &Failure) {
        self.throttled_by = if failure.is(QUOTA_EXCEEDED) { Some(address.clone()) } else { None };
        self.requested_pause = self.requested_pause.max(pause);
        // A leader that is cut off lets every read time out, and only the other replicas can name its successor.
        if !failure.is(DEADLINE_EXCEEDED) {
            self.round.clear();
        }
    }

    fn has_only_tls_errors(&self) -> bool {
        !self.tls_nodes.is_empty() && self.tls_nodes.len() == self.failed_nodes.len()
    }

    /// Waits before the next round; `false` if the deadline would pass meanwhile, or TLS fails with every node.
    pub(crate) async fn back_off(&self, inner: &Inner, deadline: Instant) -> bool {
        if self.has_only_tls_errors() && inner.pool.endpoints().iter().all(|it| self.tls_nodes.contains(&**it)) {
            return false;
        }
        let Options { backoff_min, backoff_max, .. } = inner.options;
        let own = backoff(self.rounds, backoff_min, backoff_max, inner.rng.lock().random());
        let pause = own.max(self.requested_pause);
        if Instant::now() + pause >= deadline {
            return false;
        }
        sleep(pause).await;
        true
    }

    /// The failure of the whole call. `timed_out` means that the deadline ended it.
    pub(crate) fn into_failure(self, timeout: Duration, timed_out: bool) -> CallFailure {
        let no_nodes = || Failure::not_sent("NO_ANSWER", "no node is known".to_owned(), None);
        let is_tls = self.has_only_tls_errors();
        let last = match self.first_tls {
            Some(first_tls) if is_tls => first_tls,
            _ => self.last.unwrap_or_else(no_nodes),
        };
        // Detected locally, so independent of the node.
        let is_local = last.is(CLIENT_OVERLOADED);
        let is_unsent = self.sent == 0 && !is_tls && !is_local && !last.is_access_refusal();
        let mut failure = match self.indeterminate {
            Some(first_unknown) if first_unknown != last => {
                let message = format!("{}; an earlier attempt may have been applied", last.message);
                Failure { message, node: last.node, ..first_unknown }
            }
            Some(first_unknown) => first_unknown,
            None if is_unsent && !self.failed_nodes.is_empty() => Failure { node: None, effect: Effect::None, ..last },
            // Every attempt was a read or had no effect.
            None => Failure { effect: Effect::None, ..last },
        };
        if timed_out && !is_tls {
            failure.message = self.log.explain(timeout);
        }
        failure.set_attempts(self.log.lines());
        CallFailure { failure, sent: self.sent }
    }
}

fn is_indeterminate(failure: &Failure, policy: RetryPolicy) -> bool {
    failure.effect == Effect::Unknown && policy != RetryPolicy::Always
}

/// Exponential backoff after round `round` (from 1). Jitter takes off up to half, so that clients do not retry in step.
pub(crate) fn backoff(round: u32, min: Duration, max: Duration, jitter: f64) -> Duration {
    let doubled = kvorum_api::backoff::delay(min, max, round.saturating_sub(1));
    doubled.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FailureKind;
    use proptest::prelude::*;

    fn failure(effect: Effect, retry: Retry) -> Failure {
        Failure { effect, retry, ..Failure::not_sent("R", "text".to_owned(), Some("n1")) }
    }

    #[test]
    fn later_rejection_does_not_clear_unknown_effect() {
        let mut state = RetryState::default();
        state.record(&failure(Effect::Unknown, Retry::SameRequestId), RetryPolicy::WithSameId);
        state.record(&failure(Effect::None, Retry::Elsewhere), RetryPolicy::WithSameId);
        assert_eq!(state.into_failure(Duration::from_secs(1), true).failure.effect, Effect::Unknown);
    }

    #[test]
    fn id_counts_as_refused_only_if_no_attempt_is_in_doubt() {
        let expired = Failure { reason: REQUEST_ID_EXPIRED.to_owned(), ..failure(Effect::Unknown, Retry::Never) };
        for effect in [Effect::None, Effect::Unknown] {
            let mut state = RetryState { sent: 2, ..RetryState::default() };
            state.record(&failure(effect, Retry::Elsewhere), RetryPolicy::WithSameId);
            state.record(&expired, RetryPolicy::WithSameId);
            assert_eq!(state.into_failure(Duration::from_secs(1), false).is_id_refused(), effect == Effect::None);
        }
    }

    #[test]
    fn rejected_write_is_not_resent_just_before_its_deadline() {
        let mut state = RetryState { sent: 1, ..RetryState::default() };
        let deadline = Instant::now() + Duration::from_millis(50);
        let timeout = Duration::from_secs(5);
        assert!(state.is_too_late_to_resend(RetryPolicy::WithSameId, deadline, timeout));
        assert!(!state.is_too_late_to_resend(RetryPolicy::Always, deadline, timeout));
        state.record(&failure(Effect::Unknown, Retry::SameRequestId), RetryPolicy::WithSameId);
        assert!(!state.is_too_late_to_resend(RetryPolicy::WithSameId, deadline, timeout), "an answer would settle it");
    }

    #[test]
    fn unconfirmed_rejection_is_replaced_by_timeout() {
        let mut state = RetryState { sent: 2, ..RetryState::default() };
        state.record(&failure(Effect::None, Retry::Never), RetryPolicy::Always);
        state.record_cut_short(&Failure::no_answer("n2", Duration::from_millis(1)), RetryPolicy::Always);
        assert!(state.into_failure(Duration::from_secs(1), true).failure.is_timeout());
    }

    #[test]
    fn tls_is_the_cause_only_if_it_fails_with_every_node() {
        let cause = |others: &[Failure]| {
            let mut state = RetryState::default();
            for other in others {
                state.record(other, RetryPolicy::WithSameId);
            }
            state.record(&Failure::tls("expired".to_owned(), Some("n2")), RetryPolicy::WithSameId);
            let failure = state.into_failure(Duration::from_secs(1), true).failure;
            (failure.kind, failure.effect)
        };
        assert_eq!(cause(&[]), (FailureKind::Denied, Effect::None));
        assert_eq!(cause(&[failure(Effect::None, Retry::Elsewhere)]), (FailureKind::Unavailable, Effect::None));
        let lost = [Failure::broken("n2", "reset")];
        assert_eq!(cause(&lost), (FailureKind::Unavailable, Effect::Unknown));
    }

    #[test]
    fn throttled_call_returns_to_the_same_node() {
        let mut state = RetryState::default();
        let nodes = ["n1", "n2"].map(Address::from);
        state.pause(Duration::ZERO, &nodes[1], &Failure::not_sent(QUOTA_EXCEEDED, String::new(), None));
        state.begin_round(nodes.clone().into(), false);
        assert_eq!(state.round[0], nodes[1]);
    }

    #[test]
    fn failed_read_has_no_effect() {
        let mut state = RetryState { sent: 1, ..RetryState::default() };
        state.record(&failure(Effect::Unknown, Retry::SameRequestId), RetryPolicy::Always);
        assert_eq!(state.into_failure(Duration::from_secs(1), true).failure.effect, Effect::None);
    }

    proptest! {
        #[test]
        fn backoff_is_between_half_and_full_exponential_delay(round in 1_u32..80, jitter in 0.0..1.0_f64) {
            let min = Duration::from_millis(20);
            let max = Duration::from_millis(500);
            let full = backoff(round, min, max, 1.0);
            let pause = backoff(round, min, max, jitter);
            prop_assert!(pause <= full && full <= max);
            prop_assert!(pause >= full.mul_f64(0.49));
            prop_assert!(round < 6 || full == max);
        }
    }

    #[test]
    fn read_that_timed_out_at_one_node_goes_on_to_the_others() {
        let rest_of_round = |reason| {
            let mut state = RetryState::default();
            state.begin_round([Address::from("n2"), Address::from("n3")].into(), false);
            let failure = Failure::not_sent(reason, String::new(), Some("n1"));
            state.pause(Duration::from_millis(100), &Address::from("n1"), &failure);
            state.round.len()
        };
        assert_eq!(rest_of_round(DEADLINE_EXCEEDED), 2);
        assert_eq!(rest_of_round("OVERLOADED"), 0);
    }
}
