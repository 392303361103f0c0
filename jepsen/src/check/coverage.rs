//! Coverage of a history: counts what a check had to work with, so that a vacuous check does not pass.

use crate::history::{History, Operation, Outcome};
use std::collections::BTreeMap;

/// An operation type with a lower success rate (in percent) makes the history vacuous, given `ATTEMPTS_MIN` attempts.
const OK_PERCENT_MIN: usize = 5;

/// The fewest attempts for which the success rate is checked.
const ATTEMPTS_MIN: usize = 20;

/// The outcomes of the operations with one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Took effect.
    pub ok: usize,
    /// Certainly did not take effect.
    pub fail: usize,
    /// Indeterminate.
    pub unknown: usize,
}

/// What a history contains that a check could verify.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// Outcome counts by operation name.
    pub outcomes: BTreeMap<String, OutcomeCounts>,
    /// The number of keys. Operations without a key count as one key.
    pub keys: usize,
    /// The number of keys with overlapping operations.
    pub keys_with_overlap: usize,
    /// The number of results that the check verified.
    pub checked: usize,
    /// Faults in the history.
    pub faults: usize,
    evidence: &'static str,
}

impl Coverage {
    /// Counts a history's coverage. The check verified `checked` results; `evidence` describes one such result, for
    /// messages.
    #[must_use]
    pub fn of(history: &History, checked: usize, evidence: &'static str) -> Self {
        let mut coverage = Coverage { checked, faults: history.faults.len(), evidence, ..Coverage::default() };
        let mut keys: BTreeMap<Option<&str>, (u64, bool)> = BTreeMap::new();
        for operation in &history.operations {
            let outcomes = coverage.outcomes.entry(operation.name.clone()).or_default();
            match operation.outcome {
                Outcome::Ok => outcomes.ok += 1,
                Outcome::Fail => outcomes.fail += 1,
                Outcome::Unknown => outcomes.unknown += 1,
            }
            let (until_ns, has_overlap) = keys.entry(operation.key.as_deref()).or_default();
            *has_overlap |= *until_ns > operation.invoked_ns;
            *until_ns = (*until_ns).max(end_of(operation));
        }
        coverage.keys = keys.len();
        coverage.keys_with_overlap = keys.values().filter(|(_, has_overlap)| *has_overlap).count();
        coverage
    }

    /// The reasons why the history is vacuous; empty if it is not.
    #[must_use]
    pub fn vacuous(&self) -> Vec<String> {
        if self.outcomes.is_empty() {
            return vec!["the history is empty".to_owned()];
        }
        if self.checked == 0 {
            return vec![format!("there is nothing to judge: no {}", self.evidence)];
        }
        let rarely_succeeds = |outcomes: &OutcomeCounts| {
            let attempts = outcomes.ok + outcomes.fail + outcomes.unknown;
            attempts >= ATTEMPTS_MIN && outcomes.ok * 100 < attempts * OK_PERCENT_MIN
        };
        let silent = self.outcomes.iter().filter(|(_, outcomes)| rarely_succeeds(outcomes));
        silent
            .map(|(name, outcomes)| {
                let attempts = outcomes.ok + outcomes.fail + outcomes.unknown;
                format!("only {} of {attempts} operations {name:?} succeeded: too few to show anything", outcomes.ok)
            })
            .collect()
    }
}

fn end_of(operation: &Operation) -> u64 {
    operation.ended_ns.unwrap_or(operation.invoked_ns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Format, parse};

    fn history(lines: &[(u64, u64, &str, &str)]) -> History {
        let line = |(time_ns, process, kind, name): &(u64, u64, &str, &str)| {
            format!("{{\"time_ns\":{time_ns},\"process\":{process},\"kind\":\"{kind}\",\"operation\":\"{name}\"}}\n")
        };
        parse(&lines.iter().map(line).collect::<String>(), Format::Jsonl).unwrap()
    }

    #[test]
    fn history_without_evidence_is_vacuous() {
        assert_eq!(Coverage::of(&history(&[]), 0, "read").vacuous(), ["the history is empty"]);
        let one = history(&[(1, 1, "invoke", "write"), (2, 1, "ok", "write")]);
        assert_eq!(Coverage::of(&one, 0, "read").vacuous(), ["there is nothing to judge: no read"]);
        assert!(Coverage::of(&one, 1, "read").vacuous().is_empty());
        let silent: Vec<_> = (0..30).map(|client| (1, client, "invoke", "write")).collect();
        let reasons = Coverage::of(&history(&silent), 1, "read").vacuous();
        assert_eq!(reasons, ["only 0 of 30 operations \"write\" succeeded: too few to show anything"]);
    }

    #[test]
    fn overlaps_are_counted_by_key() {
        let overlap = history(&[(1, 1, "invoke", "read"), (2, 2, "invoke", "read"), (3, 1, "ok", "read")]);
        assert_eq!(Coverage::of(&overlap, 1, "").keys_with_overlap, 1);
        let sequential = history(&[(1, 1, "invoke", "read"), (2, 1, "ok", "read"), (3, 2, "invoke", "read")]);
        assert_eq!((Coverage::of(&sequential, 1, "").keys, Coverage::of(&sequential, 1, "").keys_with_overlap), (1, 0));
    }
}
