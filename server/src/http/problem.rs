//! Errors as `application/problem+json` (RFC 9457), with the reason, effect and retry advice of the gRPC API.
//!
//! **Invariant.** Status 504 is the only one whose effect can be unknown, so a client or proxy that repeats a request
//! after 429 or 503 applies nothing twice.

use super::{
    body::{Content, Response},
    json,
};
use crate::{access::Denial, grpc::error};
use bytes::Bytes;
use hyper::{
    HeaderMap, StatusCode,
    header::{self, HeaderValue},
};
use kvorum_api::{Refused, frame::Failure};
use serde_json::{Value, json};
use std::fmt::Display;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

pub const MEDIA_TYPE: &str = "application/problem+json";

/// Fields of the gRPC API, and what stands for them here.
const FIELD_NAMES: [(&str, &str); 6] = [
    ("request_id", "Idempotency-Key"),
    ("session_token", "Kvorum-Session"),
    ("context", "Kvorum-Context"),
    ("write_ack", "ack"),
    ("return_previous", "prev"),
    ("ttl_ms", "ttl"),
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

    /// Names a field of a data request as this API does. Admin calls keep the names of their messages.
    pub fn with_http_names(self) -> Self {
        let field = self.0.members["field"].as_str();
        let detail = self.0.members["detail"].as_str();
        let Some((old, new)) = FIELD_NAMES.into_iter().find(|(old, _)| Some(*old) == field) else { return self };
        let detail = detail.unwrap_or_default().replacen(&format!("{old}:"), &format!("{new}:"), 1);
        self.with("field", new).with("detail", detail)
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

fn status_of(failure: &Failure) -> StatusCode {
    let metadata = |name| failure.metadata.get(name).map(String::as_str);
    match (Code::from_i32(failure.code.into()), failure.reason.as_str()) {
        _ if metadata("effect") != Some("none") => StatusCode::GATEWAY_TIMEOUT,
        (_, "OVER_LIMIT") if metadata("limit") == Some("value_bytes_max") => StatusCode::PAYLOAD_TOO_LARGE,
        (_, "DISK_FULL") => StatusCode::INSUFFICIENT_STORAGE,
        (_, "QUERY_LIMIT") => StatusCode::UNPROCESSABLE_ENTITY,
        (Code::InvalidArgument, _) => StatusCode::BAD_REQUEST,
        (Code::Unauthenticated, _) => StatusCode::UNAUTHORIZED,
        (Code::PermissionDenied, _) => StatusCode::FORBIDDEN,
        (Code::NotFound, _) => StatusCode::NOT_FOUND,
        (Code::AlreadyExists, _) | (_, "TXN_CONFLICT") => StatusCode::CONFLICT,
        (Code::ResourceExhausted, _) => StatusCode::TOO_MANY_REQUESTS,
        (Code::Internal, _) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        let problem = Problem::new(status_of(&failure), &failure.reason, &failure.message).with("effect", "unknown");
        failure.metadata.into_iter().fold(problem, |problem, (name, value)| {
            match (name.as_str(), value.parse::<u64>()) {
                ("effect" | "retry" | "field" | "limit", _) => problem.with(&name, value),
                ("retry_after_ms" | "limit_max" | "shard", Ok(number)) => problem.with(&name, number),
                // Routing hints name gRPC addresses.
                _ => problem,
            }
        })
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let info = status.get_details_error_info();
        let (reason, metadata) = info.map(|info| (info.reason, info.metadata.into_iter().collect())).unzip();
        let reason = reason.unwrap_or_else(|| "INTERNAL".to_owned());
        let metadata = metadata.unwrap_or_default();
        Failure { code: status.code() as u8, reason, message: status.message().to_owned(), metadata }.into()
    }
}

impl From<Refused> for Problem {
    fn from(refused: Refused) -> Self {
        error::refusal(&refused).into()
    }
}

impl From<Denial> for Problem {
    fn from(denial: Denial) -> Self {
        Failure::from(denial).into()
    }
}
