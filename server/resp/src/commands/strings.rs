//! The commands that read and write whole strings or parts of them. Pure.

use super::{
    expiry::{self, TimeForm},
    integer, keyword,
};
use crate::{
    parse,
    reply::{Error, OK, Reply, Result, SYNTAX},
    view::{Value, View},
};
use bytes::Bytes;
use kvorum_api::{Expiry, limits::VALUE_BYTES_CEILING};

const NOT_STRINGS: Error = Error::fixed("The specified keys must contain string values");

/// What a write does to its key's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryChange {
    Remove,
    Keep,
    Set(Expiry),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Condition<'a> {
    #[default]
    Always,
    Absent,
    Present,
    Equal(&'a Bytes),
}

impl Condition<'_> {
    fn holds(self, view: &mut View<'_>, key: &Bytes) -> Result<bool> {
        view.has_conditions |= self != Condition::Always;
        Ok(match self {
            Condition::Always => true,
            Condition::Absent => view.head(key).is_none(),
            Condition::Present => view.head(key).is_some(),
            Condition::Equal(expected) => view.bytes(key)?.as_ref() == Some(expected),
        })
    }
}

/// The options of `SET`, `MSETEX` and `GETEX`.
#[derive(Debug, Default)]
struct Options<'a> {
    condition: Condition<'a>,
    returns_previous: bool,
    expiry: Option<ExpiryChange>,
}

impl<'a> Options<'a> {
    /// `allowed` lists the options that `command` takes besides the four that give a time.
    fn parse(command: &str, allowed: &[&str], arguments: &'a [Bytes], now_ms: i64) -> Result<Self> {
        let mut options = Options::default();
        let mut arguments = arguments.iter();
        let mut time: Option<(String, Option<&Bytes>)> = None;
        while let Some(option) = arguments.next().map(keyword) {
            let is_only_time = time.as_ref().is_none_or(|(earlier, _)| *earlier == option);
            match (option.as_str(), options.condition) {
                ("ex" | "px" | "exat" | "pxat", _) if is_only_time => {
                    time = Some((option, Some(arguments.next().ok_or(SYNTAX)?)));
                }
                (other, _) if !allowed.contains(&other) => return Err(SYNTAX),
                ("keepttl" | "persist", _) if is_only_time => time = Some((option, None)),
                ("nx", Condition::Always | Condition::Absent) => options.condition = Condition::Absent,
                ("xx", Condition::Always | Condition::Present) => options.condition = Condition::Present,
                ("ifeq", Condition::Always) => options.condition = Condition::Equal(arguments.next().ok_or(SYNTAX)?),
                ("get", _) => options.returns_previous = true,
                _ => return Err(SYNTAX),
            }
        }
        options.expiry = match time {
            None => None,
            Some((option, Some(time))) => {
                let form = TimeForm::of_option(&option).ok_or(SYNTAX)?;
                Some(ExpiryChange::Set(expiry::of_value(command, form, time, now_ms)?))
            }
            Some((option, None)) => Some(if option == "keepttl" { ExpiryChange::Keep } else { ExpiryChange::Remove }),
        };
        Ok(options)
    }
}

fn store(view: &mut View<'_>, key: &Bytes, bytes: &Bytes, expiry: Option<ExpiryChange>) {
    match expiry {
        None | Some(ExpiryChange::Remove) => view.put(key, Value { bytes: bytes.clone(), expiry: None }),
        Some(ExpiryChange::Keep) => {
            let expiry = view.head(key).and_then(|head| head.expiry);
            view.put_keeping_expiry(key, Value { bytes: bytes.clone(), expiry });
        }
        Some(ExpiryChange::Set(expiry)) => view.put_expiring(key, bytes.clone(), expiry),
    }
}

/// The value that a write is about to replace. Only one client may get it.
fn replaced_value(view: &mut View<'_>, key: &Bytes) -> Result<Option<Bytes>> {
    view.has_conditions = true;
    view.bytes(key)
}

