//! Column types of a file: how the cells of a column are read, and written as JSON.
//!
//! **Invariant.** A cell of a text column stays as it stands, unless `--null` names it. The JSON that
//! [`ColumnType::write_json`] gives for a column has, in a query over a keyspace, the values that [`ColumnType::read`]
//! gives.

use super::profile::{NULL_MARKERS, PLAIN, Readings, parse_date, parse_number, plain_number};
use crate::{
    chunk::Cell,
    logical::{DAY_MICROS, LogicalType, compact, decimal_json, format_iso_interval, parse_decimal},
    number::Number,
    value::Value,
};
use serde::de::IgnoredAny;
use std::borrow::Cow;

/// How the cells of one column are read.
#[derive(Clone, Debug)]
pub struct ColumnType {
    pub(crate) kind: LogicalType,
    /// How numbers are written.
    pub(super) style: Readings,
    /// How dates are written, if not as in ISO 8601.
    pub(super) date_format: Option<String>,
    /// The texts of `--null`.
    pub(super) nulls: Vec<String>,
    pub(super) is_declared: bool,
    /// Whether it has neither a name nor a value.
    pub(crate) is_padding: bool,
}

impl ColumnType {
    /// Whether the cell has no value.
    #[must_use]
    pub fn is_null(&self, cell: &str) -> bool {
        if cell.is_empty() || self.nulls.iter().any(|null| null == cell) {
            return true;
        }
        let word = cell.trim_ascii();
        match self.kind {
            LogicalType::Text => false,
            _ if word.ends_with(|letter: char| letter.is_ascii_digit()) && self.nulls.is_empty() => false,
            _ if word.is_empty() || self.nulls.iter().any(|null| null == word) => true,
            LogicalType::F64 if self.is_declared && word.eq_ignore_ascii_case("nan") => false,
            _ => self.nulls.is_empty() && NULL_MARKERS.contains(&word),
        }
    }

    /// The cell as a part of a key. Spaces are part of text, but not of a number or a date.
    #[must_use]
    pub fn key_text<'a>(&self, cell: &'a str) -> &'a str {
        if self.kind == LogicalType::Text { cell } else { cell.trim_ascii() }
    }

    /// The stored value of a cell; `None` if it does not have the column's type.
    pub(crate) fn read<'a>(&self, cell: &'a str, scratch: &'a mut String) -> Option<Cell<'a>> {
        if self.is_null(cell) {
            return Some(Cell::Missing);
        }
        let cell = self.key_text(cell);
        if let Some(micros) = self.date_format.as_ref().and_then(|format| parse_date(cell, format)) {
            let is_held = self.kind == LogicalType::Timestamp || micros % DAY_MICROS == 0;
            return is_held.then_some(Cell::Pattern(micros.cast_unsigned()));
        }
        match self.kind {
            LogicalType::I64 | LogicalType::F64 if self.style != PLAIN => {
                parse_number(cell, self.style)?.pattern(self.kind.physical()).map(Cell::Pattern)
            }
            LogicalType::Decimal { .. } if self.style != PLAIN => {
                match self.kind.parse(&plain_number(cell, self.style)?)? {
                    Value::Text(text) => {
                        *scratch = text.to_string();
                        Some(Cell::Text(scratch))
                    }
                    value => value.pattern().map(Cell::Pattern),
                }
            }
            LogicalType::Bool if matches!(cell, "t" | "f") => Some(Cell::Pattern(u64::from(cell == "t"))),
            kind => kind.read(cell, scratch),
        }
    }

    /// Whether a row leaves this cell out: it is blank, and so are its whole column and the column's name.
    #[must_use]
    pub fn omits(&self, cell: &str) -> bool {
        self.is_padding && cell.trim_ascii().is_empty()
    }

    /// Appends a cell as a JSON value. One that does not have the column's type is text, so nothing is lost.
    pub fn write_json(&self, cell: &str, out: &mut Vec<u8>) {
        let mut text = Cow::Borrowed(cell);
        let mut scratch = String::new();
        let word = cell.trim_ascii();
        let literal = match self.kind {
            _ if self.is_null(cell) => Some("null".into()),
            LogicalType::Text => None,
            LogicalType::I64 | LogicalType::F64 => self.json_number(word),
            LogicalType::Decimal { scale, .. } => {
                let plain = if self.style == PLAIN { Some(word.to_owned()) } else { plain_number(word, self.style) };
                plain.and_then(|plain| parse_decimal(&plain, scale)).map(|number| decimal_json(number, scale).into())
            }
            LogicalType::Json => self.read(word, &mut scratch).map(|_| compact(word)),
            LogicalType::Bool => {
                self.read(word, &mut scratch).map(|flag| if flag == Cell::Pattern(1) { "true" } else { "false" }.into())
            }
            LogicalType::Timestamp | LogicalType::Date | LogicalType::Time | LogicalType::Interval => {
                text = match (self.kind, self.read(word, &mut scratch)) {
                    (_, None) => cell.into(),
                    (LogicalType::Timestamp, _) if self.date_format.is_none() => cell.trim().into(),
                    (LogicalType::Interval, Some(Cell::Pattern(micros))) => {
                        format_iso_interval(i128::from(micros.cast_signed()) * 1_000).into()
                    }
                    (kind, Some(Cell::Pattern(micros))) => {
                        kind.text(&Value::of_pattern(kind.physical(), micros)).into()
                    }
                    _ => cell.trim().into(),
                };
                None
            }
        };
        match literal {
            Some(literal) => out.extend_from_slice(literal.as_bytes()),
            None => serde_json::to_writer(out, &text).expect("a vector takes any text"),
        }
    }

    /// The digits as they are written, where JSON allows that.
    fn json_number<'a>(&self, cell: &'a str) -> Option<Cow<'a, str>> {
        let plain: Cow<'_, str> =
            if self.style == PLAIN { cell.into() } else { plain_number(cell, self.style)?.into() };
        let number = Number::parse(&plain).filter(|it| it.float.is_finite() && (self.is_declared || !it.is_code))?;
        let is_json = !number.is_code && plain != "-0" && serde_json::from_str::<IgnoredAny>(&plain).is_ok();
        Some(if is_json { plain } else { number.canonical().into() })
    }
}
