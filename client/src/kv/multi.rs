//! Multi-get and multi-put: one independent request per key, batched into frames per node.
//!
//! Results come in request order. The `bulk` module paces the requests.

use super::{
    bulk::{self, BulkRequest, Window, found_no_room},
    get::{Get, ReadContext},
    into_bytes::IntoBytes,
    keyspace::{Cp, Keyspace},
    operation::{Operation, Put},
    reply::{GetReply, Written},
    write::{Body, WriteContext, start},
};
use crate::{error::ClientError, retry::direct::DirectSender};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_api::{WriteAck, proto};
use proto::operation::Kind;
use std::{future::IntoFuture as _, time::Duration};

/// How long a multi-get waits for responses in order. Meanwhile a later read that failed is not retried.
const IN_ORDER_WAIT_MAX: Duration = Duration::from_millis(50);

impl<M> Keyspace<M> {
    /// Reads many keys independently, at the handle's read level. Returns one result per key, in order.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// for reply in client.keyspace("orders").get_many(["1001", "1002"]).await {
    ///     println!("{:?}", reply?.entry);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_many<K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Vec<Result<GetReply, ClientError>> {
        let gets: Vec<Get> = keys.into_iter().map(|key| self.get(key)).collect();
        let Some(first) = gets.first() else { return Vec::new() };
        let window = Window::of_call(&first.context.inner.options);
        if gets.len() > window.requests || gets.iter().map(|get| get.key.len()).sum::<usize>() > window.bytes {
            return Box::pin(bulk::run(&first.context, &gets)).await;
        }
        let mut replies = Vec::with_capacity(gets.len());
        get_together(&gets, &mut replies).await;
        if replies.iter().any(|reply| reply.as_ref().is_err_and(found_no_room)) {
            Box::pin(repeat_unsent(gets, &mut replies)).await;
        }
        replies
    }

    /// Stores many values, not atomically. Returns one result per pair, in order.
    ///
    /// The call paces itself within the client's in-flight limits, and stores the values of one key in the given order.
    /// Once a shard has answered nothing for one and a half timeouts, its remaining writes fail unsent.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// for written in client.keyspace("orders").put_many([("1001", "paid"), ("1002", "open")]).await {
    ///     println!("{:?}", written?.version());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_many<K: IntoBytes, V: IntoBytes>(
        &self,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<Written, ClientError>> {
        let puts = pairs.into_iter().map(|(key, value)| Put::new(key, value)).collect();
        self.put_all(puts, None).await
    }

    /// For the Python package only: as [`Keyspace::put_many`], with options.
    #[doc(hidden)]
    pub async fn put_all(&self, puts: Vec<Put>, ack: Option<WriteAck>) -> Vec<Result<Written, ClientError>> {
        let context = WriteContext { ack, ..self.write_context() };
        let writes: Vec<_> =
            puts.into_iter().map(|put| BulkWrite { context: context.clone(), body: Body::Put(put.0) }).collect();
        bulk::run(&self.read_context(), &writes).await
    }
}

impl Keyspace<Cp> {
    /// Runs many operations, each with its own request id and conditions. Returns one result per operation, in order.
    /// Not atomic; [`Keyspace::batch`] is, within one shard.
    ///
    /// It is paced as [`Keyspace::put_many`] is. The operations of one key run in the given order; after one with an
    /// unknown outcome, the rest of them fail unsent.
    pub async fn write_many(
        &self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Vec<Result<Written, ClientError>> {
        let context = self.write_context();
        let bodies: Vec<Body> = operations.into_iter().map(body_of).collect();
        let writes: Vec<_> = bodies.into_iter().map(|body| BulkWrite { context: context.clone(), body }).collect();
        bulk::run(&self.read_context(), &writes).await
    }
}

struct BulkWrite {
    context: WriteContext,
    body: Body,
}

impl BulkRequest for BulkWrite {
    type Reply = Written;
    const IS_WRITE: bool = true;

    fn key(&self) -> Bytes {
        self.body.key()
    }

    fn bytes(&self) -> usize {
        self.body.bytes()
    }

    fn send(&self, timeout: Duration) -> BoxFuture<'static, Result<Written, ClientError>> {
        let write = start(WriteContext { timeout, ..self.context.clone() }, self.body.clone());
        let full_timeout = self.context.timeout;
        Box::pin(async move {
            let mut result = write.await;
            // The caller cannot resolve or drop the handle before the whole call has ended.
            if let Err(ClientError::Unknown(unknown)) = &mut result {
                unknown.make_expendable(full_timeout);
            }
            result
        })
    }
}

impl BulkRequest for Get {
    type Reply = GetReply;
    const IS_WRITE: bool = false;

    fn key(&self) -> Bytes {
        self.key.clone()
    }

    fn bytes(&self) -> usize {
        self.key.len()
    }

    fn send(&self, timeout: Duration) -> BoxFuture<'static, Result<GetReply, ClientError>> {
        Get::new(ReadContext { timeout, ..self.context.clone() }, self.key.clone()).into_future()
    }
}

/// Repeats the reads for which the client's other calls left no room.
async fn repeat_unsent(gets: Vec<Get>, replies: &mut [Result<GetReply, ClientError>]) {
    let context = gets[0].context.clone();
    let mut unsent = Vec::new();
    let mut places = Vec::new();
    for (place, get) in gets.into_iter().enumerate() {
        if replies[place].as_ref().is_err_and(found_no_room) {
            unsent.push(get);
            places.push(place);
        }
    }
    let repeated = bulk::run(&context, &unsent).await;
    for (place, reply) in places.into_iter().zip(repeated) {
        replies[place] = reply;
    }
}

/// Sends all reads at once and collects their responses in order, which needs no future or timer for each. From the
/// first that is late or fails, the rest run concurrently.
async fn get_together(gets: &[Get], replies: &mut Vec<Result<GetReply, ClientError>>) {
    let mut sender = DirectSender::new(&gets[0].context.inner);
    let mut started = gets.iter().map(|get| (get, get.start(&mut sender))).collect::<Vec<_>>().into_iter();
    while let Some((get, first)) = started.next() {
        let response = match first {
            Ok(first) => first.first_response(get, Some(IN_ORDER_WAIT_MAX.min(get.context.timeout / 8))).await,
            Err(error) => {
                replies.push(Err(error));
                continue;
            }
        };
        match response {
            Ok(response) => replies.push(get.finish(Ok(response))),
            Err(retry) => {
                let rest = started.by_ref().map(|(get, first)| async move { get.finish(first?.response(get).await) });
                let (retried, rest) = futures::join!(retry, join_all(rest));
                replies.push(get.finish(retried));
                replies.extend(rest);
            }
        }
    }
}

fn body_of(operation: Operation) -> Body {
    match operation.0.kind {
        Some(Kind::Put(put)) => Body::Put(put),
        Some(Kind::Delete(delete)) => Body::Delete(delete),
        Some(Kind::Increment(increment)) => Body::Increment(increment),
        Some(Kind::Touch(touch)) => Body::Touch(touch),
        kind => Body::Batch(vec![proto::Operation { kind }]),
    }
}
