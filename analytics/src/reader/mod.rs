//! # Reader: the rows of a file, for `import` and for queries alike
//!
//! ```text
//!   file or stdin ─▶ gzip, zstd ─▶ encoding ─▶ delimited text ─▶ cells ─▶ types, inferred from all rows
//!                                           └▶ JSON Lines, arrays ─┐
//!                 └▶ Parquet ──────────────────────────────────────┴▶ JSON objects
//! ```
//!
//! **Invariant.** No row is dropped or merged in silence: it is returned, or reported as bad with its line, or the
//! reading ends with an error. What has two readings is an error that names the flag for each. Memory is
//! bounded by the limit on one row.

mod delimited;
mod dialect;
mod encoding;
mod error;
mod files;
pub(crate) mod inference;
mod input;
mod json;
mod parquet;
mod partitions;
pub(crate) mod profile;
mod types;

pub use crate::keyspace::flat::for_each_field;
pub use delimited::Cells;
pub use encoding::{NotText, TextEncoding, decode_text};
pub use error::LoadError;
pub use types::ColumnType;

use crate::{keyspace::typing::Declaration, schema::Schema, text::escaped};
use delimited::Delimited;
use input::{Buffer, Input};
use partitions::{Partition, Partitioning};
use profile::Profile;
use std::{
    collections::BTreeMap,
    io::Read,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use thiserror::Error;

/// Bytes of one row by default: the largest value of a keyspace, and its field names.
pub const ROW_BYTES_MAX: usize = 17 << 20;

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

/// What to do with a row that may not be data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowChoice {
    /// It is data.
    Keep,
    /// It is left out.
    Skip,
}

/// How to read. What is not set is detected, except the encoding.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ReadOptions {
    /// What the file holds.
    pub format: Option<Format>,
    /// The byte between cells.
    pub delimiter: Option<u8>,
    /// A WHATWG label such as `utf-16le` or `shift_jis`; `None` = UTF-8. A byte order mark goes before it.
    pub encoding: Option<String>,
    /// Lines before the header; `None` = none, and what looks like a title is an error.
    pub skip_rows: Option<u64>,
    /// The first row is data, and the columns are called `column1`, `column2`, ….
    pub no_header: bool,
    /// The first row names the columns, even if it looks like data.
    pub header: bool,
    /// The row below the header; `None` = it is an error if it seems to hold units.
    pub units_row: Option<RowChoice>,
    /// Rows that begin with a word like `Total`; `None` = one at the end is an error.
    pub total_rows: Option<RowChoice>,
    /// A quoted cell may span lines that look like rows.
    pub multiline: bool,
    /// Spaces around a cell without quotes are dropped.
    pub trim: bool,
    /// Numbers are written as `1.234,5`.
    pub decimal_comma: bool,
    /// Numbers are written as `1,234.5`.
    pub decimal_point: bool,
    /// How dates are written, as for `strftime`.
    pub date_format: Option<String>,
    /// The texts that are null beside the empty one. If there is any, no others are detected.
    pub nulls: Vec<String>,
    /// Types of some columns.
    pub schema: Option<Schema>,
    /// In place of [`ROW_BYTES_MAX`].
    pub row_bytes_max: Option<usize>,
    /// Bytes of large Parquet pages that are held at once; `None` = 100 MiB.
    pub page_memory_max: Option<u64>,
    /// Folders such as `year=2024` do not become columns.
    pub no_partitions: bool,
}

