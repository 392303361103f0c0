//! The calls of a consumer's workers: fetch a batch, extend its lease, and acknowledge it or give it back.
//!
//! **Invariant.** A worker needs `read` and `write` on the consumer's prefix, because it takes events away from the
//! other workers. A batch leaves the node only if its caller still has both after the wait.

use super::Definition;
use crate::{
    access::Need,
    error::Error,
    frontend::{Cost, Intent, Pass, convert::malformed},
    services::admin::AdminCall,
};
use kvorum_api::{
    Permission, Refused,
    consumer::{Batch, BatchToken, ConsumerError, FetchOptions},
    proto,
};
use std::time::Duration;

/// Left of a call's timeout after the wait, to find a silent shard and name it.
const ANSWER_TIME: Duration = Duration::from_secs(2);

fn need_to_read(consumer: &Definition) -> Need<'_> {
    Need::read(&consumer.keyspace, &consumer.row.prefix)
}

fn need_to_write(consumer: &Definition) -> Need<'_> {
    Need { action: Permission::Write, ..need_to_read(consumer) }
}

/// Admits a worker's call. The position of a consumer with a sink is the nodes' alone.
fn admit(call: &AdminCall, consumer: &Definition, intent: Intent<'_>) -> Result<Pass, Error> {
    let name = &consumer.row.name;
    let intents = [intent, Intent::Grant(need_to_write(consumer))];
    let pass = call.frontend().admit(&call.caller.authorizer()?, intents, Cost::request(name.len()))?;
    if let Some(sink) = &consumer.row.sink {
        return Err(ConsumerError::HasSink { name: name.clone(), sink: sink.name.clone() }.into());
    }
    Ok(pass)
}

/// Leases the next batch of any shard, and waits for one if the request says so.
pub async fn next_batch(call: &AdminCall, request: &proto::FetchBatchRequest) -> Result<Option<Batch>, Error> {
    let mut options = FetchOptions::try_from(request)?;
    if let Some(timeout) = call.timeout {
        options.wait = options.wait.min(timeout - ANSWER_TIME.min(timeout / 2));
    }
    let frontend = call.frontend();
    let consumers = frontend.node.consumers();
    let consumer = Definition::find(call, &request.name).await?;
    let _pass = admit(call, &consumer, Intent::Data(need_to_read(&consumer)))?;
    let fetched = tokio::select! {
        biased;
        fetched = Box::pin(consumers.fetch(consumer.row.id, options)) => fetched,
        () = frontend.wait_for_drain() => return Err(Refused::Draining.into()),
    };
    let batch = match fetched {
        Ok(Some(batch)) => batch,
        Ok(None) => return Ok(None),
        // It was dropped during the wait, and that error has only its id.
        Err(ConsumerError::NotFound { .. }) => {
            return Err(ConsumerError::NotFound { name: request.name.clone() }.into());
        }
        Err(error) => return Err(error.into()),
    };
    let verdict = call.caller.authorizer().and_then(|authorizer| {
        authorizer.require(need_to_read(&consumer))?;
        authorizer.require(need_to_write(&consumer))
    });
    if let Err(denial) = verdict {
        // If this fails, the other workers wait until the lease ends.
        let _ = Box::pin(consumers.nack(&batch.token, call.deadline().time_left())).await;
        return Err(denial.into());
    }
    Ok(Some(batch))
}

pub async fn fetch(call: &AdminCall, request: proto::FetchBatchRequest) -> Result<proto::FetchBatchReply, Error> {
    Ok(proto::FetchBatchReply { batch: next_batch(call, &request).await?.map(Into::into) })
}

enum Verdict {
    Ack,
    Nack(Option<proto::EventPlace>),
    Extend(Duration),
}

pub async fn ack(call: &AdminCall, request: proto::AckBatchRequest) -> Result<proto::AckBatchReply, Error> {
    settle(call, &request.name, &request.token, Verdict::Ack).await
}

pub async fn nack(call: &AdminCall, request: proto::NackBatchRequest) -> Result<proto::AckBatchReply, Error> {
    settle(call, &request.name, &request.token, Verdict::Nack(request.from)).await
}

pub async fn extend(call: &AdminCall, request: proto::ExtendBatchRequest) -> Result<proto::AckBatchReply, Error> {
    let mut options = FetchOptions::default();
    if let Some(lease_ms) = request.lease_ms {
        options.lease = Duration::from_millis(lease_ms);
    }
    options.validate()?;
    settle(call, &request.name, &request.token, Verdict::Extend(options.lease)).await
}

async fn settle(call: &AdminCall, name: &str, token: &str, verdict: Verdict) -> Result<proto::AckBatchReply, Error> {
    let deadline = call.deadline();
    let node = &call.frontend().node;
    let consumer = Definition::find(call, name).await?;
    let _pass = admit(call, &consumer, Intent::Grant(need_to_read(&consumer)))?;
    let token: BatchToken = token.parse()?;
    if token.consumer != consumer.row.id {
        if node.map().consumers.contains_key(&token.consumer) {
            return Err(malformed("token", "is of another consumer: send it with that consumer's name").into());
        }
        // Its consumer was dropped, and the name is used again.
        return Ok(proto::AckBatchReply { accepted: false });
    }
    let accepted = match verdict {
        Verdict::Ack => Box::pin(node.consumers().ack(&token, deadline.time_left())).await?,
        Verdict::Nack(None) => Box::pin(node.consumers().nack(&token, deadline.time_left())).await?,
        Verdict::Nack(Some(from)) => {
            Box::pin(node.consumers().nack_from(&token, from.seq, &from.key, deadline.time_left())).await?
        }
        Verdict::Extend(lease) => Box::pin(node.consumers().extend(&token, lease, deadline.time_left())).await?,
    };
    Ok(proto::AckBatchReply { accepted })
}
