//! Request multiplexing on an outbound peer connection (lane).
//!
//! ```text
//!   call ──▶ queue ──▶ frames, pulled by the connection when it is ready ──▶ wire
//!     ▲                                                                     │
//!     └──────────── waits by id ◀── responses, in any order ◀─────────────────┘
//! ```
//!
//! The connection pulls the next frame when it can send one. The frame carries everything queued since the last,
//! including what other runnable tasks add; there is no timer.
//!
//! Small calls overtake the large calls of other groups, in every other frame. The calls of one group keep their order.
//!
//! **Invariant.** Every waiting caller gets a response or a connection error. A dropped call leaves no state behind,
//! whether or not it was sent. The queue is bounded in bytes: while a peer does not read, further calls are refused.

use super::{
    backlog::CALL_OVERHEAD_BYTES,
    inbound::{ENVELOPES_BYTES_PER_FRAME, fits_frame},
};
use crate::{limits::ENVELOPE_BYTES_MAX, observability::metrics};
use bytes::Bytes;
use futures::Stream;
use kvorum_api::proto::{LaneCall, LaneFrame};
use kvorum_consensus::{
    net::{envelope::Envelope, message::MessageKind},
    shared::batching::BatchDelay,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

/// Maximum bytes queued for one peer on one lane. The largest envelope fits.
pub(super) const QUEUE_BYTES_MAX: usize = 64 << 20;

/// An envelope of this size is large. It is also the most that overtakes in one frame.
const LARGE_BYTES: usize = 64 << 10;

/// How many queued calls are searched for those that may overtake.
const SEARCHED_CALLS_MAX: usize = 1_024;

/// Why a call to a peer got no response.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    #[error("an envelope of {0} bytes exceeds the limit of {ENVELOPE_BYTES_MAX}")]
    TooLarge(usize),
    #[error("the peer is not reading: {0} bytes are queued for it")]
    QueueFull(usize),
    #[error("not a node of this cluster")]
    UnknownPeer,
    #[error("{0}")]
    Disconnected(String),
}

type CallResult = Result<Bytes, CallError>;

/// The queued and outstanding calls of one lane.
pub(super) struct CallQueue {
    state: Mutex<State>,
    has_queued: Notify,
    /// Whether to delay a frame for a few scheduler turns to batch calls. Off for heartbeats and votes.
    is_batching: bool,
}

#[derive(Default)]
struct State {
    last_id: u64,
    queued: BTreeMap<u64, Bytes>,
    queued_bytes: usize,
    waiting: BTreeMap<u64, oneshot::Sender<CallResult>>,
    /// Generation of the current connection. The frame stream of an older one ends.
    connection: u64,
    /// Wakes the connection, which found the queue empty.
    waker: Option<Waker>,
    /// Reconnect backoff: calls fail with this error until then.
    backoff: Option<(Instant, String)>,
}

impl State {
    /// Takes the small calls that are behind no large call of their group, if any is behind that of another group.
    fn take_overtaking(&mut self) -> Option<LaneFrame> {
        let mut delayed_groups = BTreeSet::new();
        let mut ids = Vec::new();
        let mut bytes = 0;
        let mut overtakes = false;
        for (id, envelope) in self.queued.iter().take(SEARCHED_CALLS_MAX) {
            let group = Envelope::decode(envelope).ok()?.group;
            if envelope.len() >= LARGE_BYTES {
                delayed_groups.insert(group);
            } else if !delayed_groups.contains(&group) {
                bytes += envelope.len();
                if bytes > LARGE_BYTES {
                    break;
                }
                overtakes = !delayed_groups.is_empty();
                ids.push(*id);
            }
        }
        if !overtakes {
            return None;
        }
        let mut frame = LaneFrame::default();
        for id in ids {
            let envelope = self.queued.remove(&id).expect("it was just seen");
            self.queued_bytes -= envelope.len() + CALL_OVERHEAD_BYTES;
            metrics::peer_sent(envelope.len());
            frame.calls.push(LaneCall { id, envelope });
        }
        Some(frame)
    }
}

