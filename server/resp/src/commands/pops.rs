//! The pops that choose among several keys, and those that can block. Pure.
//!
//! **Invariant.** Each tries once, and replies with a null exactly if it has popped nothing. The caller does the
//! waiting.

use super::{
    Blocking, doubles,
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
    let ms = (seconds * 1_000.0).ceil();
    if ms < 0.0 {
        return Err(Error::fixed("timeout is negative"));
    }
    if ms > TIMEOUT_MS_MAX {
        return Err(Error::fixed("timeout is out of range"));
    }
    Ok(if ms == 0.0 { None } else { Some(Duration::from_millis(ms as u64)) })
}

/// What a command waits for, if it is a blocking pop.
pub fn blocking<'a>(command: &str, args: &'a [Bytes]) -> Option<Result<Blocking<'a>>> {
    let last = args.len() - 1;
    let until_last = |keys: &'a [Bytes]| timeout(&args[last]).map(|timeout| Blocking { keys, timeout });
    match command {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => Some(until_last(&args[1..last])),
        "blmove" => Some(lists::end(&args[3]).and(lists::end(&args[4])).and(until_last(&args[1..2]))),
        "brpoplpush" => Some(until_last(&args[1..2])),
        "blmpop" | "bzmpop" => Some(MultiPop::parse(args).map(|pop| Blocking { keys: pop.keys, timeout: pop.timeout })),
        _ => None,
    }
}

/// `BLPOP` and `BRPOP`.
pub fn blpop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let last = args.len() - 1;
    timeout(&args[last])?;
    let end = if args[0].eq_ignore_ascii_case(b"blpop") { End::Front } else { End::Back };
    for key in &args[1..last] {
        if let Some(element) = lists::pop_from(view, key, end, 1)?.pop() {
            return Ok(Reply::Array(bulks(vec![key.clone(), element])));
        }
    }
    Ok(Reply::NullArray)
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub fn bzpop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let last = args.len() - 1;
    timeout(&args[last])?;
    let end = if args[0].eq_ignore_ascii_case(b"bzpopmin") { End::Front } else { End::Back };
    for key in &args[1..last] {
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

/// The arguments of `LMPOP`, `ZMPOP`, `BLMPOP` or `BZMPOP`.
struct MultiPop<'a> {
    keys: &'a [Bytes],
    end: End,
    count: u64,
    timeout: Option<Duration>,
}

impl<'a> MultiPop<'a> {
    fn parse(args: &'a [Bytes]) -> Result<Self> {
        let command = keyword(&args[0]);
        let is_blocking = command.starts_with('b');
        let counted = if is_blocking { &args[2..] } else { &args[1..] };
        let key_count = at_least(&counted[0], 1, NO_KEYS)?;
        let Some((keys, [end, options @ ..])) = counted[1..].split_at_checked(key_count as usize) else {
            return Err(SYNTAX);
        };
        let end = match keyword(end).as_str() {
            _ if command.ends_with("lmpop") => lists::end(end)?,
            "min" => End::Front,
            "max" => End::Back,
            _ => return Err(SYNTAX),
        };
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
        Ok(MultiPop { keys, end, count: count.unwrap_or(1), timeout })
    }
}

/// Also `BLMPOP`.
pub fn lmpop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let pop = MultiPop::parse(args)?;
    for key in pop.keys {
        let elements = lists::pop_from(view, key, pop.end, pop.count)?;
        if !elements.is_empty() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(bulks(elements))]));
        }
    }
    Ok(Reply::NullArray)
}

/// Also `BZMPOP`. Its pairs are arrays in RESP2 too.
pub fn zmpop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let pop = MultiPop::parse(args)?;
    for key in pop.keys {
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
