//! An [`Error`] in gRPC: the status of a call, or the failure of one call of a frame.
//!
//! ```text
//!   code       what a generic gRPC client understands
//!   message    human-readable text
//!   details    google.rpc.ErrorInfo { domain "kvorum", reason, metadata }, which the Kvorum client acts on:
//!                effect          none | unknown          may the write have happened?
//!                retry           never | elsewhere | later | same_request_id
//!                retry_after_ms  with `later`
//!                and the error's own details
//! ```
//!
//! **Invariant.** Every status from a handler carries its effect. A status without one has an unknown effect.

use super::{Error, Reason};
use crate::limits::REQUEST_BYTES_MAX;
use kvorum_api::{Effect, Retry, frame::Failure, proto};
use std::{collections::BTreeMap, time::Duration};
use tonic::{Code, Status};
use tonic_types::{ErrorInfo, StatusExt as _};

/// Domain of every `ErrorInfo`.
const DOMAIN: &str = "kvorum";

impl Error {
    /// The details, the effect and the retry advice as text, for output.
    pub fn metadata(&self) -> BTreeMap<String, String> {
        let mut metadata = self.0.details.clone();
        let effect = match self.effect() {
            Effect::None => "none",
            Effect::Unknown => "unknown",
        };
        let retry = match self.retry() {
            Retry::Never => "never",
            Retry::Elsewhere => "elsewhere",
            Retry::Later(_) => "later",
            Retry::SameRequestId => "same_request_id",
        };
        metadata.insert("effect".to_owned(), effect.to_owned());
        metadata.insert("retry".to_owned(), retry.to_owned());
        if let Retry::Later(delay) = self.retry()
            && !delay.is_zero()
        {
            metadata.insert("retry_after_ms".to_owned(), delay.as_millis().to_string());
        }
        metadata
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let reason = error.reason().as_str().to_owned();
        let info = ErrorInfo { reason, domain: DOMAIN.to_owned(), metadata: error.metadata().into_iter().collect() };
        Status::with_error_details_vec(error.code(), error.0.message, vec![info.into()])
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let reason = error.reason().as_str().to_owned();
        Failure { code: error.code() as u8, reason, metadata: error.metadata(), message: error.0.message }
    }
}

impl From<Error> for proto::ShardFailure {
    fn from(error: Error) -> proto::ShardFailure {
        let Failure { code, reason, message, metadata } = error.into();
        proto::ShardFailure { code: code.into(), reason, message, metadata: metadata.into_iter().collect() }
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        let Some(info) = status.get_details_error_info() else {
            return Error::internal(status.message()).with_code(status.code());
        };
        let word = |name: &str| info.metadata.get(name).map(String::as_str);
        let effect = match word("effect") {
            Some("none") => Effect::None,
            _ => Effect::Unknown,
        };
        let delay_ms = word("retry_after_ms").and_then(|ms| ms.parse().ok()).unwrap_or(0);
        let retry = match word("retry") {
            Some("elsewhere") => Retry::Elsewhere,
            Some("later") => Retry::Later(Duration::from_millis(delay_ms)),
            Some("same_request_id") => Retry::SameRequestId,
            _ => Retry::Never,
        };
        let error = Error::new(Reason::parse(&info.reason), status.message(), retry);
        error.with_code(status.code()).with_effect(effect).with_metadata(info.metadata)
    }
}

/// The status of a request that tonic could not decode: invalid protobuf, or over the size limit.
pub fn undecodable(status: &Status) -> Status {
    let error = if status.code() == Code::OutOfRange {
        let message = format!("request is over the limit request_bytes_max: {}", status.message());
        Error::new(Reason::OverLimit, message, Retry::Never).with_limit("request_bytes_max", REQUEST_BYTES_MAX as u64)
    } else {
        let message = format!("request: not a valid message for this method: {}", status.message());
        Error::new(Reason::Malformed, message, Retry::Never)
    };
    error.with_detail("field", "request").into()
}
