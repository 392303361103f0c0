//! The reply handle for all commands that a caller submits in one call.
//!
//! ```text
//!   caller ── handle ──┐                       per command
//!                      ├── batch ── states     queued ──taken──▶ proposed      from here on: Effect::Unknown
//!   responder ─────────┤            results      └────withdrawn               it never happened: Effect::None
//!   responder ─────────┘
//! ```
//!
//! **Invariant.** A command is taken or withdrawn, never both. The caller is woken once, when all its commands have
//! completed.

use super::queue::ProposalResult;
use parking_lot::Mutex;
use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};
use tokio::sync::Notify;

const QUEUED: u8 = 0;
const PROPOSED: u8 = 1;
const WITHDRAWN: u8 = 2;

/// State shared by the caller and the queue.
struct BatchState {
    states: Box<[AtomicU8]>,
    results: Mutex<Results>,
    completed: Notify,
}

struct Results {
    slots: Vec<Option<ProposalResult>>,
    pending: usize,
}

/// The outcome of one command, as far as its caller can know.
#[derive(Debug)]
pub(crate) enum ProposalOutcome {
    /// It was applied or failed with an error.
    Completed(ProposalResult),
    /// It was withdrawn before the proposer took it, and has no effect.
    Withdrawn,
    /// The proposer took it, but there is no result.
    Unknown,
}

/// The caller's end of a batch of commands. Dropping it withdraws those not yet taken.
pub(crate) struct ReplyHandle {
    batch: Arc<BatchState>,
}

/// The queue's end of one command. Dropping it completes the command without a result.
pub(crate) struct Responder {
    batch: Arc<BatchState>,
    index: usize,
    is_completed: bool,
}

/// Creates a handle for `count` commands and a responder for each.
pub(crate) fn reply_channel(count: usize) -> (ReplyHandle, impl Iterator<Item = Responder>) {
    let batch = Arc::new(BatchState {
        states: (0..count).map(|_| AtomicU8::new(QUEUED)).collect(),
        results: Mutex::new(Results { slots: (0..count).map(|_| None).collect(), pending: count }),
        completed: Notify::new(),
    });
    let shared = batch.clone();
    (
        ReplyHandle { batch },
        (0..count).map(move |index| Responder { batch: shared.clone(), index, is_completed: false }),
    )
}

impl ReplyHandle {
    /// Waits until all commands have completed.
    pub(crate) async fn wait(&self) {
        while self.batch.results.lock().pending > 0 {
            self.batch.completed.notified().await;
        }
    }

    /// Withdraws the commands not yet taken and returns every command's outcome, in order.
    pub(crate) fn close(self) -> Vec<ProposalOutcome> {
        self.withdraw();
        // Read after the withdrawal, so that a result that arrived in between is returned.
        let slots = mem::take(&mut self.batch.results.lock().slots);
        let outcomes = slots.into_iter().zip(&self.batch.states).map(|(slot, state)| match slot {
            Some(result) => ProposalOutcome::Completed(result),
            None if state.load(Ordering::Acquire) == WITHDRAWN => ProposalOutcome::Withdrawn,
            None => ProposalOutcome::Unknown,
        });
        outcomes.collect()
    }

    fn withdraw(&self) {
        for state in &self.batch.states {
            let _ = state.compare_exchange(QUEUED, WITHDRAWN, Ordering::AcqRel, Ordering::Acquire);
        }
    }
}

impl Drop for ReplyHandle {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Responder {
    /// Takes the command for proposing; `false` = it was withdrawn.
    pub(crate) fn take(&self) -> bool {
        let state = &self.batch.states[self.index];
        state.compare_exchange(QUEUED, PROPOSED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Whether the command is neither taken nor withdrawn.
    pub(crate) fn is_queued(&self) -> bool {
        self.batch.states[self.index].load(Ordering::Acquire) == QUEUED
    }

    /// Delivers the command's result.
    pub(crate) fn respond(mut self, result: ProposalResult) {
        self.complete(Some(result));
    }

    fn complete(&mut self, result: Option<ProposalResult>) {
        self.is_completed = true;
        let mut results = self.batch.results.lock();
        // The slots are gone if the caller has stopped waiting.
        if let Some(slot) = results.slots.get_mut(self.index) {
            *slot = result;
        }
        results.pending -= 1;
        let is_last = results.pending == 0;
        drop(results);
        if is_last {
            self.batch.completed.notify_one();
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.is_completed {
            self.complete(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Effect, Refused, WriteError};

    fn refused() -> ProposalResult {
        Err(Refused::Draining.into())
    }

    #[tokio::test]
    async fn caller_is_woken_when_all_commands_complete() {
        let (handle, responders) = reply_channel(3);
        let mut responders: Vec<_> = responders.collect();
        let last = responders.pop().unwrap();
        for responder in responders {
            assert!(responder.take());
            responder.respond(refused());
        }
        let early = tokio::time::timeout(std::time::Duration::from_millis(1), handle.wait()).await;
        assert!(early.is_err(), "one command is still pending");
        drop(last);
        handle.wait().await;
        let outcomes = handle.close();
        assert!(
            matches!(
                outcomes[..],
                [ProposalOutcome::Completed(Err(_)), ProposalOutcome::Completed(Err(_)), ProposalOutcome::Withdrawn]
            ),
            "{outcomes:?}"
        );
    }

    #[test]
    fn close_distinguishes_taken_from_withdrawn() {
        let (handle, responders) = reply_channel(3);
        let responders: Vec<_> = responders.collect();
        assert!(responders[1].take());
        let outcomes = handle.close();
        assert!(
            matches!(outcomes[..], [ProposalOutcome::Withdrawn, ProposalOutcome::Unknown, ProposalOutcome::Withdrawn]),
            "{outcomes:?}"
        );
        assert!(!responders[0].take(), "withdrawn stays withdrawn");
        for responder in responders {
            responder.respond(refused());
        }
    }

    #[test]
    fn result_delivered_before_close_is_returned() {
        let (handle, responders) = reply_channel(1);
        for responder in responders {
            assert!(responder.take());
            let lost = WriteError::LeadershipLost { shard: kvorum_api::ShardId(1), why: "x".to_owned() };
            responder.respond(Err(lost));
        }
        let outcomes = handle.close();
        let [ProposalOutcome::Completed(Err(error))] = &outcomes[..] else { panic!("{outcomes:?}") };
        assert_eq!(error.effect(), Effect::Unknown);
    }
}
