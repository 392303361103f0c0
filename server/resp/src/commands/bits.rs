//! The commands that treat a string as an array of bits. Bit 0 is the most significant bit of the first byte. Pure.
//!
//! **Invariant.** A length is checked against the largest value size before anything is allocated for it.

use super::{Access, integer, keyword};
use crate::{
    parse,
    reply::{Error, Reply, Result, SYNTAX},
    view::{Value, View},
};
use bytes::{Bytes, BytesMut};
use kvorum_api::limits::VALUE_BYTES_CEILING;
use std::ops::Range;

/// Redis takes any offset within 512 MiB. A read beyond the end of a string finds zeros.
const OFFSET_MAX: u64 = u32::MAX as u64;
/// Reading this many bytes is charged as one byte of working memory, which bounds the time of a transaction.
const READ_BYTES_PER_CHARGE: usize = 8;

const BAD_OFFSET: Error = Error::fixed("bit offset is not an integer or out of range");
const TOO_LONG: Error =
    Error::fixed("bit offset is not an integer or out of range: no value has more than 16 MiB (value_bytes_max)");
const BAD_TYPE: Error =
    Error::fixed("Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.");

fn offset(number: Option<i64>) -> Result<u64> {
    match number.map(u64::try_from) {
        Some(Ok(offset)) if offset <= OFFSET_MAX => Ok(offset),
        _ => Err(BAD_OFFSET),
    }
}

/// The length of a string that has `bits` bits.
fn length_for(bits: u64) -> Result<usize> {
    let length = bits.div_ceil(8) as usize;
    if length > VALUE_BYTES_CEILING { Err(TOO_LONG) } else { Ok(length) }
}

fn bit_at(bytes: &[u8], offset: u64) -> bool {
    bytes.get((offset / 8) as usize).is_some_and(|byte| byte & (0x80 >> (offset % 8)) != 0)
}

fn set_bit_at(bytes: &mut [u8], offset: u64, is_set: bool) {
    let byte = &mut bytes[(offset / 8) as usize];
    let mask = 0x80 >> (offset % 8);
    if is_set {
        *byte |= mask;
    } else {
        *byte &= !mask;
    }
}

/// Stores the key's `value`, padded to at least `length` bytes and then changed by `change`. A value that an earlier
/// command of the transaction wrote is changed in place, so that many writes to one bitmap copy it once.
fn edit(
    view: &mut View<'_>,
    key: &Bytes,
    mut value: Value,
    length: usize,
    change: impl FnOnce(&mut [u8]),
) -> Result<()> {
    let length = length.max(value.bytes.len());
    // The view's copy is replaced first. A second reference to the bytes would force a copy instead of an edit in
    // place.
    view.put(key, Value::default());
    let allocated = if value.bytes.is_unique() { length - value.bytes.len() } else { length };
    let charged = view.charge(allocated);
    if charged.is_ok() {
        let mut bytes = BytesMut::from(value.bytes);
        bytes.resize(length, 0);
        change(&mut bytes);
        value.bytes = bytes.freeze();
    }
    view.put(key, value);
    charged
}

pub fn getbit(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let offset = offset(parse::integer(&args[2]))?;
    Ok(bit_at(&view.bytes(&args[1])?.unwrap_or_default(), offset).into())
}

pub fn setbit(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let offset = offset(parse::integer(&args[2]))?;
    let is_set = match &args[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(Error::fixed("bit is not an integer or out of range")),
    };
    let length = length_for(offset + 1)?;
    let value = view.get(&args[1])?.unwrap_or_default();
    let was_set = bit_at(&value.bytes, offset);
    if was_set != is_set || length > value.bytes.len() {
        edit(view, &args[1], value, length, |bytes| set_bit_at(bytes, offset, is_set))?;
    }
    Ok(was_set.into())
}

/// The range of `BITCOUNT` and `BITPOS`. Both ends are included, and a negative one counts from the end.
struct Bounds {
    first: i64,
    last: Option<i64>,
    /// The bits per unit of `first` and `last`: 8 for `BYTE`, 1 for `BIT`.
    unit: i64,
}

impl Bounds {
    fn parse(args: &[Bytes]) -> Result<Self> {
        if args.len() > 3 {
            return Err(SYNTAX);
        }
        let first = args.first().map_or(Ok(0), integer)?;
        let unit = match args.get(2).map(keyword).as_deref() {
            None | Some("byte") => 8,
            Some("bit") => 1,
            Some(_) => return Err(SYNTAX),
        };
        let last = args.get(1).map(integer).transpose()?;
        Ok(Bounds { first, last, unit })
    }

