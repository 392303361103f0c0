//! `kvload suite`: runs a suite file and writes JSON lines, a report, plots and a document section.
//!
//! The file is expanded into plans and checked. For each stage all systems are started, every cell is run once per
//! repetition, driver by driver, and the systems are stopped.
//!
//! **Invariant.** Compared cases run interleaved on one machine, so noise affects all of them. An invalid (`void`) run
//! is repeated once, or for up to five attempts if the generator was at fault. After that it is reported and excluded
//! from all medians.

mod before;
mod budget;
mod document;
mod file;
mod machine;
mod report;
pub(crate) mod stats;

pub use file::{CaseConfig, LaunchSpec, OneOrMany, Suite};
pub use report::{cells as table, failures};
pub use stats::Spread;

use crate::{
    case::{CaseResult, CaseSpec, preload},
    drivers::{Driver, Target},
    groups::wait_until_hibernated,
    load::Load,
    targets::{
        ADAPTERS_CONFIG, Cluster, ClusterOptions, System, ap_keyspace_config, keyspace_with_leaders,
        range_keyspace_config,
    },
    workload::Operation,
};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use file::{Plan, Stage};
use kvorum_client::{Client, Options};
use serde::Serialize;
use stats::format_value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

/// Estimated overhead per cell: connecting, draining requests and waiting for the servers' deferred work.
const OVERHEAD_SECONDS: f64 = 0.8;

/// Estimated keys preloaded per second, including compaction, with all servers on one core.
const PRELOAD_KEYS_PER_SECOND: f64 = 10_000.0;

/// Preloading this many keys takes long enough to be announced.
const KEYS_ANNOUNCED: u64 = 1_000_000;

/// Arguments of `suite`.
#[derive(Args)]
pub struct SuiteArguments {
    /// The suite file (TOML); see benches/suites for examples.
    file: PathBuf,
    /// Output directory for cells.jsonl, report.md and the plots.
    #[arg(long, default_value = "kvload-results")]
    output: PathBuf,
    /// Replace the suite's section of this document, and write the plots to benches/plots in this checkout.
    #[arg(long)]
    document: Option<PathBuf>,
    /// Run only the cells with these names.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Override the suite's number of repetitions.
    #[arg(long)]
    repetitions: Option<usize>,
    /// Override the suite's measured seconds per cell.
    #[arg(long)]
    seconds: Option<f64>,
    /// Path of `kvd` (default: the suite's, or next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Run the preflight checks only.
    #[arg(long)]
    check: bool,
}

/// One run of one cell, written as a JSON line.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    pub name: String,
    pub repetition: usize,
    pub nodes: usize,
    pub shards: u32,
    /// Why the run is invalid, if it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub void: Option<String>,
    /// Why earlier attempts at it were invalid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repeated: Vec<String>,
    /// The requests that failed in those attempts.
    pub repeated_errors: u64,
    #[serde(flatten)]
    pub cell: CaseResult,
    /// The index of its plan.
    #[serde(skip)]
    pub plan: usize,
}

