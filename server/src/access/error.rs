//! Why access control refuses a request.
//!
//! **Invariant.** A refusal repeats only what the caller sent, so it reveals nothing about keys or keyspaces.

use std::time::Duration;
use thiserror::Error;

/// A request that was refused before it had any effect.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Denial {
    /// The credential is missing or not valid.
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
