//! The proposal queue: bounded in bytes. A caller that stops waiting withdraws its commands.
//!
//! The retry of a large write is not queued while its first attempt is being replicated. It joins that attempt and gets
//! its result, as it would from deduplication, so a slow link does not carry the value again.
//!
//! **Invariant.** Commands are taken in arrival order. The commands of one call are queued contiguously, and if one is
//! refused, so are all after it.

use super::reply_handle::{ReplyHandle, Responder, reply_channel};
use crate::shared::batching::BatchDelay;
use bytes::Bytes;
use kvorum_api::{LogPosition, Refused, WriteError};
use kvorum_storage::{Outcome, codec::encoded_command_bytes, command::Command};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};
use tokio::sync::Notify;

/// Memory overhead per command, on top of its encoded size.
const COMMAND_BYTES: usize = 64;

/// The minimum size of a write that retries may join. A smaller write costs less to replicate again than to track.
const JOINABLE_BYTES_MIN: usize = 8 << 10;

/// Retries that may join one write. Further ones are queued.
const JOINED_MAX: usize = 64;

/// The client and the sequence of a request id.
type RequestKey = (u128, u64);

fn joinable_key(command: &Command, weight: usize) -> Option<RequestKey> {
    match command {
        Command::Write(write) if weight >= JOINABLE_BYTES_MIN => write.request.map(|id| (id.client, id.sequence)),
        _ => None,
    }
}

/// A committed and applied command.
#[derive(Clone, Debug)]
pub(crate) struct AppliedCommand {
    pub(crate) outcome: Outcome,
    pub(crate) position: LogPosition,
}

pub(crate) type ProposalResult = Result<AppliedCommand, WriteError>;

/// A command in the queue.
pub(crate) struct QueuedCommand {
    pub(crate) command: Command,
    pub(crate) responder: Responder,
    /// The trace context; empty = none.
    pub(crate) trace: Bytes,
    weight: usize,
}

#[derive(Default)]
struct QueueState {
    commands: VecDeque<QueuedCommand>,
    bytes: usize,
    is_closed: bool,
    /// The large writes in flight, each with the retries that have joined it.
    retries: BTreeMap<RequestKey, Vec<Responder>>,
}

impl QueueState {
    fn has_room(&mut self, weight: usize, bytes_max: usize) -> bool {
        if self.bytes + weight > bytes_max {
            // Withdrawn commands must not take up space.
            self.commands.retain(|pending| pending.responder.is_queued());
            self.bytes = self.commands.iter().map(|pending| pending.weight).sum();
        }
        // One command larger than the whole queue still fits into an empty one.
        self.bytes + weight <= bytes_max || self.commands.is_empty()
    }
}

/// Commands waiting to be proposed.
pub(crate) struct ProposalQueue {
    state: Mutex<QueueState>,
    arrived: Notify,
    is_woken: AtomicBool,
    bytes_max: usize,
    /// Proposals that the proposer has in flight.
    in_flight: AtomicUsize,
}

