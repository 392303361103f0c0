//! The commands that push, pop, index and search the elements of a list. Pure.

use super::{
    elements::{at_least, bulks, charge_visits, chunks, pop_count, ranks, signed_count, within},
    integer, keyword,
};
use crate::{
    reply::{Error, OK, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, List};

const ZERO_RANK: Error = Error::fixed(
    "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the \
     end of the list",
);

/// Parses `LEFT` or `RIGHT`.
pub fn end(argument: &Bytes) -> Result<End> {
    match keyword(argument).as_str() {
        "left" => Ok(End::Front),
        "right" => Ok(End::Back),
        _ => Err(SYNTAX),
    }
}

/// `LPUSH` and `RPUSH`.
pub fn push(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    view.edit(&args[1], |list: &mut List, pages| {
        list.push(pages, end, &args[2..])?;
        Ok(list.len().into())
    })
}

/// `LPUSHX` and `RPUSHX`.
pub fn pushx(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    view.edit(&args[1], |list: &mut List, pages| {
        if !list.is_empty() {
            list.push(pages, end, &args[2..])?;
        }
        Ok(list.len().into())
    })
}

/// Returns the elements in the order in which they were removed.
pub fn pop_from(view: &mut View<'_>, key: &Bytes, end: End, count: u64) -> Result<Vec<Bytes>> {
    view.edit(key, |list: &mut List, pages| {
        let count = count.min(list.len());
        Ok(list.pop(pages, end, count)?)
    })
}

/// `LPOP` and `RPOP`.
pub fn pop(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    if args.len() > 3 {
        return Err(Error::arity(&keyword(&args[0])));
    }
    let Some(count) = pop_count(args)? else { return Ok(pop_from(view, &args[1], end, 1)?.pop().into()) };
    if view.len::<List>(&args[1])? == 0 {
        return Ok(Reply::NullArray);
    }
    Ok(Reply::Array(bulks(pop_from(view, &args[1], end, count)?)))
}

pub fn lmove(view: &mut View<'_>, args: &[Bytes]) -> Result {
    move_element(view, args, end(&args[3])?, end(&args[4])?)
}

pub fn rpoplpush(view: &mut View<'_>, args: &[Bytes]) -> Result {
    move_element(view, args, End::Back, End::Front)
}

/// Moves an element from the first key to the second.
pub fn move_element(view: &mut View<'_>, args: &[Bytes], from: End, to: End) -> Result {
    let source = &args[1];
    let target = &args[2];
    // The target is looked up before any early return, so that both keys are fetched together.
    view.head(target);
    let length = view.len::<List>(source)?;
    if length == 0 {
        return Ok(Reply::Null);
    }
    view.len::<List>(target)?;
    if source == target && (from == to || length == 1) {
        // Nothing changes, and the list keeps its expiry.
        let index = if from == End::Front { 0 } else { length - 1 };
        return Ok(view.read(source, |list: &List, pages| Ok(list.get(pages, index)?))?.into());
    }
    let mut moved = pop_from(view, source, from, 1)?;
    view.edit(target, |list: &mut List, pages| Ok(list.push(pages, to, &moved)?))?;
    Ok(moved.pop().into())
}

pub fn llen(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.len::<List>(&args[1])?.into())
}

/// Parses an index, which counts from the end if it is negative. `None` if the list has no such element.
fn index_in(list: &List, argument: &Bytes) -> Result<Option<u64>> {
    let index = integer(argument)?;
    Ok(ranks(index, index, list.len()).next())
}

pub fn lindex(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.read(&args[1], |list: &List, pages| {
        if list.is_empty() {
            return Ok(Reply::Null);
        }
        let Some(index) = index_in(list, &args[2])? else { return Ok(Reply::Null) };
        Ok(list.get(pages, index)?.into())
    })
}

