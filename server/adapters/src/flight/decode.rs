//! Decodes uploaded Arrow record batches into keys and values, or into the parameters of a statement.
//!
//! Arrow's own reader panics on buffers and types that it does not expect, so this reads the verified flatbuffers.
//!
//! **Invariant.** No input makes it panic, and the work for a row is bounded by the size limit of a value.

use super::command::{Load, shown};
use arrow_ipc::{self as ipc, DateUnit, Precision, TimeUnit};
use bytes::Bytes;
use kvorum_analytics::{
    keyspace::{KEY_COLUMN, VALUE_COLUMN},
    timestamp,
};
use std::{io::Write as _, ops::Range};

/// Fields of a schema, nested ones included.
const FIELDS_MAX: usize = 4_096;

const NAME_BYTES_MAX: usize = 1_024;

/// The years 0 to 9999, in microseconds.
const TIMESTAMPS: Range<i128> = -62_167_219_200_000_000..253_402_300_800_000_000;

const SECOND_NANOS: i128 = 1_000_000_000;
const DAY_NANOS: i128 = 86_400 * SECOND_NANOS;

/// Why an upload cannot be stored.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum DecodeError {
    #[error("is not a valid Arrow stream")]
    Corrupt,
    #[error("is compressed or big-endian: send it uncompressed and little-endian")]
    Encoding,
    #[error("has more than {FIELDS_MAX} fields, or a name of more than {NAME_BYTES_MAX} bytes")]
    SchemaTooLarge,
    #[error("has the column `{0}`, whose type cannot be stored: cast it to a number, boolean, timestamp or string")]
    Type(String),
    #[error("has the column `{column}` of the extension type `{extension}`, which cannot be stored: make it a string")]
    Extension { column: String, extension: String },
    #[error("has no column `{0}` of strings, binaries or integers: add it, or name the column of the keys with `key`")]
    NoKey(String),
    #[error("must have only the columns `key` and `value`, of strings or binaries, because the load is raw")]
    NotRaw,
    #[error("has a row whose {0} is null")]
    Null(&'static str),
    #[error("has a value that JSON cannot hold: {0}")]
    NotJson(&'static str),
    #[error("has a row of more than value_bytes_max ({0} bytes)")]
    TooLarge(usize),
    #[error("has more than one row: run the statement once for each, or pass a list to `IN ?`")]
    ManyRows,
    #[error("has more than statement_bytes_max ({0} bytes): split it into several queries")]
    ParametersTooLarge(usize),
}

type Result<T> = std::result::Result<T, DecodeError>;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Null,
    Bool,
    /// A boolean in a whole byte.
    ByteBool,
    Integer {
        bytes: usize,
        is_signed: bool,
    },
    Float {
        bytes: usize,
    },
    Decimal {
        scale: usize,
    },
    /// A signed count of `nanos` since 1970.
    Timestamp {
        bytes: usize,
        nanos: i128,
    },
    /// A count of `nanos` since midnight.
    TimeOfDay {
        bytes: usize,
        nanos: i128,
    },
    /// A signed 64-bit count of `nanos`.
    Duration {
        nanos: i128,
    },
    Uuid,
    /// Strings or binaries, with offsets of this size.
    Text {
        offset_bytes: usize,
    },
    TextView,
    List {
        offset_bytes: usize,
    },
    Struct,
}

#[derive(Debug)]
struct Field {
    name: String,
    /// The name as JSON, with its colon.
    label: String,
    kind: Kind,
    children: Vec<Field>,
}