impl ReadOptions {
    /// The first flag that was given and that only delimited text has a use for.
    #[must_use]
    pub fn delimited_flag(&self) -> Option<&'static str> {
        let flags = [
            ("--delimiter", self.delimiter.is_some()),
            ("--no-header", self.no_header),
            ("--header", self.header),
            ("--units-row", self.units_row.is_some()),
            ("--total-rows", self.total_rows.is_some()),
            ("--multiline", self.multiline),
            ("--trim", self.trim),
            ("--decimal-comma", self.decimal_comma),
            ("--decimal-point", self.decimal_point),
        ];
        flags.into_iter().find(|(_, is_given)| *is_given).map(|(flag, _)| flag)
    }

    /// Refuses a flag that a file of this format would ignore.
    fn check_format(&self, format: Format, name: &Path) -> Result<(), ReadError> {
        let is_text = matches!(format, Format::Delimited | Format::Json);
        let is_typed = format == Format::Chunks;
        let flags = [
            (self.delimited_flag().filter(|_| format != Format::Delimited), "CSV and TSV"),
            (self.skip_rows.filter(|_| !is_text).and(Some("--skip-rows")), "text files"),
            (self.encoding.as_ref().filter(|_| !is_text).and(Some("--encoding")), "text files"),
            (self.page_memory_max.filter(|_| format != Format::Parquet).and(Some("--page-memory-max")), "Parquet"),
            (self.date_format.as_ref().filter(|_| is_typed).and(Some("--date-format")), "the original file"),
            (self.schema.as_ref().filter(|_| is_typed).and(Some("--schema")), "the original file"),
            (self.nulls.first().filter(|_| is_typed).and(Some("--null")), "the original file"),
        ];
        let Some((flag, kind)) = flags.into_iter().find_map(|(flag, kind)| Some((flag?, kind))) else { return Ok(()) };
        Err(ReadError::Option(format!("{flag} is for {kind}, not for {}: leave it out", name.display())))
    }

    fn is_nan_null(&self) -> bool {
        self.nulls.iter().any(|null| null == "NaN")
    }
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
    /// An option is invalid, does not apply to the file, or is needed to read one of its columns.
    #[error("{0}")]
    Option(String),
}

impl ReadError {
    pub(crate) fn row(line: u64, message: impl Into<String>) -> ReadError {
        LoadError::Row { line, message: message.into() }.into()
    }

    /// Names the file, which is one of several, unless the error does.
    fn in_file(self, path: &Path) -> ReadError {
        match self {
            ReadError::Load(error @ LoadError::Row { .. }) => {
                ReadError::Unreadable { path: path.to_owned(), problem: error.to_string() }
            }
            error => error,
        }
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

/// Something about a file that loses nothing, but that its user may not expect.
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
    Json(Box<json::Objects>),
    Parquet(Box<parquet::Objects>),
    Chunks(Option<Buffer>),
}

impl Rows {
    /// Opens one file. Returns its size too, unless it is a pipe.
    fn open(path: &Path, options: &ReadOptions, bytes_read: &Arc<AtomicU64>) -> Result<(Rows, Option<u64>), ReadError> {
        let bytes_before = bytes_read.load(Ordering::Relaxed);
        let Input { buffer, format, bytes_total } = Input::open(path, options, bytes_read.clone())?;
        options.check_format(format, &buffer.name)?;
        let rows = match format {
            Format::Delimited => Rows::Delimited(Box::new(Delimited::open(buffer, options)?)),
            Format::Json => Rows::Json(Box::new(json::Objects::open(buffer, options))),
            Format::Parquet => {
                // Its progress is counted in rows, not in the bytes that detected the format.
                bytes_read.store(bytes_before, Ordering::Relaxed);
                Rows::Parquet(Box::new(parquet::Objects::open(path, bytes_total, options, bytes_read.clone())?))
            }
            Format::Chunks => Rows::Chunks(Some(buffer)),
        };
        Ok((rows, bytes_total))
    }

    fn format(&self) -> Format {
        match self {
            Rows::Delimited(_) => Format::Delimited,
            Rows::Json(_) => Format::Json,
            Rows::Parquet(_) => Format::Parquet,
            Rows::Chunks(_) => Format::Chunks,
        }
    }

    fn columns(&self) -> &[String] {
        match self {
            Rows::Delimited(rows) => &rows.dialect.columns,
            Rows::Parquet(rows) => &rows.columns,
            Rows::Json(_) | Rows::Chunks(_) => &[],
        }
    }

    fn columns_with(&self, partitions: &[Partition]) -> Vec<String> {
        let added = partitions.iter().map(|partition| &partition.name).filter(|_| self.format() != Format::Json);
        self.columns().iter().chain(added).cloned().collect()
    }

    fn next(&mut self, path: &Path) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        match self {
            Rows::Delimited(rows) => rows.next(),
            Rows::Json(rows) => rows.next(),
            Rows::Parquet(rows) => rows.next(),
            Rows::Chunks(_) => {
                let problem = "holds the columns that --keep wrote, not rows: use the original file".to_owned();
                Err(ReadError::Unreadable { path: path.to_owned(), problem })
            }
        }
    }
}

