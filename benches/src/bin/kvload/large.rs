//! `kvload large`: data larger than memory. Fills a cluster, runs YCSB on it, and restarts a node.
//!
//! Kvorum has its default memory and eight range shards. Both systems get the keys in the same scattered order, which
//! is the hard case for an LSM tree. They run one after the other, each with all members on one core.

use crate::{
    case::{CaseResult, CaseSpec},
    drivers::{Driver, Target, key},
    load::Load,
    pin_generator,
    process_stats::{peak_resident_bytes, wait_until_idle},
    suite::stats::format_value,
    targets::{Cluster, ClusterOptions, System, parse_leaders, placement_of, set_leaders},
    workload::Workload,
};
use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use comfy_table::{Table, presets::ASCII_MARKDOWN};
use kvorum_api::ReadLevel;
use kvorum_client::{Client, Options, Routing, admin::LeaderMode};
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep, timeout};

const SHARDS: u64 = 8;
const KEYSPACE: &str = "load-range";

/// Concurrent writers of the fill, and the keys of each request.
const WRITERS: usize = 16;
const BATCH: u64 = 64;

/// The fill's rate is reported for this many equal parts.
const PARTS: u64 = 10;

/// A prime above any key count: multiplying by it permutes the keys.
const SCATTER: u128 = 2_654_435_761;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `large`.
#[derive(Args)]
pub struct LargeArguments {
    /// Number of keys, with values of 256 bytes. Three members need up to 2 KB of disk for each.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1_000..=1_000_000_000))]
    keys: u64,
    /// Measured seconds per workload.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// The systems to measure: `stream` for Kvorum, and `etcd`.
    #[arg(long, value_delimiter = ',', default_value = "stream,etcd", value_parser = ["stream", "etcd"])]
    drivers: Vec<String>,
    /// Where Kvorum has its leaders. All workloads run with each setting in turn, and the fill with the first
    /// [default: auto,spread].
    #[arg(long, value_delimiter = ',', value_parser = parse_leaders)]
    leaders: Vec<LeaderMode>,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// One workload on one system.
struct Row {
    /// The system, and where it had its leaders.
    name: String,
    result: CaseResult,
}

pub async fn run(mut arguments: LargeArguments) -> Result<()> {
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let core = Some(pin_generator()?);
    let has_kvorum = arguments.drivers.iter().any(|driver| driver == "stream");
    anyhow::ensure!(has_kvorum || arguments.kvd.is_none(), "--kvd has no effect without `stream` in --drivers");
    anyhow::ensure!(
        has_kvorum || arguments.leaders.is_empty(),
        "--leaders has no effect without `stream` in --drivers"
    );
    if arguments.leaders.is_empty() {
        arguments.leaders = vec![LeaderMode::Auto, LeaderMode::Spread];
    }
    for driver in &arguments.drivers {
        let (system, program) =
            if driver == "etcd" { (System::Etcd, None) } else { (System::Kvorum, arguments.kvd.as_deref()) };
        let missing = || format!("{} cannot be started: {}", system.name(), system.install_command());
        println!("{}", system.version(program).with_context(missing)?);
    }
    let mut rows = Vec::new();
    for driver in &arguments.drivers {
        if driver == "etcd" {
            let cluster = Cluster::of_system(System::Etcd, &ClusterOptions::three(None, core, &root)).await?;
            rows.extend(measure(&cluster.target(Driver::Etcd), &arguments, &[None]).await?);
            continue;
        }
        let splits =
            (1..SHARDS).map(|shard| format!("{:?}", String::from_utf8_lossy(&key(shard * arguments.keys / SHARDS))));
        let splits = splits.collect::<Vec<_>>().join(", ");
        let config = format!("[[keyspaces]]\nname = \"{KEYSPACE}\"\nsplit = \"off\"\nsplit_at = [{splits}]\n");
        let mut cluster =
            Cluster::kvorum(&ClusterOptions::three(arguments.kvd.clone(), core, &root), 1, &config).await?;
        let target = Target { keyspace: KEYSPACE.to_owned(), ..cluster.target(Driver::Stream) };
        let settings: Vec<Option<LeaderMode>> = arguments.leaders.iter().copied().map(Some).collect();
        rows.extend(measure(&target, &arguments, &settings).await?);
        let name = arrange(&target, settings[0]).await?;
        let took = timeout(SETTLE_TIMEOUT, restart(&mut cluster, arguments.keys)).await;
        let took = took.context("the restarted node did not catch up")??;
        println!("{name}: kill -9, until the node serves current data of every shard: {:.1} s", took.as_secs_f64());
    }
    rows.sort_by_key(|row| row.result.workload);
    println!("\nOne run each:\n\n{}", table(&rows));
    Ok(())
}

fn table(rows: &[Row]) -> Table {
    let per_cpu = |row: &Row| row.result.operations_per_server_cpu_second.unwrap_or_default();
    let is_etcd = |row: &Row| row.name == System::Etcd.name();
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    table.set_header(["workload", "system", "ops/s", "p99 µs", "ops per server CPU s", "times etcd's", "errors"]);
    for row in rows {
        let times = match rows.iter().find(|other| is_etcd(other) && other.result.workload == row.result.workload) {
            Some(etcd) if !is_etcd(row) => format_value(per_cpu(row) / per_cpu(etcd)),
            _ => String::new(),
        };
        table.add_row([
            row.result.workload.to_owned(),
            row.name.clone(),
            format_value(row.result.operations_per_second),
            row.result.p99_us.to_string(),
            format_value(per_cpu(row)),
            times,
            row.result.failed_requests().to_string(),
        ]);
    }
    table
}

/// Moves the leaders, if the system has that setting. Returns the name for its lines.
async fn arrange(target: &Target, leaders: Option<LeaderMode>) -> Result<String> {
    let name = target.driver.system().name();
    let Some(leaders) = leaders else { return Ok(name.to_owned()) };
    set_leaders(target, leaders).await?;
    Ok(format!("{name}, leaders {leaders}"))
}

async fn measure(target: &Target, arguments: &LargeArguments, settings: &[Option<LeaderMode>]) -> Result<Vec<Row>> {
    let name = arrange(target, settings[0]).await?;
    let keys = arguments.keys;
    for part in 0..PARTS {
        let started = Instant::now();
        let range = part * keys / PARTS..(part + 1) * keys / PARTS;
        let filled = fill(target, range.clone(), keys).await?;
        let rate = format_value((range.end - range.start) as f64 / started.elapsed().as_secs_f64());
        let longest_ms = filled.max_us / 1_000;
        let errors = filled.describe_errors();
        println!("{name}: fill to {} keys: {rate} a second, longest write {longest_ms} ms{errors}", range.end);
    }
    wait_until_idle(&target.server_pids, SETTLE_TIMEOUT).await?;
    let mut rows = Vec::new();
    // Changing the setting between workloads would keep `auto` from seeing a lasting load.
    for leaders in settings {
        for mix in ["ycsb-c", "ycsb-b", "ycsb-e", "ycsb-a"] {
            let workload = Workload { keys, ..Workload::plain(mix)? };
            let measured = Duration::from_secs(arguments.seconds);
            let spec = CaseSpec { workload, load: Load::Closed { clients: 64 }, warm_up: measured / 4, measured };
            let mut name = arrange(target, *leaders).await?;
            let result = CaseResult::measure(target, &spec).await?;
            if *leaders == Some(LeaderMode::Auto) && placement_of(target).await?.is_spread_by_load {
                name.push_str(" (spread by load)");
            }
            result.invalid_reason().map_or(Ok(()), |reason| Err(anyhow!("{mix} on {name} is invalid: {reason}")))?;
            let per_cpu = format_value(result.operations_per_server_cpu_second.unwrap_or_default());
            let rate = format_value(result.operations_per_second);
            println!("{name}: {mix}: {rate} a second, {per_cpu} per server CPU second, {}", result.describe_latency());
            rows.push(Row { name, result });
        }
    }
    let name = target.driver.system().name();
    let peaks = target.server_pids.iter().map(|pid| peak_resident_bytes(*pid)).collect::<Result<Vec<_>>>()?;
    let caveat = if target.driver == Driver::Etcd { ", including its mapped database file" } else { "" };
    println!("{name}: peak resident memory of a member: {} MiB{caveat}", peaks.into_iter().max().unwrap_or(0) >> 20);
    Ok(rows)
}

/// Writes one part of `keys` keys. Returns the longest time that a request took, and the failed attempts.
async fn fill(target: &Target, range: std::ops::Range<u64>, keys: u64) -> Result<CaseResult> {
    let workload = Workload { batch: BATCH as usize, ..Workload::plain("put")? };
    let writers = target.callers(&workload, WRITERS).await?.into_iter().enumerate().map(|(number, mut caller)| {
        let range = range.clone();
        async move {
            let mut longest = Duration::ZERO;
            let mut failures = Vec::new();
            for first in (range.start + number as u64 * BATCH..range.end).step_by(WRITERS * BATCH as usize) {
                let scatter = |number| (u128::from(number) * SCATTER % u128::from(keys)) as u64;
                let batch: Vec<u64> = (first..range.end.min(first + BATCH)).map(scatter).collect();
                let started = Instant::now();
                // A failed attempt counts as a stall.
                while let Err(reason) = caller.put(&batch).await {
                    anyhow::ensure!(started.elapsed() < SETTLE_TIMEOUT, "the fill made no progress: {reason}");
                    failures.push(reason);
                    sleep(Duration::from_millis(50)).await;
                }
                longest = longest.max(started.elapsed());
            }
            anyhow::Ok((longest, failures))
        }
    });
    let mut result = CaseResult::default();
    for (longest, failures) in futures::future::try_join_all(writers).await? {
        result.max_us = result.max_us.max(longest.as_micros() as u64);
        for reason in failures {
            *result.errors.entry(reason).or_default() += 1;
        }
    }
    Ok(result)
}

/// Kills and starts the first node. Returns the time until it has itself served a fresh read of every shard.
async fn restart(cluster: &mut Cluster, keys: u64) -> Result<Duration> {
    let started = Instant::now();
    cluster.restart(0)?;
    let client = Client::new([&cluster.endpoints[0]], Options::default())?.with_routing(Routing::Endpoints);
    let keyspace = client.keyspace(KEYSPACE).with_level(ReadLevel::Bounded(Duration::from_millis(500)));
    for shard in 0..SHARDS {
        while !keyspace.get(key(shard * keys / SHARDS)).await.is_ok_and(|found| found.receipt.node.0 == 1) {
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(started.elapsed())
}
