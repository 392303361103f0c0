//! Table schema: column names, types, and the source of each column's values.
//!
//! ```text
//!   "origin:text, distance:i64, day:timestamp=key[0]"
//!    name   kind                          origin, if it is not the field of that name
//! ```
//!
//! **Invariant.** Names are unique; at least one column, at most [`COLUMNS_MAX`].

use crate::{logical::LogicalType, value::ValueType};
use thiserror::Error;

/// The most columns in a schema.
pub const COLUMNS_MAX: usize = 4_096;

/// The column that holds the key of a keyspace's row as text.
pub const KEY_COLUMN: &str = "_key";

/// Where a column's value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnSource {
    /// The field of the column's name, in a CSV row or a JSON object.
    Field,
    /// The part of the key between separators, counted from 0.
    KeyPart(u16),
    /// A fixed byte range of the value: 1, 2, 4 or 8 big-endian bytes for numbers, any length for text.
    Bytes {
        /// The offset of the first byte.
        offset: u32,
        /// The number of bytes.
        width: u32,
    },
}

/// One column of a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The column's name.
    pub name: String,
    /// The column's type.
    pub kind: ValueType,
    /// Where its values come from.
    pub origin: ColumnSource,
}

/// The columns, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    fields: Vec<Field>,
    /// One for each field, whose `kind` is its physical type.
    types: Vec<LogicalType>,
}

/// A declared schema is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SchemaError {
    /// No columns.
    #[error("a schema has at least one column")]
    Empty,
    /// Too many columns.
    #[error("{0} columns, more than columns_max ({COLUMNS_MAX})")]
    TooMany(usize),
    /// A duplicate column name.
    #[error("the column `{0}` is declared twice")]
    Twice(String),
    /// Not `name:kind` or `name:kind=origin`.
    #[error(
        "`{0}` is not `name:kind`: the kinds are i64, f64, bool, timestamp, text, date, time, interval, json and \
         decimal(P,S) with up to 38 digits"
    )]
    Malformed(String),
    /// An invalid column source.
    #[error("`{0}` is not an origin: `key[N]` or `bytes[OFFSET..END]`")]
    Origin(String),
}

impl Schema {
    /// Builds a schema from its columns.
    ///
    /// # Errors
    /// If there are no columns, too many, or duplicate names.
    pub fn new(fields: Vec<Field>) -> Result<Self, SchemaError> {
        if fields.is_empty() {
            return Err(SchemaError::Empty);
        }
        if fields.len() > COLUMNS_MAX {
            return Err(SchemaError::TooMany(fields.len()));
        }
        let mut names: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(SchemaError::Twice(pair[0].to_owned()));
        }
        let types = fields.iter().map(|field| field.kind.into()).collect();
        Ok(Schema { fields, types })
    }

    /// Builds a schema from columns with their logical types, which replace their `kind`.
    ///
    /// # Errors
    /// As [`Schema::new`].
    pub fn with_types(columns: impl IntoIterator<Item = (Field, LogicalType)>) -> Result<Self, SchemaError> {
        let stored = |(field, logical): (Field, LogicalType)| (Field { kind: logical.physical(), ..field }, logical);
        let (fields, types) = columns.into_iter().map(stored).unzip();
        Ok(Schema { types, ..Schema::new(fields)? })
    }

    /// A schema of named fields with logical types.
    ///
    /// # Errors
    /// As [`Schema::new`].
    pub fn of_logical<'a>(columns: impl IntoIterator<Item = (&'a str, LogicalType)>) -> Result<Self, SchemaError> {
        Schema::with_types(columns.into_iter().map(|(name, logical)| {
            (Field { name: name.to_owned(), kind: logical.physical(), origin: ColumnSource::Field }, logical)
        }))
    }

    /// A schema of named fields.
    ///
    /// # Errors
    /// As [`Schema::new`].
    pub fn of<'a>(columns: impl IntoIterator<Item = (&'a str, ValueType)>) -> Result<Self, SchemaError> {
        let field =
            |(name, kind): (&str, ValueType)| Field { name: name.to_owned(), kind, origin: ColumnSource::Field };
        Schema::new(columns.into_iter().map(field).collect())
    }

    /// Parses `name:kind, name:kind=origin, …`.
    ///
    /// # Errors
    /// If a declaration is malformed; the error quotes it.
    pub fn parse(text: &str) -> Result<Self, SchemaError> {
        let mut columns = Vec::new();
        let mut start = 0;
        for (end, _) in text.match_indices(',').chain([(text.len(), "")]) {
            let part = text[start..end].trim();
            let kind = part.split_once(':').map_or("", |(_, kind)| kind.trim_start());
            let is_in_decimal = kind.starts_with("decimal(") && !kind.contains([')', ',']) && end < text.len();
            if !is_in_decimal {
                columns.push(parse_field(part)?);
                start = end + 1;
            }
        }
        Schema::with_types(columns)
    }

    /// The logical type of the column at `index`.
    ///
    /// # Panics
    /// If there is no such column.
    #[must_use]
    pub fn logical(&self, index: usize) -> LogicalType {
        self.types[index]
    }

    /// The columns, each with its logical type.
    pub fn typed_fields(&self) -> impl Iterator<Item = (&Field, LogicalType)> {
        self.fields.iter().zip(self.types.iter().copied())
    }

    /// Whether a column has a type besides the five physical ones.
    #[must_use]
    pub fn has_logical_types(&self) -> bool {
        self.types.iter().any(|logical| !logical.is_physical())
    }

    /// The columns.
    #[must_use]
    pub fn fields(&self) -> &[Field] {
        &self.fields
    }

    /// The number of columns.
    #[must_use]
    pub fn len(&self) -> usize {
        self.fields.len()
    }

    /// Always false: a schema has at least one column.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// The index of the column with this name. An exact match is preferred to a case-insensitive one.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<usize> {
        let exact = self.fields.iter().position(|field| field.name == name);
        exact.or_else(|| self.fields.iter().position(|field| field.name.eq_ignore_ascii_case(name)))
    }
}