/// Which top-level columns of Parquet files are read.
type Projection = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// An open file, or the files of a folder or a glob one after the other.
pub struct Reader {
    /// As it was given.
    path: PathBuf,
    /// At least one.
    files: Vec<PathBuf>,
    /// The index of the file that `rows` reads.
    current: usize,
    options: ReadOptions,
    rows: Rows,
    projection: Option<Projection>,
    partitioning: Partitioning,
    /// Of the current file.
    partitions: Vec<Partition>,
    /// Those of the current file, and then its partitions.
    columns: Vec<String>,
    /// A copy of the current row, if there are several files: the next file may have to be opened first.
    cells: Cells,
    object: String,
    bytes_total: Option<u64>,
    bytes_read: Arc<AtomicU64>,
}

impl Reader {
    /// Opens a file, the files of a folder or a glob, or stdin for `-`, and reads the header.
    ///
    /// # Errors
    /// It cannot be read, is of an unknown kind, or an option does not apply to it.
    pub fn open(path: &Path, options: &ReadOptions) -> Result<Reader, ReadError> {
        let mut options = options.clone();
        options.date_format = options.date_format.as_deref().map(profile::checked_date_format).transpose()?;
        let files = files::expand(path)?.unwrap_or_else(|| vec![path.to_owned()]);
        let bytes_read = Arc::default();
        let (rows, first_bytes) = Rows::open(&files[0], &options, &bytes_read)?;
        if files.len() > 1 && rows.format() == Format::Chunks {
            let problem = "chunk files are read one at a time: name one".to_owned();
            return Err(ReadError::Unreadable { path: path.to_owned(), problem });
        }
        let other_bytes: u64 = files[1..].iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        let partitioning = if options.no_partitions { Partitioning::none() } else { Partitioning::of(path, &files) };
        let partitions = partitioning.of_file(&files[0], rows.columns());
        Ok(Reader {
            path: path.to_owned(),
            columns: rows.columns_with(&partitions),
            partitioning,
            partitions,
            files,
            current: 0,
            options,
            rows,
            projection: None,
            cells: Cells::default(),
            object: String::new(),
            bytes_total: first_bytes.map(|bytes| bytes + other_bytes),
            bytes_read,
        })
    }

    /// What the file holds.
    #[must_use]
    pub fn format(&self) -> Format {
        self.rows.format()
    }

    /// The column names that are known before the rows: none for JSON.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The files that it reads, in order.
    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    pub(crate) fn options(&self) -> &ReadOptions {
        &self.options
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
        if self.files.len() == 1 && self.partitions.is_empty() {
            return self.rows.next(&self.files[0]);
        }
        loop {
            let path = &self.files[self.current];
            let Some((line, record)) = self.rows.next(path).map_err(|error| error.in_file(path))? else {
                if self.current + 1 == self.files.len() {
                    return Ok(None);
                }
                self.open_next()?;
                continue;
            };
            let in_file = |problem: &str| format!("{problem} (in {})", path.display());
            let record = match record {
                Record::Cells(cells) => {
                    self.cells.clone_from(cells);
                    self.partitions.iter().for_each(|partition| self.cells.push(&partition.cell));
                    Record::Cells(&self.cells)
                }
                Record::Object(text) => {
                    text.clone_into(&mut self.object);
                    self.partitions.iter().for_each(|partition| partition.add_to(&mut self.object));
                    Record::Object(&self.object)
                }
                Record::Ragged { cells, columns, hint, text } => Record::Bad {
                    problem: in_file(&format!("{cells} cells, where the header has {columns}{hint}")),
                    text,
                },
                Record::Bad { problem, text } => Record::Bad { problem: in_file(&problem), text },
            };
            return Ok(Some((line, record)));
        }
    }

    fn open_next(&mut self) -> Result<(), ReadError> {
        let path = &self.files[self.current + 1];
        let (mut rows, _) = Rows::open(path, &self.options, &self.bytes_read).map_err(|error| error.in_file(path))?;
        let first = self.files[0].display();
        let unreadable = |problem| Err(ReadError::Unreadable { path: path.clone(), problem });
        if rows.format() != self.format() {
            return unreadable(format!(
                "has another format than {first}: name the files of one, as in 'DIR/*.parquet'"
            ));
        }
        let partitions = self.partitioning.of_file(path, rows.columns());
        let columns = rows.columns_with(&partitions);
        if rows.format() == Format::Delimited && columns != self.columns {
            return unreadable(format!("has another header than {first}: read files with the same columns together"));
        }
        if let (Rows::Parquet(rows), Some(projection)) = (&mut rows, &self.projection) {
            rows.project(projection);
        }
        self.partitions = partitions;
        self.columns = columns;
        self.rows = rows;
        self.current += 1;
        Ok(())
    }