pub fn lset(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.edit(&args[1], |list: &mut List, pages| {
        if list.is_empty() {
            return Err(Error::fixed("no such key"));
        }
        let index = index_in(list, &args[2])?.ok_or(Error::fixed("index out of range"))?;
        list.set(pages, index, args[3].clone())?;
        Ok(OK)
    })
}

pub fn lrange(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    let elements = view.read(&args[1], |list: &List, pages| Ok(list.range(pages, ranks(first, last, list.len()))?))?;
    Ok(Reply::Array(bulks(elements)))
}

pub fn ltrim(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    view.edit(&args[1], |list: &mut List, pages| {
        let kept = ranks(first, last, list.len());
        list.trim(pages, kept)?;
        Ok(OK)
    })
}

/// A search for the elements that equal `wanted`.
struct Search<'a> {
    wanted: &'a Bytes,
    is_reversed: bool,
    /// The number of matches to skip first.
    skipped: u64,
    /// In `found_max` and `compared_max`, 0 means no limit.
    found_max: u64,
    compared_max: u64,
}

impl<'a> Search<'a> {
    fn first(wanted: &'a Bytes) -> Self {
        Search { wanted, is_reversed: false, skipped: 0, found_max: 1, compared_max: 0 }
    }

    /// Returns the indexes of the matches, in the order in which they are found.
    fn run(mut self, view: &mut View<'_>, key: &Bytes) -> Result<Vec<u64>> {
        let length = view.len::<List>(key)?;
        let compared = if self.compared_max == 0 { length } else { length.min(self.compared_max) };
        let mut found = Vec::new();
        for chunk in chunks(compared) {
            let indexes = within(0..length, chunk, self.is_reversed);
            let elements = view.read(key, |list: &List, pages| Ok(list.range(pages, indexes.clone())?))?;
            charge_visits(view, &elements)?;
            let mut matches = Vec::new();
            for (index, element) in indexes.zip(&elements) {
                if element == self.wanted {
                    matches.push(index);
                }
            }
            if self.is_reversed {
                matches.reverse();
            }
            for index in matches {
                if self.skipped > 0 {
                    self.skipped -= 1;
                    continue;
                }
                found.push(index);
                if found.len() as u64 == self.found_max {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }
}

pub fn lpos(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let mut search = Search::first(&args[2]);
    let mut has_count = false;
    for option in args[3..].chunks(2) {
        let [name, value] = option else { return Err(SYNTAX) };
        match keyword(name).as_str() {
            "rank" => {
                let rank = signed_count(value)?;
                search.skipped = rank.unsigned_abs().checked_sub(1).ok_or(ZERO_RANK)?;
                search.is_reversed = rank < 0;
            }
            "count" => {
                search.found_max = at_least(value, 0, "COUNT can't be negative")?;
                has_count = true;
            }
            "maxlen" => search.compared_max = at_least(value, 0, "MAXLEN can't be negative")?,
            _ => return Err(SYNTAX),
        }
    }
    let mut found = search.run(view, &args[1])?.into_iter().map(Reply::from);
    Ok(if has_count { Reply::Array(found.collect()) } else { found.next().unwrap_or(Reply::Null) })
}

pub fn lrem(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let count = signed_count(&args[2])?;
    let search = Search { is_reversed: count < 0, found_max: count.unsigned_abs(), ..Search::first(&args[3]) };
    let indexes = search.run(view, &args[1])?;
    Ok(view.edit(&args[1], |list: &mut List, pages| Ok(list.remove(pages, &indexes)?))?.into())
}

pub fn linsert(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let offset = match keyword(&args[2]).as_str() {
        "before" => 0,
        "after" => 1,
        _ => return Err(SYNTAX),
    };
    let pivot = Search::first(&args[3]).run(view, &args[1])?.pop();
    view.edit(&args[1], |list: &mut List, pages| {
        let Some(pivot) = pivot else { return Ok(Reply::Integer(if list.is_empty() { 0 } else { -1 })) };
        list.insert(pages, pivot + offset, args[4].clone())?;
        Ok(list.len().into())
    })
}
