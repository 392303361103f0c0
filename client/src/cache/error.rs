//! Errors of a cache and of its backend.

use kvorum_api::{Effect, ReadLevel};
use std::{error::Error as StdError, sync::Arc};
use thiserror::Error;

/// Why a call to a cache failed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum CacheError {
    /// The backend failed or refused.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// An option is out of range, or does not fit the strategy.
    #[error("cache option {option} {problem}")]
    Options {
        /// Its name.
        option: &'static str,
        /// What is wrong.
        problem: &'static str,
    },
    /// A read level other than `bounded` was requested from the cache.
    #[error("a cache serves bounded reads only: for level {0}, read the keyspace directly")]
    Level(ReadLevel),
    /// A reply that may be stale was offered as a fill.
    #[error("this reply may be stale and cannot fill a cache: read at level linearizable (cp) or all (ap)")]
    StaleFill,
    /// `get` was called on a cache-aside cache.
    #[error("a cache-aside cache does not load: call lookup() and fill the miss, or choose Strategy::ReadThrough")]
    CacheAside,
    /// Too many keys are being loaded.
    #[error("{0} loads are running (loads_max): retry later, or raise the limit")]
    TooManyLoads(usize),
    /// The write-behind buffer had no room in time. The write was not accepted.
    #[error(
        "the write-behind buffer has no room for {bytes} bytes (buffer_bytes_max is {bytes_max}, and {failed} failed \
         writes wait in it): retry later, collect failed_writes(), or raise the limit"
    )]
    BufferFull {
        /// The size of the write, with overhead.
        bytes: usize,
        /// The size of the buffer.
        bytes_max: usize,
        /// Failed writes that were not collected.
        failed: usize,
    },
    /// Buffered writes failed.
    #[error("{count} buffered writes could not be flushed; failed_writes() hands them back. Last error: {last}")]
    Unflushed {
        /// How many.
        count: u64,
        /// The error of the last one.
        last: BackendError,
    },
    /// A task of the cache has ended. After a panic in a load, only the readers of that load get this.
    #[error("a task of the cache has stopped: the cache was dropped, its runtime shut down, or this load panicked")]
    Stopped,
}

impl CacheError {
    /// Whether the write may have happened.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            CacheError::Backend(error) => error.effect(),
            CacheError::Unflushed { .. } => Effect::Unknown,
            _ => Effect::None,
        }
    }
}

/// A failed call to a [`Backend`](super::Backend); cheap to clone.
#[derive(Clone, Debug, Error)]
#[error("{cause}")]
pub struct BackendError {
    cause: Arc<dyn StdError + Send + Sync>,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Refused,
    Unavailable,
    Unknown,
}

type Cause = Box<dyn StdError + Send + Sync>;

impl BackendError {
    /// Nothing happened, and repeating the call will not help.
    pub fn refused(cause: impl Into<Cause>) -> Self {
        BackendError { cause: cause.into().into(), kind: Kind::Refused }
    }

    /// Nothing happened or ever will, and the call may succeed later. Write-behind retries it.
    pub fn unavailable(cause: impl Into<Cause>) -> Self {
        BackendError { cause: cause.into().into(), kind: Kind::Unavailable }
    }

    /// The write may have happened, or still may. The cache never retries it: the first attempt could then land after
    /// the retry and after a later write.
    pub fn unknown(cause: impl Into<Cause>) -> Self {
        BackendError { cause: cause.into().into(), kind: Kind::Unknown }
    }

    /// Whether the write may have happened.
    #[must_use]
    pub fn effect(&self) -> Effect {
        if self.kind == Kind::Unknown { Effect::Unknown } else { Effect::None }
    }

    /// Whether it is [`BackendError::unavailable`].
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        self.kind == Kind::Unavailable
    }

    /// Whether it is [`BackendError::refused`].
    pub(super) fn is_refusal(&self) -> bool {
        self.kind == Kind::Refused
    }

    /// The backend's own error. A near cache's failed request is a [`ClientError`](crate::ClientError).
    #[must_use]
    pub fn cause(&self) -> &(dyn StdError + Send + Sync + 'static) {
        &*self.cause
    }
}
