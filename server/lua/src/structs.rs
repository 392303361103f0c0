//! `struct`, Redis's library for binary records, with the sizes and the byte order of x86-64.

use crate::{
    library::{Error, Invocation, Output, Result, add_result, invalid},
    numbers::sign_extended,
};
use mlua::Value;

const INTEGER_BYTES_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of the field's size. With size 0 it is packed whole, and the value before it is its length.
    Characters,
    /// A string that ends in a zero byte.
    Terminated,
}

struct Field {
    kind: Kind,
    size: usize,
    /// The bytes before it that align it.
    gap: usize,
}

/// Reads a format string.
struct Format<'a> {
    call: &'a Invocation<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Invocation<'a>, text: &'a [u8]) -> Self {
        Format { call, rest: text, is_big_endian: false, alignment: 1 }
    }

    /// The next field, if `offset` bytes come before it.
    fn field(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&letter) = self.rest.split_off_first() {
            self.call.limits.check()?;
            let integer = if letter.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match letter {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'i' | b'I' => (integer, self.number_or(4)?),
                b'l' | b'L' | b'T' => (integer, 8),
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Characters, self.number_or(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.set_option(letter)?;
                    continue;
                }
            };
            if kind == integer && size > INTEGER_BYTES_MAX {
                return Err(Error::Invalid(format!(
                    "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                )));
            }
            let alignment = if kind == Kind::Characters { 1 } else { size.clamp(1, self.alignment) };
            let mask = alignment - 1;
            return Ok(Some(Field { kind, size, gap: (alignment - (offset & mask)) & mask }));
        }
        Ok(None)
    }

    fn set_option(&mut self, letter: u8) -> Result<()> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => {
                self.alignment = self.number_or(8)?;
                if !self.alignment.is_power_of_two() {
                    return Err(Error::Invalid(format!("alignment {} is not a power of 2", self.alignment)));
                }
            }
            _ => return Err(self.call.bad_argument(1, &format!("invalid format option '{}'", char::from(letter)))),
        }
        Ok(())
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number: i32 = String::from_utf8_lossy(digits).parse().map_err(|_| invalid("integral size overflow"))?;
        Ok(number as usize)
    }

    fn write_number(&self, field: &Field, number: f64, output: &mut Output<'_>) -> Result<()> {
        let bits = match (field.kind, field.size) {
            (Kind::Float, 4) => (number as f32).to_bits().into(),
            (Kind::Float, _) => number.to_bits(),
            _ => number as i128 as u64,
        };
        let mut bytes = [0; INTEGER_BYTES_MAX];
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        if self.is_big_endian {
            bytes[..field.size].reverse();
        }
        output.write(&bytes[..field.size])
    }

    fn read_number(&self, kind: Kind, bytes: &[u8]) -> f64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        let bits = if self.is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
        match (kind, bytes.len()) {
            (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
            (Kind::Float, _) => f64::from_bits(bits),
            (Kind::Signed, size) => sign_extended(bits, size.clamp(1, 8)) as f64,
            _ => bits as f64,
        }
    }
}

pub fn pack(call: &Invocation<'_>) -> Result<Vec<Value>> {
    let text = call.string(1)?;
    let text = text.as_bytes();
    let mut format = Format::new(call, &text);
    let mut output = Output::new(call.limits);
    let mut position = 1;
    while let Some(field) = format.field(output.position())? {
        output.write(&[0; INTEGER_BYTES_MAX][..field.gap])?;
        match field.kind {
            Kind::Padding => output.write(&[0])?,
            Kind::Characters | Kind::Terminated => {
                position += 1;
                let string = call.string(position)?;
                let bytes = string.as_bytes();
                let size = if field.size == 0 { bytes.len() } else { field.size };
                output.write(bytes.get(..size).ok_or_else(|| call.bad_argument(position, "string too short"))?)?;
                if field.kind == Kind::Terminated {
                    output.write(&[0])?;
                }
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                position += 1;
                format.write_number(&field, call.number(position)?, &mut output)?;
            }
        }
    }
    output.into_results(call.lua)
}

/// Returns the values, and the position after them.
pub fn unpack(call: &Invocation<'_>) -> Result<Vec<Value>> {
    let text = call.string(1)?;
    let text = text.as_bytes();
    let data = call.string(2)?;
    let data = data.as_bytes();
    let mut offset = match call.integer_or(3, 1)? {
        position @ 1.. => position as usize - 1,
        _ => return Err(call.bad_argument(3, "offset must be 1 or greater")),
    };
    let too_short = || call.bad_argument(2, "data string too short");
    let mut format = Format::new(call, &text);
    let mut results = Vec::new();
    while let Some(field) = format.field(offset)? {
        let rest = data.get(offset + field.gap..).ok_or_else(too_short)?;
        let size = match (field.kind, field.size) {
            (Kind::Characters, 0) => match call.lua.coerce_number(results.pop().unwrap_or(Value::Nil))? {
                Some(length) => usize::try_from(length as i64).map_err(|_| too_short())?,
                None => return Err(invalid("format 'c0' needs a previous size")),
            },
            (Kind::Terminated, _) => {
                1 + rest.iter().position(|byte| *byte == 0).ok_or_else(|| invalid("unfinished string in data"))?
            }
            (_, size) => size,
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset += field.gap + size;
        let value = match field.kind {
            Kind::Padding => continue,
            Kind::Characters => Value::String(call.lua.create_string(bytes)?),
            Kind::Terminated => Value::String(call.lua.create_string(&bytes[..size - 1])?),
            kind => Value::Number(format.read_number(kind, bytes)),
        };
        add_result(&mut results, value)?;
    }
    results.push(Value::Number((offset + 1) as f64));
    Ok(results)
}

pub fn size(call: &Invocation<'_>) -> Result<Vec<Value>> {
    let text = call.string(1)?;
    let text = text.as_bytes();
    let mut format = Format::new(call, &text);
    let mut total = 0;
    while let Some(field) = format.field(total)? {
        match (field.kind, field.size) {
            (Kind::Terminated, _) => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            (Kind::Characters, 0) => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            (_, size) => total += field.gap + size,
        }
    }
    Ok(vec![Value::Number(total as f64)])
}
