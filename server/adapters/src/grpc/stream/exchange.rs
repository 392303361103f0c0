//! The event loop of one `KvStream` stream.
//!
//! **Invariant.** Calls and bytes in flight are bounded. At the bound no frame is read, so the client's flow-control
//! window fills. The bound is exceeded by at most one frame of requests and one batch of responses.

use crate::rpc;
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{
    Refused, Retry,
    frame::{BYTES_MAX, CALLS_MAX, Outcome, ReplyFormat, ReplyWriter, Request, Response},
    proto::StreamFrame,
};
use kvorum_server_core::{
    access::{Caller, Denial},
    error::{Error, Reason},
    frontend::{
        AcceptedSummaries, Frontend,
        batch::{self, Completion, StartResult, Work},
        router::RoutingTable,
    },
    observability::metrics,
};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::sleep};
use tonic::Status;

/// Maximum unanswered calls per stream.
const CALLS_IN_FLIGHT_MAX: usize = 4 * CALLS_MAX;

/// Maximum bytes of unanswered calls plus unsent responses per stream.
const BYTES_IN_FLIGHT_MAX: usize = 4 * BYTES_MAX;

/// Bytes of unsent responses above which completed calls are not answered until the client reads.
const UNSENT_BYTES_MAX: usize = 4 * BYTES_MAX;

/// Size at which a response frame is closed: small enough to still be in the CPU cache when it is sent.
const FRAME_BYTES: usize = 64 << 10;

/// Approximate size of a response; a new frame is allocated this much larger than the previous one.
const TYPICAL_RESPONSE_BYTES: usize = 512;

/// A client that reads nothing for this long while the response buffer is full is disconnected, because its calls hold
/// admission permits.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of one stream.
pub struct Exchange {
    frontend: Arc<Frontend>,
    caller: Arc<Caller>,
    sender: mpsc::Sender<Result<StreamFrame, Status>>,
    /// The reply format negotiated with the client.
    reply_format: ReplyFormat,
    summaries: AcceptedSummaries,
    /// The zone that the client names.
    zone: Option<Arc<str>>,
    /// Finished response frames waiting to be sent, and their total size.
    full: VecDeque<Bytes>,
    full_bytes: usize,
    /// The frame being filled.
    open: Option<ReplyWriter>,
    /// Size of the previous frame, used to preallocate the next.
    last_bytes: usize,
    calls_in_flight: usize,
    bytes_in_flight: usize,
}

/// A frame that has waited for a newer map, with what it counted against the limits of the stream.
struct ParkedFrame {
    request: Request,
    table: Result<Arc<RoutingTable>, Error>,
    calls: usize,
    bytes: usize,
}

enum Event {
    /// Another response frame can be sent.
    Writable,
    /// Calls in flight completed.
    Done(Completion),
    /// A frame arrived; `None` once the client has closed its side.
    Frame(Option<Result<StreamFrame, Status>>),
    /// The wait of a frame for a newer map has ended.
    Unparked(ParkedFrame),
    /// The node is shutting down.
    Draining,
    /// The caller's credential is no longer valid.
    Revoked,
    /// The client disconnected or stopped reading.
    Disconnected,
}

impl Exchange {
    pub(super) fn new(
        frontend: Arc<Frontend>,
        caller: Arc<Caller>,
        sender: mpsc::Sender<Result<StreamFrame, Status>>,
        reply_format: ReplyFormat,
        summaries: AcceptedSummaries,
        zone: Option<Arc<str>>,
    ) -> Self {
        Exchange {
            frontend,
            caller,
            sender,
            reply_format,
            summaries,
            zone,
            full: VecDeque::new(),
            full_bytes: 0,
            open: None,
            last_bytes: 0,
            calls_in_flight: 0,
            bytes_in_flight: 0,
        }
    }

    fn can_read(&self) -> bool {
        self.calls_in_flight < CALLS_IN_FLIGHT_MAX && self.bytes_in_flight + self.unsent_bytes() < BYTES_IN_FLIGHT_MAX
    }

