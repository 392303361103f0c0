//! One reply handle for everything a caller handed over in one call.
//!
//! ```text
//!   caller ── Ticket ──┐                       per command
//!                      ├── Frame ── states     queued ──taken──▶ proposed      from here on: Effect::Unknown
//!   queue ─── Seat ────┤            answers       └────withdrawn               it never happened: Effect::None
//!   queue ─── Seat ────┘
//! ```
//!
//! **Invariant.** A command is taken or withdrawn, never both. The caller is woken once, when nothing of its frame is
//! open any more.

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

/// What the caller and the queue share.
struct BatchState {
    states: Box<[AtomicU8]>,
    results: Mutex<Results>,
    completed: Notify,
}

struct Results {
    slots: Vec<Option<ProposalResult>>,
    pending: usize,
}

/// How one command of a frame ended, as far as its caller can know.
#[derive(Debug)]
pub(crate) enum ProposalOutcome {
    /// It was decided or refused.
    Completed(ProposalResult),
    /// It was taken back before anybody took it: it never happens.
    Withdrawn,
    /// It was taken, and nobody has told how it ended.
    Unknown,
}

/// The places of a frame's commands in the queue. Dropping it withdraws those that were not taken yet.
pub(crate) struct ReplyHandle {
    batch: Arc<BatchState>,
}

/// The queue's end of one command. Dropping it says that nobody will tell.
pub(crate) struct Responder {
    batch: Arc<BatchState>,
    index: usize,
    is_completed: bool,
}

/// A handle for `count` commands, and the seat of each.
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
    /// Waits until nothing is open any more.
    pub(crate) async fn wait(&self) {
        while self.batch.results.lock().pending > 0 {
            self.batch.completed.notified().await;
        }
    }

    /// Takes back what was not taken yet and says how every command ended, in their order.
    pub(crate) fn close(self) -> Vec<ProposalOutcome> {
        self.withdraw();
        // Looked at after the withdrawal: what was decided in between is told.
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

    /// Whether somebody still wants it decided.
    pub(crate) fn is_queued(&self) -> bool {
        self.batch.states[self.index].load(Ordering::Acquire) == QUEUED
    }

    /// Tells how the command ended.
    pub(crate) fn respond(mut self, result: ProposalResult) {
        self.complete(Some(result));
    }

    fn complete(&mut self, result: Option<ProposalResult>) {
        self.is_completed = true;
        let mut results = self.batch.results.lock();
        // Whoever stopped waiting has taken the slots away, and was told what could be known.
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
        assert!(early.is_err(), "one is open");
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
