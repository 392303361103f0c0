//! `kvload failover`: the time from `kill -9` or `SIGSTOP` of a leader to the next acknowledged write.
//!
//! Every kill has a new cluster of three with default timeouts. Kvorum's client library has to notice the failure by
//! itself. The etcd driver knows of it, and asks the survivors for their leader until one accepts the write.

use crate::{
    drivers::{Driver, REQUEST_TIMEOUT},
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

/// The pause between attempts to write.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Arguments of `failover`.
#[derive(Args)]
pub struct FailoverArguments {
    /// Kills per system.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    kills: u16,
    /// Pause the leader instead of killing it: like a host that is gone, it neither answers nor refuses.
    #[arg(long)]
    silent: bool,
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
    let fault = if arguments.silent { "silent" } else { "killed" };
    println!("{fault} leader, until the next acknowledged write, in ms: median [least, most] of {}", arguments.kills);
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
            millis.push(fail_leader(cluster, driver, arguments.silent).await?.as_secs_f64() * 1e3);
        }
        println!("{version}: {}", Spread::of(millis).text());
    }
    Ok(())
}

async fn fail_leader(mut cluster: Cluster, driver: Driver, is_silent: bool) -> Result<Duration> {
    let mut target = cluster.target(driver);
    let workload = Workload::plain("put")?;
    let mut caller = target.callers(&workload, 1).await?.remove(0);
    let started = Instant::now();
    while started.elapsed() < WARM_UP {
        caller.put(&[0]).await.map_err(|why| anyhow!("a write before the kill failed: {why}"))?;
    }
    let leader = target.leader().await?;
    let member = cluster.endpoints.iter().position(|address| *address == leader).context("the leader is unknown")?;
    target.endpoints.remove(member);
    let failed_at = Instant::now();
    if is_silent {
        cluster.pause(member)?;
    } else {
        cluster.kill(member)?;
    }
    let written = async {
        if driver == Driver::Etcd {
            while target.is_ready().await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        } else {
            while let Err(reason) = caller.put(&[0]).await {
                eprintln!("warning: a write failed with {reason}, and is sent again");
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    timeout(3 * REQUEST_TIMEOUT, written).await.context("no write was acknowledged after the leader failed")?;
    Ok(failed_at.elapsed())
}
