//! A batch that was submitted to its shard, and the deadlines of its calls.

use super::Completion;
use crate::{
    error::Error,
    frontend::{Deadline, Pass, ResolvedRequest},
    memory::Charge,
    observability::metrics::Op,
};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use kvorum_api::{
    ShardId,
    frame::{Outcome, WireReceipt},
};
use kvorum_consensus::shared::span::Span;
use kvorum_storage::Entry;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// A call that has passed the gate.
pub struct AdmittedCall {
    /// The id chosen by the client.
    pub id: u64,
    pub(super) op: Op,
    /// The call's encoded size in the frame; 0 if the call is held.
    pub bytes: usize,
    /// Whether the call is held by a conversion, usually until its pause ends. A held call does not count against the
    /// limits of its stream, so that it cannot block the calls to other keyspaces on that stream.
    pub is_held: bool,
    /// When its frame was read.
    pub(super) started: Instant,
    pub(super) deadline: Deadline,
    /// The key of a get, for error messages. It is empty for a write.
    pub(super) key: Bytes,
    pub(super) _pass: Pass,
}

/// A shard's results. Responses are built lazily, one at a time, to stay in the CPU cache.
pub(super) enum Outcomes {
    Each(Box<dyn ExactSizeIterator<Item = Result<Outcome, Error>> + Send>),
    /// Plain values that share one receipt, apart from their versions.
    Values(Vec<Option<Entry>>, Box<WireReceipt>),
}

/// Outcomes, and the memory of their values if those are large.
pub(super) type ChargedOutcomes = (Outcomes, Option<Charge>);

/// What the calls of one unit of work have in common.
pub(super) struct Origin {
    /// The frame's header, with the trace context of `span`.
    pub(super) resolved: Arc<ResolvedRequest>,
    pub(super) shard: ShardId,
    pub(super) span: Span,
}

/// The writes, or the gets, of one frame that were submitted to one shard as a batch.
pub struct Work {
    pub(super) origin: Origin,
    /// In submission order; `None` for a call that was already answered.
    pub(super) calls: Vec<Option<AdmittedCall>>,
    pub(super) future: BoxFuture<'static, ChargedOutcomes>,
}

impl Work {
    /// The number of unanswered calls that are not held.
    #[must_use]
    pub fn calls(&self) -> usize {
        self.calls.iter().flatten().filter(|call| !call.is_held).count()
    }

    /// The size of the unanswered calls.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.calls.iter().flatten().map(|call| call.bytes).sum()
    }

    /// Returns the completion of gets that are ready without waiting, as is usual when one replica serves them.
    /// Otherwise returns the work, which the caller continues with [`Work::run`].
    pub fn try_complete_now(mut self) -> Result<Completion, Work> {
        let is_read = self.calls.iter().flatten().next().is_some_and(|call| call.op == Op::Get);
        if is_read && let Some(outcomes) = (&mut self.future).now_or_never() {
            return Ok(self.into_completion(outcomes));
        }
        Err(self)
    }

    /// Waits until at least one call completes or times out.
    pub async fn run(mut self) -> Completion {
        let first = self.calls.iter().flatten().map(|call| call.deadline.expires_at).min();
        let first = first.expect("a pending batch has an unanswered call");
        match timeout_at(first, &mut self.future).await {
            Ok(outcomes) => self.into_completion(outcomes),
            Err(_) => self.expire_overdue(),
        }
    }

    fn into_completion(self, (outcomes, charge): ChargedOutcomes) -> Completion {
        Completion { origin: self.origin, calls: self.calls, outcomes, _charge: charge, pending: None }
    }

    /// Fails the calls whose deadline has passed; the effect of such a write is unknown.
    fn expire_overdue(mut self) -> Completion {
        let now = Instant::now();
        let mut calls = Vec::new();
        let mut outcomes = Vec::new();
        // The span ends with the first timeout.
        let span = std::mem::take(&mut self.origin.span);
        let origin = Origin { resolved: self.origin.resolved.clone(), shard: self.origin.shard, span };
        for slot in &mut self.calls {
            if let Some(call) = slot.take_if(|call| call.deadline.expires_at <= now) {
                let error = if call.op == Op::Get {
                    call.deadline.read_error(origin.shard).into()
                } else {
                    call.deadline.write_error(origin.shard).into()
                };
                calls.push(Some(call));
                outcomes.push(Err(error));
            }
        }
        let is_finished = self.calls.iter().all(Option::is_none);
        let outcomes = Outcomes::Each(Box::new(outcomes.into_iter()));
        let pending = if is_finished { None } else { Some(self) };
        Completion { origin, calls, outcomes, _charge: None, pending }
    }
}
