//! Counter checker: verifies every returned value against bounds, without searching for an order.
//!
//! The lower bound is the sum of the increments acknowledged before the read began. The upper bound is the sum of those
//! that may have begun before it ended. For negative increments the roles swap.
//!
//! **Invariant.** A value outside the bounds is a violation in every order. Values returned by increments are checked
//! too, and no two may be equal. `linearizable-counter` checks values within the bounds.

use super::{
    coverage::Coverage,
    report::{Finding, InvalidHistory, Options, Report},
};
use crate::{
    history::{History, Operation},
    model::{number_of, step_of},
};
use std::collections::BTreeMap;

/// Prefix sums of increments, by the time from which each counts.
#[derive(Default)]
struct PrefixSums {
    steps: Vec<(u64, i64)>,
}

impl PrefixSums {
    fn add(&mut self, time_ns: u64, step: i64) {
        self.steps.push((time_ns, step));
    }

    fn accumulate(&mut self) {
        self.steps.sort_unstable();
        let mut sum = 0i64;
        for (_, step) in &mut self.steps {
            sum = sum.saturating_add(*step);
            *step = sum;
        }
    }

    /// The sum of all increments before `time_ns`.
    fn before(&self, time_ns: u64) -> i64 {
        let at = self.steps.partition_point(|(other_ns, _)| *other_ns < time_ns);
        at.checked_sub(1).map_or(0, |at| self.steps[at].1)
    }
}

#[derive(Default)]
struct Counter<'a> {
    certain_up: PrefixSums,
    certain_down: PrefixSums,
    possible_up: PrefixSums,
    possible_down: PrefixSums,
    /// The operations that returned a value, with that value.
    observed: Vec<(&'a Operation, i64)>,
}

/// Checks every counter of a history.
pub fn check(history: &History, _options: &Options) -> Result<Report, InvalidHistory> {
    let mut counters: BTreeMap<Option<&str>, Counter<'_>> = BTreeMap::new();
    for operation in &history.operations {
        record(counters.entry(operation.key.as_deref()).or_default(), operation)?;
    }
    let mut findings = Vec::new();
    let mut observed = 0;
    for (key, mut counter) in counters {
        observed += counter.observed.len();
        let Counter { certain_up, certain_down, possible_up, possible_down, .. } = &mut counter;
        [certain_up, certain_down, possible_up, possible_down].into_iter().for_each(PrefixSums::accumulate);
        out_of_bounds(key, &counter, &mut findings);
        duplicate_results(key, &counter, &mut findings);
    }
    Ok(Report::new("counter", Coverage::of(history, observed, "read that was answered"), findings, Vec::new()))
}

fn record<'a>(counter: &mut Counter<'a>, operation: &'a Operation) -> Result<(), InvalidHistory> {
    match operation.name.as_str() {
        "read" | "get" => {
            if operation.is_ok() {
                counter.observed.push((operation, number_of(operation)?.unwrap_or(0)));
            }
        }
        "increment" | "add" => {
            let step = step_of(operation)?;
            if operation.may_have_happened() {
                let sums = if step < 0 { &mut counter.possible_down } else { &mut counter.possible_up };
                sums.add(operation.invoked_ns, step);
            }
            if let Some(completed_ns) = operation.completed_ns() {
                let sums = if step < 0 { &mut counter.certain_down } else { &mut counter.certain_up };
                sums.add(completed_ns, step);
                if operation.name == "increment"
                    && let Some(number) = number_of(operation)?
                {
                    counter.observed.push((operation, number));
                }
            }
        }
        other => {
            let reason = format!("line {}: operation: {other:?} is none of increment, add, read, get", operation.line);
            return Err(InvalidHistory(reason));
        }
    }
    Ok(())
}

fn out_of_bounds(key: Option<&str>, counter: &Counter<'_>, findings: &mut Vec<Finding>) {
    for (operation, number) in &counter.observed {
        let started_ns = operation.invoked_ns;
        let ended_ns = operation.ended_ns.unwrap_or(u64::MAX).saturating_add(1);
        let lowest = counter.certain_up.before(started_ns).saturating_add(counter.possible_down.before(ended_ns));
        let highest = counter.possible_up.before(ended_ns).saturating_add(counter.certain_down.before(started_ns));
        if *number < lowest {
            let what = format!("increments are missing: {operation}, and at least {lowest} was acknowledged before");
            findings.push(Finding::new(key, what, &[operation.id]));
        } else if *number > highest {
            let what = format!("counted twice: {operation}, and at most {highest} was asked for by then");
            findings.push(Finding::new(key, what, &[operation.id]));
        }
    }
}

/// While a counter only grows, every increment returns a distinct value.
fn duplicate_results(key: Option<&str>, counter: &Counter<'_>, findings: &mut Vec<Finding>) {
    if !counter.possible_down.steps.is_empty() {
        return;
    }
    let mut observed: BTreeMap<i64, &Operation> = BTreeMap::new();
    let grows = |operation: &Operation| operation.name == "increment" && step_of(operation).is_ok_and(|step| step > 0);
    for (operation, number) in counter.observed.iter().filter(|(operation, _)| grows(operation)) {
        if let Some(other) = observed.insert(*number, operation) {
            let what = format!("two increments made {number}: {other} and {operation}");
            findings.push(Finding::new(key, what, &[other.id, operation.id]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, reasons};
    use super::*;

    fn findings_of(lines: &str) -> Vec<String> {
        reasons(check(&history(lines), &Options::default()).unwrap())
    }

    #[test]
    fn values_within_bounds_pass() {
        assert!(
            findings_of("1-2 c1 increment 5 ok\n3-4 c1 increment 2 ?\n5-6 c2 read - 5\n7-8 c2 read - 7").is_empty()
        );
        assert!(findings_of("1-9 c1 increment 5 ok\n3-4 c2 read - 0\n5-6 c2 read - 5").is_empty());
        assert!(
            findings_of("1-2 c1 increment 5 ok\n3-4 c1 increment -2 ?\n5-6 c2 read - 3\n7-8 c2 read - 5").is_empty()
        );
    }

    #[test]
    fn lost_and_duplicated_increments_are_detected() {
        assert!(findings_of("1-2 c1 increment 5 ok\n3-4 c2 read - 4")[0].contains("at least 5"));
        assert!(findings_of("1-2 c1 increment 5 ok\n3-4 c2 read - 10")[0].contains("at most 5"));
        assert!(findings_of("1-2 c1 increment 5 fail\n3-4 c2 read - 5")[0].contains("at most 0"));
        assert!(
            findings_of("1-2 c1 increment - 1\n1-3 c2 increment - 1")
                .iter()
                .any(|what| what.contains("two increments made 1"))
        );
        assert!(findings_of("1-2 c1 increment -5 ok\n3-4 c2 read - -4")[0].contains("at most -5"));
    }
}
