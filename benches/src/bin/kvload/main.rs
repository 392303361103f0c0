//! `kvload`: a load generator that benchmarks Kvorum clusters, alone or against etcd and Redis.
//!
//! The subcommands are listed in `Command`. A benchmark case combines a workload (which operations and keys) with a
//! load (closed or open loop), and sends it through a driver to a cluster.
//!
//! **Invariant.** A ratio compares cases of one run on one machine, and is not printed if their ranges overlap.
//!
//! The generator runs on one core of one machine; rates that need more are rejected.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod cache;
mod calibrate;
mod case;
mod compare;
mod drivers;
mod failover;
mod features;
mod groups;
mod grow;
mod large;
mod load;
mod open_loop;
mod process_stats;
mod slow;
mod suite;
mod targets;
mod watch;
mod workload;

use anyhow::{Result, bail};
use case::{CaseResult, CaseSpec, preload};
use clap::{Args, Parser, Subcommand};
use drivers::{Driver, Target};
use kvorum_client::Security;
use load::{Arrivals, Load, check_rate};
use std::{path::PathBuf, process::ExitCode, time::Duration};
use tokio::signal::unix::{SignalKind, signal};
use workload::{Distribution, Level, Mix, Operation, Workload};

/// Load generator for Kvorum, etcd and Redis.
#[derive(Parser)]
#[command(name = "kvload", version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a suite file: start its systems, measure every case and write a report.
    Suite(suite::SuiteArguments),
    /// Load a running cluster and print one JSON line.
    Run(RunArguments),
    /// Start Kvorum and etcd or Redis, and compare them.
    Compare(compare::CompareArguments),
    /// Compare the etcd and Redis drivers with those systems' own benchmark tools.
    Calibrate(calibrate::CalibrateArguments),
    /// Measure the cost of many shards: idle, waking from hibernation, and busy.
    Groups(groups::GroupsArguments),
    /// Measure how one slow replica affects reads of an AP keyspace.
    Slow(slow::SlowArguments),
    /// Measure the CPU of many watchers and the memory of idle ones, for Kvorum and etcd.
    Watch(watch::WatchArguments),
    /// Measure each cache strategy and row cache policy under a Zipf distribution.
    Cache(cache::CacheArguments),
    /// Measure rebalancing under load when a node joins and when one fails.
    Grow(grow::GrowArguments),
    /// Kill or pause the leader, and measure the time until the next acknowledged write, for Kvorum and etcd.
    Failover(failover::FailoverArguments),
    /// Fill Kvorum with more data than its memory holds, restart a node, and run YCSB beside etcd.
    Large(large::LargeArguments),
    /// Run the Rust client's jobs for `benches/features`: one JSON line for each, from a pipe.
    Features(features::FeaturesArguments),
}

#[derive(Args)]
struct RunArguments {
    /// Client addresses (host:port), comma-separated; for Redis, the primary first.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// For `http`, `resp` and `ap-resp`: the nodes' HTTP or Redis addresses, in the order of --endpoints. The keyspace
    /// must be Redis database 0 for `resp`, and 1 for `ap-resp`.
    #[arg(long, value_delimiter = ',')]
    adapters: Vec<String>,
    /// System and protocol to use.
    #[arg(long, visible_alias = "transport", value_enum, default_value = "unary")]
    driver: Driver,
    /// Keyspace (Kvorum only).
    #[arg(long, default_value = "demo")]
    keyspace: String,
    /// Consistency level (default: the driver's strongest). `one`, `quorum` and `all` are for AP keyspaces.
    #[arg(long, value_enum)]
    level: Option<Level>,
    /// What each client does: put, get, scan, ycsb-a to ycsb-f, the transactions transfer and swap, or Redis' hset,
    /// lpush and rate-limit.
    #[arg(long, visible_alias = "operation", default_value = "put", value_parser = Mix::parse)]
    workload: &'static Mix,
    /// Key distribution (default: the workload's).
    #[arg(long, value_enum)]
    distribution: Option<Distribution>,
    /// Number of clients, each with one request in flight.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Requests per second (open loop). Without it, each client sends as soon as it gets a response.
    #[arg(long)]
    rate: Option<f64>,
    /// Arrival process of the open loop.
    #[arg(long, value_enum, default_value = "poisson", requires = "rate")]
    arrivals: Arrivals,
    /// Measured seconds.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Warm-up seconds.
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Keys per request. etcd sends them as one transaction and `unary` sends puts as one atomic batch; otherwise they
    /// are sent concurrently.
    #[arg(long, default_value_t = 1)]
    batch: usize,
    /// Process ids of the servers, to measure their CPU time.
    #[arg(long, value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Connect with TLS, and trust the CAs in this PEM file (Kvorum only).
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Sign in with this PEM client certificate.
    #[arg(long, value_name = "FILE", requires_all = ["cacert", "key_file"])]
    cert: Option<PathBuf>,
    /// The private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key_file: Option<PathBuf>,
    /// Sign in with this token (Kvorum only).
    #[arg(long, env = "KVLOAD_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // Due requests are queued from another thread and must not wait behind a burst of responses.
    let runtime = match runtime.worker_threads(1).global_queue_interval(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        // On a signal the command's future is dropped, which stops the servers that it started.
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
        Command::Failover(failover) => failover::run(failover).await,
        Command::Large(large) => large::run(large).await,
        Command::Features(features) => features::run(features).await,
    }
}

