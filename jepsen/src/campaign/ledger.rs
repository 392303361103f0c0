//! The campaign ledger: an append-only file with one JSON line per seed sweep or real run.
//!
//! **Invariant.** Only lines from clean checkouts count towards a commit's totals.

use super::tally::Run;
use crate::sim::{rare_states::StateCounts, replay::LENGTH};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    fs::{self, File},
    io::Write as _,
    path::Path,
};

/// From this many seeds on, a campaign must reach every rare state.
const COVERAGE_SEEDS_MIN: u64 = 200;

/// One line of the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// The commit of the checkout.
    pub commit: String,
    /// Whether the checkout had no local changes and the binaries were newer than its code.
    pub is_clean: bool,
    pub ended_unix_s: u64,
    /// Number of CPUs.
    pub processors: usize,
    #[serde(flatten)]
    pub what: LineKind,
}

/// What ran.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum LineKind {
    /// A sweep of simulation seeds.
    Simulated(Sweep),
    /// A run on real nodes.
    Real(Run),
}

/// A range of simulated seeds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sweep {
    pub first: u64,
    /// Inclusive.
    pub last: u64,
    /// Simulated seconds per seed.
    pub seconds: u64,
    /// Seeds that failed.
    pub failed: Vec<u64>,
    /// The value of `--scenario`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scenario: Option<String>,
    /// How many seeds reached each rare state.
    #[serde(default, skip_serializing_if = "StateCounts::is_empty")]
    pub reached: StateCounts,
    /// Total wall-clock time.
    pub took_s: u64,
}

impl Sweep {
    fn seeds(&self) -> u64 {
        (self.last + 1).saturating_sub(self.first)
    }
}

/// Appends a line.
///
/// # Errors
/// The file cannot be written.
pub fn append(path: &Path, line: &Line) -> Result<()> {
    if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty()) {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    }
    let mut text = serde_json::to_string(line)?;
    text.push('\n');
    let mut file = File::options().create(true).append(true).open(path).with_context(|| path.display().to_string())?;
    file.write_all(text.as_bytes()).with_context(|| path.display().to_string())
}

/// Reads all lines.
///
/// # Errors
/// The file cannot be read, or a line is malformed. The error gives the line number.
pub fn read(path: &Path) -> Result<Vec<Line>> {
    let text = fs::read_to_string(path).with_context(|| format!("the ledger {} cannot be read", path.display()))?;
    let numbered = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    numbered
        .map(|(number, line)| {
            serde_json::from_str(line).with_context(|| format!("{}: line {}", path.display(), number + 1))
        })
        .collect()
}

/// Totals over ledger lines.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Totals {
    seeds: u64,
    simulated_s: u64,
    failed_seeds: Vec<u64>,
    reached: StateCounts,
    verdicts: BTreeMap<String, u64>,
    experiments: BTreeMap<String, u64>,
    real_s: u64,
    kills: u64,
    power_losses: u64,
    operations: u64,
    recoveries_ms: Vec<u64>,
    never_recovered: u64,
}

impl Totals {
    #[must_use]
    pub fn of<'l>(lines: impl IntoIterator<Item = &'l Line>) -> Self {
        let mut totals = Totals::default();
        for line in lines {
            match &line.what {
                LineKind::Simulated(sweep) => {
                    totals.seeds += sweep.seeds();
                    totals.simulated_s += sweep.seeds() * sweep.seconds;
                    totals.failed_seeds.extend(&sweep.failed);
                    totals.reached.merge(&sweep.reached);
                }
                LineKind::Real(run) => totals.add(run),
            }
        }
        totals.recoveries_ms.sort_unstable();
        totals
    }

    /// Whether a rare state was never reached, although enough was simulated to expect each many times.
    #[must_use]
    pub fn misses_rare_state(&self) -> bool {
        let has_full_length = self.simulated_s >= self.seeds * LENGTH.as_secs();
        self.seeds >= COVERAGE_SEEDS_MIN && has_full_length && !self.reached.missing().is_empty()
    }

    fn add(&mut self, run: &Run) {
        *self.verdicts.entry(run.verdict.clone()).or_default() += 1;
        *self.experiments.entry(run.experiment.clone()).or_default() += 1;
        self.real_s += run.seconds;
        self.kills += run.kills;
        self.power_losses += run.power_losses;
        self.operations += run.operations;
        self.recoveries_ms.extend(run.leader_kill_recoveries_ms.iter().flatten());
        self.never_recovered += run.leader_kill_recoveries_ms.iter().filter(|one| one.is_none()).count() as u64;
    }

    /// A percentile of the time from killing a leader to the next acknowledged write.
    fn recovery_ms(&self, percentile: usize) -> Option<u64> {
        let index = (self.recoveries_ms.len() * percentile).div_ceil(100).saturating_sub(1);
        self.recoveries_ms.get(index).copied()
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |counts: &BTreeMap<String, u64>| {
            counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
        };
        let hours = self.simulated_s as f64 / 3_600.0;
        writeln!(f, "  simulated: {} seeds, {hours:.1} h, {} failed", self.seeds, self.failed_seeds.len())?;
        if !self.failed_seeds.is_empty() {
            writeln!(f, "    failed: {:?}", self.failed_seeds)?;
        }
        if !self.reached.is_empty() {
            writeln!(f, "    seeds that reached a rare state: {}", self.reached)?;
            let missing = self.reached.missing();
            if !missing.is_empty() {
                writeln!(f, "    never reached: {}", missing.join(", "))?;
            }
        }
        let runs: u64 = self.verdicts.values().sum();
        writeln!(f, "  real nodes: {runs} runs, {} s of faults: {}", self.real_s, list(&self.verdicts))?;
        writeln!(f, "    {} operations, {} kill -9, {} power losses", self.operations, self.kills, self.power_losses)?;
        if let (Some(median), Some(last)) = (self.recovery_ms(50), self.recovery_ms(99)) {
            let count = self.recoveries_ms.len();
            writeln!(
                f,
                "    killed leader to next acknowledged write: median {median} ms, p99 {last} ms, of {count}, {} never",
                self.never_recovered
            )?;
        }
        write!(f, "    experiments: {}", list(&self.experiments))
    }
}

