//! The `jepsen` command line: runs fault-injection tests and prints how to reproduce failures.

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use kvorum_jepsen::{
    campaign::command::{self as campaigns, Campaign},
    check::{
        Verdict,
        command::{self, CheckRequest, TxnFlags},
    },
    experiment::command as experiments,
    history::Format,
    planted::command::{self as planting, RANGES},
    real::{directory::HOME, network::NetworkKind},
    sim::{
        command as simulation,
        replay::{self, Options},
        scenario::features::Feature,
    },
};
use kvorum_storage::planted::{self, COMPILED_IN};
use std::{io::Write as _, ops::RangeInclusive, path::PathBuf, process::ExitCode, time::Duration};

/// Fault-injection tests for Kvorum.
#[derive(Parser)]
#[command(version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the deterministic simulation: crashes, message loss, clock skew and slow disks, all derived from a seed.
    Sim(Sim),
    /// Check a history file. Exit codes: 0 ok, 1 violation, 2 invalid file or options, 3 unknown, 4 vacuous.
    Check(Check),
    /// Inject faults into a cluster of real nodes on this machine and check its history. Exit codes: 0 ok, 1 violation,
    /// 2 no verdict, 3 unknown, 4 vacuous.
    Run(Run),
    /// Simulate many seeds, then run experiments in turn, appending each result to a ledger. Exits like `run`, with the
    /// worst result.
    Campaign(CampaignArguments),
    /// Show which seeds find each bug planted in this build (see `jepsen/planted.sh`). Exit codes: 0 if each is found
    /// in most seed ranges, 1 if one is not, 2 if there is no such bug.
    Planted(Planted),
    /// Summarize a ledger by commit.
    Ledger(LedgerArguments),
    /// List experiments, workloads, faults and probes.
    List,
    /// Stop the processes that killed runs left behind, and remove their data and networks.
    Clean(Clean),
}

#[derive(Args)]
struct Run {
    /// An experiment name from `jepsen list`, or a file.
    experiment: String,
    /// Override the experiment's fault duration, in seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Seed for faults and clients (default: random). The seed is printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Override the experiment's number of nodes.
    #[arg(long)]
    nodes: Option<u64>,
    /// Path of kvd (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Library preloaded into kvd for disk and clock faults (default: the one built with this program).
    #[arg(long)]
    shim: Option<PathBuf>,
    /// Directory for histories, logs and the report (default: a new one under .local/jepsen).
    #[arg(long)]
    out: Option<PathBuf>,
    /// Network between nodes and clients.
    #[arg(long, value_enum, default_value_t)]
    network: NetworkKind,
    /// Run real nodes with TLS, access control, audit and encryption at rest, while certificates and keys rotate.
    #[arg(long)]
    secure: bool,
}

#[derive(Args)]
struct CampaignArguments {
    /// Number or range of seeds to simulate: `50`, `100..150`; `0` for none.
    #[arg(long, default_value = "0", value_parser = parse_seeds_or_none)]
    seeds: SeedsOrNone,
    /// Duration of each simulation's fault phase, in simulated seconds.
    #[arg(long, default_value_t = replay::LENGTH.as_secs(), value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Give every simulated seed this feature, besides those that it draws.
    #[arg(long, value_enum)]
    scenario: Option<Feature>,
    /// Number of seeds to run in parallel (default: the number of CPUs).
    #[arg(long)]
    jobs: Option<usize>,
    /// Number of experiment runs on real nodes.
    #[arg(long, default_value_t = 0)]
    runs: u64,
    /// Experiments to run in turn, comma-separated (default: all of `jepsen list`).
    #[arg(long, value_delimiter = ',')]
    experiments: Vec<String>,
    /// Seed of the first run; later runs count up from it.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Fault duration of each run, in seconds.
    #[arg(long, default_value_t = 60)]
    run_seconds: u64,
    /// Path of kvd (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Library preloaded into kvd for disk and clock faults (default: the one built with this program).
    #[arg(long)]
    shim: Option<PathBuf>,
    /// Network between nodes and clients.
    #[arg(long, value_enum, default_value_t)]
    network: NetworkKind,
    /// Run real nodes with TLS, access control, audit and encryption at rest, while certificates and keys rotate.
    #[arg(long)]
    secure: bool,
    /// Ledger file. A line is appended for every fifty seeds and for every run.
    #[arg(long, default_value = default_ledger())]
    ledger: PathBuf,
}

