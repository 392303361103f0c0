//! Copies hashes, sets, sorted sets and lists out of and into a CP keyspace, in parts of bounded size. The operations
//! on single elements are in the Redis protocol.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::collections::CollectionError> {
//! use kvorum_client::{ReadAt, collections::Part};
//!
//! let jobs = client.keyspace("jobs");
//! let Some(mut queue) = jobs.read_collection("queue", Some(ReadAt::NewSnapshot)).await? else { return Ok(()) };
//! let mut version = None;
//! while let Some(elements) = queue.next().await? {
//!     let mut part = Part::new("queue-copy", queue.kind(), elements);
//!     if let Some(version) = version {
//!         part = part.after(version);
//!     }
//!     version = Some(jobs.write_collections([part]).await?);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **Invariant.** The parts that one reader returns are of one version. A write is applied at most once.

use crate::kv::reply::version_to_proto;
use crate::{
    ClientError, Cp, Failure, IntoBytes, Keyspace, ReadScope, RequestId,
    client::Inner,
    kv::{
        get::ReadContext,
        operation::check_key,
        reply::{unexpected_response, version_from},
        write::with_timeout,
    },
    retry::{Attempt, Call, RetryPolicy, run},
    routing::{selector::Route, shard_map::Target},
    snapshot::scope::ReadMoment,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
    txn::rpc::{Stalls, mark_in_doubt},
};
use bytes::Bytes;
use kvorum_api::{
    Effect, Expiry, ReadAt, ReadLevel, Refused, SessionToken, Stamp, Version,
    collection::Kind,
    proto::{self, collections_client::CollectionsClient},
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use thiserror::Error;

/// A hash's field with its `value`, a sorted set's member with its `score`, or just the `name` in a set or a list.
pub use proto::CollectionElement as Element;

/// A part may rewrite a page for each element, so an attempt takes longer than its size suggests.
const WRITE_ATTEMPT_SCALE: u32 = 4;

/// Why a collection was not read or written.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CollectionError {
    /// The request was refused, or no node served it in time. [`ClientError::effect`] tells whether a write may have
    /// happened; start again with a first part then.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The key was written, deleted or has expired since the previous part was read.
    #[error("the collection changed between two parts: read it again, at a snapshot")]
    Changed,
    /// [`Part::after`] or [`Part::if_absent`] did not hold. Nothing was written.
    #[error("the condition of part {part} does not hold: its key exists, or has changed since the previous part")]
    ConditionFailed {
        /// Its index, from 0.
        part: usize,
    },
}

/// Elements to write to one key. Unless it comes [after](Part::after) another, it replaces whatever the key holds.
#[derive(Clone, Debug)]
#[must_use]
pub struct Part(proto::CollectionPart);

impl Part {
    /// At least one element. A list gets them at its end; elsewhere the last element with a name wins.
    pub fn new(key: impl IntoBytes, kind: Kind, elements: Vec<Element>) -> Self {
        let key = key.into_bytes();
        Part(proto::CollectionPart { key, r#type: kind.name().to_owned(), elements, ..Default::default() })
    }

    /// Adds the elements to the collection that the previous part left with this version, and keeps its expiry.
    pub fn after(mut self, version: Version) -> Self {
        self.0.after = Some(version_to_proto(version));
        self
    }

    /// Writes a first part only if the key does not exist.
    pub fn if_absent(mut self) -> Self {
        self.0.if_absent = true;
        self
    }

    /// Gives a first part's collection a time to live. The minimum is 1 ms.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl_ms = Some(ttl.as_millis().clamp(1, i64::MAX as u128) as u64);
        self
    }

    /// Makes a first part's collection expire at this Unix time.
    pub fn expires_at_ms(mut self, unix_ms: u64) -> Self {
        self.0.ttl_ms = Some(Expiry::At(unix_ms.min(i64::MAX as u64)).ttl_ms());
        self
    }

    /// Has the write refused unless the collection then has this many elements. For the last part.
    pub fn total(mut self, total: u64) -> Self {
        self.0.total = Some(total);
        self
    }
}

impl Keyspace<Cp> {
    /// Starts to read the collection under a key, at a moment or else in the present; `None` if the key holds none.
    /// In the present, a write to the key ends the reading with [`CollectionError::Changed`].
    ///
    /// # Errors
    /// The request was refused, the key holds a stream, the moment is not kept, or no node served it in time.
    pub async fn read_collection(
        &self,
        key: impl IntoBytes,
        at: Option<ReadAt>,
    ) -> Result<Option<CollectionReader>, ClientError> {
        let reader = self.read_collection_or_stream(key, at).await?;
        if reader.as_ref().is_some_and(|reader| reader.kind == Kind::Stream) {
            let problem = "the key holds a stream: use Redis commands, or `kvctl export`".to_owned();
            return Err(Refused::WrongType { problem }.into());
        }
        Ok(reader)
    }

