//! # Reader: the rows of a file, for `import` and for queries alike
//!
//! ```text
//!   file or stdin ─▶ gzip, zstd ─▶ encoding ─▶ delimited text ─▶ cells ─▶ types, inferred from all rows
//!                                           └▶ JSON Lines, arrays ─┐
//!                 └▶ Parquet ──────────────────────────────────────┴▶ JSON objects
//! ```
//!
//! **Invariant.** No row is dropped or merged in silence: it is returned, or reported as bad with its line, or the
//! reading ends with an error. Memory is bounded by the limit on one row.

mod delimited;
mod dialect;
mod input;
mod json;
mod parquet;
pub(crate) mod profile;
pub(crate) mod types;

pub use delimited::Cells;
pub use json::for_each_field;
pub use types::ColumnType;

use crate::{load::LoadError, schema::Schema, text::escaped};
use delimited::Delimited;
use input::{Buffer, Input};
use profile::Profile;
use std::{
    io::Read,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};
use thiserror::Error;

/// Bytes of one row by default: the largest value of a keyspace, and its field names.
pub const ROW_BYTES_MAX: usize = 17 << 20;

/// Bytes at the start of a pipe from which [`Reader::infer_types`] decides.
const PIPE_SAMPLE_BYTES: usize = 16 << 20;

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// Cells with a delimiter between them.
    Delimited,
    /// JSON objects: one a line, or in an array.
    Json,
    /// Apache Parquet.
    Parquet,
    /// What [`crate::chunk::write_chunks`] wrote.
    Chunks,
}

/// How to read. What is not set is detected.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// What the file holds.
    pub format: Option<Format>,
    /// The byte between cells.
    pub delimiter: Option<u8>,
    /// A WHATWG label such as `utf-16le` or `shift_jis`.
    pub encoding: Option<String>,
    /// Lines before the header; `None` = none, and what looks like a title is an error.
    pub skip_rows: Option<u64>,
    /// The first row is data, and the columns are called `column1`, `column2`, ….
    pub no_header: bool,
    /// Numbers are written as `1.234,5`.
    pub decimal_comma: bool,
    /// How dates are written, as for `strftime`.
    pub date_format: Option<String>,
    /// The texts that are null beside the empty one. If there is any, no others are detected.
    pub nulls: Vec<String>,
    /// Types of some columns.
    pub schema: Option<Schema>,
    /// In place of [`ROW_BYTES_MAX`].
    pub row_bytes_max: Option<usize>,
}

/// Why a file cannot be read on.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReadError {
    /// It cannot be opened, or one of its rows makes no sense.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// It is damaged as a whole, or of a kind that is not read.
    #[error("{path}: {problem}")]
    Unreadable {
        /// Which.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: String,
    },
    /// An option is invalid, or does not apply to the file.
    #[error("{0}")]
    Option(String),
}

impl ReadError {
    pub(crate) fn row(line: u64, message: impl Into<String>) -> ReadError {
        LoadError::Row { line, message: message.into() }.into()
    }
}

/// One row.
#[derive(Debug)]
#[non_exhaustive]
pub enum Record<'a> {
    /// One cell for each of [`Reader::columns`].
    Cells(&'a Cells),
    /// The text of what should be a JSON object; [`for_each_field`] checks it.
    Object(&'a str),
    /// Too few or too many cells.
    Ragged {
        /// How many.
        cells: usize,
        /// How many the header has.
        columns: usize,
        /// The likely cause, after a semicolon; may be empty.
        hint: &'static str,
        /// The beginning of its text.
        text: String,
    },
    /// A row that cannot be read. The rows after it can.
    Bad {
        /// Why not.
        problem: String,
        /// The beginning of its text.
        text: String,
    },
}

impl Record<'_> {
    fn bad(problem: String, bytes: &[u8]) -> Self {
        Record::Bad { problem, text: beginning(bytes) }
    }
}

fn beginning(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned()
}

/// Something about a file that changes what it means, and that its user may not expect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// The column, unless it concerns all of them.
    pub column: Option<String>,
    /// One line without control characters.
    pub message: String,
}

enum Rows {
    Delimited(Box<Delimited>),
    Json(json::Objects),
    Parquet(Box<parquet::Objects>),
    Chunks(Option<Buffer>),
}

/// An open file.
pub struct Reader {
    path: PathBuf,
    options: ReadOptions,
    rows: Rows,
    bytes_total: Option<u64>,
    bytes_read: Arc<AtomicU64>,
}

impl Reader {
    /// Opens a file, or stdin for `-`, and reads its header.
    ///
    /// # Errors
    /// It cannot be read, is of an unknown kind, or an option does not apply to it.
    pub fn open(path: &Path, options: &ReadOptions) -> Result<Reader, ReadError> {
        let mut options = options.clone();
        options.date_format = options.date_format.as_deref().map(profile::checked_date_format).transpose()?;
        let Input { buffer, format, bytes_total, bytes_read } = Input::open(path, &options)?;
        let text_only = [
            ("--delimiter", options.delimiter.is_some()),
            ("--no-header", options.no_header),
            ("--decimal-comma", options.decimal_comma),
            ("--skip-rows", options.skip_rows.is_some() && format != Format::Json),
            ("--encoding", options.encoding.is_some() && format != Format::Json),
            ("--date-format", options.date_format.is_some() && format == Format::Chunks),
        ];
        if let Some((flag, _)) = text_only.iter().find(|(_, is_given)| *is_given && format != Format::Delimited) {
            let name = buffer.name.display();
            return Err(ReadError::Option(format!("{flag} is for CSV and TSV, and {name} is neither: leave it out")));
        }
        let rows = match format {
            Format::Delimited => Rows::Delimited(Box::new(Delimited::open(buffer, &options)?)),
            Format::Json => Rows::Json(json::Objects::open(buffer)?),
            Format::Parquet => Rows::Parquet(Box::new(parquet::Objects::open(path, bytes_total, bytes_read.clone())?)),
            Format::Chunks => Rows::Chunks(Some(buffer)),
        };
        Ok(Reader { path: path.to_owned(), options, rows, bytes_total, bytes_read })
    }

