//! Submits the writes of a frame: to one shard as a batch, or alone as a transaction across shards.

use super::{
    start::{Frame, ShardBatch},
    work::{AdmittedCall, Outcomes, Work},
};
use crate::{
    frontend::{
        Frontend,
        convert::{response, routing},
        dispatch::Write,
        pause::PauseEnd,
        recall,
        router::Keyspace,
    },
    observability::metrics::Op,
};
use futures::future::BoxFuture;
use kvorum_api::{ShardId, WriteAck, WriteError};
use kvorum_consensus::{Replicator, RequestContext, WriteResult};
use kvorum_storage::WriteCommand;
use std::sync::Arc;
use tokio::time::Instant;

pub(super) fn submit(frame: &Frame<'_>, writes: ShardBatch<WriteCommand>, epoch: u64, ack: WriteAck) -> Work {
    let origin = frame.origin(writes.calls.iter().flatten().next().map_or(Op::Batch, |call| call.op), &writes.route);
    let context = RequestContext { ack, ..origin.resolved.context(&writes.route, epoch, writes.max_timeout()) };
    let ShardBatch { replicator, requests, calls, .. } = writes;
    let resolved = frame.resolved.clone();
    let convert = &resolved.keyspace.row.options.convert;
    let mut conversion = None;
    if convert.conversion.is_some() || !convert.predecessors.is_empty() {
        let first = calls.iter().flatten().map(|call| call.deadline.expires_at).min();
        let expires_at = first.expect("a batch has a call");
        conversion = Some(ConversionWrites { frontend: frame.frontend.clone(), shard: origin.shard, expires_at });
    }
    let future = async move {
        let writing: BoxFuture<'_, _> = match conversion {
            None => replicator.write_many(requests, context),
            Some(writes) => Box::pin(writes.run(&resolved.keyspace, &*replicator, requests, context)),
        };
        let results = writing.await.into_iter();
        let outcomes = results.map(move |written| {
            let written = written.and_then(|written| response::written(written, resolved.keyspace_id()));
            written.map_err(|error| routing::write_error(error, &resolved.table))
        });
        (Outcomes::Each(Box::new(outcomes)), None)
    };
    Work { origin, calls, future: Box::pin(future) }
}

/// Submits a batch across shards.
#[cold]
pub(super) fn submit_transaction(frame: &Frame<'_>, call: AdmittedCall, write: Write) -> Work {
    let origin = frame.origin(call.op, &write.route);
    let resolved = origin.resolved.clone();
    let deadline = call.deadline;
    let node = frame.frontend.node.clone();
    let future = async move {
        let written = write.run(&node, &resolved, deadline).await;
        let outcome = written.map_err(|error| routing::write_error(error, &resolved.table));
        (Outcomes::Each(Box::new(std::iter::once(outcome))), None)
    };
    Work { origin, calls: vec![Some(call)], future: Box::pin(future) }
}

/// The writes of a frame to one shard, during a conversion or soon after one.
struct ConversionWrites {
    frontend: Arc<Frontend>,
    shard: ShardId,
    expires_at: Instant,
}

impl ConversionWrites {
    /// Runs the writes, and repeats those that the shard refused as paused once the shard reopens. This node's map may
    /// not show the pause yet. The refusal is not returned at once, because a client that resends a write keeps its
    /// request id after the swap, and an AP keyspace refuses ids.
    async fn run(
        self,
        keyspace: &Keyspace,
        replicator: &dyn Replicator,
        commands: Vec<WriteCommand>,
        mut context: RequestContext,
    ) -> Vec<Result<WriteResult, WriteError>> {
        let node = &self.frontend.node;
        let shard_deadline = Instant::now() + context.timeout;
        let mut results = recall::write_many(node, &keyspace.row, replicator, commands.clone(), context.clone()).await;
        loop {
            let paused: Vec<usize> = (0..results.len()).filter(|index| is_paused(&results[*index])).collect();
            if paused.is_empty() {
                return results;
            }
            let end = self.frontend.wait_out_pause(keyspace, self.expires_at).await;
            if !matches!(end, PauseEnd::Reopened) {
                for index in paused {
                    results[index] = Err(end.error(self.shard, commands[index].request.is_some()));
                }
                return results;
            }
            context.timeout = shard_deadline.saturating_duration_since(Instant::now());
            let again: Vec<WriteCommand> = paused.iter().map(|index| commands[*index].clone()).collect();
            let repeated = recall::write_many(node, &keyspace.row, replicator, again, context.clone()).await;
            for (index, result) in paused.into_iter().zip(repeated) {
                results[index] = result;
            }
        }
    }
}

fn is_paused(result: &Result<WriteResult, WriteError>) -> bool {
    result.as_ref().is_err_and(WriteError::is_paused)
}