    /// For `kvctl` only. The elements of a stream are its encoded records.
    #[doc(hidden)]
    pub async fn read_collection_or_stream(
        &self,
        key: impl IntoBytes,
        at: Option<ReadAt>,
    ) -> Result<Option<CollectionReader>, ClientError> {
        let key = key.into_bytes();
        check_key(&key)?;
        let context = self.read_context();
        let mut moment = ReadMoment::new(at);
        let request = proto::ReadCollectionRequest { key: key.clone(), at: moment.request(), ..Default::default() };
        let (reply, node) = read(&context, request).await?;
        let Some(stored) = reply.collection else { return Ok(None) };
        if moment.is_unresolved() {
            moment.resolve(&context.inner, ReadScope::of_moment(reply.scope, &node)?);
        }
        let kind = Kind::from_name(&stored.r#type).ok_or_else(|| unexpected_response(&node).without_effect())?;
        Ok(Some(CollectionReader { context, key, moment, kind, stored, ready: reply.elements, offset: 0 }))
    }

    /// Writes parts of different keys atomically, and returns their version. One call takes 65,536 elements, 16 MiB,
    /// and 16 parts that come after others. The pages that a part changes count too, so add about 1,000 elements at a
    /// time to a large collection.
    ///
    /// # Errors
    /// A condition failed, the request was refused, or no node served it in time.
    pub async fn write_collections(&self, parts: impl IntoIterator<Item = Part>) -> Result<Version, CollectionError> {
        let parts: Vec<_> = parts.into_iter().map(|part| part.0).collect();
        for part in &parts {
            check_key(&part.key).map_err(ClientError::from)?;
        }
        let context = self.write_context();
        let inner = &context.inner;
        let call = WriteCall {
            keyspace: context.keyspace.clone(),
            target: Target::Key(parts.first().map(|part| part.key.clone()).unwrap_or_default()),
            bytes: parts.iter().map(|part| part.encoded_len()).sum(),
            parts,
            id: Mutex::new(None),
            stalls: Stalls::default(),
        };
        let response = Box::pin(run(inner, &call, context.timeout)).await;
        let is_unknown = response.as_ref().is_err_and(|error| error.failure.effect == Effect::Unknown);
        if let Some(id) = call.id.into_inner()
            && !is_unknown
        {
            inner.txn_ids.put_back(id);
        }
        let reply = response.map_err(|error| ClientError::from(error.failure))?.reply;
        inner.pool.observe(Stamp(reply.stamp));
        if let Ok(token) = SessionToken::decode(&reply.session_token) {
            context.session.as_ref().unwrap_or(&context.implicit_session).merge(token);
        }
        match reply.version {
            Some(version) => Ok(version_from(Some(version))),
            None => Err(CollectionError::ConditionFailed { part: reply.failed_part as usize }),
        }
    }
}

/// The elements of one version of a collection, from [`Keyspace::read_collection`]: a list's in order, and a sorted
/// set's by score.
pub struct CollectionReader {
    context: ReadContext,
    key: Bytes,
    moment: ReadMoment,
    kind: Kind,
    stored: proto::StoredCollection,
    /// The first part, until it is returned.
    ready: Vec<Element>,
    /// Elements returned so far.
    offset: u64,
}

impl CollectionReader {
    /// The collection's type.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The number of its elements.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.stored.total
    }

    /// The version that is read.
    #[must_use]
    pub fn version(&self) -> Version {
        version_from(self.stored.version)
    }

    /// As [`Entry::expires_ms`](crate::Entry::expires_ms).
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        self.stored.expires_ms
    }