    /// The offsets of the bits that it selects in a string of `length` bytes.
    fn bits(&self, length: usize) -> Range<u64> {
        let count = length as i64 * 8 / self.unit;
        let index = |bound: i64| if bound < 0 { (bound + count).max(0) } else { bound.min(count) };
        let end = count.min(index(self.last.unwrap_or(-1)) + 1);
        let start = index(self.first).min(end);
        (start * self.unit) as u64..(end * self.unit) as u64
    }
}

/// Splits a range of bits into the bits before its whole bytes, the indexes of those bytes, and the bits after them.
fn split_at_bytes(bits: &Range<u64>) -> (Range<u64>, Range<usize>, Range<u64>) {
    let start = bits.start.next_multiple_of(8).min(bits.end);
    let end = (bits.end / 8 * 8).max(start);
    (bits.start..start, (start / 8) as usize..(end / 8) as usize, end..bits.end)
}

pub fn bitcount(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let bounds = Bounds::parse(&args[2..])?;
    let bytes = view.bytes(&args[1])?.unwrap_or_default();
    if bounds.first < 0 && bounds.last.is_some_and(|last| last < bounds.first) {
        return Ok(Reply::Integer(0));
    }
    let (head, whole, tail) = split_at_bytes(&bounds.bits(bytes.len()));
    view.charge(whole.len() / READ_BYTES_PER_CHARGE)?;
    let in_bytes: usize = bytes[whole].iter().map(|byte| byte.count_ones() as usize).sum();
    let at_ends = head.chain(tail).filter(|offset| bit_at(&bytes, *offset)).count();
    Ok((in_bytes + at_ends).into())
}

pub fn bitpos(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let wanted = match integer(&args[2])? {
        0 => false,
        1 => true,
        _ => return Err(Error::fixed("The bit argument must be 1 or 0.")),
    };
    let bounds = Bounds::parse(&args[3..])?;
    let Some(bytes) = view.bytes(&args[1])? else { return Ok(Reply::Integer(if wanted { -1 } else { 0 })) };
    let bits = bounds.bits(bytes.len());
    let (head, whole, _) = split_at_bytes(&bits);
    let other_byte = if wanted { 0 } else { 0xff };
    let skipped = bytes[whole].iter().take_while(|byte| **byte == other_byte).count();
    view.charge(skipped / READ_BYTES_PER_CHARGE)?;
    let rest = head.end + 8 * skipped as u64..bits.end;
    let position = match head.chain(rest).find(|offset| bit_at(&bytes, *offset) == wanted) {
        Some(offset) => offset as i64,
        // Without an end, the string counts as padded with zeros.
        None if !wanted && bounds.last.is_none() && !bits.is_empty() => bits.end as i64,
        None => -1,
    };
    Ok(Reply::Integer(position))
}

pub fn bitop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let operator = keyword(&args[1]);
    if !matches!(operator.as_str(), "and" | "or" | "xor" | "not") {
        return Err(SYNTAX);
    }
    if operator == "not" && args.len() != 4 {
        return Err(Error::fixed("BITOP NOT must be called with a single source key."));
    }
    let mut sources = Vec::with_capacity(args.len() - 3);
    for key in &args[3..] {
        sources.push(view.bytes(key)?.unwrap_or_default());
    }
    let length = sources.iter().map(Bytes::len).max().unwrap_or(0);
    if length == 0 {
        view.remove(&args[2]);
        return Ok(Reply::Integer(0));
    }
    view.charge(length + sources.iter().map(Bytes::len).sum::<usize>() / READ_BYTES_PER_CHARGE)?;
    let mut result = match operator.as_str() {
        "and" => combine(&sources, length, 0xff, |left, right| left & right),
        "or" => combine(&sources, length, 0, |left, right| left | right),
        "xor" => combine(&sources, length, 0, |left, right| left ^ right),
        _ => combine(&sources, length, 0, |_, byte| !byte),
    };
    if operator == "and" {
        // A shorter source counts as padded with zeros.
        let shortest = sources.iter().map(Bytes::len).min().unwrap_or(0);
        result[shortest..].fill(0);
    }
    view.put(&args[2], Value { bytes: result.into(), ..Value::default() });
    Ok(length.into())
}

fn combine(sources: &[Bytes], length: usize, initial: u8, operator: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    let mut result = vec![initial; length];
    for source in sources {
        for (byte, other) in result.iter_mut().zip(&source[..]) {
            *byte = operator(*byte, *other);
        }
    }
    result
}

/// What `BITFIELD` does with a number that its field cannot hold.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// An integer of 1 to 64 bits within a string.
#[derive(Clone, Copy)]
struct Field {
    offset: u64,
    width: u32,
    is_signed: bool,
}

