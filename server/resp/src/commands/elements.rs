//! What the commands of all collections share: counts, ranges of ranks, the cost of a search, and stored results. Pure.

use super::integer;
use crate::{
    parse,
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{Collection, Element, Kind, NoPages};
use std::ops::Range;

pub const NO_KEYS: &str = "numkeys should be greater than 0";

/// The working memory of an element that a command allocates.
pub const ALLOCATED_BYTES: usize = 64;
/// Comparing or copying an element is charged as this much working memory, which bounds the time of a transaction.
pub const VISIT_BYTES: usize = 8;
const COMPARED_BYTES_PER_CHARGE: usize = 8;
const CHUNK_ELEMENTS_MIN: u64 = 128;
const CHUNK_ELEMENTS_MAX: u64 = 1 << 17;

/// An integer of at least `min`. Any other argument gets `problem` as its error.
pub fn at_least(argument: &Bytes, min: u64, problem: &'static str) -> Result<u64> {
    match parse::integer(argument).map(u64::try_from) {
        Some(Ok(number)) if number >= min => Ok(number),
        _ => Err(Error::fixed(problem)),
    }
}

/// A count whose sign chooses a direction or a method.
pub fn signed_count(argument: &Bytes) -> Result<i64> {
    match integer(argument)? {
        i64::MIN => {
            Err(Error::fixed("value is out of range, value must between -9223372036854775807 and 9223372036854775807"))
        }
        count => Ok(count),
    }
}

/// The count that may follow the key of a pop.
pub fn pop_count(args: &[Bytes]) -> Result<Option<u64>> {
    match &args[2..] {
        [] => Ok(None),
        [count] => at_least(count, 0, "value is out of range, must be positive").map(Some),
        _ => Err(SYNTAX),
    }
}

/// The ranks from `first` to `last` among `length`. A negative one counts from the end.
pub fn ranks(first: i64, last: i64, length: u64) -> Range<u64> {
    let length = length as i64;
    let start = if first < 0 { (first + length).max(0) } else { first };
    let end = if last < 0 { last + length + 1 } else { last.saturating_add(1).min(length) };
    if start < end { start as u64..end as u64 } else { 0..0 }
}

/// The ranks that `LIMIT` selects among `length`. A negative count is no limit.
pub fn limited(offset: u64, count: i64, length: u64) -> Range<u64> {
    let start = offset.min(length);
    let count = u64::try_from(count).unwrap_or(u64::MAX);
    start..start.saturating_add(count).min(length)
}

/// The ranks of a `part` of `whole`, whose places count from the start of `whole`, or backwards from its end.
pub fn within(whole: Range<u64>, part: Range<u64>, is_reversed: bool) -> Range<u64> {
    if is_reversed {
        whole.end - part.end..whole.end - part.start
    } else {
        whole.start + part.start..whole.start + part.end
    }
}

/// Splits `0..length` into growing parts, so that a search which ends early reads few pages in few round trips.
pub fn chunks(length: u64) -> impl Iterator<Item = Range<u64>> {
    let mut start = 0_u64;
    std::iter::from_fn(move || {
        let end = length.min(start + (3 * start).clamp(CHUNK_ELEMENTS_MIN, CHUNK_ELEMENTS_MAX));
        let chunk = start..end;
        start = end;
        if chunk.is_empty() { None } else { Some(chunk) }
    })
}

/// Accounts for the time of comparing these elements.
pub fn charge_visits<'a>(view: &mut View<'_>, names: impl IntoIterator<Item = &'a Bytes>) -> Result<()> {
    view.charge(names.into_iter().map(|name| VISIT_BYTES + name.len() / COMPARED_BYTES_PER_CHARGE).sum())
}

pub fn bulks(names: Vec<Bytes>) -> Vec<Reply> {
    names.into_iter().map(Reply::Bulk).collect()
}

/// Replaces whatever `key` holds by a new collection, and replies with its length. Only a sorted set keeps the scores.
pub fn store(view: &mut View<'_>, key: &Bytes, kind: Kind, members: Vec<(Bytes, f64)>) -> Result {
    if members.is_empty() {
        view.remove(key);
        return Ok(Reply::Integer(0));
    }
    view.charge(members.iter().map(|(name, _)| VISIT_BYTES + name.len()).sum())?;
    let mut elements = Vec::with_capacity(members.len());
    for (name, score) in members {
        let score = if kind == Kind::SortedSet { score } else { 0.0 };
        elements.push(Element { name, value: Bytes::new(), score });
    }
    let mut collection = Collection::new(kind);
    collection.extend(&mut NoPages, elements)?;
    let length = collection.len();
    view.replace(key, collection);
    Ok(length.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_stay_within_the_collection() {
        assert_eq!(ranks(i64::MIN, i64::MAX, 3), 0..3);
        assert_eq!(ranks(-2, -1, 3), 1..3);
        assert_eq!(ranks(0, -9, 3), 0..0);
        assert_eq!(ranks(3, 9, 3), 0..0);
        assert_eq!(limited(1, -1, 3), 1..3);
        assert_eq!(limited(9, i64::MAX, 3), 3..3);
    }

    #[test]
    fn chunks_grow_and_cover_every_rank() {
        assert_eq!(chunks(0).count(), 0);
        assert_eq!(Vec::from_iter(chunks(1_000)), [0..128, 128..512, 512..1_000]);
    }
}
