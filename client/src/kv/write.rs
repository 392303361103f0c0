//! The write builder: validates a write and sends it as one call with one request id.

use super::{
    crdt::Element,
    into_bytes::IntoBytes,
    keyspace::{Ap, Cp},
    operation::{Condition, Delete, Increment, Operation, Put, Touch, check_key, check_value},
    reply::{Incremented, Touched, Written, incremented_from},
    session::SessionState,
};
use crate::{
    client::Inner,
    error::ClientError,
    options::finite,
    retry::{request_id::RequestId, write_call::WriteCall},
};
use bytes::Bytes;
use kvorum_api::{Refused, WriteAck, limits, proto};
use std::{future::IntoFuture, marker::PhantomData, pin::Pin, sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::Request;

/// A write that has not been sent: set its options, then `.await` it. The options depend on the keyspace's mode.
#[must_use = "a write is sent when it is awaited"]
#[derive(Debug)]
pub struct Write<O, M = Cp> {
    pub(crate) context: WriteContext,
    pub(crate) operation: O,
    pub(crate) mode: PhantomData<M>,
}

/// Settings shared by all writes through one keyspace handle.
#[derive(Clone, Debug)]
pub(crate) struct WriteContext {
    pub(crate) inner: Arc<Inner>,
    pub(crate) keyspace: Arc<str>,
    pub(crate) timeout: Duration,
    pub(crate) identity: Identity,
    /// `None` uses the keyspace's default.
    pub(crate) ack: Option<WriteAck>,
    /// Whether the handle reads at `local_quorum`.
    pub(crate) reads_locally: bool,
    /// `false` ends the write at the first `DISK_FULL`, for a caller that retries by itself.
    pub(crate) waits_for_disk_space: bool,
    pub(crate) session: Option<Arc<SessionState>>,
    /// The handle's own session, used when the keyspace's default level is `session`.
    pub(crate) implicit_session: Arc<SessionState>,
}

/// An atomic batch: all of its operations are applied, or none.
#[derive(Clone, Debug, Default)]
pub struct Batch(Vec<proto::Operation>);

/// Where a write's request id comes from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Identity {
    Fresh,
    Given(RequestId),
    None,
}

/// The body of a write.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    Put(proto::Put),
    Delete(proto::Delete),
    Increment(proto::Increment),
    Touch(proto::Touch),
    Batch(Vec<proto::Operation>),
}

impl<O, M> Write<O, M> {
    /// Sets the total timeout over all attempts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.context.timeout = finite(timeout);
        self
    }

    fn map(mut self, change: impl FnOnce(O) -> O) -> Self {
        self.operation = change(self.operation);
        self
    }
}

impl<O> Write<O, Ap> {
    /// Sets how many replicas must have the write durably before it is acknowledged. Defaults to the keyspace's
    /// setting.
    pub fn ack(mut self, ack: WriteAck) -> Self {
        self.context.ack = Some(ack);
        self
    }
}

impl<O> Write<O> {
    /// Retries an earlier write with an unknown outcome, possibly of another process. Pass the same operation and the
    /// id it was sent with. If it was applied, the original outcome is returned. Without a response the outcome stays
    /// unknown, however the attempts fail.
    pub fn request_id(mut self, id: RequestId) -> Self {
        self.context.identity = Identity::Given(id);
        self
    }

    /// Sends the write without a request id. It is not deduplicated, and so never retried after an unknown outcome.
    pub fn without_request_id(mut self) -> Self {
        self.context.identity = Identity::None;
        self
    }
}

impl<M> Write<Put, M> {
    /// Sets the time to live: the entry is kept at least this long.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.map(|put| put.ttl(ttl))
    }

    /// As [`Put::expires_at_ms`].
    pub fn expires_at_ms(self, unix_ms: u64) -> Self {
        self.map(|put| put.expires_at_ms(unix_ms))
    }
}

impl Write<Put> {
    /// Applies the put only if the key does not exist.
    pub fn if_absent(self) -> Self {
        self.condition(Condition::Absent)
    }

    /// Applies the put only if `condition` holds; otherwise fails with [`ClientError::NotApplied`].
    pub fn condition(self, condition: Condition) -> Self {
        self.map(|put| put.condition(condition))
    }

    /// Returns the previous entry, in [`Written::previous`].
    pub fn return_previous(self) -> Self {
        self.map(Put::return_previous)
    }
}

