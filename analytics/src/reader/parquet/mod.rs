//! Parquet input: each row becomes the JSON object that `import` stores, so that it means the same either way.
//!
//! ```text
//!   pages, within a budget ─▶ column: levels and values, one at a time ─▶ assembly ─▶ JSON, up to the limit of a row
//! ```
//!
//! The library decompresses pages and decodes values. Its record reader is not used, because it expands a whole row
//! before the size can be checked, and a few bytes of a dictionary or a run can stand for gigabytes.

mod assembly;
mod column;
mod delta;
mod json;
mod levels;
mod pages;
mod types;

use super::{LoadError, ROW_BYTES_MAX, ReadError, ReadOptions, Record};
use crate::{
    keyspace::typing::Declaration,
    text::{escaped, quoted},
};
use assembly::Node;
use column::Column;
use json::RowText;
use pages::PageBudget;
use parquet::{
    basic::ConvertedType,
    errors::ParquetError,
    file::metadata::{ParquetMetaData, ParquetMetaDataReader},
    schema::types::{Type, TypePtr},
};
use std::{
    collections::BTreeMap,
    fs::File,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use types::{Durations, declare, fields_of};

/// Bytes of large pages that are held at once, by default.
const PAGE_MEMORY_MAX: u64 = 100 << 20;

/// The rows of a Parquet file.
pub struct Objects {
    path: PathBuf,
    pub columns: Vec<String>,
    /// The columns that are read.
    schema: Type,
    durations: Durations,
    file: Arc<File>,
    metadata: ParquetMetaData,
    page_memory_max: u64,
    is_nan_null: bool,
    /// The row groups that have been opened.
    groups: usize,
    group: Option<RowGroup>,
    row: u64,
    bytes_per_row: f64,
    bytes_read: Arc<AtomicU64>,
    text: RowText,
}

/// The row group that is being read.
struct RowGroup {
    root: Node,
    columns: Vec<Column>,
    rows_left: i64,
}

/// The library panics on some damaged files.
fn guarded<T>(path: &Path, read: impl FnOnce() -> parquet::errors::Result<T>) -> Result<T, ReadError> {
    let why = match catch_unwind(AssertUnwindSafe(read)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(ParquetError::General(message))) => escaped(&message, 300),
        Ok(Err(error)) => escaped(&error.to_string(), 200),
        Err(_) => "it is damaged".to_owned(),
    };
    Err(ReadError::Unreadable { path: path.to_owned(), problem: format!("cannot be read as Parquet: {why}") })
}

fn damaged(what: &str) -> ParquetError {
    ParquetError::General(format!("it is damaged: {what}"))
}

impl Objects {
    pub fn open(
        path: &Path,
        bytes: Option<u64>,
        options: &ReadOptions,
        bytes_read: Arc<AtomicU64>,
    ) -> Result<Objects, ReadError> {
        let problem = "Parquet is read from its end, which a pipe does not allow: name the file".to_owned();
        let bytes = bytes.ok_or(ReadError::Unreadable { path: path.to_owned(), problem })?;
        let file = File::open(path).map_err(|error| LoadError::File { path: path.to_owned(), error })?;
        let metadata = guarded(path, || ParquetMetaDataReader::new().parse_and_finish(&file))?;
        let schema = metadata.file_metadata().schema().clone();
        Ok(Objects {
            path: path.to_owned(),
            columns: fields_of(Some(&schema)).iter().map(|field| field.name().to_owned()).collect(),
            schema,
            durations: Durations::of(metadata.file_metadata()),
            file: Arc::new(file),
            bytes_per_row: bytes as f64 / metadata.file_metadata().num_rows().max(1) as f64,
            metadata,
            page_memory_max: options.page_memory_max.unwrap_or(PAGE_MEMORY_MAX),
            is_nan_null: options.is_nan_null(),
            groups: 0,
            group: None,
            row: 0,
            bytes_read,
            text: RowText::default(),
        })
    }

    /// The declared type of each column that is read.
    pub fn declarations(&self) -> BTreeMap<String, Declaration> {
        let mut columns = BTreeMap::new();
        declare(&self.schema, "", &self.durations, &mut columns);
        columns
    }

    pub fn project(&mut self, is_wanted: impl Fn(&str) -> bool) {
        let all = fields_of(Some(&self.schema));
        let mut fields: Vec<TypePtr> = all.iter().filter(|field| is_wanted(field.name())).cloned().collect();
        // Rows are counted through some column.
        fields.extend(all.first().filter(|_| fields.is_empty()).cloned());
        if let Ok(schema) = Type::group_type_builder(self.schema.name()).with_fields(fields).build() {
            self.schema = schema;
        }
    }

    pub fn next(&mut self) -> Result<Option<(u64, Record<'_>)>, ReadError> {
        let group = loop {
            match &mut self.group {
                Some(group) if group.rows_left > 0 => break group,
                _ if self.groups == self.metadata.num_row_groups() => return Ok(None),
                _ => self.open_group()?,
            }
        };
        group.rows_left -= 1;
        self.row += 1;
        let bytes_until = |row: u64| (row as f64 * self.bytes_per_row) as u64;
        self.bytes_read.fetch_add(bytes_until(self.row) - bytes_until(self.row - 1), Ordering::Relaxed);
        self.text.clear();
        let written = guarded(&self.path, || group.root.write(&mut group.columns, &mut self.text));
        if self.text.is_too_long() {
            let problem = format!("the row is longer than the limit of {ROW_BYTES_MAX} bytes");
            return match written {
                Ok(()) => Ok(Some((self.row, Record::bad(problem, self.text.bytes())))),
                Err(_) => Err(ReadError::row(self.row, problem)),
            };
        }
        written?;
        if let Some(name) = self.text.nan_column.as_ref().filter(|_| !self.is_nan_null) {
            let problem = format!("{} is NaN, which JSON does not have: --null NaN reads it as null", quoted(name));
            return Ok(Some((self.row, Record::bad(problem, self.text.bytes()))));
        }
        let text = str::from_utf8(self.text.bytes()).expect("JSON was written");
        Ok(Some((self.row, Record::Object(text))))
    }

    fn open_group(&mut self) -> Result<(), ReadError> {
        if let Some(name) = interval_in(&self.schema) {
            let problem = format!("the column {} is an INTERVAL, which is not read: cast it", quoted(name));
            return Err(ReadError::Unreadable { path: self.path.clone(), problem });
        }
        let metadata = self.metadata.row_group(self.groups);
        let descriptor = metadata.schema_descr();
        let wanted = fields_of(Some(&self.schema));
        let budget = Arc::new(PageBudget::new(self.page_memory_max));
        let open = || {
            let mut columns = Vec::new();
            for (index, chunk) in metadata.columns().iter().enumerate() {
                let top = descriptor.get_column_root_ptr(index);
                if wanted.iter().any(|field| Arc::ptr_eq(field, &top)) {
                    columns.push(Column::open(self.file.clone(), chunk, metadata.num_rows(), budget.clone())?);
                }
            }
            Ok(RowGroup { root: Node::root(&self.schema, &self.durations), columns, rows_left: metadata.num_rows() })
        };
        self.group = Some(guarded(&self.path, open)?);
        self.groups += 1;
        Ok(())
    }
}

fn interval_in(schema: &Type) -> Option<&str> {
    let is_interval = schema.get_basic_info().converted_type() == ConvertedType::INTERVAL;
    is_interval.then(|| schema.name()).or_else(|| fields_of(Some(schema)).iter().find_map(|field| interval_in(field)))
}
