//! Client side of a peer connection (lane), connected on demand.
//!
//! **Invariant.** A broken connection fails all its calls immediately. An unreachable peer is dialled only while there
//! are calls, with a short [`BACKOFF`], so a peer that is back is reached within its longest delay.
//!
//! When a connection that worked breaks, the peer is dialled again at once. A refusal then shows that its process has
//! ended, and is reported to the failure detector.
//!
//! Calls are never resent here, because a failed call may have been received.

use super::{
    addresses::{AddressBook, Resolver},
    backlog::{Backlog, CallTimer},
    inbound::is_sent_by,
    multiplex::{Call, CallError, CallQueue},
    routes::{DIRECT_TIMEOUT, RELAYED_TIMEOUT, Routes},
    tcp,
    transport::CONNECT_TIMEOUT,
    tunnel::{self, Port},
};
use crate::{
    connection::{Connection, Revocation},
    tls::{ConnectError, PeerIdentity, PeerInfo, PeerTls, Protocol},
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kvorum_api::{NodeId, backoff::Backoff, proto::LaneFrame};
use kvorum_consensus::{Lane, net::transport::RefusalListener};
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The delays between attempts to connect.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));

/// Attempts to connect without a call after a connection broke. An exiting process may still accept one.
const REDIALS_MAX: u32 = 3;
const REDIAL_INTERVAL: Duration = Duration::from_millis(5);

/// What the connections of a node share.
pub(super) struct Dialler {
    pub(super) addresses: AddressBook,
    pub(super) tls: PeerTls,
    pub(super) routes: Arc<Routes>,
    pub(super) on_refused: OnceLock<RefusalListener>,
}

/// An outbound connection to one peer on one lane.
pub(super) struct PeerConnection {
    calls: Arc<CallQueue>,
    backlog: Backlog,
    /// Connects and receives responses; aborted on drop.
    _task: JoinSet<()>,
}

impl PeerConnection {
    /// Connects on the first call, so that nodes may start in any order.
    pub(super) fn new(node: NodeId, address: String, dialler: Arc<Dialler>, lane: Lane) -> Self {
        let calls = Arc::new(CallQueue::new(lane != Lane::Control));
        let mut task = JoinSet::new();
        let backlog = Backlog::default();
        task.spawn(run(Arc::clone(&calls), backlog.clone(), node, address, dialler, lane));
        PeerConnection { calls, backlog, _task: task }
    }

    /// Queues one envelope.
    pub(super) fn call(&self, envelope: Bytes, time_limit: Duration) -> Result<(Call, CallTimer), CallError> {
        let timer = self.backlog.add(envelope.len(), time_limit);
        Ok((self.calls.add(envelope)?, timer))
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.calls.fail("the peer was removed or its address changed", None);
    }
}

/// A connection on which the peer has answered the preamble of a lane.
type Link = Connection<PeerInfo>;

