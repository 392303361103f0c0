//! Maps the client's errors to the exceptions of `kvorum.errors`.
//!
//! **Invariant.** An error becomes a `NotApplied` only if its effect is `Effect::None`.

use crate::{
    convert::{self, Deferred},
    op::Op,
    runtime::{self, Owned},
    txn,
};
use kvorum_api::Refused;
use kvorum_client::{
    ClientError, Effect, Failure, FailureKind, OperationStatus, RequestId, UnknownWrite, Written,
    cache::{BackendError, CacheError},
    txn::{TxnError, UnknownCommit},
    watch::WatchError,
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use std::{fmt::Display, sync::Arc, time::Duration};
use tokio::task::JoinSet;

/// An unresolved write holds back later ones to its shard, and Python programs keep exceptions for long.
const RETRY_WINDOW: Duration = Duration::from_secs(30);

/// An exception.
pub struct Error(pub Deferred);

impl Error {
    pub fn new(
        class: &'static str,
        reason: &str,
        message: impl Display,
        details: Vec<(&'static str, Deferred)>,
    ) -> Self {
        Error(Deferred::record("error", (class, message.to_string(), reason.to_owned(), details)))
    }

    fn failed(failure: &Failure, message: impl Display) -> Self {
        let class = match failure.kind {
            _ if failure.effect == Effect::Unknown => "OutcomeUnknown",
            _ if failure.is_snapshot_not_found() => "SnapshotNotFound",
            _ if failure.is_history_unavailable() => "HistoryUnavailable",
            _ if failure.is_consumer_lost() => "ConsumerLost",
            FailureKind::Request => "InvalidRequest",
            FailureKind::Denied => "Denied",
            FailureKind::Throttled => "Throttled",
            FailureKind::Conflict => "Conflict",
            _ => "Unavailable",
        };
        let mut details = vec![attempts(failure)];
        if let Some(Ok(oldest_ms)) = failure.details().and_then(|(_, all)| all.get("oldest_ms")).map(|it| it.parse()) {
            details.push(("oldest", convert::time(oldest_ms)));
        }
        Error::new(class, &failure.reason, message, details)
    }

    fn not_applied(
        message: impl Display,
        operation: usize,
        status: OperationStatus,
        current: Option<Deferred>,
    ) -> Self {
        let reason = match status {
            OperationStatus::NotANumber => "NOT_A_NUMBER",
            OperationStatus::Overflow => "OVERFLOW",
            _ => "CONDITION_FAILED",
        };
        let current = Deferred::new(current);
        Error::new(
            "ConditionFailed",
            reason,
            message,
            vec![("operation", Deferred::new(operation)), ("current", current)],
        )
    }

    fn unknown(message: String, failure: &Failure, id: RequestId, call: Call) -> Self {
        let request_id = ("request_id", Deferred::new(id.to_string()));
        let details = vec![request_id, attempts(failure), ("_call", Deferred::new(Unknown::new(call)))];
        Error::new("OutcomeUnknown", &failure.reason, message, details)
    }

    pub fn lock_lost() -> Self {
        TxnError::LockLost.into()
    }

    /// Without the handle of an unknown write, which is abandoned.
    pub fn of(error: &ClientError) -> Self {
        match (error.failure(), error.not_applied().and_then(|answer| answer.first())) {
            (Some(failure), _) => Error::failed(failure, error),
            (None, Some((index, result))) => {
                Error::not_applied(error, index, result.status, result.previous.clone().map(convert::entry))
            }
            (None, None) => match error {
                ClientError::Refused(Refused::WrongType { .. }) => {
                    Error::new("InvalidRequest", "WRONG_TYPE", error, Vec::new())
                }
                _ => Error::new("InvalidRequest", "MALFORMED", error, Vec::new()),
            },
        }
    }

    pub fn of_backend(error: &BackendError) -> Self {
        let class = match error.effect() {
            Effect::Unknown => "OutcomeUnknown",
            Effect::None if error.is_retryable() => "Unavailable",
            Effect::None => "InvalidRequest",
        };
        let cause = error.cause().downcast_ref::<ClientError>().filter(|cause| cause.effect() == error.effect());
        cause.map_or_else(|| Error::new(class, "CACHE", error, Vec::new()), Error::of)
    }
}

fn attempts(failure: &Failure) -> (&'static str, Deferred) {
    ("attempts", Deferred::new(failure.attempts().unwrap_or_default().to_owned()))
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let ClientError::Unknown(write) = error else { return Error::of(&error) };
        Error::unknown(write.to_string(), &write.failure().clone(), write.request_id(), Call::Write(write))
    }
}

impl From<TxnError> for Error {
    fn from(error: TxnError) -> Self {
        let (class, reason) = match error {
            TxnError::Client(error) => return error.into(),
            TxnError::Watch(error) => return (*error).into(),
            TxnError::NotCommitted(it) => {
                let current = it.current.clone().map(|entry| convert::txn_entry(entry, it.value_forgotten));
                return Error::not_applied(&it, it.operation, it.status, current);
            }
            TxnError::Unknown(it) => {
                return Error::unknown(it.to_string(), &it.failure().clone(), it.request_id(), Call::Commit(it));
            }
            TxnError::Conflict { .. } => ("Conflict", "TXN_CONFLICT"),
            TxnError::LockLost => ("LockLost", "LOCK_LOST"),
            TxnError::LockBusy => ("LockBusy", "LOCK_BUSY"),
            _ => ("OutcomeUnknown", "UNKNOWN"),
        };
        Error::new(class, reason, error, Vec::new())
    }
}

impl From<WatchError> for Error {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Client(error) => error.into(),
            WatchError::Truncated { ref oldest, .. } => {
                Error::new("WatchTruncated", "TRUNCATED", &error, vec![("oldest", Deferred::new(oldest.to_string()))])
            }
            WatchError::ValueNotKept { .. } => {
                let message = format!("{error}: start again with initial=True, or pass allow_missing_values=True");
                Error::new("NotApplied", "VALUE_NOT_KEPT", message, Vec::new())
            }
            _ => Error::new("InvalidRequest", "MALFORMED", error, Vec::new()),
        }
    }
}

