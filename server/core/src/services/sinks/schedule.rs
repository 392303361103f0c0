//! The retry schedule of a sink worker: which events of its batch go into the next attempt, and after what pause.
//!
//! - **Window.** An attempt that times out, or is taken only in part, halves the next one. Successes grow it. The same
//!   halving isolates an event that the receiver rejects without naming it.
//! - **Retry budget.** Halving alone would send an event log n times. So each fetched event adds one repeat to a
//!   budget, and an attempt at several events risks only a part of that. Without budget, events go one at a time.
//! - **Conflicts** wait until the rest of the batch is through, since that may be what another shard waits for. They
//!   are then tried in rounds, and are final after [`CONFLICT_ROUNDS_MAX`] rounds in which none has passed.
//! - **Circuit breaker.** It opens when [`BREAKER_KEYS`] different keys are rejected in a row. Single events from the
//!   end of the batch then probe the receiver, with pauses. If one is taken, the receiver works, and the rest of the
//!   batch goes at full speed. The probes between two pauses grow, so that any run of bad events ends.
//!
//! **Invariant.** An event is done only once every earlier event of its key is done or rejected.

use bytes::Bytes;
use kvorum_api::backoff;
use kvorum_sinks::Outcome;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub const BACKOFF_MIN: Duration = Duration::from_millis(50);

/// An attempt risks at most one in so many repeats of the budget, so that halving down to one event leaves half.
const BUDGET_DIVISOR: usize = 4;

/// The budget that can be saved up, in batches.
const BUDGET_BATCHES_MAX: usize = 8;

/// A receiver that takes nothing may lack room for so many events. It may also limit requests, so the window stays.
const STALLS_PER_HALVING: u32 = 3;

/// Together, the rounds last twice as long as another shard may back off, or as `CONFLICT_SPAN_MIN`.
const CONFLICT_ROUNDS_MAX: u32 = 10;
const CONFLICT_SPAN_MIN: Duration = Duration::from_secs(2);

const BREAKER_KEYS: usize = 10;
const PAUSES_PER_DOUBLING: u32 = 8;

#[derive(Default)]
struct Breaker {
    /// Rejected since the last event that was done; at most `BREAKER_KEYS`.
    keys: BTreeSet<Bytes>,
    /// Since then too, of any keys.
    rejections: usize,
    pauses: u32,
    /// Since the last pause.
    probes: u32,
    /// Whether the receiver has taken a probe of this batch.
    is_bypassed: bool,
}

impl Breaker {
    fn is_open(&self) -> bool {
        self.keys.len() >= BREAKER_KEYS
    }

    fn record_done(&mut self) {
        *self = Breaker { is_bypassed: self.is_bypassed || self.is_open(), ..Breaker::default() };
    }

    fn record_rejection(&mut self, key: Bytes) {
        if !self.is_open() && !self.is_bypassed {
            self.keys.insert(key);
            self.rejections += 1;
        }
    }

    fn pause_after_probe(&mut self, backoff_max: Duration) -> Duration {
        self.probes += 1;
        if self.probes < 2_u32.saturating_pow(self.pauses / PAUSES_PER_DOUBLING) {
            return Duration::ZERO;
        }
        self.probes = 0;
        self.pauses += 1;
        backoff::delay(BACKOFF_MIN, backoff_max, self.pauses)
    }
}

/// Names events by their index in the batch. The window, the budget and the breaker outlast a batch.
#[derive(Default)]
pub struct Schedule {
    events_max: usize,
    backoff_max: Duration,
    window: usize,
    budget: usize,
    /// Attempts in a row that failed as a whole.
    stalls: u32,
    breaker: Breaker,
    /// The keys of the events that are neither done nor rejected.
    pending: BTreeMap<usize, Bytes>,
    /// The keys that wait for the next round.
    conflicts: BTreeSet<Bytes>,
    /// The rounds since a conflict passed; `None` during the first pass over the batch.
    round: Option<u32>,
}

