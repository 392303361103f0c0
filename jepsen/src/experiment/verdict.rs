//! Computes the verdict of a run.
//!
//! - Violation: a checker found one, a node panicked, a node exited or became poisoned without a disk fault, the
//!   cluster did not recover, or a claim failed.
//! - Unknown: a checker hit a limit, or there was no steady state before the faults.
//! - Vacuous: a fault never took effect, a claim had nothing to measure, a checker had nothing to check, or a
//!   secure run missed a kind of rotation.
//!
//! The worst verdict wins, and every reason is reported.

use super::{
    measure::{Window, has_writes},
    nemeses::FaultAttempt,
    probe::ClaimResult,
    run::{RunData, WorkloadHistory},
    spec::Experiment,
};
use crate::{
    check::{self, Options, Report, Verdict},
    history::{History, Record},
    real::{node::Crash, pending_ops::OperatorOutcomes},
    workload::Sample,
};
use anyhow::{Context, Result};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

/// Limits of one check.
const CHECK_MAX: Duration = Duration::from_secs(60);
const CHECK_BYTES_MAX: u64 = 512 << 20;

/// The fault that permanently kills a leader.
const LIFECYCLE_FAULT: &str = "grow-and-drain";

/// A shard counts as in use if it was written within this time before a node loss.
const IN_USE_WINDOW_NS: u64 = 5_000_000_000;

/// One history with its checker reports.
pub struct CheckedHistory {
    /// The workload, or `hashes`.
    pub name: String,
    pub path: PathBuf,
    pub history: History,
    /// One per checker.
    pub reports: Vec<Report>,
}

/// The verdict of a run and its evidence.
pub struct Evaluation {
    /// The worst verdict among `reasons`.
    pub verdict: Verdict,
    /// Why it is not ok.
    pub reasons: Vec<(Verdict, String)>,
    /// The faults of a drawn experiment that this seed left out, and about which the verdict says nothing.
    pub not_drawn: Vec<String>,
    pub checked: Vec<CheckedHistory>,
    /// Steady state before and after the faults, and the hypothesis.
    pub claims: [Vec<ClaimResult>; 3],
}

/// Runs the checkers and evaluates the claims.
///
/// # Errors
/// A history is malformed, which is a harness bug.
pub fn evaluate(experiment: &Experiment, data: &mut RunData) -> Result<Evaluation> {
    let mut checked = Vec::new();
    for WorkloadHistory { load, path, records } in &mut data.histories {
        checked.push(run_checks(load.kind.name, path, std::mem::take(records), load.kind.checks)?);
    }
    checked.push(run_checks("hashes", &data.hashes.0, std::mem::take(&mut data.hashes.1), &["hashes"])?);
    let mut reasons = Vec::new();
    for CheckedHistory { name, reports, .. } in &checked {
        for report in reports.iter().filter(|report| report.verdict != Verdict::Ok) {
            let reason = report.reasons.first().map_or("no reason given", String::as_str);
            reasons.push((report.verdict, format!("{name}, by {}: {reason}", report.model)));
        }
    }
    reasons.extend(data.panics.iter().map(|line| (Verdict::Violation, format!("a node panicked: {line}"))));
    reasons.extend(unexpected_crashes(&data.crashes));
    reasons.extend(data.failures.iter().map(|failure| (Verdict::Violation, failure.clone())));
    let [warm_up, faulty, quiet] = &data.phases;
    let measure = |claims: &[super::probe::Claim], window| claims.iter().map(|claim| claim.measure(window)).collect();
    let claims: [Vec<ClaimResult>; 3] = [
        measure(&experiment.steady_state, warm_up),
        measure(&experiment.steady_state, quiet),
        measure(&experiment.hypothesis, faulty),
    ];
    add_claim_verdicts(&claims, &mut reasons);
    let names: Vec<String> = experiment.faults.iter().map(|fault| fault.plan.name()).collect();
    let mut not_drawn = Vec::new();
    if experiment.draw.is_some() {
        for (index, name) in names.iter().enumerate() {
            if data.events.iter().all(|event| event.fault != index) {
                not_drawn.push(name.clone());
            }
        }
        reasons.extend(ineffective_attempts(&names, &data.attempts));
    } else {
        reasons.extend(ineffective_faults(&names, &data.attempts));
    }
    reasons.extend(unfinished_operators(&data.operators));
    reasons.extend(harmless_losses(&data.attempts, &data.samples));
    if let Some(rotations) = data.rotations.filter(|rotations| !rotations.has_every_kind()) {
        reasons.push((Verdict::Vacuous, format!("a kind of rotation never took effect: {rotations}")));
    }
    let verdict = reasons.iter().map(|(verdict, _)| *verdict).max().unwrap_or(Verdict::Ok);
    Ok(Evaluation { verdict, reasons, not_drawn, checked, claims })
}

