//! The commands that add, look up, remove and pop single members of a sorted set. Pure.

use super::{
    doubles::{self, NOT_A_FLOAT},
    elements::{limited, pop_count, within},
    keyword,
};
use crate::{
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_api::frame::edit::Action;
use kvorum_collections::{End, Pages, SortedSet};
use std::collections::BTreeMap;

/// A member and its score.
pub type Scored = (Bytes, f64);

/// Members and their scores in turn.
pub fn with_scores(members: Vec<Scored>) -> Vec<Reply> {
    members.into_iter().flat_map(|(member, score)| [Reply::Bulk(member), doubles::reply(score)]).collect()
}

/// The reply of a command that takes `WITHSCORES`.
pub fn members_reply(members: Vec<Scored>, has_scores: bool) -> Reply {
    if has_scores {
        Reply::Pairs(with_scores(members))
    } else {
        Reply::Array(members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect())
    }
}

fn score_reply(score: Option<f64>) -> Reply {
    score.map_or(Reply::Null, doubles::reply)
}

/// The options of `ZADD`.
#[derive(Default, PartialEq, Eq)]
struct AddOptions {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
    counts_changes: bool,
    is_increment: bool,
}

impl AddOptions {
    /// Also returns the scores and members that follow them.
    fn parse(args: &[Bytes], is_increment: bool) -> Result<(Self, &[Bytes])> {
        let mut options = AddOptions { is_increment, ..AddOptions::default() };
        let mut pairs = &args[2..];
        while let [option, rest @ ..] = pairs {
            match keyword(option).as_str() {
                "nx" => options.if_absent = true,
                "xx" => options.if_present = true,
                "gt" => options.if_greater = true,
                "lt" => options.if_less = true,
                "ch" => options.counts_changes = true,
                "incr" => options.is_increment = true,
                _ => break,
            }
            pairs = rest;
        }
        if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
            return Err(SYNTAX);
        }
        if options.if_absent && options.if_present {
            return Err(Error::fixed("XX and NX options at the same time are not compatible"));
        }
        if u8::from(options.if_absent) + u8::from(options.if_greater) + u8::from(options.if_less) > 1 {
            return Err(Error::fixed("GT, LT, and/or NX options at the same time are not compatible"));
        }
        if options.is_increment && pairs.len() > 2 {
            return Err(Error::fixed("INCR option supports a single increment-element pair"));
        }
        Ok((options, pairs))
    }

    /// The score of a member that has `old` and is given `given`; `None` if a condition does not hold.
    fn new_score(&self, old: Option<f64>, given: f64) -> Result<Option<f64>> {
        let Some(old) = old else { return Ok(if self.if_present { None } else { Some(given) }) };
        if self.if_absent {
            return Ok(None);
        }
        let new = if self.is_increment { old + given } else { given };
        if new.is_nan() {
            return Err(Error::fixed("resulting score is not a number (NaN)"));
        }
        let is_refused = (self.if_greater && new <= old) || (self.if_less && new >= old);
        Ok(if is_refused { None } else { Some(new) })
    }

    /// Applies the scores one after the other, so that a repeated member is compared with the score it was just given.
    fn add(&self, set: &mut SortedSet, pages: &mut dyn Pages, given: &[Scored]) -> Result {
        let members: Vec<Bytes> = given.iter().map(|(member, _)| member.clone()).collect();
        let stored = set.scores(pages, &members)?;
        let mut written: BTreeMap<&[u8], f64> = BTreeMap::new();
        let mut accepted = Vec::new();
        let mut changed = 0_usize;
        let mut last_score = None;
        for ((member, score), stored) in given.iter().zip(stored) {
            let old = written.get(&member[..]).copied().or(stored);
            last_score = self.new_score(old, *score)?;
            if let Some(new) = last_score {
                written.insert(&member[..], new);
                accepted.push((member.clone(), new));
                changed += usize::from(last_score != old);
            }
        }
        let added = set.insert(pages, &accepted)?;
        if self.is_increment {
            return Ok(score_reply(last_score));
        }
        Ok(if self.counts_changes { changed.into() } else { added.into() })
    }
}

pub fn zadd(view: &mut View<'_>, args: &[Bytes]) -> Result {
    add(view, args, false)
}

pub fn zincrby(view: &mut View<'_>, args: &[Bytes]) -> Result {
    add(view, args, true)
}

fn add(view: &mut View<'_>, args: &[Bytes], is_increment: bool) -> Result {
    let (options, pairs) = AddOptions::parse(args, is_increment)?;
    let mut given = Vec::with_capacity(pairs.len() / 2);
    for pair in pairs.as_chunks::<2>().0 {
        given.push((pair[1].clone(), doubles::parse(&pair[0]).ok_or(NOT_A_FLOAT)?));
    }
    view.has_conditions |= options.if_absent || options.if_present || options.if_greater || options.if_less;
    let reply = view.edit(&args[1], |set: &mut SortedSet, pages| {
        if options == AddOptions::default() {
            return Ok(set.insert(pages, &given)?.into());
        }
        options.add(set, pages, &given)
    })?;
    if options.is_increment && !matches!(reply, Reply::Null) {
        view.note_sum(|| vec![Action::AddScore(given[0].1)]);
    }
    Ok(reply)
}

pub fn zrem(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.edit(&args[1], |set: &mut SortedSet, pages| Ok(set.remove(pages, &args[2..])?))?.into())
}

pub fn zcard(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Ok(view.len::<SortedSet>(&args[1])?.into())
}

pub fn zscore(view: &mut View<'_>, args: &[Bytes]) -> Result {
    view.read(&args[1], |set: &SortedSet, pages| Ok(score_reply(set.score(pages, &args[2])?)))
}

pub fn zmscore(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let scores = view.read(&args[1], |set: &SortedSet, pages| Ok(set.scores(pages, &args[2..])?))?;
    Ok(Reply::Array(scores.into_iter().map(score_reply).collect()))
}

/// Also `ZREVRANK`.
pub fn zrank(view: &mut View<'_>, args: &[Bytes], from: End) -> Result {
    let has_score = match &args[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(SYNTAX),
        _ => return Err(Error::arity(&keyword(&args[0]))),
    };
    view.read(&args[1], |set: &SortedSet, pages| {
        let Some((rank, score)) = set.rank(pages, &args[2])? else {
            return Ok(if has_score { Reply::NullArray } else { Reply::Null });
        };
        let rank = Reply::from(if from == End::Back { set.len() - 1 - rank } else { rank });
        Ok(if has_score { Reply::Array(vec![rank, doubles::reply(score)]) } else { rank })
    })
}

/// Returns the members in the order in which they were removed. The front has the lowest scores.
pub fn pop_from(view: &mut View<'_>, key: &Bytes, end: End, count: u64) -> Result<Vec<Scored>> {
    view.edit(key, |set: &mut SortedSet, pages| {
        let ranks = within(0..set.len(), limited(0, count as i64, set.len()), end == End::Back);
        let mut members = set.remove_range(pages, ranks)?;
        if end == End::Back {
            members.reverse();
        }
        Ok(members)
    })
}

/// `ZPOPMIN` and `ZPOPMAX`.
pub fn zpop(view: &mut View<'_>, args: &[Bytes], end: End) -> Result {
    let count = pop_count(args)?;
    let members = with_scores(pop_from(view, &args[1], end, count.unwrap_or(1))?);
    Ok(if count.is_some() { Reply::Pairs(members) } else { Reply::Array(members) })
}