/// Why a connection cannot be made or has broken.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("no connection: {0} has no IP address")]
    NoAddress(String),
    #[error("no connection: {0}: {1}")]
    Resolve(String, io::Error),
    #[error("no connection: {0}")]
    Connect(io::Error),
    #[error("no connection: {0}")]
    Tls(#[from] ConnectError),
    #[error("no connection through node {0}: {1}")]
    Relay(NodeId, io::Error),
    #[error("the sender of a response is not the node of the connection's certificate")]
    WrongSender,
    #[error("connection timed out")]
    TimedOut,
    #[error("another node answers at {0}")]
    Misdialled(String),
    #[error("the peer closed the connection")]
    Closed,
    #[error("the connection was replaced or dropped")]
    Replaced,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl LinkError {
    fn is_refused(&self) -> bool {
        matches!(self, LinkError::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused)
    }
}

/// Why a connection has ended.
enum CloseReason {
    Broken(LinkError),
    /// Another node answered, with this frame.
    Misdialled(LaneFrame),
}

async fn run(calls: Arc<CallQueue>, backlog: Backlog, node: NodeId, mapped: String, dialler: Arc<Dialler>, lane: Lane) {
    let Dialler { addresses, tls, routes, on_refused } = &*dialler;
    let mut backoff = BACKOFF;
    let mut resolvers = BTreeMap::<String, Resolver>::new();
    let mut failures = 0;
    // Where the peer last responded, until that address refuses a connection.
    let mut responded_at = None;
    let mut redials = 0;
    loop {
        if redials == 0 {
            calls.wait_for_calls().await;
        }
        redials = u32::saturating_sub(redials, 1);
        let mut candidates = addresses.fallbacks(node, &mapped);
        candidates.insert(0, mapped.clone());
        let (relay, revocation) = routes.choose(node);
        let address = if relay.is_some() { &mapped } else { &candidates[failures % candidates.len()] };
        let link = match relay {
            Some(relay) => Box::pin(connect_through(tls, relay, node)).await,
            None => connect(tls, address, resolvers.entry(address.clone()).or_default()).await,
        };
        let why = match link {
            Err(why) if why.is_refused() => {
                redials = 0;
                if responded_at.take_if(|at| at == address).is_some()
                    && let Some(report) = on_refused.get()
                {
                    report(node);
                }
                why
            }
            Err(why) if redials > 0 => {
                calls.fail(&why.to_string(), None);
                sleep(REDIAL_INTERVAL).await;
                continue;
            }
            Err(why) => why,
            Ok(link) => {
                let mut has_responded = false;
                let is_misdialled = |response: &Bytes| {
                    has_responded = true;
                    addresses.is_misdialled(node, address, response)
                };
                match exchange(&calls, &backlog, link, revocation, is_misdialled).await {
                    CloseReason::Broken(why) => {
                        // Handshakes keep the control lane connected, so it is enough to watch that.
                        if has_responded && lane == Lane::Control && relay.is_none() {
                            responded_at = Some(address.clone());
                            redials = REDIALS_MAX;
                        }
                        backoff = BACKOFF;
                        calls.fail(&why.to_string(), None);
                        continue;
                    }
                    CloseReason::Misdialled(frame) => {
                        // At the mapped address, pass the response on so that callers see the wrong identity. Fallback
                        // addresses were only guesses.
                        if *address == mapped {
                            calls.complete(frame);
                        }
                        LinkError::Misdialled(address.clone())
                    }
                }
            }
        };
        calls.fail(&why.to_string(), Some(Instant::now() + backoff.next_delay()));
        failures += 1;
    }
}

async fn connect(tls: &PeerTls, address: &str, resolver: &mut Resolver) -> Result<Link, LinkError> {
    let mut outcome = Err(LinkError::NoAddress(address.to_owned()));
    for address in resolver.resolve(address).await.map_err(|error| LinkError::Resolve(address.to_owned(), error))? {
        outcome = timeout(DIRECT_TIMEOUT, Box::pin(connect_to(tls, address))).await.unwrap_or(Err(LinkError::TimedOut));
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn connect_to(tls: &PeerTls, address: SocketAddr) -> Result<Link, LinkError> {
    let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into()));
    let socket = socket.map_err(LinkError::Connect)?;
    tcp::limit_unsent_bytes(&socket);
    let connection = tls.connect(socket, Protocol::Lane).await?;
    open_lane(connection).await
}

async fn connect_through(tls: &PeerTls, relay: NodeId, node: NodeId) -> Result<Link, LinkError> {
    let connecting = async {
        let opened = tunnel::open(tls, relay, node, Port::Peer).await;
        let connection = opened.map_err(|why| LinkError::Relay(relay, why))?;
        open_lane(connection).await
    };
    timeout(RELAYED_TIMEOUT, connecting).await.map_err(|_| LinkError::TimedOut)?
}

async fn open_lane(mut connection: Connection<PeerInfo>) -> Result<Link, LinkError> {
    if tcp::handshake(&mut connection).await { Ok(connection) } else { Err(LinkError::Closed) }
}

/// Sends calls and receives responses until the connection ends.
async fn exchange(
    calls: &Arc<CallQueue>,
    backlog: &Backlog,
    link: Link,
    revocation: Arc<Revocation>,
    is_misdialled: impl FnOnce(&Bytes) -> bool,
) -> CloseReason {
    let identity = link.info.identity;
    let (reader, writer) = tokio::io::split(Connection::new(link, ()).with_revocation(revocation));
    let responses = tcp::receive_with_progress(reader, || backlog.record_progress());
    tokio::select! {
        // Deliver the responses received before the connection broke.
        biased;
        end = receive_responses(calls, responses, identity, is_misdialled) => end,
        sent = tcp::send(calls.frames(), writer) => {
            CloseReason::Broken(sent.map_or_else(LinkError::Io, |()| LinkError::Replaced))
        }
    }
}

/// Delivers responses until the connection ends. The first response identifies the node at the other end.
async fn receive_responses(
    calls: &CallQueue,
    responses: impl Stream<Item = io::Result<LaneFrame>>,
    identity: PeerIdentity,
    is_misdialled: impl FnOnce(&Bytes) -> bool,
) -> CloseReason {
    let mut responses = pin!(responses);
    let mut is_misdialled = Some(is_misdialled);
    loop {
        match responses.next().await.transpose() {
            Ok(Some(frame)) if !is_sent_by(&frame, identity) => return CloseReason::Broken(LinkError::WrongSender),
            Ok(Some(frame)) => {
                if frame.calls.first().is_some_and(|call| is_misdialled.take().is_some_and(|is| is(&call.envelope))) {
                    return CloseReason::Misdialled(frame);
                }
                calls.complete(frame);
            }
            Ok(None) => return CloseReason::Broken(LinkError::Closed),
            Err(why) => return CloseReason::Broken(why.into()),
        }
    }
}