async fn interrupted() -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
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
    let mut preload_errors = 0;
    if spec.workload.kind.mix.iter().any(|(operation, _)| *operation != Operation::Put) {
        preload_errors = preload(&target, &spec.workload).await?;
    }
    let mut cell = CaseResult::measure(&target, &spec).await?;
    cell.warm_up_errors += preload_errors;
    println!("{}", serde_json::to_string(&cell)?);
    if let Some(reason) = cell.invalid_reason() {
        bail!("this run is void: {reason}");
    }
    Ok(())
}

impl RunArguments {
    fn security(&self) -> Result<Security> {
        if self.driver.system() != targets::System::Kvorum && (self.cacert.is_some() || self.token.is_some()) {
            bail!("--cacert and --token are for Kvorum's drivers: leave them out for {}", self.driver.name());
        }
        let mut security = self.token.iter().fold(Security::default(), Security::token);
        if let Some(path) = &self.cacert {
            security = security.ca_file(path)?;
        }
        if let Some((certificate, key)) = self.cert.as_ref().zip(self.key_file.as_ref()) {
            security = security.identity_files(certificate, key)?;
        }
        Ok(security)
    }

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
        // An AP level implies an AP keyspace.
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
        let needs_adapters = matches!(driver, Driver::Http | Driver::Resp | Driver::ApResp);
        if needs_adapters && self.adapters.len() != self.endpoints.len() {
            bail!("{} needs --adapters, with one address for each of --endpoints", driver.name());
        }
        if !needs_adapters && !self.adapters.is_empty() {
            bail!("--adapters is for http, resp and ap-resp: leave it out for {}", driver.name());
        }
        let mut adapters = std::collections::BTreeMap::new();
        for (endpoint, address) in self.endpoints.iter().zip(&self.adapters) {
            // The driver uses only the one of its protocol.
            adapters.insert(endpoint.clone(), (address.clone(), address.clone()));
        }
        let target = Target {
            adapters,
            driver,
            endpoints: self.endpoints.clone(),
            keyspace: self.keyspace.clone(),
            server_pids: self.server_pids.clone(),
            security: self.security()?,
            metrics: Vec::new(),
        };
        let warm_up = Duration::from_secs_f64(self.warm_up);
        let measured = Duration::from_secs_f64(self.seconds);
        Ok((CaseSpec { workload, load, warm_up, measured }, target))
    }
}

/// The path of a program next to this one, or else its bare name for a PATH lookup.
fn find_program(name: &str) -> PathBuf {
    let here = std::env::current_exe().ok().and_then(|path| path.parent().map(|folder| folder.join(name)));
    here.filter(|path| path.exists()).unwrap_or_else(|| PathBuf::from(name))
}

/// Pins all threads of this process to `core`; new threads inherit that.
fn pin(core: usize) -> Result<()> {
    let mut cores = rustix::thread::CpuSet::new();
    cores.set(core);
    for thread in std::fs::read_dir("/proc/self/task")? {
        let thread = thread?.file_name().to_string_lossy().parse().ok().and_then(rustix::thread::Pid::from_raw);
        if let Err(error) = rustix::thread::sched_setaffinity(thread, &cores) {
            bail!("cannot pin to core {core} ({error}): on a machine with one core, run without pinning");
        }
    }
    Ok(())
}

/// Pins this process to core 1 and returns the core for the servers.
fn pin_generator() -> Result<usize> {
    pin(1)?;
    Ok(0)
}
