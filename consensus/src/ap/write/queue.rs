//! Byte-bounded queue of write requests that have no version yet.
//!
//! A request that needs a version round passes through three stages, and any other starts in the last:
//!
//! ```text
//!   unsent ──its version round is sent──▶ sent ──a quorum has answered──▶ queued ──▶ a write round
//! ```
//!
//! **Invariant.** A request whose caller stopped waiting is dropped. Otherwise it would get a late version and
//! overwrite what the same client has since written elsewhere.

use super::version_round::VersionRound;
use bytes::Bytes;
use kvorum_api::{Refused, WriteAck, WriteError};
use kvorum_storage::{Entry, Operation, WriteCommand};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use tokio::{sync::oneshot, time::Instant};

use crate::replicator::WriteResult;

/// Memory cost of a write beyond its key and value.
const WRITE_OVERHEAD_BYTES: usize = 96;

/// One result per command, in order.
pub(crate) type WriteResults = Vec<Result<WriteResult, WriteError>>;

/// The entries that a request has read before it was queued, by key.
pub(crate) type ObservedEntries = BTreeMap<Bytes, Entry>;

/// The commands of one request.
pub(crate) struct WriteRequest {
    pub(crate) commands: Vec<WriteCommand>,
    pub(crate) ack: WriteAck,
    /// Trace context; empty if the request is not traced.
    pub(crate) trace: Bytes,
    /// Whether the request's stamps must exceed those of other replicas, which a version round first fetches.
    pub(crate) needs_version_round: bool,
    /// For CRDT values and for touches: what was read under their keys.
    pub(crate) observed: ObservedEntries,
    /// Whether the request copies rows for a conversion. A put to a CRDT value then carries a whole state, and replaces
    /// the value.
    pub(crate) is_copy: bool,
    /// A moment before `observed` was read.
    pub(crate) began: Instant,
}

/// A queued request and its response channel.
pub(crate) struct QueuedWrite {
    ticket: u64,
    weight: usize,
    pub(crate) request: WriteRequest,
    /// When its caller stops waiting.
    pub(crate) deadline: Instant,
    pub(crate) responder: oneshot::Sender<WriteResults>,
}

impl QueuedWrite {
    pub(super) fn refuse(self, error: WriteError) {
        let _ = self.responder.send(vec![Err(error); self.request.commands.len()]);
    }
}

/// The caller's handle to a queued request.
pub(crate) struct QueueHandle {
    pub(crate) ticket: u64,
    pub(crate) response_rx: oneshot::Receiver<WriteResults>,
    /// Whether the request's first stage had no consumer, so that the caller must spawn one.
    pub(crate) is_first: bool,
}

/// Write requests waiting for a round.
pub(crate) struct WriteQueue {
    bytes_max: usize,
    waiting: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    unsent: Vec<QueuedWrite>,
    sent: Vec<QueuedWrite>,
    queued: VecDeque<QueuedWrite>,
    /// The total weight of the requests in all three stages.
    bytes: usize,
    last_ticket: u64,
    /// Whether a task is draining `unsent`.
    has_sender: bool,
    /// Whether a task is draining `queued`.
    has_consumer: bool,
    is_closed: bool,
}