impl Schedule {
    pub fn new(events_max: usize, backoff_max: Duration) -> Self {
        Schedule { events_max, backoff_max, window: events_max, ..Schedule::default() }
    }

    /// Starts a batch whose events have these keys.
    pub fn begin(&mut self, keys: Vec<Bytes>) {
        // The events left of a batch that was given up are fetched again, and have already added to the budget.
        let new_events = keys.len().saturating_sub(self.pending.len());
        self.budget = (self.budget + new_events).min(BUDGET_BATCHES_MAX * self.events_max);
        self.pending = keys.into_iter().enumerate().collect();
        self.conflicts.clear();
        self.round = None;
        self.breaker.is_bypassed = false;
    }

    pub fn is_finished(&self) -> bool {
        self.pending.is_empty()
    }

    /// The first event that is neither done nor rejected.
    pub fn first_pending(&self) -> Option<usize> {
        self.pending.keys().next().copied()
    }

    pub fn is_retrying_conflicts(&self) -> bool {
        self.round.is_some()
    }

    pub fn are_conflicts_final(&self) -> bool {
        self.round >= Some(CONFLICT_ROUNDS_MAX)
    }

    /// True while the breaker is open, and also if the rejections have too few keys to open it.
    pub fn is_all_rejected(&self) -> bool {
        self.breaker.rejections >= BREAKER_KEYS
    }

    pub fn close_breaker(&mut self) {
        self.breaker = Breaker::default();
    }

    /// The events to send, in order. Empty only if the batch is finished.
    pub fn next_attempt(&self) -> Vec<usize> {
        let ready = self.pending.iter().filter(|(_, key)| !self.conflicts.contains(*key));
        if self.breaker.is_open() {
            let mut seen = BTreeSet::new();
            let firsts_of_keys = ready.filter(|(_, key)| seen.insert(*key));
            return firsts_of_keys.map(|(index, _)| *index).max().into_iter().collect();
        }
        let size = self.window.min(self.budget / BUDGET_DIVISOR);
        let size = size.checked_shr(self.stalls / STALLS_PER_HALVING).unwrap_or(0);
        ready.map(|(index, _)| *index).take(size.max(1)).collect()
    }

    /// Records that `count` events were too many: they timed out, or an unknown one of them is rejected.
    pub fn halve(&mut self, count: usize) {
        self.window = count.div_ceil(2);
        if count > 1 {
            self.budget = self.budget.saturating_sub(count);
        }
    }

    /// Records an attempt that failed as a whole, and returns the pause before the next.
    pub fn record_failure(&mut self) -> Duration {
        let pause = backoff::delay(BACKOFF_MIN, self.backoff_max, self.stalls);
        self.stalls = self.stalls.saturating_add(1);
        pause
    }

    /// Records the outcomes of the events `sent`, and returns the pause before the next attempt. A rejected event must
    /// be a dead letter by now. `is_fast` means that twice the events would also have been in time.
    pub fn record(&mut self, sent: &[usize], outcomes: &[Outcome], is_fast: bool) -> Duration {
        if outcomes.iter().all(|outcome| *outcome == Outcome::Retry) {
            return self.record_failure();
        }
        self.stalls = 0;
        let repeats = self.settle(sent, outcomes);
        self.budget = self.budget.saturating_sub(repeats);
        let mut pause = Duration::ZERO;
        if outcomes.contains(&Outcome::Retry) {
            self.window = sent.len().div_ceil(2);
            pause = BACKOFF_MIN.min(self.backoff_max);
        } else if outcomes.contains(&Outcome::Done) {
            let growth = if is_fast { sent.len() } else { sent.len().div_ceil(8) };
            self.window = self.window.max(sent.len() + growth).min(self.events_max);
        }
        if self.breaker.is_open() && outcomes.iter().any(|outcome| matches!(outcome, Outcome::Rejected(_))) {
            pause = pause.max(self.breaker.pause_after_probe(self.backoff_max));
        }
        if !self.is_finished() && self.pending.values().all(|key| self.conflicts.contains(key)) {
            pause = pause.max(self.start_round());
        }
        pause
    }

