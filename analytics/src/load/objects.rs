//! Collects the columns of JSON and Parquet files. Their values are stored and typed as those of a keyspace are.

use super::{columns::Collection, dataset::FileColumn, lines::Lines};
use crate::{
    intern::TextInterner,
    keyspace::{
        decode::{Datum, NAME_BYTES_MAX, convert, infer},
        field::{FieldBuilder, StoredField},
        shapes::{Shape, beginning},
        typing::Declaration,
    },
    limits::CHUNK_ROWS,
    logical::{DAY_MICROS, LogicalType},
    reader::{
        LoadError, ROW_BYTES_MAX, ReadError, ReadOptions, Reader, Record, Warning, for_each_field, profile::parse_date,
    },
    schema::{COLUMNS_MAX, SchemaError},
    text::quoted,
    value::Value,
};
use std::{collections::BTreeMap, ops::Range};

/// One field of the objects.
struct Collected {
    column: FileColumn,
    is_wanted: bool,
    builder: FieldBuilder,
    /// Where its JSON text lies in the current row; empty if it is absent.
    span: Range<usize>,
}

struct Collector<'a, W> {
    options: ReadOptions,
    declared: BTreeMap<String, Declaration>,
    is_wanted: &'a W,
    names: TextInterner,
    name_bytes: usize,
    columns: Vec<Collected>,
    /// The size of each sealed chunk.
    chunks: Vec<usize>,
    /// Rows since the last of them.
    rows: usize,
    /// The columns that the current row has.
    found: Vec<usize>,
    is_over_limit: bool,
    has_formatted_dates: bool,
}

/// Reads all rows, and keeps the values of the fields for which `is_wanted` holds.
pub fn collect(reader: &mut Reader, is_wanted: &impl Fn(&str) -> bool) -> Result<Collection, ReadError> {
    let mut collector = Collector {
        options: reader.options().clone(),
        declared: reader.declarations()?,
        is_wanted,
        names: TextInterner::default(),
        name_bytes: 0,
        columns: Vec::new(),
        chunks: Vec::new(),
        rows: 0,
        found: Vec::new(),
        is_over_limit: false,
        has_formatted_dates: false,
    };
    for name in reader.columns() {
        collector.index_of(name);
    }
    let mut lines = Lines::default();
    while !collector.is_over_limit
        && let Some((line, record)) = reader.next_record()?
    {
        match record {
            Record::Object(text) => collector.push(line, text).map_err(|error| reader.error_in(line, &error))?,
            Record::Bad { problem, .. } => return Err(ReadError::row(line, problem)),
            Record::Cells(_) | Record::Ragged { .. } => unreachable!("only delimited text has cells"),
        }
        lines.push(line, reader);
    }
    if collector.is_over_limit {
        if collector.columns.len() < COLUMNS_MAX {
            let problem = format!("the names of the fields exceed {ROW_BYTES_MAX} bytes: select some by name");
            return Err(ReadError::Option(problem));
        }
        return Err(LoadError::from(SchemaError::TooMany(collector.columns.len().max(COLUMNS_MAX + 1))).into());
    }
    let has_rows = collector.rows > 0 || !collector.chunks.is_empty();
    if let Some(format) = collector.options.date_format.as_ref().filter(|_| has_rows && !collector.has_formatted_dates)
    {
        let problem = format!("--date-format {} fits no column: correct it, or leave it out", quoted(format));
        return Err(ReadError::Option(problem));
    }
    Ok(collector.finish(lines))
}

