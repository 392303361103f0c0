//! Cells: values on their way into a column, and how text is parsed into them.

use crate::{
    timestamp,
    value::{Value, ValueType},
};

/// One input value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cell<'a> {
    /// A missing value.
    Missing,
    /// The bit pattern of a value ([`crate::Value::pattern`]).
    Pattern(u64),
    /// Text.
    Text(&'a str),
}

/// Parses `text` as `kind`; `None` if it is malformed.
pub fn read(kind: ValueType, text: &str) -> Option<Cell<'_>> {
    Some(match kind {
        ValueType::Text => Cell::Text(text),
        ValueType::I64 => Cell::Pattern(parse_integer(text)?.cast_unsigned()),
        ValueType::F64 => Cell::Pattern(Value::canonical(text.trim().parse().ok()?).to_bits()),
        ValueType::Timestamp => Cell::Pattern(timestamp::parse(text.trim())?.cast_unsigned()),
        ValueType::Bool => Cell::Pattern(u64::from(parse_bool(text)?)),
    })
}

/// Parses an integer, with a fast path for plain digits.
fn parse_integer(text: &str) -> Option<i64> {
    let bytes = text.as_bytes();
    if (1..=18).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_digit) {
        return Some(bytes.iter().fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0')));
    }
    text.trim().parse().ok()
}

fn parse_bool(text: &str) -> Option<bool> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("true") {
        Some(true)
    } else if text.eq_ignore_ascii_case("false") {
        Some(false)
    } else {
        None
    }
}
