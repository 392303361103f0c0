//! Errors of the PostgreSQL backend. No message contains the URL, which may hold a password.

use crate::cache::BackendError;
use std::{error::Error as _, io, time::Duration};
use thiserror::Error;

#[derive(Debug, Error)]
pub(super) enum PostgresError {
    #[error(
        "the URL of PostgreSQL is not valid: write postgres://user:password@host:port/database, with special \
         characters percent-encoded, and sslmode as disable, prefer, require or verify-full"
    )]
    Url,
    #[error("the CA of PostgreSQL is not a certificate in PEM")]
    Ca,
    #[error("PostgreSQL: {}", describe(.0))]
    Driver(#[from] tokio_postgres::Error),
    #[error("PostgreSQL did not answer within {0:?} (timeout)")]
    Timeout(Duration),
    #[error("no connection to PostgreSQL was free or could be opened within {0:?} (timeout, connections_max)")]
    NoConnection(Duration),
    #[error("table {0} does not exist: create it, or write its name as schema.table, in the case it has")]
    NoTable(String),
    #[error("table {table} has no column {column}: name the columns of the key and the value. It has {columns}")]
    NoColumn { table: String, column: String, columns: String },
    #[error("column {column} has the type {found}: use one of {allowed}")]
    ColumnType { column: String, found: String, allowed: &'static str },
    #[error("column {0} cannot be the key: give it a primary key or a unique index of its own")]
    NotUnique(String),
    #[error("table {0} is written by a sink and lags behind its keyspace: read and write the keyspace instead")]
    SinkTable(String),
    #[error("key \"{key}\" does not fit its column: write {form}")]
    Key { key: String, form: &'static str },
    #[error("the value does not fit its column: write UTF-8 without NUL, or use a bytea column")]
    Value,
    #[error("a row of PostgreSQL does not expire: write it without a time to live")]
    TimeToLive,
    #[error("keyspace {0} cannot be a shared tier, which needs conditional writes: use a cp keyspace")]
    NotCp(String),
    #[error("key \"{0}\" of the shared tier was not written by a PostgreSQL cache: choose another prefix or keyspace")]
    ForeignEntry(String),
    #[error("the table was not written, because the shared tier failed: {0}")]
    NotMarked(BackendError),
    #[error("the table was written, but the shared tier may keep the old value; repeat the write: {0}")]
    NotInvalidated(BackendError),
}

impl PostgresError {
    /// Classifies it for a call that changes nothing, or that the server has answered.
    pub(super) fn without_effect(self) -> BackendError {
        let may_pass = match &self {
            PostgresError::Driver(error) => match error.code() {
                Some(code) => is_temporary(code.code()),
                None => !is_tls_refusal(error),
            },
            PostgresError::Timeout(_) | PostgresError::NoConnection(_) => true,
            _ => false,
        };
        if may_pass { BackendError::unavailable(self) } else { BackendError::refused(self) }
    }

    /// Classifies it for a write that was sent. Only the severity ERROR proves a rollback: FATAL may follow a commit.
    pub(super) fn of_write(self) -> BackendError {
        let severity = match &self {
            PostgresError::Driver(error) => error.as_db_error().and_then(|error| error.parsed_severity()),
            _ => None,
        };
        if matches!(severity, Some(tokio_postgres::error::Severity::Error)) {
            self.without_effect()
        } else {
            BackendError::unknown(self)
        }
    }
}

/// The SQLSTATE classes of connections, rollbacks, resources, locks, shutdowns and I/O; and a read-only standby.
fn is_temporary(code: &str) -> bool {
    ["08", "40", "53", "55", "57", "58", "25006"].iter().any(|class| code.starts_with(class))
}

fn is_tls_refusal(error: &tokio_postgres::Error) -> bool {
    let io_error = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    io_error.and_then(io::Error::get_ref).is_some_and(|cause| cause.is::<rustls::Error>())
}

/// Without the server's DETAIL, which repeats the row.
fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return format!("{} (SQLSTATE {})", error.message(), error.code().code());
    }
    match error.source() {
        Some(cause) if is_tls_refusal(error) => {
            format!("{error}: {cause}; give the server's CA, or add sslmode=disable to the URL")
        }
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
