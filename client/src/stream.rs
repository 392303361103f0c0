//! One stream of frames to one node.
//!
//! ```text
//!   ask ──▶ queue ──▶ frame ──▶ on its way ──▶ waiting, by id ──▶ answer, in any order
//!             ▲         what is queued while a frame is on its way rides the next
//!             └── no timer: one turn of the scheduler lets everybody who is ready add theirs
//! ```
//!
//! **Invariant.** A request that was not put into a frame provably has no effect; one that was and is not answered when
//! the stream ends is unknown. Whoever gave up waiting before its frame was cut is not sent.
//!
//! **Deliberately absent.** Retrying and deadlines: who asks waits as long as it likes.

use crate::{
    clock::ClientClock,
    failure::Failure,
    frames::{Batcher, QueuedCall},
    map::Address,
    unanswered::InflightWrites,
};
use bytes::Bytes;
use kvorum_api::{
    frame::{CALLS_MAX, Outcome, REPLIES, ReplyFormat, Request, ResponseFrame},
    proto,
};
use parking_lot::Mutex;
use proto::{StreamFrame, kv_stream_client::KvStreamClient};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::Instant,
};
use tonic::{Status, Streaming, transport::Channel};

/// Turns of the scheduler a frame waits for others to add to it, as long as they do.
const YIELDS_MAX: usize = 3;

/// Waiting requests from which on those given up by their callers are swept out.
const SWEEP_AT_MIN: usize = 1_024;

/// What every frame of a client says.
#[derive(Debug)]
pub(crate) struct StreamContext {
    /// Names this client in its request ids.
    pub(crate) client: u128,
    pub(crate) traceparent: String,
    /// Requests one node may hold.
    pub(crate) operations_max: usize,
    pub(crate) clock: Arc<ClientClock>,
    pub(crate) inflight: Arc<InflightWrites>,
}

/// The handle of one stream.
#[derive(Debug)]
pub(crate) struct Stream {
    calls: mpsc::Sender<QueuedCall>,
    last_response: Arc<Mutex<Instant>>,
}

/// What owns the stream: to be run by a task.
#[derive(Debug)]
pub(crate) struct StreamTask {
    address: Address,
    context: Arc<StreamContext>,
    calls: mpsc::Receiver<QueuedCall>,
    frames: mpsc::Sender<StreamFrame>,
    responses: Streaming<StreamFrame>,
    last_response: Arc<Mutex<Instant>>,
    queue: Batcher,
    pending: BTreeMap<u64, oneshot::Sender<Result<Outcome, Failure>>>,
    next_id: u64,
    sweep_at: usize,
}

impl Stream {
    /// Opens it and waits until the node has taken it: before that nothing is sent.
    pub(crate) async fn open(
        mut client: KvStreamClient<Channel>,
        address: Address,
        context: Arc<StreamContext>,
    ) -> Result<(Stream, StreamTask), Status> {
        let (frames, outgoing) = mpsc::channel(1);
        let outgoing = futures::stream::unfold(outgoing, |mut outgoing| async move {
            let frame: StreamFrame = outgoing.recv().await?;
            Some((frame, outgoing))
        });
        let mut call = tonic::Request::new(outgoing);
        let replies = ReplyFormat::header_value().parse().expect("digits are fine in metadata");
        call.metadata_mut().insert(REPLIES, replies);
        let responses = client.exchange(call).await?.into_inner();
        // As many as the node's gate lets pass: it is never full.
        let (sender, calls) = mpsc::channel(context.operations_max);
        let last_response = Arc::new(Mutex::new(Instant::now()));
        let task = StreamTask {
            address,
            context,
            calls,
            frames,
            responses,
            last_response: last_response.clone(),
            queue: Batcher::default(),
            pending: BTreeMap::new(),
            next_id: 1,
            sweep_at: SWEEP_AT_MIN,
        };
        Ok((Stream { calls: sender, last_response }, task))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    /// When the node last answered anything.
    pub(crate) fn last_response(&self) -> Instant {
        *self.last_response.lock()
    }

    /// Queues a request. `false`: it was not taken, the stream is over.
    pub(crate) fn send(&self, queued: QueuedCall) -> bool {
        self.calls.try_send(queued).is_ok()
    }
}

impl StreamTask {
    /// Carries frames until the stream ends or its handle is gone.
    pub(crate) async fn run(mut self) {
        let why = loop {
            tokio::select! {
                // Answers first: they let their callers ask again, into the frame that is cut next.
                biased;
                response = self.responses.message() => match response {
                    Ok(Some(frame)) => {
                        if let Err(why) = self.dispatch_responses(frame.body) {
                            break why;
                        }
                    }
                    Ok(None) => break "the node ended it".to_owned(),
                    Err(status) => break status.message().to_owned(),
                },
                queued = self.calls.recv() => match queued {
                    Some(queued) => {
                        self.queue.push(queued);
                        self.collect_ready().await;
                    }
                    None => return,
                },
                // Granted when the frame before has been taken over by the connection.
                permit = self.frames.clone().reserve_owned(), if !self.queue.is_empty() => match permit {
                    Ok(permit) => {
                        if let Some(frame) = self.next_frame() {
                            drop(permit.send(frame));
                        }
                    }
                    Err(_closed) => break "the connection ended".to_owned(),
                },
            }
        };
        self.fail_all(&why);
    }

