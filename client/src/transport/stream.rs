//! The multiplexed request stream to one node.
//!
//! Calls that queue while a frame is in flight go into the next frame, and responses are matched by id in any order.
//! Batching uses no timer: the task yields so that ready callers can add their calls.
//!
//! **Invariant.** A call that was not put into a frame has no effect. One that was, and has no response when the stream
//! ends, has an unknown effect. A call cancelled while queued is not sent.
//!
//! Retries and deadlines are the caller's job.

use super::batcher::{Batcher, QueuedCall};
use crate::{
    clock::ClientClock, failure::Failure, retry::inflight::InflightWrites, routing::shard_map::Address,
    transport::channel::Channel,
};
use bytes::Bytes;
use kvorum_api::{
    frame::{CALLS_MAX, FrameDecodeError, Outcome, REPLIES, ReplyFormat, Request, ResponseFrame},
    proto,
};
use parking_lot::Mutex;
use proto::{StreamFrame, kv_stream_client::KvStreamClient};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    runtime::{Handle, Id},
    sync::{mpsc, oneshot},
    task::yield_now,
    time::Instant,
};
use tonic::{Status, Streaming};

/// How many times to yield while other tasks keep adding calls to the next frame.
const YIELDS_MAX: usize = 3;

/// Number of pending calls at which cancelled ones are first swept out.
const SWEEP_AT_MIN: usize = 1_024;

/// Client-wide state that goes into every frame.
#[derive(Debug)]
pub(crate) struct StreamContext {
    /// Identifies this client in request ids.
    pub(crate) client: u128,
    pub(crate) traceparent: String,
    /// The per-node in-flight limit.
    pub(crate) operations_max: usize,
    pub(crate) clock: Arc<ClientClock>,
    pub(crate) inflight: Arc<InflightWrites>,
}

/// The handle of one stream.
#[derive(Debug)]
pub(crate) struct Stream {
    calls: mpsc::Sender<QueuedCall>,
    last_response: Arc<Mutex<Instant>>,
    /// The runtime of its task, which need not be that of its channel.
    pub(super) runtime: Id,
}

/// The stream's I/O loop, to be spawned as a task.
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
    /// Opens the stream and waits for the node to accept it. Nothing is sent before that.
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
        // As large as the node's in-flight limit, so it is never full.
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
        Ok((Stream { calls: sender, last_response, runtime: Handle::current().id() }, task))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    /// When the node last sent any response.
    pub(crate) fn last_response(&self) -> Instant {
        *self.last_response.lock()
    }

    /// Queues a call. Returns `false` if the stream has ended.
    pub(crate) fn send(&self, queued: QueuedCall) -> bool {
        self.calls.try_send(queued).is_ok()
    }
}

impl StreamTask {
    /// Sends and receives frames until the stream ends or its handle is dropped.
    pub(crate) async fn run(mut self) {
        let why = loop {
            tokio::select! {
                // Responses first, so that their callers can add new calls to the next frame.
                biased;
                response = self.responses.message() => match response {
                    Ok(Some(frame)) => {
                        if let Err(why) = self.dispatch_responses(frame.body) {
                            break why.to_string();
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
                // Granted once the connection has taken the previous frame.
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

    /// Yields so that ready callers can add to the queue.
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

    fn dispatch_responses(&mut self, body: Bytes) -> Result<(), FrameDecodeError> {
        let reply = ResponseFrame::decode(body)?;
        let now = Instant::now();
        *self.last_response.lock() = now;
        self.context.clock.observe(reply.stamp, now);
        for response in reply.answers {
            let Some(pending) = self.pending.remove(&response.id) else { continue };
            let outcome = match response.outcome {
                Outcome::Failed(failure) => Err(Failure::from_frame(&failure, &self.address)),
                outcome => Ok(outcome),
            };
            // The caller may have stopped waiting.
            drop(pending.send(outcome));
        }
        Ok(())
    }

    /// Fails sent calls with an unknown effect, and queued calls with none.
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
