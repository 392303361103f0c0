//! Server side of a peer connection (lane): starts the calls of incoming frames in order and batches their responses as
//! they complete.
//!
//! ```text
//!   frames ──▶ calls, started in order ──▶ in flight, at most IN_FLIGHT_BYTES_MAX ──▶ done ──▶ frames
//!                (reading pauses at that limit, or while the peer does not read responses)
//! ```
//!
//! **Invariant.** Calls start in arrival order, which the appends of a Raft group rely on. Buffered requests and
//! responses are bounded in bytes.
//!
//! There are no deadlines here: the caller times out on its own, and a started call runs to completion.

use crate::{limits::ENVELOPE_BYTES_MAX, observability::metrics, tls::PeerIdentity};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream::FuturesUnordered};
use kvorum_api::proto::{LaneCall, LaneFrame};
use kvorum_consensus::{net::envelope::Envelope, shared::batching::BatchDelay};
use std::{
    collections::VecDeque,
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::{
    sync::{mpsc, watch},
    task::{JoinSet, yield_now},
};

/// Bytes of envelopes batched into one frame; a larger envelope is sent alone.
pub(super) const ENVELOPES_BYTES_PER_FRAME: usize = 1 << 20;

/// Maximum frame size: one envelope of the largest size, or many small ones with their framing.
pub(super) const FRAME_BYTES_MAX: usize = ENVELOPE_BYTES_MAX + (1 << 20);

/// Bytes of calls in flight on one lane above which reading pauses.
const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// Accounting overhead of a call in addition to its envelope.
const CALL_OVERHEAD_BYTES: usize = 1 << 10;

/// Whether an envelope of `more` bytes fits into a frame that holds `bytes`.
pub(super) fn fits_frame(bytes: usize, more: usize) -> bool {
    bytes == 0 || bytes + more <= ENVELOPES_BYTES_PER_FRAME
}

/// Whether every envelope of `frame` names the sender that the connection's certificate names.
pub(super) fn is_sent_by(frame: &LaneFrame, identity: PeerIdentity) -> bool {
    match identity {
        PeerIdentity::Node(None) => true,
        PeerIdentity::Joiner => false,
        // An envelope that does not decode is refused by the node.
        PeerIdentity::Node(Some(node)) | PeerIdentity::Forgotten(node) => {
            frame.calls.iter().all(|call| Envelope::decode(&call.envelope).ok().is_none_or(|it| it.from == node))
        }
    }
}

/// Fails at a frame that claims another sender. A forgotten node gets one frame, whose refusals make it exit.
pub(super) fn authenticate(
    calls: impl Stream<Item = io::Result<LaneFrame>>,
    identity: PeerIdentity,
) -> impl Stream<Item = io::Result<LaneFrame>> {
    let frames_max = if matches!(identity, PeerIdentity::Forgotten(_)) { 1 } else { usize::MAX };
    calls.take(frames_max).map(move |frame| match frame {
        Ok(frame) if !is_sent_by(&frame, identity) => {
            let why = "the sender is not the node of the connection's certificate";
            Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
        }
        frame => frame,
    })
}

/// The response frames of one lane.
pub(super) struct ResponseStream {
    frames: mpsc::Receiver<LaneFrame>,
    /// Handles the calls; aborted when the stream is dropped.
    _task: JoinSet<()>,
}

impl Stream for ResponseStream {
    type Item = LaneFrame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.frames.poll_recv(context)
    }
}

/// Serves the calls of one lane until it ends or `stop` is set.
pub(super) fn serve<H, F>(
    calls: impl Stream<Item = io::Result<LaneFrame>> + Send + 'static,
    handle: H,
    stop: watch::Receiver<bool>,
) -> ResponseStream
where
    H: Fn(Bytes) -> F + Send + Sync + 'static,
    F: Future<Output = Bytes> + Send + 'static,
{
    // One frame is queued while the previous one is sent; calls that complete meanwhile share the next.
    let (out, frames) = mpsc::channel(1);
    let mut task = JoinSet::new();
    task.spawn(run(calls, handle, out, stop));
    ResponseStream { frames, _task: task }
}

