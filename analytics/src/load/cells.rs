//! Parses text cells into column values and reports malformed ones.
//!
//! **Invariant.** A malformed cell becomes a missing value and is counted in the report; nothing is guessed.

use super::LoadError;
use crate::{
    chunk::Cell,
    logical::LogicalType,
    text::escaped,
    timestamp,
    value::{Value, ValueType},
};

/// Load statistics of one column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnReport {
    /// Cells without a value.
    pub missing: u64,
    /// Cells that do not parse as the column's type; they are stored as missing.
    pub malformed: u64,
    /// The line and text of the first malformed cell.
    pub first_malformed: Option<(u64, String)>,
}

impl ColumnReport {
    /// Fails if most of the values in `rows` rows are malformed: a few are dirty data, a majority means that the schema
    /// is wrong.
    pub(super) fn check(&self, name: &str, logical: LogicalType, rows: u64) -> Result<(), LoadError> {
        let values = rows - self.missing;
        let Some((line, text)) = self.first_malformed.as_ref().filter(|_| self.malformed * 2 > values) else {
            return Ok(());
        };
        let column = escaped(name, 60);
        let text = escaped(text, 60);
        let malformed = self.malformed;
        if !logical.is_physical() {
            let message = format!(
                "the schema says that `{column}` is {logical}, but {malformed} of {values} values are not: `{text}`"
            );
            return Err(LoadError::Row { line: *line, message });
        }
        Err(LoadError::Contradiction { column, kind: logical.physical(), malformed, values, text, line: *line })
    }
}

/// Parses `text` as `kind`; `None` if it is malformed.
#[must_use]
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
