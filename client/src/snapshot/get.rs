//! Gets at a moment, of one key or of many.

use super::{ReadScope, scope::ReadMoment};
use crate::{
    ClientError, Entry, Failure, Get, IntoBytes, Keyspace,
    client::Inner,
    kv::{
        get::{Origin, ReadContext},
        operation::check_key,
        reply::{entry_from, level_to_proto, meta_from},
        write::with_timeout,
    },
    retry::{Attempt, Call, RetryPolicy, run},
    routing::{selector::Route, shard_map::Target},
};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use kvorum_api::{ReadAt, ReadLevel, Receipt, proto};
use std::sync::Arc;

/// Gets of a multi-get that are in flight together.
const GETS_AT_ONCE: usize = 64;

/// A get at a moment that has not been sent, from [`Get::at`].
#[must_use = "a get is sent when it is awaited"]
#[derive(Debug)]
pub struct GetAt {
    context: ReadContext,
    key: Bytes,
    at: Option<proto::PointInTime>,
}

/// The response to a get at a moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GetAtReply {
    /// `None`: the key was absent then.
    pub entry: Option<Entry>,
    /// The replica that answered.
    pub receipt: Receipt,
    /// The snapshot that was read.
    pub scope: ReadScope,
}

impl Get {
    /// Reads the key as it was at a snapshot or a time. Any replica serves that. Set the timeout before this call.
    pub fn at(self, at: impl Into<ReadAt>) -> GetAt {
        GetAt::new(self.context, self.key, Some(proto::PointInTime::from(&at.into())))
    }
}

impl<M> Keyspace<M> {
    /// Reads many keys at one moment, also if that is an age or [`ReadAt::NewSnapshot`]. Returns one reply per key, in
    /// order.
    ///
    /// # Errors
    /// The first get that fails.
    pub async fn get_many_at<K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = K>,
        at: impl Into<ReadAt>,
    ) -> Result<Vec<GetAtReply>, ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(IntoBytes::into_bytes).collect();
        let mut moment = ReadMoment::new(Some(at.into()));
        let Some((first, rest)) = keys.split_first() else { return Ok(Vec::new()) };
        let context = self.read_context();
        let first = GetAt::new(context.clone(), first.clone(), moment.request()).await?;
        moment.resolve(&context.inner, first.scope.clone());
        let mut replies = vec![first];
        for keys in rest.chunks(GETS_AT_ONCE.min(context.inner.options.in_flight_operations_max).max(1)) {
            let mut gets = Vec::with_capacity(keys.len());
            for key in keys {
                gets.push(GetAt::new(context.clone(), key.clone(), moment.request()).into_future());
            }
            replies.extend(try_join_all(gets).await?);
        }
        Ok(replies)
    }
}

impl GetAt {
    fn new(context: ReadContext, key: Bytes, at: Option<proto::PointInTime>) -> Self {
        GetAt { context: context.for_moment(), key, at }
    }

    async fn run(self) -> Result<GetAtReply, ClientError> {
        check_key(&self.key)?;
        let context = &self.context;
        let target = Target::Key(self.key.clone());
        let get =
            proto::GetRequest { header: None, key: self.key, level: Some(level_to_proto(context.level)), at: self.at };
        let call = GetAtCall { origin: Origin::Own(context), target, get };
        let response = run(&context.inner, &call, context.timeout).await;
        let response = response.map_err(|error| error.failure.without_effect())?;
        let reply = response.reply;
        let scope = ReadScope::of_moment(reply.scope, &response.node)?;
        let meta = meta_from(reply.receipt, &response.node).map_err(Failure::without_effect)?;
        context.observe(&meta);
        Ok(GetAtReply { entry: reply.entry.map(entry_from), receipt: meta.receipt, scope })
    }
}

impl IntoFuture for GetAt {
    type Output = Result<GetAtReply, ClientError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// A get whose request names a moment, so that any replica can serve it.
pub(crate) struct GetAtCall<'a> {
    pub(crate) origin: Origin<'a>,
    pub(crate) target: Target,
    pub(crate) get: proto::GetRequest,
}

impl Call for GetAtCall<'_> {
    type Reply = proto::GetReply;

    fn keyspace(&self) -> &Arc<str> {
        self.origin.keyspace()
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Any
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    fn bytes(&self) -> usize {
        self.get.key.len()
    }

    async fn send(&self, _inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let request = proto::GetRequest { header: self.origin.header(attempt, Bytes::new()), ..self.get.clone() };
        let reply = attempt.node.kv().get(with_timeout(request, attempt.budget)).await;
        Ok(reply.map_err(|status| Failure::from_status(&status, &attempt.node.address))?.into_inner())
    }
}
