//! Accepts TCP connections: backs off after errors, refuses those past a cap, and runs handshakes concurrently.
//!
//! **Invariant.** A slow handshake delays no other. It ends at its deadline, or earlier if newer ones need its place.

use crate::connection::Connection;
use bytes::Bytes;
use futures::{
    Stream,
    future::{self, OptionFuture},
    stream,
};
use metrics::counter;
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

/// The pause after a failed accept, which usually means that no descriptor is free.
const ERROR_DELAY: Duration = Duration::from_millis(100);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Unfinished handshakes of one port.
const HANDSHAKES_MAX: usize = 4_096;
/// How long a connection past the cap may take for its handshake and its refusal together.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refusal waits for the request that it answers.
const REQUEST_WAIT_MAX: Duration = Duration::from_millis(500);
/// The shortest time between two warnings about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Frees the slot of an idle connection whose other end vanished, after two minutes.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(10)).with_retries(6);
/// After its preface, HTTP/2 keepalive notices a silent client.
pub const HTTP2_PREFACE_BYTES: usize = 24;

/// Limits the rate of a warning that a remote host can cause.
#[derive(Default)]
pub struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    pub fn is_due(&self) -> bool {
        let mut warned = self.0.lock();
        let is_due = warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned = Some(Instant::now());
        }
        is_due
    }
}

/// Counts a connection that was closed because its port is at its cap.
fn count_refusal(port: &'static str) {
    counter!("kv_server_connections_refused_total", "port" => port).increment(1);
}

/// A listener with a cap on open connections.
pub struct Acceptor {
    listener: TcpListener,
    port: &'static str,
    connections_max: usize,
    slots: Arc<Semaphore>,
    shared_slots: Option<Arc<Semaphore>>,
    refusal: Option<Bytes>,
    watched_bytes: usize,
    warnings: Throttle,
}

impl Acceptor {
    /// A connection is closed if it falls silent before it has sent `watched_bytes` after its handshake.
    pub fn new(listener: TcpListener, port: &'static str, connections_max: usize, watched_bytes: usize) -> Self {
        let slots = Arc::new(Semaphore::new(connections_max));
        let warnings = Throttle::default();
        Acceptor { listener, port, connections_max, slots, shared_slots: None, refusal: None, watched_bytes, warnings }
    }

    /// Replaces `count` of the port's slots with `slots`, which other ports draw on too. The rest stay reserved.
    #[must_use]
    pub fn sharing(self, slots: Arc<Semaphore>, count: usize) -> Self {
        self.slots.forget_permits(count);
        Acceptor { shared_slots: Some(slots), ..self }
    }

    /// Sends `text` to a connection past the cap, after its handshake and before closing it.
    #[must_use]
    pub fn refusing_with(self, text: impl Into<Bytes>) -> Self {
        Acceptor { refusal: Some(text.into()), ..self }
    }

    /// The connections for which `handshake` succeeds.
    pub fn handshakes<I, F>(self, handshake: impl Fn(TcpStream) -> F) -> impl Stream<Item = Connection<I>>
    where
        I: Send + Unpin + 'static,
        F: Future<Output = io::Result<Connection<I>>> + Send + 'static,
    {
        self.handshakes_until(future::pending(), handshake)
    }

    /// As [`Acceptor::handshakes`]. At `stop` the port closes, and the stream ends after the connections that had
    /// reached it: their clients could not tell whether a request was read.
    pub fn handshakes_until<I, F>(
        self,
        stop: impl Future<Output = ()>,
        handshake: impl Fn(TcpStream) -> F,
    ) -> impl Stream<Item = Connection<I>>
    where
        I: Send + Unpin + 'static,
        F: Future<Output = io::Result<Connection<I>>> + Send + 'static,
    {
        // Below the cap of the port, so that unfinished handshakes leave room for a new connection.
        let limit = (self.connections_max * 3 / 4).clamp(1, HANDSHAKES_MAX);
        let pending = Handshakes { port: self.port, limit, last: 0, tasks: JoinSet::new(), by_age: BTreeMap::new() };
        // While other ports hold the shared slots, the port is full long before that limit.
        let reserved_limit = (self.slots.available_permits() * 3 / 4).max(1);
        let refusals = Refusals::new(self.refusal.clone(), self.connections_max);
        let watched_bytes = self.watched_bytes;
        let state = (Some(self), Box::pin(stop), pending, refusals, handshake, Throttle::default());
        stream::unfold(state, move |state| async move {
            let (mut acceptor, mut stop, mut pending, mut refusals, handshake, warnings) = state;
            let connection = loop {
                let accepting = OptionFuture::from(acceptor.as_ref().map(Acceptor::next));
                tokio::select! {
                    biased;
                    Some(joined) = pending.tasks.join_next() => {
                        let Ok((number, remote, outcome)) = joined else { continue };
                        pending.by_age.remove(&number);
                        match outcome {
                            Ok(connection) => break connection,
                            Err(why) => report_failure(pending.port, remote, &why, &warnings),
                        }
                    }
                    Some(_) = refusals.tasks.join_next() => {}
                    Some((socket, remote, slot)) = accepting, if refusals.has_room() => {
                        let shaking = Box::pin(handshake(socket));
                        let Some(slot) = slot else {
                            pending.make_room(reserved_limit);
                            refusals.add(shaking);
                            continue;
                        };
                        pending.add(remote, async move {
                            Ok(timeout(HANDSHAKE_TIMEOUT, shaking).await??.accepted(slot, watched_bytes))
                        });
                    }
                    () = &mut stop, if acceptor.is_some() => acceptor = None,
                    else => return None,
                }
            };
            Some((connection, (acceptor, stop, pending, refusals, handshake, warnings)))
        })
    }