impl Field {
    fn new(field: ipc::Field<'_>, count: &mut usize) -> Result<Field> {
        *count += 1;
        let name = field.name().unwrap_or_default().to_owned();
        if *count > FIELDS_MAX || name.len() > NAME_BYTES_MAX {
            return Err(DecodeError::SchemaTooLarge);
        }
        if field.dictionary().is_some() {
            return Err(DecodeError::Type(shown(&name)));
        }
        let kind = match extension_of(&field) {
            None => kind_of(&field).ok_or_else(|| DecodeError::Type(shown(&name)))?,
            Some(extension) => extension_kind(extension, &field)
                .ok_or_else(|| DecodeError::Extension { column: shown(&name), extension: shown(extension) })?,
        };
        let children = field.children().into_iter().flatten().map(|child| Field::new(child, count));
        let children: Vec<Field> = children.collect::<Result<_>>()?;
        match (kind, children.len()) {
            (Kind::List { .. }, 0 | 2..) => Err(DecodeError::Corrupt),
            _ => Ok(Field { label: format!("{}:", serde_json::Value::from(name.as_str())), name, kind, children }),
        }
    }

    fn is_text(&self) -> bool {
        matches!(self.kind, Kind::Text { .. } | Kind::TextView)
    }

    fn can_be_key(&self) -> bool {
        self.is_text() || matches!(self.kind, Kind::Integer { .. } | Kind::Uuid)
    }
}

fn extension_of<'a>(field: &ipc::Field<'a>) -> Option<&'a str> {
    field.custom_metadata()?.iter().find(|entry| entry.key() == Some("ARROW:extension:name"))?.value()
}

/// Strings, lists and structs can be read without their extension type. Numbers and bytes cannot: pandas stores the
/// month 2024-01 as 648.
fn extension_kind(extension: &str, field: &ipc::Field<'_>) -> Option<Kind> {
    match (extension, kind_of(field)) {
        ("arrow.uuid", _) if field.type_as_fixed_size_binary()?.byteWidth() == 16 => Some(Kind::Uuid),
        ("arrow.bool8", Some(Kind::Integer { bytes: 1, .. })) => Some(Kind::ByteBool),
        (_, nested @ Some(Kind::List { .. } | Kind::Struct)) => nested,
        (_, text) if matches!(field.type_type(), ipc::Type::Utf8 | ipc::Type::LargeUtf8 | ipc::Type::Utf8View) => text,
        _ => None,
    }
}

fn nanos_of(unit: TimeUnit) -> i128 {
    match unit {
        TimeUnit::SECOND => SECOND_NANOS,
        TimeUnit::MILLISECOND => 1_000_000,
        TimeUnit::MICROSECOND => 1_000,
        _ => 1,
    }
}

fn kind_of(field: &ipc::Field<'_>) -> Option<Kind> {
    Some(match field.type_type() {
        ipc::Type::Null => Kind::Null,
        ipc::Type::Bool => Kind::Bool,
        ipc::Type::Int => {
            let integer = field.type_as_int().filter(|it| [8, 16, 32, 64].contains(&it.bitWidth()))?;
            Kind::Integer { bytes: integer.bitWidth() as usize / 8, is_signed: integer.is_signed() }
        }
        ipc::Type::FloatingPoint => match field.type_as_floating_point()?.precision() {
            Precision::SINGLE => Kind::Float { bytes: 4 },
            Precision::DOUBLE => Kind::Float { bytes: 8 },
            _ => return None,
        },
        ipc::Type::Decimal => {
            let decimal =
                field.type_as_decimal().filter(|it| it.bitWidth() == 128 && (0..=38).contains(&it.scale()))?;
            Kind::Decimal { scale: decimal.scale() as usize }
        }
        ipc::Type::Date => match field.type_as_date()?.unit() {
            DateUnit::DAY => Kind::Timestamp { bytes: 4, nanos: DAY_NANOS },
            _ => Kind::Timestamp { bytes: 8, nanos: 1_000_000 },
        },
        ipc::Type::Timestamp => Kind::Timestamp { bytes: 8, nanos: nanos_of(field.type_as_timestamp()?.unit()) },
        ipc::Type::Time => {
            let time = field.type_as_time().filter(|it| [32, 64].contains(&it.bitWidth()))?;
            Kind::TimeOfDay { bytes: time.bitWidth() as usize / 8, nanos: nanos_of(time.unit()) }
        }
        ipc::Type::Duration => Kind::Duration { nanos: nanos_of(field.type_as_duration()?.unit()) },
        ipc::Type::Utf8 | ipc::Type::Binary => Kind::Text { offset_bytes: 4 },
        ipc::Type::LargeUtf8 | ipc::Type::LargeBinary => Kind::Text { offset_bytes: 8 },
        ipc::Type::Utf8View | ipc::Type::BinaryView => Kind::TextView,
        ipc::Type::List => Kind::List { offset_bytes: 4 },
        ipc::Type::LargeList => Kind::List { offset_bytes: 8 },
        ipc::Type::Struct_ => Kind::Struct,
        _ => return None,
    })
}