fn parse_field(text: &str) -> Result<(Field, LogicalType), SchemaError> {
    let malformed = || SchemaError::Malformed(text.to_owned());
    let (name, rest) = text.split_once(':').ok_or_else(malformed)?;
    let (word, origin) = match rest.split_once('=') {
        Some((word, origin)) => (word.trim(), parse_origin(origin.trim())?),
        None => (rest.trim(), ColumnSource::Field),
    };
    let logical = LogicalType::from_word(word).ok_or_else(malformed)?;
    let is_parsed = logical.is_wide() || matches!(logical, LogicalType::Json | LogicalType::Date);
    if is_parsed && matches!(origin, ColumnSource::Bytes { .. }) {
        return Err(SchemaError::Origin(rest.trim().to_owned()));
    }
    let name = name.trim();
    if name.is_empty() {
        return Err(malformed());
    }
    Ok((Field { name: name.to_owned(), kind: logical.physical(), origin }, logical))
}

fn parse_origin(text: &str) -> Result<ColumnSource, SchemaError> {
    let unknown = || SchemaError::Origin(text.to_owned());
    let (word, inside) = text.strip_suffix(']').and_then(|text| text.split_once('[')).ok_or_else(unknown)?;
    match word {
        "key" => inside.parse().map(ColumnSource::KeyPart).map_err(|_| unknown()),
        "bytes" => {
            let (offset, end) = inside.split_once("..").ok_or_else(unknown)?;
            let offset: u32 = offset.parse().map_err(|_| unknown())?;
            let end: u32 = end.parse().map_err(|_| unknown())?;
            let width = end.checked_sub(offset).filter(|width| *width > 0).ok_or_else(unknown)?;
            Ok(ColumnSource::Bytes { offset, width })
        }
        _ => Err(unknown()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_declaration_is_parsed() {
        let schema = Schema::parse("origin:text, distance: i64,day:timestamp=key[0],n:i64=bytes[4..8]").unwrap();
        assert_eq!(schema.len(), 4);
        assert_eq!(schema.find("distance"), Some(1));
        assert_eq!(schema.find("DISTANCE"), Some(1));
        assert_eq!(schema.fields()[2].origin, ColumnSource::KeyPart(0));
        assert_eq!(schema.fields()[3].origin, ColumnSource::Bytes { offset: 4, width: 4 });
    }

    #[test]
    fn logical_types_are_declared() {
        let schema = Schema::parse("price: decimal(9, 2),day:date=key[0],tags:json").unwrap();
        let words: Vec<String> = schema.typed_fields().map(|(field, it)| format!("{} {it}", field.kind)).collect();
        assert_eq!(words, ["i64 decimal(9,2)", "timestamp date", "text json"]);
        assert!(schema.has_logical_types());
        assert!(!Schema::parse("a:i64").unwrap().has_logical_types());
        assert!(Schema::parse("a:decimal(9,b:i64").is_err());
    }

    #[test]
    fn invalid_schema_errors_quote_the_declaration() {
        for (text, word) in [
            ("", "``"),
            ("a", "`a`"),
            ("a:int", "`a:int`"),
            ("a:i64,a:f64", "declared twice"),
            ("a:i64=value", "`value`"),
            ("a:i64=bytes[4..4]", "`bytes[4..4]`"),
            (":i64", "`:i64`"),
        ] {
            let error = Schema::parse(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
