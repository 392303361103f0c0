//! `jepsen check`: checks a history file from the command line.
//!
//! Exit codes: 0 ok, 1 violation, 2 invalid file or options, 3 unknown, 4 vacuous.
//!
//! **Invariant.** An unreadable history never gets a verdict.

use super::{
    registry::{Check, REGISTRY, detect, find},
    report::{Options, Report, Verdict},
    timeline::timeline,
    txn::{Forbidden, KeyOrder, TxnOptions},
    window::window,
};
use crate::history::{Format, History, load};
use anyhow::{Context, Result, bail};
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
    /// The flags for transactions.
    pub txn: TxnFlags,
}

/// The flags that apply to some of the models for transactions.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Transactions")]
pub struct TxnFlags {
    /// list-append, rw-register: the consistency models that must hold, comma-separated, such as serializable,
    /// strong-session-snapshot-isolation or read-committed (default: strict-serializable, unless --anomalies is given).
    #[arg(long, alias = "consistency-models", value_name = "MODELS")]
    #[arg(value_delimiter = ',', value_parser = Forbidden::by_model)]
    consistency: Vec<Forbidden>,
    /// list-append, rw-register: anomalies to forbid with their special cases, comma-separated, such as G0, G1,
    /// G-single, G2-realtime or internal. Without --consistency, only these are forbidden.
    #[arg(long, value_delimiter = ',', value_parser = Forbidden::anomaly)]
    anomalies: Vec<Forbidden>,
    /// rw-register: assume that a transaction's write of a key follows its read. Implied by strict-serializable.
    #[arg(long)]
    wfr_keys: bool,
    /// rw-register: assume that no client sees a key go back.
    #[arg(long)]
    sequential_keys: bool,
    /// rw-register: assume that each key is linearizable. Implied by strict-serializable.
    #[arg(long)]
    linearizable_keys: bool,
    /// bank: the sum of all balances (default: that of the history's init, or of its first read).
    #[arg(long, allow_negative_numbers = true)]
    total: Option<i64>,
    /// bank: allow negative balances.
    #[arg(long)]
    negative_balances: bool,
}

impl TxnFlags {
    /// Fails if none of `checks` uses a given flag.
    fn options(&self, checks: &[&Check]) -> Result<TxnOptions> {
        let both: &[_] = &["list-append", "rw-register"];
        let registers: &[_] = &["rw-register"];
        let bank: &[_] = &["bank"];
        let flags = [
            ("--consistency", !self.consistency.is_empty(), both),
            ("--anomalies", !self.anomalies.is_empty(), both),
            ("--wfr-keys", self.wfr_keys, registers),
            ("--sequential-keys", self.sequential_keys, registers),
            ("--linearizable-keys", self.linearizable_keys, registers),
            ("--total", self.total.is_some(), bank),
            ("--negative-balances", self.negative_balances, bank),
        ];
        for (flag, is_given, models) in flags {
            if is_given && !checks.iter().any(|check| models.contains(&check.name)) {
                bail!("{flag} applies only to --model {}: leave it out", models.join(" or "));
            }
        }
        Ok(TxnOptions {
            forbidden: self
                .consistency
                .iter()
                .chain(&self.anomalies)
                .copied()
                .reduce(Forbidden::union)
                .unwrap_or_default(),
            key_order: KeyOrder {
                writes_follow_reads: self.wfr_keys,
                is_sequential: self.sequential_keys,
                is_linearizable: self.linearizable_keys,
            },
            total: self.total,
            allows_negative_balances: self.negative_balances,
        })
    }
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
    let CheckRequest { memory_bytes_max, time_max, .. } = *request;
    let options = Options { memory_bytes_max, time_max, txn: request.txn.options(&checks)?, ..Options::default() };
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
        if !report.anomalies.is_empty() && !report.findings.is_empty() {
            text.push_str(&format!("anomalies: {}\n", report.anomalies.join(", ")));
        }
        for finding in report.findings.iter().take(FINDINGS_MAX) {
            text.push_str(&window(history, finding));
        }
        if report.findings.len() > FINDINGS_MAX {
            text.push_str(&format!("{} more findings\n", report.findings.len() - FINDINGS_MAX));
        }
        if report.findings.is_empty() {
            for reason in &report.reasons {
                text.push_str(&format!("  {reason}\n"));
            }
        }
        for note in &report.notes {
            text.push_str(&format!("  note: {note}\n"));
        }
    }
    // Names from the history must not reach the terminal as control sequences.
    text.trim_end().replace(|ch: char| ch.is_control() && ch != '\n', "\u{fffd}")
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
        "anomaly_types": report.anomalies,
        "notes": report.notes,
        "coverage": {
            "operations": ended,
            "keys": coverage.keys,
            "keys_with_overlap": coverage.keys_with_overlap,
            "answers_judged": coverage.checked,
        },
    })
}
