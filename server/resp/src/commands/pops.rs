//! The pops that choose among several keys, and those that can block. Pure.
//!
//! **Invariant.** Each tries once, and replies with a null exactly if it has popped nothing. The caller does the
//! waiting.

use super::{
    Awaited, Blocking, doubles,
    elements::{NO_KEYS, at_least, bulks},
    keyword, lists, sorted_sets,
};
use crate::{
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::End;
use std::time::Duration;

/// The end of a wait must be a Unix time of 63 bits.
const TIMEOUT_MS_MAX: f64 = 9.223_37e18;

/// Parses seconds. `None` is for ever.
fn timeout(argument: &Bytes) -> Result<Option<Duration>> {
    let seconds = doubles::nearest(argument).ok_or(Error::fixed("timeout is not a float or out of range"))?;
    timeout_of_ms((seconds * 1_000.0).ceil())
}

pub fn timeout_of_ms(ms: f64) -> Result<Option<Duration>> {
    if ms < 0.0 {
        return Err(Error::fixed("timeout is negative"));
    }
    if ms > TIMEOUT_MS_MAX {
        return Err(Error::fixed("timeout is out of range"));
    }
    Ok(if ms == 0.0 { None } else { Some(Duration::from_millis(ms as u64)) })
}

/// What `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX` wait for.
pub fn wait_for_any(args: &[Bytes]) -> Result<Blocking<'_>> {
    let last = args.len() - 1;
    Ok(Blocking { keys: &args[1..last], timeout: timeout(&args[last])?, awaited: Awaited::Element })
}

pub fn wait_for_first(args: &[Bytes]) -> Result<Blocking<'_>> {
    Ok(Blocking { keys: &args[1..2], ..wait_for_any(args)? })
}

pub fn wait_to_move(args: &[Bytes]) -> Result<Blocking<'_>> {
    lists::end(&args[3])?;
    lists::end(&args[4])?;
    wait_for_first(args)
}

pub fn wait_for_lists(args: &[Bytes]) -> Result<Blocking<'_>> {
    Ok(MultiPop::parse(args, Wait::Timeout, lists::end)?.sources)
}

pub fn wait_for_sorted_sets(args: &[Bytes]) -> Result<Blocking<'_>> {
    Ok(MultiPop::parse(args, Wait::Timeout, min_or_max)?.sources)
}

/// `BLPOP` and `BRPOP`.
pub fn blpop(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    for key in wait_for_any(args)?.keys {
        if let Some(element) = lists::pop_from(view, key, end, 1)?.pop() {
            return Ok(Reply::Array(bulks(vec![key.clone(), element])));
        }
    }
    Ok(Reply::NullArray)
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub fn bzpop(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    for key in wait_for_any(args)?.keys {
        if let Some((member, score)) = sorted_sets::pop_from(view, key, end, 1)?.pop() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Bulk(member), doubles::reply(score)]));
        }
    }
    Ok(Reply::NullArray)
}

pub fn blmove(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let from = lists::end(&args[3])?;
    let to = lists::end(&args[4])?;
    timeout(&args[5])?;
    lists::move_element(view, args, from, to)
}

pub fn brpoplpush(view: &mut View<'_>, args: &[Bytes]) -> Result {
    timeout(&args[3])?;
    lists::rpoplpush(view, args)
}

/// Whether the first argument of a pop is a timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    Never,
    Timeout,
}

fn min_or_max(argument: &Bytes) -> Result<End> {
    match keyword(argument).as_str() {
        "min" => Ok(End::Front),
        "max" => Ok(End::Back),
        _ => Err(SYNTAX),
    }
}

/// The arguments of `LMPOP`, `ZMPOP`, `BLMPOP` or `BZMPOP`.
struct MultiPop<'a> {
    sources: Blocking<'a>,
    end: End,
    count: u64,
}

impl<'a> MultiPop<'a> {
    fn parse(args: &'a [Bytes], wait: Wait, parse_end: fn(&Bytes) -> Result<End>) -> Result<Self> {
        let is_blocking = wait == Wait::Timeout;
        let counted = if is_blocking { &args[2..] } else { &args[1..] };
        let key_count = at_least(&counted[0], 1, NO_KEYS)?;
        let Some((keys, [end, options @ ..])) = counted[1..].split_at_checked(key_count as usize) else {
            return Err(SYNTAX);
        };
        let end = parse_end(end)?;
        let mut count = None;
        for option in options.chunks(2) {
            match option {
                [name, value] if count.is_none() && name.eq_ignore_ascii_case(b"count") => {
                    count = Some(at_least(value, 1, "count should be greater than 0")?);
                }
                _ => return Err(SYNTAX),
            }
        }
        let timeout = if is_blocking { timeout(&args[1])? } else { None };
        let sources = Blocking { keys, timeout, awaited: Awaited::Element };
        Ok(MultiPop { sources, end, count: count.unwrap_or(1) })
    }
}

/// Also `BLMPOP`.
pub fn lmpop(view: &mut View<'_>, args: &[Bytes], wait: Wait) -> Result {
    let pop = MultiPop::parse(args, wait, lists::end)?;
    for key in pop.sources.keys {
        let elements = lists::pop_from(view, key, pop.end, pop.count)?;
        if !elements.is_empty() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(bulks(elements))]));
        }
    }
    Ok(Reply::NullArray)
}

/// Also `BZMPOP`. Its pairs are arrays in RESP2 too.
pub fn zmpop(view: &mut View<'_>, args: &[Bytes], wait: Wait) -> Result {
    let pop = MultiPop::parse(args, wait, min_or_max)?;
    for key in pop.sources.keys {
        let mut pairs = Vec::new();
        for (member, score) in sorted_sets::pop_from(view, key, pop.end, pop.count)? {
            pairs.push(Reply::Array(vec![Reply::Bulk(member), doubles::reply(score)]));
        }
        if !pairs.is_empty() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(pairs)]));
        }
    }
    Ok(Reply::NullArray)
}
