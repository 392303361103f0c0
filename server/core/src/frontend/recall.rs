//! Writes whose request id may be older than a conversion: the shards that it replaced keep their outcomes.
//!
//! **Invariant.** Such a write runs only once the old shards have answered that they did not apply it.

use super::{
    Deadline, Frontend,
    convert::{response, validate},
};
use crate::error::{Error, Reason};
use futures::future::join_all;
use kvorum_api::{
    Mode, Retry, WriteError,
    frame::{Operation, Outcome},
};
use kvorum_consensus::{
    Node, Replicator, RequestContext, WriteResult,
    metadata::{KeyspaceRow, Predecessor},
    txn::needs_recall,
};
use kvorum_storage::{RequestId, WriteCommand};
use std::time::Duration;
use tokio::time::Instant;

/// Whether the keyspace was converted from CP to AP. Clients that still take it for CP send request ids, which it must
/// refuse.
#[inline]
pub(crate) fn refuses_ids(keyspace: &KeyspaceRow) -> bool {
    keyspace.mode == Mode::Ap && keyspace.options.convert.was_cp
}

/// The refusal of a request id. It is the only error after which a client fetches the keyspace's mode and resends the
/// write without an id.
#[cold]
pub(super) fn id_refused() -> WriteError {
    let why = "the keyspace was converted to ap, which does not deduplicate requests: leave the request id or \
               Idempotency-Key out";
    WriteError::RequestIdExpired { why: why.to_owned() }
}

async fn stored_result(
    node: &Node,
    keyspace: &KeyspaceRow,
    command: &WriteCommand,
    timeout: Duration,
) -> Result<Option<WriteResult>, WriteError> {
    if !needs_recall(keyspace, command.request.as_ref()) {
        return Ok(None);
    }
    Box::pin(node.transactions().recall_write(keyspace.id, command, timeout)).await
}

/// As [`Replicator::write_many`], but a command that an old shard has applied gets its stored outcome.
pub(super) async fn write_many(
    node: &Node,
    keyspace: &KeyspaceRow,
    replicator: &dyn Replicator,
    commands: Vec<WriteCommand>,
    mut context: RequestContext,
) -> Vec<Result<WriteResult, WriteError>> {
    let started = Instant::now();
    let mut recalls = Vec::with_capacity(commands.len());
    for command in &commands {
        // The lookup gets half of the timeout, so that an old shard that does not answer leaves time for the other
        // commands.
        recalls.push(stored_result(node, keyspace, command, context.timeout / 2));
    }
    let recalled = join_all(recalls).await;
    let mut unapplied = Vec::new();
    for (command, stored) in commands.into_iter().zip(&recalled) {
        if matches!(stored, Ok(None)) {
            unapplied.push(command);
        }
    }
    context.timeout = context.timeout.saturating_sub(started.elapsed());
    let written = if unapplied.is_empty() { Vec::new() } else { replicator.write_many(unapplied, context).await };
    let mut written = written.into_iter();
    recalled.into_iter().filter_map(|stored| stored.transpose().or_else(|| written.next())).collect()
}

/// Answers a write to a keyspace that [`refuses_ids`]: with its stored outcome, or else with the refusal. The refusal
/// reports `Effect::None` only if the write is known not to have been applied.
pub(super) async fn settle(
    frontend: &Frontend,
    row: &KeyspaceRow,
    id: RequestId,
    operations: Vec<Operation>,
    deadline: Deadline,
) -> Result<Outcome, Error> {
    let command = validate::batch(Some(id), operations, row)?;
    // A missing outcome proves that the write was not applied only if its id is recent. An older id may have been
    // applied by a predecessor that is no longer listed.
    let is_recent = frontend.node.stamp().ms().saturating_sub(id.first_sent.ms()) < Predecessor::KEEP_MS / 2;
    match stored_result(&frontend.node, row, &command, deadline.time_left() / 2).await {
        Ok(Some(stored)) => Ok(response::written(stored, row.id)?),
        Ok(None) if is_recent => Err(Error::new(Reason::RequestIdExpired, id_refused(), Retry::Never)),
        Ok(None) | Err(_) => Err(id_refused().into()),
    }
}
