//! Extractor: the index term of one field of a value.
//!
//! **Invariant.** The term is what the decoder gives a column of the same name and declared type.

use super::{
    KEY_COLUMN, VALUE_COLUMN,
    decode::{DEPTH_MAX, Datum, NAME_BYTES_MAX, convert, json_text},
    flat,
    plan::limit,
};
use crate::{
    chunk::Cell,
    logical::LogicalType,
    query::{QueryError, SourceLocation},
};
use serde::de::IgnoredAny;

/// What a value holds for an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extracted {
    /// The value is not JSON, lacks the field, or has null there.
    Absent,
    /// The field does not convert to the type.
    LeftOut,
    /// The term was written.
    Term,
}

/// Finds one field in JSON values. It allocates only for escapes, indented JSON and decimals of more than 18 digits.
///
/// ```
/// use kvorum_analytics::{LogicalType, keyspace::{Extracted, Extractor}};
///
/// let city = Extractor::new("address.city", LogicalType::Text)?;
/// let mut term = Vec::new();
/// assert_eq!(city.extract(br#"{"address":{"city":"Oslo"}}"#, &mut term), Extracted::Term);
/// assert_eq!(term, b"Oslo");
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Extractor {
    field: String,
    logical: LogicalType,
}

impl Extractor {
    /// An extractor of the column `field`.
    ///
    /// # Errors
    /// The name is empty, too long or `_key`, or the type is `json`.
    pub fn new(field: &str, logical: LogicalType) -> Result<Extractor, QueryError> {
        if field.len() > NAME_BYTES_MAX {
            return Err(limit("the bytes of a column name", "name_bytes_max", NAME_BYTES_MAX));
        }
        let message = match field {
            "" => "the name of the field is empty",
            KEY_COLUMN => "conditions on `_key` need no index",
            _ if logical == LogicalType::Json => {
                "arrays and objects cannot be indexed: name a field within, like `a.b`"
            }
            _ => return Ok(Extractor { field: field.to_owned(), logical }),
        };
        let place = SourceLocation { part: "index", line: 1, column: 1 };
        Err(QueryError::Mismatch { message: message.to_owned(), place })
    }

    /// Replaces `term` by the field of `value`: the UTF-8 of a text, else 8 big-endian bytes.
    pub fn extract(&self, value: &[u8], term: &mut Vec<u8>) -> Extracted {
        term.clear();
        let Some(raw) = self.locate(value) else { return Extracted::Absent };
        let mut outcome = Extracted::Term;
        convert(raw, self.logical, |datum| match datum {
            Datum::Value(_, Cell::Text(text)) => term.extend_from_slice(text.as_bytes()),
            Datum::Value(_, Cell::Pattern(pattern)) | Datum::Rounded(_, pattern, _) => {
                term.extend_from_slice(&pattern.to_be_bytes());
            }
            Datum::Whole(number) => term.extend_from_slice(&number.to_be_bytes()),
            Datum::Null | Datum::Value(_, Cell::Missing) => outcome = Extracted::Absent,
            Datum::Misfit(_) | Datum::Document(_) => outcome = Extracted::LeftOut,
            Datum::Ambiguous | Datum::Retyped => {}
        });
        outcome
    }

    fn locate<'a>(&self, value: &'a [u8]) -> Option<&'a str> {
        let text = json_text(value)?;
        let mut found = None;
        if text.starts_with('{') {
            find(text, &self.field, 0, &mut found).ok()?;
        } else {
            serde_json::from_str::<IgnoredAny>(text).ok()?;
        }
        if self.field == VALUE_COLUMN { Some(text) } else { found }
    }
}

/// Sets `found` to the last occurrence of `path`, whose dots may lead into objects or be part of a name.
fn find<'a>(object: &'a str, path: &str, depth: usize, found: &mut Option<&'a str>) -> serde_json::Result<()> {
    flat::members(object, |name, raw| match path.strip_prefix(name) {
        Some("") => *found = Some(raw),
        Some(rest) if rest.starts_with('.') && depth < DEPTH_MAX && raw.starts_with('{') => {
            // The text was validated; only a name with an unpaired surrogate fails here.
            let _ = find(raw, &rest[1..], depth + 1, found);
        }
        _ => {}
    })
}