    /// Removes the events that are done or rejected. Returns how many must be repeated without being in conflict.
    fn settle(&mut self, sent: &[usize], outcomes: &[Outcome]) -> usize {
        let mut unsettled = BTreeSet::new();
        let mut repeats = 0;
        for (index, outcome) in sent.iter().zip(outcomes) {
            let key = self.pending[index].clone();
            match outcome {
                Outcome::Done if !unsettled.contains(&key) => {
                    self.pending.remove(index);
                    self.breaker.record_done();
                    if self.round.is_some() {
                        self.round = Some(0);
                    }
                }
                Outcome::Rejected(_) => {
                    self.pending.remove(index);
                    self.breaker.record_rejection(key);
                }
                Outcome::Conflict(_) => {
                    self.conflicts.insert(key.clone());
                    unsettled.insert(key);
                }
                Outcome::Done | Outcome::Retry => {
                    unsettled.insert(key);
                    repeats += 1;
                }
            }
        }
        repeats
    }

    /// Makes the conflicts ready again, and returns the pause before their round.
    fn start_round(&mut self) -> Duration {
        let round = self.round.unwrap_or(0);
        self.round = Some(round + 1);
        self.conflicts.clear();
        let span = self.backoff_max.max(CONFLICT_SPAN_MIN);
        backoff::delay(span / 16, span / 4, round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    const BACKOFF_MAX: Duration = Duration::from_secs(5);
    const REJECTED: Outcome = Outcome::Rejected(String::new());
    const CONFLICT: Outcome = Outcome::Conflict(String::new());

    fn schedule_of(keys: impl IntoIterator<Item = usize>) -> Schedule {
        let mut schedule = Schedule::new(1_000, BACKOFF_MAX);
        schedule.begin(keys.into_iter().map(|key| Bytes::from(key.to_string())).collect());
        schedule
    }

    #[derive(Default)]
    struct Totals {
        attempts: usize,
        sent: usize,
        rejected: usize,
        paused: Duration,
    }

    /// Delivers to a receiver that takes an attempt whole or not at all. `is_bad` gets an event and the time.
    fn deliver(count: usize, size_max: usize, is_bad: impl Fn(usize, Duration) -> bool) -> Totals {
        let mut schedule = schedule_of(0..count);
        let mut totals = Totals::default();
        while !schedule.is_finished() {
            let sent = schedule.next_attempt();
            totals.attempts += 1;
            totals.sent += sent.len();
            if sent.len() <= size_max && !sent.iter().any(|index| is_bad(*index, totals.paused)) {
                totals.paused += schedule.record(&sent, &vec![Outcome::Done; sent.len()], true);
            } else if sent.len() == 1 {
                totals.rejected += 1;
                totals.paused += schedule.record(&sent, &[REJECTED], true);
            } else {
                schedule.halve(sent.len());
            }
        }
        totals
    }

    proptest! {
        #[test]
        fn slow_or_rejecting_receiver_gets_at_most_twice_the_events(
            draws in vec(0..100_u8, 1..300), bad_percent in 0..=100_u8, size_max in 1..100_usize,
        ) {
            let totals = deliver(draws.len(), size_max, |index, _| draws[index] < bad_percent);
            prop_assert!(totals.sent <= 2 * draws.len());
            prop_assert_eq!(totals.rejected, draws.iter().filter(|draw| **draw < bad_percent).count());
        }

        #[test]
        fn full_receiver_gets_at_most_twice_the_events(keys in vec(0..20_usize, 1..300), room in 1..50_usize) {
            let mut schedule = schedule_of(keys.clone());
            let mut total = 0;
            while !schedule.is_finished() {
                let sent = schedule.next_attempt();
                let mut outcomes = vec![Outcome::Done; room];
                outcomes.resize(sent.len(), Outcome::Retry);
                schedule.record(&sent, &outcomes, true);
                total += sent.len();
            }
            prop_assert!(total <= 2 * keys.len());
        }

        #[test]
        fn every_event_settles_and_each_key_ends_in_order(
            keys in vec(0..20_usize, 1..100), draws in vec(0..8_u8, 0..400),
        ) {
            let mut schedule = schedule_of(keys.clone());
            let mut draws = draws.into_iter();
            let mut log: Vec<(usize, Outcome)> = Vec::new();
            while !schedule.is_finished() {
                let sent = schedule.next_attempt();
                prop_assert!(!sent.is_empty());
                let mut outcomes = Vec::new();
                for index in &sent {
                    let outcome = match draws.next() {
                        None | Some(0) => Outcome::Done,
                        Some(1 | 2) => Outcome::Retry,
                        Some(3) => CONFLICT,
                        Some(_) => REJECTED,
                    };
                    log.retain(|(earlier, _)| earlier != index);
                    log.push((*index, outcome.clone()));
                    outcomes.push(outcome);
                }
                schedule.record(&sent, &outcomes, true);
            }
            prop_assert_eq!(log.len(), keys.len());
            let mut newest = BTreeMap::new();
            for (index, outcome) in log.into_iter().filter(|(_, outcome)| *outcome != REJECTED) {
                prop_assert_eq!(outcome, Outcome::Done);
                prop_assert!(newest.insert(keys[index], index) < Some(index));
            }
        }
    }

    #[test]
    fn batch_that_is_fetched_again_adds_no_budget() {
        let mut schedule = schedule_of(0..120);
        let first_attempt = schedule.next_attempt();
        schedule.begin(schedule.pending.values().cloned().collect());
        assert_eq!(schedule.next_attempt(), first_attempt);
    }

    #[test]
    fn window_grows_again_after_a_rejection() {
        assert!(deliver(1_000, 1_000, |index, _| index == 0).attempts < 30);
    }

    #[test]
    fn wrong_receiver_leaves_most_of_the_backlog() {
        assert!(deliver(1_000, 1_000, |_, now| now < Duration::from_secs(60)).rejected < 50);
    }

    #[test]
    fn rejections_of_one_key_are_reported_but_not_slowed() {
        let mut schedule = schedule_of([7; BREAKER_KEYS + 1]);
        for index in 0..BREAKER_KEYS {
            assert!(!schedule.is_all_rejected());
            assert_eq!(schedule.record(&[index], &[REJECTED], true), Duration::ZERO);
        }
        assert!(schedule.is_all_rejected());
        schedule.record(&[BREAKER_KEYS], &[Outcome::Done], true);
        assert!(!schedule.is_all_rejected());
    }

    #[test]
    fn long_run_of_bad_events_passes() {
        assert!(deliver(1_000, 1_000, |index, _| index < 999).paused < BACKOFF_MAX);
        assert!(deliver(1_000, 1_000, |_, _| true).paused < Duration::from_secs(300));
    }

    #[test]
    fn conflict_lets_other_keys_pass_and_outlasts_the_backoff_of_other_shards() {
        let mut schedule = schedule_of([7, 7, 8]);
        schedule.record(&[0], &[CONFLICT], true);
        assert_eq!(schedule.next_attempt(), [2]);
        let mut paused = schedule.record(&[2], &[Outcome::Done], true);
        while !schedule.are_conflicts_final() {
            assert!(schedule.is_retrying_conflicts());
            assert_eq!(schedule.next_attempt(), [0]);
            paused += schedule.record(&[0], &[CONFLICT], true);
        }
        assert!(paused > 2 * BACKOFF_MAX);
    }
}
