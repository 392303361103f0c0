//! The client library's watch, run inside the node for clients that do not route by themselves.

use crate::{
    access::{Caller, Need},
    error::{Code, Error, RETRY_LATER, Reason},
    frontend::{Cost, Frontend, Intent, Pass},
};
use bytes::Bytes;
use kvorum_api::{Refused, Retry};
use kvorum_client::{
    ClientError, FailureKind,
    watch::{Start, WatchError, WatchEvents, WatchStream},
};
use std::time::Duration;

#[derive(Clone, Debug, Default)]
pub struct WatchRequest {
    pub keyspace: String,
    pub key: Bytes,
    /// Whether `key` is a prefix.
    pub prefix: bool,
    /// A cursor or another start; empty for now.
    pub from: String,
    /// Whether the present rows come first.
    pub initial: bool,
    /// Whether a change has the entry that it replaced.
    pub previous: bool,
    pub keys_only: bool,
    pub allow_missing_values: bool,
    /// Whether it delivers whole transactions.
    pub transactions: bool,
    /// The interval of its resolved times, if not the default.
    pub resolved_every: Option<Duration>,
}

/// An open watch. It counts against its user's share until it is dropped.
pub struct Watch {
    pub events: Box<dyn WatchEvents>,
    _pass: Pass,
}

/// Why a watch cannot start or go on.
#[derive(Debug, thiserror::Error)]
pub enum WatchFailure {
    /// The changes after the cursor are no longer kept. `oldest` is the oldest cursor that works.
    #[error("{message}")]
    Truncated { oldest: String, message: String },
    #[error(transparent)]
    Failed(#[from] Error),
}

impl From<WatchError> for WatchFailure {
    fn from(error: WatchError) -> Self {
        WatchFailure::Failed(match error {
            WatchError::Truncated { ref oldest, .. } => {
                return WatchFailure::Truncated { oldest: oldest.to_string(), message: error.to_string() };
            }
            WatchError::ValueNotKept { .. } => {
                let message = format!("{error}: start again with the initial rows, or set allow_missing_values");
                Error::new(Reason::ValueNotKept, message, Retry::Never)
            }
            WatchError::Client(ClientError::Refused(refused)) => refused.into(),
            WatchError::Client(ClientError::Failed(failure)) => {
                let reason = Reason::parse(&failure.reason);
                let (code, retry) = match failure.kind {
                    FailureKind::Request if reason == Reason::UnknownKeyspace => (Code::NotFound, Retry::Never),
                    FailureKind::Request => (Code::InvalidArgument, Retry::Never),
                    FailureKind::Throttled => (Code::ResourceExhausted, RETRY_LATER),
                    _ => (Code::Unavailable, RETRY_LATER),
                };
                Error::new(reason, failure, retry).with_code(code)
            }
            error => Refused::Malformed { field: "from", problem: error.to_string() }.into(),
        })
    }
}

/// Admits and opens a watch.
///
/// # Errors
/// As [`admit`] and [`open_admitted`].
pub async fn open(frontend: &Frontend, caller: &Caller, request: WatchRequest) -> Result<Watch, WatchFailure> {
    let pass = admit(frontend, caller, &request)?;
    Ok(Watch { events: open_admitted(frontend, request).await?, _pass: pass })
}

/// Passes the gate for a watch.
///
/// # Errors
/// As [`Frontend::admit`].
pub fn admit(frontend: &Frontend, caller: &Caller, request: &WatchRequest) -> Result<Pass, Error> {
    let shards = match frontend.router.table().keyspace(&request.keyspace) {
        Ok(keyspace) if request.prefix => keyspace.shards().len() as u64,
        _ => 1,
    };
    let intent = Intent::Stream(Need::read(&request.keyspace, &request.key));
    frontend.admit(&caller.authorizer()?, [intent], Cost::Watch { shards })
}

/// Opens a watch of either kind that is already admitted, with the node's own rights.
///
/// # Errors
/// The request is invalid, its cursor is too old, or a shard cannot be reached.
pub async fn open_admitted(frontend: &Frontend, request: WatchRequest) -> Result<Box<dyn WatchEvents>, WatchFailure> {
    match (request.transactions, request.resolved_every) {
        (false, None) => Ok(Box::new(open_as_node(frontend, request).await?)),
        (false, Some(_)) => {
            let problem = "is for a watch of whole transactions: set transactions too".to_owned();
            Err(Error::from(Refused::Malformed { field: "resolved_every", problem }).into())
        }
        (true, None) => Ok(Box::new(build(frontend, request).await?.transactions().await?)),
        (true, Some(every)) => {
            Ok(Box::new(build(frontend, request).await?.transactions().resolved_every(every).await?))
        }
    }
}

/// Opens a plain watch that the node needs itself.
///
/// # Errors
/// As [`open_admitted`].
pub async fn open_as_node(frontend: &Frontend, request: WatchRequest) -> Result<WatchStream, WatchFailure> {
    Ok(build(frontend, request).await?.await?)
}

async fn build(frontend: &Frontend, request: WatchRequest) -> Result<kvorum_client::watch::Watch, WatchFailure> {
    let start: Start =
        if request.from.is_empty() { Start::Now } else { request.from.parse().map_err(WatchError::from)? };
    frontend.keyspace(&request.keyspace).await?;
    let client = frontend.forwarder.client(&frontend.router.table()).map_err(WatchError::from)?;
    let keyspace = client.keyspace(&request.keyspace);
    let watch = if request.prefix { keyspace.watch_prefix(request.key) } else { keyspace.watch(request.key) };
    let watch = if request.initial { watch.initial() } else { watch };
    let watch = if request.previous { watch.previous() } else { watch };
    let watch = if request.keys_only { watch.keys_only() } else { watch };
    let watch = if request.allow_missing_values { watch.allow_missing_values() } else { watch };
    Ok(watch.from(start))
}
