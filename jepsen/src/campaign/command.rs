//! The `jepsen campaign` and `jepsen ledger` commands.
//!
//! A campaign's result is the worst verdict of any seed or run. A large one that never reaches a rare state is vacuous.

use super::{
    ledger::{self, Line, LineKind, Sweep, Totals},
    tally::Run,
};
use crate::{
    check::Verdict,
    experiment::{
        Experiment, Interruption,
        command::{self as experiments, RunArgs},
        library::LIBRARY,
    },
    real::{cluster::find_kvd, names, network::NetworkKind},
    sim::command as simulation,
};
use anyhow::{Context, Result, bail};
use std::{
    env, fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

/// Seeds per ledger line.
const SEEDS_PER_LINE: u64 = 50;

/// Arguments of `jepsen campaign`.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// Seeds to simulate, if any.
    pub seeds: Option<RangeInclusive<u64>>,
    pub simulation: simulation::Request,
    /// Seeds simulated in parallel.
    pub jobs: usize,
    /// Number of runs on real nodes.
    pub runs: u64,
    /// Experiments for those runs, used round-robin; empty means all built-in ones.
    pub experiments: Vec<String>,
    /// Seed of the first run; each later run adds one.
    pub first_seed: u64,
    /// Seconds of faults per run.
    pub run_seconds: u64,
    /// Path of `kvd`; next to this executable by default.
    pub kvd: Option<PathBuf>,
    /// Path of the shim library; next to this executable by default.
    pub shim: Option<PathBuf>,
    pub network: NetworkKind,
    /// As [`RunArgs::is_secure`].
    pub is_secure: bool,
    /// The file that results are appended to.
    pub ledger: PathBuf,
}

/// Runs a campaign. Returns its summary and worst verdict, or `None` if a run had no verdict.
///
/// # Errors
/// The ledger cannot be written, an experiment is unknown, or a child process cannot be started.
pub async fn run(campaign: &Campaign, print: &(dyn Fn(&str) + Sync)) -> Result<(String, Option<Verdict>)> {
    let experiments = chosen(&campaign.experiments, campaign.kvd.is_some())?;
    let here = Checkout::of_this_directory(campaign);
    let mut lines = Vec::new();
    let mut append = |what| {
        let line = here.line(what);
        let written = ledger::append(&campaign.ledger, &line);
        lines.push(line);
        written
    };
    if let Some(seeds) = &campaign.seeds {
        for first in (*seeds.start()..=*seeds.end()).step_by(SEEDS_PER_LINE as usize) {
            let last = (first + SEEDS_PER_LINE - 1).min(*seeds.end());
            let sweep = simulation::run_seeds(first..=last, &campaign.simulation, campaign.jobs, print)?;
            let seconds = campaign.simulation.options.length.as_secs();
            append(LineKind::Simulated(Sweep {
                first,
                last,
                seconds,
                failed: sweep.failed,
                scenario: campaign.simulation.options.scenario.map(|feature| feature.to_string()),
                reached: sweep.reached,
                took_s: sweep.took.as_secs(),
            }))?;
        }
    }
    let secure = if campaign.is_secure { " --secure" } else { "" };
    for (number, experiment) in (0..campaign.runs).zip(experiments.iter().cycle()) {
        let run = one_run(campaign, experiment, campaign.first_seed + number).await?;
        let reason = run.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
        print(&format!(
            "run {} of {}: {} seed {}{secure}: {}{reason}",
            number + 1,
            campaign.runs,
            experiment,
            run.seed,
            run.verdict
        ));
        append(LineKind::Real(run))?;
    }
    let text = format!("this campaign, written to {}\n{}", campaign.ledger.display(), Totals::of(&lines));
    Ok((text, worst(&lines)))
}

/// The experiments to run. Unknown names are refused before anything runs.
fn chosen(wanted: &[String], has_other_kvd: bool) -> Result<Vec<String>> {
    let known = || LIBRARY.iter().map(|(name, _)| *name);
    if let Some(unknown) = wanted.iter().find(|name| !known().any(|one| one == name.as_str())) {
        bail!("--experiments: {}", names::unknown("experiment", unknown, known()));
    }
    if !wanted.is_empty() {
        return Ok(wanted.to_vec());
    }
    let mut all = Vec::new();
    for (name, text) in LIBRARY {
        // An upgrade from a program to itself would be vacuous.
        if has_other_kvd || !Experiment::parse(text)?.is_upgrade() {
            all.push((*name).to_owned());
        }
    }
    Ok(all)
}

/// Runs one experiment. A harness failure gives a run without a verdict, and the campaign continues.
/// Fails only if it is interrupted, which ends the campaign.
async fn one_run(campaign: &Campaign, experiment: &str, seed: u64) -> Result<Run> {
    let args = RunArgs {
        experiment: experiment.to_owned(),
        seconds: Some(campaign.run_seconds),
        seed: Some(seed),
        nodes: None,
        kvd: campaign.kvd.clone(),
        shim: campaign.shim.clone(),
        out: None,
        network: campaign.network,
        is_secure: campaign.is_secure,
    };
    let run = match experiments::run_experiment(&args).await {
        Ok(summary) => result_of(&summary.directory),
        Err(error) if error.is::<Interruption>() => return Err(error),
        Err(error) => Err(error),
    };
    Ok(run.unwrap_or_else(|error| Run {
        experiment: experiment.to_owned(),
        seed,
        seconds: campaign.run_seconds,
        verdict: "none".to_owned(),
        reason: Some(format!("{error:#}")),
        ..Run::default()
    }))
}

fn result_of(directory: &Path) -> Result<Run> {
    let path = directory.join("result.json");
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Run::of(&serde_json::from_str(&text).with_context(|| path.display().to_string())?)
}

