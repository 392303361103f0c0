//! Measures the round-trip latency and single-connection throughput of each test network.
//!
//! ```text
//!   cargo run -p kvorum-jepsen --example network_cost        (as root, or namespaces are left out)
//! ```
//!
//! The echo server is this same program, started as node 1.

#![allow(clippy::print_stdout, reason = "a command-line program")]

use anyhow::{Context, Result, ensure};
use kvorum_jepsen::real::network::{self, NetworkKind};
use std::{
    net::SocketAddr,
    process::{Child, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep},
};

const ROUND_TRIPS: usize = 5_000;
const REQUEST_BYTES: usize = 100;
const BULK_BYTES: usize = 256 << 20;

#[tokio::main]
async fn main() -> Result<()> {
    if let Some(address) = std::env::args().nth(1) {
        return serve(address.parse()?).await;
    }
    println!("{:28} {:>12} {:>12} {:>12}", "", "median, µs", "p99, µs", "MB/s");
    for (choice, is_direct) in
        [(NetworkKind::Proxies, true), (NetworkKind::Proxies, false), (NetworkKind::Namespaces, false)]
    {
        let network = match network::create(choice, 3, 1).await {
            Ok(made) => made.network,
            Err(error) => {
                println!("{error:#}");
                continue;
            }
        };
        let addresses = network.addresses(1);
        let mut command = network.command(1, &std::env::current_exe()?);
        let server = Server(command.arg(addresses.listen_client.to_string()).stdout(Stdio::null()).spawn()?);
        // Check readiness on the direct address, bypassing the test network, as a real run does.
        connect(addresses.watch).await?;
        let (name, address) = match is_direct {
            true => ("loopback, nothing between", addresses.watch),
            false => (network.name(), addresses.client),
        };
        let (median, high) = round_trips(address).await?;
        println!("{name:28} {median:12.0} {high:12.0} {:12.0}", bulk(address).await?);
        drop(server);
    }
    Ok(())
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Echoes a connection's data (`e`), or discards it and returns the byte count (`s`).
async fn serve(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address).await?;
    let mut connections = JoinSet::new();
    loop {
        let (mut stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        connections.spawn(async move {
            if stream.read_u8().await? == b'e' {
                let (mut read, mut write) = stream.split();
                copy(&mut read, &mut write).await?;
                return anyhow::Ok(());
            }
            // The length comes first, because the proxies close both directions of a connection together.
            let length = stream.read_u64().await?;
            let bytes = copy(&mut (&mut stream).take(length), &mut tokio::io::sink()).await?;
            stream.write_u64(bytes).await?;
            Ok(())
        });
    }
}

async fn connect(address: SocketAddr) -> Result<TcpStream> {
    for _ in 0..200 {
        if let Ok(stream) = TcpStream::connect(address).await {
            stream.set_nodelay(true)?;
            return Ok(stream);
        }
        sleep(Duration::from_millis(25)).await;
    }
    TcpStream::connect(address).await.with_context(|| format!("cannot connect to {address}"))
}

/// The median and p99 round-trip time, in microseconds.
async fn round_trips(address: SocketAddr) -> Result<(f64, f64)> {
    let mut stream = connect(address).await?;
    stream.write_u8(b'e').await?;
    let request = [7; REQUEST_BYTES];
    let mut response = [0; REQUEST_BYTES];
    let mut times = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let sent = Instant::now();
        stream.write_all(&request).await?;
        stream.read_exact(&mut response).await?;
        times.push(sent.elapsed().as_secs_f64() * 1e6);
    }
    times.sort_by(f64::total_cmp);
    Ok((times[ROUND_TRIPS / 2], times[ROUND_TRIPS * 99 / 100]))
}

/// Throughput in megabytes per second.
async fn bulk(address: SocketAddr) -> Result<f64> {
    let mut stream = connect(address).await?;
    stream.write_u8(b's').await?;
    stream.write_u64(BULK_BYTES as u64).await?;
    let block = vec![7; 64 << 10];
    let started = Instant::now();
    for _ in 0..BULK_BYTES / block.len() {
        stream.write_all(&block).await?;
    }
    let arrived = stream.read_u64().await?;
    ensure!(arrived == BULK_BYTES as u64, "{arrived} of {BULK_BYTES} bytes arrived");
    Ok(BULK_BYTES as f64 / 1e6 / started.elapsed().as_secs_f64())
}
