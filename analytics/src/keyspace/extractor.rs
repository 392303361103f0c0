//! Extractor: the index term of one field of a value.
//!
//! **Invariant.** A value has the [`Term`] of what the decoder gives a column of the same name, or counts as one of
//! another type, which every lookup finds.

use super::{
    KEY_COLUMN, VALUE_COLUMN,
    decode::{DEPTH_MAX, Datum, NAME_BYTES_MAX, infer, json_text, looks_like_object},
    flat,
    plan::limit,
    term::{Family, Term},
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
    /// The value lacks the field, or has null there.
    Absent,
    /// The field is no scalar of the index's type, or cannot be read.
    OtherType,
    /// The term was written.
    Term,
}

/// Finds one field in JSON values. It allocates only for escapes and indented JSON.
///
/// ```
/// use kvorum_analytics::{LogicalType, keyspace::{Extracted, Extractor}};
///
/// let city = Extractor::new("address.city", LogicalType::Text)?;
/// let mut term = Vec::new();
/// assert_eq!(city.extract(br#"{"address":{"city":"Oslo"}}"#, &mut term), Extracted::Term);
/// assert!(term.ends_with(b"Oslo"));
/// # Ok::<(), kvorum_analytics::query::QueryError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Extractor {
    field: String,
    family: Family,
}

impl Extractor {
    /// An extractor of the column `field`, for an index of the type `logical`. One of text has a term for every scalar.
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
            _ => return Ok(Extractor { field: field.to_owned(), family: Family::of(logical) }),
        };
        let place = SourceLocation { part: "index", line: 1, column: 1 };
        Err(QueryError::Mismatch { message: message.to_owned(), place })
    }

    /// Replaces `term` by that of the field of `value`.
    pub fn extract(&self, value: &[u8], term: &mut Vec<u8>) -> Extracted {
        term.clear();
        let raw = match locate(value, &self.field) {
            Ok(Some(raw)) => raw,
            Ok(None) => return Extracted::Absent,
            Err(NotJson) => return Extracted::OtherType,
        };
        let mut outcome = Extracted::OtherType;
        infer(raw, 0, |datum| match Term::of(datum) {
            Some(found) if self.family == Family::Text || self.family == found.family() => {
                found.write(if let Datum::Value(_, Cell::Text(text)) = datum { text } else { "" }, term);
                outcome = Extracted::Term;
            }
            None if datum == Datum::Null => outcome = Extracted::Absent,
            _ => {}
        });
        outcome
    }
}

/// The value may have the column, but is not JSON.
pub struct NotJson;

/// The JSON text of one column of a value; `None` if it has none.
pub fn locate<'a>(value: &'a [u8], column: &str) -> Result<Option<&'a str>, NotJson> {
    if column == VALUE_COLUMN {
        let text = json_text(value).filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
        return text.map(Some).ok_or(NotJson);
    }
    if !looks_like_object(value) {
        return Ok(None);
    }
    let mut found = None;
    find(json_text(value).ok_or(NotJson)?, column, 0, &mut found).map_err(|_| NotJson)?;
    Ok(found)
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
