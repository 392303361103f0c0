//! Writes a result set as an Arrow IPC stream.
//!
//! **Invariant.** A column has the Arrow type of its logical type ([`arrow_type`]). Without one it follows the values:
//! Int64, Decimal128 if a sum exceeds 64 bits, Float64, Boolean, Timestamp in microseconds UTC, or Utf8. Lists are JSON
//! in Utf8, and so is a column with neither a type nor a value.

use super::{ResultSet, text_of};
use crate::{
    logical::{DAY_MICROS, LogicalType, PRECISION_MAX, unscaled},
    value::Value,
};
use arrow_array::{
    ArrayRef, BooleanArray, Date32Array, Decimal128Array, DurationMicrosecondArray, Float64Array, Int64Array,
    RecordBatch, StringArray, Time64MicrosecondArray, TimestampMicrosecondArray,
};
use arrow_ipc::writer::StreamWriter;
use arrow_schema::{DataType, Field, Schema, TimeUnit};
use std::{io::Write, sync::Arc};
use thiserror::Error;

/// Writing an Arrow stream failed.
#[derive(Debug, Error)]
#[error("writing arrow: {0}")]
pub struct ArrowError(#[from] arrow_schema::ArrowError);

/// The Arrow type of a logical type. Documents are JSON text.
#[must_use]
pub fn arrow_type(logical: LogicalType) -> DataType {
    match logical {
        LogicalType::I64 => DataType::Int64,
        LogicalType::F64 => DataType::Float64,
        LogicalType::Bool => DataType::Boolean,
        LogicalType::Timestamp => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        LogicalType::Text | LogicalType::Json => DataType::Utf8,
        LogicalType::Date => DataType::Date32,
        LogicalType::Time => DataType::Time64(TimeUnit::Microsecond),
        LogicalType::Interval => DataType::Duration(TimeUnit::Microsecond),
        LogicalType::Decimal { precision, scale } => DataType::Decimal128(precision, scale.cast_signed()),
    }
}

/// Stored values of a logical type as an array of its [`arrow_type`].
pub fn arrow_array<'a>(logical: LogicalType, values: impl Iterator<Item = &'a Value>) -> ArrayRef {
    let integer = |value: &Value| match value {
        Value::I64(number) | Value::Timestamp(number) => Some(*number),
        _ => None,
    };
    match logical {
        LogicalType::I64 => Arc::new(values.map(integer).collect::<Int64Array>()),
        LogicalType::F64 => {
            let number = |value: &Value| if let Value::F64(number) = value { Some(*number) } else { None };
            Arc::new(values.map(number).collect::<Float64Array>())
        }
        LogicalType::Bool => {
            let flag = |value: &Value| if let Value::Bool(flag) = value { Some(*flag) } else { None };
            Arc::new(values.map(flag).collect::<BooleanArray>())
        }
        LogicalType::Timestamp => {
            Arc::new(values.map(integer).collect::<TimestampMicrosecondArray>().with_timezone("UTC"))
        }
        LogicalType::Text | LogicalType::Json => {
            let text = |value: &Value| (!value.is_missing()).then(|| text_of(value));
            Arc::new(values.map(text).collect::<StringArray>())
        }
        LogicalType::Date => {
            let days = |value: &Value| Some(integer(value)?.div_euclid(DAY_MICROS) as i32);
            Arc::new(values.map(days).collect::<Date32Array>())
        }
        LogicalType::Time => Arc::new(values.map(integer).collect::<Time64MicrosecondArray>()),
        LogicalType::Interval => Arc::new(values.map(integer).collect::<DurationMicrosecondArray>()),
        LogicalType::Decimal { .. } => {
            Arc::new(values.map(unscaled).collect::<Decimal128Array>().with_data_type(arrow_type(logical)))
        }
    }
}

impl ResultSet {
    /// Writes an Arrow IPC stream of one batch.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write_arrow(&self, out: impl Write) -> Result<(), ArrowError> {
        let columns: Vec<ArrayRef> = (0..self.names.len()).map(|column| self.array(column)).collect();
        let fields: Vec<Field> = self
            .names
            .iter()
            .zip(&columns)
            .map(|(name, array)| Field::new(name, array.data_type().clone(), true))
            .collect();
        let schema = Arc::new(Schema::new(fields));
        let mut writer = StreamWriter::try_new(out, &schema)?;
        if !columns.is_empty() {
            writer.write(&RecordBatch::try_new(schema, columns)?)?;
        }
        writer.finish()?;
        Ok(())
    }

    fn array(&self, column: usize) -> ArrayRef {
        let values = || self.rows.iter().map(|row| &row[column]);
        let present = || values().filter(|value| !value.is_missing());
        let is_all = |test: fn(&Value) -> bool| present().all(test);
        let logical = match self.types[column] {
            Some(LogicalType::Interval) if !is_all(|value| matches!(value, Value::I64(_))) => {
                let texts = values().map(|value| (!value.is_missing()).then(|| self.text(column, value)));
                return Arc::new(texts.collect::<StringArray>());
            }
            Some(logical) if !logical.is_physical() || present().next().is_none() => logical,
            None if present().next().is_none() => LogicalType::Text,
            _ if is_all(|value| matches!(value, Value::I64(_))) => LogicalType::I64,
            _ if is_all(|value| matches!(value, Value::I64(_) | Value::Wide(_))) => {
                LogicalType::Decimal { precision: PRECISION_MAX, scale: 0 }
            }
            _ if is_all(|value| matches!(value, Value::F64(_))) => LogicalType::F64,
            _ if is_all(|value| matches!(value, Value::Bool(_))) => LogicalType::Bool,
            _ if is_all(|value| matches!(value, Value::Timestamp(_))) => LogicalType::Timestamp,
            _ => LogicalType::Text,
        };
        arrow_array(logical, values())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::{Array as _, cast::AsArray as _, types::Int64Type};
    use arrow_ipc::reader::StreamReader;

    #[test]
    fn arrow_stream_round_trips_with_types() {
        let names = ["t", "n", "wide", "x", "at", "none"].map(str::to_owned).to_vec();
        let row = vec![
            Value::Text("JFK".into()),
            Value::I64(7),
            Value::Wide(1 << 70),
            Value::F64(0.5),
            Value::Timestamp(1_000_000),
            Value::Missing,
        ];
        let mut bytes = Vec::new();
        ResultSet::of_rows(names, vec![row, vec![Value::Missing; 6]]).write_arrow(&mut bytes).unwrap();
        let batch = StreamReader::try_new(&bytes[..], None).unwrap().next().unwrap().unwrap();
        let types: Vec<String> = batch.schema().fields().iter().map(|field| field.data_type().to_string()).collect();
        assert_eq!((batch.num_rows(), types.len()), (2, 6));
        assert_eq!(types[..4], ["Utf8", "Int64", "Decimal128(38, 0)", "Float64"]);
        let numbers = batch.column(1).as_primitive::<Int64Type>();
        assert_eq!((numbers.value(0), numbers.is_null(1)), (7, true));
    }
}
