//! The options of a PostgreSQL backend.

use crate::cache::{
    CacheError,
    options::{DURATION_MAX, require},
};
use std::{fmt, time::Duration};

/// Where a [`PostgresBackend`](super::PostgresBackend) finds its rows, and its limits. Names are case-sensitive.
#[derive(Clone)]
pub struct PostgresOptions {
    pub(super) url: String,
    pub(super) table: String,
    pub(super) key_column: String,
    pub(super) value_column: String,
    pub(super) prefix: Option<String>,
    pub(super) ca: Option<Vec<u8>>,
    pub(super) ttl: Duration,
    pub(super) timeout: Duration,
    pub(super) connections_max: usize,
}

impl PostgresOptions {
    /// A database, as `postgres://user:password@host/database`, and a table, as `name` or `schema.name`.
    #[must_use]
    pub fn new(url: impl Into<String>, table: impl Into<String>) -> Self {
        PostgresOptions {
            url: url.into(),
            table: table.into(),
            key_column: "key".to_owned(),
            value_column: "value".to_owned(),
            prefix: None,
            ca: None,
            ttl: Duration::from_secs(300),
            timeout: Duration::from_secs(5),
            connections_max: 8,
        }
    }

    /// Sets the unique column that holds the keys, and the column of the values. Default `key` and `value`.
    #[must_use]
    pub fn columns(self, key: impl Into<String>, value: impl Into<String>) -> Self {
        PostgresOptions { key_column: key.into(), value_column: value.into(), ..self }
    }

    /// Sets what precedes each key in the shared tier. Default `TABLE/VALUE_COLUMN/`.
    #[must_use]
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        PostgresOptions { prefix: Some(prefix.into()), ..self }
    }

    /// Verifies the server against these PEM certificates instead of the system's.
    #[must_use]
    pub fn ca(self, pem: impl Into<Vec<u8>>) -> Self {
        PostgresOptions { ca: Some(pem.into()), ..self }
    }

    /// Sets how long the shared tier keeps a value, and so can miss a write that bypassed it. Default 5 min.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        PostgresOptions { ttl, ..self }
    }

    /// Sets the time for each call to the database or the shared tier. Default 5 s.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        PostgresOptions { timeout, ..self }
    }

    /// Sets how many connections to the database may be open. Default 8.
    #[must_use]
    pub fn connections_max(self, connections_max: usize) -> Self {
        PostgresOptions { connections_max, ..self }
    }

    pub(super) fn check(&self) -> Result<(), CacheError> {
        let range = Duration::from_millis(1)..=DURATION_MAX;
        require(range.contains(&self.ttl), "ttl", "must be between 1 ms and 24 h")?;
        require(range.contains(&self.timeout), "timeout", "must be between 1 ms and 24 h")?;
        require((1..=1_024).contains(&self.connections_max), "connections_max", "must be between 1 and 1,024")
    }
}

/// Without the URL, which may hold a password.
impl fmt::Debug for PostgresOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresOptions").field("table", &self.table).finish_non_exhaustive()
    }
}
