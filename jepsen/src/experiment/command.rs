//! The `jepsen run`, `list` and `clean` commands.
//!
//! Exit codes: 0 ok, 1 violation, 2 harness, machine or usage error, 3 unknown, 4 vacuous.
//!
//! **Invariant.** Only a completed run has a verdict. Data directories are kept unless the verdict is ok.

use super::{
    library::LIBRARY,
    progress, replay,
    report::page,
    result::to_json,
    run::{Request, RunData, run},
    signals::interruption,
    spec::Experiment,
    verdict::evaluate,
};
use crate::{
    check::{self, Verdict},
    real::{
        cluster::find_kvd,
        directory::{self, HOME, RunDirectory},
        names, namespace,
        network::NetworkKind,
    },
};
use anyhow::{Context, Result, bail};
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// Arguments of `jepsen run`.
#[derive(Clone, Debug, Default)]
pub struct RunArgs {
    /// The name of a built-in experiment, or a file.
    pub experiment: String,
    /// Overrides the experiment's seconds of faults.
    pub seconds: Option<u64>,
    /// Random by default.
    pub seed: Option<u64>,
    /// Overrides the experiment's number of nodes.
    pub nodes: Option<u64>,
    /// Path of `kvd`.
    pub kvd: Option<PathBuf>,
    /// Path of the shim library, which disk and clock faults need.
    pub shim: Option<PathBuf>,
    /// The run directory.
    pub out: Option<PathBuf>,
    pub network: NetworkKind,
    /// Whether TLS, access control, audit and encryption at rest are on.
    pub is_secure: bool,
}

/// The result of `jepsen run`.
#[derive(Debug)]
pub struct RunSummary {
    /// The summary to print.
    pub text: String,
    pub verdict: Verdict,
    /// The run directory.
    pub directory: PathBuf,
}

/// Runs an experiment, checks it and writes the report.
///
/// # Errors
/// Any failure that prevents a verdict.
pub async fn run_experiment(args: &RunArgs) -> Result<RunSummary> {
    let (mut experiment, file_text) = find(&args.experiment)?;
    if let Some(nodes) = args.nodes {
        experiment.set_nodes(nodes)?;
    }
    if let Some(seconds) = args.seconds {
        experiment.set_length(Duration::from_secs(seconds))?;
    }
    let kvd = find_kvd(args.kvd.as_deref())?;
    clean_up_directories(Path::new(HOME))?;
    // Leftovers that this user cannot remove do not prevent the run.
    if let Err(refused) = clean_up_namespaces() {
        progress::line(&format!("{refused:#}"));
    }
    let seed = args.seed.unwrap_or_else(|| u64::from(UnwrapErr(SysRng).random::<u32>()));
    experiment.draw_workloads(seed);
    let directory = match &args.out {
        Some(out) => RunDirectory::claim(out)?,
        None => RunDirectory::claim_new(Path::new(HOME), &format!("{}-{seed}", experiment.name))?,
    };
    let replay = replay::arguments(args, &experiment, seed, file_text.as_deref(), directory.path())?;
    progress::line(&format!("{}: {}", experiment.name, experiment.about));
    progress::line(&format!("seed {seed}, in {}; again: {} {replay}", directory.path().display(), replay::program()));
    let request = Request {
        experiment,
        seed,
        kvd,
        shim: args.shim.clone(),
        network: args.network,
        is_secure: args.is_secure,
        replay: format!("jepsen {replay}"),
        prints_progress: true,
    };
    // Install the signal handlers before starting anything that needs cleanup.
    let interrupted = interruption().context("cannot install signal handlers")?;
    let data = tokio::select! {
        biased;
        interrupted = interrupted => bail!(interrupted),
        data = run(&request, directory) => data?,
    };
    progress::line("judging");
    tokio::task::spawn_blocking(move || judge(&request, data)).await?
}

