//! One stream, from its first frame to its end.
//!
//! **Invariant.** What is in flight is bounded in calls and bytes: beyond it no frame is read, and the client's own
//! window fills. One frame more than the bound may be in flight, never two.

use super::work::{Begun, Done, Work};
use crate::{
    metrics,
    rpc::{door::Door, status, undecodable},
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
const ANSWER_BYTES_MAX: usize = 4 * BYTES_MAX;

/// Bytes from which on a frame of answers is full: it is read once more on its way, and should be in the cache then.
const FRAME_BYTES: usize = 64 << 10;

/// Bytes of an answer, about: by so much more than the last one a frame may grow at no cost.
const ANSWER_BYTES: usize = 512;

/// A client that takes no answer for so long, while so many wait, is gone: what it asked for holds up others.
const READER_PATIENCE: Duration = Duration::from_secs(30);

/// One stream.
pub struct Exchange {
    door: Arc<Door>,
    sender: mpsc::Sender<Result<StreamFrame, Status>>,
    /// What its client reads.
    replies: ReplyFormat,
    /// Frames of answers that are full, and their bytes.
    full: VecDeque<Bytes>,
    full_bytes: usize,
    /// The frame that the next answer goes into.
    open: Option<ReplyWriter>,
    /// Bytes of the last frame: the next one is mostly like it.
    last_bytes: usize,
    calls_in_flight: usize,
    bytes_in_flight: usize,
    figures: metrics::RequestFigures,
}

/// What may happen to a stream next.
enum Event {
    /// The wire takes another frame of answers.
    Room,
    /// Something in flight was answered.
    Done(Done),
    /// A frame arrived; `None` = the client has sent its last.
    Frame(Option<Result<StreamFrame, Status>>),
    /// The node is stopping.
    Drained,
    /// The client went away.
    Gone,
}

impl Exchange {
    pub(super) fn new(
        door: Arc<Door>,
        sender: mpsc::Sender<Result<StreamFrame, Status>>,
        replies: ReplyFormat,
    ) -> Self {
        Exchange {
            door,
            sender,
            replies,
            full: VecDeque::new(),
            full_bytes: 0,
            open: None,
            last_bytes: 0,
            calls_in_flight: 0,
            bytes_in_flight: 0,
            figures: metrics::RequestFigures::new(),
        }
    }

    fn has_room(&self) -> bool {
        self.calls_in_flight < CALLS_IN_FLIGHT_MAX && self.bytes_in_flight + self.ready_bytes() < BYTES_IN_FLIGHT_MAX
    }

    fn has_answers(&self) -> bool {
        !self.full.is_empty() || self.open.is_some()
    }

    /// Bytes of answers that wait for the wire.
    fn ready_bytes(&self) -> usize {
        self.full_bytes + self.open.as_ref().map_or(0, ReplyWriter::bytes)
    }

    /// Whether answers may be added to those that wait.
    fn takes_answers(&self) -> bool {
        self.ready_bytes() < ANSWER_BYTES_MAX
    }

    /// Serves it until the client has sent its last frame, sends what is none, or goes away, or the node drains.
    pub(super) async fn run(mut self, frames: impl Stream<Item = Result<StreamFrame, Status>> + Send) {
        let mut frames = std::pin::pin!(frames);
        let mut draining = self.door.draining.subscribe();
        let mut running = FuturesUnordered::new();
        // `Some` = no frame is read any more, and this is what the stream ends with.
        let mut last_words: Option<Option<Status>> = None;
        while last_words.is_none() || !running.is_empty() || self.has_answers() {
            let reads = last_words.is_none() && self.has_room();
            let event = tokio::select! {
                biased;
                // Answers first: they free what a new frame needs.
                room = self.sender.reserve(), if self.has_answers() => match room {
                    Ok(_) => Event::Room,
                    Err(_) => Event::Gone,
                },
                Some(done) = running.next(), if !running.is_empty() && self.takes_answers() => Event::Done(done),
                () = drained(&mut draining), if last_words.is_none() => Event::Drained,
                frame = frames.next(), if reads => Event::Frame(frame),
                () = self.sender.closed() => Event::Gone,
                () = sleep(READER_PATIENCE), if !self.takes_answers() => Event::Gone,
            };
            match event {
                Event::Room => {
                    // Whatever else is ready by now rides along.
                    while self.full.is_empty()
                        && let Some(Some(done)) = running.next().now_or_never()
                    {
                        running.extend(self.take(done).map(Work::run));
                    }
                    self.send();
                }
                Event::Done(done) => running.extend(self.take(done).map(Work::run)),
                Event::Drained => last_words = Some(Some(status::refused(&Refused::Draining))),
                Event::Frame(None) => last_words = Some(None),
                Event::Gone => return,
                // No frame at all, or too large a one. Of a client that broke off nobody reads this.
                Event::Frame(Some(Err(why))) => last_words = Some(Some(undecodable::reshaped(why))),
                Event::Frame(Some(Ok(frame))) => match Request::decode(frame.body) {
                    Ok(request) => running.extend(self.begin(request).into_iter().map(Work::run)),
                    Err(error) => {
                        metrics::undecodable();
                        last_words = Some(Some(status::unreadable_frame(&error)));
                    }
                },
            }
        }
        if let Some(Some(status)) = last_words {
            // A client that went away needs no last words.
            let _ = self.sender.send(Err(status)).await;
        }
    }

    /// Shows the calls of a frame the way. Those that are refused are answered at once, and so is what is known without
    /// waiting, as long as it is at hand; the others come back.
    fn begin(&mut self, request: Request) -> Vec<Work> {
        metrics::stream_frame("in");
        let (door, mut waiting) = (self.door.clone(), Vec::new());
        super::work::begin(&door, request, |begun| match begun {
            Begun::Refused { op, started, answer } => {
                self.figures.answered(op, started.elapsed(), &answer.outcome);
                self.push(&answer);
            }
            Begun::Work(work) => {
                self.calls_in_flight += work.calls();
                self.bytes_in_flight += work.bytes();
                waiting.extend(match self.takes_answers() {
                    true => work.at_once().map_or_else(Some, |done| self.take(done)),
                    false => Some(work),
                });
            }
        });
        waiting
    }

    /// Takes answers in; what is still to be waited for comes back.
    fn take(&mut self, done: Done) -> Option<Work> {
        let now = Instant::now();
        done.tell(|call, answer| {
            self.calls_in_flight -= 1;
            self.bytes_in_flight -= call.bytes;
            self.figures.answered(call.op, now.duration_since(call.started), &answer.outcome);
            self.push(answer);
        })
    }

    fn push(&mut self, answer: &Response) {
        let (format, likely) = (self.replies, self.last_bytes.min(FRAME_BYTES) + ANSWER_BYTES);
        let open = self.open.get_or_insert_with(|| ReplyWriter::new(format, likely));
        open.push(answer);
        if open.count() == CALLS_MAX || open.bytes() >= FRAME_BYTES {
            let frame = self.close();
            self.full_bytes += frame.as_ref().map_or(0, Bytes::len);
            self.full.extend(frame);
        }
    }

    fn close(&mut self) -> Option<Bytes> {
        let frame = self.open.take()?.finish(self.door.id, self.door.node.stamp());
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
            None => self.close(),
        };
        let Some(body) = frame else { return };
        metrics::stream_frame("out");
        // There was room a moment ago, and nobody else sends; a client that went away meanwhile is noticed next.
        let _ = self.sender.try_send(Ok(StreamFrame { body }));
    }
}

async fn drained(draining: &mut watch::Receiver<bool>) {
    // The sender lives in the door, which this stream holds.
    let _ = draining.wait_for(|is_draining| *is_draining).await;
}

#[cfg(test)]
#[path = "tests.rs"]
pub(in crate::rpc) mod tests;
