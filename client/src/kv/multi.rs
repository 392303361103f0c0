//! Multi-get and multi-put: one independent request per key, batched into frames per node.
//!
//! Results come in request order, and one failure does not affect the others. At most [`CONCURRENCY_MAX`] requests are
//! in flight.

use super::{
    get::Get,
    into_bytes::IntoBytes,
    keyspace::{Cp, Keyspace},
    operation::Operation,
    reply::{GetReply, Written},
    write::{Body, start},
};
use crate::{error::ClientError, retry::direct::DirectSender};
use futures::{StreamExt as _, future::join_all, stream};
use kvorum_api::{Refused, proto};
use proto::operation::Kind;
use std::{future::IntoFuture as _, time::Duration};

/// Concurrent requests of one call. Below the default per-node in-flight limit, so one call alone cannot reach it.
const CONCURRENCY_MAX: usize = 512;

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
        let mut replies = Vec::with_capacity(gets.len());
        for gets in gets.chunks(CONCURRENCY_MAX) {
            get_together(gets, &mut replies).await;
        }
        replies
    }

    /// Stores many values, not atomically. Returns one result per pair, in order.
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
        let puts: Vec<_> = pairs.into_iter().map(|(key, value)| self.put(key, value)).collect();
        stream::iter(puts).map(|put| put.into_future()).buffered(CONCURRENCY_MAX).collect().await
    }
}

impl Keyspace<Cp> {
    /// Runs many independent operations, each with its own request id and conditions. Returns one result per operation,
    /// in order. Not atomic; [`Keyspace::batch`] is, within one shard.
    pub async fn write_many(
        &self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Vec<Result<Written, ClientError>> {
        let bodies: Vec<Result<Body, Refused>> = operations.into_iter().map(body_of).collect();
        let send = |body: Result<Body, Refused>| {
            let context = self.write_context();
            async move { start(context, body?).await }
        };
        stream::iter(bodies).map(send).buffered(CONCURRENCY_MAX).collect().await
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

fn body_of(operation: Operation) -> Result<Body, Refused> {
    match operation.0.kind {
        Some(Kind::Put(put)) => Ok(Body::Put(put)),
        Some(Kind::Delete(delete)) => Ok(Body::Delete(delete)),
        Some(Kind::Increment(increment)) => Ok(Body::Increment(increment)),
        Some(kind @ (Kind::Add(_) | Kind::Remove(_))) => Ok(Body::Batch(vec![proto::Operation { kind: Some(kind) }])),
        None => Err(Refused::Malformed { field: "operation", problem: "is empty: use put, delete or add".to_owned() }),
    }
}