/// Checks a finished run and writes its results.
fn judge(request: &Request, mut data: RunData) -> Result<RunSummary> {
    let evaluation = evaluate(&request.experiment, &mut data)?;
    let directory = data.directory.clone();
    let write = |name: &str, text: String| {
        let path = directory.join(name);
        fs::write(&path, text).with_context(|| path.display().to_string())
    };
    write("result.json", format!("{:#}\n", to_json(request, &data, &evaluation)))?;
    write("report.html", page(request, &data, &evaluation))?;
    let verdict = evaluation.verdict;
    let mut text = format!("{}: {} (seed {})", request.experiment.name, verdict.as_str().to_uppercase(), request.seed);
    text.push_str(if request.experiment.faults.is_empty() { ", without any fault\n" } else { "\n" });
    if !evaluation.not_drawn.is_empty() {
        let _ = writeln!(text, "  not drawn by this seed: {}", evaluation.not_drawn.join(", "));
    }
    if let Some(rotations) = &data.rotations {
        let _ = writeln!(text, "  secure: {rotations}");
    }
    for (verdict, reason) in &evaluation.reasons {
        let _ = writeln!(text, "  {verdict}: {reason}");
    }
    for checked in &evaluation.checked {
        let findings = checked.reports.iter().flat_map(|report| report.findings.first());
        for finding in findings {
            text.push_str(&check::window(&checked.history, finding));
        }
        if checked.reports.iter().any(|report| report.verdict == Verdict::Violation) {
            let page = check::timeline(&checked.name, &checked.history, &checked.reports);
            write(&format!("timeline-{}.html", checked.name), page)?;
        }
    }
    if verdict == Verdict::Ok {
        directory::remove_data(&directory)?;
    }
    let _ = write!(text, "report: {}", directory.join("report.html").display());
    Ok(RunSummary { text, verdict, directory })
}

/// Loads a built-in experiment by name, or a file together with its text.
fn find(name: &str) -> Result<(Experiment, Option<String>)> {
    if let Some((_, text)) = LIBRARY.iter().find(|(known, _)| *known == name) {
        return Ok((Experiment { name: name.to_owned(), ..Experiment::parse(text)? }, None));
    }
    let path = Path::new(name);
    if path.extension().is_none() && !path.exists() {
        bail!(names::unknown("experiment", name, LIBRARY.iter().map(|(name, _)| *name)));
    }
    let bytes = fs::read(path).with_context(|| format!("{name} cannot be read"))?;
    let Ok(text) = String::from_utf8(bytes) else { bail!("{name} is not UTF-8 text: save it with that encoding") };
    let experiment = Experiment::parse(&text).with_context(|| name.to_owned())?;
    Ok((experiment, Some(text)))
}

/// Lists the experiments, workloads, faults and probes.
#[must_use]
pub fn list() -> String {
    let mut text = String::from("experiments (jepsen run NAME):\n");
    for (name, file) in LIBRARY {
        let about = Experiment::parse(file).map(|experiment| experiment.about).unwrap_or_default();
        let _ = writeln!(text, "  {name:24} {about}");
    }
    text.push_str("workloads:\n");
    for kind in crate::workload::KINDS {
        let _ = writeln!(text, "  {:24} {} (judged by {})", kind.name, kind.about, kind.checks.join(", "));
    }
    text.push_str("faults:\n");
    for kind in crate::real::nemesis::KINDS {
        let _ = writeln!(text, "  {:24} {} (target: {})", kind.name, kind.about, kind.targets.join(", "));
    }
    let _ = write!(text, "probes:\n  {}", super::spec::probes().join(", "));
    text
}

/// Kills the leftover processes of killed runs and removes their namespaces.
///
/// # Errors
/// Something cannot be removed.
pub fn clean_up(home: &Path) -> Result<usize> {
    let runs = clean_up_directories(home)?;
    clean_up_namespaces()?;
    Ok(runs)
}

fn clean_up_directories(home: &Path) -> Result<usize> {
    let cleaned = directory::clean(home)?;
    for run in &cleaned {
        progress::line(&format!("cleaned up {}: {} processes ended", run.path.display(), run.killed));
    }
    Ok(cleaned.len())
}

fn clean_up_namespaces() -> Result<()> {
    let namespace::Cleanup { namespaces, killed: ended } = namespace::clean(&namespace::Host::here())?;
    if namespaces > 0 {
        progress::line(&format!("cleaned up {namespaces} network namespaces: {ended} more processes ended"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_experiment_is_rejected_with_suggestion() {
        let refused = find("leader-kiled").err().unwrap().to_string();
        assert!(refused.contains("did you mean leader-killed"), "{refused}");
        assert!(find("nowhere.yaml").err().unwrap().to_string().contains("nowhere.yaml"));
    }

    #[test]
    fn list_includes_every_category() {
        let list = list();
        for name in ["leader-killed", "cas-register", "flip-journal", "availability_percent"] {
            assert!(list.contains(name), "{name}");
        }
    }
}