impl Field {
    /// An offset with `#` counts in fields of this width.
    fn parse(kind: &[u8], position: &[u8]) -> Result<Self> {
        let (is_signed, width) = match kind.split_first().map(|(sign, width)| (*sign, parse::integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width),
            Some((b'u', Some(width @ 1..=63))) => (false, width),
            _ => return Err(BAD_TYPE),
        };
        let position = match position.strip_prefix(b"#") {
            Some(index) => parse::integer(index).and_then(|index| index.checked_mul(width)),
            None => parse::integer(position),
        };
        Ok(Field { offset: offset(position)?, width: width as u32, is_signed })
    }

    fn bits(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.width)
    }

    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn max(self) -> i128 {
        self.min() + (1 << self.width) - 1
    }

    fn wrap(self, number: i128) -> i64 {
        ((number - self.min()).rem_euclid(1 << self.width) + self.min()) as i64
    }

    /// The number to store for `number`; `None` if the write fails.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i64> {
        match overflow {
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(self.min(), self.max()) as i64),
            Overflow::Fail if (self.min()..=self.max()).contains(&number) => Some(number as i64),
            Overflow::Fail => None,
        }
    }

    fn read(self, bytes: &[u8]) -> i64 {
        let mut number = 0;
        for offset in self.bits() {
            number = 2 * number + i128::from(bit_at(bytes, offset));
        }
        self.wrap(number)
    }

    fn write(self, bytes: &mut [u8], number: i64) {
        for (shift, offset) in self.bits().rev().enumerate() {
            set_bit_at(bytes, offset, (number >> shift) & 1 == 1);
        }
    }
}

#[derive(Clone, Copy)]
enum FieldAction {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

fn parse_fields(mut args: &[Bytes]) -> Result<Vec<(Field, FieldAction)>> {
    let mut actions = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let Some((name, rest)) = args.split_first() {
        args = match (keyword(name).as_str(), rest) {
            ("get", [kind, position, rest @ ..]) => {
                actions.push((Field::parse(kind, position)?, FieldAction::Get));
                rest
            }
            ("set", [kind, position, number, rest @ ..]) => {
                actions.push((Field::parse(kind, position)?, FieldAction::Set(integer(number)?, overflow)));
                rest
            }
            ("incrby", [kind, position, number, rest @ ..]) => {
                actions.push((Field::parse(kind, position)?, FieldAction::Add(integer(number)?, overflow)));
                rest
            }
            ("overflow", [mode, rest @ ..]) => {
                overflow = match keyword(mode).as_str() {
                    "wrap" => Overflow::Wrap,
                    "sat" => Overflow::Saturate,
                    "fail" => Overflow::Fail,
                    _ => return Err(Error::fixed("Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(SYNTAX),
        };
    }
    Ok(actions)
}

/// Returns the reply to an action on a field that holds `old`, and the number that it holds afterwards.
fn evaluate(field: Field, action: FieldAction, old: i64) -> (Reply, i64) {
    let new = match action {
        FieldAction::Get => Some(old),
        FieldAction::Set(number, overflow) if field.is_signed => field.fit(number.into(), overflow),
        // As in Redis, a negative number is too large for an unsigned field, not too small.
        FieldAction::Set(number, overflow) => field.fit((number as u64).into(), overflow),
        FieldAction::Add(delta, overflow) => field.fit(i128::from(old) + i128::from(delta), overflow),
    };
    match (new, action) {
        (None, _) => (Reply::Null, old),
        (Some(new), FieldAction::Add(..)) => (Reply::Integer(new), new),
        (Some(new), _) => (Reply::Integer(old), new),
    }
}

/// Also `BITFIELD_RO`.
pub fn bitfield(view: &mut View<'_>, args: &[Bytes], access: Access) -> Result {
    let actions = parse_fields(&args[2..])?;
    let written = actions.iter().filter(|(_, action)| !matches!(action, FieldAction::Get));
    let end = written.map(|(field, _)| field.bits().end).max().unwrap_or(0);
    if end > 0 && access == Access::ReadOnly {
        return Err(Error::fixed("BITFIELD_RO only supports the GET subcommand"));
    }
    let length = length_for(end)?;
    let mut value = view.get(&args[1])?.unwrap_or_default();
    let mut replies = Vec::with_capacity(actions.len());
    // The string grows to the last field that may be written, even if that write fails.
    let mut must_grow = length > value.bytes.len();
    for (field, action) in actions {
        let old = field.read(&value.bytes);
        let (reply, new) = evaluate(field, action, old);
        replies.push(reply);
        if new != old || must_grow {
            must_grow = false;
            let change = |bytes: &mut [u8]| {
                if new != old {
                    field.write(bytes, new);
                }
            };
            edit(view, &args[1], value, length, change)?;
            value = view.get(&args[1])?.unwrap_or_default();
        }
    }
    Ok(Reply::Array(replies))
}