/// Where a row's value comes from.
#[derive(Clone, Copy, Debug)]
enum Value {
    /// The bytes of this column.
    Raw(usize),
    /// This column as JSON.
    Json(usize),
    /// An object of all columns but [`KEY_COLUMN`].
    Object,
}

/// The schema of an upload.
#[derive(Debug)]
pub struct Upload {
    fields: Vec<Field>,
    key: usize,
    value: Value,
    value_bytes_max: usize,
}

impl Upload {
    /// Reads the first message.
    pub fn new(header: &[u8], load: &Load, value_bytes_max: usize) -> Result<Upload> {
        let fields = read_fields(header)?;
        let find = |name: &str| fields.iter().position(|field| field.name == name);
        let key_name = load.key.as_deref().unwrap_or(if load.raw { "key" } else { KEY_COLUMN });
        let key = find(key_name).filter(|key| fields[*key].can_be_key());
        let key = key.ok_or_else(|| DecodeError::NoKey(shown(key_name)))?;
        let only_other = |name| find(name).filter(|index| fields.len() == 2 && *index != key);
        let value = if load.raw {
            Value::Raw(only_other("value").filter(|it| fields[*it].is_text()).ok_or(DecodeError::NotRaw)?)
        } else {
            only_other(VALUE_COLUMN).map_or(Value::Object, Value::Json)
        };
        Ok(Upload { fields, key, value, value_bytes_max })
    }

    /// Reads a later message. Returns its columns, and how many rows it claims to have.
    pub fn batch(&self, header: &[u8], body: &Bytes) -> Result<(Vec<Column>, usize)> {
        read_batch(&self.fields, header, body)
    }

    /// The key and the value of one row.
    pub fn row(&self, columns: &[Column], row: usize) -> Result<(Bytes, Bytes)> {
        let raw = |index: usize, what| match (&columns[index], self.fields[index].kind) {
            (column, _) if column.is_null(row)? => Err(DecodeError::Null(what)),
            (column, Kind::Integer { bytes, is_signed }) => {
                Ok(column.integer(row, bytes, is_signed)?.to_string().into())
            }
            (column, Kind::Uuid) => Ok(column.uuid(row)?.into()),
            (column, kind) => match column.text(row, kind)? {
                text if text.len() > self.value_bytes_max.max(kvorum_api::limits::KEY_BYTES_MAX) => {
                    Err(DecodeError::TooLarge(self.value_bytes_max))
                }
                // A copy, because a stored slice would keep the whole message in memory.
                text => Ok(Bytes::copy_from_slice(text)),
            },
        };
        let key = raw(self.key, "key")?;
        let mut json = Json { out: Vec::new(), bytes_max: self.value_bytes_max };
        match self.value {
            Value::Raw(index) => return Ok((key, raw(index, "value")?)),
            Value::Json(index) => json.value(&self.fields[index], &columns[index], row)?,
            Value::Object => json.object(self.fields.iter().zip(columns).filter(|it| it.0.name != KEY_COLUMN), row)?,
        }
        Ok((key, json.out.into()))
    }
}

/// The values of a statement's placeholders: one row, with a column for each.
pub struct Parameters {
    fields: Vec<Field>,
    bytes_max: usize,
    /// The JSON of each, as a query takes it. Empty until the row has arrived.
    pub values: Vec<String>,
}

impl Parameters {
    /// Reads the first message.
    pub fn new(header: &[u8], bytes_max: usize) -> Result<Parameters> {
        Ok(Parameters { fields: read_fields(header)?, bytes_max, values: Vec::new() })
    }