impl Write<Delete> {
    /// Applies the delete only if `condition` holds; otherwise fails with [`ClientError::NotApplied`].
    pub fn condition(self, condition: Condition) -> Self {
        self.map(|delete| delete.condition(condition))
    }

    /// Returns the previous entry, in [`Written::previous`].
    pub fn return_previous(self) -> Self {
        self.map(Delete::return_previous)
    }
}

impl Write<Increment> {
    /// Returns the previous entry, in [`Written::previous`].
    pub fn return_previous(self) -> Self {
        self.map(Increment::return_previous)
    }
}

impl Write<Batch> {
    /// Adds an operation, with its own options.
    pub fn operation(mut self, operation: impl Into<Operation>) -> Self {
        self.operation.0.push(operation.into().0);
        self
    }

    /// Adds several operations.
    pub fn operations(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.operation.0.extend(operations.into_iter().map(|operation| operation.0));
        self
    }

    /// Adds a put.
    pub fn put(self, key: impl IntoBytes, value: impl IntoBytes) -> Self {
        self.operation(Put::new(key, value))
    }

    /// Adds a delete.
    pub fn delete(self, key: impl IntoBytes) -> Self {
        self.operation(Delete::new(key))
    }

    /// Adds an increment.
    pub fn increment(self, key: impl IntoBytes, delta: i64) -> Self {
        self.operation(Increment::new(key, delta))
    }
}

type WriteFuture<T> = Pin<Box<dyn Future<Output = Result<T, ClientError>> + Send>>;

impl<M> IntoFuture for Write<Put, M> {
    type Output = Result<Written, ClientError>;
    type IntoFuture = WriteFuture<Written>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Put(self.operation.0);
        Box::pin(start(self.context, body))
    }
}

impl<M> IntoFuture for Write<Delete, M> {
    type Output = Result<Written, ClientError>;
    type IntoFuture = WriteFuture<Written>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Delete(self.operation.0);
        Box::pin(start(self.context, body))
    }
}

impl<M> IntoFuture for Write<Increment, M> {
    type Output = Result<Incremented, ClientError>;
    type IntoFuture = WriteFuture<Incremented>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Increment(self.operation.0);
        Box::pin(async move { incremented_from(start(self.context, body).await?) })
    }
}

impl<M> IntoFuture for Write<Touch, M> {
    type Output = Result<Touched, ClientError>;
    type IntoFuture = WriteFuture<Touched>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Touch(self.operation.0);
        Box::pin(async move {
            match start(self.context, body).await {
                Ok(written) => Ok(Touched { found: true, written }),
                Err(ClientError::NotApplied(absent)) => Ok(Touched { found: false, written: absent.answer }),
                Err(error) => Err(error),
            }
        })
    }
}

impl IntoFuture for Write<Element, Ap> {
    type Output = Result<Written, ClientError>;
    type IntoFuture = WriteFuture<Written>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Batch(vec![self.operation.0]);
        Box::pin(start(self.context, body))
    }
}

impl IntoFuture for Write<Batch> {
    type Output = Result<Written, ClientError>;
    type IntoFuture = WriteFuture<Written>;

    fn into_future(self) -> Self::IntoFuture {
        let body = Body::Batch(self.operation.0);
        Box::pin(start(self.context, body))
    }
}

/// Validates and sends a write.
pub(crate) async fn start(context: WriteContext, body: Body) -> Result<Written, ClientError> {
    check(&body)?;
    let timeout = context.timeout;
    let started = Instant::now();
    let is_fresh = matches!(context.identity, Identity::Fresh);
    let mut call = WriteCall::new(context, body);
    let error = match call.send_until(timeout).await {
        Ok(outcome) => return outcome,
        Err(error) => error,
    };
    if is_fresh && error.is_id_refused() {
        call.renew(&error.failure);
        return match call.send_until(timeout.saturating_sub(started.elapsed())).await {
            Ok(outcome) => outcome,
            Err(error) => Err(call.into_error(error, timeout)),
        };
    }
    Err(call.into_error(error, timeout))
}

/// The request with its deadline in the `grpc-timeout` header.
pub(crate) fn with_timeout<T>(message: T, budget: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(finite(budget));
    request
}