/// Formats the totals of each commit, in order of first appearance, and then of all lines.
#[must_use]
pub fn format_totals(lines: &[Line]) -> String {
    let mut commits: Vec<&str> = Vec::new();
    for line in lines.iter().filter(|line| line.is_clean) {
        if !commits.contains(&line.commit.as_str()) {
            commits.push(&line.commit);
        }
    }
    let mut text = String::new();
    for commit in commits {
        let totals = Totals::of(lines.iter().filter(|line| line.is_clean && line.commit == commit));
        let _ = writeln!(text, "{commit}\n{totals}");
    }
    let unclean = lines.iter().filter(|line| !line.is_clean).count();
    let _ = write!(text, "all {} lines, {unclean} of checkouts with changes\n{}", lines.len(), Totals::of(lines));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(commit: &str, what: LineKind) -> Line {
        Line { commit: commit.into(), is_clean: true, ended_unix_s: 1, processors: 2, what }
    }

    fn sweep(first: u64, last: u64, failed: &[u64]) -> LineKind {
        LineKind::Simulated(Sweep { first, last, seconds: 60, failed: failed.to_vec(), ..Sweep::default() })
    }

    fn run(verdict: &str, recoveries: &[Option<u64>]) -> LineKind {
        LineKind::Real(Run {
            experiment: "leader-killed".into(),
            seed: 7,
            seconds: 60,
            nodes: 3,
            network: "network namespaces".into(),
            verdict: verdict.into(),
            reason: None,
            operations: 1_000,
            kills: 5,
            power_losses: 1,
            faults: BTreeMap::from([("kill leader".to_owned(), [5, 0, 0])]),
            operators: BTreeMap::new(),
            leader_kill_recoveries_ms: recoveries.to_vec(),
            replay: "jepsen run leader-killed --seed 7".into(),
        })
    }

    #[test]
    fn lines_are_appended_and_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docs/campaigns.jsonl");
        let lines = [line("a", sweep(1, 50, &[7])), line("b", run("ok", &[Some(900), None]))];
        for one in &lines {
            append(&path, one).unwrap();
        }
        assert_eq!(read(&path).unwrap(), lines);
    }

    #[test]
    fn torn_line_error_gives_its_number() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ledger");
        append(&path, &line("a", sweep(1, 1, &[]))).unwrap();
        let whole = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{whole}{}", &whole[..20])).unwrap();
        assert!(format!("{:#}", read(&path).unwrap_err()).contains("ledger: line 2"));
        let absent = read(&directory.path().join("absent")).unwrap_err();
        assert!(format!("{absent:#}").contains("cannot be read"), "{absent:#}");
    }

    #[test]
    fn lines_add_up_by_commit() {
        let mut dirty = line("b", sweep(1, 9, &[]));
        dirty.is_clean = false;
        let lines = [
            line("a", sweep(1, 50, &[7])),
            line("b", sweep(51, 100, &[])),
            line("b", run("ok", &[Some(1_000), Some(800), Some(1_200)])),
            line("b", run("violation", &[None])),
            dirty,
        ];
        let summary = format_totals(&lines);
        assert!(summary.starts_with("a\n  simulated: 50 seeds, 0.8 h, 1 failed\n    failed: [7]\n"), "{summary}");
        let of_b = &summary[summary.find("\nb\n").unwrap()..summary.find("all 5 lines, 1 of checkouts").unwrap()];
        for part in [
            "simulated: 50 seeds, 0.8 h, 0 failed",
            "real nodes: 2 runs, 120 s of faults: 1 ok, 1 violation",
            "2000 operations, 10 kill -9, 2 power losses",
            "median 1000 ms, p99 1200 ms, of 3, 1 never",
        ] {
            assert!(of_b.contains(part), "{part} is not in {of_b}");
        }
        assert!(summary[summary.find("all 5").unwrap()..].contains("simulated: 109 seeds"), "{summary}");
    }
}