    fn has_responses(&self) -> bool {
        !self.full.is_empty() || self.open.is_some()
    }

    fn unsent_bytes(&self) -> usize {
        self.full_bytes + self.open.as_ref().map_or(0, ReplyWriter::bytes)
    }

    fn can_buffer_responses(&self) -> bool {
        self.unsent_bytes() < UNSENT_BYTES_MAX
    }

    /// Serves the stream until the client closes its side, sends a malformed frame or disconnects, or the node drains.
    pub(super) async fn run(mut self, frames: impl Stream<Item = Result<StreamFrame, Status>> + Send) {
        let mut frames = std::pin::pin!(frames);
        let mut draining = std::pin::pin!(self.frontend.wait_for_drain());
        let mut revoked = Box::pin(self.caller.clone().revoked());
        let mut running = FuturesUnordered::new();
        let mut parked = FuturesUnordered::<BoxFuture<'static, ParkedFrame>>::new();
        // Calls are always polled, so that their values are charged and they keep no other waiting for memory.
        let mut completed = VecDeque::new();
        let mut unsent = self.frontend.account(&self.caller).charge(0);
        // Once `Some`, no more frames are read, and the stream ends with this status (`None` for OK).
        let mut end_status: Option<Option<Status>> = None;
        while end_status.is_none() || !running.is_empty() || !parked.is_empty() || self.has_responses() {
            // Frames of small responses come and go without touching the node's counter.
            unsent.resize(self.full_bytes);
            let reads = end_status.is_none() && self.can_read();
            let event = tokio::select! {
                biased;
                // Responses first: they free capacity for new frames.
                permit = self.sender.reserve(), if self.has_responses() => match permit {
                    Ok(_) => Event::Writable,
                    Err(_) => Event::Disconnected,
                },
                Some(frame) = parked.next(), if !parked.is_empty() => Event::Unparked(frame),
                Some(done) = running.next(), if !running.is_empty() => Event::Done(done),
                () = &mut draining, if end_status.is_none() => Event::Draining,
                frame = frames.next(), if reads => Event::Frame(frame),
                _ = &mut revoked, if end_status.is_none() => Event::Revoked,
                () = self.sender.closed() => Event::Disconnected,
                () = sleep(SLOW_READER_TIMEOUT), if !self.can_buffer_responses() => Event::Disconnected,
            };
            match event {
                Event::Writable => {
                    // Add any other completed calls to the same frame.
                    while self.full.is_empty()
                        && let Some(Some(done)) = running.next().now_or_never()
                    {
                        running.extend(self.complete(done).map(Work::run));
                    }
                    self.send();
                    while self.can_buffer_responses()
                        && let Some(done) = completed.pop_front()
                    {
                        running.extend(self.complete(done).map(Work::run));
                    }
                }
                Event::Done(mut done) if !self.can_buffer_responses() => {
                    running.extend(done.take_pending().map(Work::run));
                    completed.push_back(done);
                }
                Event::Done(done) => running.extend(self.complete(done).map(Work::run)),
                Event::Unparked(frame) => {
                    self.calls_in_flight -= frame.calls;
                    self.bytes_in_flight -= frame.bytes;
                    running.extend(self.start_calls(frame.request, frame.table).into_iter().map(Work::run));
                }
                Event::Draining => end_status = Some(Some(Error::from(Refused::Draining).into())),
                Event::Revoked => end_status = Some(Some(Error::from(Denial::Changed).into())),
                Event::Frame(None) => end_status = Some(None),
                Event::Disconnected => return,
                // A malformed or oversized message, or a broken connection.
                Event::Frame(Some(Err(why))) => end_status = Some(Some(rpc::rewrite_status(why))),
                Event::Frame(Some(Ok(frame))) => {
                    let bytes = frame.body.len();
                    let table = self.frontend.router.table();
                    match Request::decode(frame.body) {
                        Ok(request) if table.has_keyspace(&request.keyspace) => {
                            running.extend(self.start_calls(request, Ok(table)).into_iter().map(Work::run));
                        }
                        Ok(request) => parked.push(self.park(request, bytes)),
                        Err(error) => {
                            metrics::undecodable();
                            let error = Error::new(Reason::Malformed, error, Retry::Never);
                            end_status = Some(Some(error.with_detail("field", "frame").into()));
                        }
                    }
                }
            }
        }
        if let Some(Some(status)) = end_status {
            // The send fails only if the client is gone.
            let _ = self.sender.send(Err(status)).await;
        }
    }

