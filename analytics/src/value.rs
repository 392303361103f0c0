//! Scalar values and their types.
//!
//! **Invariant.** Values of one type are totally ordered: numbers by size, NaN above every number, and a missing value
//! above everything. Negative zero is stored as zero and all NaNs as one NaN, so equal values have equal bit patterns.
//!
//! Dates, times, intervals, decimals and documents are stored in these types; see [`crate::logical`].

use std::{cmp::Ordering, fmt, sync::Arc};

/// The data type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueType {
    /// 64-bit integers.
    I64,
    /// 64-bit IEEE 754 floats.
    F64,
    /// True or false.
    Bool,
    /// Microseconds since 1970-01-01T00:00:00Z.
    Timestamp,
    /// UTF-8 text.
    Text,
}

impl ValueType {
    /// All types, in the order of their numbers on disk.
    pub const ALL: [ValueType; 5] =
        [ValueType::I64, ValueType::F64, ValueType::Bool, ValueType::Timestamp, ValueType::Text];

    /// The type's name in a schema declaration.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            ValueType::I64 => "i64",
            ValueType::F64 => "f64",
            ValueType::Bool => "bool",
            ValueType::Timestamp => "timestamp",
            ValueType::Text => "text",
        }
    }
}

impl fmt::Display for ValueType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.word())
    }
}

/// One cell.
#[derive(Clone, Debug)]
pub enum Value {
    /// An integer.
    I64(i64),
    /// An integer that may exceed 64 bits: an exact sum.
    Wide(i128),
    /// A floating-point number.
    F64(f64),
    /// True or false.
    Bool(bool),
    /// Microseconds since 1970-01-01T00:00:00Z.
    Timestamp(i64),
    /// Text.
    Text(Arc<str>),
    /// A list: the result of `top_k`, `histogram` and `correlation`.
    List(Vec<Value>),
    /// A missing value (SQL null).
    Missing,
}

impl Value {
    /// Normalizes a float for storage and comparison: a single zero and a single NaN.
    #[must_use]
    pub fn canonical(number: f64) -> f64 {
        if number.is_nan() {
            f64::NAN
        } else if number == 0.0 {
            0.0
        } else {
            number
        }
    }

    /// Whether the value is missing.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Value::Missing)
    }

    /// The 64-bit pattern that represents the value in a column; `None` for text, lists, wide integers and missing
    /// values.
    #[must_use]
    pub fn pattern(&self) -> Option<u64> {
        match self {
            Value::I64(number) | Value::Timestamp(number) => Some(number.cast_unsigned()),
            Value::F64(number) => Some(Value::canonical(*number).to_bits()),
            Value::Bool(flag) => Some(u64::from(*flag)),
            Value::Wide(_) | Value::Text(_) | Value::List(_) | Value::Missing => None,
        }
    }

    /// Decodes a bit pattern of a column of `kind`.
    ///
    /// # Panics
    /// For text, which has no pattern.
    #[must_use]
    pub fn of_pattern(kind: ValueType, pattern: u64) -> Value {
        match kind {
            ValueType::I64 => Value::I64(pattern.cast_signed()),
            ValueType::F64 => Value::F64(f64::from_bits(pattern)),
            ValueType::Bool => Value::Bool(pattern != 0),
            ValueType::Timestamp => Value::Timestamp(pattern.cast_signed()),
            ValueType::Text => panic!("text has no pattern"),
        }
    }

    /// Estimated bytes of memory.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Value>() + self.heap_bytes()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Value::Text(text) => 16 + text.len(),
            Value::List(values) => values.iter().map(Value::bytes).sum(),
            _ => 0,
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Value::Bool(_) => 0,
            Value::I64(_) | Value::Wide(_) | Value::F64(_) => 1,
            Value::Timestamp(_) => 2,
            Value::Text(_) => 3,
            Value::List(_) => 4,
            Value::Missing => 5,
        }
    }
}

/// The text of a value; empty for a value of another type.
pub(crate) fn text_in(value: &Value) -> &str {
    if let Value::Text(text) = value { text } else { "" }
}

/// A total order of f64: NaN is above every number and equal to itself, and both zeros are equal.
#[must_use]
pub fn compare_numbers(left: f64, right: f64) -> Ordering {
    match (left.is_nan(), right.is_nan()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => left.partial_cmp(&right).expect("neither is NaN"),
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Value::I64(left), Value::I64(right)) | (Value::Timestamp(left), Value::Timestamp(right)) => {
                left.cmp(right)
            }
            (Value::Wide(left), Value::Wide(right)) => left.cmp(right),
            (Value::I64(left), Value::Wide(right)) => i128::from(*left).cmp(right),
            (Value::Wide(left), Value::I64(right)) => left.cmp(&i128::from(*right)),
            (Value::F64(left), Value::F64(right)) => compare_numbers(*left, *right),
            (Value::I64(left), Value::F64(right)) => compare_numbers(*left as f64, *right),
            (Value::F64(left), Value::I64(right)) => compare_numbers(*left, *right as f64),
            (Value::Wide(left), Value::F64(right)) => compare_numbers(*left as f64, *right),
            (Value::F64(left), Value::Wide(right)) => compare_numbers(*left, *right as f64),
            (Value::Bool(left), Value::Bool(right)) => left.cmp(right),
            (Value::Text(left), Value::Text(right)) => left.cmp(right),
            (Value::List(left), Value::List(right)) => left.cmp(right),
            _ => self.rank().cmp(&other.rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Value {}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn values() -> impl Strategy<Value = Value> {
        prop_oneof![
            any::<i64>().prop_map(Value::I64),
            any::<f64>().prop_map(Value::F64),
            Just(Value::F64(f64::NAN)),
            Just(Value::F64(-0.0)),
            any::<bool>().prop_map(Value::Bool),
            "[a-c]{0,2}".prop_map(|text| Value::Text(text.into())),
            Just(Value::Missing),
        ]
    }

    #[test]
    fn nan_sorts_above_numbers_and_missing_sorts_last() {
        let mut row = [Value::Missing, Value::F64(f64::NAN), Value::F64(f64::INFINITY), Value::F64(-1.0)];
        row.sort();
        assert_eq!(row, [Value::F64(-1.0), Value::F64(f64::INFINITY), Value::F64(f64::NAN), Value::Missing]);
        assert_eq!(Value::F64(0.0), Value::F64(-0.0));
        assert_eq!(Value::F64(-0.0).pattern(), Value::F64(0.0).pattern());
    }

    proptest! {
        #[test]
        fn bit_patterns_round_trip(value in values()) {
            let kind = match &value {
                Value::I64(_) => ValueType::I64,
                Value::F64(_) => ValueType::F64,
                Value::Bool(_) => ValueType::Bool,
                _ => return Ok(()),
            };
            let pattern = value.pattern().unwrap();
            prop_assert_eq!(Value::of_pattern(kind, pattern), value);
        }

        #[test]
        fn float_order_is_total(mut rows in proptest::collection::vec(any::<f64>().prop_map(Value::F64), 3)) {
            rows.sort();
            prop_assert!(rows[0] <= rows[1] && rows[1] <= rows[2] && rows[0] <= rows[2]);
        }
    }
}
