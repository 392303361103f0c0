//! The one error type of requests. Only an adapter turns it into a gRPC status, a problem document or a Redis error.
//!
//! ```text
//!   Refused · ReadError · WriteError ─┐            ┌─▶ Status, frame Failure    wire.rs
//!   AdminError · TxnError · Denial ───┼─▶ Error ───┼─▶ problem document         http
//!   the answer of another node ───────┘            └─▶ Redis error              resp
//! ```
//!
//! Every reason is described in `docs/reference/errors.md`.
//!
//! **Invariant.** Every error states its effect, and `Effect::None` is a proof.

mod convert;
mod reason;
pub mod wire;

pub use reason::Reason;
pub use tonic::Code;

use kvorum_api::{Effect, Retry};
use std::{collections::BTreeMap, fmt, time::Duration};

/// The advice after a refusal that usually passes at once.
pub const RETRY_SOON: Retry = Retry::Later(Duration::from_millis(100));

/// The advice to retry later, without a delay.
pub const RETRY_LATER: Retry = Retry::Later(Duration::ZERO);

/// Why a request failed. One pointer wide, so that it does not enlarge the results of requests that succeed.
#[derive(Clone, Debug)]
pub struct Error(Box<Parts>);

#[derive(Clone, Debug)]
struct Parts {
    reason: Reason,
    /// The code of the reason, unless another node chose it.
    code: Code,
    message: String,
    effect: Effect,
    retry: Retry,
    details: BTreeMap<String, String>,
    /// Tells apart two causes of one reason. It does not leave the node.
    cause: Option<Cause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// `Unauthenticated`: the caller is anonymous. Each protocol has its own words for how to sign in.
    NoCredentials,
    /// `Overloaded`: the user holds its share, and the node has room.
    UserShare,
    /// `Stopped`: the keyspace is paused for a conversion.
    Paused,
}

impl Error {
    /// An error without effect.
    #[cold]
    pub fn new(reason: Reason, message: impl ToString, retry: Retry) -> Self {
        Error(Box::new(Parts {
            code: reason.code(),
            reason,
            message: message.to_string(),
            effect: Effect::None,
            retry,
            details: BTreeMap::new(),
            cause: None,
        }))
    }

    /// A fault of the node itself, after which nothing is known.
    pub fn internal(message: impl ToString) -> Self {
        Error::new(Reason::Internal, message, Retry::Never).with_unknown_effect()
    }

    pub fn reason(&self) -> &Reason {
        &self.0.reason
    }

    pub fn is(&self, reason: &Reason) -> bool {
        self.0.reason == *reason
    }

    /// The class of the reason, which also labels metrics and selects an HTTP status.
    pub fn code(&self) -> Code {
        self.0.code
    }

    pub fn message(&self) -> &str {
        &self.0.message
    }

    pub fn effect(&self) -> Effect {
        self.0.effect
    }

    pub fn retry(&self) -> Retry {
        self.0.retry
    }

    /// A detail such as `field`, `limit`, `limit_max` or `shard`.
    pub fn detail(&self, name: &str) -> Option<&str> {
        self.0.details.get(name).map(String::as_str)
    }

    pub fn lacks_credentials(&self) -> bool {
        self.0.cause == Some(Cause::NoCredentials)
    }

    pub fn is_paused(&self) -> bool {
        self.0.cause == Some(Cause::Paused)
    }

    pub fn is_over_share(&self) -> bool {
        self.0.cause == Some(Cause::UserShare)
    }

    #[must_use]
    pub fn with_cause(mut self, cause: Cause) -> Self {
        self.0.cause = Some(cause);
        self
    }

    #[must_use]
    pub fn with_detail(mut self, name: &str, value: impl ToString) -> Self {
        self.0.details.insert(name.to_owned(), value.to_string());
        self
    }

    /// Names the limit that was reached, and its value.
    #[must_use]
    pub fn with_limit(self, limit: &str, max: u64) -> Self {
        self.with_detail("limit", limit).with_detail("limit_max", max)
    }

    #[must_use]
    pub fn with_message(mut self, message: String) -> Self {
        self.0.message = message;
        self
    }

    #[must_use]
    pub fn with_code(mut self, code: Code) -> Self {
        self.0.code = code;
        self
    }

    /// For a request of which a part, or an earlier attempt, may have been applied.
    #[must_use]
    pub fn with_unknown_effect(self) -> Self {
        self.with_effect(Effect::Unknown)
    }

    /// For a write that no request id protects, such as one to an AP keyspace: a retry would be a second write.
    #[must_use]
    pub fn without_deduplication(mut self) -> Self {
        if self.0.retry == Retry::SameRequestId {
            self.0.retry = if self.0.effect == Effect::None { Retry::Elsewhere } else { Retry::Never };
        }
        self
    }

    /// Takes the details of another node's metadata. The effect and the retry advice are typed fields instead.
    fn with_metadata(mut self, metadata: impl IntoIterator<Item = (String, String)>) -> Self {
        let is_detail = |name: &str| !["effect", "retry", "retry_after_ms"].contains(&name);
        self.0.details.extend(metadata.into_iter().filter(|(name, _)| is_detail(name)));
        self
    }

    fn with_effect(mut self, effect: Effect) -> Self {
        self.0.effect = effect;
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.message())
    }
}

impl std::error::Error for Error {}
