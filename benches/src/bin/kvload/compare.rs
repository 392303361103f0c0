//! `kvload compare`: benchmarks Kvorum against one other system, with a suite built from flags.
//!
//! - `cp`: Kvorum (unary and stream) against etcd.
//! - `ap`: Kvorum (unary and stream, at one and quorum, and CP for reference) against a Redis primary with two
//!   replicas.

use crate::{
    suite::{CaseConfig, LaunchSpec, OneOrMany, Suite, failures, measure, table},
    targets::System,
};
use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use std::{collections::BTreeMap, path::PathBuf};

/// The keyspace mode, which also selects the other system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Raft-replicated, compared with etcd.
    Cp,
    /// Leaderless, compared with Redis.
    Ap,
}

/// What each client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Operation {
    Put,
    Get,
}

/// Client count and batch sizes of the pipelined cases against Redis.
const PIPELINED_CLIENTS: u64 = 50;
const PIPELINED_PUTS: u64 = 16;
const PIPELINED_GETS: u64 = 32;

/// Arguments of `compare`.
#[derive(Args)]
pub struct CompareArguments {
    /// Keyspace mode: cp is compared with etcd, ap with Redis.
    #[arg(long, value_enum, default_value = "cp")]
    mode: Mode,
    /// Client counts, one case each.
    #[arg(long, value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<u64>,
    /// Operations to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get")]
    operations: Vec<Operation>,
    /// Batch size. cp: adds a case of batched puts at 64 clients. ap: any value above 1 adds cases of 16 puts and 32
    /// gets per request at 50 clients. 1 disables these cases.
    #[arg(long, default_value_t = 64)]
    batch: u64,
    /// Shards of Kvorum's keyspace.
    #[arg(long, default_value_t = 1)]
    shards: u32,
    /// Measured seconds per case.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Warm-up seconds per case.
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    /// Number of repetitions.
    #[arg(long, default_value_t = 3)]
    repetitions: usize,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: u64,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Path of `etcd` or `redis-server` (default: found in PATH).
    #[arg(long)]
    peer: Option<PathBuf>,
    /// Measure only Kvorum.
    #[arg(long)]
    without_peer: bool,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Do not pin to cores. By default the servers share core 0 and the generator uses core 1.
    #[arg(long)]
    unpinned: bool,
    /// Write each result to this file as a JSON line.
    #[arg(long)]
    output: Option<PathBuf>,
}

/// Runs the comparison.
pub async fn run(arguments: CompareArguments) -> Result<()> {
    let suite = suite(&arguments);
    let plans = suite.plans()?;
    let data = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let records = measure(&suite, &plans, &data, arguments.output.as_deref(), |_| Ok(())).await?;
    println!("{}", table(&plans, &records));
    eprint!("{}", failures(&records));
    match records.iter().find_map(|record| Some((record, record.void.as_ref()?))) {
        Some((record, reason)) => bail!("{} by {} was void: {reason}", record.name, record.cell.driver),
        None => Ok(()),
    }
}

/// Builds the suite that the flags describe.
fn suite(arguments: &CompareArguments) -> Suite {
    let pinned = |core| (!arguments.unpinned).then_some(core);
    let other = if arguments.mode == Mode::Cp { System::Etcd } else { System::Redis };
    let mut peers = BTreeMap::from([(System::Kvorum, LaunchSpec { program: arguments.kvd.clone(), first_port: None })]);
    if !arguments.without_peer {
        peers.insert(other, LaunchSpec { program: arguments.peer.clone(), first_port: None });
    }
    let mut cells = Vec::new();
    for operation in &arguments.operations {
        cells.extend(arguments.clients.iter().map(|clients| case(arguments, *operation, *clients, 1)));
    }
    // A batch is atomic only within a shard, so it cannot be sent as one request to several shards.
    let is_batched = arguments.batch > 1 && (arguments.mode == Mode::Ap || arguments.shards == 1);
    for operation in arguments.operations.iter().filter(|_| is_batched) {
        match (arguments.mode, operation) {
            (Mode::Cp, Operation::Put) => cells.push(case(arguments, Operation::Put, 64, arguments.batch)),
            (Mode::Cp, Operation::Get) => {}
            (Mode::Ap, Operation::Put) => {
                cells.push(case(arguments, Operation::Put, PIPELINED_CLIENTS, PIPELINED_PUTS))
            }
            (Mode::Ap, Operation::Get) => {
                cells.push(case(arguments, Operation::Get, PIPELINED_CLIENTS, PIPELINED_GETS))
            }
        }
    }
    Suite {
        name: "compare".to_owned(),
        seconds: arguments.seconds,
        warm_up: arguments.warm_up,
        repetitions: arguments.repetitions,
        servers_core: pinned(0),
        generator_core: pinned(1),
        peers,
        cells,
        budgets: Vec::new(),
    }
}

fn case(arguments: &CompareArguments, operation: Operation, clients: u64, batch: u64) -> CaseConfig {
    let own: &[&str] = match (arguments.mode, operation, batch) {
        (Mode::Cp, ..) => &["unary", "stream"],
        // No puts at `one`: they reach a single replica, while Redis waits for two copies.
        (Mode::Ap, Operation::Put, 1) => &["stream", "ap-unary@quorum", "ap-stream@quorum"],
        (Mode::Ap, Operation::Put, _) => &["stream", "ap-stream@quorum"],
        (Mode::Ap, Operation::Get, 1) => {
            &["stream", "ap-unary@one", "ap-stream@one", "ap-unary@quorum", "ap-stream@quorum"]
        }
        (Mode::Ap, Operation::Get, _) => &["stream", "ap-stream@one", "ap-stream@quorum"],
    };
    let peer = if arguments.mode == Mode::Cp { "etcd" } else { "redis" };
    let drivers = own.iter().copied().chain((!arguments.without_peer).then_some(peer)).map(str::to_owned).collect();
    let workload = if operation == Operation::Put { "put" } else { "get" };
    let at_once = if batch > 1 { format!(", {batch} a request") } else { String::new() };
    CaseConfig {
        name: format!("{workload}, {clients} clients{at_once}"),
        workload: workload.to_owned(),
        drivers,
        against: None,
        rate: None,
        arrivals: crate::load::Arrivals::default(),
        distribution: None,
        clients: Some(OneOrMany::One(clients)),
        keys: Some(OneOrMany::One(arguments.keys)),
        value_bytes: Some(OneOrMany::One(arguments.value_bytes)),
        batch: Some(batch),
        nodes: None,
        tls: false,
        config: String::new(),
        idle_keyspaces: 0,
        hibernated: false,
        seconds: None,
        own_cluster: false,
        shards: Some(OneOrMany::One(u64::from(arguments.shards))),
    }
}