/// Crashes that no injected fault justifies.
fn unexpected_crashes(crashes: &[Crash]) -> impl Iterator<Item = (Verdict, String)> {
    let unexpected_crashes = crashes.iter().filter(|crash| crash.expected_because.is_none());
    unexpected_crashes.map(|crash| (Verdict::Violation, crash.describe()))
}

/// The faults that never took effect. They are matched by index, because two may have the same name.
fn ineffective_faults(names: &[String], attempts: &[FaultAttempt]) -> Vec<(Verdict, String)> {
    let took_effect = |index: usize| attempts.iter().any(|attempts| attempts.fault == index && attempts.is_installed());
    let ineffective = names.iter().enumerate().filter(|(index, _)| !took_effect(*index));
    let describe = |(index, name)| match names.iter().filter(|other| *other == name).count() {
        1 => format!("the fault {name} never took effect"),
        _ => format!("the fault {name}, number {} of the experiment, never took effect", index + 1),
    };
    ineffective.map(|fault| (Verdict::Vacuous, describe(fault))).collect()
}

/// A run of drawn faults need not include all, but each one that it drew must take effect.
fn ineffective_attempts(names: &[String], attempts: &[FaultAttempt]) -> Vec<(Verdict, String)> {
    if attempts.is_empty() && !names.is_empty() {
        return vec![(Verdict::Vacuous, "no fault fitted into the run: lengthen seconds".to_owned())];
    }
    let ineffective = attempts.iter().filter(|attempt| !attempt.is_installed());
    ineffective.map(|attempt| (Verdict::Vacuous, format!("the fault {} did not take effect", attempt.name))).collect()
}

/// Kinds of requested operators of which none completed.
fn unfinished_operators(operators: &BTreeMap<String, OperatorOutcomes>) -> impl Iterator<Item = (Verdict, String)> {
    let unfinished_operators = operators.iter().filter(|(_, outcomes)| outcomes.is_requested && outcomes.done == 0);
    unfinished_operators
        .map(|(what, outcomes)| (Verdict::Vacuous, format!("{what}, asked for: {}", outcomes.summary())))
}

/// Lifecycle runs whose killed node led no shard in use. Such a loss affects no client, so a low error count proves
/// nothing.
fn harmless_losses(attempts: &[FaultAttempt], samples: &[Sample]) -> Vec<(Verdict, String)> {
    let lifecycles =
        attempts.iter().filter(|attempts| attempts.name.starts_with(LIFECYCLE_FAULT) && attempts.is_installed());
    let had_impact = |attempts: &&FaultAttempt| {
        let before = Window::of(samples, attempts.effective_ns.saturating_sub(IN_USE_WINDOW_NS), attempts.effective_ns);
        has_writes(&before.samples, &attempts.shards)
    };
    let harmless_losses = lifecycles.filter(|attempts| !had_impact(attempts));
    let describe = |attempts: &FaultAttempt| {
        let led = attempts.shards.len();
        format!("{LIFECYCLE_FAULT}: the permanently killed node led {led} shards, none of which clients wrote to")
    };
    harmless_losses.map(|attempts| (Verdict::Vacuous, describe(attempts))).collect()
}

fn run_checks(name: &str, path: &Path, records: Vec<Record>, checks: &[&str]) -> Result<CheckedHistory> {
    let history = History::from_records(records).with_context(|| path.display().to_string())?;
    let options = Options { memory_bytes_max: CHECK_BYTES_MAX, time_max: Some(CHECK_MAX), ..Options::default() };
    let judge = |check: &&str| {
        let check = check::find(check)?;
        (check.run)(&history, &options).with_context(|| format!("{} cannot judge {}", check.name, path.display()))
    };
    let reports = checks.iter().map(judge).collect::<Result<_>>()?;
    Ok(CheckedHistory { name: name.to_owned(), path: path.to_owned(), history, reports })
}

