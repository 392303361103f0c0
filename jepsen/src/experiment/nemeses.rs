//! Executes a fault schedule and records the outcome of each fault.
//!
//! **Invariant.** Every fault that was started is ended, even if a later one is skipped. If a step is slow, the rest of
//! the schedule is postponed, so no fault is cut short.

use super::run::RunLog;
use crate::{
    check::ENDS_MAJORITY,
    history::Value,
    real::{
        cluster::Cluster,
        nemesis::{Nemesis, Observation, Outcome},
        schedule::{Event, RecurringFault},
    },
};
use anyhow::{Context, Result};
use rand::{SeedableRng as _, rngs::SmallRng};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep_until};

/// One attempted injection.
#[derive(Clone, Debug)]
pub struct FaultAttempt {
    /// Index into the experiment's faults.
    pub fault: usize,
    /// `kill leader`.
    pub name: String,
    pub from_ns: u64,
    /// When it took effect. For a multi-step fault, when a node was permanently killed.
    pub effective_ns: u64,
    /// When it had been ended.
    pub until_ns: u64,
    pub outcome: Outcome,
    /// What the nemesis observed while the fault was active.
    pub seen: Value,
    /// The shards that the affected nodes led.
    pub shards: Vec<u64>,
}

impl FaultAttempt {
    /// Whether the fault took effect.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        matches!(self.outcome, Outcome::Installed(_))
    }

    /// Records the final observation, which may downgrade the outcome to indeterminate.
    fn end(&mut self, seen: Observation) {
        self.seen = seen.value;
        if let (Some(inconclusive), Outcome::Installed(_)) = (seen.inconclusive, &self.outcome) {
            self.outcome = Outcome::Indeterminate(inconclusive);
            // No recovery time is measured for an unconfirmed fault.
            self.shards.clear();
        }
    }
}

/// The start or the end of a scheduled event.
struct Step {
    at: Duration,
    event: usize,
    begins: bool,
}

/// A step that takes longer than this postpones the rest of the schedule.
const LATE_MAX: Duration = Duration::from_secs(1);

/// Executes the schedule, with times counted from `begun`.
pub async fn run_schedule(
    cluster: &mut Cluster,
    faults: &[RecurringFault],
    events: &[Event],
    begun: Instant,
    log: &RunLog,
) -> Result<Vec<FaultAttempt>> {
    let mut steps: Vec<Step> = Vec::new();
    for (index, event) in events.iter().enumerate() {
        steps.push(Step { at: event.begin, event: index, begins: true });
        steps.push(Step { at: event.begin + event.hold, event: index, begins: false });
    }
    // At one moment, faults end before others begin. The sort is stable, so one without a hold still begins first.
    steps.sort_by_key(|step| (step.at, step.begins || events[step.event].hold.is_zero()));
    let mut open: BTreeMap<usize, (Box<dyn Nemesis>, FaultAttempt)> = BTreeMap::new();
    let mut attempts = Vec::new();
    let mut postponed = Duration::ZERO;
    for Step { at, event, begins } in steps {
        let due = begun + at + postponed;
        let waited_from = Instant::now();
        sleep_until(due).await;
        let fault = &faults[events[event].fault];
        let name = fault.plan.name();
        if begins {
            let rng = SmallRng::seed_from_u64(events[event].seed);
            let mut nemesis = (fault.plan.kind.build)(&fault.plan.spec, &fault.plan.target, rng)?;
            let leaders = cluster.observer.leaders();
            let start = phase("start", [(ENDS_MAJORITY, Value::Bool(fault.plan.ends_majority()))]);
            let from_ns = log.record_fault(&name, start);
            let outcome = nemesis.start(cluster).await.with_context(|| format!("{name} cannot begin"))?;
            let shards = leaders.iter().filter(|(_, leader)| is_hit(&outcome, **leader)).map(|(shard, _)| *shard);
            // For a permanent node loss, use the time of the kill: admin requests precede it.
            let (effective_ns, shards) = match std::mem::take(&mut cluster.pending_ops.losses).pop() {
                Some(loss) => (log.at_ns(loss.at), loss.shards),
                None => (from_ns, shards.collect()),
            };
            log.progress(&describe(&name, &outcome));
            let fault = events[event].fault;
            let until_ns = from_ns;
            let seen = Value::Nil;
            open.insert(
                event,
                (nemesis, FaultAttempt { fault, name, from_ns, effective_ns, until_ns, outcome, seen, shards }),
            );
        } else if let Some((mut nemesis, mut fault)) = open.remove(&event) {
            let seen = nemesis.stop(cluster).await.with_context(|| format!("{name} cannot be ended"))?;
            fault.end(seen);
            let word = Value::from(outcome_name(&fault.outcome));
            fault.until_ns = log.record_fault(&name, phase("stop", [("outcome", word), ("seen", fault.seen.clone())]));
            log.progress(&format!("{name} over: {}", fault.seen));
            if let Outcome::Indeterminate(_) = &fault.outcome {
                log.progress(&describe(&name, &fault.outcome));
            }
            attempts.push(fault);
        }
        let took = Instant::now() - due.max(waited_from);
        if took > LATE_MAX {
            postponed += took;
        }
    }
    Ok(attempts)
}

