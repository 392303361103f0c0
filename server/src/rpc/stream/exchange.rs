//! One stream, from its first frame to its end.
//!
//! **Invariant.** What is in flight is bounded in calls and bytes: beyond it no frame is read, and the client's own
//! window fills. One frame more than the bound may be in flight, never two.

use super::work::{Completion, StartResult, Work};
use crate::{
    metrics,
    rpc::{door::Frontend, status, undecodable},
};
use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{
    Refused,
    frame::{BYTES_MAX, CALLS_MAX, ReplyFormat, ReplyWriter, Request, Response},
    proto::StreamFrame,
};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use tonic::Status;

/// Calls of one stream that are not answered yet.
const CALLS_IN_FLIGHT_MAX: usize = 4 * CALLS_MAX;

/// Bytes of calls of one stream that are not answered yet, and of answers that are not sent.
const BYTES_IN_FLIGHT_MAX: usize = 4 * BYTES_MAX;

/// Bytes of answers that are not sent: beyond, nothing in flight is driven on until the client takes some.
const UNSENT_BYTES_MAX: usize = 4 * BYTES_MAX;

/// Bytes from which on a frame of answers is full: it is read once more on its way, and should be in the cache then.
const FRAME_BYTES: usize = 64 << 10;

/// Bytes of an answer, about: by so much more than the last one a frame may grow at no cost.
const TYPICAL_RESPONSE_BYTES: usize = 512;

/// A client that takes no answer for so long, while so many wait, is gone: what it asked for holds up others.
const SLOW_READER_TIMEOUT: Duration = Duration::from_secs(30);

/// One stream.
pub struct Exchange {
    frontend: Arc<Frontend>,
    sender: mpsc::Sender<Result<StreamFrame, Status>>,
    /// What its client reads.
    reply_format: ReplyFormat,
    /// Frames of answers that are full, and their bytes.
    full: VecDeque<Bytes>,
    full_bytes: usize,
    /// The frame that the next answer goes into.
    open: Option<ReplyWriter>,
    /// Bytes of the last frame: the next one is mostly like it.
    last_bytes: usize,
    calls_in_flight: usize,
    bytes_in_flight: usize,
    request_metrics: metrics::RequestMetrics,
}

/// What may happen to a stream next.
enum Event {
    /// The wire takes another frame of answers.
    Writable,
    /// Something in flight was answered.
    Done(Completion),
    /// A frame arrived; `None` = the client has sent its last.
    Frame(Option<Result<StreamFrame, Status>>),
    /// The node is stopping.
    Draining,
    /// The client went away.
    Disconnected,
}

impl Exchange {
    pub(super) fn new(
        frontend: Arc<Frontend>,
        sender: mpsc::Sender<Result<StreamFrame, Status>>,
        reply_format: ReplyFormat,
    ) -> Self {
        Exchange {
            frontend,
            sender,
            reply_format,
            full: VecDeque::new(),
            full_bytes: 0,
            open: None,
            last_bytes: 0,
            calls_in_flight: 0,
            bytes_in_flight: 0,
            request_metrics: metrics::RequestMetrics::new(),
        }
    }

    fn can_read(&self) -> bool {
        self.calls_in_flight < CALLS_IN_FLIGHT_MAX && self.bytes_in_flight + self.unsent_bytes() < BYTES_IN_FLIGHT_MAX
    }

    fn has_responses(&self) -> bool {
        !self.full.is_empty() || self.open.is_some()
    }

    /// Bytes of answers that wait for the wire.
    fn unsent_bytes(&self) -> usize {
        self.full_bytes + self.open.as_ref().map_or(0, ReplyWriter::bytes)
    }

    /// Whether answers may be added to those that wait.
    fn can_buffer_responses(&self) -> bool {
        self.unsent_bytes() < UNSENT_BYTES_MAX
    }

