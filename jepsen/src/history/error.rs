//! Errors of reading a history. A malformed record is reported with its line and field.

use std::io;

/// An invalid record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {field}: {reason}")]
pub struct Malformed {
    /// Counted from 1.
    pub line: usize,
    /// The invalid field, or `record` if the whole record is invalid.
    pub field: String,
    /// What is wrong with it.
    pub reason: String,
}

impl Malformed {
    /// Creates an error about one field.
    #[must_use]
    pub fn new(line: usize, field: &str, reason: impl Into<String>) -> Self {
        Malformed { line, field: field.to_owned(), reason: reason.into() }
    }
}

/// A history could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    /// The file cannot be read.
    #[error("cannot be read")]
    Unreadable(#[from] io::Error),
    /// The file is not a valid history.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The format cannot be detected from the first line.
    #[error("line {line}: this is neither JSON Lines, EDN nor a log of Porcupine's: name the format with --format")]
    UnknownFormat {
        /// The first line that is not empty.
        line: usize,
    },
}
