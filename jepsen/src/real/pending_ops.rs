//! Tracks admin operations on a real cluster: what is pending, which nodes were lost, and how operators ended.
//!
//! **Invariant.** Each operator is counted once, in the state that the cluster reports at the end. One that is not
//! listed does not count as ended.

use kvorum_api::proto::OperatorDescription;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The admin operations of one run.
#[derive(Default)]
pub struct PendingOps {
    /// Whether any admin operation changed the cluster.
    pub is_changed: bool,
    /// Node states that are requested but not yet accepted, such as `(2, "forgotten")`.
    pub pending_states: Vec<(u64, &'static str)>,
    /// Admin operations that failed to finish in time.
    pub failures: Vec<String>,
    /// Purpose and id of each requested operator.
    pub requested: Vec<(&'static str, u64)>,
    /// Permanent node losses not yet collected by the experiment.
    pub losses: Vec<Loss>,
    /// Operator outcomes by purpose.
    pub outcomes: BTreeMap<String, OperatorOutcomes>,
}

impl PendingOps {
    /// Makes the error of an event a violation of the run.
    pub fn record_failure(&mut self, event: &str, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.failures.push(format!("{event}: {error:#}"));
        }
    }
}

/// A permanent node loss.
#[derive(Clone, Debug)]
pub struct Loss {
    pub at: Instant,
    /// The shards that the node led.
    pub shards: Vec<u64>,
}

/// Outcomes of the operators with one purpose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorOutcomes {
    /// Whether the harness requested them, rather than the cluster itself.
    pub is_requested: bool,
    pub count: u64,
    pub done: u64,
    pub failed: u64,
    pub cancelled: u64,
    /// The reason of the first failure.
    pub why: String,
}

impl OperatorOutcomes {
    /// Number of operators in any final state.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.done + self.failed + self.cancelled
    }

    /// `ended 12 of 14: 10 done, 1 failed (why), 1 cancelled`.
    #[must_use]
    pub fn summary(&self) -> String {
        let OperatorOutcomes { count, done, failed, cancelled, why, .. } = self;
        let why = if why.is_empty() { String::new() } else { format!(" ({why})") };
        format!("ended {} of {count}: {done} done, {failed} failed{why}, {cancelled} cancelled", self.ended())
    }
}

/// Counts outcomes: requested operators by purpose, the others by origin.
#[must_use]
pub fn count_outcomes(
    requested: &[(&'static str, u64)],
    listed: &[OperatorDescription],
) -> BTreeMap<String, OperatorOutcomes> {
    let mut outcomes: BTreeMap<String, OperatorOutcomes> = BTreeMap::new();
    let states: BTreeMap<u64, &OperatorDescription> = listed.iter().map(|operator| (operator.id, operator)).collect();
    let ours: BTreeMap<u64, &str> = requested.iter().map(|(what, id)| (*id, *what)).collect();
    for (id, what) in &ours {
        let of = outcomes.entry((*what).to_owned()).or_default();
        of.is_requested = true;
        count(of, states.get(id).copied());
    }
    for operator in listed.iter().filter(|operator| !ours.contains_key(&operator.id)) {
        count(outcomes.entry(format!("by {}", operator.origin)).or_default(), Some(operator));
    }
    outcomes
}

fn count(of: &mut OperatorOutcomes, operator: Option<&OperatorDescription>) {
    of.count += 1;
    let Some(operator) = operator else { return };
    match operator.state.as_str() {
        "done" => of.done += 1,
        "cancelled" => of.cancelled += 1,
        "failed" => {
            of.failed += 1;
            if of.why.is_empty() {
                of.why.clone_from(&operator.failure);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_or_unlisted_operator_is_not_counted_as_ended() {
        let operator = |id, origin: &str, state: &str| OperatorDescription {
            id,
            origin: origin.to_owned(),
            state: state.to_owned(),
            failure: if state == "failed" { "n4 is lost".to_owned() } else { String::new() },
            ..OperatorDescription::default()
        };
        let listed = [
            operator(1, "user", "done"),
            operator(2, "user", "running"),
            operator(3, "user", "failed"),
            operator(5, "repair", "done"),
            operator(6, "user", "cancelled"),
        ];
        let requested =
            [("move replica", 1), ("move replica", 2), ("move replica", 3), ("move replica", 4), ("move lead", 6)];
        let outcomes = count_outcomes(&requested, &listed);
        assert_eq!(outcomes["move replica"].summary(), "ended 2 of 4: 1 done, 1 failed (n4 is lost), 0 cancelled");
        assert_eq!(outcomes["move lead"].summary(), "ended 1 of 1: 0 done, 0 failed, 1 cancelled");
        assert!(outcomes["move lead"].is_requested && !outcomes["by repair"].is_requested);
        assert_eq!(outcomes["by repair"].done, 1);
        assert_eq!(outcomes.len(), 3, "an operator is counted once");
    }
}