    /// The next connection, with its slot if it is within the cap. Cancel-safe.
    async fn next(&self) -> (TcpStream, SocketAddr, Option<OwnedSemaphorePermit>) {
        loop {
            let (socket, remote) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    tracing::debug!(%error, "accept failed");
                    sleep(ERROR_DELAY).await;
                    continue;
                }
            };
            if let Some(slot) = self.take_slot() {
                // These fail only for a connection that has ended, which its first read reports.
                let _ = socket.set_nodelay(true);
                let _ = SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE);
                return (socket, remote, Some(slot));
            }
            count_refusal(self.port);
            if self.warnings.is_due() {
                tracing::warn!(port = self.port, "too many connections: raise the limit of open files (ulimit -Hn)");
            }
            return (socket, remote, None);
        }
    }

    fn take_slot(&self) -> Option<OwnedSemaphorePermit> {
        let own = self.slots.clone().try_acquire_owned().ok();
        own.or_else(|| self.shared_slots.clone()?.try_acquire_owned().ok())
    }
}

impl axum::serve::Listener for Acceptor {
    type Io = Connection<()>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection<()>, SocketAddr) {
        loop {
            if let (socket, remote, Some(slot)) = self.next().await {
                return (Connection::new(socket, ()).accepted(slot, self.watched_bytes), remote);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The connections past the cap that are being refused. Each holds a descriptor, so their number is limited. At that
/// limit further connections wait in the listener's backlog.
struct Refusals {
    /// `None` closes such connections at once.
    text: Option<Bytes>,
    limit: usize,
    tasks: JoinSet<()>,
}

impl Refusals {
    fn new(text: Option<Bytes>, connections_max: usize) -> Self {
        Refusals { text, limit: (connections_max / 64).clamp(2, HANDSHAKES_MAX), tasks: JoinSet::new() }
    }

    fn has_room(&self) -> bool {
        self.tasks.len() < self.limit
    }

    fn add<I: Send + Unpin + 'static>(
        &mut self,
        handshake: impl Future<Output = io::Result<Connection<I>>> + Send + 'static,
    ) {
        let Some(text) = self.text.clone() else { return };
        let refusal = async move { refuse(handshake.await?, &text).await };
        // The connection is closed whatever the outcome.
        self.tasks.spawn(async move { drop(timeout(REFUSAL_TIMEOUT, refusal).await) });
    }
}

async fn refuse<I: Unpin>(mut connection: Connection<I>, text: &[u8]) -> io::Result<()> {
    // HTTP clients discard a response that arrives before they have begun their request.
    drop(timeout(REQUEST_WAIT_MAX, connection.read_u8()).await);
    connection.write_all(text).await?;
    connection.shutdown().await?;
    // Closing with unread bytes would reset the connection, and the client would not see why.
    tokio::io::copy(&mut connection, &mut tokio::io::sink()).await.map(drop)
}

/// The unfinished handshakes of one port.
struct Handshakes<T> {
    port: &'static str,
    limit: usize,
    last: u64,
    tasks: JoinSet<(u64, SocketAddr, io::Result<T>)>,
    by_age: BTreeMap<u64, AbortHandle>,
}

impl<T: Send + 'static> Handshakes<T> {
    /// At `limit`, the oldest handshake gives way: it is the most likely to be abandoned.
    fn make_room(&mut self, limit: usize) {
        if self.by_age.len() >= limit
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            oldest.abort();
            count_refusal(self.port);
        }
    }

    fn add(&mut self, remote: SocketAddr, handshake: impl Future<Output = io::Result<T>> + Send + 'static) {
        self.make_room(self.limit);
        self.last += 1;
        let number = self.last;
        self.by_age.insert(number, self.tasks.spawn(async move { (number, remote, handshake.await) }));
    }
}

fn report_failure(port: &'static str, remote: SocketAddr, why: &io::Error, warnings: &Throttle) {
    // The other kinds are connections that were closed or stayed silent, as those of TCP health checks.
    let is_refusal = matches!(why.kind(), io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied);
    if is_refusal {
        counter!("kv_server_tls_handshake_failures_total", "port" => port).increment(1);
    }
    match is_refusal && warnings.is_due() {
        true => tracing::warn!(port, %remote, %why, "handshake failed"),
        false => tracing::debug!(port, %remote, %why, "handshake failed"),
    }
}
