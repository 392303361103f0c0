//! One lane to one peer: its connection, made when it is needed.
//!
//! **Invariant.** A connection that breaks fails all its calls at once. A peer that is not there costs one attempt a
//! [`REST_MAX`] at most, and only while somebody calls; whoever calls a peer that came back finds it after no more than
//! that.
//!
//! **Deliberately absent.** Sending again: a call that failed may have been received.

use super::{
    CONNECT_TIMEOUT,
    addresses::{AddressBook, Resolver},
    frames::{Call, Calls},
    grpc_endpoint, plain,
};
use crate::rpc::lane::FRAME_BYTES_MAX;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use kvorum_api::{
    NodeId,
    proto::{LaneFrame, peer_client::PeerClient},
};
use std::{collections::BTreeMap, net::SocketAddr, pin::pin, sync::Arc, time::Duration};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout},
};
use tonic::{Status, Streaming};

/// How long nobody tries to connect after the first failure, and at most.
const REST_MIN: Duration = Duration::from_millis(20);
const REST_MAX: Duration = Duration::from_millis(100);

/// This node's end of a lane.
pub(super) struct LaneEnd {
    calls: Arc<Calls>,
    /// Connects and takes in answers; ends with the lane.
    _attendant: JoinSet<()>,
}

impl LaneEnd {
    /// Nothing is connected before the first call, so that nodes may start in any order.
    pub(super) fn to(node: NodeId, address: String, addresses: Arc<AddressBook>, gathers: bool) -> Self {
        let calls = Arc::new(Calls::new(gathers));
        let mut attendant = JoinSet::new();
        attendant.spawn(attend(Arc::clone(&calls), node, address, addresses));
        LaneEnd { calls, _attendant: attendant }
    }

    /// Queues one envelope.
    pub(super) fn call(&self, envelope: Bytes) -> Result<Call, String> {
        self.calls.add(envelope)
    }
}

impl Drop for LaneEnd {
    fn drop(&mut self) {
        self.calls.fail("it went, or moved to another address", None);
    }
}

/// A connection that the peer has accepted.
enum Connected {
    Plain(TcpStream),
    /// Its answers; tonic takes the calls by itself.
    Grpc(Box<Streaming<LaneFrame>>),
}

/// Why a connection has ended.
enum End {
    Broken(String),
    /// Another node answered, with this frame.
    Misdialled(LaneFrame),
}

async fn attend(calls: Arc<Calls>, node: NodeId, mapped: String, addresses: Arc<AddressBook>) {
    let (mut rest, mut resolvers, mut failures) = (REST_MIN, BTreeMap::<String, Resolver>::new(), 0);
    loop {
        calls.wanted().await;
        let mut candidates = addresses.fallbacks(node, &mapped);
        candidates.insert(0, mapped.clone());
        let address = &candidates[failures % candidates.len()];
        let why = match connect(&calls, address, resolvers.entry(address.clone()).or_default()).await {
            Err(why) => why,
            Ok(connected) => {
                let is_misdialled = |answer: &Bytes| addresses.is_misdialled(node, address, answer);
                match carry(&calls, connected, is_misdialled).await {
                    End::Broken(why) => {
                        rest = REST_MIN;
                        calls.fail(&why, None);
                        continue;
                    }
                    End::Misdialled(frame) => {
                        // Callers judge what answers at the mapped address. The others were only guesses.
                        if *address == mapped {
                            calls.complete(frame);
                        }
                        format!("another node answers at {address}")
                    }
                }
            }
        };
        calls.fail(&why, Some(Instant::now() + rest));
        (rest, failures) = ((2 * rest).min(REST_MAX), failures + 1);
    }
}

async fn connect(calls: &Arc<Calls>, address: &str, resolver: &mut Resolver) -> Result<Connected, String> {
    let mut outcome = Err(format!("no connection: {address} has no IP address"));
    for address in resolver.resolve(address).await.map_err(|error| format!("no connection: {address}: {error}"))? {
        outcome = connect_to(calls, address).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn connect_to(calls: &Arc<Calls>, address: SocketAddr) -> Result<Connected, String> {
    // Twice: for the connection, and for the peer to accept the lane.
    let (patience, late) = (2 * CONNECT_TIMEOUT, |_| "it takes no connection".to_owned());
    match timeout(patience, connect_plain(address)).await.map_err(late)?? {
        Some(connection) => Ok(Connected::Plain(connection)),
        None => timeout(patience, connect_grpc(calls, address)).await.map_err(late)?,
    }
}

/// `None` = the peer knows no plain lanes.
async fn connect_plain(address: SocketAddr) -> Result<Option<TcpStream>, String> {
    let connection =
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into()));
    let mut connection = connection.map_err(|error| format!("no connection: {error}"))?;
    connection.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(plain::greet(&mut connection).await.then_some(connection))
}

async fn connect_grpc(calls: &Arc<Calls>, address: SocketAddr) -> Result<Connected, String> {
    let endpoint = grpc_endpoint(address).map_err(|error| chain(&error))?;
    let channel = endpoint.connect().await.map_err(|error| chain(&error))?;
    let mut client =
        PeerClient::new(channel).max_decoding_message_size(FRAME_BYTES_MAX).max_encoding_message_size(FRAME_BYTES_MAX);
    let answers = client.lane(calls.frames()).await.map_err(|status| words(&status))?;
    Ok(Connected::Grpc(Box::new(answers.into_inner())))
}

/// Carries calls and answers until the connection ends.
async fn carry(calls: &Arc<Calls>, connected: Connected, is_misdialled: impl FnOnce(&Bytes) -> bool) -> End {
    let mut connection = match connected {
        Connected::Plain(connection) => connection,
        Connected::Grpc(answers) => {
            return take_in(calls, answers.map_err(|status| words(&status)), is_misdialled).await;
        }
    };
    let (inward, outward) = connection.split();
    tokio::select! {
        // What was answered before it broke is still told.
        biased;
        end = take_in(calls, plain::receive(inward).map_err(|error| error.to_string()), is_misdialled) => end,
        sent = plain::send(calls.frames(), outward) => {
            End::Broken(sent.map_or_else(|why| why.to_string(), |()| "it went".to_owned()))
        }
    }
}

/// Hands answers out until the connection ends. The first one shows which node is at its other end.
async fn take_in(
    calls: &Calls,
    answers: impl Stream<Item = Result<LaneFrame, String>>,
    is_misdialled: impl FnOnce(&Bytes) -> bool,
) -> End {
    let (mut answers, mut is_misdialled) = (pin!(answers), Some(is_misdialled));
    loop {
        match answers.next().await.transpose() {
            Ok(Some(frame)) => {
                if frame.calls.first().is_some_and(|call| is_misdialled.take().is_some_and(|is| is(&call.envelope))) {
                    return End::Misdialled(frame);
                }
                calls.complete(frame);
            }
            Ok(None) => return End::Broken("it closed the lane".to_owned()),
            Err(why) => return End::Broken(why),
        }
    }
}

fn words(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// A transport error says what happened only in its causes.
fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
