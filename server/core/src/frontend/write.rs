//! Single writes of any protocol: admitted, and then served here or forwarded.

use super::{
    Cost, Frontend, Intent, OpenRequest, WriteRequest,
    convert::routing,
    dispatch::{Mutations, WriteCall},
    forward::{ForwardedWrite, can_forward_write},
    pause::{self, HeldCall, PauseEnd},
};
use crate::{access::Caller, error::Error};
use futures::future::BoxFuture;
use kvorum_api::{
    Mode,
    frame::{Operation, OperationResult, Outcome, WireReceipt},
};
use tokio::time::Instant;
use tracing::Instrument as _;

/// What a shard made of a write, here or on another node. Each adapter converts it to its protocol.
#[derive(Debug)]
pub struct WriteReply {
    pub delivered: WireReceipt,
    /// False if a condition did not hold or a value was not a number. The write then had no effect.
    pub applied: bool,
    /// Whether the request is a duplicate, and this is its first outcome.
    pub repeated: bool,
    /// The operations of the request, handed back because the results have no keys.
    pub operations: Vec<Operation>,
    /// One for each operation, in order.
    pub results: Vec<OperationResult>,
}

impl Frontend {
    /// Applies a write here, or on another node unless it names an epoch.
    ///
    /// # Errors
    /// It was refused or not acknowledged; the error states the effect.
    pub async fn write(&self, caller: &Caller, request: WriteRequest) -> Result<WriteReply, Error> {
        let started = Instant::now();
        let op = request.op;
        let reply = self.serve_write(caller, request).await;
        self.metrics.record_result(op, started, &reply);
        reply
    }

    async fn serve_write(&self, caller: &Caller, request: WriteRequest) -> Result<WriteReply, Error> {
        let bytes = request.bytes();
        let WriteRequest { mut header, operations, mut id, ack, op } = request;
        let authorizer = caller.authorizer()?;
        if let Some(id) = &mut id {
            id.client = authorizer.bind_client(id.client, &operations);
            // The stamp of the first attempt must pass the clock check too, because a request id from the future would
            // outlive the deduplication window.
            header.stamp = header.stamp.max(id.first_sent);
        }
        header.include_session_stamp();
        let intent = Intent::Write { keyspace: &header.keyspace, operations: &operations };
        let OpenRequest { mut pass, mut resolved, mut deadline, mut observation } =
            self.open(&authorizer, op, &header, intent, Cost::request(bytes)).await?;
        let author = authorizer.author();
        let reply = loop {
            if pause::must_hold_write(&resolved.keyspace, header.epoch, id.is_some())
                && let Some(first) = operations.first()
            {
                let write = id.map(|id| (id, operations.clone()));
                // Boxed, so that this rare path does not enlarge every write's future.
                let holding: BoxFuture<'_, _> =
                    Box::pin(self.hold_call(&resolved.keyspace, header.epoch, write, deadline));
                let HeldCall { end, answer } = holding.await;
                if matches!(end, PauseEnd::Abandoned) {
                    break Err(end.error(resolved.keyspace.shard_of_key(first.key()), false).into());
                }
                let resolution = self.resolve_again(&header, &mut resolved, &mut deadline);
                match (answer, resolution) {
                    // An earlier attempt may have taken effect, so no later error may replace this answer.
                    (Some(answer), _) => break answer,
                    (None, Err(error)) => break Err(error),
                    (None, Ok(())) => continue,
                }
            }
            let mutations = Mutations::Batch(operations.clone());
            let call = WriteCall { id, mutations, author: author.clone(), epoch: header.epoch, ack };
            let local = match self.prepare_write(&resolved, call) {
                Ok(write) => {
                    let shard = *observation.shard.insert(write.route.row.shard);
                    let span = tracing::debug_span!(
                        "write", op = op.as_str(), keyspace = %header.keyspace, %shard, trace = %resolved.trace
                    );
                    write.run(&self.node, &resolved, deadline).instrument(span).await
                }
                Err(error) => Err(error),
            };
            let reply = match local {
                Ok(outcome) => Ok(outcome),
                Err(error) if header.epoch == 0 && can_forward_write(&error) => {
                    pass.release_permit();
                    observation.shard = operations.first().map(|first| resolved.keyspace.shard_of_key(first.key()));
                    let write =
                        ForwardedWrite { op, bytes, id, ack, author: author.clone(), operations: operations.clone() };
                    Box::pin(self.forwarder.write(&resolved, write, deadline)).await
                }
                Err(error) => Err(routing::write_error(error, &resolved.table)),
            };
            let error = match reply {
                Ok(reply) => break Ok(reply),
                Err(error) if id.is_none() && resolved.keyspace.row.mode == Mode::Ap => error.without_deduplication(),
                Err(error) => error,
            };
            if let Err(error) = self.resolve_after_pause(&header, &mut resolved, &mut deadline, error).await {
                break Err(error);
            }
        };
        let Outcome::Written { delivered, applied, repeated, results } = observation.end(reply)? else {
            unreachable!("a write has a write outcome")
        };
        Ok(WriteReply { delivered, applied, repeated, operations, results })
    }
}
