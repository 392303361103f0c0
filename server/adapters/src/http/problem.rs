//! Errors as `application/problem+json` (RFC 9457), with the reason, effect and retry advice of the gRPC API.
//!
//! **Invariant.** Status 504 is the only one whose effect can be unknown, so a client or proxy that repeats a request
//! after 429 or 503 applies nothing twice.

use super::{
    body::{Content, Response},
    json,
};
use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{self, HeaderValue},
};
use kvorum_api::{Effect, Refused, proto::operation_result::Status, snapshot::time_text};
use kvorum_server_core::{
    access::Denial,
    error::{Code, Error, Reason},
};
use serde_json::{Value, json};
use std::fmt::Display;

pub const MEDIA_TYPE: &str = "application/problem+json";

/// Fields of the gRPC API, and what stands for them here.
const FIELD_NAMES: [(&str, &str); 9] = [
    ("request_id", "Idempotency-Key"),
    ("session_token", "Kvorum-Session"),
    ("context", "Kvorum-Context"),
    ("write_ack", "ack"),
    ("return_previous", "prev"),
    ("ttl_ms", "ttl"),
    ("keep_ms", "keep"),
    ("wait_ms", "wait"),
    ("lease_ms", "lease"),
];

/// An error response.
#[derive(Debug)]
pub struct Problem(Box<Details>);

#[derive(Debug)]
struct Details {
    status: StatusCode,
    members: Value,
    headers: HeaderMap,
}

/// A user's text for a message: quoted, escaped and short.
pub fn shown(text: impl AsRef<[u8]>) -> String {
    let text = text.as_ref();
    format!("{:?}", String::from_utf8_lossy(&text[..text.len().min(64)]))
}

impl Problem {
    /// An error without effect, which a retry would meet again.
    pub fn new(status: StatusCode, reason: &str, detail: impl Display) -> Self {
        let members = json!({ "reason": reason, "detail": detail.to_string(), "effect": "none", "retry": "never" });
        Problem(Box::new(Details { status, members, headers: HeaderMap::new() }))
    }

    pub fn malformed(field: &str, problem: impl Display) -> Self {
        Problem::new(StatusCode::BAD_REQUEST, "MALFORMED", format!("{field}: {problem}")).with("field", field)
    }

    pub fn over_limit(status: StatusCode, limit: &str, max: usize, detail: impl Display) -> Self {
        Problem::new(status, "OVER_LIMIT", detail).with("limit", limit).with("limit_max", max)
    }

    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.members[name] = value.into();
        self
    }

    pub fn with_headers(mut self, headers: HeaderMap) -> Self {
        self.0.headers.extend(headers);
        self
    }

    /// For a request that was executed, but whose response is lost.
    pub fn with_unknown_effect(mut self) -> Self {
        self.0.status = StatusCode::GATEWAY_TIMEOUT;
        self.with("effect", "unknown").with("retry", "same_request_id")
    }

    /// An error with the field names of the gRPC messages, which the admin routes keep.
    pub fn of_admin_call(error: &Error) -> Self {
        let mut problem = Problem::new(status_of(error), error.reason().as_str(), error.message());
        for (name, value) in error.metadata() {
            match (name.as_str(), value.parse::<u64>()) {
                ("effect" | "retry" | "field" | "limit", _) => problem = problem.with(&name, value),
                ("retry_after_ms" | "limit_max" | "shard", Ok(number)) => problem = problem.with(&name, number),
                ("oldest_ms", Ok(ms)) => problem = problem.with("oldest", time_text(ms)),
                // Routing hints name gRPC addresses.
                _ => {}
            }
        }
        problem
    }

    /// A write that a shard evaluated and did not apply. `on_condition` is the status of a failed condition.
    pub fn not_applied(status: Status, on_condition: StatusCode) -> Self {
        match status {
            Status::NotANumber => {
                let detail = "the key's value is no decimal 64-bit integer: put one first";
                Problem::new(StatusCode::CONFLICT, "NOT_A_NUMBER", detail)
            }
            Status::Overflow => {
                Problem::new(StatusCode::CONFLICT, "OVERFLOW", "the sum does not fit in 64 bits: add less")
            }
            _ => {
                let detail = "the condition does not hold: read again, and decide anew";
                Problem::new(on_condition, "CONDITION_FAILED", detail)
            }
        }
    }

    /// Whether the fault is not the request's, so that the same one may work later.
    pub fn is_transient(&self) -> bool {
        self.0.status.is_server_error() || self.0.status == StatusCode::TOO_MANY_REQUESTS
    }

    pub fn text(&mut self) -> Bytes {
        let Details { status, members, .. } = &mut *self.0;
        members["status"] = status.as_u16().into();
        members["title"] = status.canonical_reason().into();
        (json::encode(members) + "\n").into()
    }

    pub fn into_response(self) -> Response {
        self.into_text_response().map(Content::Full)
    }

    pub fn into_text_response(mut self) -> hyper::Response<Bytes> {
        let mut response = hyper::Response::new(self.text());
        let Details { status, members, mut headers } = *self.0;
        metrics::counter!("kv_server_http_errors_total", "status" => status.as_str().to_owned()).increment(1);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        if let Some(ms) = members["retry_after_ms"].as_u64() {
            headers.insert(header::RETRY_AFTER, ms.div_ceil(1_000).into());
        }
        if status == StatusCode::UNAUTHORIZED {
            let schemes = "Bearer realm=\"kvorum\", Basic realm=\"kvorum\"";
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(schemes));
        }
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }
}

fn status_of(error: &Error) -> StatusCode {
    if error.effect() == Effect::Unknown {
        return StatusCode::GATEWAY_TIMEOUT;
    }
    match error.reason() {
        Reason::OverLimit if error.detail("limit") == Some("value_bytes_max") => StatusCode::PAYLOAD_TOO_LARGE,
        Reason::DiskFull | Reason::OutOfMemory => StatusCode::INSUFFICIENT_STORAGE,
        Reason::ReadOnly => StatusCode::CONFLICT,
        Reason::RequestIdExpired => StatusCode::BAD_REQUEST,
        Reason::QueryLimit => StatusCode::UNPROCESSABLE_ENTITY,
        Reason::SnapshotNotFound | Reason::HistoryUnavailable | Reason::ConsumerLost => StatusCode::GONE,
        Reason::TxnConflict | Reason::WrongType | Reason::LockBusy | Reason::LockNotHeld => StatusCode::CONFLICT,
        _ => match error.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        },
    }
}

/// Names the field at fault as the data routes do.
impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let problem = Problem::of_admin_call(&error);
        let Some((old, new)) = FIELD_NAMES.into_iter().find(|(old, _)| Some(*old) == error.detail("field")) else {
            return problem;
        };
        let detail = error.message().replacen(&format!("{old}:"), &format!("{new}:"), 1);
        problem.with("field", new).with("detail", detail)
    }
}

impl From<Refused> for Problem {
    fn from(refused: Refused) -> Self {
        Error::from(refused).into()
    }
}

impl From<Denial> for Problem {
    fn from(denial: Denial) -> Self {
        Error::from(denial).into()
    }
}
