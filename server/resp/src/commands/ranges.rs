//! The commands that read, count, store and remove a range of a sorted set, by rank, score or member. Pure.

use super::{
    doubles,
    elements::{limited, ranks, store, within},
    integer, keyword,
    sorted_sets::{Scored, members_reply},
};
use crate::{
    reply::{Error, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{End, Kind, Pages, SortedSet};
use std::ops::{Bound, Range};

/// What the bounds of a range are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum By {
    Rank,
    Score,
    Member,
}

/// The variants of `ZRANGE`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// `ZRANGE`, whose options choose the kind of bounds and the direction.
    General,
    /// `ZRANGESTORE`, which has the same options except `WITHSCORES`.
    Store,
    /// A variant whose name fixes the kind of bounds and the end from which it reads.
    Fixed(By, End),
}

enum Bounds<'a> {
    Ranks(i64, i64),
    Scores(Bound<f64>, Bound<f64>),
    Members(Bound<&'a [u8]>, Bound<&'a [u8]>),
    Empty,
}

impl<'a> Bounds<'a> {
    fn parse(by: By, min: &'a Bytes, max: &'a Bytes) -> Result<Self> {
        match by {
            By::Rank => Ok(Bounds::Ranks(integer(min)?, integer(max)?)),
            By::Score => Ok(Bounds::Scores(score_bound(min)?, score_bound(max)?)),
            By::Member => {
                let bounds = Bounds::Members(member_bound(min)?, member_bound(max)?);
                Ok(if min[..] == *b"+" || max[..] == *b"-" { Bounds::Empty } else { bounds })
            }
        }
    }

    fn ranks(&self, set: &SortedSet, pages: &mut dyn Pages) -> Result<Range<u64>> {
        match *self {
            Bounds::Ranks(first, last) => Ok(ranks(first, last, set.len())),
            Bounds::Scores(min, max) => Ok(set.ranks_by_score(pages, min, max)?),
            Bounds::Members(min, max) => Ok(set.ranks_by_member(pages, min, max)?),
            Bounds::Empty => Ok(0..0),
        }
    }
}

fn score_bound(argument: &[u8]) -> Result<Bound<f64>> {
    let excluded = argument.strip_prefix(b"(");
    let score = match excluded.unwrap_or(argument) {
        [] => 0.0,
        text => doubles::nearest(text).ok_or(Error::fixed("min or max is not a float"))?,
    };
    Ok(if excluded.is_some() { Bound::Excluded(score) } else { Bound::Included(score) })
}

fn member_bound(argument: &[u8]) -> Result<Bound<&[u8]>> {
    match argument {
        b"-" | b"+" => Ok(Bound::Unbounded),
        [b'[', member @ ..] => Ok(Bound::Included(member)),
        [b'(', member @ ..] => Ok(Bound::Excluded(member)),
        _ => Err(Error::fixed("min or max not valid string range item")),
    }
}

/// The arguments of `ZRANGE` or one of its variants.
struct Query<'a> {
    bounds: Bounds<'a>,
    is_reversed: bool,
    has_scores: bool,
    offset: i64,
    /// Negative for no limit.
    count: i64,
}

impl<'a> Query<'a> {
    /// `args` starts with the bounds.
    fn parse(form: Form, args: &'a [Bytes]) -> Result<Self> {
        let is_general = matches!(form, Form::General | Form::Store);
        let (mut by, is_reversed) = match form {
            Form::General | Form::Store => (By::Rank, false),
            Form::Fixed(by, from) => (by, from == End::Back),
        };
        let mut query = Query { bounds: Bounds::Empty, is_reversed, has_scores: false, offset: 0, count: -1 };
        let mut options = args[2..].iter();
        while let Some(option) = options.next() {
            match keyword(option).as_str() {
                "withscores" if form != Form::Store => query.has_scores = true,
                "limit" if options.len() >= 2 => {
                    query.offset = integer(options.next().ok_or(SYNTAX)?)?;
                    query.count = integer(options.next().ok_or(SYNTAX)?)?;
                }
                "rev" if is_general && !query.is_reversed => query.is_reversed = true,
                "byscore" if is_general && by == By::Rank => by = By::Score,
                "bylex" if is_general && by == By::Rank => by = By::Member,
                _ => return Err(SYNTAX),
            }
        }
        if by == By::Rank && query.count != -1 {
            let problem = "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
            return Err(Error::fixed(problem));
        }
        if by == By::Member && query.has_scores {
            return Err(Error::fixed("syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        query.bounds = if query.is_reversed && by != By::Rank {
            Bounds::parse(by, &args[1], &args[0])?
        } else {
            Bounds::parse(by, &args[0], &args[1])?
        };
        Ok(query)
    }

    fn members(&self, set: &SortedSet, pages: &mut dyn Pages) -> Result<Vec<Scored>> {
        let bounded = self.bounds.ranks(set, pages)?;
        let ranks = if let Bounds::Ranks(..) = self.bounds {
            within(0..set.len(), bounded, self.is_reversed)
        } else {
            // A negative offset selects nothing.
            let offset = u64::try_from(self.offset).unwrap_or(u64::MAX);
            let part = limited(offset, self.count, bounded.end - bounded.start);
            within(bounded, part, self.is_reversed)
        };
        let mut members = set.range(pages, ranks)?;
        if self.is_reversed {
            members.reverse();
        }
        Ok(members)
    }
}

/// Also `ZREVRANGE`, and the forms of both that end in `BYSCORE` and `BYLEX`.
pub fn zrange(view: &mut View<'_>, args: &[Bytes], form: Form) -> Result {
    let query = Query::parse(form, &args[2..])?;
    let members = view.read(&args[1], |set: &SortedSet, pages| query.members(set, pages))?;
    Ok(members_reply(members, query.has_scores))
}

pub fn zrangestore(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let query = Query::parse(Form::Store, &args[3..])?;
    let members = view.read(&args[2], |set: &SortedSet, pages| query.members(set, pages))?;
    store(view, &args[1], Kind::SortedSet, members)
}

/// Also `ZLEXCOUNT`.
pub fn zcount(view: &mut View<'_>, args: &[Bytes], by: By) -> Result {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    let ranks = view.read(&args[1], |set: &SortedSet, pages| bounds.ranks(set, pages))?;
    Ok((ranks.end - ranks.start).into())
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub fn zremrange(view: &mut View<'_>, args: &[Bytes], by: By) -> Result {
    let bounds = Bounds::parse(by, &args[2], &args[3])?;
    view.edit(&args[1], |set: &mut SortedSet, pages| {
        let ranks = bounds.ranks(set, pages)?;
        Ok(set.remove_range(pages, ranks)?.len().into())
    })
}
