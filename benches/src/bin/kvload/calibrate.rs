//! Calibration: checks that kvload's drivers are not the bottleneck, by comparing each with the system's own benchmark
//! tool.
//!
//! The native tool and the driver run alternately with the same operation, clients and sizes, both on the generator's
//! core and against the same servers. The command fails if a driver reaches less than [`SHARE_MIN`] of the tool's
//! throughput.
//!
//! Kvorum's load tool is this one, so its drivers are not calibrated.

use crate::{
    case::{CaseResult, CaseSpec, preload},
    drivers::{Driver, Target},
    load::Load,
    pin_generator,
    suite::Spread,
    targets::{Cluster, ClusterOptions, System},
    workload::Workload,
};
use anyhow::{Context as _, Result, bail};
use clap::Args;
use std::{path::PathBuf, process::Stdio, time::Duration};
use tokio::process::Command;

/// The fraction of the native tool's throughput that a driver must reach.
const SHARE_MIN: f64 = 0.9;

/// The client count of `etcdctl check perf --load l`, and its key plus value size minus the size of kvload's keys.
const ETCD_CLIENTS: usize = 500;
const ETCD_VALUE_BYTES: usize = 256 + 1_024 - 16;

/// Arguments of `calibrate`.
#[derive(Args)]
pub struct CalibrateArguments {
    /// Number of runs of each tool.
    #[arg(long, default_value_t = 5)]
    repetitions: usize,
    /// Duration of each driver run, in seconds.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Skip etcd, whose tool takes a minute per run.
    #[arg(long)]
    without_etcd: bool,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// An operation that both the driver and the native tool run.
struct Case {
    name: &'static str,
    workload: Workload,
    clients: usize,
    /// The command line of the native tool.
    native: Vec<String>,
    parse_rate: fn(&str) -> Option<f64>,
}

/// Runs the calibration.
pub async fn run(arguments: CalibrateArguments) -> Result<()> {
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let setting = ClusterOptions::three(None, Some(pin_generator()?), &root);
    let mut is_too_slow = false;
    for (peer, driver) in [(System::Redis, Driver::Redis), (System::Etcd, Driver::Etcd)] {
        if peer == System::Etcd && arguments.without_etcd {
            continue;
        }
        if peer.version(None).is_none() {
            eprintln!("skipping {}: not installed. {}", peer.name(), peer.install_command());
            continue;
        }
        let cluster = Cluster::of_system(peer, &setting).await?;
        let mut target = cluster.target(driver);
        if peer == System::Redis {
            // `redis-benchmark` does not wait for replicas.
            target.endpoints.truncate(1);
        }
        for case in cases(peer, &target)? {
            let repetitions = if peer == System::Etcd { 1 } else { arguments.repetitions };
            let share = case.run(&target, repetitions, arguments.seconds).await?;
            is_too_slow |= share < SHARE_MIN;
        }
    }
    if is_too_slow {
        bail!("a driver reaches less than {SHARE_MIN} of the native tool's throughput");
    }
    Ok(())
}

fn cases(peer: System, target: &Target) -> Result<Vec<Case>> {
    let address = target.endpoints.first().context("it has an address")?;
    let (host, port) = address.split_once(':').context("an address has a port")?;
    let redis = |pipelined: usize, requests: usize, command: &[&str]| {
        let options = format!("redis-benchmark -h {host} -p {port} -c 50 -P {pipelined} -n {requests} -r 10000 --csv");
        options.split(' ').chain(command.iter().copied()).map(str::to_owned).collect()
    };
    // Same key format as kvload: a prefix and twelve digits.
    let key = "key-__rand_int__";
    let value = "v".repeat(256);
    let put = Workload::plain("put")?;
    let get = Workload::plain("get")?;
    let case = |name, workload, clients, native, read| Case { name, workload, clients, native, parse_rate: read };
    Ok(match peer {
        System::Redis => vec![
            case("get", get, 50, redis(1, 200_000, &["GET", key]), redis_rate),
            case("get, 32 at once", Workload { batch: 32, ..get }, 50, redis(32, 3_000_000, &["GET", key]), redis_rate),
            case("put, without replicas", put, 50, redis(1, 30_000, &["SET", key, &value]), redis_rate),
        ],
        System::Etcd => {
            let native = ["etcdctl", "--endpoints", address, "check", "perf", "--load=l"].map(str::to_owned).to_vec();
            let workload = Workload { value_bytes: ETCD_VALUE_BYTES, ..put };
            vec![case("put", workload, ETCD_CLIENTS, native, etcd_rate)]
        }
        System::Kvorum => Vec::new(),
    })
}

impl Case {
    /// Returns the driver's throughput as a fraction of the native tool's.
    async fn run(&self, target: &Target, repetitions: usize, seconds: f64) -> Result<f64> {
        preload(target, &self.workload).await?;
        let trial = CaseSpec {
            workload: self.workload,
            load: Load::Closed { clients: self.clients },
            warm_up: Duration::from_millis(500),
            measured: Duration::from_secs_f64(seconds),
        };
        let mut native = Vec::new();
        let mut ours = Vec::new();
        for _ in 0..repetitions {
            native.push(self.native().await?);
            let cell = CaseResult::measure(target, &trial).await?;
            cell.check()?;
            ours.push(cell.operations_per_second);
        }
        let native = Spread::of(native);
        let ours = Spread::of(ours);
        let share = ours.median / native.median;
        let driver = target.driver.name();
        let name = self.name;
        let tool = &self.native[0];
        println!("{driver}, {name}: {} ops/s, {tool} {}: {share:.2} of it", ours.text(), native.text());
        Ok(share)
    }

    async fn native(&self) -> Result<f64> {
        let program = &self.native[0];
        let mut command = Command::new(program);
        command.args(&self.native[1..]).env("ETCDCTL_API", "3").stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.with_context(|| {
            format!("{program} cannot be started; to install it: apt-get install -y redis-tools etcd-client")
        })?;
        let stdout_text = String::from_utf8_lossy(&output.stdout);
        // Errors are on stderr; stdout is mostly a progress bar.
        let reason = String::from_utf8_lossy(&output.stderr);
        (self.parse_rate)(&stdout_text)
            .with_context(|| format!("{program} reported no throughput ({}): {}", output.status, reason.trim()))
    }
}

/// `"GET key…","123456.78",…`
fn redis_rate(stdout_text: &str) -> Option<f64> {
    let mut rates = stdout_text.lines().filter_map(|line| line.split("\",\"").nth(1)?.trim_matches('"').parse().ok());
    rates.next_back()
}

/// `PASS: Throughput is 7980 writes/s` or `FAIL: Throughput too low: 4321 writes/s`
fn etcd_rate(stdout_text: &str) -> Option<f64> {
    let words = stdout_text.split("writes/s").next()?;
    words.split_whitespace().last()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_tool_output_is_parsed() {
        let head = "\"test\",\"rps\",\"avg_latency_ms\"\n";
        assert_eq!(redis_rate(&format!("{head}\"GET key-__rand_int__\",\"91324.20\",\"0.271\"\n")), Some(91_324.2));
        assert_eq!(etcd_rate("FAIL: Throughput too low: 4321 writes/s\nPASS: Slowest"), Some(4_321.0));
        assert_eq!(etcd_rate("PASS: Throughput is 7980 writes/s"), Some(7_980.0));
        assert_eq!(redis_rate("nothing"), None);
    }
}