    /// Sets a frame aside while the map is refreshed, because its keyspace may be new. Other frames go on.
    #[cold]
    fn park(&mut self, mut request: Request, bytes: usize) -> BoxFuture<'static, ParkedFrame> {
        let calls = request.calls.len().max(1);
        self.calls_in_flight += calls;
        self.bytes_in_flight += bytes;
        let frontend = self.frontend.clone();
        let caller = self.caller.clone();
        Box::pin(async move {
            let table = batch::wait_for_table(&frontend, &caller, &mut request, bytes).await;
            ParkedFrame { request, table, calls, bytes }
        })
    }

    /// Routes the calls of a frame. Refused calls and those that complete without waiting are answered immediately;
    /// the rest are returned.
    fn start_calls(&mut self, request: Request, table: Result<Arc<RoutingTable>, Error>) -> Vec<Work> {
        metrics::stream_frame("in");
        let frontend = self.frontend.clone();
        let caller = self.caller.clone();
        let mut waiting = Vec::new();
        batch::start_calls(&frontend, &caller, self.zone.clone(), request, table, |start| match start {
            StartResult::Refused { id, error } => self.push_error(id, error),
            StartResult::Work(work) => {
                self.calls_in_flight += work.calls();
                self.bytes_in_flight += work.bytes();
                let completion = if self.can_buffer_responses() { work.try_complete_now() } else { Err(work) };
                match completion {
                    Ok(done) => waiting.extend(self.complete(done)),
                    Err(work) => waiting.push(work),
                }
            }
        });
        waiting
    }

    /// Buffers the responses of completed calls and returns the work that is still pending.
    fn complete(&mut self, done: Completion) -> Option<Work> {
        let frontend = self.frontend.clone();
        let caller = self.caller.clone();
        done.respond(&frontend, &caller, self.summaries, |call, response| {
            self.calls_in_flight -= usize::from(!call.is_held);
            self.bytes_in_flight -= call.bytes;
            match response {
                Ok(response) => self.push(response),
                Err(error) => self.push_error(call.id, error),
            }
        })
    }

    #[cold]
    fn push_error(&mut self, id: u64, error: Error) {
        self.push(&Response { id, outcome: Outcome::Failed(error.into()) });
    }

    fn push(&mut self, response: &Response) {
        let format = self.reply_format;
        let capacity = self.last_bytes.min(FRAME_BYTES) + TYPICAL_RESPONSE_BYTES;
        let open = self.open.get_or_insert_with(|| ReplyWriter::new(format, capacity));
        open.push(response);
        if open.count() == CALLS_MAX || open.bytes() >= FRAME_BYTES {
            let frame = self.finish_frame();
            self.full_bytes += frame.as_ref().map_or(0, Bytes::len);
            self.full.extend(frame);
        }
    }

    fn finish_frame(&mut self) -> Option<Bytes> {
        let frame = self.open.take()?.finish(self.frontend.id, self.frontend.node.stamp());
        self.last_bytes = frame.len();
        Some(frame)
    }

    /// Sends one response frame.
    fn send(&mut self) {
        let frame = match self.full.pop_front() {
            Some(frame) => {
                self.full_bytes -= frame.len();
                Some(frame)
            }
            None => self.finish_frame(),
        };
        let Some(body) = frame else { return };
        metrics::stream_frame("out");
        // Capacity was just reserved and this is the only sender. A disconnect is detected in the next iteration.
        let _ = self.sender.try_send(Ok(StreamFrame { body }));
    }
}

#[cfg(test)]
#[path = "tests.rs"]
pub(in crate::grpc) mod tests;
