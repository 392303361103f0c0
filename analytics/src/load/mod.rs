//! # Load: the rows of a file into columns
//!
//! ```text
//!   reader ─▶ dictionaries of cells ─▶ types, from all rows ─▶ Dataset ─▶ run a statement
//!   keyspace rows ─▶ cells (`keyed`) ─▶ store
//! ```
//!
//! **Invariant.** An inferred type holds every cell of its column. A cell that does not read as a declared type is
//! missing, and counted; a row that cannot be read and a schema that most of a column contradicts are errors.

pub(crate) mod cells;
mod columns;
mod dataset;
pub mod keyed;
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

/// Why a file was not loaded.
#[derive(Debug, Error)]
pub enum LoadError {
    /// It cannot be opened or read.
    #[error("{path}: {error}")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// It is compressed and ends in the middle, or is damaged.
    #[error("{path}: the gzip stream is truncated or damaged: {error}")]
    Gzip {
        /// Which.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// A row is not one.
    #[error("line {line}: {message}")]
    Row {
        /// Where.
        line: u64,
        /// What is wrong.
        message: String,
    },
    /// There is nothing in it.
    #[error("{0} has no rows: nothing says what its columns are")]
    Empty(PathBuf),
    /// A declared column is not there.
    #[error("the schema declares `{column}`, which the file does not have: it has {there}")]
    NoColumn {
        /// Which.
        column: String,
        /// What there is.
        there: String,
    },
    /// Most of a column is not what the schema says.
    #[error(
        "the schema says that `{column}` is {kind}, but {malformed} of {values} values are not: `{text}` in line {line}"
    )]
    Contradiction {
        /// Which.
        column: String,
        /// What the schema says.
        kind: ValueType,
        /// How many values are something else.
        malformed: u64,
        /// Of how many.
        values: u64,
        /// The first that is.
        text: String,
        /// Where it is.
        line: u64,
    },
    /// A chunk file that is none.
    #[error("{path}: {error}")]
    Chunks {
        /// Which.
        path: PathBuf,
        /// Why.
        error: DecodeError,
    },
    /// Column names that make no schema.
    #[error(transparent)]
    Schema(#[from] crate::schema::SchemaError),
}

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Cells with a delimiter between them, names in the first line.
    Delimited(u8),
    /// One JSON object a line.
    JsonLines,
    /// What `write_chunks` wrote.
    Chunks,
}

/// How to read.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The columns; `None` = look at the data.
    pub schema: Option<Schema>,
    /// What the file holds; `None` = its name and first bytes say.
    pub format: Option<Format>,
    /// Texts that stand for a missing value, beside the empty one.
    pub missing: Vec<String>,
}

/// Reads a file into columns: with a schema, exactly the declared ones. [`Dataset`] has more options, and warnings.
///
/// # Errors
/// If it cannot be read, or makes no sense.
pub fn load(path: &Path, options: &Options) -> Result<(Store, Report), LoadError> {
    let (format, delimiter) = match options.format {
        Some(Format::Delimited(delimiter)) => (Some(reader::Format::Delimited), Some(delimiter)),
        Some(Format::JsonLines) => (Some(reader::Format::Json), None),
        Some(Format::Chunks) => (Some(reader::Format::Chunks), None),
        None => (None, None),
    };
    let (nulls, schema) = (options.missing.clone(), options.schema.clone());
    let read = ReadOptions { format, delimiter, nulls, schema, ..ReadOptions::default() };
    let invalid =
        |problem| LoadError::File { path: path.to_owned(), error: io::Error::new(io::ErrorKind::InvalidData, problem) };
    let Dataset { store, report, .. } =
        Dataset::read(path, &read, options.schema.as_ref().map(|_| &[][..])).map_err(|error| match error {
            ReadError::Load(error) => error,
            ReadError::Unreadable { problem, .. } | ReadError::Option(problem) => invalid(problem),
        })?;
    // A chunk file has no report, and its own schema.
    let Some(schema) = options.schema.clone().filter(|_| !report.columns.is_empty()) else {
        return Ok((store, report));
    };
    let indices: Vec<usize> = schema.fields().iter().filter_map(|field| store.schema().find(&field.name)).collect();
    let select = |chunk: &Arc<Chunk>| {
        Arc::new(Chunk::new(chunk.id(), chunk.rows(), indices.iter().map(|at| chunk.columns()[*at].clone()).collect()))
    };
    let report = Report { rows: report.rows, columns: indices.iter().map(|at| report.columns[*at].clone()).collect() };
    Ok((Store::of_chunks(schema, store.chunks().iter().map(select).collect()), report))
}

#[cfg(test)]
mod tests;
