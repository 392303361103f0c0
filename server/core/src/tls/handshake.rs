//! The steps of accepting a connection that the client and peer ports share.

use crate::error::{Error, Reason};
use futures::{future::ready, stream};
use kvorum_api::Retry;
use kvorum_client::certificates::{problem, rejection};
use rustls::ServerConfig;
use std::{convert::Infallible, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, server::TlsStream};
use tonic::{Status, body::Body, transport::Server};

/// The content type of the record with which every TLS connection starts.
pub(super) const TLS_FIRST_BYTE: u8 = 0x16;

/// Without a buffer, rustls reads 4 KiB per system call.
const READ_BYTES: usize = 32 << 10;

/// How long a refused connection stays open for its other end to read why.
const LINGER: Duration = Duration::from_secs(5);

pub(super) type Buffered = BufReader<TcpStream>;

pub(super) fn buffered(socket: TcpStream) -> Buffered {
    BufReader::with_capacity(READ_BYTES, socket)
}

/// Peeks at the byte that selects the protocol.
pub(super) async fn first_byte(socket: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Reads the `ClientHello`.
pub(super) async fn start(socket: TcpStream) -> io::Result<StartHandshake<Buffered>> {
    LazyConfigAcceptor::new(rustls::server::Acceptor::default(), buffered(socket)).await
}

pub(super) async fn finish(
    start: StartHandshake<Buffered>,
    with: Arc<ServerConfig>,
) -> io::Result<TlsStream<Buffered>> {
    match start.into_stream(with).into_fallible().await {
        Ok(stream) => Ok(stream),
        Err((error, socket)) => {
            linger(socket).await;
            match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(cause) => Err(refusal(explain(cause))),
                None => Err(error),
            }
        }
    }
}

/// Why a handshake failed, in words about the other end.
pub(super) fn explain(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(cause) => format!("its certificate {}", problem(cause)),
        rustls::Error::AlertReceived(alert) => match rejection(*alert) {
            Some(rejection) => format!("it rejected this node's certificate {rejection}"),
            None => error.to_string(),
        },
        _ => error.to_string(),
    }
}

/// Closes without a reset, which could overtake what was written last.
pub(super) async fn linger(mut socket: Buffered) {
    if socket.shutdown().await.is_ok() {
        // The connection is closed whatever the outcome.
        let _ = timeout(LINGER, tokio::io::copy_buf(&mut socket, &mut tokio::io::sink())).await;
    }
}

/// A refusal that is worth a warning.
pub(super) fn refusal(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.to_string())
}

/// Answers every gRPC call of a plaintext connection with `TLS_REQUIRED`, for a few seconds.
pub(super) async fn refuse_plaintext(mut socket: TcpStream, message: &'static str) -> io::Error {
    let refuse = move |_| {
        let status = Status::from(Error::new(Reason::TlsRequired, message, Retry::Never));
        ready(Ok::<_, Infallible>(status.into_http::<Body>()))
    };
    // Tonic serves in a task of its own. The pipe ends that task when this future is dropped.
    let (mut near, far) = tokio::io::duplex(READ_BYTES);
    let incoming = stream::iter([io::Result::Ok(far)]);
    if Server::builder().serve_with_incoming(tower::service_fn(refuse), incoming).await.is_ok() {
        let _ = timeout(LINGER, tokio::io::copy_bidirectional(&mut socket, &mut near)).await;
    }
    refusal("it does not use TLS")
}