impl Body {
    /// In an AP keyspace a touch begins with a read, which needs the session.
    pub(crate) fn has_touch(&self) -> bool {
        match self {
            Body::Touch(_) => true,
            Body::Batch(operations) => {
                operations.iter().any(|it| matches!(it.kind, Some(proto::operation::Kind::Touch(_))))
            }
            Body::Put(_) | Body::Delete(_) | Body::Increment(_) => false,
        }
    }

    /// The routing key: for a batch, the first key.
    pub(crate) fn key(&self) -> Bytes {
        self.keys().next().cloned().unwrap_or_default()
    }

    /// The keys of its operations, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (single, batch): (Option<&Bytes>, &[proto::Operation]) = match self {
            Body::Put(put) => (Some(&put.key), &[]),
            Body::Delete(delete) => (Some(&delete.key), &[]),
            Body::Increment(increment) => (Some(&increment.key), &[]),
            Body::Touch(touch) => (Some(&touch.key), &[]),
            Body::Batch(operations) => (None, operations.as_slice()),
        };
        single.into_iter().chain(batch.iter().map(operation_key))
    }

    /// Bytes of keys and values.
    pub(crate) fn bytes(&self) -> usize {
        let put = |put: &proto::Put| put.key.len() + put.value.len();
        match self {
            Body::Put(one) => put(one),
            Body::Delete(delete) => delete.key.len(),
            Body::Increment(increment) => increment.key.len(),
            Body::Touch(touch) => touch.key.len(),
            Body::Batch(operations) => {
                let sizes = operations.iter().map(|operation| match &operation.kind {
                    Some(proto::operation::Kind::Put(one)) => put(one),
                    Some(proto::operation::Kind::Add(add)) => add.key.len() + add.element.len(),
                    Some(_) | None => operation_key(operation).len(),
                });
                sizes.sum()
            }
        }
    }
}

fn operation_key(operation: &proto::Operation) -> &Bytes {
    use proto::operation::Kind;
    static NONE: Bytes = Bytes::new();
    match &operation.kind {
        Some(Kind::Put(put)) => &put.key,
        Some(Kind::Delete(delete)) => &delete.key,
        Some(Kind::Increment(increment)) => &increment.key,
        Some(Kind::Touch(touch)) => &touch.key,
        Some(Kind::Edit(edit)) => &edit.key,
        Some(Kind::Add(add)) => &add.key,
        Some(Kind::Remove(remove)) => &remove.key,
        None => &NONE,
    }
}

fn check(body: &Body) -> Result<(), Refused> {
    match body {
        Body::Put(put) => check_put(put),
        Body::Delete(delete) => check_key(&delete.key),
        Body::Increment(increment) => check_key(&increment.key),
        Body::Touch(touch) => check_key(&touch.key),
        Body::Batch(operations) => check_batch(operations),
    }
}

fn check_put(put: &proto::Put) -> Result<(), Refused> {
    check_key(&put.key)?;
    check_value(&put.value)
}

fn is_plain_put(operation: &proto::Operation) -> bool {
    use proto::operation::Kind;
    matches!(&operation.kind, Some(Kind::Put(put)) if put.condition.is_none() && !put.return_previous)
}

fn check_batch(operations: &[proto::Operation]) -> Result<(), Refused> {
    use proto::operation::Kind;
    if operations.is_empty() {
        let problem = "a batch without operations: add at least one".to_owned();
        return Err(Refused::Malformed { field: "operations", problem });
    }
    let operations_max =
        if operations.iter().all(is_plain_put) { limits::BATCH_PLAIN_PUTS_MAX } else { limits::BATCH_OPERATIONS_MAX };
    if operations.len() > operations_max {
        return Err(Refused::OverLimit {
            field: "operations",
            actual: operations.len() as u64,
            limit: "batch_operations_max",
            max: operations_max as u64,
            fix: "split the batch; each part is atomic by itself",
        });
    }
    for operation in operations {
        match &operation.kind {
            Some(Kind::Put(put)) => check_put(put)?,
            Some(Kind::Delete(delete)) => check_key(&delete.key)?,
            Some(Kind::Increment(increment)) => check_key(&increment.key)?,
            Some(Kind::Touch(touch)) => check_key(&touch.key)?,
            Some(Kind::Edit(edit)) => check_key(&edit.key)?,
            Some(Kind::Add(proto::Add { key, element }) | Kind::Remove(proto::Remove { key, element })) => {
                check_key(key)?;
                check_value(element)?;
            }
            None => {}
        }
    }
    Ok(())
}
