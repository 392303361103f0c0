//! `cmsgpack`, Redis's library for MessagePack. Like that, it knows neither the binary nor the extension types.
//!
//! **Invariant.** Memory grows with the input that was read, never with a length that the input states.

use crate::{
    library::{DEPTH_MAX, Error, Invocation, Output, Result, add_result, invalid},
    numbers::sign_extended,
};
use mlua::{Table, Value};

/// A deeper table is packed as nil, which also ends a cycle.
const PACK_DEPTH_MAX: usize = 16;
const PREALLOCATED_ELEMENTS_MAX: usize = 32;

// Each `FIX` marker has a length in its low bits. The markers of wider numbers and lengths follow the narrowest.
const FIX_MAP: u8 = 0x80;
const FIX_ARRAY: u8 = 0x90;
const FIX_STRING: u8 = 0xa0;
const NIL: u8 = 0xc0;
const FALSE: u8 = 0xc2;
const TRUE: u8 = 0xc3;
const FLOAT_32: u8 = 0xca;
const FLOAT_64: u8 = 0xcb;
const UNSIGNED_8: u8 = 0xcc;
const SIGNED_8: u8 = 0xd0;
const SIGNED_64: u8 = 0xd3;
const STRING_8: u8 = 0xd9;
const ARRAY_16: u8 = 0xdc;
const MAP_16: u8 = 0xde;
const FIX_NEGATIVE: u8 = 0xe0;

pub fn pack(call: &Invocation<'_>) -> Result<Vec<Value>> {
    if call.arguments.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut encoder = Encoder { output: Output::new(call.limits) };
    for value in &call.arguments {
        encoder.value(value, 0)?;
    }
    encoder.output.into_results(call.lua)
}

pub fn unpack(call: &Invocation<'_>) -> Result<Vec<Value>> {
    unpack_from(call, 0, 0)
}

pub fn unpack_one(call: &Invocation<'_>) -> Result<Vec<Value>> {
    unpack_from(call, 1, call.integer_or(2, 0)?)
}

pub fn unpack_limit(call: &Invocation<'_>) -> Result<Vec<Value>> {
    unpack_from(call, call.number(2)? as i64, call.integer_or(3, 0)?)
}

/// Returns the next offset, which is -1 at the end, and `limit` values. If both numbers are 0, returns just all values.
fn unpack_from(call: &Invocation<'_>, limit: i64, offset: i64) -> Result<Vec<Value>> {
    let input = call.string(1)?;
    let input = input.as_bytes();
    if offset < 0 || limit < 0 {
        return Err(Error::Invalid(format!("Invalid request to unpack with offset of {offset} and limit of {limit}.")));
    }
    let Some(rest) = input.get(offset as usize..) else {
        return Err(Error::Invalid(format!("Start offset {offset} greater than input length {}.", input.len())));
    };
    let wants_all = limit == 0 && offset == 0;
    let mut decoder = Decoder { call, rest };
    let mut results = Vec::new();
    while !decoder.rest.is_empty() && (wants_all || results.len() < limit as usize) {
        add_result(&mut results, decoder.value(0)?)?;
    }
    if !wants_all {
        let next = if decoder.rest.is_empty() { -1.0 } else { (input.len() - decoder.rest.len()) as f64 };
        results.insert(0, Value::Number(next));
    }
    Ok(results)
}