    /// What the file holds.
    #[must_use]
    pub fn format(&self) -> Format {
        match self.rows {
            Rows::Delimited(_) => Format::Delimited,
            Rows::Json(_) => Format::Json,
            Rows::Parquet(_) => Format::Parquet,
            Rows::Chunks(_) => Format::Chunks,
        }
    }

    /// The column names that are known before the rows: none for JSON.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        match &self.rows {
            Rows::Delimited(rows) => &rows.dialect.columns,
            Rows::Parquet(rows) => &rows.columns,
            Rows::Json(_) | Rows::Chunks(_) => &[],
        }
    }

    /// The size of the file; `None` for a pipe.
    #[must_use]
    pub fn bytes_total(&self) -> Option<u64> {
        self.bytes_total
    }

    /// Counts the bytes read, before decompression.
    #[must_use]
    pub fn bytes_read(&self) -> Arc<AtomicU64> {
        self.bytes_read.clone()
    }

    /// The next row that is not empty, with the line where it starts (for Parquet, its number).
    ///
    /// # Errors
    /// The rest of the file cannot be read: it is truncated, or a quote is never closed.
    pub fn next_record(&mut self) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        match &mut self.rows {
            Rows::Delimited(rows) => rows.next(),
            Rows::Json(rows) => rows.next(),
            Rows::Parquet(rows) => rows.next(),
            Rows::Chunks(_) => {
                let problem = "holds the columns that --keep wrote, not rows: use the original file".to_owned();
                Err(ReadError::Unreadable { path: self.path.clone(), problem })
            }
        }
    }

    /// What was noticed in the rows so far.
    #[must_use]
    pub fn warnings(&self) -> Vec<Warning> {
        let messages = match &self.rows {
            Rows::Delimited(rows) => rows.warnings(),
            Rows::Parquet(rows) => rows.warning.iter().cloned().collect(),
            Rows::Json(_) | Rows::Chunks(_) => Vec::new(),
        };
        messages.into_iter().map(|message| Warning { column: None, message }).collect()
    }

    /// The type of each column of delimited text, without consuming a row. A file is read once more for this; of a
    /// pipe the first 16 MiB decide.
    ///
    /// # Errors
    /// The schema declares a column that the file does not have.
    pub fn infer_types(&mut self) -> Result<(Vec<ColumnType>, Vec<Warning>), ReadError> {
        let mut profiles = self.profiles()?;
        let Rows::Delimited(rows) = &mut self.rows else { return Ok(Default::default()) };
        let mut second = match self.bytes_total {
            Some(_) => Delimited::open(Input::open(&self.path, &self.options)?.buffer, &self.options)?,
            None => rows.sample(PIPE_SAMPLE_BYTES),
        };
        // An error is reported by the reading that follows, after the rows before it.
        while let Ok(Some((line, record))) = second.next() {
            if let Record::Cells(cells) = record {
                profiles.iter_mut().zip(cells.iter()).for_each(|(profile, cell)| profile.observe(cell, line));
            }
        }
        Ok(types::resolve(&profiles))
    }

    /// An empty profile for each of [`Reader::columns`].
    pub(crate) fn profiles(&self) -> Result<Vec<Profile>, ReadError> {
        let is_there = |name: &str| self.columns().iter().any(|column| column.eq_ignore_ascii_case(name));
        let mut declared = self.options.schema.iter().flat_map(Schema::fields);
        let absent =
            declared.find(|field| field.origin != crate::schema::ColumnSource::Field || !is_there(&field.name));
        if let (Some(field), Format::Delimited) = (absent, self.format()) {
            let there = escaped(&self.columns().join(", "), 2_000);
            return Err(LoadError::NoColumn { column: field.name.clone(), there }.into());
        }
        Ok(self.columns().iter().map(|name| self.profile_factory()(name)).collect())
    }

    /// Makes the empty profile of a column.
    pub(crate) fn profile_factory(&self) -> impl Fn(&str) -> Profile + use<> {
        let delimiter = if let Rows::Delimited(rows) = &self.rows { Some(rows.dialect.delimiter) } else { None };
        let options = Arc::new(self.options.clone());
        move |name| Profile::new(name, options.clone(), delimiter)
    }

    /// Allows it to leave out the columns for which `is_wanted` is false.
    pub(crate) fn project(&mut self, is_wanted: impl Fn(&str) -> bool) {
        if let Rows::Parquet(rows) = &mut self.rows {
            rows.project(is_wanted);
        }
    }

    /// The bytes of a chunk file.
    pub(crate) fn take_chunks(&mut self) -> Option<impl Read + use<>> {
        if let Rows::Chunks(buffer) = &mut self.rows { buffer.take().map(Buffer::into_reader) } else { None }
    }
}
