//! The store behind a cache: what it must do for the staleness bound to hold.

use super::BackendError;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream::BoxStream};
use kvorum_api::Version;
use std::{fmt, time::Duration};
use tokio::time::Instant;

/// The store behind a [`Cache`](super::Cache). Every call must end within a timeout of its own. A panic
/// fails the call that it happens in, and ends nothing else.
///
/// Versions are optional. Where given, a larger version of a key must replace a smaller one; they let the cache keep
/// an entry when the invalidation of that same write, or of an older one, arrives late.
pub trait Backend: Send + Sync + 'static {
    /// Reads a key. The result must include every write that was acknowledged, or reported by a subscription, before
    /// the call began.
    fn load(&self, key: Bytes) -> impl Future<Output = Result<Record, BackendError>> + Send;

    /// Stores a value, which expires after `ttl`.
    fn store(
        &self,
        key: Bytes,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> impl Future<Output = Result<Stored, BackendError>> + Send;

    /// Removes a key.
    fn delete(&self, key: Bytes) -> impl Future<Output = Result<Stored, BackendError>> + Send;

    /// Subscribes to invalidations. Once it returns, no later write may be missed: a subscription that would miss one
    /// must end instead.
    fn subscribe(&self) -> impl Future<Output = Result<Subscription, BackendError>> + Send;

    /// Refuses a key, or a value to be stored, before the cache loads or buffers it.
    ///
    /// # Errors
    /// The backend would refuse it.
    fn check(&self, _key: &[u8], _value: Option<&[u8]>) -> Result<(), BackendError> {
        Ok(())
    }

    /// The partition of a key, in a store whose parts can fail separately, such as shards. The cache then keeps one
    /// that is down from using up its limits, and accepts [`Invalidation::PartitionProgress`]. Must not block.
    fn partition(&self, _key: &[u8]) -> Option<u64> {
        None
    }

    /// One attempt of write-behind: [`Backend::store`], or without a value [`Backend::delete`]. Implement it to end the
    /// call within `time_left`, which is what remains of the write's `flush_timeout`.
    fn write_within(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        ttl: Option<Duration>,
        _time_left: Duration,
    ) -> impl Future<Output = Result<Stored, BackendError>> + Send {
        async move {
            match value {
                Some(value) => self.store(key, value, ttl).await,
                None => self.delete(key).await,
            }
        }
    }
}

/// What a key held when it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// `None` = the key is absent.
    pub value: Option<Bytes>,
    /// The version of the write that left it so.
    pub version: Option<Version>,
    /// It does not expire within this time from the start of the read; `None` = never.
    pub ttl: Option<Duration>,
}

impl Record {
    /// A value or an absence, without version or expiry.
    #[must_use]
    pub fn new(value: Option<Bytes>) -> Self {
        Record { value, version: None, ttl: None }
    }

    /// With this version.
    #[must_use]
    pub fn version(self, version: Option<Version>) -> Self {
        Record { version, ..self }
    }

    /// With this time left to live.
    #[must_use]
    pub fn ttl(self, ttl: Option<Duration>) -> Self {
        Record { ttl, ..self }
    }
}

/// The outcome of an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stored {
    /// The write was the key's newest at some moment during the call, with this version. The cache may keep its value.
    Newest(Option<Version>),
    /// It may have lost against an earlier write, as under last-writer-wins. Only a load shows what the key holds.
    Unordered,
}

/// An event of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Invalidation {
    /// The key changed. With a version, a cached entry of that version or a newer one stays.
    Key(Bytes, Option<Version>),
    /// Every write that was acknowledged before this moment has been reported. Answers a mark.
    Progress(Instant),
    /// As `Progress`, for the keys of one [`Backend::partition`].
    PartitionProgress(u64, Instant),
    /// Any key may have changed.
    All,
}

/// A stream of invalidations, and the function that sends a progress mark.
pub struct Subscription {
    pub(super) events: BoxStream<'static, Invalidation>,
    pub(super) mark: Box<dyn FnMut() + Send>,
}

impl Subscription {
    /// `mark` requests an [`Invalidation::Progress`] of the moment it is called, and must not block; a mark may be
    /// lost. When `events` ends, the cache drops its entries and subscribes again.
    pub fn new(events: impl Stream<Item = Invalidation> + Send + 'static, mark: impl FnMut() + Send + 'static) -> Self {
        Subscription { events: events.boxed(), mark: Box::new(mark) }
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}
