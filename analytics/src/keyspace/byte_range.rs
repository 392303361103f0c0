//! Reads a column from the bytes at a fixed offset of a value, big-endian.
//!
//! **Invariant.** A range beyond the end of the value is a missing value. No input causes a panic.

use crate::{
    chunk::Cell,
    schema::Field,
    value::{Value, ValueType},
};

/// `None` if the bytes are malformed. Integers are two's complement of 1, 2, 4 or 8 bytes; floats have 4 or 8.
pub fn read<'a>(field: &Field, value: &'a [u8], offset: u32, width: u32) -> Option<Cell<'a>> {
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
    use crate::schema::{ColumnSource, Schema};

    fn cells<'a>(schema: &Schema, value: &'a [u8]) -> Vec<Option<Cell<'a>>> {
        let cell = |field: &Field| match field.origin {
            ColumnSource::Bytes { offset, width } => read(field, value, offset, width),
            _ => panic!("{} is no byte range", field.name),
        };
        schema.fields().iter().map(cell).collect()
    }

    #[test]
    fn columns_come_from_fixed_byte_ranges() {
        let schema = Schema::parse("a:i64=bytes[0..2],b:f64=bytes[2..10],c:text=bytes[10..14]").unwrap();
        let mut value = vec![0xFF, 0xFE];
        value.extend(2.5_f64.to_be_bytes());
        value.extend(b"ab\0\0");
        let minus_two = Cell::Pattern((-2_i64).cast_unsigned());
        assert_eq!(cells(&schema, &value), [minus_two, Cell::Pattern(2.5_f64.to_bits()), Cell::Text("ab")].map(Some));
        assert_eq!(cells(&schema, &value[..5]), [minus_two, Cell::Missing, Cell::Missing].map(Some));
    }

    #[test]
    fn fuzz_short_value_is_missing_and_odd_width_is_malformed() {
        let schema = Schema::parse("a:i64=bytes[0..3],b:f64=bytes[1..9],c:text=bytes[2..7]").unwrap();
        bolero::check!().with_iterations(500).with_max_len(40).for_each(|input: &[u8]| {
            let expected = if input.len() < 3 { Some(Cell::Missing) } else { None };
            assert_eq!(cells(&schema, input)[0], expected);
        });
    }
}
