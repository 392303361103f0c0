//! Loads files into columnar chunks.
//!
//! ```text
//!   reader ─▶ dictionaries of cells ─▶ types, from all rows ─▶ Dataset ─▶ run a statement
//!   keyspace rows ─▶ cells (`key_value`) ─▶ store
//! ```
//!
//! **Invariant.** An inferred type fits every cell of its column. A cell that does not parse as its declared type
//! becomes missing and is counted. An unreadable row is an error, as is a declared type that most of a column
//! contradicts.

pub(crate) mod cells;
mod columns;
mod dataset;
pub mod key_value;
mod objects;
mod run;

pub use cells::Report;
pub use dataset::Dataset;
pub use run::Outcome;

use crate::{
    chunk::{Chunk, DecodeError},
    reader::{self, ReadError, ReadOptions},
    schema::Schema,
    store::Store,
    value::ValueType,
};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use thiserror::Error;

/// Not used: types are inferred from all rows.
pub const SAMPLE_ROWS: usize = 10_000;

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

/// A file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Delimiter-separated values, with column names in the first line.
    Delimited(u8),
    /// One JSON object per line.
    JsonLines,
    /// A chunk file written by `write_chunks`.
    Chunks,
}

/// Options of a load.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The columns; `None` infers them from the data.
    pub schema: Option<Schema>,
    /// The file format; `None` detects it from the name and first bytes.
    pub format: Option<Format>,
    /// Strings that mean a missing value, besides the empty string.
    pub missing: Vec<String>,
}

/// Reads a file into columns. With a schema, the result has exactly the declared columns. [`Dataset`] has more options,
/// and warnings.
///
/// # Errors
/// If the file cannot be read or is invalid.
pub fn load(path: &Path, options: &Options) -> Result<(Store, Report), LoadError> {
    let (format, delimiter) = match options.format {
        Some(Format::Delimited(delimiter)) => (Some(reader::Format::Delimited), Some(delimiter)),
        Some(Format::JsonLines) => (Some(reader::Format::Json), None),
        Some(Format::Chunks) => (Some(reader::Format::Chunks), None),
        None => (None, None),
    };
    let nulls = options.missing.clone();
    let schema = options.schema.clone();
    let read = ReadOptions { format, delimiter, nulls, schema, ..ReadOptions::default() };
    let invalid =
        |problem| LoadError::File { path: path.to_owned(), error: io::Error::new(io::ErrorKind::InvalidData, problem) };
    let mut dataset =
        Dataset::read(path, &read, options.schema.as_ref().map(|_| &[][..])).map_err(|error| match error {
            ReadError::Load(error) => error,
            ReadError::Unreadable { problem, .. } | ReadError::Option(problem) => invalid(problem),
        })?;
    let report = std::mem::take(&mut dataset.report);
    let is_typed = options.schema.as_ref().is_some_and(Schema::has_logical_types);
    let typed = is_typed.then(|| dataset.typed_store());
    let store = typed.as_ref().unwrap_or_else(|| dataset.store());
    // A chunk file has no report, and its own schema.
    let Some(schema) = options.schema.clone().filter(|_| !report.columns.is_empty()) else {
        return Ok((Store::of_chunks(Schema::clone(store.schema()), store.chunks()), report));
    };
    let indices: Vec<usize> = schema.fields().iter().filter_map(|field| store.schema().find(&field.name)).collect();
    let select = |chunk: &Arc<Chunk>| {
        Arc::new(Chunk::new(chunk.id(), chunk.rows(), indices.iter().map(|at| chunk.columns()[*at].clone()).collect()))
    };
    let report = Report { rows: report.rows, columns: indices.iter().map(|at| report.columns[*at].clone()).collect() };
    Ok((Store::of_chunks(schema, store.chunks().iter().map(select).collect()), report))
}

#[cfg(test)]
mod query_tests;
#[cfg(test)]
mod tests;

/// Alias of [`key_value`], kept for compatibility.
pub use key_value as keyed;
