//! `kvload failover`: the time from `kill -9` of a leader to the next acknowledged write.
//!
//! Every kill has a new cluster of three with default timeouts. Kvorum's client library retries by itself; the etcd
//! driver asks the survivors for their leader until one accepts the write.

use crate::{
    drivers::{Driver, REQUEST_TIMEOUT, Target},
    suite::Spread,
    targets::{Cluster, ClusterOptions, System},
    workload::Workload,
};
use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How long the cluster takes writes before the kill, so that all its connections are open.
const WARM_UP: Duration = Duration::from_secs(1);

/// The pause between attempts to find etcd's leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Arguments of `failover`.
#[derive(Args)]
pub struct FailoverArguments {
    /// Kills per system.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    kills: u16,
    /// Measure Kvorum only.
    #[arg(long)]
    without_etcd: bool,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
}

pub async fn run(arguments: FailoverArguments) -> Result<()> {
    let root = arguments.directory.unwrap_or_else(std::env::temp_dir);
    let peer = (!arguments.without_etcd).then_some((Driver::Etcd, None));
    println!("killed leader, until the next acknowledged write, in ms: median [least, most] of {}", arguments.kills);
    for (driver, program) in [(Driver::Stream, arguments.kvd)].into_iter().chain(peer) {
        let system = driver.system();
        let Some(version) = system.version(program.as_deref()) else {
            anyhow::ensure!(system != System::Kvorum, "kvd cannot be started: {}", system.install_command());
            eprintln!("skipping {}: not installed. {}", system.name(), system.install_command());
            continue;
        };
        let options = ClusterOptions::three(program, None, &root);
        let mut millis = Vec::new();
        for _ in 0..arguments.kills {
            let cluster = Cluster::of_system(system, &options).await?;
            millis.push(kill_leader(cluster, driver).await?.as_secs_f64() * 1e3);
        }
        println!("{version}: {}", Spread::of(millis).text());
    }
    Ok(())
}

async fn kill_leader(mut cluster: Cluster, driver: Driver) -> Result<Duration> {
    let target = cluster.target(driver);
    let workload = Workload::plain("put")?;
    let mut caller = target.callers(&workload, 1).await?.remove(0);
    let started = Instant::now();
    while started.elapsed() < WARM_UP {
        caller.put(&[0]).await.map_err(|why| anyhow!("a write before the kill failed: {why}"))?;
    }
    let leader = target.leader().await?;
    let member = cluster.endpoints.iter().position(|address| *address == leader).context("the leader is unknown")?;
    let killed_at = Instant::now();
    cluster.kill(member)?;
    let written = async {
        if caller.put(&[0]).await.is_err() {
            write_at_new_leader(&cluster.target(driver)).await;
        }
    };
    timeout(3 * REQUEST_TIMEOUT, written).await.context("no write was acknowledged after the kill")?;
    Ok(killed_at.elapsed())
}

async fn write_at_new_leader(target: &Target) {
    while target.is_ready().await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}
