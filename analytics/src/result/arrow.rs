//! A result set as an Arrow record batch or IPC stream.
//!
//! **Invariant.** A column has the Arrow type of its logical type ([`arrow_type`]). Without one it follows the values:
//! Int64, Decimal128 if a sum exceeds 64 bits, Float64, Boolean, Timestamp in microseconds UTC, or Utf8. Lists are JSON
//! in Utf8, except in a [nested batch](ResultSet::nested_batch). A column with neither a type nor a value is Utf8.

use super::{
    ResultSet,
    nested::{DocumentType, SLOT_BYTES, field_of, list_array},
    text_of,
};
use crate::{
    logical::{DAY_MICROS, LogicalType, PRECISION_MAX, unscaled},
    value::Value,
};
use arrow_array::{
    ArrayRef, BooleanArray, Date32Array, Decimal128Array, DurationMicrosecondArray, Float64Array, Int64Array,
    RecordBatch, RecordBatchOptions, StringArray, StructArray, Time64MicrosecondArray, TimestampMicrosecondArray,
};
use arrow_ipc::writer::StreamWriter;
use arrow_schema::{DataType, Field, Schema, TimeUnit};
use std::{io::Write, sync::Arc};
use thiserror::Error;

/// Bytes that the lists and structs of a result may always take.
const NESTED_BYTES_ALLOWED: usize = 64 << 20;

/// Beyond that, a column stays text if it would grow by more than this factor, as sparse objects do.
const GROWTH_MAX: usize = 16;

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

/// A column of JSON documents, with a type that holds them all.
struct Documents<'a> {
    kind: DocumentType,
    texts: Vec<Option<&'a str>>,
    array_bytes: usize,
}

impl ResultSet {
    /// Writes an Arrow IPC stream of one batch.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write_arrow(&self, out: impl Write) -> Result<(), ArrowError> {
        let batch = self.batch_of((0..self.names.len()).map(|column| self.array(column)).collect());
        let mut writer = StreamWriter::try_new(out, &batch.schema())?;
        if batch.num_columns() > 0 {
            writer.write(&batch)?;
        }
        writer.finish()?;
        Ok(())
    }

    /// All rows, with documents and lists as Arrow lists and structs, whose types follow from the values.
    ///
    /// Structs can be much larger than their text, so `reserve` gets the bytes of all columns of documents so far,
    /// before each is built.
    ///
    /// # Errors
    /// That of `reserve`.
    pub fn nested_batch<E>(&self, mut reserve: impl FnMut(usize) -> Result<(), E>) -> Result<RecordBatch, E> {
        let mut columns = Vec::new();
        let mut bytes = 0;
        for column in 0..self.names.len() {
            let values: Vec<&Value> = self.rows.iter().map(|row| &row[column]).collect();
            columns.push(match self.documents(column, &values) {
                Some(documents) => {
                    bytes += documents.array_bytes;
                    reserve(bytes)?;
                    documents.kind.array(&documents.texts)
                }
                None => aggregate_lists(&values).unwrap_or_else(|| self.array(column)),
            });
        }
        Ok(self.batch_of(columns))
    }

    fn batch_of(&self, columns: Vec<ArrayRef>) -> RecordBatch {
        let fields: Vec<Field> = self.names.iter().zip(&columns).map(|(name, array)| field_of(name, array)).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(self.rows.len()));
        RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), columns, &options)
            .expect("the schema follows the arrays")
    }

    /// `None` unless the `values` of the column are documents that become lists or structs.
    fn documents<'a>(&self, column: usize, values: &[&'a Value]) -> Option<Documents<'a>> {
        if self.types[column] != Some(LogicalType::Json) {
            return None;
        }
        let mut kind = self.document_types[column].clone();
        let mut texts: Vec<Option<&str>> = Vec::new();
        let mut text_bytes = SLOT_BYTES * values.len();
        for &value in values {
            match value {
                Value::Text(text) => {
                    kind.widen(text);
                    text_bytes += text.len();
                    texts.push(Some(text));
                }
                Value::Missing => texts.push(None),
                _ => return None,
            }
        }
        let bytes_max = (GROWTH_MAX * text_bytes).clamp(NESTED_BYTES_ALLOWED / self.names.len(), i32::MAX as usize);
        let mut array_bytes = 0;
        for text in &texts {
            array_bytes += kind.array_bytes(*text)?;
            if array_bytes > bytes_max {
                return None;
            }
        }
        kind.is_nested().then_some(Documents { kind, texts, array_bytes })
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
            _ => common_type(values()),
        };
        arrow_array(logical, values())
    }
}

