//! `jepsen check`: checks a history file from the command line.
//!
//! Exit codes: 0 ok, 1 violation, 2 invalid file or options, 3 unknown, 4 vacuous.
//!
//! **Invariant.** An unreadable history never gets a verdict.

use super::{
    registry::{Check, REGISTRY, detect, find},
    report::{Options, Report, Verdict},
    timeline::timeline,
    window::window,
};
use crate::history::{Format, History, load};
use anyhow::{Context, Result};
use serde_json::json;
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// The most findings printed; the rest are only counted.
const FINDINGS_MAX: usize = 5;

/// What to check, and how.
#[derive(Clone, Debug)]
pub struct CheckRequest {
    /// The history file.
    pub file: PathBuf,
    /// The checks to run; if empty, the one that fits the history.
    pub models: Vec<String>,
    /// The file's format.
    pub format: Format,
    /// Where to write the HTML timeline.
    pub html: Option<PathBuf>,
    /// The memory limit of searches.
    pub memory_bytes_max: u64,
    /// The time limit of each check.
    pub time_max: Option<Duration>,
    /// Whether to print JSON.
    pub is_json: bool,
}

/// The output and overall verdict of `jepsen check`.
#[derive(Debug)]
pub struct CheckOutput {
    /// The text to print.
    pub text: String,
    /// The worst verdict of all checks.
    pub verdict: Verdict,
}

/// Loads the history, runs the checks and writes the timeline.
pub fn run(request: &CheckRequest) -> Result<CheckOutput> {
    let checks = find_checks(&request.models)?;
    let name = request.file.display().to_string();
    let history = load(&request.file, request.format).with_context(|| name.clone())?;
    let checks = match checks.as_slice() {
        [] => vec![detect(&history).with_context(|| no_model_message(&name, &history))?],
        _ => checks,
    };
    let options =
        Options { memory_bytes_max: request.memory_bytes_max, time_max: request.time_max, ..Options::default() };
    let started = now();
    let mut reports = Vec::new();
    for check in checks {
        let report = (check.run)(&history, &options);
        reports.push(report.with_context(|| format!("{name}: not a history for the model {}", check.name))?);
    }
    let took = now().duration_since(started);
    if let Some(html) = &request.html {
        write_page(html, &name, &history, &reports)?;
    }
    let verdict = reports.iter().map(|report| report.verdict).max().unwrap_or(Verdict::Vacuous);
    let text = if request.is_json {
        to_json(&name, &history, &reports, verdict, took).to_string()
    } else {
        to_text(&name, &history, &reports, took)
    };
    Ok(CheckOutput { text, verdict })
}

#[expect(clippy::disallowed_methods, reason = "the duration is only reported")]
fn now() -> Instant {
    Instant::now()
}

fn find_checks(models: &[String]) -> Result<Vec<&'static Check>> {
    models.iter().map(|name| Ok(find(name)?)).collect()
}

fn no_model_message(name: &str, history: &History) -> String {
    let mut operations: Vec<&str> = history.operations.iter().map(|operation| operation.name.as_str()).collect();
    operations.sort_unstable();
    operations.dedup();
    let models: Vec<&str> = REGISTRY.iter().map(|check| check.name).collect();
    let operations = operations.join(", ");
    format!("{name}: no model fits the operations {operations}: name one with --model ({})", models.join(", "))
}

fn write_page(html: &Path, name: &str, history: &History, reports: &[Report]) -> Result<()> {
    std::fs::write(html, timeline(name, history, reports))
        .with_context(|| format!("the timeline cannot be written to {}", html.display()))
}

fn to_text(name: &str, history: &History, reports: &[Report], took: Duration) -> String {
    let mut text = String::new();
    for report in reports {
        let coverage = &report.coverage;
        text.push_str(&format!(
            "{}: {} by {} ({} operations on {} keys, {} with overlaps, {} answers judged, {} faults, {} ms)\n",
            name,
            report.verdict.as_str().to_uppercase(),
            report.model,
            history.operations.len(),
            coverage.keys,
            coverage.keys_with_overlap,
            coverage.checked,
            coverage.faults,
            took.as_millis(),
        ));
        for finding in report.findings.iter().take(FINDINGS_MAX) {
            text.push_str(&window(history, finding));
        }
        if report.findings.len() > FINDINGS_MAX {
            text.push_str(&format!("{} more findings\n", report.findings.len() - FINDINGS_MAX));
        }
        for reason in report.reasons.iter().filter(|_| report.findings.is_empty()) {
            text.push_str(&format!("  {reason}\n"));
        }
    }
    text.truncate(text.trim_end().len());
    text
}

fn to_json(name: &str, history: &History, reports: &[Report], verdict: Verdict, took: Duration) -> serde_json::Value {
    let checks: Vec<serde_json::Value> = reports.iter().map(|report| report_to_json(history, report)).collect();
    json!({
        "file": name,
        "verdict": verdict.as_str(),
        "operations": history.operations.len(),
        "faults": history.faults.len(),
        "milliseconds": u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
        "checks": checks,
    })
}

fn report_to_json(history: &History, report: &Report) -> serde_json::Value {
    let coverage = &report.coverage;
    let ended: serde_json::Map<String, serde_json::Value> = coverage
        .outcomes
        .iter()
        .map(|(name, ended)| (name.clone(), json!({"ok": ended.ok, "fail": ended.fail, "unknown": ended.unknown})))
        .collect();
    let findings: Vec<serde_json::Value> = report
        .findings
        .iter()
        .map(|finding| {
            let lines: Vec<usize> = finding.rows.iter().map(|row| history.operations[row.operation].line).collect();
            json!({
                "what": finding.what,
                "key": finding.key,
                "lines": lines,
                "because": finding.because,
                "window": window(history, finding),
            })
        })
        .collect();
    json!({
        "model": report.model,
        "verdict": report.verdict.as_str(),
        "reasons": report.reasons,
        "findings": findings,
        "coverage": {
            "operations": ended,
            "keys": coverage.keys,
            "keys_with_overlap": coverage.keys_with_overlap,
            "answers_judged": coverage.checked,
        },
    })
}
