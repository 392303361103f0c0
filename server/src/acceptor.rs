//! Accepts TCP connections: backs off after errors, refuses those past a cap, and closes those that stay silent.

use metrics::counter;
use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep},
};
use tonic::transport::server::{Connected, TcpConnectInfo};

/// The pause after a failed accept, which usually means that no descriptor is free.
const ERROR_DELAY: Duration = Duration::from_millis(100);
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The shortest time between two warnings about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// After its preface, HTTP/2 keepalive notices a silent client.
pub const HTTP2_PREFACE_BYTES: usize = 24;

/// The result of an accept, or after a pause `None` if it failed.
pub async fn or_back_off<T>(accepted: io::Result<T>) -> Option<T> {
    if let Err(error) = &accepted
        && error.kind() != io::ErrorKind::ConnectionAborted
    {
        tracing::debug!(%error, "accept failed");
        sleep(ERROR_DELAY).await;
    }
    accepted.ok()
}

/// Counts a connection that was closed because its port is at its cap.
pub fn count_refusal(port: &'static str) {
    counter!("kv_server_connections_refused_total", "port" => port).increment(1);
}

/// A listener with a cap on open connections.
pub struct Acceptor {
    listener: TcpListener,
    port: &'static str,
    slots: Arc<Semaphore>,
    watched_bytes: usize,
    warned: Option<Instant>,
}

impl Acceptor {
    /// A connection is closed if it falls silent before it has sent `watched_bytes`.
    pub fn new(listener: TcpListener, port: &'static str, connections_max: usize, watched_bytes: usize) -> Self {
        Acceptor { listener, port, slots: Arc::new(Semaphore::new(connections_max)), watched_bytes, warned: None }
    }

    /// The next connection within the cap. Cancel-safe.
    pub async fn next(&mut self) -> (Connection, SocketAddr) {
        loop {
            let Some((stream, address)) = or_back_off(self.listener.accept().await).await else { continue };
            if let Ok(_slot) = self.slots.clone().try_acquire_owned() {
                // Fails only for a connection that has ended, which its first read reports.
                let _ = stream.set_nodelay(true);
                let silence = Some((self.watched_bytes, Box::pin(sleep(SILENCE_MAX))));
                return (Connection { stream, silence, _slot }, address);
            }
            count_refusal(self.port);
            if self.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
                self.warned = Some(Instant::now());
                tracing::warn!(port = self.port, "too many connections: raise the limit of open files (ulimit -Hn)");
            }
        }
    }
}

impl axum::serve::Listener for Acceptor {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// An accepted connection, which holds its slot until it is dropped.
pub struct Connection {
    stream: TcpStream,
    /// The bytes that are still watched for, and when the next one is due.
    silence: Option<(usize, Pin<Box<Sleep>>)>,
    _slot: OwnedSemaphorePermit,
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        let read = Pin::new(&mut this.stream).poll_read(context, buffer);
        let Some((watched_bytes, deadline)) = &mut this.silence else { return read };
        if read.is_pending() {
            ready!(deadline.as_mut().poll(context));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        *watched_bytes = watched_bytes.saturating_sub(buffer.filled().len() - before);
        deadline.as_mut().reset(Instant::now() + SILENCE_MAX);
        this.silence.take_if(|(watched_bytes, _)| *watched_bytes == 0);
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}
