//! Dispatch on the peer port: a connection is a lane, a tunnel to another node, or gRPC.
//!
//! **Invariant.** Lanes and tunnels end when the listener stops.

use super::{inbound, tcp, tunnel};
use crate::{
    connection::Connection,
    observability::metrics,
    tls::{PeerInfo, PeerTls, Protocol},
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, future::ready, stream};
use kvorum_api::proto::LaneFrame;
use std::{io, task::Poll};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::timeout,
};

/// Yields the gRPC connections among `connections`. Lanes are served with `handle` until `stop` is set.
pub fn demultiplex<H, F>(
    connections: impl Stream<Item = Connection<PeerInfo>>,
    tls: PeerTls,
    handle: H,
    stop: watch::Receiver<bool>,
) -> impl Stream<Item = io::Result<Connection<PeerInfo>>>
where
    H: Fn(Bytes) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    let mut lanes = JoinSet::new();
    connections.filter_map(move |connection| {
        while lanes.try_join_next().is_some() {}
        if connection.info.protocol == Protocol::Grpc {
            return ready(Some(Ok(connection)));
        }
        lanes.spawn(serve_lane(connection, tls.clone(), handle.clone(), stop.clone()));
        ready(None)
    })
}

async fn serve_lane<H, F>(mut connection: Connection<PeerInfo>, tls: PeerTls, handle: H, stop: watch::Receiver<bool>)
where
    H: Fn(Bytes) -> F + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    match timeout(tcp::SILENCE_MAX, tcp::exchange_preambles(&mut connection, &Protocol::LANE_PREAMBLE)).await {
        Ok(Ok(Protocol::LANE_PREAMBLE)) => {}
        Ok(Ok(tunnel::PREAMBLE)) => return tunnel::serve(connection, &tls, stop).await,
        Ok(_) => return metrics::undecodable(),
        Err(_) => return,
    }
    let identity = connection.info.identity;
    let (reader, writer) = tokio::io::split(connection);
    let (report, mut reports) = mpsc::channel(1);
    // One report that waits is enough.
    let on_progress = move || drop(report.try_send(LaneFrame::default()));
    let calls = tcp::receive_with_progress(reader, on_progress);
    let mut responses = inbound::serve(inbound::authenticate(calls, identity), handle, stop);
    let frames = stream::poll_fn(|context| match reports.poll_recv(context) {
        Poll::Ready(Some(report)) => Poll::Ready(Some(report)),
        _ => responses.poll_next_unpin(context),
    });
    if let Err(error) = tcp::send(frames, writer).await {
        tracing::debug!(%error, "inbound peer connection failed");
    }
}