impl From<CacheError> for Error {
    fn from(error: CacheError) -> Self {
        let class = match &error {
            CacheError::Backend(error) => return Error::of_backend(error),
            _ if error.effect() == Effect::Unknown => "OutcomeUnknown",
            CacheError::TooManyLoads(_) | CacheError::BufferFull { .. } => "Throttled",
            _ => "InvalidRequest",
        };
        Error::new(class, "CACHE", error, Vec::new())
    }
}

enum Call {
    Write(Box<UnknownWrite>),
    Commit(Box<UnknownCommit>),
}

type Slot = Arc<Mutex<Option<Call>>>;

/// A write or commit with an unknown outcome, until it is retried or dropped, or for [`RETRY_WINDOW`].
#[pyclass(frozen, module = "kvorum._native")]
pub struct Unknown(Owned<(Slot, JoinSet<()>)>);

impl Unknown {
    fn new(call: Call) -> Self {
        let call = Arc::new(Mutex::new(Some(call)));
        let mut expiry = JoinSet::new();
        let weak = Arc::downgrade(&call);
        let expire = async move {
            tokio::time::sleep(RETRY_WINDOW).await;
            drop(weak.upgrade().and_then(|call| call.lock().take()));
        };
        expiry.spawn_on(expire, &runtime::handle());
        Unknown(Owned::new((call, expiry)))
    }
}

/// What a put, a delete or an increment returns.
fn outcome(written: &Written) -> Deferred {
    match written.results.first().and_then(|result| result.number) {
        Some(number) => Deferred::new(number),
        None => Deferred::new(written.version().map(|version| version.to_string())),
    }
}

#[pymethods]
impl Unknown {
    /// `None` if it can no longer be retried.
    fn retry(&self) -> PyResult<Option<Op>> {
        let call = self.0.get()?.0.lock().take();
        Ok(call.map(|call| match call {
            Call::Write(write) => Op::new(async move { Ok(outcome(&Box::pin(write.retry()).await?)) }),
            Call::Commit(commit) => Op::new(async move { Ok(txn::committed(Box::pin(commit.retry()).await?)) }),
        }))
    }
}