struct Encoder<'a> {
    output: Output<'a>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Boolean(false) => self.output.write(&[FALSE]),
            Value::Boolean(true) => self.output.write(&[TRUE]),
            Value::Integer(number) => self.number(*number as f64),
            Value::Number(number) => self.number(*number),
            Value::String(text) => {
                let bytes = text.as_bytes();
                match bytes.len() {
                    length @ ..32 => self.output.write(&[FIX_STRING + length as u8])?,
                    length => self.shortest(STRING_8, 1, length as i64)?,
                }
                self.output.write(&bytes)
            }
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.output.write(&[NIL]),
        }
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if number.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&number) {
            match number as i64 {
                small @ -32..128 => self.output.write(&[small as u8]),
                positive @ 128.. => self.shortest(UNSIGNED_8, 1, positive),
                negative => self.shortest(SIGNED_8, 1, negative),
            }
        } else if f64::from(number as f32) == number {
            self.output.write(&[FLOAT_32])?;
            self.output.write(&(number as f32).to_be_bytes())
        } else {
            self.output.write(&[FLOAT_64])?;
            self.output.write(&number.to_be_bytes())
        }
    }

    /// Writes a number after `marker`, which stands for `width` bytes, or after the first wider one that it fits.
    fn shortest(&mut self, mut marker: u8, mut width: usize, number: i64) -> Result<()> {
        let bits = if number < 0 { i64::BITS + 1 - number.leading_ones() } else { i64::BITS - number.leading_zeros() };
        while 8 * width < bits as usize {
            marker += 1;
            width *= 2;
        }
        self.output.write(&[marker])?;
        self.output.write(&number.to_be_bytes()[8 - width..])
    }

    /// A table is an array if its keys are 1 to n.
    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let mut count = 0;
        let mut last_index = 0;
        table.for_each(|key: Value, _: bool| {
            count += 1;
            last_index = match key {
                Value::Integer(index @ 1..) => last_index.max(index),
                _ => i64::MAX,
            };
            Ok(())
        })?;
        if last_index == count {
            self.table_header(FIX_ARRAY, ARRAY_16, count)?;
            for index in 1..=count {
                self.value(&table.raw_get(index)?, depth)?;
            }
        } else {
            self.table_header(FIX_MAP, MAP_16, count)?;
            for pair in table.pairs::<Value, Value>() {
                let (key, value) = pair?;
                self.value(&key, depth)?;
                self.value(&value, depth)?;
            }
        }
        Ok(())
    }

    fn table_header(&mut self, fix_marker: u8, wide_marker: u8, count: i64) -> Result<()> {
        if count < 16 { self.output.write(&[fix_marker + count as u8]) } else { self.shortest(wide_marker, 2, count) }
    }
}

struct Decoder<'a> {
    call: &'a Invocation<'a>,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..length).ok_or_else(|| invalid("Missing bytes in input."))
    }

    fn unsigned(&mut self, width: usize) -> Result<u64> {
        Ok(self.take(width)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.limits.check()?;
        if depth > DEPTH_MAX {
            return Err(Error::Invalid(format!("MessagePack may nest at most {DEPTH_MAX} tables: flatten the input")));
        }
        let marker = self.take(1)?[0];
        match marker {
            ..FIX_MAP | FIX_NEGATIVE.. => Ok(Value::Number((marker as i8).into())),
            FIX_MAP..FIX_ARRAY => self.map((marker - FIX_MAP).into(), depth),
            FIX_ARRAY..FIX_STRING => self.array((marker - FIX_ARRAY).into(), depth),
            FIX_STRING..NIL => self.string((marker - FIX_STRING).into()),
            NIL => Ok(Value::Nil),
            FALSE | TRUE => Ok(Value::Boolean(marker == TRUE)),
            FLOAT_32 => Ok(Value::Number(f32::from_bits(self.unsigned(4)? as u32).into())),
            FLOAT_64 => Ok(Value::Number(f64::from_bits(self.unsigned(8)?))),
            // As in Redis, a number from 2^63 on wraps around.
            UNSIGNED_8..SIGNED_8 => Ok(Value::Number(self.unsigned(1 << (marker - UNSIGNED_8))? as i64 as f64)),
            SIGNED_8..=SIGNED_64 => {
                let width = 1 << (marker - SIGNED_8);
                Ok(Value::Number(sign_extended(self.unsigned(width)?, width) as f64))
            }
            STRING_8..ARRAY_16 => {
                let length = self.unsigned(1 << (marker - STRING_8))?;
                self.string(length as usize)
            }
            ARRAY_16..MAP_16 => {
                let count = self.unsigned(2 << (marker - ARRAY_16))?;
                self.array(count as usize, depth)
            }
            MAP_16..FIX_NEGATIVE => {
                let count = self.unsigned(2 << (marker - MAP_16))?;
                self.map(count as usize, depth)
            }
            _ => Err(invalid("Bad data format in input.")),
        }
    }

    fn string(&mut self, length: usize) -> Result<Value> {
        Ok(Value::String(self.call.lua.create_string(self.take(length)?)?))
    }

    fn array(&mut self, count: usize, depth: usize) -> Result<Value> {
        let table = self.call.lua.create_table_with_capacity(count.min(PREALLOCATED_ELEMENTS_MAX), 0)?;
        for index in 1..=count {
            table.raw_seti(index, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, count: usize, depth: usize) -> Result<Value> {
        let table = self.call.lua.create_table_with_capacity(0, count.min(PREALLOCATED_ELEMENTS_MAX))?;
        for _ in 0..count {
            let key = self.value(depth + 1)?;
            let value = self.value(depth + 1)?;
            match key {
                Value::Nil => return Err(invalid("table index is nil")),
                Value::Number(number) if number.is_nan() => return Err(invalid("table index is NaN")),
                key => table.raw_set(key, value)?,
            }
        }
        Ok(Value::Table(table))
    }
}
