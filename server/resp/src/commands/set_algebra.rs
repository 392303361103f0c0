//! The unions, intersections and differences of sets and sorted sets. Pure.
//!
//! An intersection reads only its smallest source whole, and a difference only its first. Their members are looked up
//! in the others.

use super::{
    doubles,
    elements::{NO_KEYS, VISIT_BYTES, at_least, charge_visits, chunks, store},
    integer, keyword,
    sorted_sets::{Scored, members_reply},
};
use crate::{
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{Kind, Set, SortedSet};
use std::{cmp::Ordering, collections::BTreeMap, ops::Range};

const NEGATIVE_LIMIT: &str = "LIMIT can't be negative";
/// The score of each member of a plain set.
const SET_SCORE: f64 = 1.0;
/// A collection with more elements never fits into its row.
const SMALL_LENGTH_MAX: u64 = 4_096;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    Union,
    Intersection,
    Difference,
}

/// What a command of sorted sets does with the result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Reply,
    Store,
    Count,
}

/// How the scores of a member in several sources become one.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn parse(argument: &Bytes) -> Result<Self> {
        match keyword(argument).as_str() {
            "sum" => Ok(Aggregate::Sum),
            "min" => Ok(Aggregate::Min),
            "max" => Ok(Aggregate::Max),
            _ => Err(SYNTAX),
        }
    }

    fn apply(self, total: f64, score: f64) -> f64 {
        match self {
            Aggregate::Sum => zero_if_nan(total + score),
            Aggregate::Min if score < total => score,
            Aggregate::Max if score > total => score,
            Aggregate::Min | Aggregate::Max => total,
        }
    }
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// A set or a sorted set that a command reads.
struct Source<'a> {
    key: &'a Bytes,
    is_sorted: bool,
    length: u64,
    weight: f64,
}

impl<'a> Source<'a> {
    /// Opens a source, which must be a set or of the kind `widest`.
    fn open(view: &mut View<'_>, key: &'a Bytes, widest: Kind) -> Result<Self> {
        let kind = view.head_in(view.db, key).and_then(|head| head.kind);
        let is_sorted = widest == Kind::SortedSet && kind == Some(Kind::SortedSet);
        let length = if is_sorted { view.len::<SortedSet>(key)? } else { view.len::<Set>(key)? };
        Ok(Source { key, is_sorted, length, weight: 1.0 })
    }

    /// The members at these ranks, with their weighted scores.
    fn members(&self, view: &mut View<'_>, ranks: Range<u64>) -> Result<Vec<Scored>> {
        let mut members: Vec<Scored> = if self.is_sorted {
            view.read(self.key, |set: &SortedSet, pages| Ok(set.range(pages, ranks)?))?
        } else {
            let names = view.read(self.key, |set: &Set, pages| Ok(set.range(pages, ranks)?))?;
            names.into_iter().map(|name| (name, SET_SCORE)).collect()
        };
        charge_visits(view, members.iter().map(|(name, _)| name))?;
        for (_, score) in &mut members {
            *score = zero_if_nan(*score * self.weight);
        }
        Ok(members)
    }

    /// The scores that these members have here, before the weight.
    fn scores(&self, view: &mut View<'_>, members: &[Scored]) -> Result<Vec<Option<f64>>> {
        let names: Vec<Bytes> = members.iter().map(|(name, _)| name.clone()).collect();
        charge_visits(view, &names)?;
        if self.length <= SMALL_LENGTH_MAX {
            // A lookup scans a small collection once for each member that is asked for. For many members it decodes the
            // collection once instead, so the charge has a cap.
            view.charge(self.length as usize * names.len().min(VISIT_BYTES))?;
        }
        if self.is_sorted {
            return view.read(self.key, |set: &SortedSet, pages| Ok(set.scores(pages, &names)?));
        }
        let found = view.read(self.key, |set: &Set, pages| Ok(set.contains_many(pages, &names)?))?;
        Ok(found.into_iter().map(|is_member| is_member.then_some(SET_SCORE)).collect())
    }
}

/// An operation and its arguments.
struct Combination<'a> {
    operator: Operator,
    /// The sources; never empty.
    sources: Vec<Source<'a>>,
    aggregate: Aggregate,
    has_scores: bool,
    /// The `LIMIT` of `SINTERCARD` or `ZINTERCARD`; 0 for no limit.
    limit: u64,
}

impl<'a> Combination<'a> {
    fn open(view: &mut View<'_>, operator: Operator, widest: Kind, keys: &'a [Bytes]) -> Result<Self> {
        let mut sources = Vec::with_capacity(keys.len());
        for key in keys {
            sources.push(Source::open(view, key, widest)?);
        }
        Ok(Combination { operator, sources, aggregate: Aggregate::Sum, has_scores: false, limit: 0 })
    }

    /// Parses the keys and options of a sorted set command.
    fn parse(view: &mut View<'_>, args: &'a [Bytes], operator: Operator, output: Output) -> Result<Self> {
        let counted = if output == Output::Store { &args[2..] } else { &args[1..] };
        let count = integer(&counted[0])?;
        if count < 1 {
            let command = keyword(&args[0]);
            return Err(Error::new(format!("at least 1 input key is needed for '{command}' command")));
        }
        let (keys, options) = counted[1..].split_at_checked(count as usize).ok_or(SYNTAX)?;
        let mut combination = Combination::open(view, operator, Kind::SortedSet, keys)?;
        let is_count = output == Output::Count;
        let has_weights = !is_count && operator != Operator::Difference;
        let mut options = options.iter();
        while let Some(option) = options.next() {
            match keyword(option).as_str() {
                "weights" if has_weights && options.len() >= keys.len() => {
                    for source in &mut combination.sources {
                        let weight = doubles::parse(options.next().ok_or(SYNTAX)?);
                        source.weight = weight.ok_or(Error::fixed("weight value is not a float"))?;
                    }
                }
                "aggregate" if has_weights => combination.aggregate = Aggregate::parse(options.next().ok_or(SYNTAX)?)?,
                "withscores" if output == Output::Reply => combination.has_scores = true,
                "limit" if is_count => combination.limit = at_least(options.next().ok_or(SYNTAX)?, 0, NEGATIVE_LIMIT)?,
                _ => return Err(SYNTAX),
            }
        }
        Ok(combination)
    }

