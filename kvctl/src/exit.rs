//! Exit codes, and the mapping of errors to them.
//!
//! | code | means |
//! |---|---|
//! | 0 | ok |
//! | 1 | local error (a file, a rejected row) |
//! | 2 | usage error or invalid request |
//! | 3 | not found |
//! | 4 | a condition did not hold, or a value was not a number; nothing happened |
//! | 5 | conflict |
//! | 6 | unavailable, and provably not applied |
//! | 7 | outcome unknown |
//! | 8 | denied |
//! | 9 | throttled |
//! | 130 | interrupted by Ctrl-C, in a watch, export or import that can be resumed |

use crate::output::OutputClosed;
use kvorum_client::{ClientError, Effect, Failure, FailureKind, NodeReport, Retry, txn::TxnError};
use std::{io::Write as _, process::ExitCode};
use thiserror::Error;

pub const LOCAL: u8 = 1;
pub const USAGE: u8 = 2;
pub const NOT_FOUND: u8 = 3;
pub const CONDITION_FAILED: u8 = 4;
pub const CONFLICT: u8 = 5;
pub const UNAVAILABLE: u8 = 6;
pub const UNKNOWN: u8 = 7;
pub const DENIED: u8 = 8;
pub const THROTTLED: u8 = 9;
pub const INTERRUPTED: u8 = 130;

/// The command line parses but is invalid.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Usage(pub String);

/// The named object does not exist.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct NotFound(pub String);

/// The caller lacks a right, as found before anything was sent.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Denied(pub String);

/// The request was accepted but has not completed yet.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Incomplete(pub String);

/// The request was rolled back or abandoned, and changed nothing.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct RolledBack(pub String);

/// Another client holds the lock, or may by now.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Conflict(pub String);

/// The lock is not held and its command did not run, whatever became of a write to its keys.
#[derive(Debug, Error)]
#[error("the lock was not acquired: {0}")]
pub struct NotAcquired(pub Failure);

/// Converts the error of a transaction or a lock to one whose exit code is known.
pub fn of_txn(error: TxnError) -> anyhow::Error {
    match error {
        TxnError::Client(error) => error.into(),
        TxnError::Unknown(_) | TxnError::Watch(_) => error.into(),
        _ => Conflict(error.to_string()).into(),
    }
}

/// Prints the error, if any, and returns the exit code.
pub fn code_of(outcome: anyhow::Result<ExitCode>, is_verbose: bool) -> ExitCode {
    let error = match outcome {
        Ok(code) => return code,
        Err(error) => error,
    };
    // A closed stdout, as in `kvctl scan | head`, is not an error.
    if error.chain().any(|cause| cause.is::<OutputClosed>()) {
        return ExitCode::SUCCESS;
    }
    let client = error.chain().find_map(|cause| cause.downcast_ref::<ClientError>());
    // The library and the server name the field of the request, not the flag.
    print_stderr(&format!("error: {error:#}").replace("set full_scan", "pass --full-scan"));
    let txn = error.downcast_ref::<TxnError>();
    let failure = client.and_then(ClientError::failure).or(txn.and_then(TxnError::failure));
    let not_acquired = error.downcast_ref::<NotAcquired>();
    let failure = failure.or(not_acquired.map(|error| &error.0));
    if is_verbose {
        for line in failure.and_then(Failure::attempts).unwrap_or_default().lines() {
            print_stderr(&format!("attempt: {line}"));
        }
    }
    let id = client.and_then(ClientError::request_id).or(txn.and_then(TxnError::request_id));
    if let Some(id) = id
        && failure.is_none_or(|failure| failure.reason != "REQUEST_ID_EXPIRED")
    {
        print_stderr(&format!(
            "hint: it may have happened, or may still. Repeat the command with --request-id {id} within ten minutes: \
             it is applied at most once, and a duplicate returns the original outcome"
        ));
    }
    if let Some(hint) = failure.and_then(hint) {
        print_stderr(&format!("hint: {hint}"));
    }
    let code = match client {
        Some(client) => code_of_client(client),
        None if id.is_some() => UNKNOWN,
        None if not_acquired.is_some() => UNAVAILABLE,
        None if error.is::<Conflict>() => CONFLICT,
        None if error.is::<Denied>() => DENIED,
        None if error.chain().any(|cause| cause.is::<Usage>()) => USAGE,
        None if error.chain().any(|cause| cause.is::<NotFound>()) => NOT_FOUND,
        None if error.chain().any(|cause| cause.is::<Incomplete>()) => UNKNOWN,
        None if error.chain().any(|cause| cause.is::<RolledBack>()) => UNAVAILABLE,
        None => LOCAL,
    };
    ExitCode::from(code)
}

fn hint(failure: &Failure) -> Option<String> {
    match (failure.reason.as_str(), failure.limit.as_deref(), failure.retry) {
        ("UNKNOWN_KEYSPACE", ..) => Some("choose one with -k NAME, or set KVCTL_KEYSPACE".to_owned()),
        ("QUOTA_EXCEEDED", Some("requests_per_second"), Retry::Later(pause)) => Some(format!("retry after {pause:?}")),
        ("REQUEST_ID_EXPIRED", ..) => Some("read the keys to learn whether the first request was applied".to_owned()),
        _ if failure.is_cross_shard_batch() => {
            Some("`kvctl txn` applies the same file atomically across shards".to_owned())
        }
        _ => None,
    }
}

/// The denial, if no node gave its status and one refused the caller.
pub fn check_denied(reports: &[NodeReport]) -> Result<(), ClientError> {
    let failures = || reports.iter().filter_map(|report| report.status.as_ref().err());
    match failures().find(|failure| failure.kind == FailureKind::Denied) {
        Some(denial) if failures().count() == reports.len() => Err(denial.clone().into()),
        _ => Ok(()),
    }
}

/// Writes lines on stderr, with other control characters escaped. A failure to write is ignored.
pub fn print_stderr(lines: &str) {
    let shown = |letter: char| {
        if letter.is_control() && letter != '\n' { letter.escape_default().to_string() } else { letter.to_string() }
    };
    let _ = writeln!(std::io::stderr().lock(), "{}", lines.chars().map(shown).collect::<String>());
}

pub fn code_of_client(error: &ClientError) -> u8 {
    match error {
        ClientError::Refused(_) => USAGE,
        ClientError::NotApplied(_) => CONDITION_FAILED,
        ClientError::Failed(failure) if failure.effect == Effect::Unknown => UNKNOWN,
        ClientError::Failed(failure) if matches!(&*failure.reason, "NOT_FOUND" | "LEASE_NOT_FOUND") => NOT_FOUND,
        ClientError::Failed(failure) => match failure.kind {
            FailureKind::Request => USAGE,
            FailureKind::Denied => DENIED,
            FailureKind::Throttled => THROTTLED,
            FailureKind::Conflict => CONFLICT,
            _ => UNAVAILABLE,
        },
        // This is a write whose outcome is unknown, which is also the safe reading of any new kind of error.
        _ => UNKNOWN,
    }
}
