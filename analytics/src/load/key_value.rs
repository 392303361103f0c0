//! Converts key-value pairs to rows, from the parts of the key and from the value.
//!
//! ```text
//!   key    2013-07-04/UA/1545        parts between `/`
//!   value  {"origin": "JFK", …}      fields; or bytes at fixed offsets, big-endian
//! ```
//!
//! **Invariant.** An absent key part, field or byte range is a missing value. One that does not parse as its type is
//! stored as missing and counted as malformed. No input causes a panic.

use crate::{
    chunk::Cell,
    logical::LogicalType,
    schema::{ColumnSource, Field, Schema},
    store::{RowId, Store},
    value::{Value, ValueType},
};
use serde_json::{Map, Value as Json};

/// The result of appending a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The row's position in the store.
    pub place: RowId,
    /// How many of its cells were malformed.
    pub malformed: u32,
}

/// Appends the row of one key and its value.
pub fn append(store: &mut Store, separator: u8, key: &[u8], value: &[u8]) -> Appended {
    let schema = store.schema().clone();
    let object = needs_object(&schema).then(|| serde_json::from_slice::<Map<String, Json>>(value).ok()).flatten();
    let is_no_object = needs_object(&schema) && object.is_none();
    let mut scratch = vec![<[String; 2]>::default(); schema.len()];
    let mut malformed = 0;
    let cells: Vec<Cell<'_>> = schema
        .typed_fields()
        .zip(&mut scratch)
        .map(|((field, logical), scratch)| {
            let cell = match &field.origin {
                ColumnSource::Field if is_no_object => None,
                ColumnSource::Field => match object.as_ref().and_then(|object| object.get(&field.name)) {
                    None => Some(Cell::Missing),
                    Some(value) => json_cell(logical, value, scratch),
                },
                ColumnSource::KeyPart(part) => key_part(logical, key, separator, *part, &mut scratch[0]),
                ColumnSource::Bytes { offset, width } => fixed(field, value, *offset, *width),
            };
            malformed += u32::from(cell.is_none());
            cell.unwrap_or(Cell::Missing)
        })
        .collect();
    Appended { place: store.append(cells), malformed }
}

/// Converts a JSON value; `None` if it is malformed. `scratch` holds its text, and what is stored if that differs.
fn json_cell<'a>(logical: LogicalType, value: &'a Json, scratch: &'a mut [String; 2]) -> Option<Cell<'a>> {
    let [written, stored] = scratch;
    match value {
        Json::Null => Some(Cell::Missing),
        Json::String(text) if logical != LogicalType::Json => logical.read(text, stored),
        other => {
            *written = other.to_string();
            logical.read(written, stored)
        }
    }
}

fn needs_object(schema: &Schema) -> bool {
    schema.fields().iter().any(|field| field.origin == ColumnSource::Field)
}

/// Parses one part of a key; `None` if it is malformed.
fn key_part<'a>(
    logical: LogicalType,
    key: &'a [u8],
    separator: u8,
    part: u16,
    scratch: &'a mut String,
) -> Option<Cell<'a>> {
    match key.split(|byte| *byte == separator).nth(usize::from(part)) {
        None => Some(Cell::Missing),
        Some(text) => logical.read(std::str::from_utf8(text).ok()?, scratch),
    }
}

/// Reads a fixed byte range. Integers are two's complement of 1, 2, 4 or 8 bytes; floats have 4 or 8.
pub(crate) fn fixed<'a>(field: &Field, value: &'a [u8], offset: u32, width: u32) -> Option<Cell<'a>> {
    let start = offset as usize;
    let Some(bytes) = value.get(start..start.saturating_add(width as usize)) else { return Some(Cell::Missing) };
    let integer = || {
        Some(match bytes {
            [one] => i64::from(one.cast_signed()),
            [a, b] => i64::from(i16::from_be_bytes([*a, *b])),
            [a, b, c, d] => i64::from(i32::from_be_bytes([*a, *b, *c, *d])),
            bytes => i64::from_be_bytes(bytes.try_into().ok()?),
        })
    };
    Some(match field.kind {
        ValueType::I64 | ValueType::Timestamp => Cell::Pattern(integer()?.cast_unsigned()),
        ValueType::Bool => Cell::Pattern(u64::from(integer()? != 0)),
        ValueType::F64 => {
            let number = match bytes {
                [a, b, c, d] => f64::from(f32::from_be_bytes([*a, *b, *c, *d])),
                bytes => f64::from_be_bytes(bytes.try_into().ok()?),
            };
            Cell::Pattern(Value::canonical(number).to_bits())
        }
        ValueType::Text => Cell::Text(std::str::from_utf8(bytes).ok()?.trim_end_matches('\0')),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(store: &Store, row: usize) -> Vec<Value> {
        store.chunks()[0].columns().iter().map(|column| column.get(row)).collect()
    }

    #[test]
    fn columns_come_from_fields_and_from_parts_of_the_key() {
        let mut store = Store::new(Schema::parse("day:timestamp=key[0],flight:i64=key[2],origin:text").unwrap());
        let valid = append(&mut store, b'/', b"2013-07-04/UA/1545", br#"{"origin": "JFK"}"#);
        let invalid = append(&mut store, b'/', b"soon/UA", b"no object");
        assert_eq!((valid.malformed, invalid.malformed), (0, 2));
        let day = Value::Timestamp(crate::timestamp::parse("2013-07-04").unwrap());
        assert_eq!(row(&store, 0), [day, Value::I64(1545), Value::Text("JFK".into())]);
        assert_eq!(row(&store, 1), [Value::Missing, Value::Missing, Value::Missing]);
    }

    #[test]
    fn columns_come_from_fixed_byte_ranges() {
        let mut store = Store::new(Schema::parse("a:i64=bytes[0..2],b:f64=bytes[2..10],c:text=bytes[10..14]").unwrap());
        let mut value = vec![0xFF, 0xFE];
        value.extend(2.5_f64.to_be_bytes());
        value.extend(b"ab\0\0");
        assert_eq!(append(&mut store, b'/', b"k", &value).malformed, 0);
        append(&mut store, b'/', b"k", &value[..5]);
        assert_eq!(row(&store, 0), [Value::I64(-2), Value::F64(2.5), Value::Text("ab".into())]);
        assert_eq!(row(&store, 1), [Value::I64(-2), Value::Missing, Value::Missing]);
    }

    #[test]
    fn fuzz_append_never_panics() {
        let schema = Schema::parse("a:i64=bytes[0..3],b:f64=bytes[1..9],c:text=key[1],d:bool,e:text").unwrap();
        bolero::check!().with_iterations(500).with_max_len(40).for_each(|input: &[u8]| {
            let mut store = Store::new(schema.clone());
            let (key, value) = input.split_at(input.len() / 2);
            append(&mut store, b'/', key, value);
            append(&mut store, b'/', value, &[br#"{"d":true,"e":"#.as_slice(), key, b"}"].concat());
            assert_eq!(store.rows(), 2);
        });
    }
}