    /// The next elements, about 1 MiB at most; `None` at the end.
    ///
    /// # Errors
    /// The collection has changed, its snapshot has ended, or no node served the request in time.
    pub async fn next(&mut self) -> Result<Option<Vec<Element>>, CollectionError> {
        if self.offset >= self.stored.total {
            self.moment.end();
            return Ok(None);
        }
        let mut elements = std::mem::take(&mut self.ready);
        if elements.is_empty() {
            let request = proto::ReadCollectionRequest {
                key: self.key.clone(),
                at: self.moment.request(),
                offset: self.offset,
                version: self.stored.version,
                ..Default::default()
            };
            let (reply, node) = read(&self.context, request).await?;
            if reply.collection.is_none() {
                return Err(CollectionError::Changed);
            }
            if reply.elements.is_empty() {
                return Err(ClientError::from(unexpected_response(&node).without_effect()).into());
            }
            elements = reply.elements;
        }
        self.offset += elements.len() as u64;
        Ok(Some(elements))
    }
}

impl std::fmt::Debug for CollectionReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CollectionReader").field("key", &self.key).field("offset", &self.offset).finish_non_exhaustive()
    }
}

fn service(attempt: &Attempt) -> CollectionsClient<Channel> {
    CollectionsClient::new(attempt.node.channel()).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Returns the reply, and the address that it came from.
async fn read(
    context: &ReadContext,
    mut request: proto::ReadCollectionRequest,
) -> Result<(proto::ReadCollectionReply, Arc<str>), ClientError> {
    request.keyspace = context.keyspace.to_string();
    let target = Target::Key(request.key.clone());
    let call = ReadCall { keyspace: context.keyspace.clone(), target, request, stalls: Stalls::default() };
    let response = Box::pin(run(&context.inner, &call, context.timeout)).await;
    let response = response.map_err(|error| error.failure.without_effect())?;
    Ok((response.reply, response.node))
}

struct ReadCall {
    keyspace: Arc<str>,
    target: Target,
    request: proto::ReadCollectionRequest,
    stalls: Stalls,
}

impl Call for ReadCall {
    type Reply = proto::ReadCollectionReply;

    fn keyspace(&self) -> &Arc<str> {
        &self.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::Always
    }

    /// The size of a full reply, for the timeout of an attempt.
    fn bytes(&self) -> usize {
        1 << 20
    }

    fn attempt_scale(&self) -> u32 {
        self.stalls.attempt_scale()
    }

    fn on_timeout(&self) {
        self.stalls.record_timeout();
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let request = proto::ReadCollectionRequest { stamp: inner.pool.stamp().0, ..self.request.clone() };
        let mut request = with_timeout(request, attempt.budget);
        crate::trace::add_to(request.metadata_mut(), &inner.options);
        let reply = service(attempt).read_collection(request).await;
        Ok(reply.map_err(|status| self.stalls.failure(inner, &status, &attempt.node.address))?.into_inner())
    }
}

struct WriteCall {
    keyspace: Arc<str>,
    target: Target,
    parts: Vec<proto::CollectionPart>,
    bytes: usize,
    /// Taken at the first send, when a stamp is known.
    id: Mutex<Option<RequestId>>,
    stalls: Stalls,
}

impl Call for WriteCall {
    type Reply = proto::WriteCollectionsReply;

    fn keyspace(&self) -> &Arc<str> {
        &self.keyspace
    }

    fn target(&self) -> &Target {
        &self.target
    }

    fn route(&self, _default: Option<ReadLevel>) -> Route {
        Route::Leader
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy::WithSameId
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn attempt_scale(&self) -> u32 {
        self.stalls.attempt_scale().max(WRITE_ATTEMPT_SCALE)
    }

    fn on_timeout(&self) {
        self.stalls.record_timeout();
    }

    fn restamp(&self) {
        *self.id.lock() = None;
    }

    async fn send(&self, inner: &Inner, attempt: &Attempt) -> Result<Self::Reply, Failure> {
        let id = *self.id.lock().get_or_insert_with(|| inner.txn_ids.take(inner));
        let request = proto::WriteCollectionsRequest {
            keyspace: self.keyspace.to_string(),
            parts: self.parts.clone(),
            request_id: Some(id.to_proto(id.sequence)),
            stamp: inner.pool.stamp().0,
        };
        let mut request = with_timeout(request, attempt.budget);
        crate::trace::add_to(request.metadata_mut(), &inner.options);
        if attempt.is_in_doubt {
            mark_in_doubt(request.metadata_mut());
        }
        let reply = service(attempt).write_collections(request).await;
        Ok(reply.map_err(|status| self.stalls.failure(inner, &status, &attempt.node.address))?.into_inner())
    }
}
