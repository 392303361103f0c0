//! Parquet input: each row becomes the JSON object that `import` stores, so that it means the same either way.

use super::{
    LoadError, ROW_BYTES_MAX, ReadError, Record,
    parquet_types::{Durations, declare, element_of, fields_of},
};
use crate::{
    keyspace::typing::Declaration,
    logical::{DAY_MICROS, decimal_json, format_iso_interval},
    timestamp,
};
use parquet::{
    basic::{ConvertedType, LogicalType, TimeUnit},
    data_type::Decimal,
    file::reader::{FileReader as _, SerializedFileReader},
    record::{Field, reader::RowIter},
    schema::types::{Type, TypePtr},
};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs::File,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// The rows of a Parquet file.
pub struct Objects {
    path: PathBuf,
    pub columns: Vec<String>,
    /// The columns that are read.
    schema: Type,
    durations: Durations,
    /// Until the first row is read.
    file: Option<SerializedFileReader<File>>,
    rows: Option<RowIter<'static>>,
    row: u64,
    bytes_per_row: f64,
    bytes_read: Arc<AtomicU64>,
    text: String,
    pub warning: Option<String>,
}

/// The library panics on some damaged files.
fn guarded<T>(path: &Path, read: impl FnOnce() -> parquet::errors::Result<T>) -> Result<T, ReadError> {
    let why = match catch_unwind(AssertUnwindSafe(read)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => crate::text::escaped(&error.to_string(), 200),
        Err(_) => "it is damaged".to_owned(),
    };
    Err(ReadError::Unreadable { path: path.to_owned(), problem: format!("cannot be read as Parquet: {why}") })
}