fn add_claim_verdicts(claims: &[Vec<ClaimResult>; 3], reasons: &mut Vec<(Verdict, String)>) {
    let words = [
        ("no steady state before the faults", Verdict::Unknown),
        ("no steady state after the faults", Verdict::Violation),
        ("the hypothesis does not hold", Verdict::Violation),
    ];
    for (claims, (what, verdict)) in claims.iter().zip(words) {
        for claim in claims {
            match claim.holds {
                Some(true) => {}
                Some(false) => reasons.push((verdict, format!("{what}: {}", claim.describe()))),
                None => reasons.push((Verdict::Vacuous, format!("{}: nothing to measure", claim.claim))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        history::{RecordKind, Value},
        real::nemesis::Outcome,
    };

    #[test]
    fn faults_with_the_same_name_are_tracked_separately() {
        let names = ["kill one", "partition one", "kill one"].map(str::to_owned);
        let attempt = |fault: usize, outcome: &Outcome| {
            let name = names[fault].clone();
            let outcome = outcome.clone();
            let seen = Value::Nil;
            let shards = Vec::new();
            FaultAttempt { fault, name, from_ns: 0, effective_ns: 0, until_ns: 0, outcome, seen, shards }
        };
        let installed = Outcome::Installed(Value::Nil);
        let skipped = Outcome::Skipped("no node is up".to_owned());
        let tries = [attempt(0, &installed), attempt(1, &installed), attempt(2, &skipped)];
        let ineffective: Vec<String> =
            ineffective_faults(&names, &tries).into_iter().map(|(_, reason)| reason).collect();
        assert_eq!(ineffective, ["the fault kill one, number 3 of the experiment, never took effect"]);
        assert!(ineffective_faults(&names, &[&tries[..], &[attempt(2, &installed)]].concat()).is_empty());
    }

    #[test]
    fn loss_of_node_leading_no_written_shard_is_vacuous() {
        let attempt = |shards: &[u64], struck_s: u64| FaultAttempt {
            fault: 0,
            name: "grow-and-drain all".to_owned(),
            from_ns: 0,
            effective_ns: struck_s * 1_000_000_000,
            until_ns: 0,
            outcome: Outcome::Installed(Value::Nil),
            seen: Value::Nil,
            shards: shards.to_vec(),
        };
        let write = |ended_ns| Sample {
            invoked_ns: 0,
            ended_ns,
            kind: RecordKind::Ok,
            is_write: true,
            shard: Some(1),
            slots: 1,
        };
        let samples = [write(9_000_000_000)];
        let had_impact = |shards, struck_s| harmless_losses(&[attempt(shards, struck_s)], &samples).is_empty();
        assert!(had_impact(&[1, 2], 10));
        assert!(!had_impact(&[2], 10), "no writes to that shard");
        assert!(!had_impact(&[], 10), "it led nothing");
        assert!(!had_impact(&[1], 20), "no recent writes to that shard");
        let skipped = FaultAttempt {
            outcome: Outcome::Skipped("the lifecycle script has already run".to_owned()),
            ..attempt(&[], 10)
        };
        assert!(harmless_losses(&[skipped], &samples).is_empty());
    }

    #[test]
    fn requested_operators_that_never_complete_are_vacuous() {
        let outcomes = |is_requested, done| OperatorOutcomes {
            is_requested,
            count: 2,
            done,
            failed: 1,
            ..OperatorOutcomes::default()
        };
        let of = |outcomes: OperatorOutcomes| {
            unfinished_operators(&BTreeMap::from([("move lead".to_owned(), outcomes)])).count()
        };
        assert_eq!((of(outcomes(true, 0)), of(outcomes(true, 1)), of(outcomes(false, 0))), (1, 0, 0));
    }

    #[test]
    fn unjustified_crash_is_a_violation() {
        let crash_with = |cause: Option<&str>| Crash {
            node: 2,
            how: "exited unexpectedly (signal: 6): kvd: why".to_owned(),
            expected_because: cause.map(str::to_owned),
        };
        let reasons: Vec<_> = unexpected_crashes(&[crash_with(Some("its syncs failed")), crash_with(None)]).collect();
        assert_eq!(reasons, [(Verdict::Violation, "n2 exited unexpectedly (signal: 6): kvd: why".to_owned())]);
    }

    #[test]
    fn verdict_of_failed_claim_depends_on_its_phase() {
        let claim = |is_kept| vec![ClaimResult { claim: "p99_ms below 5".into(), value: Some(7.0), holds: is_kept }];
        let weigh = |claims| {
            let mut reasons = Vec::new();
            add_claim_verdicts(&claims, &mut reasons);
            reasons.into_iter().map(|(verdict, _)| verdict).collect::<Vec<_>>()
        };
        assert_eq!(weigh([claim(Some(false)), Vec::new(), Vec::new()]), [Verdict::Unknown]);
        assert_eq!(weigh([claim(Some(true)), claim(Some(false)), claim(None)]), [Verdict::Violation, Verdict::Vacuous]);
        assert!(weigh([claim(Some(true)), claim(Some(true)), Vec::new()]).is_empty());
    }
}
