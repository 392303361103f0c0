//! Why access control refuses a request.
//!
//! **Invariant.** A refusal repeats only what the caller sent, so it reveals nothing about keys or keyspaces.

use crate::error::{Cause, Error, RETRY_SOON, Reason};
use kvorum_api::Retry;
use std::time::Duration;

/// A request that was refused before it had any effect.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum Denial {
    /// The caller is anonymous, and must not be.
    #[error("{0}")]
    NoCredentials(&'static str),
    /// The credential is not valid.
    #[error("{0}")]
    Unauthenticated(String),
    /// The principal lacks a grant.
    #[error("{0}")]
    Forbidden(String),
    #[error("{why}")]
    Quota { why: String, limit: &'static str, max: u64, retry_after: Duration },
    /// The user holds its whole share of a node's limit.
    #[error("this user holds half of what other users leave of the node's limit {limit} of {max}: try again later")]
    Share { limit: &'static str, max: u64 },
    #[error(
        "this node cannot confirm its users and roles with the metadata group (auth.stale_max): use another node, or a \
         token from `kvd --admin-token`"
    )]
    Stale,
    /// Ends a stream that carries many requests.
    #[error("the caller's rights have changed: open a new stream")]
    Changed,
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Error {
        let new = |reason, retry| Error::new(reason, &denial, retry);
        match denial {
            Denial::NoCredentials(_) => new(Reason::Unauthenticated, Retry::Never).with_cause(Cause::NoCredentials),
            Denial::Unauthenticated(_) => new(Reason::Unauthenticated, Retry::Never),
            Denial::Forbidden(_) => new(Reason::Denied, Retry::Never),
            Denial::Quota { limit, max, retry_after, .. } => {
                new(Reason::QuotaExceeded, Retry::Later(retry_after)).with_limit(limit, max)
            }
            Denial::Share { limit, max } => {
                new(Reason::Overloaded, RETRY_SOON).with_limit(limit, max).with_cause(Cause::UserShare)
            }
            Denial::Stale => new(Reason::AccessStale, Retry::Elsewhere),
            Denial::Changed => new(Reason::AccessChanged, Retry::Elsewhere),
        }
    }
}