impl Objects {
    pub fn open(path: &Path, bytes: Option<u64>, bytes_read: Arc<AtomicU64>) -> Result<Objects, ReadError> {
        let problem = "Parquet is read from its end, which a pipe does not allow: name the file".to_owned();
        let bytes = bytes.ok_or(ReadError::Unreadable { path: path.to_owned(), problem })?;
        let file = File::open(path).map_err(|error| LoadError::File { path: path.to_owned(), error })?;
        let file = guarded(path, || SerializedFileReader::new(file))?;
        let metadata = file.metadata().file_metadata();
        let schema = metadata.schema().clone();
        let durations = Durations::of(metadata);
        let bytes_per_row = bytes as f64 / metadata.num_rows().max(1) as f64;
        let columns = fields_of(Some(&schema)).iter().map(|field| field.name().to_owned()).collect();
        let path = path.to_owned();
        let text = String::new();
        Ok(Objects {
            path,
            columns,
            schema,
            durations,
            file: Some(file),
            rows: None,
            row: 0,
            bytes_per_row,
            bytes_read,
            text,
            warning: None,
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
        if let Some(file) = self.file.take() {
            if let Some(name) = interval_in(&self.schema) {
                let problem =
                    format!("the column {} is an INTERVAL, which is not read: cast it", crate::text::quoted(name));
                return Err(ReadError::Unreadable { path: self.path.clone(), problem });
            }
            let projection = Some(self.schema.clone());
            self.rows = Some(guarded(&self.path, || RowIter::from_file_into(Box::new(file)).project(projection))?);
        }
        let Some(row) = guarded(&self.path, || self.rows.as_mut().and_then(Iterator::next).transpose())? else {
            return Ok(None);
        };
        self.row += 1;
        let bytes_until = |row: u64| (row as f64 * self.bytes_per_row) as u64;
        self.bytes_read.fetch_add(bytes_until(self.row) - bytes_until(self.row - 1), Ordering::Relaxed);
        if let Some((name, _)) = row.get_column_iter().find(|(_, field)| self.warning.is_none() && is_nan(field)) {
            self.warning =
                Some(format!("NaN is read as null, first in {} of row {}", crate::text::quoted(name), self.row));
        }
        self.text.clear();
        write_json(&mut self.text, &Field::Group(row), Some(&self.schema), &self.durations);
        let record = match self.text.len() > ROW_BYTES_MAX {
            true => {
                Record::bad(format!("the row is longer than the limit of {ROW_BYTES_MAX} bytes"), self.text.as_bytes())
            }
            false => Record::Object(&self.text),
        };
        Ok(Some((self.row, record)))
    }
}

fn interval_in(schema: &Type) -> Option<&str> {
    let is_interval = schema.get_basic_info().converted_type() == ConvertedType::INTERVAL;
    is_interval.then(|| schema.name()).or_else(|| fields_of(Some(schema)).iter().find_map(|field| interval_in(field)))
}

fn is_nan(field: &Field) -> bool {
    match field {
        Field::Float16(number) => number.is_nan(),
        Field::Float(number) => number.is_nan(),
        Field::Double(number) => number.is_nan(),
        _ => false,
    }
}

fn write_string(out: &mut String, text: &str) {
    out.push_str(&serde_json::Value::from(text).to_string());
}

fn write_list<T>(
    out: &mut String,
    open: char,
    close: char,
    items: impl Iterator<Item = T>,
    write: impl Fn(&mut String, T),
) {
    out.push(open);
    for (index, item) in items.enumerate() {
        out.extend((index > 0).then_some(','));
        write(out, item);
    }
    out.push(close);
}

/// A timestamp, with nine digits after the point if it needs them.
fn nanos_text(nanos: i64) -> String {
    if nanos % 1_000 == 0 {
        return timestamp::format(nanos / 1_000);
    }
    let seconds = timestamp::format(nanos.div_euclid(1_000_000_000) * 1_000_000);
    format!("{}.{:09}Z", seconds.trim_end_matches('Z'), nanos.rem_euclid(1_000_000_000))
}

fn time_of_day(nanos: i64) -> String {
    if nanos == DAY_MICROS * 1_000 {
        return "24:00:00".to_owned();
    }
    nanos_text(nanos.rem_euclid(DAY_MICROS * 1_000))[11..].replace('Z', "")
}

/// The text of an integer that stands for a timestamp, a time or a duration; the library leaves those to its caller.
fn temporal_text(number: i64, leaf: &Type, durations: &Durations) -> Option<String> {
    match leaf.get_basic_info().logical_type_ref() {
        Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS => Some(nanos_text(number)),
        Some(LogicalType::Time(time)) if time.unit == TimeUnit::NANOS => Some(time_of_day(number)),
        _ => Some(format_iso_interval(i128::from(number) * durations.unit_nanos(leaf)?)),
    }
}

fn write_json(out: &mut String, field: &Field, schema: Option<&Type>, durations: &Durations) {
    let logical = schema.and_then(|schema| schema.get_basic_info().logical_type_ref());
    if let (Field::Long(number), Some(leaf)) = (field, schema)
        && let Some(text) = temporal_text(*number, leaf, durations)
    {
        return write_string(out, &text);
    }
    let mut plain = |number: &dyn std::fmt::Display| write!(out, "{number}").expect("a string takes any text");
    match field {
        Field::Null => plain(&"null"),
        _ if is_nan(field) => plain(&"null"),
        Field::Bool(flag) => plain(flag),
        Field::Byte(number) => plain(number),
        Field::Short(number) => plain(number),
        Field::Int(number) => plain(number),
        Field::Long(number) => plain(number),
        Field::UByte(number) => plain(number),
        Field::UShort(number) => plain(number),
        Field::UInt(number) => plain(number),
        Field::ULong(number) => plain(number),
        Field::Float16(number) => write_json(out, &Field::Float(number.to_f32()), None, durations),
        Field::Float(number) if number.is_finite() => plain(&format_args!("{number:?}")),
        Field::Double(number) if number.is_finite() => plain(&format_args!("{number:?}")),
        // JSON has no infinities; a query that computes with them reads them from text.
        Field::Float(number) => write_string(out, &number.to_string()),
        Field::Double(number) => write_string(out, &number.to_string()),
        Field::Decimal(decimal) => plain(&decimal_text(decimal)),
        Field::Str(text) => write_string(out, text),
        Field::Bytes(bytes) => write_string(out, &bytes_text(bytes.data(), logical == Some(&LogicalType::Uuid))),
        Field::Date(days) => {
            let (year, month, day) = timestamp::civil(i64::from(*days));
            write_string(out, &format!("{year:04}-{month:02}-{day:02}"));
        }
        Field::TimeMillis(millis) => write_string(out, &time_of_day(i64::from(*millis) * 1_000_000)),
        Field::TimeMicros(micros) => write_string(out, &time_of_day(micros.saturating_mul(1_000))),
        Field::TimestampMillis(millis) => write_string(out, &timestamp::format(millis.saturating_mul(1_000))),
        Field::TimestampMicros(micros) => write_string(out, &timestamp::format(*micros)),
        Field::Group(row) => {
            write_list(out, '{', '}', row.get_column_iter().enumerate(), |out, (index, (name, field))| {
                write_string(out, name);
                out.push(':');
                write_json(out, field, fields_of(schema).get(index).map(|field| &**field), durations);
            })
        }
        Field::ListInternal(list) => write_list(out, '[', ']', list.elements().iter(), |out, it| {
            write_json(out, it, schema.and_then(element_of), durations)
        }),
        Field::MapInternal(map) => write_list(out, '{', '}', map.entries().iter(), |out, (key, value)| {
            write_string(out, &if let Field::Str(text) = key { text.clone() } else { key.to_string() });
            out.push(':');
            write_json(out, value, fields_of(schema.and_then(element_of)).get(1).map(|field| &**field), durations);
        }),
    }
}

/// Bytes as text, with `\xNN` for what is not UTF-8.
fn bytes_text(bytes: &[u8], is_uuid: bool) -> String {
    if let (Ok(bytes), true) = (bytes.try_into(), is_uuid) {
        let hex = format!("{:032x}", u128::from_be_bytes(bytes));
        return [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
    }
    bytes.utf8_chunks().map(|chunk| format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())).collect()
}

fn decimal_text(decimal: &Decimal) -> String {
    let sign = if decimal.data().first().is_some_and(|byte| *byte >= 0x80) { -1 } else { 0 };
    let shift = |sum: i128, byte: &u8| sum.checked_mul(256)?.checked_add(i128::from(*byte));
    let scale = decimal.scale().clamp(0, 100) as u8;
    let Some(unscaled) = decimal.data().iter().try_fold(sign, shift) else {
        return format!("\"{}\"", Field::Decimal(decimal.clone()));
    };
    decimal_json(unscaled, scale)
}
