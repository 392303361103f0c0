//! Answers the calls of a batch that have completed or timed out, and records them in metrics and traces.

use super::work::{AdmittedCall, Origin, Outcomes, Work};
use crate::{
    access::Caller,
    error::Error,
    frontend::{AcceptedSummaries, Frontend, convert::response, telemetry::RequestGroup},
    memory::Charge,
    observability::metrics::{Op, code_of},
};
use bytes::Bytes;
use kvorum_api::{
    Mode,
    frame::{Outcome, Response},
};
use kvorum_storage::Entry;
use tokio::time::Instant;

/// Calls that completed or timed out, with their outcomes.
pub struct Completion {
    pub(super) origin: Origin,
    /// `None` for a call that was already answered.
    pub(super) calls: Vec<Option<AdmittedCall>>,
    pub(super) outcomes: Outcomes,
    pub(super) _charge: Option<Charge>,
    /// The calls that are still pending.
    pub(super) pending: Option<Work>,
}

impl Completion {
    /// Takes the work that is still pending, so that it can go on before these calls are answered.
    pub fn take_pending(&mut self) -> Option<Work> {
        self.pending.take()
    }

    /// Records the calls, passes each its response, and returns the work that is still pending.
    pub fn respond(
        self,
        frontend: &Frontend,
        caller: &Caller,
        summaries: AcceptedSummaries,
        mut respond: impl FnMut(&AdmittedCall, Result<&Response, Error>),
    ) -> Option<Work> {
        let Frontend { telemetry, metrics, .. } = frontend;
        let now = Instant::now();
        let mut respond = |call: &AdmittedCall, response: Result<&Response, Error>| {
            // Successful gets are recorded together, below. Writes may be of different kinds.
            if call.op != Op::Get || response.is_err() {
                metrics.record(call.op, now.duration_since(call.started), code_of(&response));
            }
            respond(call, response);
        };
        let Origin { resolved, shard, mut span } = self.origin;
        let keyspace = &*resolved.keyspace;
        let shard = Some(shard);
        let trace = &*resolved.trace;
        let group = |call: &AdmittedCall, count| RequestGroup {
            caller,
            op: call.op,
            keyspace,
            shard,
            trace,
            elapsed: now.duration_since(call.started),
            count,
        };
        // The calls of a frame share their start time, so all successful ones are recorded as one group.
        let mut succeeded = self.calls.iter().flatten().count() as u64;
        let mut record_failure = |call: &AdmittedCall, error: &Error| {
            succeeded -= 1;
            // The first failure ends the span.
            telemetry.record(group(call, 1), &mut std::mem::take(&mut span), Some(error));
        };
        match self.outcomes {
            Outcomes::Each(outcomes) => {
                for (call, mut outcome) in unanswered(&self.calls, outcomes) {
                    if let Ok(result) = &mut outcome
                        && let Err(refused) = summaries.screen_outcome(result, &call.key)
                    {
                        outcome = Err(refused.into());
                    }
                    match outcome {
                        Ok(outcome) => respond(call, Ok(&Response { id: call.id, outcome })),
                        Err(mut error) => {
                            // An AP keyspace does not deduplicate writes, so the error must not promise that a retry is
                            // safe. Only a held call can have a request id there, from before a conversion.
                            if keyspace.row.mode == Mode::Ap && !call.is_held {
                                error = error.without_deduplication();
                            }
                            record_failure(call, &error);
                            respond(call, Err(error));
                        }
                    }
                }
            }
            // One response struct is reused for all calls, because the struct is as large as most values.
            Outcomes::Values(entries, wire_receipt) => {
                let outcome = Outcome::Found { delivered: *wire_receipt, entry: None, context: Bytes::new() };
                let mut response = Response { id: 0, outcome };
                for (call, stored) in unanswered(&self.calls, entries.into_iter()) {
                    if let Some(Entry { collection: Some(descriptor), .. }) = &stored
                        && let Err(refused) = summaries.check(&call.key, descriptor)
                    {
                        let error = Error::from(refused);
                        record_failure(call, &error);
                        respond(call, Err(error));
                        continue;
                    }
                    if let Outcome::Found { delivered: wire_receipt, entry, .. } = &mut response.outcome {
                        wire_receipt.receipt.version = stored.as_ref().map(|stored| stored.version);
                        *entry = response::live_entry(stored);
                    }
                    response.id = call.id;
                    respond(call, Ok(&response));
                }
            }
        }
        if succeeded > 0
            && let Some(call) = self.calls.iter().flatten().next()
        {
            telemetry.record(group(call, succeeded), &mut span, None);
            if call.op == Op::Get {
                metrics.record_successes(Op::Get, now.duration_since(call.started), succeeded);
            }
        }
        self.pending
    }
}

/// Pairs each unanswered call with its result.
fn unanswered<T>(
    calls: &[Option<AdmittedCall>],
    results: impl ExactSizeIterator<Item = T>,
) -> impl Iterator<Item = (&AdmittedCall, T)> {
    assert_eq!(results.len(), calls.len(), "a shard returns one result per request");
    calls.iter().zip(results).filter_map(|(call, results)| Some((call.as_ref()?, results)))
}