/// Runs a suite.
pub async fn run(arguments: SuiteArguments) -> Result<()> {
    let mut suite = Suite::read(&arguments.file)?;
    suite.repetitions = arguments.repetitions.unwrap_or(suite.repetitions);
    if let Some(seconds) = arguments.seconds {
        suite.seconds = seconds;
        for cell in &mut suite.cells {
            cell.seconds = None;
        }
    }
    if !arguments.only.is_empty() {
        suite.retain_cells(&arguments.only)?;
    }
    if let (Some(kvd), Some(launch)) = (&arguments.kvd, suite.peers.get_mut(&System::Kvorum)) {
        launch.program = Some(kvd.clone());
    }
    let plans = suite.plans()?;
    let data = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    if let Some(path) = &arguments.document {
        let text = fs::read_to_string(path).with_context(|| format!("{} cannot be read", path.display()))?;
        document::check(&text, &suite.name).with_context(|| path.display().to_string())?;
    }
    let load_before = machine::load_average();
    let found = before::preflight(&suite, &plans, &data).await?;
    let plans = runnable_plans(plans, &found);
    progress(&format!("{} cells, about {:.0} minutes", plans.len(), minutes(&suite, &plans)));
    if arguments.check {
        return Ok(());
    }
    fs::create_dir_all(&arguments.output).with_context(|| arguments.output.display().to_string())?;
    // A `kvd` given by path may have been built from any commit.
    let build = arguments.kvd.map_or_else(machine::commit, |kvd| format!("`{}`", kvd.display()));
    let versions = found.into_values().collect::<Vec<_>>().join(", ");
    let machine = machine::describe(&data);
    let only = if arguments.only.is_empty() { String::new() } else { format!(" --only {}", arguments.only.join(",")) };
    let command = format!("kvload suite {}{only}", arguments.file.display());
    // Writes the plots to `folder` and returns the report, which links to them under `link`.
    let page = |records: &[Record], folder: &Path, link: &str| -> Result<String> {
        let head = format!(
            "Kvorum is {build}; {versions}. {machine}; load average {load_before} at the beginning, {} at the end.",
            machine::load_average(),
        );
        let plots = report::plots(&suite, &plans, records);
        fs::create_dir_all(folder)?;
        plots.iter().try_for_each(|(name, svg)| fs::write(folder.join(name), svg))?;
        let names: Vec<&str> = plots.iter().map(|(name, _)| name.as_str()).collect();
        Ok(report::page(&suite, &plans, records, (&command, &head), (link, &names)))
    };
    let output = &arguments.output;
    let save_report = |records: &[Record]| {
        // Write and rename, so that a full disk leaves the previous report intact.
        let new = output.join("report.md.new");
        fs::write(&new, page(records, output, "")?)?;
        Ok(fs::rename(new, output.join("report.md"))?)
    };
    // Overwrite the report of any earlier run, so that it cannot be mistaken for this one's.
    save_report(&[])?;
    let records = measure(&suite, &plans, &data, Some(&output.join("cells.jsonl")), save_report).await?;
    println!("{}\n\n{}\n", report::cells(&plans, &records), report::budgets(&suite, &plans, &records));
    report::comparison(&plans, &records).iter().for_each(|table| println!("{table}\n"));
    println!("{}", report::failures(&records));
    println!("written to {}", output.display());
    if let Some(path) = &arguments.document {
        let part = page(&records, Path::new("benches/plots"), "../benches/plots/")?;
        fs::write(path, document::replace_section(&fs::read_to_string(path)?, &suite.name, &part)?)?;
    }
    Ok(())
}

/// Drops the plans of systems that are not installed, and those whose rate depends on them.
fn runnable_plans(plans: Vec<Plan>, found: &BTreeMap<System, String>) -> Vec<Plan> {
    let is_installed = |driver_label: &str| {
        file::DriverSpec::parse(driver_label)
            .is_ok_and(|driver_label| found.contains_key(&driver_label.driver.system()))
    };
    let runs = |plan: &Plan| {
        let needs = plan.share.as_ref().map(|(_, _, driver_label)| driver_label);
        if let Some(driver_label) = needs.filter(|driver_label| !is_installed(driver_label)) {
            progress(&format!(
                "skipping {} of {}: its rate is relative to {driver_label}, which is not installed",
                plan.driver_label, plan.cell
            ));
            return false;
        }
        is_installed(&plan.driver_label)
    };
    plans.into_iter().filter(runs).collect()
}

fn minutes(suite: &Suite, plans: &[Plan]) -> f64 {
    let repetition: f64 = plans.iter().map(|plan| suite.seconds_of(plan) + suite.warm_up + OVERHEAD_SECONDS).sum();
    let fills: BTreeSet<_> = plans.iter().map(|plan| (&plan.stage, plan.driver.system(), plan.workload.keys)).collect();
    let keys: f64 = fills.iter().map(|(_, _, keys)| *keys as f64).sum();
    (suite.repetitions as f64 * repetition + keys / PRELOAD_KEYS_PER_SECOND) / 60.0
}

/// A set of cells that are interleaved with each other through all their repetitions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Puts, mixes and scans.
    Writes,
    /// Only gets. Interleaved with writes, they would be charged for the flushes that follow those.
    Gets,
    /// Cells with a relative rate, which is known by then.
    Shares,
}

impl Pass {
    fn of(plan: &Plan) -> Pass {
        match (&plan.share, plan.workload.kind.is_only(Operation::Get)) {
            (Some(_), _) => Pass::Shares,
            (None, true) => Pass::Gets,
            (None, false) => Pass::Writes,
        }
    }
}

