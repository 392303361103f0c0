//! Terms: what a value is looked up by, whichever type its column has.
//!
//! **Invariant.** Values that are equal under some type have the same term, as `7`, `7.0` and `"007"` do. The
//! exception is an integer beyond 2^53 beside a double, so a constant of that size stands for both.

use super::decode::Datum;
use crate::{
    chunk::Cell,
    logical::LogicalType,
    timestamp,
    value::{Value, ValueType},
};

/// Below this, a double holds every integer.
const EXACT_INTEGERS_END: f64 = (1_u64 << 53) as f64;

/// The values that convert to one family of types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    Number,
    Bool,
    Instant,
    Duration,
    Text,
}

impl Family {
    pub fn of(logical: LogicalType) -> Family {
        match logical {
            LogicalType::I64 | LogicalType::F64 | LogicalType::Decimal { .. } => Family::Number,
            LogicalType::Bool => Family::Bool,
            LogicalType::Timestamp | LogicalType::Date => Family::Instant,
            LogicalType::Time | LogicalType::Interval => Family::Duration,
            LogicalType::Text | LogicalType::Json => Family::Text,
        }
    }
}

/// The canonical form of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Term {
    Integer(i128),
    /// The bits of a double that has a fraction, or is beyond the exact integers.
    Float(u64),
    Bool(bool),
    Instant(i64),
    Duration(i64),
    /// Any other text, which equals only itself.
    Text,
}

impl Term {
    /// `None` for what is no scalar.
    #[inline]
    pub fn of(datum: Datum<'_>) -> Option<Term> {
        match datum {
            Datum::Value(_, Cell::Text(text)) => Some(Term::of_text(text)),
            Datum::Value(kind, Cell::Pattern(pattern)) | Datum::Rounded(kind, pattern, _) => Some(match kind {
                ValueType::F64 => Term::of_float(f64::from_bits(pattern)),
                ValueType::Bool => Term::Bool(pattern != 0),
                ValueType::Timestamp => Term::Instant(pattern.cast_signed()),
                ValueType::I64 | ValueType::Text => Term::Integer(pattern.cast_signed().into()),
            }),
            _ => None,
        }
    }

    pub fn of_float(number: f64) -> Term {
        if number.fract() == 0.0 && number.abs() < EXACT_INTEGERS_END {
            Term::Integer(number as i128)
        } else {
            Term::Float(Value::canonical(number).to_bits())
        }
    }

    pub fn of_text(text: &str) -> Term {
        let text = text.trim();
        let is_one_of = |words: [&str; 2]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
        if is_one_of(["true", "t"]) || is_one_of(["false", "f"]) {
            return Term::Bool(is_one_of(["true", "t"]));
        }
        if let Ok(integer) = text.parse() {
            return Term::Integer(integer);
        }
        // Ids of more than 38 digits would share one double.
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return Term::Text;
        }
        if let Ok(number) = text.parse() {
            return Term::of_float(number);
        }
        if let Some(micros) = timestamp::parse(text) {
            return Term::Instant(micros);
        }
        match LogicalType::Interval.parse(text) {
            Some(Value::I64(micros)) => Term::Duration(micros),
            _ => timestamp::parse_interval(text).map_or(Term::Text, Term::Duration),
        }
    }

    pub fn family(self) -> Family {
        match self {
            Term::Integer(_) | Term::Float(_) => Family::Number,
            Term::Bool(_) => Family::Bool,
            Term::Instant(_) => Family::Instant,
            Term::Duration(_) => Family::Duration,
            Term::Text => Family::Text,
        }
    }

    /// The other term of a number beyond 2^53: the double of an integer, or the integer of a double.
    pub fn twin(self) -> Option<Term> {
        let (number, twin) = match self {
            Term::Integer(integer) => (integer as f64, Term::of_float(integer as f64)),
            Term::Float(bits) => (f64::from_bits(bits), Term::Integer(f64::from_bits(bits) as i128)),
            _ => return None,
        };
        (number.abs() >= EXACT_INTEGERS_END).then_some(twin)
    }

    /// Appends its bytes in an index. `text` is that of [`Term::Text`]. The first byte is never 0xff, which storage
    /// reserves.
    pub fn write(self, text: &str, out: &mut Vec<u8>) {
        let mut put = |tag: u8, bytes: &[u8]| {
            out.push(tag);
            out.extend_from_slice(bytes);
        };
        match self {
            Term::Integer(integer) => put(0, &integer.to_be_bytes()),
            Term::Float(bits) => put(1, &bits.to_be_bytes()),
            Term::Bool(flag) => put(2, &[flag.into()]),
            Term::Instant(micros) => put(3, &micros.to_be_bytes()),
            Term::Duration(micros) => put(4, &micros.to_be_bytes()),
            Term::Text => put(5, text.as_bytes()),
        }
    }
}
