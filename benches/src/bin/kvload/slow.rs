//! `kvload slow`: measures how one slow replica affects the tail latency of AP reads.
//!
//! All traffic to node 3, from clients and from the other nodes, goes through proxies in this process. The proxies are
//! used in both halves of the comparison and delay requests in one of them.
//!
//! **Invariant.** The proxies neither reorder nor drop bytes: the node is slow, not faulty.

use crate::{
    case::{CaseResult, CaseSpec, preload},
    drivers::Driver,
    load::Load,
    pin_generator,
    targets::{Cluster, ClusterOptions, ap_keyspace_config},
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

/// The most chunks that may be queued on one connection.
const HELD_MAX: usize = 4_096;

/// Arguments of `slow`.
#[derive(Args)]
pub struct SlowArguments {
    /// Delay of every request to the slow node, in milliseconds.
    #[arg(long, default_value_t = 50)]
    delay_ms: u64,
    /// Number of clients, each with one read in flight.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Measured seconds of each half.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Warm-up seconds, in which the client can detect the slow node.
    #[arg(long, default_value_t = 2.0)]
    warm_up: f64,
    /// Number of repetitions.
    #[arg(long, default_value_t = 5)]
    repetitions: usize,
    /// Path of `kvd` (default: next to this program).
    #[arg(long)]
    kvd: Option<PathBuf>,
    /// Data directory (default: the temporary directory).
    #[arg(long)]
    directory: Option<PathBuf>,
}

/// Measures reads with all replicas healthy and with one slow, alternately.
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
        let mut healthy = Vec::new();
        let mut slow = Vec::new();
        for _ in 0..arguments.repetitions {
            for (delay_ms, found) in [(0, &mut healthy), (arguments.delay_ms, &mut slow)] {
                proxies.set_delay(0);
                preload(&target, &spec.workload).await?;
                // The node becomes slow after the clients have started, so they detect it during the warm-up.
                let later = proxies.clone();
                let becomes_slow = async move {
                    sleep(spec.warm_up / 4).await;
                    later.set_delay(delay_ms);
                };
                let (cell, ()) = tokio::join!(CaseResult::measure(&target, &spec), becomes_slow);
                let cell = cell?;
                cell.check()?;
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
    let (before, healthy) = spread(healthy);
    let (after, slow) = spread(slow);
    let times = after as f64 / before.max(1) as f64;
    format!("get at {}: p99.9 {healthy} µs with all well, {slow} µs with one slow: {times:.2} times", level.name())
}

/// TCP proxies that delay the requests to one node.
#[derive(Clone, Default)]
pub struct DelayProxies {
    delay_ms: Arc<AtomicU64>,
    listeners: Arc<Mutex<JoinSet<()>>>,
}

impl DelayProxies {
    /// Sets the delay of all data read from now on.
    fn set_delay(&self, delay_ms: u64) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// Starts a proxy for `address` and returns its own address. It runs until the last clone is dropped.
    pub async fn proxy(&self, address: String) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy_address = listener.local_addr()?.to_string();
        let delay_ms = self.delay_ms.clone();
        self.listeners.lock().spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((from, _)) = listener.accept().await {
                // If the node is not listening yet, drop the connection.
                let Ok(to) = TcpStream::connect(&address).await else { continue };
                if from.set_nodelay(true).and_then(|()| to.set_nodelay(true)).is_err() {
                    continue;
                }
                let (client_read, client_write) = from.into_split();
                let (server_read, server_write) = to.into_split();
                connections.spawn(pump(client_read, server_write, delay_ms.clone()));
                connections.spawn(pump(server_read, client_write, Arc::default()));
            }
        });
        Ok(proxy_address)
    }
}

/// Forwards bytes, each chunk after the delay, until either end closes.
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
            let started = Instant::now();
            let mut echo = [0; 5];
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
