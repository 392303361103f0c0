//! The fault schedule of an experiment, generated from the seed before the run.
//!
//! Each fault is an independent renewal process: exponential gaps and uniform hold times. Unless overlap is allowed, a
//! fault that would start during another starts one second after it.
//!
//! **Invariant.** The same experiment and seed give the same schedule. Targets may still differ, because they are
//! chosen from the cluster's state when a fault starts.

use super::nemesis::FaultPlan;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};
use std::{ops::RangeInclusive, time::Duration};

/// Minimum gap between faults that must not overlap.
const GAP: Duration = Duration::from_secs(1);

/// One scheduled injection. Times count from the end of the warm-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Index into the experiment's faults.
    pub fault: usize,
    pub begin: Duration,
    /// How long the fault lasts.
    pub hold: Duration,
    /// Seed of the nemesis's random choices.
    pub seed: u64,
}

/// A fault with its recurrence.
#[derive(Clone)]
pub struct RecurringFault {
    pub plan: FaultPlan,
    /// Mean time from the end of one injection to the start of the next.
    pub every: Duration,
    /// Range of an injection's duration.
    pub hold: RangeInclusive<Duration>,
}

/// Generates a schedule that ends within `length`. Every fault gets at least one event if it fits.
#[must_use]
pub fn draw(seed: u64, faults: &[RecurringFault], length: Duration, may_overlap: bool) -> Vec<Event> {
    let mut events = Vec::new();
    for (index, fault) in faults.iter().enumerate() {
        // One random stream per fault, so that adding a fault does not change the others.
        let mut rng = SmallRng::seed_from_u64(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(index as u64));
        let latest_first = length.saturating_sub(*fault.hold.end()).min(length / 3);
        let mut begin = fault.every.mul_f64(exponential(&mut rng)).min(latest_first);
        while begin < length {
            let hold = within(&mut rng, &fault.hold);
            events.push(Event { fault: index, begin, hold, seed: rng.random() });
            begin += hold + fault.every.mul_f64(exponential(&mut rng));
        }
    }
    events.sort_by_key(|event| (event.begin, event.fault));
    if !may_overlap {
        let mut free_from = Duration::ZERO;
        for event in &mut events {
            event.begin = event.begin.max(free_from);
            free_from = event.begin + event.hold + GAP;
        }
    }
    events.retain(|event| event.begin + event.hold <= length);
    events
}

/// Generates a schedule of one fault at a time, in shuffled rounds, each followed by a pause of its `every`. It ends at
/// the first fault that does not fit within `length`, so some may get no event.
#[must_use]
pub fn shuffle(seed: u64, faults: &[RecurringFault], length: Duration) -> Vec<Event> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut order: Vec<usize> = (0..faults.len()).collect();
    let mut events = Vec::new();
    let mut begin = Duration::ZERO;
    while !order.is_empty() {
        order.shuffle(&mut rng);
        for fault in order.iter().copied() {
            let hold = within(&mut rng, &faults[fault].hold);
            if begin + hold > length {
                return events;
            }
            events.push(Event { fault, begin, hold, seed: rng.random() });
            begin += hold + faults[fault].every;
        }
    }
    events
}

/// An exponential sample with mean 1, capped at 3.
fn exponential(rng: &mut SmallRng) -> f64 {
    (-(1.0 - rng.random::<f64>()).ln()).min(3.0)
}

fn within(rng: &mut SmallRng, range: &RangeInclusive<Duration>) -> Duration {
    *range.start() + (*range.end() - *range.start()).mul_f64(rng.random())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults() -> Vec<RecurringFault> {
        let text = r#"{"fault": "kill", "every": "5s", "hold": "1s"}"#;
        let plan = FaultPlan::of(&serde_json::from_str(text).unwrap()).unwrap();
        let hold = Duration::from_secs(1)..=Duration::from_secs(3);
        vec![RecurringFault { plan, every: Duration::from_secs(5), hold }; 2]
    }

    #[test]
    fn schedule_is_determined_by_its_seed() {
        let length = Duration::from_secs(60);
        assert_eq!(draw(7, &faults(), length, true), draw(7, &faults(), length, true));
        assert_ne!(draw(7, &faults(), length, true), draw(8, &faults(), length, true));
    }

    #[test]
    fn faults_end_in_time_and_overlap_only_if_allowed() {
        let length = Duration::from_secs(60);
        for seed in 0..50 {
            let events = draw(seed, &faults(), length, false);
            assert!(events.len() > 2, "seed {seed}");
            assert!(events.iter().all(|event| event.begin + event.hold <= length));
            assert!(events.windows(2).all(|pair| pair[0].begin + pair[0].hold + GAP <= pair[1].begin), "seed {seed}");
        }
        let overlaps = |seed| {
            draw(seed, &faults(), length, true).windows(2).any(|pair| pair[0].begin + pair[0].hold > pair[1].begin)
        };
        assert!((0..50).any(overlaps));
    }

    #[test]
    fn fault_that_fills_most_of_the_run_is_always_drawn() {
        let hold = Duration::from_secs(55);
        let long = [RecurringFault { hold: hold..=hold, ..faults().remove(0) }];
        assert!((0..50).all(|seed| draw(seed, &long, Duration::from_secs(60), false).len() == 1));
    }

    #[test]
    fn shuffled_faults_come_one_at_a_time_and_each_in_turn() {
        for seed in 0..20 {
            let events = shuffle(seed, &faults(), Duration::from_secs(60));
            assert!(events.len() >= 7 && events.windows(2).all(|pair| pair[0].begin + pair[0].hold < pair[1].begin));
            assert!(events.as_chunks::<2>().0.iter().all(|round| round[0].fault != round[1].fault));
        }
        assert!(shuffle(1, &[], Duration::from_secs(60)).is_empty());
    }
}
