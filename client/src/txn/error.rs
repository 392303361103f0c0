//! Errors of transactions and locks, classified by whether anything may have been written.

use super::UnknownCommit;
use crate::{ClientError, Entry, Failure, OperationStatus, RequestId, watch::WatchError};
use kvorum_api::{Effect, Refused};
use std::fmt;
use thiserror::Error;

/// A transaction with a reservation met another transaction's lock.
pub(super) const TXN_CONFLICT: &str = "TXN_CONFLICT";

/// Why a transaction did not commit, or a lock was not acquired.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TxnError {
    /// The request was refused, or no node served it in time.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A condition failed, or a value was not a number. Nothing was written.
    #[error(transparent)]
    NotCommitted(Box<NotCommitted>),
    /// The transaction may have committed. The handle retries it with the same request id.
    #[error("{0}")]
    Unknown(Box<UnknownCommit>),
    /// Every attempt of an interactive transaction conflicted with other writers. Nothing was written.
    #[error("the transaction conflicted with other writers in all {attempts} attempts: allow more time or attempts")]
    Conflict {
        /// How often the closure ran.
        attempts: u32,
    },
    /// The lock's lease has ended, or may have, or its key is gone. Nothing was written.
    #[error("the lease of the lock has ended, or its key was deleted: acquire the lock again")]
    LockLost,
    /// Others held the lock until [`super::LockRequest::wait`] had passed.
    #[error("the lock is held by another client")]
    LockBusy,
    /// The watch on a lock or an election ended.
    #[error(transparent)]
    Watch(Box<WatchError>),
}

impl TxnError {
    /// Whether the transaction may have committed.
    #[must_use]
    pub fn effect(&self) -> Effect {
        self.failure().map_or(Effect::None, |failure| failure.effect)
    }

    /// The failure of the last attempt, if no answer came.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            TxnError::Client(error) => error.failure(),
            TxnError::Unknown(unknown) => Some(unknown.failure()),
            _ => None,
        }
    }

    /// The id of a transaction whose outcome is unknown.
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        if let TxnError::Unknown(unknown) = self { Some(unknown.request_id()) } else { None }
    }
}

impl From<Failure> for TxnError {
    fn from(failure: Failure) -> Self {
        TxnError::Client(failure.into())
    }
}

impl From<Refused> for TxnError {
    fn from(refused: Refused) -> Self {
        TxnError::Client(refused.into())
    }
}

impl From<WatchError> for TxnError {
    fn from(error: WatchError) -> Self {
        if let WatchError::Client(error) = error { error.into() } else { TxnError::Watch(Box::new(error)) }
    }
}

/// The operation that kept a transaction from committing.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub struct NotCommitted {
    /// Its index, from 0.
    pub operation: usize,
    /// Why it failed.
    pub status: OperationStatus,
    /// What its key holds.
    pub current: Option<Entry>,
    /// `current` has only its version, as for [`super::TxnResult::value_forgotten`].
    pub value_forgotten: bool,
    /// The request id had been used before, and this is the original outcome.
    pub repeated: bool,
    /// `None` for a read-only transaction, and for one sent without an id.
    pub request_id: Option<RequestId>,
}

impl NotCommitted {
    /// For `kvctl` only: the message without the operation's number.
    #[doc(hidden)]
    #[must_use]
    pub fn problem(&self) -> String {
        match &self.current {
            Some(entry) => format!("{}: the key holds version {}", self.status.problem(), entry.version),
            None => format!("{}: the key is absent", self.status.problem()),
        }
    }
}

impl fmt::Display for NotCommitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "operation {}: {}", self.operation + 1, self.problem())
    }
}
