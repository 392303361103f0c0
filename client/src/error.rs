//! Client errors, classified by whether the write may have happened.
//!
//! ```text
//!   Refused      rejected before anything was sent                Effect::None
//!   NotApplied   answered: a condition did not hold                  Effect::None, with a receipt
//!   Failed       no node served it before the deadline            Effect::None (proven), or sent without an id
//!   Unknown      it may have happened: a handle that keeps the id    Effect::Unknown
//! ```

use crate::{
    failure::Failure,
    kv::reply::{OperationResult, OperationStatus, Written},
    retry::{request_id::RequestId, unknown_write::UnknownWrite},
};
use kvorum_api::{Effect, Refused};
use std::fmt;
use thiserror::Error;

/// Why a call failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ClientError {
    /// Rejected by this client; nothing was sent.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The shard evaluated the write and changed nothing: a condition failed, or a value was not a number.
    #[error(transparent)]
    NotApplied(Box<NotApplied>),
    /// The call failed. A write with a request id certainly did not happen. For a write without one (every AP write),
    /// the effect shows whether it may have.
    #[error("{0}")]
    Failed(Box<Failure>),
    /// The write may have happened. The handle retries it with the same id. Dropping the handle abandons the write: a
    /// copy still in flight is rejected once this client writes again.
    #[error("{0}")]
    Unknown(Box<UnknownWrite>),
}

impl ClientError {
    /// Whether the write may have happened.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            ClientError::Refused(_) | ClientError::NotApplied(_) => Effect::None,
            ClientError::Failed(failure) => failure.effect,
            ClientError::Unknown(_) => Effect::Unknown,
        }
    }

    /// The failure of the last attempt, if there was one.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            ClientError::Refused(_) | ClientError::NotApplied(_) => None,
            ClientError::Failed(failure) => Some(failure),
            ClientError::Unknown(unknown) => Some(unknown.failure()),
        }
    }

    /// As [`Failure::is_snapshot_not_found`].
    #[must_use]
    pub fn is_snapshot_not_found(&self) -> bool {
        self.failure().is_some_and(Failure::is_snapshot_not_found)
    }

    /// As [`Failure::is_history_unavailable`].
    #[must_use]
    pub fn is_history_unavailable(&self) -> bool {
        self.failure().is_some_and(Failure::is_history_unavailable)
    }

    /// The id of a write whose outcome is unknown.
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            ClientError::Unknown(unknown) => Some(unknown.request_id()),
            ClientError::Refused(_) | ClientError::NotApplied(_) | ClientError::Failed(_) => None,
        }
    }

    /// The shard's response, if the write was evaluated but not applied.
    #[must_use]
    pub fn not_applied(&self) -> Option<&NotApplied> {
        match self {
            ClientError::NotApplied(answer) => Some(answer),
            ClientError::Refused(_) | ClientError::Failed(_) | ClientError::Unknown(_) => None,
        }
    }
}

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> Self {
        ClientError::Failed(Box::new(failure))
    }
}

/// The response to a write that the stored data prevented. Batches are atomic: none of the operations was applied.
#[derive(Clone, Debug, Error)]
pub struct NotApplied {
    /// The full response: the receipt and one result per operation.
    pub answer: Written,
}

impl NotApplied {
    /// The first operation that failed, and its index in the batch.
    #[must_use]
    pub fn first(&self) -> Option<(usize, &OperationResult)> {
        let is_failure = |status| !matches!(status, OperationStatus::Applied | OperationStatus::Skipped);
        self.answer.results.iter().enumerate().find(|(_, result)| is_failure(result.status))
    }
}

impl fmt::Display for NotApplied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((index, result)) = self.first() else { return f.write_str("not applied") };
        if self.answer.results.len() > 1 {
            write!(f, "operation {}: ", index + 1)?;
        }
        let what = result.status.problem();
        match &result.previous {
            Some(entry) => write!(f, "{what}: the key holds version {}", entry.version),
            None if result.previous_forgotten => write!(f, "{what}: the key exists"),
            None if result.status == OperationStatus::ConditionFailed => write!(f, "{what}: the key is absent"),
            None => f.write_str(what),
        }
    }
}