fn phase<const N: usize>(word: &str, more: [(&str, Value); N]) -> Value {
    let fields = more.into_iter().map(|(name, value)| (name.to_owned(), value));
    Value::Map(fields.chain([("phase".to_owned(), Value::from(word))]).collect())
}

/// The outcome's name in histories and reports.
#[must_use]
pub fn outcome_name(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Installed(_) => "installed",
        Outcome::Skipped(_) => "skipped",
        Outcome::Indeterminate(_) => "indeterminate",
    }
}

fn describe(name: &str, outcome: &Outcome) -> String {
    match outcome {
        Outcome::Installed(seen) => format!("{name}: {seen}"),
        Outcome::Skipped(reason) => format!("{name} skipped: {reason}"),
        Outcome::Indeterminate(reason) => format!("{name} indeterminate: {reason}"),
    }
}

fn is_hit(outcome: &Outcome, node: u64) -> bool {
    let Outcome::Installed(seen) = outcome else { return false };
    let nodes = seen.field("nodes").and_then(Value::as_list).unwrap_or_default();
    nodes.contains(&Value::Text(format!("n{node}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inconclusive_observation_downgrades_installed_fault() {
        let installed = Outcome::Installed(Value::Nil);
        let end = |outcome: &Outcome, inconclusive: Option<&str>| {
            let name = "partition one".to_owned();
            let outcome = outcome.clone();
            let mut attempt = FaultAttempt {
                fault: 0,
                name,
                from_ns: 0,
                effective_ns: 0,
                until_ns: 0,
                outcome,
                seen: Value::Nil,
                shards: Vec::new(),
            };
            attempt.end(Observation { value: Value::Bool(true), inconclusive: inconclusive.map(str::to_owned) });
            assert_eq!(attempt.seen, Value::Bool(true));
            attempt.outcome
        };
        assert_eq!(end(&installed, None), installed);
        assert_eq!(end(&installed, Some("bytes passed")), Outcome::Indeterminate("bytes passed".to_owned()));
        let skipped = Outcome::Skipped("no node is up".to_owned());
        assert_eq!(end(&skipped, Some("no traffic")), skipped);
    }

    #[test]
    fn only_nodes_named_by_an_installed_fault_are_hit() {
        let nodes = Value::Map([("nodes".to_owned(), Value::List(vec!["n2".into()]))].into());
        assert!(is_hit(&Outcome::Installed(nodes.clone()), 2));
        assert!(!is_hit(&Outcome::Installed(nodes), 1));
        assert!(!is_hit(&Outcome::Skipped("there is no leader".to_owned()), 2));
    }
}
