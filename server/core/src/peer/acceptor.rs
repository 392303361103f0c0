//! Dispatch on the peer port: a connection is either a raw TCP lane or gRPC.
//!
//! **Invariant.** Raw lanes end when the listener stops.

use super::{inbound, tcp};
use crate::{
    connection::Connection,
    observability::metrics,
    tls::{PeerInfo, Protocol},
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future::ready};
use std::io;
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tonic::Status;

/// Yields the gRPC connections among `connections`. Raw TCP lanes are served with `handle` until `stop` is set.
pub fn demultiplex<H, F>(
    connections: impl Stream<Item = Connection<PeerInfo>>,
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
        lanes.spawn(serve_lane(connection, handle.clone(), stop.clone()));
        ready(None)
    })
}

async fn serve_lane<H, F>(mut connection: Connection<PeerInfo>, handle: H, stop: watch::Receiver<bool>)
where
    H: Fn(Bytes) -> F + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    match timeout(tcp::SILENCE_MAX, tcp::handshake(&mut connection)).await {
        Ok(true) => {}
        Ok(false) => return metrics::undecodable(),
        Err(_) => return,
    }
    let identity = connection.info.identity;
    let (reader, writer) = tokio::io::split(connection);
    let calls = tcp::receive(reader).map_err(|why| match why.kind() {
        io::ErrorKind::InvalidData => Status::internal(why.to_string()),
        _ => Status::unavailable(why.to_string()),
    });
    let responses = inbound::serve(inbound::authenticate(calls, identity), handle, stop);
    if let Err(error) = tcp::send(responses.filter_map(|frame| ready(frame.ok())), writer).await {
        tracing::debug!(%error, "inbound peer connection failed");
    }
}