impl<W: Fn(&str) -> bool> Collector<'_, W> {
    /// `None` if there is no room for a new column.
    fn index_of(&mut self, name: &str) -> Option<usize> {
        if let Some(index) = self.names.find(name) {
            return Some(index as usize);
        }
        // Names that are not wanted are kept for suggestions only, and leave room for the others.
        let is_wanted = (self.is_wanted)(name);
        // Each row could otherwise add a name of many megabytes.
        let is_too_long = name.len() > NAME_BYTES_MAX && self.name_bytes + name.len() > ROW_BYTES_MAX;
        if is_too_long || self.columns.len() >= if is_wanted { COLUMNS_MAX } else { COLUMNS_MAX / 4 } {
            self.is_over_limit |= is_wanted;
            return None;
        }
        self.name_bytes += name.len();
        let in_schema = self.options.schema.as_ref().and_then(|schema| Some(schema.logical(schema.find(name)?)));
        let in_file = self.declared.get(name).copied().unwrap_or(Declaration::Values);
        let is_reread = in_file == Declaration::Strings && self.options.date_format.is_some();
        let declaration = in_schema.map_or(if is_reread { Declaration::Values } else { in_file }, Declaration::Fixed);
        let fields = self.chunks.iter().map(|_| StoredField::default()).collect();
        let column = FileColumn::new(name, declaration, fields);
        self.columns.push(Collected { column, is_wanted, builder: FieldBuilder::default(), span: 0..0 });
        Some(self.names.intern(name) as usize)
    }

    fn push(&mut self, line: u64, text: &str) -> Result<(), serde_json::Error> {
        for_each_field(text, |name, json| {
            if let Some(format) = self.options.date_format.as_ref().filter(|_| !self.has_formatted_dates) {
                self.has_formatted_dates = iso_date(json, format).is_some();
            }
            let Some(index) = self.index_of(name).filter(|index| self.columns[*index].is_wanted) else { return };
            let start = json.as_ptr().addr() - text.as_ptr().addr();
            let earlier = std::mem::replace(&mut self.columns[index].span, start..start + json.len());
            if earlier.is_empty() {
                self.found.push(index);
            } else if earlier.start != start && name.contains('.') {
                self.columns[index].builder.set(self.rows, Datum::Ambiguous);
            }
        })?;
        while let Some(index) = self.found.pop() {
            let span = std::mem::take(&mut self.columns[index].span);
            self.set(index, line, &text[span]);
        }
        self.rows += 1;
        if self.rows == CHUNK_ROWS {
            self.seal();
        }
        Ok(())
    }

    fn set(&mut self, index: usize, line: u64, json: &str) {
        let Collected { column, builder, .. } = &mut self.columns[index];
        let row = self.rows;
        let content = json.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        if self.options.nulls.iter().any(|null| null == content.unwrap_or(json)) {
            return builder.set(row, Datum::Null);
        }
        let takes_dates = matches!(
            column.declaration,
            Declaration::Values | Declaration::Fixed(LogicalType::Date | LogicalType::Timestamp)
        );
        let format = self.options.date_format.as_deref().filter(|_| takes_dates && content.is_some());
        let date = format.and_then(|format| iso_date(json, format));
        let json = date.as_deref().unwrap_or(json);
        column.has_fields |= json.starts_with('{') && json != "{}";
        column.has_values |= !json.starts_with(['{', 'n']);
        let report = &mut column.report;
        let set = |datum: Datum<'_>| {
            if let Datum::Misfit(text) = datum {
                report.malformed += 1;
                report.first_malformed.get_or_insert_with(|| (line, beginning(text).to_owned()));
            }
            builder.set(row, datum);
        };
        match column.declaration {
            Declaration::Fixed(logical) => convert(json, logical, set),
            _ => infer(json, usize::MAX, set),
        }
    }

    fn seal(&mut self) {
        for collected in &mut self.columns {
            collected.column.fields.push(std::mem::take(&mut collected.builder).finish(self.rows));
        }
        self.chunks.push(std::mem::take(&mut self.rows));
    }

    fn finish(mut self, lines: Lines) -> Collection {
        if self.rows > 0 {
            self.seal();
        }
        let mut warnings = Vec::new();
        let mut warn = |message| warnings.push(Warning { column: None, message });
        for field in self.options.schema.clone().iter().flat_map(|schema| schema.fields()) {
            if !self.names.texts().iter().any(|name| name.eq_ignore_ascii_case(&field.name)) {
                warn(format!("--schema declares {}, which no row has", quoted(&field.name)));
                self.index_of(&field.name);
            }
        }
        let rows: usize = self.chunks.iter().sum();
        let mut columns: Vec<FileColumn> = self.columns.into_iter().map(|collected| collected.column).collect();
        for column in &mut columns {
            let is_declared = self.options.schema.as_ref().is_some_and(|schema| schema.find(&column.name).is_some());
            if !is_declared {
                column.narrow(&self.chunks);
            }
            let values = column.shapes(&[]).count_if(|shape| shape <= Shape::Misfit);
            column.report.missing = rows as u64 - values;
        }
        Collection { columns, chunks: self.chunks, lines, warnings }
    }
}

/// A JSON string in `format`, as one in ISO 8601.
fn iso_date(json: &str, format: &str) -> Option<String> {
    let text: String = serde_json::from_str(json).ok()?;
    let micros = parse_date(&text, format)?;
    let logical =
        if text.contains(':') || micros % DAY_MICROS != 0 { LogicalType::Timestamp } else { LogicalType::Date };
    Some(format!("\"{}\"", logical.text(&Value::Timestamp(micros))))
}
