//! `result.json`: the machine-readable verdict of a run, with its evidence.

use super::{
    measure::{Window, has_writes, recovery_ms},
    nemeses::{FaultAttempt, outcome_name},
    probe::ClaimResult,
    run::{Request, RunData},
    verdict::{CheckedHistory, Evaluation},
};
use crate::{
    check::Report,
    history::RecordKind,
    real::{nemesis::Outcome, node::Crash, pending_ops::OperatorOutcomes, schedule::Event},
};
use serde_json::{Value as Json, json};

#[must_use]
pub fn to_json(request: &Request, data: &RunData, evaluation: &Evaluation) -> Json {
    let experiment = &request.experiment;
    let reasons: Vec<Json> = evaluation
        .reasons
        .iter()
        .map(|(verdict, reason)| json!({"verdict": verdict.as_str(), "reason": reason}))
        .collect();
    let [before, after, hypothesis] = &evaluation.claims;
    json!({
        "experiment": experiment.name,
        "seed": request.seed,
        "replay": request.replay,
        "verdict": evaluation.verdict.as_str(),
        "has_faults": !experiment.faults.is_empty(),
        "not_drawn": evaluation.not_drawn,
        "reasons": reasons,
        "nodes": experiment.nodes,
        "seconds": experiment.length.as_secs(),
        "kvd": request.kvd.display().to_string(),
        "network": {
            "name": data.network.name,
            "weaker_because": data.network.limitations,
            "instead_because": data.network.fallback_reason,
        },
        "shim": data.shim,
        "rotations": data.rotations,
        "steady_state": {"before": claims(before), "after": claims(after)},
        "hypothesis": claims(hypothesis),
        "histories": evaluation.checked.iter().map(history).collect::<Vec<_>>(),
        "schedule": data.events.iter().map(|event| scheduled(request, event)).collect::<Vec<_>>(),
        "downfalls": data.crashes.iter().map(crash).collect::<Vec<_>>(),
        "faults": data.attempts.iter().map(|attempt| fault(data, attempt)).collect::<Vec<_>>(),
        "operations": {
            "ok": count(data, RecordKind::Ok),
            "fail": count(data, RecordKind::Fail),
            "unknown": count(data, RecordKind::Info),
        },
        "operators": operators(data),
        "recoveries_ms": data.phases[1].recoveries_ms,
        "calm_after_ms": data.stable_after_ms,
        "availability_percent": data.phases[1].availability_percent(),
    })
}

fn count(data: &RunData, kind: RecordKind) -> usize {
    data.samples.iter().filter(|sample| sample.kind == kind).count()
}

fn operators(data: &RunData) -> Json {
    let ended = data.operators.iter().map(|(what, outcomes)| {
        let OperatorOutcomes { is_requested, count, done, failed, cancelled, why } = outcomes;
        json!({
            "what": what,
            "asked_for": is_requested,
            "count": count,
            "done": done,
            "failed": failed,
            "cancelled": cancelled,
            "why_failed": why,
        })
    });
    ended.collect()
}

fn claims(measured: &[ClaimResult]) -> Json {
    let claim =
        |measured: &ClaimResult| json!({"claim": measured.claim, "value": measured.value, "kept": measured.holds});
    measured.iter().map(claim).collect()
}

fn history(checked: &CheckedHistory) -> Json {
    let check = |report: &Report| {
        let coverage = &report.coverage;
        json!({
            "check": report.model,
            "verdict": report.verdict.as_str(),
            "reasons": report.reasons,
            "answers_judged": coverage.checked,
            "keys": coverage.keys,
            "keys_with_overlap": coverage.keys_with_overlap,
        })
    };
    json!({
        "workload": checked.name,
        "file": checked.path.file_name().map(|name| name.to_string_lossy()),
        "operations": checked.history.operations.len(),
        "checks": checked.reports.iter().map(check).collect::<Vec<_>>(),
    })
}

fn scheduled(request: &Request, event: &Event) -> Json {
    json!({
        "fault": request.experiment.faults[event.fault].plan.name(),
        "begin_ms": event.begin.as_millis(),
        "hold_ms": event.hold.as_millis(),
    })
}

fn crash(crash: &Crash) -> Json {
    json!({"node": format!("n{}", crash.node), "how": crash.how, "excuse": crash.expected_because})
}

fn fault(data: &RunData, attempt: &FaultAttempt) -> Json {
    let recovery_ms = recovery_ms(&data.samples, attempt.effective_ns, &attempt.shards).map(|ms| ms.round() as u64);
    let window = Window::of(&data.samples, attempt.from_ns, attempt.until_ns);
    let detail = match &attempt.outcome {
        Outcome::Installed(seen) => seen.to_json(),
        Outcome::Skipped(reason) | Outcome::Indeterminate(reason) => json!(reason),
    };
    json!({
        "fault": attempt.name,
        "from_ms": attempt.from_ns / 1_000_000,
        "struck_ms": attempt.effective_ns / 1_000_000,
        "until_ms": attempt.until_ns / 1_000_000,
        "outcome": outcome_name(&attempt.outcome),
        "told": detail,
        "seen": attempt.seen.to_json(),
        "leader_of_shards": attempt.shards,
        "led_shards_have_writes": has_writes(&data.samples, &attempt.shards),
        "recovery_ms": recovery_ms,
        "operations": window.samples.len(),
        "not_answered": window.samples.len() - window.count(RecordKind::Ok),
    })
}
