//! The results of queries.

use crate::{
    failure::Failure,
    kv::{get::ReadContext, reply::meta_from},
    snapshot::ReadScope,
};
use kvorum_api::{
    Receipt,
    proto::{self, query_value::Kind},
};
use std::{fmt, time::Duration};

/// The result of an aggregate.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Aggregated {
    /// The names of the group columns, then those of the aggregates.
    pub columns: Vec<String>,
    /// The type of each column: `i64`, `f64`, `bool`, `timestamp`, `text`, `list`, `null`, `date`, `time`, `interval`,
    /// `decimal(P,S)` or `json`.
    pub column_types: Vec<String>,
    /// If asked for: for each column, JSON with the structure that its arrays and objects have in the keyspace's first
    /// rows, or `null`. It gives a data frame the same types whichever rows match.
    pub document_examples: Vec<String>,
    /// One row for each group, in the requested order, else ascending by group; null comes last.
    pub rows: Vec<Vec<Value>>,
    /// One report for each shard that was read, with its receipt.
    pub shards: Vec<ShardReport>,
    /// Values that counted as null, as a schema asked. Without one, such a value fails the query.
    pub skipped: Skipped,
    /// The values that a schema has made the query change, including those of `skipped`.
    pub warnings: Vec<Warning>,
    /// Whether the rows are of one moment.
    pub scope: ReadScope,
}

/// One cell of a result.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Value {
    /// No value.
    Null,
    /// An integer; only sums exceed 64 bits. In a column of type `time` or `interval`, microseconds.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
    /// True or false.
    Bool(bool),
    /// Microseconds since 1970-01-01T00:00:00Z. In a column of type `date`, those of a midnight.
    Timestamp(i64),
    /// Text. In a column of type `json`, a document.
    Text(String),
    /// The result of `top_k`, `histogram` or `correlation`.
    List(Vec<Value>),
    /// An exact number, in digits such as `12.50`.
    Decimal(String),
}

impl Value {
    /// The integer, if it is one and fits.
    #[must_use]
    pub fn as_i64(&self) -> Option<i64> {
        if let Value::Integer(number) = self { i64::try_from(*number).ok() } else { None }
    }

    /// The number, if it is a float, an integer or a decimal.
    #[must_use]
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Value::Float(number) => Some(*number),
            Value::Integer(number) => Some(*number as f64),
            Value::Decimal(digits) => digits.parse().ok(),
            _ => None,
        }
    }

    /// The text, if it is one.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Value::Text(text) = self { Some(text) } else { None }
    }

    /// `None` if a value is malformed. `types` is empty for the elements of a list.
    pub(super) fn row(row: proto::QueryRow, types: &[String]) -> Option<Vec<Value>> {
        let is_decimal = |index: usize| types.get(index).is_some_and(|word| word.starts_with("decimal"));
        let read = |(index, value): (usize, proto::QueryValue)| {
            Some(match value.kind {
                None => Value::Null,
                Some(Kind::Integer(number)) => Value::Integer(number.into()),
                Some(Kind::WideInteger(digits)) => Value::Integer(digits.parse().ok()?),
                Some(Kind::Number(number)) => Value::Float(number),
                Some(Kind::Boolean(flag)) => Value::Bool(flag),
                Some(Kind::TimestampMicros(micros)) => Value::Timestamp(micros),
                Some(Kind::Text(digits)) if is_decimal(index) => Value::Decimal(digits),
                Some(Kind::Text(text)) => Value::Text(text),
                Some(Kind::List(list)) => Value::List(Value::row(list, &[])?),
            })
        };
        row.values.into_iter().enumerate().map(read).collect()
    }
}

/// How one shard answered.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardReport {
    /// The shard, the node, the level, and the position that the rows are of.
    pub receipt: Receipt,
    /// `mirror`, `scan`, `key` (single keys), `range` (ranges of keys) or `index`.
    pub source: String,
    /// Which index was used, or why an index or the mirror was not; may be empty.
    pub source_reason: String,
    /// `cuda`, `cpu` or `scalar`; empty if the shard has no rows.
    pub executor: String,
    /// Why the executor that was chosen first did not answer.
    pub fallbacks: Vec<String>,
    /// Live rows examined.
    pub rows: u64,
    /// Time on that node.
    pub elapsed: Duration,
    /// More than 1 if the shard had to run again because other shards changed the type of a column.
    pub rounds: u32,
}

impl ShardReport {
    pub(super) fn read(report: proto::ShardReport, reading: &ReadContext, node: &str) -> Result<Self, Failure> {
        let proto::ShardReport { receipt, source, source_reason, executor, fallbacks, rows, micros, rounds } = report;
        let receipt = note_receipt(receipt, reading, node)?;
        let elapsed = Duration::from_micros(micros);
        Ok(ShardReport { receipt, source, source_reason, executor, fallbacks, rows, elapsed, rounds })
    }
}

/// Decodes a receipt and adds it to the session.
pub(super) fn note_receipt(
    receipt: Option<proto::Receipt>,
    reading: &ReadContext,
    node: &str,
) -> Result<Receipt, Failure> {
    let delivered = meta_from(receipt, node)?;
    reading.observe(&delivered);
    Ok(delivered.receipt)
}

/// Tells that a schema has made a query change values, or read them as null. It displays as its message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// The whole warning.
    pub message: String,
    /// Empty if it is not about a column.
    pub column: String,
    /// How many values are affected.
    pub values: u64,
    /// One of them; may be empty.
    pub example: String,
}

impl Warning {
    pub(super) fn read(warning: proto::QueryWarning) -> Warning {
        let proto::QueryWarning { message, column, values, example } = warning;
        Warning { message, column, values, example }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// Values that a query has read as null, because a schema or a `try_cast` asked for that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// Rows whose value begins like a JSON object, and is none. Counted only if the query names a JSON field.
    pub not_json: u64,
    /// Columns with values of another type.
    pub mismatches: Vec<Mismatch>,
}

/// A column in which some values do not have the column's type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mismatch {
    /// The column.
    pub column: String,
    /// Its type: `i64`, `f64`, `bool`, `timestamp` or `text`.
    pub column_type: String,
    /// How many values have another type.
    pub values: u64,
}

impl Skipped {
    pub(super) fn read(summary: proto::QuerySummary) -> Skipped {
        let read = |it: proto::TypeMismatch| Mismatch { column: it.column, column_type: it.r#type, values: it.values };
        Skipped { not_json: summary.not_json, mismatches: summary.mismatches.into_iter().map(read).collect() }
    }
}
