//! Protocol detection on the peer port: a connection is either a raw TCP lane or gRPC.
//!
//! **Invariant.** A silent connection does not delay others and is closed after [`tcp::SILENCE_MAX`]. Raw lanes end
//! when the listener stops.

use super::{inbound, tcp};
use crate::{acceptor, observability::metrics, open_files::OpenFiles};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future::ready, stream};
use std::io;
use tokio::{net::TcpStream, sync::watch, task::JoinSet, time::timeout};
use tonic::Status;

/// Yields the gRPC connections among `connections`. Raw TCP lanes are served with `handle` until `stop` is set.
pub fn demultiplex<H, F>(
    connections: impl Stream<Item = io::Result<TcpStream>> + Unpin,
    handle: H,
    stop: watch::Receiver<bool>,
) -> impl Stream<Item = io::Result<TcpStream>>
where
    H: Fn(Bytes) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    let connections_max = OpenFiles::of_process().peers;
    stream::unfold((connections, JoinSet::new()), move |(mut connections, mut tasks)| {
        let (handle, stop) = (handle.clone(), stop.clone());
        async move {
            let next = loop {
                tokio::select! {
                    // Handle accepted connections before accepting new ones.
                    biased;
                    Some(result) = tasks.join_next() => if let Ok(Some(connection)) = result {
                        break Ok(connection);
                    },
                    connection = connections.next() => match connection? {
                        Ok(_) if tasks.len() >= connections_max => acceptor::count_refusal("peer"),
                        Ok(connection) => drop(tasks.spawn(serve_connection(connection, handle.clone(), stop.clone()))),
                        Err(error) => break Err(error),
                    },
                }
            };
            Some((next, (connections, tasks)))
        }
    })
}

/// Serves a raw TCP lane until it ends, or returns the connection if it speaks gRPC.
async fn serve_connection<H, F>(mut connection: TcpStream, handle: H, stop: watch::Receiver<bool>) -> Option<TcpStream>
where
    H: Fn(Bytes) -> F + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    if !timeout(tcp::SILENCE_MAX, tcp::is_raw_tcp(&connection)).await.ok()?.ok()? {
        return Some(connection);
    }
    if !timeout(tcp::SILENCE_MAX, tcp::handshake(&mut connection)).await.ok()? {
        metrics::undecodable();
        return None;
    }
    let (reader, writer) = connection.into_split();
    let calls = tcp::receive(reader).map_err(|why| match why.kind() {
        io::ErrorKind::InvalidData => Status::internal(why.to_string()),
        _ => Status::unavailable(why.to_string()),
    });
    let responses = inbound::serve(calls, handle, stop).filter_map(|frame| ready(frame.ok()));
    if let Err(error) = tcp::send(responses, writer).await {
        tracing::debug!(%error, "inbound peer connection failed");
    }
    None
}
