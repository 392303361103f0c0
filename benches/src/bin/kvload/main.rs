//! # kvload: load on a whole cluster, and on its peers beside it
//!
//! ```text
//!   suite     a TOML file of peers and cells: starts everybody, runs every cell in turn, again and again
//!             ──▶ JSON lines, medians with their spread, ratios, promises judged, plots, a part of a document
//!   run       one cell on a cluster that is up ──▶ one JSON line
//!   compare   a suite made of flags: Kvorum beside etcd, or beside Redis for AP keyspaces
//!   calibrate each driver beside the native tool of its peer ──▶ is the driver what limits?
//!   groups    starts Kvorum with a thousand shards ──▶ memory, idle CPU, first requests, sixteen busy ones
//!   slow      starts Kvorum and makes one replica slow ──▶ what readers of an AP keyspace notice
//!   grow      starts Kvorum, fills it, adds a node, kills one ──▶ time, bytes moved, what callers saw meanwhile
//!
//!   workload.rs  what is asked  ┐
//!   load.rs      how fast       ├─▶ cell.rs ─▶ Caller (drivers/) ─▶ Target ◀─ Cluster (peers/)
//! ```
//!
//! **Invariant.** A ratio compares cells of one run on one machine, and is not printed when their ranges overlap.
//!
//! **Deliberately absent.** Several machines: the generator has one core, and whoever needs more of it is told so.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod accounting;
mod cache;
mod calibrate;
mod cell;
mod compare;
mod drivers;
mod groups;
mod grow;
mod load;
mod open_loop;
mod peers;
mod slow;
mod suite;
mod watch;
mod workload;

use anyhow::{Result, bail};
use cell::{CaseResult, CaseSpec, preload};
use clap::{Args, Parser, Subcommand};
use drivers::{Driver, Target};
use load::{Arrivals, Load, check_rate};
use std::{path::PathBuf, process::ExitCode, time::Duration};
use tokio::signal::unix::{SignalKind, signal};
use workload::{Distribution, Level, Mix, Operation, Workload};

/// Load generator for Kvorum and its peers.
#[derive(Parser)]
#[command(name = "kvload", version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a suite: starts every peer it names, measures every cell, and writes a report.
    Suite(suite::SuiteArguments),
    /// Puts load on a cluster that runs already, and prints one JSON line.
    Run(RunArguments),
    /// Starts Kvorum and etcd, or Redis, side by side and compares them.
    Compare(compare::CompareArguments),
    /// Starts each peer and compares its driver with the peer's own tool.
    Calibrate(calibrate::CalibrateArguments),
    /// Starts Kvorum and measures what many shards cost: idle, closed, busy.
    Groups(groups::GroupsArguments),
    /// Starts Kvorum, makes one replica slow and measures what readers of an AP keyspace notice.
    Slow(slow::SlowArguments),
    /// Starts Kvorum and etcd, and measures the CPU of many watchers and the memory of idle ones.
    Watch(watch::WatchArguments),
    /// Starts Kvorum, and measures each cache strategy and row cache policy under zipf.
    Cache(cache::CacheArguments),
    /// Starts Kvorum, adds a node and loses one, and measures how it fills up and heals.
    Grow(grow::GrowArguments),
}

#[derive(Args)]
struct RunArguments {
    /// Client addresses of the cluster, host:port, separated by commas; of Redis the primary first.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// How requests travel.
    #[arg(long, visible_alias = "transport", value_enum, default_value = "unary")]
    driver: Driver,
    /// Keyspace (of Kvorum).
    #[arg(long, default_value = "demo")]
    keyspace: String,
    /// What is asked for; without it the strongest there is. `one`, `quorum` and `all` are of ap keyspaces.
    #[arg(long, value_enum)]
    level: Option<Level>,
    /// What each client does: put, get, scan, or ycsb-a to ycsb-f.
    #[arg(long, visible_alias = "operation", default_value = "put", value_parser = Mix::parse)]
    workload: &'static Mix,
    /// Which keys; by default as the workload has it.
    #[arg(long, value_enum)]
    distribution: Option<Distribution>,
    /// Clients, each with one request under way.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Requests a second, whatever the answers do; without it, each client asks as soon as it is answered.
    #[arg(long)]
    rate: Option<f64>,
    /// When they are meant.
    #[arg(long, value_enum, default_value = "poisson", requires = "rate")]
    arrivals: Arrivals,
    /// Seconds that are measured.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Seconds before them that are not.
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    /// Different keys.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Bytes of a value.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Keys of one request. Puts: etcd sends them as one transaction, `unary` as one atomic batch, the others as many
    /// at once. Gets: etcd sends them as one transaction, the others as many at once.
    #[arg(long, default_value_t = 1)]
    batch: usize,
    /// Process ids of the servers, to charge their CPU time.
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // A request that is due comes from another thread, and must not wait behind a burst of answers.
    let runtime = match runtime.worker_threads(1).global_queue_interval(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        // Whoever is interrupted still stops what it has started.
        tokio::select! {
            biased;
            interrupted = interrupted() => interrupted,
            outcome = Box::pin(run(arguments.command)) => outcome,
        }
    });
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Suite(suite) => suite::run(suite).await,
        Command::Run(run) => run_one(run).await,
        Command::Compare(compare) => compare::run(compare).await,
        Command::Calibrate(calibrate) => calibrate::run(calibrate).await,
        Command::Watch(watch) => watch::run(watch).await,
        Command::Cache(cache) => cache::run(cache).await,
        Command::Slow(slow) => slow::run(slow).await,
        Command::Groups(groups) => groups::run(groups).await,
        Command::Grow(grow) => grow::run(grow).await,
    }
}