/// Stores all of the keys and values in `pairs` if the condition holds for every key.
fn store_all(
    view: &mut View<'_>,
    pairs: &[Bytes],
    condition: Condition<'_>,
    expiry: Option<ExpiryChange>,
) -> Result<bool> {
    // Every key is read, so that all are fetched together.
    let mut holds = true;
    for key in pairs.iter().step_by(2) {
        holds &= condition.holds(view, key)?;
    }
    if holds {
        for pair in pairs.as_chunks::<2>().0 {
            store(view, &pair[0], &pair[1], expiry);
        }
    }
    Ok(holds)
}

pub fn get(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.bytes(&args[1])?.into())
}

pub fn mget(view: &mut View<'_>, args: &[Bytes]) -> Result {
    // A key of another type reads as absent.
    Ok(Reply::Array(args[1..].iter().map(|key| view.bytes(key).unwrap_or(None).into()).collect()))
}

pub fn set(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let options = Options::parse("set", &["nx", "xx", "ifeq", "get", "keepttl"], &args[3..], view.now_ms)?;
    if options.returns_previous {
        let previous = replaced_value(view, &args[1])?;
        store_all(view, &args[1..3], options.condition, options.expiry)?;
        return Ok(previous.into());
    }
    let is_stored = store_all(view, &args[1..3], options.condition, options.expiry)?;
    Ok(if is_stored { OK } else { Reply::Null })
}

pub fn setnx(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(store_all(view, &args[1..], Condition::Absent, None)?.into())
}

/// Also `PSETEX`.
pub fn setex(view: &mut View<'_>, args: &[Bytes], form: TimeForm) -> Result {
    let expiry = expiry::of_value(&keyword(&args[0]), form, &args[2], view.now_ms)?;
    store(view, &args[1], &args[3], Some(ExpiryChange::Set(expiry)));
    Ok(OK)
}

/// The keys and values of `MSET` or `MSETNX`.
fn pairs(args: &[Bytes]) -> Result<&[Bytes]> {
    if args.len().is_multiple_of(2) { Err(Error::arity(&keyword(&args[0]))) } else { Ok(&args[1..]) }
}

pub fn mset(view: &mut View<'_>, args: &[Bytes]) -> Result {
    store_all(view, pairs(args)?, Condition::Always, None)?;
    Ok(OK)
}

pub fn msetnx(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(store_all(view, pairs(args)?, Condition::Absent, None)?.into())
}

pub fn msetex(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let count = parse::integer(&args[1]).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(Error::fixed("invalid numkeys value or out of range"))?;
    let (pairs, options) = args[2..].split_at_checked(count as usize * 2).ok_or(SYNTAX)?;
    let options = Options::parse("msetex", &["nx", "xx", "keepttl"], options, view.now_ms)?;
    Ok(store_all(view, pairs, options.condition, options.expiry)?.into())
}

pub fn getset(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let previous = replaced_value(view, &args[1])?;
    store(view, &args[1], &args[2], None);
    Ok(previous.into())
}

pub fn getdel(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let bytes = replaced_value(view, &args[1])?;
    view.remove(&args[1]);
    Ok(bytes.into())
}

pub fn delifeq(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let is_equal = Condition::Equal(&args[2]).holds(view, &args[1])?;
    if is_equal {
        view.remove(&args[1]);
    }
    Ok(is_equal.into())
}

pub fn getex(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let options = Options::parse("getex", &["persist"], &args[2..], view.now_ms)?;
    let Some(value) = view.get(&args[1])? else { return Ok(Reply::Null) };
    match options.expiry {
        Some(ExpiryChange::Set(expiry)) => view.set_expiry(&args[1], Some(expiry))?,
        Some(ExpiryChange::Remove) if value.expiry.is_some() => view.set_expiry(&args[1], None)?,
        Some(ExpiryChange::Remove | ExpiryChange::Keep) | None => {}
    }
    Ok(Reply::Bulk(value.bytes))
}

pub fn strlen(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.bytes(&args[1])?.unwrap_or_default().len().into())
}

pub fn getrange(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    let bytes = view.bytes(&args[1])?.unwrap_or_default();
    let index = |offset: i64| (if offset < 0 { offset + bytes.len() as i64 } else { offset }).max(0) as usize;
    let range = index(first)..bytes.len().min(index(last) + 1);
    let is_empty = range.is_empty() || (first < 0 && last < first);
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { bytes.slice(range) }))
}

