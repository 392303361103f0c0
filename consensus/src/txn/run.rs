//! Runs a transaction under one request id, and has it planned again when one of its shards was split.
//!
//! **Invariant.** No command of an attempt goes to the children of a shard that has refused it. The next plan starts a
//! new attempt, whose primary has the outcome if an earlier one committed.

use super::{
    TxnError,
    admission::admit,
    coordinator::{Coordinator, Outcome, Unfinished},
    parts::Parts,
};
use kvorum_admission::Priority;
use kvorum_api::Effect;
use kvorum_storage::{RequestId, txn::Part};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

pub(super) struct Run<'a> {
    coordinator: &'a Arc<Coordinator>,
    request: Option<RequestId>,
    /// Whether the coordinator has lent the request id.
    is_id_lent: bool,
    priority: Priority,
    deadline: Instant,
    /// How long after the deadline it may wait for the outcome of a commit.
    pub(super) overtime: Option<Duration>,
    may_have_committed: bool,
}

impl<'a> Run<'a> {
    pub(super) fn new(
        coordinator: &'a Arc<Coordinator>,
        request: Option<RequestId>,
        priority: Priority,
        deadline: Instant,
    ) -> Self {
        Run { coordinator, request, is_id_lent: false, priority, deadline, overtime: None, may_have_committed: false }
    }

    /// Runs one plan. `None` means that the routing map now shows the split of one of its shards.
    pub(super) async fn execute(&mut self, parts: Parts) -> Result<Option<Outcome>, TxnError> {
        let writes = parts.values().any(Part::writes);
        // A read of one shard is like a get: it takes no lock and no log entry.
        let mut slot = None;
        if writes || parts.len() > 1 {
            let admitted = admit(&self.coordinator.admission, self.priority, &parts.shards(), self.deadline).await;
            slot = Some(admitted.map_err(|error| self.fail(error))?);
        }
        if self.request.is_none() && writes {
            self.request = Some(self.coordinator.lend_request_id());
            self.is_id_lent = true;
        }
        let unfinished = match self.coordinator.run(parts, self.request, slot, self.deadline, self.overtime).await {
            Ok(outcome) => return Ok(Some(self.finish(outcome))),
            Err(unfinished) => unfinished,
        };
        let Unfinished { error, split, may_have_committed } = unfinished;
        self.may_have_committed |= may_have_committed;
        match split {
            Some(shard) if self.coordinator.router.wait_for_split(shard, self.deadline).await => Ok(None),
            Some(_) | None => Err(self.fail(error)),
        }
    }

    fn finish(&self, mut outcome: Outcome) -> Outcome {
        if let Some(request) = self.request.filter(|_| self.is_id_lent) {
            self.coordinator.return_request_id(request);
            outcome.finished.repeated = false;
        }
        outcome
    }

    /// The error with the effect of all attempts so far.
    pub(super) fn fail(&self, error: impl Into<TxnError>) -> TxnError {
        let error = error.into();
        if self.may_have_committed && error.effect() == Effect::None {
            return TxnError::Unavailable { why: error.to_string(), effect: Effect::Unknown };
        }
        error
    }
}
