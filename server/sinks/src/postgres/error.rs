//! Classifies the errors of PostgreSQL: which are a row's fault, and what of their text may be shown.
//!
//! **Invariant.** The server's text is shown only for errors that cannot quote a key or a value.

use crate::{Outcome, SinkError, error::UNTRUSTED};
use tokio_postgres::{
    Error,
    error::{DbError, Severity, SqlState},
};

/// The SQLSTATEs of connections, rollbacks, resources, locks, shutdowns and I/O.
const TEMPORARY: [&str; 6] = ["08", "40", "53", "55P03", "57", "58"];

/// Those of a database that is wrongly set up or damaged, unless a trigger has chosen the code.
const SETUP: [&str; 12] = ["0A", "25", "26", "28", "3D", "3F", "42", "55", "72", "F0", "HV", "XX"];

/// Foreign keys, unique indexes and exclusion constraints, which depend on other rows.
const CONFLICTS: [&str; 3] = ["23503", "23505", "23P01"];

fn is_among(error: &DbError, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.code().code().starts_with(code))
}

fn is_raised(error: &DbError) -> bool {
    matches!(error.routine(), Some("exec_stmt_raise" | "exec_stmt_assert"))
}

/// Types such as `tsquery` report a bad value as a syntax error, and some functions as an unsupported feature or an
/// internal error. An error in a statement has a position.
fn may_be_bad_value(error: &DbError) -> bool {
    if error.position().is_some() || error.parsed_severity() != Some(Severity::Error) {
        return false;
    }
    is_among(error, &["0A000", "XX000"]) || (*error.code() == SqlState::SYNTAX_ERROR && error.where_().is_none())
}

/// Whether the error concerns the server, the login or the statement's text, and so quotes no row.
fn is_about_server(error: &DbError) -> bool {
    // An error with a context may come from a function, which can put a row anywhere in its SQL.
    if error.where_().is_some() {
        return false;
    }
    // The expression of a generated column, an index or a check can fail with these too, and has no context.
    if is_among(error, &["0A", "3F", "42", "XX"]) && error.parsed_severity() == Some(Severity::Error) {
        return error.position().is_some() || *error.code() == SqlState::INSUFFICIENT_PRIVILEGE;
    }
    is_among(error, &TEMPORARY) || is_among(error, &SETUP)
}

/// The error of a bad value, a constraint, a size limit or a trigger.
pub struct Refusal {
    is_conflict: bool,
    pub reason: String,
    /// The unique index in which another row has the value.
    pub index: Option<String>,
}

impl Refusal {
    /// Fails if no row is at fault.
    pub fn of(error: Error) -> Result<Self, SinkError> {
        let Some(cause) = error.as_db_error() else { return Err(failure(error)) };
        if is_among(cause, &TEMPORARY) || (is_among(cause, &SETUP) && !is_raised(cause) && !may_be_bad_value(cause)) {
            return Err(failure(error));
        }
        let index = cause.constraint().filter(|_| *cause.code() == SqlState::UNIQUE_VIOLATION).map(str::to_owned);
        Ok(Refusal { is_conflict: is_among(cause, &CONFLICTS), reason: describe(cause), index })
    }

    pub fn into_outcome(self) -> Outcome {
        if self.is_conflict { Outcome::Conflict(self.reason) } else { Outcome::Rejected(self.reason) }
    }
}

fn describe(error: &DbError) -> String {
    let message = error.message();
    let code = error.code().code();
    let text = match code {
        _ if is_raised(error) => "a function raised an exception, which the server's log shows",
        "22021" => "the key or the value is not UTF-8, or contains NUL",
        "22P02" if message.starts_with("invalid input syntax for type") => message.split(':').next().unwrap_or(""),
        "57014" => "the statement was cancelled, or exceeded the sink's timeout",
        _ if is_about_server(error) || (code.starts_with("23") && error.schema().is_some()) => message,
        _ if code.starts_with("22") || (code == "42601" && may_be_bad_value(error)) => {
            "the value does not fit a column, as the server's log shows"
        }
        _ => "the statement failed, as the server's log shows",
    };
    format!("PostgreSQL: {text} (SQLSTATE {code})")
}

pub fn failure(error: Error) -> SinkError {
    match error.as_db_error() {
        Some(cause) if *cause.code() == SqlState::QUERY_CANCELED => SinkError::TimedOut(describe(cause)),
        Some(cause) => SinkError::Failed(describe(cause)),
        None => SinkError::caused("PostgreSQL", &error),
    }
}

pub fn connect_failure(error: Error) -> SinkError {
    let message = failure(error).to_string();
    if message.contains(UNTRUSTED) {
        return SinkError::Failed(format!("{message}, or add sslmode=disable to the url"));
    }
    SinkError::Failed(message)
}