/// Runs every plan, one repetition at a time. Each record is appended to `output` at once, and `keep` is called with
/// all records after each repetition, so an interrupted run keeps its results.
pub async fn measure(
    suite: &Suite,
    plans: &[Plan],
    data: &Path,
    output: Option<&Path>,
    save_report: impl Fn(&[Record]) -> Result<()>,
) -> Result<Vec<Record>> {
    let mut output = output.map(|path| File::create(path).with_context(|| path.display().to_string())).transpose()?;
    if let Some(core) = suite.generator_core {
        crate::pin(core)?;
    }
    let mut records = Vec::new();
    for stage in plans.iter().map(|plan| &plan.stage).collect::<BTreeSet<_>>() {
        let here: Vec<(usize, &Plan)> = plans.iter().enumerate().filter(|(_, plan)| plan.stage == *stage).collect();
        let clusters = start(suite, stage, &here, data).await?;
        let mut running = RunningStage { clusters, preloaded: BTreeMap::new() };
        for pass in [Pass::Writes, Pass::Gets, Pass::Shares] {
            let now: Vec<(usize, Plan)> = here
                .iter()
                .filter(|(_, plan)| Pass::of(plan) == pass)
                .map(|(number, plan)| Ok((*number, with_resolved_rate(plan, plans, &records)?)))
                .collect::<Result<_>>()?;
            if now.is_empty() {
                continue;
            }
            for repetition in 1..=suite.repetitions {
                for (number, plan) in &now {
                    let record = match running.run(suite, plan, *number, repetition).await {
                        Ok(record) => record,
                        Err(reason) => {
                            // An exited member is a better explanation than the clients' errors.
                            running.clusters.values_mut().try_for_each(Cluster::check)?;
                            return Err(reason);
                        }
                    };
                    progress(&progress_line(suite, &record));
                    if let Some(output) = &mut output {
                        writeln!(output, "{}", serde_json::to_string(&record)?)?;
                    }
                    records.push(record);
                }
                save_report(&records)?;
            }
        }
    }
    Ok(records)
}

/// Resolves a relative rate from the records so far.
fn with_resolved_rate(plan: &Plan, plans: &[Plan], records: &[Record]) -> Result<Plan> {
    let (Some((share, cell, driver_label)), Load::Open { arrivals, clients, .. }) = (&plan.share, plan.load) else {
        return Ok(plan.clone());
    };
    let is_it = |record: &&Record| {
        let other = &plans[record.plan];
        record.void.is_none() && (&other.cell, &other.driver_label) == (cell, driver_label) && other.stage == plan.stage
    };
    let reached: Vec<f64> = records.iter().filter(is_it).map(|record| record.cell.operations_per_second).collect();
    if reached.is_empty() {
        bail!("cell {:?} needs the throughput of {driver_label} in {cell:?}, and every run of it was void", plan.cell);
    }
    // Round to two significant digits.
    let rate = share * Spread::of(reached).median;
    let unit = 10_f64.powf(rate.log10().floor() - 1.0);
    Ok(Plan { load: Load::Open { rate: (rate / unit).round() * unit, arrivals, clients }, ..plan.clone() })
}

fn progress_line(suite: &Suite, record: &Record) -> String {
    let Record { name, repetition, cell, void, .. } = record;
    let summary = match void {
        Some(reason) => format!("void: {reason}"),
        None => format!("{} ops/s, {}", format_value(cell.operations_per_second), cell.describe_latency()),
    };
    format!("{repetition}/{} {name}, {}: {summary}", suite.repetitions, cell.driver)
}

/// Starts every system that this stage's plans use.
async fn start(
    suite: &Suite,
    stage: &Stage,
    plans: &[(usize, &Plan)],
    data: &Path,
) -> Result<BTreeMap<System, Cluster>> {
    let mut clusters = BTreeMap::new();
    for system in plans.iter().map(|(_, plan)| plan.driver.system()).collect::<BTreeSet<_>>() {
        let LaunchSpec { program, first_port } = suite.peers.get(&system).cloned().unwrap_or_default();
        let core = suite.servers_core;
        let nodes = stage.nodes;
        let has_tls = stage.has_tls;
        let options = ClusterOptions { program, core, root: data.to_owned(), nodes, first_port, has_tls };
        let cluster = if system == System::Kvorum {
            let does = |is_it: fn(&Plan) -> bool| plans.iter().any(|(_, plan)| is_it(plan));
            let mut extra_config = String::new();
            if does(|plan| matches!(plan.driver, Driver::ApUnary | Driver::ApStream | Driver::ApResp)) {
                extra_config += &ap_keyspace_config(stage.shards);
            }
            if does(|plan| plan.workload.kind.includes(Operation::Scan)) {
                extra_config += range_keyspace_config();
            }
            if does(|plan| matches!(plan.driver, Driver::Http | Driver::Resp | Driver::ApResp)) {
                extra_config += ADAPTERS_CONFIG;
            }
            let cluster = Cluster::kvorum(&options, stage.shards, &(extra_config + &stage.config)).await?;
            if stage.is_hibernated {
                let target = cluster.target(Driver::Stream);
                let client = Client::connect_secure(target.endpoints, Options::default(), target.security).await?;
                wait_until_hibernated(&client).await?;
                progress("all CP shards have hibernated");
            }
            cluster
        } else {
            Cluster::of_system(system, &options).await?
        };
        clusters.insert(system, cluster);
    }
    Ok(clusters)
}