impl CallQueue {
    pub(super) fn new(is_batching: bool) -> Self {
        CallQueue { state: Mutex::default(), has_queued: Notify::new(), is_batching }
    }

    /// Queues one envelope.
    pub(super) fn add(self: &Arc<Self>, envelope: Bytes) -> Result<Call, CallError> {
        if envelope.len() > ENVELOPE_BYTES_MAX {
            return Err(CallError::TooLarge(envelope.len()));
        }
        let mut state = self.state.lock();
        if let Some((until, why)) = &state.backoff
            && Instant::now() < *until
        {
            return Err(CallError::Disconnected(why.clone()));
        }
        let bytes = envelope.len() + CALL_OVERHEAD_BYTES;
        if state.queued_bytes > 0 && state.queued_bytes + bytes > QUEUE_BYTES_MAX {
            return Err(CallError::QueueFull(state.queued_bytes));
        }
        let (sender, response) = oneshot::channel();
        state.last_id += 1;
        let id = state.last_id;
        state.queued_bytes += bytes;
        state.queued.insert(id, envelope);
        state.waiting.insert(id, sender);
        let waker = state.waker.take();
        drop(state);
        match waker {
            Some(waker) => waker.wake(),
            None => self.has_queued.notify_one(),
        }
        Ok(Call { calls: Arc::clone(self), id, response })
    }

    /// Waits until a call is queued.
    pub(super) async fn wait_for_calls(&self) {
        while self.state.lock().queued.is_empty() {
            self.has_queued.notified().await;
        }
    }

    /// Returns the frame stream for a new connection, ending the previous one.
    pub(super) fn frames(self: &Arc<Self>) -> FrameStream {
        let mut state = self.state.lock();
        state.connection += 1;
        FrameStream {
            calls: Arc::clone(self),
            connection: state.connection,
            batch_delay: BatchDelay::default(),
            has_overtaken: false,
        }
    }

    /// Delivers the responses of a frame to their callers.
    pub(super) fn complete(&self, frame: LaneFrame) {
        metrics::peer_frame_received();
        let mut state = self.state.lock();
        let senders: Vec<_> = frame.calls.iter().map(|response| state.waiting.remove(&response.id)).collect();
        drop(state);
        for (response, senders) in frame.calls.into_iter().zip(senders) {
            metrics::peer_received(response.envelope.len());
            if let Some(senders) = senders {
                // The caller may have just dropped the call.
                let _ = senders.send(Ok(response.envelope));
            }
        }
    }

    /// Fails all outstanding calls, and any new call made before `backoff_until`.
    pub(super) fn fail(&self, why: &str, backoff_until: Option<Instant>) {
        let mut state = self.state.lock();
        state.connection += 1;
        state.queued.clear();
        state.queued_bytes = 0;
        state.backoff = backoff_until.map(|until| (until, why.to_owned()));
        let waiting = std::mem::take(&mut state.waiting);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        for sender in waiting.into_values() {
            let _ = sender.send(Err(CallError::Disconnected(why.to_owned())));
        }
    }

    fn remove(&self, id: u64) {
        let mut state = self.state.lock();
        state.waiting.remove(&id);
        if let Some(envelope) = state.queued.remove(&id) {
            state.queued_bytes -= envelope.len() + CALL_OVERHEAD_BYTES;
        }
    }
}

/// An outstanding call. Dropping it cancels it.
pub(super) struct Call {
    calls: Arc<CallQueue>,
    id: u64,
    response: oneshot::Receiver<CallResult>,
}