    /// Puts the smallest source first. Redis also adds scores in this order, on which their rounding depends.
    fn sort_sources(&mut self) {
        self.sources.sort_by_key(|source| source.length);
    }

    /// The result, in no order.
    fn members(&mut self, view: &mut View<'_>) -> Result<Vec<Scored>> {
        if self.operator != Operator::Difference {
            self.sort_sources();
        }
        if self.operator == Operator::Union {
            self.union(view)
        } else {
            self.filter_first(view, 0..self.sources[0].length)
        }
    }

    fn union(&self, view: &mut View<'_>) -> Result<Vec<Scored>> {
        // The merge is charged first, so that a union that is too large fails before it reads a page.
        for source in &self.sources {
            view.charge(source.length as usize * VISIT_BYTES)?;
        }
        let mut totals: BTreeMap<Bytes, f64> = BTreeMap::new();
        let mut failure = None;
        for source in &self.sources {
            match source.members(view, 0..source.length) {
                Ok(members) if failure.is_none() => {
                    for (name, score) in members {
                        let aggregate = |total: &mut f64| *total = self.aggregate.apply(*total, score);
                        totals.entry(name).and_modify(aggregate).or_insert(score);
                    }
                }
                Ok(_) => {}
                // The loop continues after a missing page, so that the pages of all sources are fetched together.
                Err(error) => {
                    view.charge(0)?;
                    failure = Some(error);
                }
            }
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(totals.into_iter().collect()),
        }
    }

    /// The members at these ranks of the first source that belong to an intersection or a difference.
    fn filter_first(&self, view: &mut View<'_>, ranks: Range<u64>) -> Result<Vec<Scored>> {
        let mut members = self.sources[0].members(view, ranks)?;
        for source in &self.sources[1..] {
            if members.is_empty() {
                break;
            }
            let scores = source.scores(view, &members)?;
            let mut kept = Vec::new();
            for ((name, total), score) in members.into_iter().zip(scores) {
                match (self.operator, score) {
                    (Operator::Difference, None) => kept.push((name, total)),
                    (Operator::Intersection, Some(score)) => {
                        kept.push((name, self.aggregate.apply(total, score * source.weight)));
                    }
                    _ => {}
                }
            }
            members = kept;
        }
        Ok(members)
    }

    /// The size of an intersection. It stops reading at the limit.
    fn count(&mut self, view: &mut View<'_>) -> Result {
        self.sort_sources();
        if self.limit == 0 {
            return Ok(self.filter_first(view, 0..self.sources[0].length)?.len().into());
        }
        let mut count = 0;
        for ranks in chunks(self.sources[0].length) {
            count += self.filter_first(view, ranks)?.len() as u64;
            if count >= self.limit {
                return Ok(self.limit.into());
            }
        }
        Ok(count.into())
    }
}

/// `SUNION`, `SINTER` and `SDIFF`.
pub fn of_sets(view: &mut View<'_>, args: &[Bytes], operator: Operator) -> Result {
    let members = Combination::open(view, operator, Kind::Set, &args[1..])?.members(view)?;
    Ok(Reply::Set(members.into_iter().map(|(name, _)| Reply::Bulk(name)).collect()))
}

/// `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`.
pub fn store_set(view: &mut View<'_>, args: &[Bytes], operator: Operator) -> Result {
    let members = Combination::open(view, operator, Kind::Set, &args[2..])?.members(view)?;
    store(view, &args[1], Kind::Set, members)
}

pub fn sintercard(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let count = at_least(&args[1], 1, NO_KEYS)?;
    let Some((keys, options)) = args[2..].split_at_checked(count as usize) else {
        return Err(Error::fixed("Number of keys can't be greater than number of args"));
    };
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, value] if name.eq_ignore_ascii_case(b"limit") => limit = at_least(value, 0, NEGATIVE_LIMIT)?,
            _ => return Err(SYNTAX),
        }
    }
    let mut combination = Combination::open(view, Operator::Intersection, Kind::Set, keys)?;
    combination.limit = limit;
    combination.count(view)
}

/// `ZUNION`, `ZINTER` and `ZDIFF`.
pub fn of_sorted_sets(view: &mut View<'_>, args: &[Bytes], operator: Operator) -> Result {
    let mut combination = Combination::parse(view, args, operator, Output::Reply)?;
    let mut members = combination.members(view)?;
    members.sort_unstable_by(|left, right| {
        left.1.partial_cmp(&right.1).unwrap_or(Ordering::Equal).then_with(|| left.0.cmp(&right.0))
    });
    Ok(members_reply(members, combination.has_scores))
}

/// `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`.
pub fn store_sorted_set(view: &mut View<'_>, args: &[Bytes], operator: Operator) -> Result {
    let members = Combination::parse(view, args, operator, Output::Store)?.members(view)?;
    store(view, &args[1], Kind::SortedSet, members)
}

pub fn zintercard(view: &mut View<'_>, args: &[Bytes]) -> Result {
    Combination::parse(view, args, Operator::Intersection, Output::Count)?.count(view)
}
