//! The errors of a destination, classified by whether a retry can help and by what the user should do.

use std::fmt;
use thiserror::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Read,
    List,
    Write,
    Delete,
    Lock,
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Action::Read => "read",
            Action::List => "list",
            Action::Write => "write",
            Action::Delete => "delete",
            Action::Lock => "lock",
        })
    }
}

#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Problem {
    #[error("the destination is full: make room, as with `kvctl backup prune`, and run the command again")]
    Full,
    #[error("the destination refuses the credentials: check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights")]
    Credentials,
    #[error("check the destination and its permissions")]
    Permissions,
    #[error("there is no such bucket: create it, or correct its name")]
    NoBucket,
    #[error("the destination's certificate is not trusted: check AWS_ENDPOINT, or name its CA in SSL_CERT_FILE")]
    Certificate,
    #[error(
        "the destination does not accept this request: check AWS_ENDPOINT, AWS_REGION and the other AWS_ variables"
    )]
    Unsupported,
    #[error("the destination is overloaded or failing: check it, or raise --timeout to wait longer")]
    Busy,
    #[error("the destination is too slow or does not answer: check it, or raise --timeout")]
    Timeout,
    #[error("the destination cannot be reached: check AWS_ENDPOINT, AWS_REGION and the network")]
    Unreachable,
    #[error("check the destination and its permissions")]
    Other,
}

/// The first match decides. The library keeps the type with the HTTP status private, so its text is all there is.
const SIGNS: [(Problem, &[&str]); 9] = [
    (Problem::Full, &["No space left", "quota exceeded", "StorageFull", "status code: 507"]),
    (Problem::Credentials, &["status code: 401", "status code: 403", "ExpiredToken"]),
    (Problem::Permissions, &["Permission denied", "Read-only file system"]),
    (Problem::NoBucket, &["NoSuchBucket"]),
    (Problem::Certificate, &["invalid peer certificate"]),
    (Problem::Timeout, &["timed out", "RequestTimeout", "status code: 408"]),
    (Problem::Unsupported, &["status code: 400", "status code: 405", "status code: 501"]),
    (Problem::Busy, &["status code: 5", "status code: 409", "status code: 429", "SlowDown", "InternalError"]),
    (Problem::Unreachable, &["HTTP error"]),
];

impl Problem {
    pub fn of(error: &object_store::Error) -> Problem {
        match error {
            object_store::Error::NotImplemented { .. } => Problem::Unsupported,
            _ => Problem::of_text(&causes(error)),
        }
    }

    fn of_text(causes: &str) -> Problem {
        let found = SIGNS.iter().find(|(_, signs)| signs.iter().any(|sign| causes.contains(sign)));
        found.map_or(Problem::Other, |(problem, _)| *problem)
    }

    /// Whether the same request may succeed in a moment.
    pub fn is_transient(self) -> bool {
        matches!(self, Problem::Busy | Problem::Timeout | Problem::Unreachable)
    }

    /// Whether it lasts until an administrator changes something.
    pub fn is_refusal(self) -> bool {
        !self.is_transient() && !matches!(self, Problem::Full | Problem::Other)
    }
}

#[derive(Debug, Error)]
#[error("cannot {action} {file}: {problem} ({causes})")]
pub struct StoreError {
    action: Action,
    file: String,
    pub problem: Problem,
    pub causes: String,
}

impl StoreError {
    pub fn new(action: Action, file: String, error: &object_store::Error) -> Self {
        StoreError { action, file, problem: Problem::of(error), causes: causes(error) }
    }
}

/// The error with its sources. Most of the library's errors already quote theirs.
fn causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let part = cause.to_string();
        if !text.contains(&part) {
            text = format!("{text}: {part}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_may_pass_are_transient() {
        let cases = [
            ("status code: 503 Service Unavailable: <Code>SlowDown</Code>", true),
            ("status code: 500 Internal Server Error", true),
            ("status code: 400 Bad Request: <Code>RequestTimeout</Code>", true),
            ("HTTP error: error sending request: Connection refused", true),
            ("HTTP error: error sending request: invalid peer certificate: UnknownIssuer", false),
            ("status code: 501 Not Implemented", false),
            ("status code: 507 Insufficient Storage", false),
            ("status code: 400 Bad Request: <Code>ExpiredToken</Code>", false),
            ("status code: 403 Forbidden", false),
        ];
        for (causes, is_transient) in cases {
            assert_eq!(Problem::of_text(causes).is_transient(), is_transient, "{causes}");
        }
    }
}