#[derive(Args)]
struct LedgerArguments {
    /// Ledger file.
    #[arg(default_value = default_ledger())]
    file: PathBuf,
}

#[derive(Args)]
struct Planted {
    /// Only these bugs (default: all in this build, except those of `jepsen/planted-tests.txt`).
    #[arg(long = "bug", value_delimiter = ',')]
    bugs: Vec<String>,
    /// Seed ranges in which to search for each bug.
    #[arg(long, value_delimiter = ',', default_value = RANGES, value_parser = parse_seeds)]
    ranges: Vec<RangeInclusive<u64>>,
    /// Duration of each simulation's fault phase, in simulated seconds.
    #[arg(long, default_value_t = replay::LENGTH.as_secs(), value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Give every simulated seed this feature, besides those that it draws.
    #[arg(long, value_enum)]
    scenario: Option<Feature>,
    /// Number of seeds to run in parallel (default: the number of CPUs).
    #[arg(long)]
    jobs: Option<usize>,
}

/// The default ledger file. One that exists at the older default path stays in use.
fn default_ledger() -> &'static str {
    let older = "docs/campaigns.jsonl";
    if std::path::Path::new(older).exists() { older } else { "jepsen/results/campaigns.jsonl" }
}

#[derive(Args)]
struct Clean {
    /// A run's directory, or one that contains runs. Nodes that still run are found wherever their directory is.
    #[arg(long, default_value = HOME)]
    dir: PathBuf,
}

#[derive(Args)]
struct Check {
    /// The history: JSON Lines, Jepsen's EDN or JSON, or a log of Porcupine's test data.
    file: PathBuf,
    /// Models to check, comma-separated (default: inferred from the operations).
    #[arg(long = "model", value_delimiter = ',')]
    models: Vec<String>,
    /// Format of the file.
    #[arg(long, value_enum, default_value_t = FormatName::Auto)]
    format: FormatName,
    /// Write an HTML timeline to this file.
    #[arg(long)]
    html: Option<PathBuf>,
    /// Memory limit of searches; beyond it the verdict is unknown.
    #[arg(long, default_value = "1GiB", value_parser = kvorum_api::units::positive_size)]
    memory: u64,
    /// Time limit per model, in seconds; beyond it the verdict is unknown.
    #[arg(long)]
    seconds: Option<u64>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    #[command(flatten)]
    txn: TxnFlags,
}

#[derive(Clone, Copy, ValueEnum)]
enum FormatName {
    Auto,
    Jsonl,
    Edn,
    PorcupineEtcd,
    PorcupineKv,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Text,
    Json,
}

#[derive(Args)]
struct Sim {
    /// A single seed to run.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Number or range of seeds to run: `50`, `100..150`.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Option<RangeInclusive<u64>>,
    /// Duration of the fault phase, in simulated seconds.
    #[arg(long, default_value_t = replay::LENGTH.as_secs(), value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Give every simulated seed this feature, besides those that it draws.
    #[arg(long, value_enum)]
    scenario: Option<Feature>,
    /// Run each seed once, instead of twice to check determinism.
    #[arg(long)]
    once: bool,
    /// Directory for the client history (history.jsonl); with several seeds, one subdirectory each.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Number of seeds to run in parallel, each in its own process (default: the number of CPUs).
    #[arg(long)]
    jobs: Option<usize>,
    /// Internal: run under the resource limits of a parallel job, with this CPU time limit.
    #[arg(long, hide = true)]
    cpu_seconds_max: Option<u64>,
    /// Print every event to stderr, and the nodes' logs as selected by `RUST_LOG`.
    #[arg(long)]
    trace: bool,
}

/// Which seeds to run.
enum Seeds {
    One(u64),
    Many(RangeInclusive<u64>),
}