pub fn append(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let value = view.get(&args[1])?.unwrap_or_default();
    overwrite(view, &args[1], value.bytes.len(), &args[2], value)
}

pub fn setrange(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let offset = usize::try_from(integer(&args[2])?).map_err(|_| Error::fixed("offset is out of range"))?;
    let value = view.get(&args[1])?.unwrap_or_default();
    if args[3].is_empty() { Ok(value.bytes.len().into()) } else { overwrite(view, &args[1], offset, &args[3], value) }
}

fn overwrite(view: &mut View<'_>, key: &Bytes, offset: usize, part: &Bytes, value: Value) -> Result {
    let length = value.bytes.len().max(offset + part.len());
    if length > VALUE_BYTES_CEILING {
        return Err(Error::fixed("string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    view.charge(length)?;
    let mut bytes = vec![0; length];
    bytes[..value.bytes.len()].copy_from_slice(&value.bytes);
    bytes[offset..offset + part.len()].copy_from_slice(part);
    view.put(key, Value { bytes: bytes.into(), ..value });
    Ok(length.into())
}

pub fn lcs(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let left = view.bytes(&args[1]).map_err(|_| NOT_STRINGS)?.unwrap_or_default();
    let right = view.bytes(&args[2]).map_err(|_| NOT_STRINGS)?.unwrap_or_default();
    let mut wants_length = false;
    let mut wants_ranges = false;
    let mut with_lengths = false;
    let mut length_min = 0;
    let mut options = args[3..].iter();
    while let Some(option) = options.next() {
        match keyword(option).as_str() {
            "len" => wants_length = true,
            "idx" => wants_ranges = true,
            "withmatchlen" => with_lengths = true,
            "minmatchlen" => length_min = integer(options.next().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX),
        }
    }
    if wants_length && wants_ranges {
        return Err(Error::fixed("If you want both the length and indexes, please just use IDX."));
    }
    view.charge((left.len() + 1) * (right.len() + 1) * size_of::<u32>())?;
    let pairs = common_subsequence(&left, &right);
    if wants_length {
        return Ok(pairs.len().into());
    }
    if !wants_ranges {
        return Ok(Reply::Bulk(pairs.iter().rev().map(|(index, _)| left[*index]).collect()));
    }
    let runs = pairs.chunk_by(|later, earlier| *later == (earlier.0 + 1, earlier.1 + 1));
    let ranges = runs.filter(|run| run.len() as i64 >= length_min).map(|run| {
        let range = |last: usize| Reply::Array(vec![(last + 1 - run.len()).into(), last.into()]);
        let mut fields = vec![range(run[0].0), range(run[0].1)];
        if with_lengths {
            fields.push(run.len().into());
        }
        Reply::Array(fields)
    });
    Ok(Reply::map([("matches", Reply::Array(ranges.collect())), ("len", pairs.len().into())]))
}

/// The positions of a longest common subsequence in both strings, the last first.
fn common_subsequence(left: &[u8], right: &[u8]) -> Vec<(usize, usize)> {
    let cell = |row: usize, column: usize| row * (right.len() + 1) + column;
    let mut lengths = vec![0_u32; cell(left.len() + 1, 0)];
    for (row, left_byte) in left.iter().enumerate() {
        for (column, right_byte) in right.iter().enumerate() {
            lengths[cell(row + 1, column + 1)] = if left_byte == right_byte {
                lengths[cell(row, column)] + 1
            } else {
                lengths[cell(row, column + 1)].max(lengths[cell(row + 1, column)])
            };
        }
    }
    let mut row = left.len();
    let mut column = right.len();
    let mut pairs = Vec::new();
    while row > 0 && column > 0 {
        if left[row - 1] == right[column - 1] {
            row -= 1;
            column -= 1;
            pairs.push((row, column));
        } else if lengths[cell(row - 1, column)] > lengths[cell(row, column - 1)] {
            row -= 1;
        } else {
            column -= 1;
        }
    }
    pairs
}