/// The worst verdict; `None` if one is missing and there is no violation.
fn worst(lines: &[Line]) -> Option<Verdict> {
    let mut verdicts: Vec<&str> = lines
        .iter()
        .map(|line| match &line.what {
            LineKind::Simulated(sweep) if sweep.failed.is_empty() => "ok",
            LineKind::Simulated(_) => "violation",
            LineKind::Real(run) => run.verdict.as_str(),
        })
        .collect();
    if Totals::of(lines).misses_rare_state() {
        verdicts.push(Verdict::Vacuous.as_str());
    }
    let has = |verdict: Verdict| verdicts.contains(&verdict.as_str());
    if has(Verdict::Violation) {
        return Some(Verdict::Violation);
    }
    if verdicts.contains(&"none") {
        return None;
    }
    let order = [Verdict::Unknown, Verdict::Vacuous];
    Some(order.into_iter().find(|verdict| has(*verdict)).unwrap_or(Verdict::Ok))
}

/// The totals of a ledger.
///
/// # Errors
/// It cannot be read.
pub fn totals(ledger: &Path) -> Result<String> {
    Ok(ledger::format_totals(&ledger::read(ledger)?))
}

/// The state of the git checkout in the current directory.
struct Checkout {
    commit: String,
    /// Whether there are no local changes and the binaries are newer than the last code commit.
    is_clean: bool,
    processors: usize,
}

impl Checkout {
    fn of_this_directory(campaign: &Campaign) -> Self {
        let git = |arguments: &[&str]| {
            let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
            Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        };
        let changes = git(&["status", "--porcelain", "--untracked-files=no"]);
        // The ledger itself changes while a campaign goes on.
        let ledger = campaign.ledger.to_string_lossy();
        let is_unchanged = changes.is_some_and(|changes| changes.lines().all(|line| line.ends_with(&*ledger)));
        let committed = git(&["log", "-1", "--format=%ct", "--", "*.rs", "*.toml", "*.lock"]);
        let committed_unix_s = committed.and_then(|committed| committed.parse().ok()).unwrap_or(u64::MAX);
        let kvd = if campaign.runs > 0 { find_kvd(campaign.kvd.as_deref()).ok() } else { None };
        let programs = env::current_exe().ok().into_iter().chain(kvd);
        let is_clean = is_unchanged && programs.into_iter().all(|program| built_unix_s(&program) >= committed_unix_s);
        let commit = git(&["rev-parse", "--short=12", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Checkout { commit, is_clean, processors }
    }

    #[expect(clippy::disallowed_methods, reason = "the time is only recorded; nothing depends on it")]
    fn line(&self, what: LineKind) -> Line {
        let ended = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        Line {
            commit: self.commit.clone(),
            is_clean: self.is_clean,
            ended_unix_s: ended,
            processors: self.processors,
            what,
        }
    }
}

/// A program's modification time in Unix seconds; 0 if unknown.
fn built_unix_s(program: &Path) -> u64 {
    let modified = fs::metadata(program).and_then(|metadata| metadata.modified()).ok();
    modified.and_then(|moment| moment.duration_since(UNIX_EPOCH).ok()).map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::rare_states::RareState;
    use clap::ValueEnum as _;

    fn lines(verdicts: &[&str], failed: &[u64]) -> Vec<Line> {
        let here = Checkout { commit: "c".into(), is_clean: true, processors: 1 };
        let sweep = Sweep { first: 1, last: 9, seconds: 60, failed: failed.to_vec(), ..Sweep::default() };
        let runs =
            verdicts.iter().map(|verdict| LineKind::Real(Run { verdict: (*verdict).to_owned(), ..Run::default() }));
        runs.chain([LineKind::Simulated(sweep)]).map(|what| here.line(what)).collect()
    }

    #[test]
    fn campaign_result_is_the_worst_verdict() {
        assert_eq!(worst(&lines(&["ok"], &[])), Some(Verdict::Ok));
        assert_eq!(worst(&lines(&["ok", "vacuous", "unknown"], &[])), Some(Verdict::Unknown));
        assert_eq!(worst(&lines(&["ok", "none", "unknown"], &[])), None);
        assert_eq!(worst(&lines(&["ok", "none", "violation"], &[])), Some(Verdict::Violation));
        assert_eq!(worst(&lines(&["ok"], &[4])), Some(Verdict::Violation));
    }

    #[test]
    fn large_campaign_that_misses_a_rare_state_is_vacuous() {
        let here = Checkout { commit: "c".into(), is_clean: true, processors: 1 };
        let verdict = |last, states: &[RareState]| {
            let mut sweep = Sweep { first: 1, last, seconds: 20, ..Sweep::default() };
            for state in states {
                sweep.reached.add(*state, 1);
            }
            worst(&[here.line(LineKind::Simulated(sweep))])
        };
        let all = RareState::value_variants();
        assert_eq!(verdict(200, all), Some(Verdict::Ok));
        assert_eq!(verdict(200, &all[1..]), Some(Verdict::Vacuous));
        assert_eq!(verdict(199, &all[1..]), Some(Verdict::Ok));
    }

    #[test]
    fn unknown_experiment_is_rejected_up_front() {
        let refused = chosen(&["smoke".to_owned(), "leader-kiled".to_owned()], false).unwrap_err().to_string();
        assert!(refused.contains("did you mean leader-killed"), "{refused}");
        assert_eq!(chosen(&[], true).unwrap().len(), LIBRARY.len());
        assert!(!chosen(&[], false).unwrap().contains(&"rolling-upgrade".to_owned()));
    }
}