    /// The error for a line of the current file.
    pub(crate) fn error_in(&self, line: u64, problem: &dyn std::fmt::Display) -> ReadError {
        let error = ReadError::row(line, problem.to_string());
        if self.files.len() > 1 { error.in_file(&self.files[self.current]) } else { error }
    }

    /// The file that is being read, unless it is the only one.
    pub(crate) fn file_among_several(&self) -> Option<&Path> {
        (self.files.len() > 1).then(|| self.files[self.current].as_path())
    }

    /// What was noticed in the header.
    pub(crate) fn warning(&self) -> Option<Warning> {
        let Rows::Delimited(rows) = &self.rows else { return None };
        Some(Warning { column: None, message: rows.dialect.warning.clone()? })
    }

    /// The types that Parquet files declare. A column that they disagree on is typed by its values.
    pub(crate) fn declarations(&self) -> Result<BTreeMap<String, Declaration>, ReadError> {
        let Rows::Parquet(first) = &self.rows else { return Ok(BTreeMap::new()) };
        let mut declarations = first.declarations();
        for path in &self.files[1..] {
            let opened = Rows::open(path, &self.options, &Arc::default()).map_err(|error| error.in_file(path))?;
            let (Rows::Parquet(rows), _) = opened else { continue };
            for (name, declaration) in rows.declarations() {
                let known = declarations.entry(name).or_insert(declaration);
                if *known != declaration {
                    *known = Declaration::Values;
                }
            }
        }
        Ok(declarations)
    }

    /// The type of each column of delimited text, without consuming a row. All rows are read once more for this, so a
    /// pipe is copied to a temporary file.
    ///
    /// # Errors
    /// The file cannot be read to its end, a column has two readings, or the schema declares one that is not there.
    pub fn infer_types(&mut self) -> Result<(Vec<ColumnType>, Vec<Warning>), ReadError> {
        let mut profiles = self.profiles()?;
        let Rows::Delimited(rows) = &mut self.rows else { return Ok(Default::default()) };
        let mut observe = |line: u64, record: Record<'_>| {
            if let Record::Cells(cells) = record {
                profiles.iter_mut().zip(cells.iter()).for_each(|(profile, cell)| profile.observe(cell, line));
            }
        };
        if self.bytes_total.is_some() {
            let mut second = Reader::open(&self.path, &self.options)?;
            while let Some((line, record)) = second.next_record()? {
                observe(line, record);
            }
        } else {
            rows.buffer.record()?;
            while let Some((line, record)) = rows.next()? {
                observe(line, record);
            }
            rows.buffer.replay()?;
        }
        let mut types = Vec::new();
        let mut warnings: Vec<Warning> = self.warning().into_iter().collect();
        for inference in inference::infer(&profiles)? {
            if let Some(ambiguity) = inference.ambiguity {
                return Err(ReadError::Option(ambiguity));
            }
            types.push(inference.column);
            warnings.extend(inference.warning);
        }
        Ok((types, warnings))
    }

    /// An empty profile for each column of delimited text.
    pub(crate) fn profiles(&self) -> Result<Vec<Profile>, ReadError> {
        let Rows::Delimited(rows) = &self.rows else { return Ok(Vec::new()) };
        let is_there = |name: &str| self.columns().iter().any(|column| column.eq_ignore_ascii_case(name));
        let mut declared = self.options.schema.iter().flat_map(Schema::fields);
        let absent =
            declared.find(|field| field.origin != crate::schema::ColumnSource::Field || !is_there(&field.name));
        if let Some(field) = absent {
            let there = escaped(&self.columns().join(", "), 2_000);
            return Err(LoadError::NoColumn { column: field.name.clone(), there }.into());
        }
        let options = Arc::new(self.options.clone());
        Ok(self
            .columns()
            .iter()
            .map(|name| Profile::new(name, options.clone(), rows.dialect.syntax.delimiter))
            .collect())
    }

    /// Allows it to leave out the columns for which `is_wanted` is false.
    pub(crate) fn project(&mut self, is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static) {
        if let Rows::Parquet(rows) = &mut self.rows {
            rows.project(&is_wanted);
        }
        self.projection = Some(Box::new(is_wanted));
    }

    /// The bytes of a chunk file.
    pub(crate) fn take_chunks(&mut self) -> Option<impl Read + use<>> {
        if let Rows::Chunks(buffer) = &mut self.rows { buffer.take().map(Buffer::into_reader) } else { None }
    }
}
