//! Errors of admin operations.

use super::{Effect, Refused, Retry};
use std::time::Duration;
use thiserror::Error;

/// Why a change to the cluster, such as to a keyspace or node, failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum AdminError {
    /// Rejected before execution.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The requested settings are invalid.
    #[error("{field}: {problem}")]
    Invalid {
        /// The field at fault.
        field: &'static str,
        /// What is wrong with it and how to fix it.
        problem: String,
    },
    /// An object with that name already exists.
    #[error("{what} already exists")]
    Exists {
        /// The object.
        what: String,
    },
    /// No object has that name.
    #[error("there is no {what}")]
    NotFound {
        /// The object.
        what: String,
    },
    /// A joining node has the wrong cluster key.
    #[error("cluster key mismatch: start this node with the key file of an existing member")]
    WrongKey,
    /// The metadata group has no leader with a majority, or its response was lost.
    #[error("the metadata group is unavailable: {why}")]
    Unavailable {
        /// What is missing.
        why: String,
        /// Whether the change may have been made.
        effect: Effect,
    },
}

impl AdminError {
    /// Whether the change may have been made.
    #[must_use]
    pub fn effect(&self) -> Effect {
        match self {
            AdminError::Unavailable { effect, .. } => *effect,
            AdminError::Refused(_)
            | AdminError::Invalid { .. }
            | AdminError::Exists { .. }
            | AdminError::NotFound { .. }
            | AdminError::WrongKey => Effect::None,
        }
    }

    /// What the caller should do next.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            AdminError::Refused(refused) => refused.retry(),
            AdminError::Unavailable { effect: Effect::None, .. } => Retry::Later(Duration::from_millis(250)),
            // Changes are keyed by name and applied at most once, so a retry is safe. Its response may differ.
            AdminError::Unavailable { effect: Effect::Unknown, .. } => Retry::SameRequestId,
            AdminError::Invalid { .. }
            | AdminError::Exists { .. }
            | AdminError::NotFound { .. }
            | AdminError::WrongKey => Retry::Never,
        }
    }
}
