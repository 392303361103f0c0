//! Searches one range of seeds for one planted bug, with one process per seed.
//!
//! A seed finds the bug if it fails with the bug and passes without it.
//!
//! **Invariant.** A process that exits without a verdict and without crashing is a harness error, never a detection.

use super::table::HuntResult;
use crate::sim::command::{self as simulation, Limits, Request};
use anyhow::{Context, Result, bail};
use kvorum_storage::planted::{Bug, VARIABLE};
use std::{
    ops::RangeInclusive,
    os::unix::process::ExitStatusExt as _,
    path::Path,
    process::{ExitStatus, Output},
};
use tokio::time::Instant;

/// CPU limit of one run. A normal run takes a few seconds, so exceeding this counts as a violation.
pub const CPU_SECONDS_MAX: u64 = 60;

/// Exit code of a Rust panic.
const EXIT_PANIC: i32 = 101;

/// The verdict of one seed.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Ok,
    /// The first violation's message.
    Violation(String),
}

/// Finds the first seed in a range that detects a bug.
///
/// # Errors
/// A process cannot be started, or exits with neither a verdict nor a crash.
pub fn hunt(program: &Path, bug: Bug, range: RangeInclusive<u64>, request: &Request) -> Result<HuntResult> {
    let began = Instant::now();
    let mut result =
        HuntResult { range: range.clone(), found: None, took: began.elapsed(), failing_without: Vec::new() };
    for seed in range {
        let Verdict::Violation(by) = run(program, bug.name, seed, request)? else { continue };
        match run(program, "", seed, request)? {
            Verdict::Ok => {
                result.found = Some((seed, by));
                break;
            }
            Verdict::Violation(_) => result.failing_without.push(seed),
        }
    }
    Ok(HuntResult { took: began.elapsed(), ..result })
}

/// Runs one seed with the named bug enabled; an empty name enables none.
fn run(program: &Path, bug: &str, seed: u64, request: &Request) -> Result<Verdict> {
    let mut child = simulation::child(program, seed, request, Limits { cpu_s_max: CPU_SECONDS_MAX });
    let output = child.env(VARIABLE, bug).output().context("a process for a seed cannot be started")?;
    parse_verdict(&output).with_context(|| format!("seed {seed} with {VARIABLE}={bug}"))
}

fn parse_verdict(output: &Output) -> Result<Verdict> {
    let printed = String::from_utf8_lossy(&output.stdout);
    if output.status.success() {
        return Ok(Verdict::Ok);
    }
    if printed.contains("VIOLATION") {
        // The summary, the scenario, the rare states and any notes of a vacuous run precede the violations.
        let is_note = |line: &&str| line.split(": ").take(2).any(|label| matches!(label.trim(), "vacuous" | "reached"));
        let first = printed.lines().skip(2).find(|line| !is_note(line)).unwrap_or("a violation without words");
        return Ok(Verdict::Violation(strip_registry_path(first.trim())));
    }
    let text = String::from_utf8_lossy(&output.stderr);
    match crash_reason(output.status) {
        Some(how) => Ok(Verdict::Violation(strip_registry_path(&format!("{how}{}", last_line(&text))))),
        None => bail!("the process exited with neither a verdict nor a crash ({}): {}", output.status, text.trim_end()),
    }
}

/// Describes how a process crashed, if it did.
fn crash_reason(status: ExitStatus) -> Option<String> {
    use rustix::process::Signal;
    match (status.signal(), status.code()) {
        (Some(signal), _) if signal == Signal::XCPU.as_raw() => {
            Some(format!("a run without end: more than {CPU_SECONDS_MAX} s of processor time"))
        }
        // Killed from outside.
        (Some(signal), _) if [Signal::KILL, Signal::TERM, Signal::INT].map(Signal::as_raw).contains(&signal) => None,
        (Some(_), _) => Some(format!("its process died ({status})")),
        (None, Some(EXIT_PANIC)) => Some("its process panicked".to_owned()),
        (None, _) => None,
    }
}

/// Strips the machine-specific part of a Cargo registry path.
fn strip_registry_path(text: &str) -> String {
    const REGISTRY: &str = "/registry/src/";
    let Some(at) = text.find(REGISTRY) else { return text.to_owned() };
    let begin = text[..at].rfind(char::is_whitespace).map_or(0, |blank| blank + 1);
    let rest = &text[at + REGISTRY.len()..];
    format!("{}{}", &text[..begin], rest.split_once('/').map_or(rest, |(_, path)| path))
}

/// The last relevant line of stderr, which usually gives the cause.
fn last_line(text: &str) -> String {
    let last = text.lines().rev().find(|line| !line.trim().is_empty() && !line.starts_with("note:"));
    last.map_or_else(String::new, |last| format!(": {}", last.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(status: i32, stdout: &str, stderr: &str) -> Output {
        Output { status: ExitStatus::from_raw(status), stdout: stdout.into(), stderr: stderr.into() }
    }

    fn verdict_of(status: i32, stdout: &str, stderr: &str) -> Verdict {
        parse_verdict(&output(status, stdout, stderr)).unwrap()
    }

    #[test]
    fn verdict_is_the_first_violation() {
        assert_eq!(verdict_of(0, "seed 7: ok\n  drawn: x", "noise"), Verdict::Ok);
        let stdout = "seed 7: VIOLATION\n  drawn: x\n  two leaders\n  three leaders\n";
        assert_eq!(verdict_of(1 << 8, stdout, ""), Verdict::Violation("two leaders".to_owned()));
    }

    #[test]
    fn vacuous_notes_are_not_violations() {
        let stdout =
            "seed 7: VIOLATION\n  drawn: x\n  vacuous: no operation\n  changelog: vacuous: no change\n  stuck\n";
        assert_eq!(verdict_of(1 << 8, stdout, ""), Verdict::Violation("stuck".to_owned()));
    }

    #[test]
    fn crash_is_a_violation_with_its_cause() {
        let Verdict::Violation(by) = verdict_of(6, "", "memory allocation of 99 bytes failed\n") else { panic!() };
        assert!(by.contains("died") && by.ends_with("99 bytes failed"), "{by}");
        let Verdict::Violation(by) = verdict_of(24, "", "") else { panic!() };
        assert!(by.contains("without end"), "{by}");
        let Verdict::Violation(by) = verdict_of(101 << 8, "", "panicked\nnote: a backtrace\n") else { panic!() };
        assert!(by.ends_with("panicked: panicked"), "{by}");
    }

    #[test]
    fn verdict_has_no_machine_specific_paths() {
        let stdout =
            "seed 7: VIOLATION\n  drawn: x\n  panic at /home/me/.cargo/registry/src/index-1/raft-1/src/a.rs:4: no\n";
        assert_eq!(verdict_of(1 << 8, stdout, ""), Verdict::Violation("panic at raft-1/src/a.rs:4: no".to_owned()));
    }

    #[test]
    fn harness_failure_is_not_a_detection() {
        let refused =
            parse_verdict(&output(2 << 8, "", "error: KVORUM_PLANTED names \"x\"\n")).unwrap_err().to_string();
        assert!(refused.contains("neither a verdict nor a crash") && refused.contains("KVORUM_PLANTED"), "{refused}");
        assert!(parse_verdict(&output(1 << 8, "", "Error: memory cannot be limited\n")).is_err());
        assert!(parse_verdict(&output(9, "", "")).is_err(), "killed from outside");
    }
}