impl Call {
    /// Returns a check of whether this call is an AP write that is still queued.
    pub(super) fn unsent_ap_write_check(&self) -> impl Fn() -> bool + use<> {
        let calls = Arc::clone(&self.calls);
        let id = self.id;
        move || {
            let state = calls.state.lock();
            let Some(envelope) = state.queued.get(&id) else { return false };
            Envelope::decode(envelope).is_ok_and(|request| request.kind == MessageKind::Replicate as u8)
        }
    }

    pub(super) async fn response(&mut self) -> CallResult {
        (&mut self.response)
            .await
            .unwrap_or_else(|_| Err(CallError::Disconnected("the connection was dropped".to_owned())))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.calls.remove(self.id);
    }
}

/// The frames that one connection sends, built from the queue on each poll.
pub(super) struct FrameStream {
    calls: Arc<CallQueue>,
    connection: u64,
    batch_delay: BatchDelay,
    /// Whether the last frame overtook large calls.
    has_overtaken: bool,
}

impl Stream for FrameStream {
    type Item = LaneFrame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<LaneFrame>> {
        let this = self.get_mut();
        let mut state = this.calls.state.lock();
        if state.connection != this.connection {
            return Poll::Ready(None);
        }
        let is_full = state.queued_bytes >= ENVELOPES_BYTES_PER_FRAME;
        if this.calls.is_batching && !is_full && this.batch_delay.should_yield(state.queued.len()) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !std::mem::take(&mut this.has_overtaken)
            && state.queued_bytes > LARGE_BYTES
            && let Some(frame) = state.take_overtaking()
        {
            this.has_overtaken = true;
            metrics::peer_frame_sent();
            return Poll::Ready(Some(frame));
        }
        let mut frame = LaneFrame { calls: Vec::new() };
        let mut bytes = 0;
        while let Some((id, envelope)) = state.queued.pop_first() {
            if !fits_frame(bytes, envelope.len()) {
                state.queued.insert(id, envelope);
                break;
            }
            bytes += envelope.len();
            state.queued_bytes -= envelope.len() + CALL_OVERHEAD_BYTES;
            metrics::peer_sent(envelope.len());
            frame.calls.push(LaneCall { id, envelope });
            if bytes >= ENVELOPES_BYTES_PER_FRAME {
                break;
            }
        }
        if frame.calls.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        this.batch_delay.record_batch(frame.calls.len());
        metrics::peer_frame_sent();
        Poll::Ready(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, StreamExt as _};
    use kvorum_storage::mutate::raw_and_mutated;
    use prost::Message as _;
    use std::time::Duration;
    use tokio::time::timeout;

    /// Returns the call ids of the next frame, or `None` if none comes within 50 ms.
    async fn next(frames: &mut FrameStream) -> Option<Vec<u64>> {
        let frame = timeout(Duration::from_millis(50), frames.next()).await.ok()?;
        Some(frame.expect("the connection goes on").calls.iter().map(|call| call.id).collect())
    }

    #[tokio::test]
    async fn calls_queued_between_frames_share_one_frame() {
        let calls = Arc::new(CallQueue::new(true));
        let mut frames = calls.frames();
        let _first = calls.add(Bytes::from_static(b"a")).unwrap();
        assert_eq!(next(&mut frames).await, Some(vec![1]));
        let _kept: Vec<_> = (0..1_000).map(|_| calls.add(Bytes::from_static(b"b")).unwrap()).collect();
        assert_eq!(next(&mut frames).await, Some((2..=1_001).collect()));
        assert_eq!(next(&mut frames).await, None, "nothing is queued");
    }

    #[tokio::test]
    async fn frames_hold_one_mib_and_larger_envelopes_go_alone() {
        let calls = Arc::new(CallQueue::new(true));
        let mut frames = calls.frames();
        let sizes = [10, 600 << 10, 600 << 10, 5 << 20, 10, 10];
        let _kept: Vec<_> = sizes.map(|bytes| calls.add(Bytes::from(vec![0; bytes])).unwrap()).into();
        for expected in [&[1, 2][..], &[3], &[4], &[5, 6]] {
            assert_eq!(next(&mut frames).await.as_deref(), Some(expected));
        }
    }

    #[tokio::test]
    async fn dropped_call_is_not_sent() {
        let calls = Arc::new(CallQueue::new(true));
        let mut frames = calls.frames();
        let kept = calls.add(Bytes::from_static(b"kept")).unwrap();
        drop(calls.add(Bytes::from_static(b"given up")).unwrap());
        assert_eq!(next(&mut frames).await, Some(vec![kept.id]));
        drop(kept);
        let state = calls.state.lock();
        assert!(state.queued.is_empty() && state.waiting.is_empty() && state.queued_bytes == 0);
    }

    #[tokio::test]
    async fn failed_connection_does_not_send_later_calls() {
        let calls = Arc::new(CallQueue::new(true));
        let mut old = calls.frames();
        let mut lost = calls.add(Bytes::from_static(b"lost")).unwrap();
        calls.fail("it broke", None);
        assert_eq!(lost.response().await, Err(CallError::Disconnected("it broke".to_owned())));
        let _kept = calls.add(Bytes::from_static(b"later")).unwrap();
        assert!(old.next().now_or_never().unwrap().is_none(), "the old one ends");
        assert_eq!(next(&mut calls.frames()).await, Some(vec![2]));
    }

    /// Each call gets the first response with its id; others are ignored.
    #[test]
    fn fuzz_frame_is_rejected_or_completes_only_named_calls() {
        let responses = [(1, &b"one"[..]), (3, b"three"), (3, b"again"), (9, b"nobody")];
        let responses = responses.map(|(id, envelope)| LaneCall { id, envelope: Bytes::from_static(envelope) });
        let valid = LaneFrame { calls: responses.into() }.encode_to_vec();
        bolero::check!().with_iterations(2_000).with_max_len(100).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                let Ok(frame) = LaneFrame::decode(bytes) else { continue };
                let calls = Arc::new(CallQueue::new(true));
                let mut waiting: Vec<Call> = (0..4).map(|_| calls.add(Bytes::new()).unwrap()).collect();
                calls.complete(frame.clone());
                for call in &mut waiting {
                    let result = call.response().now_or_never();
                    let named = frame.calls.iter().find(|response| response.id == call.id);
                    assert_eq!(result, named.map(|response| Ok(response.envelope.clone())), "call {}", call.id);
                }
            }
        });
    }

    #[tokio::test]
    async fn calls_fail_immediately_during_backoff() {
        let calls = Arc::new(CallQueue::new(true));
        calls.fail("refused", Some(Instant::now() + Duration::from_secs(3_600)));
        assert_eq!(calls.add(Bytes::new()).err(), Some(CallError::Disconnected("refused".to_owned())));
        calls.fail("refused", Some(Instant::now()));
        assert!(calls.add(Bytes::new()).is_ok());
    }

    fn envelope(group: u64, bytes: usize) -> Bytes {
        let empty_request = Envelope::decode(&[&[1, 1][..], &[0; 103]].concat().into()).unwrap();
        Envelope { group: kvorum_api::GroupId(group), payload: vec![0; bytes].into(), ..empty_request }.encode()
    }

    #[tokio::test]
    async fn small_calls_overtake_large_calls_of_other_groups_without_starving_them() {
        let calls = Arc::new(CallQueue::new(true));
        let mut frames = calls.frames();
        let add = |(group, bytes)| calls.add(envelope(group, bytes)).unwrap();
        let _kept = [(2, 10), (1, 1 << 20), (1, 1 << 20), (1, 10), (2, 10)].map(add);
        assert_eq!(next(&mut frames).await, Some(vec![1, 5]));
        let _later = add((2, 10));
        for expected in [2, 6, 3, 4] {
            assert_eq!(next(&mut frames).await, Some(vec![expected]));
        }
    }
}