fn common_type<'a>(values: impl Iterator<Item = &'a Value> + Clone) -> LogicalType {
    let is_all = |test: fn(&Value) -> bool| values.clone().all(|value| value.is_missing() || test(value));
    match () {
        () if is_all(Value::is_missing) => LogicalType::Text,
        () if is_all(|value| matches!(value, Value::I64(_))) => LogicalType::I64,
        () if is_all(|value| matches!(value, Value::I64(_) | Value::Wide(_))) => {
            LogicalType::Decimal { precision: PRECISION_MAX, scale: 0 }
        }
        () if is_all(|value| matches!(value, Value::F64(_))) => LogicalType::F64,
        () if is_all(|value| matches!(value, Value::Bool(_))) => LogicalType::Bool,
        () if is_all(|value| matches!(value, Value::Timestamp(_))) => LogicalType::Timestamp,
        () => LogicalType::Text,
    }
}

/// The lists of `histogram`, `correlation` and `top_k`; `None` for other values.
fn aggregate_lists(values: &[&Value]) -> Option<ArrayRef> {
    let mut lengths = Vec::new();
    let mut items: Vec<&Value> = Vec::new();
    for value in values {
        match value {
            Value::List(list) => {
                lengths.push(Some(list.len()));
                items.extend(list);
            }
            Value::Missing => lengths.push(None),
            _ => return None,
        }
    }
    if lengths.iter().all(Option::is_none) {
        return None;
    }
    let nested = counted_values(&items).or_else(|| aggregate_lists(&items));
    Some(list_array(&lengths, nested.unwrap_or_else(|| scalars(&items))))
}

/// The pairs of `top_k` as structs, since a list has items of one type; `None` for other values.
fn counted_values(pairs: &[&Value]) -> Option<ArrayRef> {
    let mut values = Vec::new();
    let mut counts = Vec::new();
    for pair in pairs {
        let Value::List(pair) = pair else { return None };
        let [value, Value::I64(count)] = &pair[..] else { return None };
        values.push(value);
        counts.push(*count);
    }
    let arrays: Vec<ArrayRef> = vec![scalars(&values), Arc::new(Int64Array::from(counts))];
    let fields = vec![field_of("value", &arrays[0]), field_of("count", &arrays[1])];
    Some(Arc::new(StructArray::new(fields.into(), arrays, None)))
}

fn scalars(values: &[&Value]) -> ArrayRef {
    arrow_array(common_type(values.iter().copied()), values.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::{Array as _, cast::AsArray as _, types::Int64Type};
    use arrow_ipc::reader::StreamReader;

    #[test]
    fn nested_batch_has_lists_and_structs() {
        let row = vec![
            Value::Text(r#"{"ids":[7]}"#.into()),
            Value::Text("[7]".into()),
            Value::List(vec![Value::I64(1), Value::I64(2)]),
            Value::List(vec![Value::List(vec![Value::Text("JFK".into()), Value::I64(2)])]),
            Value::List(vec![Value::List(vec![Value::F64(1.0), Value::Missing])]),
        ];
        let names = ["document", "text", "histogram", "top_k", "correlation"].map(str::to_owned).to_vec();
        let types = vec![Some(LogicalType::Json), Some(LogicalType::Text), None, None, None];
        let result = ResultSet::of_rows(names, vec![row, vec![Value::Missing; 5]]).with_types(types);
        let batch = result.nested_batch(|_| Ok::<(), ()>(())).unwrap();
        let types: Vec<String> = batch.columns().iter().map(|array| array.data_type().to_string()).collect();
        let top_k = r#"List(Struct("value": Utf8, "count": Int64))"#;
        assert_eq!(types, [r#"Struct("ids": List(Int64))"#, "Utf8", "List(Int64)", top_k, "List(List(Float64))"]);
        assert!(batch.columns().iter().all(|array| array.is_valid(0) && array.is_null(1)));
        assert!((0..5).all(|column| *result.array(column).data_type() == DataType::Utf8));
    }

    #[test]
    fn sparse_objects_stay_text_if_structs_would_be_large() {
        let is_nested = |rows: usize| {
            let rows = (0..rows).map(|row| vec![Value::Text(format!(r#"{{"{}":1}}"#, row % 500).into())]);
            let result = ResultSet::of_rows(vec!["map".to_owned()], rows.collect());
            let batch = result.with_types(vec![Some(LogicalType::Json)]).nested_batch(|_| Ok::<(), ()>(()));
            batch.unwrap().column(0).data_type().is_nested()
        };
        assert!(is_nested(500));
        assert!(!is_nested(20_000));
    }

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
