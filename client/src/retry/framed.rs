//! One attempt of a call on a node's request stream.

use super::{Attempt, Call};
use crate::{
    client::Inner,
    failure::Failure,
    kv::reply::unexpected_response,
    transport::{batcher::QueuedCall, stream::Stream},
};
use kvorum_api::frame::Outcome;
use std::sync::Arc;
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::Instant,
};

/// An attempt that is queued on a stream, or sent.
pub(super) struct FramedCall {
    stream: Arc<Stream>,
    response: oneshot::Receiver<Result<Outcome, Failure>>,
    pub(super) sent_at: Instant,
}

impl FramedCall {
    /// Whether the response has arrived.
    pub(super) fn is_answered(&self) -> bool {
        !self.response.is_empty()
    }

    pub(super) fn send<C: Call>(
        call: &C,
        attempt: &Attempt,
        stream: Arc<Stream>,
        now: Instant,
    ) -> Result<Self, Failure> {
        let address = &*attempt.node.address;
        let (reply, response) = oneshot::channel();
        let Some(body) = call.to_frame(attempt) else { return Err(unexpected_response(address)) };
        let queued = QueuedCall {
            keyspace: call.keyspace().clone(),
            shard: attempt.shard_route.as_ref().map(|shard_route| shard_route.shard),
            epoch: attempt.epoch(),
            session_token: call.session_token(attempt),
            ack: call.ack(),
            body,
            budget: attempt.budget,
            deadline: attempt.deadline,
            reply,
        };
        if !stream.send(queued) {
            return Err(Failure::not_sent("UNAVAILABLE", "the stream had ended".to_owned(), Some(address)));
        }
        Ok(FramedCall { stream, response, sent_at: now })
    }

    /// Waits until the attempt's timeout. Cancel-safe.
    pub(super) async fn response<C: Call>(
        &mut self,
        inner: &Inner,
        call: &C,
        attempt: &Attempt,
    ) -> Result<C::Reply, Failure> {
        let address = &*attempt.node.address;
        let budget = attempt.budget;
        // A response that has arrived needs no timer.
        let response = match self.response.try_recv() {
            Ok(outcome) => Some(Some(outcome)),
            Err(TryRecvError::Closed) => Some(None),
            Err(TryRecvError::Empty) => {
                attempt.wait(inner, call, self.sent_at, &mut self.response).await?.map(Result::ok)
            }
        };
        match response {
            Some(Some(outcome)) => call.decode_outcome(outcome?, address),
            Some(None) => Err(Failure::broken(address, "the client is closing")),
            None if self.stream.last_response() > self.sent_at => Err(Failure::call_timed_out(address, budget)),
            None => Err(Failure::no_answer(address, budget)),
        }
    }
}