async fn run<H, F>(
    calls: impl Stream<Item = io::Result<LaneFrame>>,
    handle: H,
    out: mpsc::Sender<LaneFrame>,
    stop: watch::Receiver<bool>,
) where
    H: Fn(Bytes) -> F,
    F: Future<Output = Bytes> + Send + 'static,
{
    let mut calls = std::pin::pin!(calls);
    let mut stop = stop;
    let mut stopped = std::pin::pin!(async move {
        // A dropped sender also means shutdown.
        let _ = stop.wait_for(|stop| *stop).await;
    });
    let mut in_flight = FuturesUnordered::new();
    let mut in_flight_bytes = 0;
    let mut responses = ResponseBuffer::default();
    let mut has_ended = false;
    let mut batch_delay = BatchDelay::default();
    while !(has_ended && in_flight.is_empty() && responses.calls.is_empty()) {
        let should_wait = !responses.is_full() && batch_delay.should_yield(responses.calls.len());
        tokio::select! {
            // Priority: shutdown; collecting responses, so that many share a frame; sending them; and new calls last,
            // so that a busy lane finishes what it has started.
            biased;
            () = &mut stopped => return,
            Some((id, bytes, envelope)) = in_flight.next(), if !responses.is_full() => {
                in_flight_bytes -= bytes;
                responses.add(LaneCall { id, envelope });
            }
            () = yield_now(), if should_wait => {}
            permit = out.reserve(), if !should_wait && !responses.calls.is_empty() => {
                let Ok(permit) = permit else { return };
                let frame = responses.take_frame();
                batch_delay.record_batch(frame.calls.len());
                permit.send(frame);
            }
            frame = calls.next(), if !has_ended && in_flight_bytes < IN_FLIGHT_BYTES_MAX => {
                let frame = match frame.transpose() {
                    Ok(frame) => frame,
                    Err(error) => {
                        if error.kind() == io::ErrorKind::InvalidData {
                            metrics::undecodable();
                        }
                        tracing::debug!(%error, "cannot read from an inbound peer connection");
                        return;
                    }
                };
                has_ended = frame.is_none();
                metrics::peer_frame_received();
                for call in frame.into_iter().flat_map(|frame| frame.calls) {
                    metrics::peer_received(call.envelope.len());
                    let bytes = call.envelope.len() + CALL_OVERHEAD_BYTES;
                    in_flight_bytes += bytes;
                    let response = handle(call.envelope);
                    // `FuturesUnordered` first polls futures in insertion order, which starts the calls in order.
                    in_flight.push(async move { (call.id, bytes, response.await) });
                }
            }
        }
    }
}

/// Responses not yet sent.
#[derive(Default)]
struct ResponseBuffer {
    calls: VecDeque<LaneCall>,
    bytes: usize,
}

impl ResponseBuffer {
    fn is_full(&self) -> bool {
        self.bytes >= ENVELOPES_BYTES_PER_FRAME
    }

    fn add(&mut self, call: LaneCall) {
        self.bytes += call.envelope.len() + CALL_OVERHEAD_BYTES;
        metrics::peer_sent(call.envelope.len());
        self.calls.push_back(call);
    }

    /// Removes as many responses as fit into one frame.
    fn take_frame(&mut self) -> LaneFrame {
        let mut frame = LaneFrame { calls: Vec::new() };
        let mut bytes = 0;
        while let Some(call) = self.calls.pop_front_if(|call| fits_frame(bytes, call.envelope.len())) {
            bytes += call.envelope.len();
            self.bytes -= call.envelope.len() + CALL_OVERHEAD_BYTES;
            frame.calls.push(call);
        }
        metrics::peer_frame_sent();
        frame
    }
}
