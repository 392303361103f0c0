//! Forwards bytes between two TCP connections and applies the link faults.
//!
//! A cut holds back data in flight. On healing, a coin flip decides whether the connection delivers that data or is
//! reset. Real networks do both, and the first case tests the effect of very old messages.
//!
//! **Invariant.** Bytes stay in order, and a chunk is written only while its link is not cut.

use super::links::{Delivery, Links};
use crate::real::flows::Flow;
use std::io;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    time::{Instant, sleep_until},
};

const CHUNK_BYTES: usize = 64 << 10;

/// Chunks in flight. Beyond this the sender blocks, as on a full TCP window.
const CHUNKS_MAX: usize = 64;

struct Chunk {
    due: Instant,
    bytes: Vec<u8>,
}

/// Forwards both directions until one side closes or a fault resets the connection.
pub async fn join(dialler: TcpStream, node: TcpStream, requests: Flow, links: &Links) {
    // Disable Nagle's algorithm, which would delay small messages.
    let _ = (dialler.set_nodelay(true), node.set_nodelay(true));
    let (from_dialler, to_dialler) = dialler.into_split();
    let (from_node, to_node) = node.into_split();
    // The first direction to end closes both: a half-closed HTTP/2 connection is useless.
    tokio::select! {
        biased;
        _ = carry(from_dialler, to_node, requests, links) => {}
        _ = carry(from_node, to_dialler, requests.reversed(), links) => {}
    }
}

async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    flow: Flow,
    links: &Links,
) -> io::Result<()> {
    let link = flow.link;
    let mut held = links.flows.watch_held();
    let (queue, mut chunks) = mpsc::channel::<Chunk>(CHUNKS_MAX);
    let reading = async {
        let mut due = Instant::now();
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let length = from.read(&mut buffer).await?;
            if length == 0 {
                // Queued data is written first, so a cut link also delays the close.
                drop(queue);
                return io::Result::Ok(());
            }
            links.flows.count(flow, length);
            links.send(link, length).await;
            let Delivery::Arrives(wait) = links.draw_delivery(link) else {
                links.count(link, |stats| {
                    stats.resets += 1;
                    stats.dropped_bytes += length as u64;
                });
                return Err(io::ErrorKind::ConnectionReset.into());
            };
            if !wait.is_zero() {
                links.count(link, |stats| stats.disturbed += 1);
            }
            due = due.max(Instant::now() + wait);
            if queue.send(Chunk { due, bytes: buffer[..length].to_vec() }).await.is_err() {
                return Ok(());
            }
        }
    };
    let writing = async {
        while let Some(chunk) = chunks.recv().await {
            // Timers round up to a millisecond, even for a deadline that has passed.
            if chunk.due > Instant::now() {
                sleep_until(chunk.due).await;
            }
            held.wait_for(|held| !held.contains(&flow)).await.map_err(io::Error::other)?;
            let length = chunk.bytes.len() as u64;
            if links.state(link).is_cut() {
                links.count(link, |stats| stats.held_bytes += length);
            }
            if links.until_open(link).await && links.coin() {
                links.count(link, |stats| {
                    stats.resets += 1;
                    stats.dropped_bytes += length;
                });
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            to.write_all(&chunk.bytes).await?;
            links.count(link, |stats| stats.passed_bytes += length);
        }
        io::Result::Ok(())
    };
    tokio::try_join!(reading, writing).map(drop)
}