    /// Lets everybody who is ready add to the queue.
    async fn collect_ready(&mut self) {
        for _round in 0..YIELDS_MAX {
            yield_now().await;
            let before = self.queue.len();
            while self.queue.len() < CALLS_MAX
                && let Ok(queued) = self.calls.try_recv()
            {
                self.queue.push(queued);
            }
            if self.queue.len() == before || self.queue.len() >= CALLS_MAX {
                return;
            }
        }
    }

    fn next_frame(&mut self) -> Option<StreamFrame> {
        let now = Instant::now();
        let batch = self.queue.next_batch(now, self.next_id, |shards| self.context.inflight.watermarks(shards))?;
        self.next_id += batch.calls.len() as u64;
        for (call, reply) in batch.calls.iter().zip(batch.replies) {
            self.pending.insert(call.id, reply);
        }
        if self.pending.len() >= self.sweep_at {
            self.pending.retain(|_, reply| !reply.is_closed());
            self.sweep_at = SWEEP_AT_MIN.max(2 * self.pending.len());
        }
        let request = Request {
            keyspace: batch.keyspace.to_string(),
            stamp: self.context.clock.at(now),
            client: self.context.client,
            lowest_unanswered: batch.lowest_unanswered,
            traceparent: self.context.traceparent.clone(),
            session_token: batch.session_token,
            calls: batch.calls,
        };
        Some(StreamFrame { body: request.encode() })
    }

    fn dispatch_responses(&mut self, body: Bytes) -> Result<(), String> {
        let reply = ResponseFrame::decode(body).map_err(|error| error.to_string())?;
        let now = Instant::now();
        *self.last_response.lock() = now;
        self.context.clock.observe(reply.stamp, now);
        for response in reply.answers {
            let Some(pending) = self.pending.remove(&response.id) else { continue };
            let outcome = match response.outcome {
                Outcome::Failed(failure) => Err(Failure::from_frame(&failure, &self.address)),
                outcome => Ok(outcome),
            };
            // Who does not wait any more needs no answer.
            drop(pending.send(outcome));
        }
        Ok(())
    }

    /// Tells everybody what the end means for them.
    fn fail_all(mut self, why: &str) {
        tracing::debug!(node = &*self.address, why, "stream ended");
        self.calls.close();
        for reply in std::mem::take(&mut self.pending).into_values() {
            drop(reply.send(Err(Failure::broken(&self.address, why))));
        }
        while let Ok(queued) = self.calls.try_recv() {
            self.queue.push(queued);
        }
        for queued in self.queue.drain() {
            let text = format!("the stream broke before the request was sent: {why}");
            drop(queued.reply.send(Err(Failure::not_sent("UNAVAILABLE", text, Some(&self.address)))));
        }
    }
}