    /// Serves it until the client has sent its last frame, sends what is none, or goes away, or the node drains.
    pub(super) async fn run(mut self, frames: impl Stream<Item = Result<StreamFrame, Status>> + Send) {
        let mut frames = std::pin::pin!(frames);
        let mut draining = self.frontend.draining.subscribe();
        let mut running = FuturesUnordered::new();
        // `Some` = no frame is read any more, and this is what the stream ends with.
        let mut end_status: Option<Option<Status>> = None;
        while end_status.is_none() || !running.is_empty() || self.has_responses() {
            let reads = end_status.is_none() && self.can_read();
            let event = tokio::select! {
                biased;
                // Answers first: they free what a new frame needs.
                permit = self.sender.reserve(), if self.has_responses() => match permit {
                    Ok(_) => Event::Writable,
                    Err(_) => Event::Disconnected,
                },
                Some(done) = running.next(), if !running.is_empty() && self.can_buffer_responses() => Event::Done(done),
                () = wait_for_drain(&mut draining), if end_status.is_none() => Event::Draining,
                frame = frames.next(), if reads => Event::Frame(frame),
                () = self.sender.closed() => Event::Disconnected,
                () = sleep(SLOW_READER_TIMEOUT), if !self.can_buffer_responses() => Event::Disconnected,
            };
            match event {
                Event::Writable => {
                    // Whatever else is ready by now rides along.
                    while self.full.is_empty()
                        && let Some(Some(done)) = running.next().now_or_never()
                    {
                        running.extend(self.complete(done).map(Work::run));
                    }
                    self.send();
                }
                Event::Done(done) => running.extend(self.complete(done).map(Work::run)),
                Event::Draining => end_status = Some(Some(status::refused(&Refused::Draining))),
                Event::Frame(None) => end_status = Some(None),
                Event::Disconnected => return,
                // No frame at all, or too large a one. Of a client that broke off nobody reads this.
                Event::Frame(Some(Err(why))) => end_status = Some(Some(undecodable::rewrite_status(why))),
                Event::Frame(Some(Ok(frame))) => match Request::decode(frame.body) {
                    Ok(request) => running.extend(self.start_calls(request).into_iter().map(Work::run)),
                    Err(error) => {
                        metrics::undecodable();
                        end_status = Some(Some(status::unreadable_frame(&error)));
                    }
                },
            }
        }
        if let Some(Some(status)) = end_status {
            // A client that went away needs no last words.
            let _ = self.sender.send(Err(status)).await;
        }
    }

    /// Shows the calls of a frame the way. Those that are refused are answered at once, and so is what is known without
    /// waiting, as long as it is at hand; the others come back.
    fn start_calls(&mut self, request: Request) -> Vec<Work> {
        metrics::stream_frame("in");
        let (frontend, mut waiting) = (self.frontend.clone(), Vec::new());
        super::work::start_calls(&frontend, request, |start| match start {
            StartResult::Refused { op, started, response } => {
                self.request_metrics.record_stream_call(op, started.elapsed(), &response.outcome);
                self.push(&response);
            }
            StartResult::Work(work) => {
                self.calls_in_flight += work.calls();
                self.bytes_in_flight += work.bytes();
                waiting.extend(match self.can_buffer_responses() {
                    true => work.try_complete_now().map_or_else(Some, |done| self.complete(done)),
                    false => Some(work),
                });
            }
        });
        waiting
    }

    /// Takes answers in; what is still to be waited for comes back.
    fn complete(&mut self, done: Completion) -> Option<Work> {
        let now = Instant::now();
        done.respond(|call, response| {
            self.calls_in_flight -= 1;
            self.bytes_in_flight -= call.bytes;
            self.request_metrics.record_stream_call(call.op, now.duration_since(call.started), &response.outcome);
            self.push(response);
        })
    }

    fn push(&mut self, response: &Response) {
        let (format, capacity) = (self.reply_format, self.last_bytes.min(FRAME_BYTES) + TYPICAL_RESPONSE_BYTES);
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

    /// Sends one frame of what is ready.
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
        // There was room a moment ago, and nobody else sends; a client that went away meanwhile is noticed next.
        let _ = self.sender.try_send(Ok(StreamFrame { body }));
    }
}

async fn wait_for_drain(draining: &mut watch::Receiver<bool>) {
    // The sender lives in the door, which this stream holds.
    let _ = draining.wait_for(|is_draining| *is_draining).await;
}

#[cfg(test)]
#[path = "tests.rs"]
pub(in crate::rpc) mod tests;