impl WriteQueue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        WriteQueue { bytes_max, waiting: Mutex::default() }
    }

    /// Queues a request.
    ///
    /// # Errors
    /// The queue is full or closed.
    pub(crate) fn push(&self, request: WriteRequest, deadline: Instant) -> Result<QueueHandle, Refused> {
        let operations = request.commands.iter().flat_map(|command| &command.operations);
        let weight = operations.map(|operation| weight_of(operation, &request.observed)).sum();
        let (responder, response_rx) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return Err(Refused::Draining);
        }
        if waiting.bytes + weight > self.bytes_max && waiting.bytes > 0 {
            return Err(Refused::Overloaded { limit: "queue_bytes_max", max: self.bytes_max as u64 });
        }
        waiting.last_ticket += 1;
        waiting.bytes += weight;
        let ticket = waiting.last_ticket;
        let write = QueuedWrite { ticket, weight, request, deadline, responder };
        let was_drained = if write.request.needs_version_round {
            waiting.unsent.push(write);
            std::mem::replace(&mut waiting.has_sender, true)
        } else {
            waiting.queued.push_back(write);
            std::mem::replace(&mut waiting.has_consumer, true)
        };
        Ok(QueueHandle { ticket, response_rx, is_first: !was_drained })
    }

    /// Removes a request. Returns false if its write round has already started.
    pub(crate) fn withdraw(&self, ticket: u64) -> bool {
        let mut waiting = self.waiting.lock();
        let QueueState { unsent, sent, queued, bytes, .. } = &mut *waiting;
        // The oldest request times out first, so the search ends early.
        let is_it = |write: &QueuedWrite| write.ticket == ticket;
        let write = queued.iter().position(is_it).and_then(|at| queued.remove(at));
        let write = write.or_else(|| sent.iter().position(is_it).map(|at| sent.remove(at)));
        let Some(write) = write.or_else(|| unsent.iter().position(is_it).map(|at| unsent.remove(at))) else {
            return false;
        };
        *bytes -= write.weight;
        true
    }

    pub(super) fn unsent_length(&self) -> usize {
        self.waiting.lock().unsent.len()
    }

    /// Forms a version round for the unsent requests at the level of the oldest. After `None` the sender must exit.
    pub(super) fn start_version_round(&self) -> Option<VersionRound> {
        let mut waiting = self.waiting.lock();
        let QueueState { unsent, sent, has_sender, .. } = &mut *waiting;
        *has_sender = !unsent.is_empty();
        let oldest = unsent.first()?;
        let ack = oldest.request.ack;
        let mut last_ticket = oldest.ticket;
        for write in unsent.extract_if(.., |write| write.request.ack == ack) {
            last_ticket = write.ticket;
            sent.push(write);
        }
        Some(VersionRound { ack, last_ticket })
    }

    /// Passes the round's requests on, or fails them. Returns whether the caller must spawn a consumer.
    pub(super) fn end_version_round(&self, round: &VersionRound, result: &Result<(), WriteError>) -> bool {
        let mut waiting = self.waiting.lock();
        let QueueState { sent, queued, bytes, has_consumer, .. } = &mut *waiting;
        for write in sent.extract_if(.., |it| it.request.ack == round.ack && it.ticket <= round.last_ticket) {
            match result {
                Ok(()) => queued.push_back(write),
                Err(error) => {
                    *bytes -= write.weight;
                    write.refuse(error.clone());
                }
            }
        }
        !queued.is_empty() && !std::mem::replace(has_consumer, true)
    }

    pub(crate) fn length(&self) -> usize {
        self.waiting.lock().queued.len()
    }

    /// Takes the requests for one round. If the result is empty, the consumer must exit.
    pub(crate) fn take(&self, commands_max: usize, bytes_max: usize) -> Vec<QueuedWrite> {
        let mut waiting = self.waiting.lock();
        let mut taken = Vec::new();
        let mut commands = 0;
        let mut bytes = 0;
        while let Some(next) = waiting.queued.pop_front() {
            let weight = next.weight;
            if next.responder.is_closed() {
                waiting.bytes -= weight;
                continue;
            }
            commands += next.request.commands.len();
            bytes += weight;
            if !taken.is_empty() && (commands > commands_max || bytes > bytes_max) {
                waiting.queued.push_front(next);
                break;
            }
            waiting.bytes -= weight;
            taken.push(next);
        }
        waiting.has_consumer = !taken.is_empty();
        taken
    }

    /// Returns requests that did not fit into their round to the head of the queue.
    pub(crate) fn put_back(&self, queued: impl DoubleEndedIterator<Item = QueuedWrite>) {
        let mut waiting = self.waiting.lock();
        for queued in queued.rev() {
            waiting.bytes += queued.weight;
            waiting.queued.push_front(queued);
        }
    }

    /// Refuses new requests and the waiting ones.
    pub(crate) fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.is_closed = true;
        let QueueState { unsent, sent, queued, .. } = &mut *waiting;
        for write in unsent.drain(..).chain(sent.drain(..)).chain(queued.drain(..)) {
            write.refuse(Refused::Draining.into());
        }
        waiting.bytes = 0;
    }
}

fn weight_of(operation: &Operation, observed: &ObservedEntries) -> usize {
    let value = match operation {
        Operation::Put { value, .. } | Operation::Edit { changes: value, .. } => value.len(),
        Operation::Touch { key, .. } => observed.get(key).map_or(0, Entry::value_bytes),
        Operation::Delete { .. } | Operation::Increment { .. } => 0,
    };
    WRITE_OVERHEAD_BYTES + operation.key().len() + value
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::Condition;

    fn request(values: &[usize]) -> WriteRequest {
        let commands = values.iter().map(|bytes| {
            let value = Bytes::from(vec![0; *bytes]);
            let key = Bytes::from_static(b"k");
            let condition = Condition::Always;
            let operation = Operation::Put { key, value, ttl_ms: None, condition, return_previous: false };
            WriteCommand { request: None, principal: None, operations: vec![operation] }
        });
        WriteRequest {
            commands: commands.collect(),
            ack: WriteAck::One,
            trace: Bytes::new(),
            needs_version_round: false,
            observed: ObservedEntries::new(),
            is_copy: false,
            began: Instant::now(),
        }
    }

    #[test]
    fn abandoned_request_is_dropped_and_frees_space() {
        let queue = WriteQueue::new(1_000);
        let gone = queue.push(request(&[400]), Instant::now()).unwrap();
        assert!(gone.is_first);
        let stays = queue.push(request(&[400]), Instant::now()).unwrap();
        assert!(!stays.is_first);
        assert!(matches!(queue.push(request(&[400]), Instant::now()), Err(Refused::Overloaded { .. })));
        drop(gone);
        let taken = queue.take(100, usize::MAX);
        assert_eq!(taken.iter().map(|queued| queued.ticket).collect::<Vec<_>>(), [stays.ticket]);
        assert!(!queue.withdraw(stays.ticket), "its round has begun");
        assert!(queue.take(100, usize::MAX).is_empty());
        assert!(queue.push(request(&[900]), Instant::now()).unwrap().is_first, "the queue has space and no consumer");
    }

    #[test]
    fn round_takes_whole_requests_up_to_limits_and_oversized_one_alone() {
        let queue = WriteQueue::new(usize::MAX);
        let _waiting: Vec<QueueHandle> = [&[1, 1][..], &[1], &[9_000], &[1]]
            .map(|values| queue.push(request(values), Instant::now()).unwrap())
            .into();
        let sizes = |queue: &WriteQueue| {
            queue.take(3, 1_000).iter().map(|queued| queued.request.commands.len()).collect::<Vec<_>>()
        };
        assert_eq!([sizes(&queue), sizes(&queue), sizes(&queue)], [vec![2, 1], vec![1], vec![1]]);
    }
}
