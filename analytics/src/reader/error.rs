//! What can be wrong with a file, or with one of its rows or columns.

use crate::{chunk::DecodeError, value::ValueType};
use std::{io, path::PathBuf};
use thiserror::Error;

/// A file could not be loaded.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The file cannot be opened or read.
    #[error("{path}: {error}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The gzip stream is truncated or corrupt.
    #[error("{path}: the gzip stream is truncated or damaged: {error}")]
    Gzip {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A row is malformed.
    #[error("line {line}: {message}")]
    Row {
        /// The line number.
        line: u64,
        /// What is wrong.
        message: String,
    },
    /// The file is empty.
    #[error("{0} has no rows, so its columns cannot be inferred")]
    Empty(PathBuf),
    /// A declared column is not in the file.
    #[error("the schema declares `{column}`, which the file does not have: it has {there}")]
    NoColumn {
        /// The declared column.
        column: String,
        /// The columns that the file has.
        there: String,
    },
    /// Most values of a column do not have the declared type.
    #[error(
        "the schema says that `{column}` is {kind}, but {malformed} of {values} values are not: `{text}` in line {line}"
    )]
    Contradiction {
        /// The column.
        column: String,
        /// The declared type.
        kind: ValueType,
        /// The number of malformed values.
        malformed: u64,
        /// The number of non-missing values.
        values: u64,
        /// The first malformed value.
        text: String,
        /// Its line number.
        line: u64,
    },
    /// A chunk file is invalid.
    #[error("{path}: {error}")]
    Chunks {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: DecodeError,
    },
    /// The column names do not form a valid schema.
    #[error(transparent)]
    Schema(#[from] crate::schema::SchemaError),
}
