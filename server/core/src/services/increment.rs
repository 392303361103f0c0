//! Increments with a time to live, which applies only if the increment creates its key.
//!
//! A shard's increment keeps the expiry that it finds, and a put cannot add. So each such increment runs behind a
//! check that guesses whether its key exists: as itself if so, and otherwise as a put. A wrong guess fails the
//! transaction without effect, and it runs again with the other guess.
//!
//! **Invariant.** Each attempt has the next sequence number of the request id, and a shard stores failed outcomes too.
//! So a repeated request meets the same outcomes in the same order, and applies nothing twice.

use super::txn::{Step, TxnCall, TxnOperation, TxnRequest, cost_bytes};
use crate::{
    error::{Error, RETRY_LATER, Reason},
    frontend::{RequestId, convert::malformed},
};
use kvorum_api::{
    frame::{Condition, Operation},
    limits::{REQUEST_OUTCOMES_MAX, transfer_time},
    proto,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// A shard keeps no more outcomes for one client.
const ATTEMPTS_MAX: u64 = REQUEST_OUTCOMES_MAX as u64;

/// Times to live in milliseconds, by the index of their increment in a transaction.
pub type TimesToLive = BTreeMap<usize, u64>;

/// The operations of one attempt.
#[derive(Default)]
struct Attempt {
    operations: Vec<TxnOperation>,
    /// One for each operation.
    origins: Vec<Origin>,
}

struct Origin {
    /// Of the caller's operation.
    index: usize,
    is_guess: bool,
    /// The result of an increment, if it ran as a put.
    number: Option<i64>,
}

impl Attempt {
    /// `new` has the indexes of the increments that are guessed to create their keys.
    fn new(operations: &[TxnOperation], ttls: &TimesToLive, new: &BTreeSet<usize>) -> Self {
        let mut attempt = Attempt::default();
        for (index, operation) in operations.iter().enumerate() {
            let mut operation = operation.clone();
            let mut number = None;
            if let Some(&ttl_ms) = ttls.get(&index)
                && let Step::Write { operation: write, .. } = &mut operation.step
                && let Operation::Increment { key, delta, return_previous } = write.clone()
            {
                let condition = if new.contains(&index) { Condition::Absent } else { Condition::Present };
                let step = Step::Check { key: key.clone(), condition };
                attempt.operations.push(TxnOperation { keyspace: operation.keyspace.clone(), step });
                attempt.origins.push(Origin { index, is_guess: true, number: None });
                if new.contains(&index) {
                    let value = delta.to_string().into();
                    *write = Operation::Put {
                        key,
                        value,
                        ttl_ms: Some(ttl_ms),
                        condition: Condition::None,
                        return_previous,
                    };
                }
                number = Some(delta);
            }
            attempt.operations.push(operation);
            attempt.origins.push(Origin { index, is_guess: false, number });
        }
        attempt
    }
}

/// As [`TxnCall::transact`], with times to live for some of the increments.
pub async fn transact(
    mut call: TxnCall<'_>,
    request: TxnRequest,
    ttls: &TimesToLive,
) -> Result<proto::TransactReply, Error> {
    if ttls.is_empty() {
        return call.transact(request).await;
    }
    let default_timeout = call.frontend.limits.request_timeout_default + transfer_time(cost_bytes(&request.operations));
    let timeout = call.timeout.unwrap_or(default_timeout);
    let started = Instant::now();
    // A counter is created once and added to often.
    let mut new = BTreeSet::new();
    for repeats in 0..ATTEMPTS_MAX {
        let Attempt { operations, origins } = Attempt::new(&request.operations, ttls, &new);
        let id = request.id.map(|id| RequestId { sequence: id.sequence + repeats, ..id });
        let attempt = TxnRequest { operations, id, reservation: request.reservation.clone(), ..request };
        let reply = call.transact(attempt).await.map_err(name_the_cause)?;
        let failed = reply.failure.as_ref().and_then(|failure| origins.get(failure.operation as usize));
        let Some(&Origin { index, is_guess: true, .. }) = failed else { return Ok(without_guesses(reply, &origins)) };
        let Some(time_left) = timeout.checked_sub(started.elapsed()) else { break };
        call.timeout = Some(time_left);
        if repeats == 0 && ttls.len() > 1 {
            new = find_new_keys(&call, &request.operations, ttls).await?;
        } else if !new.remove(&index) {
            new.insert(index);
        }
    }
    let message = "the keys of the increments were created or expired during every attempt: try again";
    Err(Error::new(Reason::TxnConflict, message, RETRY_LATER))
}

/// The increments that would create their keys now. One read spares an attempt for each wrong guess.
async fn find_new_keys(
    call: &TxnCall<'_>,
    operations: &[TxnOperation],
    ttls: &TimesToLive,
) -> Result<BTreeSet<usize>, Error> {
    let mut first_indexes = BTreeMap::new();
    for &index in ttls.keys() {
        if let Step::Write { operation, .. } = &operations[index].step {
            first_indexes.entry((operations[index].keyspace.clone(), operation.key().clone())).or_insert(index);
        }
    }
    let mut gets = TxnRequest::default();
    for (keyspace, key) in first_indexes.keys().cloned() {
        gets.operations.push(TxnOperation { keyspace, step: Step::Get(key) });
    }
    let reply = call.transact(gets).await?;
    let mut new = BTreeSet::new();
    for (index, result) in first_indexes.into_values().zip(reply.results) {
        if result.entry.is_none() {
            new.insert(index);
        }
    }
    Ok(new)
}

/// The caller may have sent no transaction, and has sent fewer operations.
fn name_the_cause(error: Error) -> Error {
    if error.is(&Reason::Malformed) && error.detail("field") == Some("keyspace") {
        let problem = "on an increment needs cp keyspaces only: leave it out, or use one with --mode cp";
        return malformed("ttl_ms", problem).into();
    }
    if error.detail("limit") == Some("txn_operations_max") {
        let message = format!("{error} (an increment with a time to live counts as two operations)");
        return error.with_message(message);
    }
    error
}

fn without_guesses(mut reply: proto::TransactReply, origins: &[Origin]) -> proto::TransactReply {
    if let Some(failure) = &mut reply.failure
        && let Some(origin) = origins.get(failure.operation as usize)
    {
        failure.operation = origin.index as u32;
    }
    for (result, origin) in std::mem::take(&mut reply.results).into_iter().zip(origins) {
        if !origin.is_guess {
            reply.results.push(proto::TxnResult { number: result.number.or(origin.number), ..result });
        }
    }
    reply
}