/// The most attempts when the generator lags. Noise on a shared machine lasts a few seconds.
const ATTEMPTS_MAX: usize = 5;

/// The running clusters of a stage and the data that they hold.
struct RunningStage {
    clusters: BTreeMap<System, Cluster>,
    /// The key count and value size preloaded into each keyspace.
    preloaded: BTreeMap<(System, String), (u64, usize)>,
}

impl RunningStage {
    async fn run(&mut self, suite: &Suite, plan: &Plan, number: usize, repetition: usize) -> Result<Record> {
        let system = plan.driver.system();
        let mut target = self.clusters[&system].target(plan.driver);
        if system == System::Kvorum && plan.workload.kind.includes(Operation::Scan) {
            "load-range".clone_into(&mut target.keyspace);
        }
        if let Some(leaders) = plan.leaders {
            target.keyspace = keyspace_with_leaders(&target, plan.stage.shards, leaders).await?;
        }
        let preload_errors =
            self.fill(&target, plan).await.with_context(|| format!("cell {:?}, {}", plan.cell, plan.driver_label))?;
        let spec = CaseSpec {
            workload: plan.workload,
            load: plan.load,
            warm_up: Duration::from_secs_f64(suite.warm_up),
            measured: Duration::from_secs_f64(suite.seconds_of(plan)),
        };
        let mut cell = CaseResult::measure(&target, &spec).await?;
        let mut repeated = Vec::new();
        let mut repeated_errors = 0;
        for attempt in 1..ATTEMPTS_MAX {
            let is_generators_fault = cell.operations > 0 && cell.errors.is_empty();
            let Some(reason) = cell.invalid_reason().filter(|_| attempt == 1 || is_generators_fault) else { break };
            progress(&format!("{}, {}: void, running again: {reason}", plan.cell, plan.driver_label));
            repeated.push(reason);
            repeated_errors += cell.failed_requests();
            cell = CaseResult::measure(&target, &spec).await?;
        }
        cell.warm_up_errors += preload_errors;
        cell.driver.clone_from(&plan.driver_label);
        let name = match plan.point {
            Some((parameter, point)) => format!("{} ({parameter} {point})", plan.cell),
            None => plan.cell.clone(),
        };
        let Stage { nodes, shards, .. } = plan.stage;
        let void = cell.invalid_reason();
        Ok(Record { name, repetition, nodes, shards, void, repeated, repeated_errors, cell, plan: number })
    }

    /// Preloads the plan's keys, unless they already exist with the same value size. Returns the failed requests.
    async fn fill(&mut self, target: &Target, plan: &Plan) -> Result<u64> {
        let preloaded = self.preloaded.entry((plan.driver.system(), target.keyspace.clone())).or_default();
        let wanted = (plan.workload.keys, plan.workload.value_bytes);
        let mut failed = 0;
        if preloaded.1 != wanted.1 || preloaded.0 < wanted.0 {
            if wanted.0 >= KEYS_ANNOUNCED {
                let minutes = wanted.0 as f64 / PRELOAD_KEYS_PER_SECOND / 60.0;
                progress(&format!(
                    "{}, {}: preloading {} keys, about {minutes:.0} minutes",
                    plan.cell, plan.driver_label, wanted.0
                ));
            }
            failed = preload(target, &plan.workload).await?;
            *preloaded = wanted;
        }
        Ok(failed)
    }
}

fn progress(what: &str) {
    eprintln!("{what}");
}