pub fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Err(unknown) = planted::active() {
        return Ok(report(Err(unknown.into())));
    }
    match arguments.command {
        Command::Sim(sim) => simulate(&sim),
        Command::Check(check) => Ok(check_history(check)),
        Command::Run(run) => Ok(run_on_real_nodes(run)),
        Command::Campaign(arguments) => Ok(campaign(arguments)),
        Command::Planted(arguments) => Ok(find_planted_bugs(arguments)),
        Command::Ledger(LedgerArguments { file }) => {
            Ok(report(campaigns::totals(&file).map(|text| (text, Verdict::Ok))))
        }
        Command::List => {
            print_line(&experiments::list());
            Ok(ExitCode::SUCCESS)
        }
        Command::Clean(clean) => {
            let cleaned = experiments::clean_up(&clean.dir)?;
            print_line(&format!("{cleaned} killed runs cleaned up"));
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Runs `jepsen check`.
fn check_history(check: Check) -> ExitCode {
    let format = match check.format {
        FormatName::Auto => Format::Auto,
        FormatName::Jsonl => Format::Jsonl,
        FormatName::Edn => Format::Edn,
        FormatName::PorcupineEtcd => Format::PorcupineEtcd,
        FormatName::PorcupineKv => Format::PorcupineKv,
    };
    let request = CheckRequest {
        file: check.file,
        models: check.models,
        format,
        html: check.html,
        memory_bytes_max: check.memory,
        time_max: check.seconds.map(Duration::from_secs),
        is_json: check.output == Output::Json,
        txn: check.txn,
    };
    report(command::run(&request).map(|outcome| (outcome.text, outcome.verdict)))
}

/// Prints the result and returns the verdict's exit code. A harness error exits with 2, so it cannot be mistaken for a
/// verdict.
fn report(outcome: Result<(String, Verdict)>) -> ExitCode {
    match outcome {
        Ok((text, verdict)) => {
            print_line(&text);
            ExitCode::from(verdict.exit_code())
        }
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs `jepsen run`.
fn run_on_real_nodes(run: Run) -> ExitCode {
    let Run { experiment, seconds, seed, nodes, kvd, shim, out, network, secure } = run;
    let spec = experiments::RunArgs { experiment, seconds, seed, nodes, kvd, shim, out, network, is_secure: secure };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let outcome = runtime
        .context("cannot start the async runtime")
        .and_then(|runtime| runtime.block_on(experiments::run_experiment(&spec)));
    report(outcome.map(|outcome| (outcome.text, outcome.verdict)))
}

/// Runs `jepsen campaign`. If any run has no verdict, all results are printed and the exit code is 2.
fn campaign(arguments: CampaignArguments) -> ExitCode {
    let options =
        Options { length: Duration::from_secs(arguments.seconds), prints: false, scenario: arguments.scenario };
    let campaign = Campaign {
        seeds: arguments.seeds.0,
        simulation: simulation::Request { options, is_once: true, out: None },
        jobs: arguments.jobs.unwrap_or_else(simulation::jobs),
        runs: arguments.runs,
        experiments: arguments.experiments,
        first_seed: arguments.first_seed,
        run_seconds: arguments.run_seconds,
        kvd: arguments.kvd,
        shim: arguments.shim,
        network: arguments.network,
        is_secure: arguments.secure,
        ledger: arguments.ledger,
    };
    if campaign.seeds.is_none() && campaign.runs == 0 {
        return report(Err(anyhow!("nothing to do: pass --seeds to simulate or --runs to test real nodes")));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let done = runtime
        .context("cannot start the async runtime")
        .and_then(|runtime| runtime.block_on(campaigns::run(&campaign, &print_line)));
    match done {
        Ok((text, Some(verdict))) => report(Ok((text, verdict))),
        Ok((text, None)) => {
            print_line(&text);
            report(Err(anyhow!("some runs have no verdict: see above")))
        }
        Err(error) => report(Err(error)),
    }
}

/// Runs `jepsen planted`. A bug that is not found is a failure of the harness.
fn find_planted_bugs(arguments: Planted) -> ExitCode {
    let options =
        Options { length: Duration::from_secs(arguments.seconds), prints: false, scenario: arguments.scenario };
    let request = planting::Request {
        bugs: arguments.bugs,
        ranges: arguments.ranges,
        simulation: simulation::Request { options, is_once: true, out: None },
        jobs: arguments.jobs.unwrap_or_else(simulation::jobs),
    };
    match planting::run(&request, COMPILED_IN, &print_line) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => report(Err(error)),
    }
}

fn simulate(sim: &Sim) -> Result<ExitCode> {
    if sim.trace && std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).without_time().init();
    }
    let options = Options { length: Duration::from_secs(sim.seconds), prints: sim.trace, scenario: sim.scenario };
    let seeds = match (sim.seed, &sim.seeds) {
        (Some(seed), _) => Seeds::One(seed),
        (None, Some(seeds)) => Seeds::Many(seeds.clone()),
        (None, None) => bail!("name a seed with --seed, or several with --seeds"),
    };
    let request = simulation::Request { options, is_once: sim.once, out: sim.out.clone() };
    let is_clean = match seeds {
        Seeds::One(seed) => {
            let limits = sim.cpu_seconds_max.map(|cpu_s_max| simulation::Limits { cpu_s_max });
            simulation::run_seed(seed, &request, limits, &print_line)?
        }
        Seeds::Many(seeds) => {
            let jobs = sim.jobs.unwrap_or_else(simulation::jobs);
            simulation::run_seeds(seeds, &request, jobs, &print_line)?.failed.is_empty()
        }
    };
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Seeds, if any.
#[derive(Clone)]
struct SeedsOrNone(Option<RangeInclusive<u64>>);

fn parse_seeds_or_none(text: &str) -> Result<SeedsOrNone> {
    if text == "0" { Ok(SeedsOrNone(None)) } else { parse_seeds(text).map(|seeds| SeedsOrNone(Some(seeds))) }
}

/// `5` is 1 to 5, `7..9` is 7 and 8.
fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>> {
    let number = |text: &str| text.parse::<u64>().with_context(|| format!("{text:?} is not a number"));
    match text.split_once("..") {
        None => match number(text)? {
            0 => bail!("0 names no seed: write a count such as 50, or a range such as 100..150"),
            count => Ok(1..=count),
        },
        Some((first, end)) => {
            let first = number(first)?;
            let end = number(end)?;
            if end <= first {
                bail!("{text:?} names no seed: the end of a range is exclusive");
            }
            Ok(first..=end - 1)
        }
    }
}

/// A closed pipe, as after `| head`, must not replace the exit code with a panic's.
fn print_line(text: &str) {
    let _ = std::io::stdout().write_all(format!("{text}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_as_count_or_range() {
        assert_eq!(parse_seeds("5").unwrap(), 1..=5);
        assert_eq!(parse_seeds("7..9").unwrap(), 7..=8);
        assert!(parse_seeds("9..9").is_err());
        assert!(parse_seeds("0").is_err());
        assert!(parse_seeds("x").is_err());
    }

    fn planted(arguments: &[&str]) -> Result<Planted, clap::Error> {
        let arguments = ["jepsen", "planted"].iter().chain(arguments);
        Arguments::try_parse_from(arguments).map(|arguments| match arguments.command {
            Command::Planted(planted) => planted,
            _ => unreachable!("the subcommand is `planted`"),
        })
    }

    #[test]
    fn planted_defaults_to_three_seed_ranges() {
        assert_eq!(planted(&[]).unwrap().ranges, [1..=200, 1001..=1200, 2001..=2200]);
        let narrow = planted(&["--ranges", "5..7,9..10", "--bug", "a,b", "--bug", "c", "--seconds", "3"]).unwrap();
        assert_eq!(narrow.ranges, [5..=6, 9..=9]);
        assert_eq!(narrow.bugs, ["a", "b", "c"]);
        assert_eq!(narrow.seconds, 3);
        for wrong in ["7..5", "1..5;7..9", "", "a..b", "1..5,"] {
            assert!(planted(&["--ranges", wrong]).is_err(), "{wrong:?}");
        }
        assert!(planted(&["--seconds", "0"]).is_err());
    }
}