    /// Reads a later message.
    pub fn with_batch(mut self, header: &[u8], body: &Bytes) -> Result<Parameters> {
        let (columns, rows) = read_batch(&self.fields, header, body)?;
        if rows == 0 {
            return Ok(self);
        }
        if rows > 1 || !self.values.is_empty() {
            return Err(DecodeError::ManyRows);
        }
        let mut json = Json { out: Vec::new(), bytes_max: self.bytes_max };
        for (field, column) in self.fields.iter().zip(&columns) {
            let start = json.out.len();
            match json.parameter(field, column, 0) {
                Ok(()) => self.values.push(String::from_utf8_lossy(&json.out[start..]).into_owned()),
                Err(DecodeError::TooLarge(max)) => return Err(DecodeError::ParametersTooLarge(max)),
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }
}

fn read_fields(header: &[u8]) -> Result<Vec<Field>> {
    let schema = ipc::root_as_message(header).ok().and_then(|it| it.header_as_schema()).ok_or(DecodeError::Corrupt)?;
    if schema.endianness() != ipc::Endianness::Little {
        return Err(DecodeError::Encoding);
    }
    let count = &mut 0;
    schema.fields().into_iter().flatten().map(|field| Field::new(field, count)).collect()
}

fn read_batch(fields: &[Field], header: &[u8], body: &Bytes) -> Result<(Vec<Column>, usize)> {
    let batch = ipc::root_as_message(header).ok().and_then(|message| message.header_as_record_batch());
    let batch = batch.ok_or(DecodeError::Corrupt)?;
    if batch.compression().is_some() {
        return Err(DecodeError::Encoding);
    }
    let slice = |buffer: &ipc::Buffer| {
        let start = usize::try_from(buffer.offset()).ok()?;
        let end = start.checked_add(usize::try_from(buffer.length()).ok()?)?;
        if end <= body.len() { Some(body.slice(start..end)) } else { None }
    };
    let mut parts = Parts {
        null_counts: &mut batch.nodes().into_iter().flatten().map(ipc::FieldNode::null_count),
        buffers: &mut batch.buffers().into_iter().flatten().map_while(slice).fuse(),
        view_buffers: &mut batch.variadicBufferCounts().into_iter().flatten(),
    };
    let columns: Option<Vec<Column>> = fields.iter().map(|field| parts.column(field)).collect();
    columns.zip(usize::try_from(batch.length()).ok()).ok_or(DecodeError::Corrupt)
}

/// The flat lists of a record batch, which its fields consume depth first.
struct Parts<'a> {
    null_counts: &'a mut dyn Iterator<Item = i64>,
    buffers: &'a mut dyn Iterator<Item = Bytes>,
    view_buffers: &'a mut dyn Iterator<Item = i64>,
}

impl Parts<'_> {
    fn column(&mut self, field: &Field) -> Option<Column> {
        let has_nulls = self.null_counts.next()? > 0;
        let count = match field.kind {
            Kind::Null => return Some(Column::default()),
            Kind::Struct => 0,
            Kind::Text { .. } => 2,
            Kind::TextView => 1 + usize::try_from(self.view_buffers.next()?).ok()?,
            _ => 1,
        };
        let bitmap = self.buffers.next()?;
        let validity = if has_nulls { Some(bitmap) } else { None };
        let buffers = (0..count).map(|_| self.buffers.next()).collect::<Option<_>>()?;
        let children = field.children.iter().map(|child| self.column(child)).collect::<Option<_>>()?;
        Some(Column { validity, buffers, children })
    }
}

/// The buffers of one field: as many as its kind has, of any length.
#[derive(Debug, Default)]
pub struct Column {
    validity: Option<Bytes>,
    buffers: Vec<Bytes>,
    children: Vec<Column>,
}

fn bit(bitmap: &[u8], row: usize) -> Result<bool> {
    bitmap.get(row / 8).map(|byte| byte >> (row % 8) & 1 == 1).ok_or(DecodeError::Corrupt)
}

