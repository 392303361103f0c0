//! `HSCAN`, `SSCAN` and `ZSCAN`. A cursor is a place in the order of the elements' hashes, so no node stores it. Pure.
//!
//! **Invariant.** A complete iteration returns every element that existed throughout it.

use super::{
    doubles,
    scan_options::{Options, check_pattern, parse_cursor},
};
use crate::{
    glob,
    reply::{Reply, Result},
    view::{Typed, View},
};
use bytes::Bytes;
use kvorum_collections::{Hash, Pages, Set, SortedSet};

/// This many steps of matching a pattern are charged as one byte of working memory.
const MATCH_STEPS_PER_CHARGE: usize = 16;

/// The next cursor, and elements with their values or scores.
type Part = (u64, Vec<(Bytes, Option<Bytes>)>);

pub fn hscan(view: &mut View<'_>, args: &[Bytes]) -> Result {
    scan(view, args, |hash: &Hash, pages, cursor, count| {
        let (next, fields) = hash.scan(pages, cursor, count)?;
        Ok((next, fields.into_iter().map(|(field, value)| (field, Some(value))).collect()))
    })
}

pub fn sscan(view: &mut View<'_>, args: &[Bytes]) -> Result {
    scan(view, args, |set: &Set, pages, cursor, count| {
        let (next, members) = set.scan(pages, cursor, count)?;
        Ok((next, members.into_iter().map(|member| (member, None)).collect()))
    })
}

pub fn zscan(view: &mut View<'_>, args: &[Bytes]) -> Result {
    scan(view, args, |set: &SortedSet, pages, cursor, count| {
        let (next, members) = set.scan(pages, cursor, count)?;
        Ok((next, members.into_iter().map(|(member, score)| (member, Some(doubles::text(score).into()))).collect()))
    })
}

/// `read_part` takes a cursor and a count.
fn scan<T: Typed>(
    view: &mut View<'_>,
    args: &[Bytes],
    read_part: fn(&T, &mut dyn Pages, u64, u64) -> Result<Part>,
) -> Result {
    let cursor = parse_cursor(&args[2])?;
    if view.len::<T>(&args[1])? == 0 {
        return Ok(Reply::Array(vec![Reply::text("0"), Reply::Array(Vec::new())]));
    }
    let options = Options::parse(&args[0], &args[3..])?;
    check_pattern(options.pattern)?;
    let (next, elements) =
        view.read(&args[1], |collection: &T, pages| read_part(collection, pages, cursor, options.count))?;
    let name_bytes: usize = elements.iter().map(|(name, _)| name.len()).sum();
    view.charge(elements.len() + name_bytes * options.pattern.len() / MATCH_STEPS_PER_CHARGE)?;
    let mut found = Vec::new();
    for (name, value) in elements {
        if glob::matches(options.pattern, &name) {
            found.push(Reply::Bulk(name));
            if !options.is_names_only {
                found.extend(value.map(Reply::Bulk));
            }
        }
    }
    Ok(Reply::Array(vec![Reply::text(next), Reply::Array(found)]))
}