async fn interrupted() -> Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    bail!("interrupted")
}

async fn run_one(arguments: RunArguments) -> Result<()> {
    let (spec, target) = arguments.case_spec()?;
    if let Some(rate) = arguments.rate {
        check_rate(rate).await?;
    }
    if spec.workload.kind.mix.iter().any(|(operation, _)| *operation != Operation::Put) {
        preload(&target, &spec.workload).await?;
    }
    let cell = CaseResult::measure(&target, &spec).await?;
    println!("{}", serde_json::to_string(&cell)?);
    if let Some(reason) = cell.invalid_reason() {
        bail!("this run is void: {reason}");
    }
    Ok(())
}

impl RunArguments {
    fn case_spec(&self) -> Result<(CaseSpec, Target)> {
        if !(0.1..=3_600.0).contains(&self.seconds) || !(0.0..=600.0).contains(&self.warm_up) {
            bail!("--seconds is {} and --warm-up {}: 0.1 to 3,600 and 0 to 600", self.seconds, self.warm_up);
        }
        let workload = Workload {
            kind: self.workload,
            distribution: self.distribution.unwrap_or(self.workload.distribution),
            keys: self.keys,
            value_bytes: self.value_bytes,
            batch: self.batch,
            level: self.level,
        };
        // Who names a level of ap keyspaces has one.
        let is_leaderless = matches!(self.level, Some(Level::One | Level::Quorum | Level::All));
        let driver = match self.driver {
            Driver::Unary if is_leaderless => Driver::ApUnary,
            Driver::Stream if is_leaderless => Driver::ApStream,
            other => other,
        };
        let load = match self.rate {
            None => Load::Closed { clients: self.clients },
            Some(rate) => Load::Open { rate, arrivals: self.arrivals, clients: self.clients },
        };
        workload.check()?;
        load.check()?;
        driver.check(&workload)?;
        let target = Target {
            driver,
            endpoints: self.endpoints.clone(),
            keyspace: self.keyspace.clone(),
            server_pids: self.server_pids.clone(),
            metrics: Vec::new(),
        };
        let (warm_up, measured) = (Duration::from_secs_f64(self.warm_up), Duration::from_secs_f64(self.seconds));
        Ok((CaseSpec { workload, load, warm_up, measured }, target))
    }
}

/// A program beside this one, or on the path.
fn find_program(name: &str) -> PathBuf {
    let here = std::env::current_exe().ok().and_then(|path| path.parent().map(|folder| folder.join(name)));
    here.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from(name))
}

/// Puts this process on a core of its own: every thread there is, and with them those that they start.
fn pin(core: usize) -> Result<()> {
    let mut cores = rustix::thread::CpuSet::new();
    cores.set(core);
    for thread in std::fs::read_dir("/proc/self/task")? {
        let thread = thread?.file_name().to_string_lossy().parse().ok().and_then(rustix::thread::Pid::from_raw);
        if let Err(error) = rustix::thread::sched_setaffinity(thread, &cores) {
            bail!("core {core} cannot be had ({error}): a machine with one core measures without pinning");
        }
    }
    Ok(())
}

/// Puts this process on core 1; gives the core of the servers.
fn pin_generator() -> Result<usize> {
    pin(1)?;
    Ok(0)
}