impl Column {
    fn is_null(&self, row: usize) -> Result<bool> {
        match &self.validity {
            Some(validity) => Ok(!bit(validity, row)?),
            None => Ok(false),
        }
    }

    fn cell(&self, row: usize, bytes: usize) -> Result<&[u8]> {
        self.buffers[0].chunks_exact(bytes).nth(row).ok_or(DecodeError::Corrupt)
    }

    fn integer(&self, row: usize, bytes: usize, is_signed: bool) -> Result<i128> {
        let cell = self.cell(row, bytes)?;
        let mut wide = [if is_signed && cell[bytes - 1] >= 0x80 { 0xff } else { 0 }; 16];
        wide[..bytes].copy_from_slice(cell);
        Ok(i128::from_le_bytes(wide))
    }

    fn uuid(&self, row: usize) -> Result<String> {
        let hex = format!("{:032x}", self.integer(row, 16, false)?.swap_bytes());
        Ok([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
    }

    fn span(&self, row: usize, offset_bytes: usize) -> Result<Range<usize>> {
        let offset = |row| usize::try_from(self.integer(row, offset_bytes, true)?).map_err(|_| DecodeError::Corrupt);
        let start = offset(row)?;
        let end = offset(row + 1)?;
        if start > end {
            return Err(DecodeError::Corrupt);
        }
        Ok(start..end)
    }

    fn text(&self, row: usize, kind: Kind) -> Result<&[u8]> {
        if let Kind::Text { offset_bytes } = kind {
            return self.buffers[1].get(self.span(row, offset_bytes)?).ok_or(DecodeError::Corrupt);
        }
        // A view is a length, and then the text itself or a prefix, a buffer and an offset.
        let view = self.cell(row, 16)?;
        let word = |index: usize| u32::from_le_bytes(view.as_chunks().0[index]) as usize;
        let stored = || self.buffers[1..].get(word(2))?.get(word(3)..)?.get(..word(0));
        view[4..].get(..word(0)).or_else(stored).ok_or(DecodeError::Corrupt)
    }
}

/// The digits after the seconds, with their point: none, six or nine.
fn fraction(nanos: i128) -> String {
    match nanos.rem_euclid(SECOND_NANOS) {
        0 => String::new(),
        rest if rest % 1_000 == 0 => format!(".{:06}", rest / 1_000),
        rest => format!(".{rest:09}"),
    }
}

fn timestamp_text(nanos: i128) -> Result<String> {
    let micros = nanos.div_euclid(SECOND_NANOS) * 1_000_000;
    if !TIMESTAMPS.contains(&micros) {
        return Err(DecodeError::NotJson("a time outside the years 0 to 9999"));
    }
    Ok(format!("{}{}Z", timestamp::format(micros as i64).trim_end_matches('Z'), fraction(nanos)))
}

fn time_of_day_text(nanos: i128) -> Result<String> {
    if !(0..=DAY_NANOS).contains(&nanos) {
        return Err(DecodeError::NotJson("a time of day outside 00:00 to 24:00"));
    }
    let seconds = nanos / SECOND_NANOS;
    Ok(format!("{:02}:{:02}:{:02}{}", seconds / 3_600, seconds / 60 % 60, seconds % 60, fraction(nanos)))
}

/// ISO 8601, in seconds only: its days are calendar days, whose length varies.
fn duration_text(nanos: i128) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}PT{}{}S", nanos.abs() / SECOND_NANOS, fraction(nanos.abs()))
}

struct Json {
    out: Vec<u8>,
    bytes_max: usize,
}

impl Json {
    fn push(&mut self, text: impl std::fmt::Display) {
        write!(self.out, "{text}").expect("writing to memory");
    }

    fn serialize(&mut self, value: impl serde::Serialize) {
        serde_json::to_writer(&mut self.out, &value).expect("writing to memory");
    }

