//! The JSON text of a Parquet row, and of the values in it.
//!
//! **Invariant.** What exceeds the limit of a row is counted, and not stored.

use super::types::Durations;
use crate::{
    logical::{DAY_MICROS, decimal_json, format_iso_interval},
    reader::ROW_BYTES_MAX,
    text::quoted,
    timestamp,
};
use parquet::{
    basic::{ConvertedType, LogicalType, TimeUnit},
    data_type::Decimal,
    errors::{ParquetError, Result},
    record::Field,
    schema::types::Type,
};
use std::{
    fmt::Display,
    io::{self, Write},
};

/// How much of a row that is too long is passed over to reach the next one. Beyond it, writing fails.
const SKIPPED_BYTES_MAX: usize = 4 * ROW_BYTES_MAX;

/// The text of one row.
#[derive(Default)]
pub struct RowText {
    bytes: Vec<u8>,
    /// With the bytes that were not stored.
    length: usize,
    /// The first column in which a NaN was written as null.
    pub nan_column: Option<String>,
}

impl Write for RowText {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.length += bytes.len();
        if self.length > SKIPPED_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if !self.is_too_long() {
            self.bytes.extend_from_slice(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl RowText {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.length = 0;
        self.nan_column = None;
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn is_too_long(&self) -> bool {
        self.length > ROW_BYTES_MAX
    }

    #[inline]
    pub fn push(&mut self, json: &str) -> Result<()> {
        Ok(self.write_all(json.as_bytes())?)
    }

    fn push_plain(&mut self, value: impl Display) -> Result<()> {
        Ok(write!(self, "{value}")?)
    }

    fn push_string(&mut self, text: &str) -> Result<()> {
        Ok(serde_json::to_writer(self, text).map_err(io::Error::from)?)
    }

    /// Makes the JSON from `start` on a string, as the name of a member must be.
    pub fn make_string(&mut self, start: usize) -> Result<()> {
        if self.is_too_long() || self.bytes[start] == b'"' {
            return Ok(());
        }
        let json = self.bytes.split_off(start);
        self.length = start;
        self.push_string(&String::from_utf8_lossy(&json))
    }
}

/// How the values of one column are written.
pub struct Leaf {
    name: String,
    annotation: Option<LogicalType>,
    is_text: bool,
    /// The nanoseconds of one unit, if it is a duration.
    unit_nanos: Option<i128>,
}

impl Leaf {
    pub fn new(leaf: &Type, durations: &Durations) -> Leaf {
        let info = leaf.get_basic_info();
        Leaf {
            name: leaf.name().to_owned(),
            annotation: info.logical_type_ref().cloned(),
            is_text: matches!(info.converted_type(), ConvertedType::UTF8 | ConvertedType::ENUM | ConvertedType::JSON),
            unit_nanos: durations.unit_nanos(leaf),
        }
    }

    pub fn write(&self, field: &Field, out: &mut RowText) -> Result<()> {
        match field {
            Field::Null => out.push("null"),
            Field::Bool(flag) => out.push_plain(flag),
            Field::Byte(number) => out.push_plain(number),
            Field::Short(number) => out.push_plain(number),
            Field::Int(number) => out.push_plain(number),
            Field::Long(number) => match self.temporal_text(*number) {
                Some(text) => out.push_string(&text),
                None => out.push_plain(number),
            },
            Field::UByte(number) => out.push_plain(number),
            Field::UShort(number) => out.push_plain(number),
            Field::UInt(number) => out.push_plain(number),
            Field::ULong(number) => out.push_plain(number),
            Field::Float16(number) => self.write(&Field::Float(number.to_f32()), out),
            Field::Float(number) if number.is_finite() => out.push_plain(format_args!("{number:?}")),
            Field::Float(number) => self.write(&Field::Double(f64::from(*number)), out),
            Field::Double(number) if number.is_finite() => out.push_plain(format_args!("{number:?}")),
            Field::Double(number) if number.is_nan() => {
                out.nan_column.get_or_insert_with(|| self.name.clone());
                out.push("null")
            }
            // JSON has no infinities; a query that computes with them reads them from text.
            Field::Double(number) => out.push_string(&number.to_string()),
            Field::Decimal(decimal) => out.push(&decimal_text(decimal)),
            Field::Str(text) => out.push_string(text),
            Field::Bytes(bytes) => self.write_bytes(bytes.data(), out),
            Field::Date(days) => {
                let (year, month, day) = timestamp::civil(i64::from(*days));
                out.push_string(&format!("{year:04}-{month:02}-{day:02}"))
            }
            Field::TimeMillis(millis) => out.push_string(&time_of_day(i64::from(*millis) * 1_000_000)),
            Field::TimeMicros(micros) => out.push_string(&time_of_day(micros.saturating_mul(1_000))),
            Field::TimestampMillis(millis) => out.push_string(&timestamp::format(millis.saturating_mul(1_000))),
            Field::TimestampMicros(micros) => out.push_string(&timestamp::format(*micros)),
            Field::Group(_) | Field::ListInternal(_) | Field::MapInternal(_) => {
                unreachable!("a column has only leaves")
            }
        }
    }

    /// The text of an integer that stands for a timestamp, a time or a duration, which the library leaves open.
    fn temporal_text(&self, number: i64) -> Option<String> {
        match &self.annotation {
            Some(LogicalType::Timestamp(time)) if time.unit == TimeUnit::NANOS => Some(nanos_text(number)),
            Some(LogicalType::Time(time)) if time.unit == TimeUnit::NANOS => Some(time_of_day(number)),
            _ => Some(format_iso_interval(i128::from(number) * self.unit_nanos?)),
        }
    }

    fn write_bytes(&self, bytes: &[u8], out: &mut RowText) -> Result<()> {
        // They will only be counted, so they need no escapes.
        if out.length + bytes.len() > ROW_BYTES_MAX {
            return Ok(out.write_all(bytes)?);
        }
        if let (Ok(bytes), Some(LogicalType::Uuid)) = (bytes.try_into(), &self.annotation) {
            let hex = format!("{:032x}", u128::from_be_bytes(bytes));
            return out.push_string(&[&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"));
        }
        match str::from_utf8(bytes) {
            Ok(text) => out.push_string(text),
            Err(_) if self.is_text => Err(ParquetError::General(format!("{} is not UTF-8", quoted(&self.name)))),
            Err(_) => out.push_string(&binary_text(bytes)),
        }
    }
}

/// Bytes that are not UTF-8, with `\xNN` for the invalid ones and for the backslash, so that they can be restored.
fn binary_text(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(&chunk.valid().replace('\\', "\\x5c"));
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// A timestamp, with nine digits after the point if it needs them.
pub fn nanos_text(nanos: i64) -> String {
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

fn decimal_text(decimal: &Decimal) -> String {
    let sign = if decimal.data().first().is_some_and(|byte| *byte >= 0x80) { -1 } else { 0 };
    let shift = |sum: i128, byte: &u8| sum.checked_mul(256)?.checked_add(i128::from(*byte));
    let scale = decimal.scale().clamp(0, 100) as u8;
    let Some(unscaled) = decimal.data().iter().try_fold(sign, shift) else {
        return format!("\"{}\"", Field::Decimal(decimal.clone()));
    };
    decimal_json(unscaled, scale)
}