impl ProposalQueue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        ProposalQueue {
            state: Mutex::default(),
            arrived: Notify::new(),
            is_woken: AtomicBool::new(false),
            bytes_max,
            in_flight: AtomicUsize::new(0),
        }
    }

    /// Queues commands under one lock and returns one reply handle for all. Commands that do not fit are refused
    /// through the handle. Retries join only at a leader: a deposed one must redirect them.
    pub(crate) fn submit(&self, commands: Vec<Command>, trace: &Bytes, is_leader: bool) -> ReplyHandle {
        let (handle, responders) = reply_channel(commands.len());
        // Splices count as expanded, which bounds the memory that applying one entry takes.
        let weigh = |command: &Command| COMMAND_BYTES + encoded_command_bytes(command) + command.expanded_bytes();
        let weighed: Vec<_> = commands.into_iter().map(|command| (weigh(&command), command)).collect();
        let mut is_full = false;
        let mut state = self.state.lock();
        for ((weight, command), responder) in weighed.into_iter().zip(responders) {
            if state.is_closed {
                // Dropping the responder releases the caller.
                continue;
            }
            if let Some(key) = joinable_key(&command, weight)
                && is_leader
                && !is_full
                && let Some(joined) = state.retries.get_mut(&key)
                && joined.len() < JOINED_MAX
            {
                // The retry is marked as taken, so that a timeout reports `Effect::Unknown`: the first attempt may
                // still commit.
                responder.take();
                joined.push(responder);
                continue;
            }
            is_full = is_full || !state.has_room(weight, self.bytes_max);
            if is_full {
                responder
                    .respond(Err(Refused::Overloaded { limit: "queue_bytes_max", max: self.bytes_max as u64 }.into()));
                continue;
            }
            state.bytes += weight;
            state.commands.push_back(QueuedCommand { command, responder, trace: trace.clone(), weight });
        }
        drop(state);
        self.arrived.notify_one();
        handle
    }

    /// Lets retries join the large writes of a batch that is being proposed. Returns their indexes and keys.
    pub(crate) fn accept_retries(&self, batch: &[QueuedCommand]) -> Vec<(usize, RequestKey)> {
        let mut joinable = Vec::new();
        for (index, pending) in batch.iter().enumerate() {
            if let Some(key) = joinable_key(&pending.command, pending.weight)
                && let Entry::Vacant(entry) = self.state.lock().retries.entry(key)
            {
                entry.insert(Vec::new());
                joinable.push((index, key));
            }
        }
        joinable
    }

    /// Gives the result of a write to the retries that have joined it.
    pub(crate) fn answer_retries(&self, key: RequestKey, result: &ProposalResult) {
        let joined = self.state.lock().retries.remove(&key);
        for responder in joined.unwrap_or_default() {
            let mut result = result.clone();
            if let Ok(AppliedCommand { outcome: Outcome::Written { repeated, .. }, .. }) = &mut result {
                *repeated = true;
            }
            responder.respond(result);
        }
    }

    /// Called when the proposer stops. Releases all callers; commands not yet taken have no effect.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.retries.clear();
        state.commands = VecDeque::new();
        state.bytes = 0;
    }

    /// Wakes the proposer even if nothing is queued.
    pub(crate) fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.arrived.notify_one();
    }

    /// Sets the number of proposals in flight. Called before taking commands, so that the queue never looks idle in
    /// between.
    pub(crate) fn set_in_flight(&self, proposals: usize) {
        self.in_flight.store(proposals, Ordering::SeqCst);
    }

    /// Whether nothing is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.commands.is_empty() && self.in_flight.load(Ordering::SeqCst) == 0
    }

    /// Whether enough is queued to fill a proposal.
    pub(crate) fn has_full_proposal(&self, bytes_max: usize, commands_max: usize) -> bool {
        let state = self.state.lock();
        state.bytes >= bytes_max || state.commands.len() >= commands_max
    }

    /// Waits until `commands_min` commands are queued or the proposer is woken.
    pub(crate) async fn wait(&self, commands_min: usize) {
        while self.state.lock().commands.len() < commands_min && !self.is_woken.swap(false, Ordering::AcqRel) {
            self.arrived.notified().await;
        }
    }

    /// Yields to runnable tasks first, so that callers whose writes completed together share the next entry too.
    pub(crate) async fn yield_for_batch(&self, batch_delay: &mut BatchDelay) {
        while batch_delay.should_yield(self.state.lock().commands.len()) {
            tokio::task::yield_now().await;
        }
    }

    /// Takes what fits into one proposal: at least one command, if there is one.
    pub(crate) fn take(&self, bytes_max: usize, commands_max: usize) -> Vec<QueuedCommand> {
        let mut state = self.state.lock();
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = state.commands.front() {
            if taken.len() >= commands_max.max(1) || (!taken.is_empty() && bytes + next.weight > bytes_max) {
                break;
            }
            let pending = state.commands.pop_front().expect("the front was just seen");
            state.bytes -= pending.weight;
            if pending.responder.take() {
                bytes += pending.weight;
                taken.push(pending);
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cp::write::reply_handle::ProposalOutcome;
    use kvorum_storage::{Operation, WriteCommand, command::Condition};

    fn put(bytes: usize) -> Command {
        Command::Write(WriteCommand {
            request: None,
            principal: None,
            operations: vec![Operation::Put {
                key: "k".into(),
                value: vec![0; bytes].into(),
                ttl_ms: None,
                condition: Condition::Always,
                return_previous: false,
            }],
        })
    }

    fn put_one(queue: &ProposalQueue, bytes: usize) -> ReplyHandle {
        queue.submit(vec![put(bytes)], &Bytes::new(), true)
    }

    #[test]
    fn command_is_either_taken_or_withdrawn() {
        let queue = ProposalQueue::new(1 << 20);
        let first = put_one(&queue, 1);
        let second = put_one(&queue, 1);
        assert!(matches!(first.close()[..], [ProposalOutcome::Withdrawn]));
        let taken = queue.take(usize::MAX, 10);
        assert_eq!(taken.len(), 1);
        assert!(matches!(second.close()[..], [ProposalOutcome::Unknown]), "too late");
    }

    #[test]
    fn proposal_is_bounded_but_accepts_one_oversized_command() {
        let queue = ProposalQueue::new(1 << 20);
        let _handle = queue.submit([5_000, 10, 10, 10].map(put).into(), &Bytes::new(), true);
        assert_eq!(queue.take(1_000, 10).len(), 1, "an oversized command is proposed alone");
        assert_eq!(queue.take(1_000, 2).len(), 2);
        assert_eq!(queue.take(1_000, 2).len(), 1);
    }

    #[test]
    fn queue_is_bounded_in_bytes_and_drops_withdrawn_commands() {
        let queue = ProposalQueue::new(1_000);
        let first = put_one(&queue, 600);
        let refused = || WriteError::from(Refused::Overloaded { limit: "queue_bytes_max", max: 1_000 });
        let outcomes = put_one(&queue, 600).close();
        assert!(
            matches!(&outcomes[..], [ProposalOutcome::Completed(Err(error))] if *error == refused()),
            "{outcomes:?}"
        );
        drop(first);
        let outcomes = queue.submit([600, 600, 1].map(put).into(), &Bytes::new(), true).close();
        let [
            ProposalOutcome::Withdrawn,
            ProposalOutcome::Completed(Err(second)),
            ProposalOutcome::Completed(Err(third)),
        ] = &outcomes[..]
        else {
            panic!("{outcomes:?}")
        };
        assert_eq!((second, third), (&refused(), &refused()), "commands after a rejected one are rejected too");
    }

    #[tokio::test(start_paused = true)]
    async fn closing_the_queue_releases_all_callers() {
        let queue = ProposalQueue::new(1_000);
        let taken = put_one(&queue, 1);
        let before = put_one(&queue, 1);
        let in_flight = queue.take(usize::MAX, 1);
        queue.close();
        let after = put_one(&queue, 1);
        let both_done = async { tokio::join!(before.wait(), after.wait()) };
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), both_done).await.is_ok());
        drop(in_flight);
        let outcomes = [taken, before, after].map(|handle| handle.close().pop());
        assert!(
            matches!(
                outcomes,
                [Some(ProposalOutcome::Unknown), Some(ProposalOutcome::Withdrawn), Some(ProposalOutcome::Withdrawn)]
            ),
            "{outcomes:?}"
        );
        assert!(queue.is_idle());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_returns_once_enough_commands_are_queued() {
        let queue = ProposalQueue::new(1_000);
        let _first = put_one(&queue, 1);
        let wait_timeout = std::time::Duration::from_secs(1);
        assert!(tokio::time::timeout(wait_timeout, queue.wait(2)).await.is_err());
        let _second = put_one(&queue, 1);
        assert!(tokio::time::timeout(wait_timeout, queue.wait(2)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn wake_ends_one_wait() {
        let queue = ProposalQueue::new(1_000);
        queue.wake();
        queue.wait(1).await;
        let again = tokio::time::timeout(std::time::Duration::from_secs(1), queue.wait(1)).await;
        assert!(again.is_err());
    }
}