    fn object<'a>(&mut self, members: impl Iterator<Item = (&'a Field, &'a Column)>, row: usize) -> Result<()> {
        self.out.push(b'{');
        for (index, (field, column)) in members.enumerate() {
            if index > 0 {
                self.out.push(b',');
            }
            self.out.extend_from_slice(field.label.as_bytes());
            self.value(field, column, row)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn value(&mut self, field: &Field, column: &Column, row: usize) -> Result<()> {
        match field.kind {
            Kind::Null => self.push("null"),
            _ if column.is_null(row)? => self.push("null"),
            Kind::Bool => self.push(bit(&column.buffers[0], row)?),
            Kind::ByteBool => self.push(column.cell(row, 1)?[0] != 0),
            Kind::Integer { bytes, is_signed } => self.serialize(column.integer(row, bytes, is_signed)?),
            Kind::Float { bytes } => {
                let bits = column.integer(row, bytes, false)?;
                let single = f32::from_bits(bits as u32);
                let double = f64::from_bits(bits as u64);
                // NaN is written as null, which is what data frames mean by it.
                match bytes {
                    4 if !single.is_infinite() => self.serialize(single),
                    8 if !double.is_infinite() => self.serialize(double),
                    _ => return Err(DecodeError::NotJson("an infinite number")),
                }
            }
            Kind::Decimal { scale } => {
                let number = column.integer(row, 16, true)?;
                let digits = format!("{:01$}", number.unsigned_abs(), scale + 1);
                let (whole, fraction) = digits.split_at(digits.len() - scale);
                let sign = if number < 0 { "-" } else { "" };
                let point = if scale > 0 { "." } else { "" };
                self.push(format_args!("{sign}{whole}{point}{fraction}"));
            }
            Kind::Timestamp { bytes, nanos } => {
                self.serialize(timestamp_text(column.integer(row, bytes, true)? * nanos)?);
            }
            Kind::TimeOfDay { bytes, nanos } => {
                self.serialize(time_of_day_text(column.integer(row, bytes, true)? * nanos)?);
            }
            Kind::Duration { nanos } => self.serialize(duration_text(column.integer(row, 8, true)? * nanos)),
            Kind::Uuid => self.serialize(column.uuid(row)?),
            Kind::Text { .. } | Kind::TextView => match column.text(row, field.kind)? {
                text if text.len() > self.bytes_max => return Err(DecodeError::TooLarge(self.bytes_max)),
                text => {
                    self.serialize(str::from_utf8(text).map_err(|_| DecodeError::NotJson("bytes that are not UTF-8"))?)
                }
            },
            Kind::List { offset_bytes } => self.list(field, column, column.span(row, offset_bytes)?, Json::value)?,
            Kind::Struct => self.object(field.children.iter().zip(&column.children), row)?,
        }
        self.check_size()
    }

    fn list(
        &mut self,
        field: &Field,
        column: &Column,
        items: Range<usize>,
        write: impl Fn(&mut Json, &Field, &Column, usize) -> Result<()>,
    ) -> Result<()> {
        self.out.push(b'[');
        for (index, item) in items.enumerate() {
            if index > 0 {
                self.out.push(b',');
            }
            write(self, &field.children[0], &column.children[0], item)?;
        }
        self.out.push(b']');
        Ok(())
    }

    /// As [`Json::value`], but what JSON has no exact form for is an object that names its type.
    fn parameter(&mut self, field: &Field, column: &Column, row: usize) -> Result<()> {
        let (before, after) = match field.kind {
            _ if column.is_null(row)? => ("", ""),
            Kind::List { offset_bytes } => {
                self.list(field, column, column.span(row, offset_bytes)?, Json::parameter)?;
                return self.check_size();
            }
            Kind::Float { bytes } => {
                let bits = column.integer(row, bytes, false)?;
                let number =
                    if bytes == 4 { f64::from(f32::from_bits(bits as u32)) } else { f64::from_bits(bits as u64) };
                self.serialize(serde_json::json!({ "double": format!("{number:e}") }));
                return self.check_size();
            }
            Kind::Duration { nanos } => {
                let micros = column.integer(row, 8, true)? * nanos / 1_000;
                self.serialize(serde_json::json!({ "interval": format!("{micros} microseconds") }));
                return self.check_size();
            }
            Kind::Decimal { .. } => ("{\"decimal\":\"", "\"}"),
            Kind::Timestamp { nanos: DAY_NANOS, .. } => ("{\"date\":", "}"),
            Kind::Timestamp { .. } => ("{\"timestamp\":", "}"),
            Kind::TimeOfDay { .. } => ("{\"time\":", "}"),
            _ => ("", ""),
        };
        self.push(before);
        self.value(field, column, row)?;
        self.push(after);
        Ok(())
    }

    fn check_size(&self) -> Result<()> {
        if self.out.len() > self.bytes_max { Err(DecodeError::TooLarge(self.bytes_max)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::{types::Int32Type, *};
    use arrow_ipc::writer::{DictionaryTracker, IpcDataGenerator, IpcWriteOptions};
    use std::sync::Arc;

    /// The schema, the header of a batch and its body.
    fn sample() -> [Vec<u8>; 3] {
        let columns: [(&str, ArrayRef); 10] = [
            ("_key", Arc::new(StringArray::from(vec!["a", "b"]))),
            ("n", Arc::new(Int8Array::from(vec![Some(-3), None]))),
            ("x", Arc::new(Float32Array::from(vec![0.1, f32::NAN]))),
            ("d", Arc::new(Decimal128Array::from(vec![-5, 1_234]).with_precision_and_scale(9, 2).unwrap())),
            ("t", Arc::new(Date32Array::from(vec![0, 1]))),
            ("at", Arc::new(TimestampNanosecondArray::from(vec![-1, 1_000]))),
            ("time", Arc::new(Time32MillisecondArray::from(vec![34_200_000, 1]))),
            ("took", Arc::new(DurationMillisecondArray::from(vec![300_000, -1_500]))),
            ("v", Arc::new(StringViewArray::from(vec!["\"", "longer than twelve bytes"]))),
            ("l", Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>([Some(vec![Some(1), None]), None]))),
        ];
        let batch = RecordBatch::try_from_iter(columns).unwrap();
        let generator = IpcDataGenerator::default();
        let tracker = &mut DictionaryTracker::new(false);
        let options = IpcWriteOptions::default();
        let schema = generator.schema_to_bytes_with_dictionary_tracker(&batch.schema(), tracker, &options);
        let (_, data) = generator.encode(&batch, tracker, &options, &mut Default::default()).unwrap();
        [schema.ipc_message, data.ipc_message, data.arrow_data]
    }

    fn values([schema, header, body]: [Vec<u8>; 3]) -> Result<Vec<Bytes>> {
        let upload = Upload::new(&schema, &Load::default(), 1_000)?;
        let (columns, rows) = upload.batch(&header, &body.into())?;
        (0..rows).map(|row| Ok(upload.row(&columns, row)?.1)).collect()
    }

    #[test]
    fn rows_become_json_objects() {
        let expected = [
            concat!(
                r#"{"n":-3,"x":0.1,"d":-0.05,"t":"1970-01-01T00:00:00Z","at":"1969-12-31T23:59:59.999999999Z","#,
                r#""time":"09:30:00","took":"PT300S","v":"\"","l":[1,null]}"#
            ),
            concat!(
                r#"{"n":null,"x":null,"d":12.34,"t":"1970-01-02T00:00:00Z","at":"1970-01-01T00:00:00.000001Z","#,
                r#""time":"00:00:00.001000","took":"-PT1.500000S","v":"longer than twelve bytes","l":null}"#
            ),
        ];
        assert_eq!(values(sample()).unwrap(), expected);
    }

    #[test]
    fn damaged_upload_is_refused_or_gives_json() {
        let sample = sample();
        bolero::check!().with_type::<Vec<(u8, u16, u8)>>().for_each(|edits| {
            let mut parts = sample.clone();
            for (part, at, byte) in edits.iter().take(4) {
                let part = &mut parts[usize::from(*part) % 3];
                let at = usize::from(*at) % part.len();
                part[at] = *byte;
            }
            for value in values(parts).unwrap_or_default() {
                serde_json::from_slice::<serde::de::IgnoredAny>(&value).unwrap();
            }
        });
    }
}
