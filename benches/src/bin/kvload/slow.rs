//! What readers of an AP keyspace notice of one replica that has become slow.
//!
//! ```text
//!   clients ──────────────────▶ node 1, node 2
//!      └───▶ detour ─ held back ─▶ node 3 ◀─ held back ─ detour ◀── node 1, node 2
//! ```
//!
//! Everything that node 3 is asked takes a detour through this process, in both halves of the comparison; in one of
//! them it is held back there.
//!
//! **Invariant.** Nothing overtakes anything, and nothing is lost: the node is slow, not broken.

use crate::{
    cell::{CaseResult, CaseSpec, preload},
    drivers::Driver,
    load::Load,
    peers::{Cluster, ClusterOptions, ap_keyspace_config},
    pin_generator,
    workload::{Level, Workload},
};
use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use parking_lot::Mutex;
use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// Pieces that may be held back on one connection.
const HELD_MAX: usize = 4_096;

/// What is measured.
#[derive(Args)]
pub struct SlowArguments {
    /// By how much everything that one node is asked is held back, milliseconds.
    #[arg(long, default_value_t = 50)]
    delay_ms: u64,
    /// Clients, each with one read under way.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Seconds of each half.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Seconds in which the client may learn who is slow.
    #[arg(long, default_value_t = 2.0)]
    warm_up: f64,
    /// How often everything is repeated.
    #[arg(long, default_value_t = 5)]
    repetitions: usize,
    /// The `kvd` to start; by default the one beside this program.
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Where data goes; by default the temporary directory.
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// Measures reads with all replicas well and with one that is slow, in turns.
pub async fn run(arguments: SlowArguments) -> Result<()> {
    if arguments.repetitions == 0 || arguments.clients == 0 {
        bail!("--repetitions and --clients: at least one");
    }
    let root = arguments.directory.clone().unwrap_or_else(std::env::temp_dir);
    let proxies = DelayProxies::default();
    let options = ClusterOptions::three(arguments.kvd.clone(), Some(pin_generator()?), &root);
    let cluster = Cluster::kvorum_with_proxies(&options, 1, &ap_keyspace_config(1), Some(&proxies)).await?;
    let target = cluster.target(Driver::ApStream);
    for level in [Level::One, Level::Quorum] {
        let spec = CaseSpec {
            workload: Workload { level: Some(level), ..Workload::plain("get")? },
            load: Load::Closed { clients: arguments.clients },
            warm_up: Duration::from_secs_f64(arguments.warm_up),
            measured: Duration::from_secs_f64(arguments.seconds),
        };
        let (mut healthy, mut slow) = (Vec::new(), Vec::new());
        for _ in 0..arguments.repetitions {
            for (delay_ms, found) in [(0, &mut healthy), (arguments.delay_ms, &mut slow)] {
                proxies.set_delay(0);
                preload(&target, &spec.workload).await?;
                // The clients have begun when the node becomes slow, and learn it while they warm up.
                let later = proxies.clone();
                let becomes_slow = async move {
                    sleep(spec.warm_up / 4).await;
                    later.set_delay(delay_ms);
                };
                let (cell, ()) = tokio::join!(CaseResult::measure(&target, &spec), becomes_slow);
                let cell = cell?;
                if let Some(reason) = cell.invalid_reason() {
                    bail!("a half is void, and with it the run: {reason}");
                }
                found.push(cell.p999_us);
            }
        }
        println!("{}", summary(level, &mut healthy, &mut slow));
    }
    Ok(())
}

fn summary(level: Level, healthy: &mut [u64], slow: &mut [u64]) -> String {
    let spread = |of: &mut [u64]| {
        of.sort_unstable();
        (of[of.len() / 2], format!("{} [{}, {}]", of[of.len() / 2], of[0], of[of.len() - 1]))
    };
    let ((before, healthy), (after, slow)) = (spread(healthy), spread(slow));
    let times = after as f64 / before.max(1) as f64;
    format!("get at {}: p99.9 {healthy} µs with all well, {slow} µs with one slow: {times:.2} times", level.name())
}

/// The ways to one node that lead through this process.
#[derive(Clone, Default)]
pub struct DelayProxies {
    delay_ms: Arc<AtomicU64>,
    listeners: Arc<Mutex<JoinSet<()>>>,
}

impl DelayProxies {
    /// From now on everything is held back for so long.
    fn set_delay(&self, delay_ms: u64) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// Another address for one, for as long as this lives.
    pub async fn proxy(&self, address: String) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (proxy_address, delay_ms) = (listener.local_addr()?.to_string(), self.delay_ms.clone());
        self.listeners.lock().spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((from, _)) = listener.accept().await {
                // Whoever is not there yet refuses, and so does this.
                let Ok(to) = TcpStream::connect(&address).await else { continue };
                if from.set_nodelay(true).and_then(|()| to.set_nodelay(true)).is_err() {
                    continue;
                }
                let ((client_read, client_write), (server_read, server_write)) = (from.into_split(), to.into_split());
                connections.spawn(pump(client_read, server_write, delay_ms.clone()));
                connections.spawn(pump(server_read, client_write, Arc::default()));
            }
        });
        Ok(proxy_address)
    }
}

/// Carries bytes on, each piece after its time, until either end has gone.
async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay_ms: Arc<AtomicU64>) {
    let (hold, mut held) = mpsc::channel::<(Instant, Bytes)>(HELD_MAX);
    let carry = async move {
        while let Some((due, chunk)) = held.recv().await {
            sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    let read = async move {
        let mut buffer = BytesMut::with_capacity(64 << 10);
        while from.read_buf(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {
            let due = Instant::now() + Duration::from_millis(delay_ms.load(Ordering::Relaxed));
            if hold.send((due, buffer.split().freeze())).await.is_err() {
                return;
            }
            buffer.reserve(64 << 10);
        }
    };
    tokio::join!(carry, read);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proxy_delays_requests_without_losing_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        });
        let proxies = DelayProxies::default();
        let mut stream = TcpStream::connect(proxies.proxy(address).await.unwrap()).await.unwrap();
        for delay_ms in [0, 80] {
            proxies.set_delay(delay_ms);
            let (started, mut echo) = (Instant::now(), [0; 5]);
            stream.write_all(b"hello").await.unwrap();
            stream.read_exact(&mut echo).await.unwrap();
            assert_eq!(&echo, b"hello");
            assert!(started.elapsed() >= Duration::from_millis(delay_ms));
        }
    }

    #[test]
    fn summary_reports_the_ratio_of_medians() {
        let summary = summary(Level::One, &mut [300, 100, 200], &mut [900, 300, 200]);
        assert_eq!(
            summary,
            "get at one: p99.9 200 [100, 300] µs with all well, 300 [200, 900] µs with one slow: 1.50 times"
        );
    }
}
