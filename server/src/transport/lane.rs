//! One lane to one peer: its connection, made when it is needed.
//!
//! **Invariant.** A connection that breaks fails all its calls at once. A peer that is not there costs one attempt a
//! [`REST_MAX`] at most, and only while somebody calls; whoever calls a peer that came back finds it after no more than
//! that.
//!
//! **Deliberately absent.** Sending again: a call that failed may have been received.

use super::{
    CONNECT_TIMEOUT,
    frames::{Call, Calls},
    plain,
};
use crate::rpc::lane::FRAME_BYTES_MAX;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use kvorum_api::proto::{LaneFrame, peer_client::PeerClient};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout},
};
use tonic::{Status, Streaming, transport::Endpoint};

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
    pub(super) fn to(address: String, endpoint: Endpoint, gathers: bool) -> Self {
        let calls = Arc::new(Calls::new(gathers));
        let mut attendant = JoinSet::new();
        attendant.spawn(attend(Arc::clone(&calls), address, endpoint));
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

async fn attend(calls: Arc<Calls>, address: String, endpoint: Endpoint) {
    let mut rest = REST_MIN;
    loop {
        calls.wanted().await;
        let why = match connect(&calls, &address, &endpoint).await {
            Ok(connected) => {
                rest = REST_MIN;
                carry(&calls, connected).await
            }
            Err(why) => {
                calls.fail(&why, Some(Instant::now() + rest));
                rest = (2 * rest).min(REST_MAX);
                continue;
            }
        };
        calls.fail(&why, None);
    }
}

async fn connect(calls: &Arc<Calls>, address: &str, endpoint: &Endpoint) -> Result<Connected, String> {
    // Twice: for the connection, and for the peer to accept the lane.
    let (patience, late) = (2 * CONNECT_TIMEOUT, |_| "it takes no connection".to_owned());
    match timeout(patience, connect_plain(address)).await.map_err(late)?? {
        Some(connection) => Ok(Connected::Plain(connection)),
        None => timeout(patience, connect_grpc(calls, endpoint)).await.map_err(late)?,
    }
}

/// `None` = the peer knows no plain lanes.
async fn connect_plain(address: &str) -> Result<Option<TcpStream>, String> {
    let connection =
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.unwrap_or_else(|late| Err(late.into()));
    let mut connection = connection.map_err(|error| format!("no connection: {error}"))?;
    connection.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(plain::greet(&mut connection).await.then_some(connection))
}

async fn connect_grpc(calls: &Arc<Calls>, endpoint: &Endpoint) -> Result<Connected, String> {
    let channel = endpoint.connect().await.map_err(|error| chain(&error))?;
    let mut client =
        PeerClient::new(channel).max_decoding_message_size(FRAME_BYTES_MAX).max_encoding_message_size(FRAME_BYTES_MAX);
    let answers = client.lane(calls.frames()).await.map_err(|status| words(&status))?;
    Ok(Connected::Grpc(Box::new(answers.into_inner())))
}

/// Carries calls and answers until the connection breaks, and says how.
async fn carry(calls: &Arc<Calls>, connected: Connected) -> String {
    let mut connection = match connected {
        Connected::Plain(connection) => connection,
        Connected::Grpc(answers) => return take_in(calls, answers.map_err(|status| words(&status))).await,
    };
    let (inward, outward) = connection.split();
    tokio::select! {
        // What was answered before it broke is still told.
        biased;
        why = take_in(calls, plain::receive(inward).map_err(|error| error.to_string())) => why,
        sent = plain::send(calls.frames(), outward) => {
            sent.map_or_else(|why| why.to_string(), |()| "it went".to_owned())
        }
    }
}

/// Hands answers out until the connection breaks, and says how.
async fn take_in(calls: &Calls, answers: impl Stream<Item = Result<LaneFrame, String>>) -> String {
    let mut answers = pin!(answers);
    loop {
        match answers.next().await.transpose() {
            Ok(Some(frame)) => calls.complete(frame),
            Ok(None) => return "it closed the lane".to_owned(),
            Err(why) => return why,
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
