//! The commands that choose elements at random: `HRANDFIELD`, `SRANDMEMBER`, `ZRANDMEMBER` and `SPOP`. Pure.

use super::{
    elements::{ALLOCATED_BYTES, bulks, pop_count, signed_count},
    hashes, sorted_sets,
};
use crate::{
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{Hash, Set, SortedSet};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::index};

/// The arguments after the key.
struct Sample {
    /// The number of elements. If it is negative, elements may repeat. Without a count, the reply is one element and
    /// not an array.
    count: Option<i64>,
    /// Whether each element comes with its value or score.
    has_pairs: bool,
}

impl Sample {
    /// `pairs_option` is the option that asks for pairs.
    fn parse(args: &[Bytes], pairs_option: &[u8]) -> Result<Self> {
        let Some(count) = args.get(2) else { return Ok(Sample { count: None, has_pairs: false }) };
        let count = signed_count(count)?;
        let has_pairs = match &args[3..] {
            [] => false,
            [option] if option.eq_ignore_ascii_case(pairs_option) => true,
            _ => return Err(SYNTAX),
        };
        if has_pairs && count.abs() > i64::MAX / 2 {
            return Err(Error::fixed("value is out of range"));
        }
        Ok(Sample { count: Some(count), has_pairs })
    }

    /// Chooses ranks among `length`.
    fn ranks(&self, view: &mut View<'_>, length: u64) -> Result<Vec<u64>> {
        if length == 0 {
            return Ok(Vec::new());
        }
        let count = self.count.unwrap_or(1);
        let amount = if count < 0 { count.unsigned_abs() } else { length.min(count as u64) };
        view.charge((amount as usize).saturating_mul(ALLOCATED_BYTES))?;
        let mut rng = SmallRng::seed_from_u64(view.random());
        if count < 0 {
            return Ok((0..amount).map(|_| rng.random_range(0..length)).collect());
        }
        let distinct = index::sample(&mut rng, length as usize, amount as usize);
        Ok(distinct.into_iter().map(|rank| rank as u64).collect())
    }

    /// The reply of elements without values or scores.
    fn reply(&self, mut names: Vec<Bytes>) -> Reply {
        match self.count {
            Some(_) => Reply::Array(bulks(names)),
            None => names.pop().into(),
        }
    }
}

pub fn hrandfield(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let sample = Sample::parse(args, b"withvalues")?;
    let length = view.len::<Hash>(&args[1])?;
    let ranks = sample.ranks(view, length)?;
    let fields = view.read(&args[1], |hash: &Hash, pages| Ok(hash.pick(pages, &ranks)?))?;
    if sample.has_pairs {
        return Ok(Reply::Pairs(hashes::with_values(fields)));
    }
    Ok(sample.reply(fields.into_iter().map(|(field, _)| field).collect()))
}

pub fn zrandmember(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let sample = Sample::parse(args, b"withscores")?;
    let length = view.len::<SortedSet>(&args[1])?;
    let ranks = sample.ranks(view, length)?;
    let members = view.read(&args[1], |set: &SortedSet, pages| Ok(set.pick(pages, &ranks)?))?;
    if sample.has_pairs {
        return Ok(Reply::Pairs(sorted_sets::with_scores(members)));
    }
    Ok(sample.reply(members.into_iter().map(|(member, _)| member).collect()))
}

pub fn srandmember(view: &mut View<'_>, args: &[Bytes]) -> Result {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    let sample = Sample { count: args.get(2).map(signed_count).transpose()?, has_pairs: false };
    Ok(sample.reply(choose_members(view, &args[1], &sample)?))
}

pub fn spop(view: &mut View<'_>, args: &[Bytes]) -> Result {
    let count = pop_count(args)?;
    let sample = Sample { count: count.map(|count| count as i64), has_pairs: false };
    let mut members = choose_members(view, &args[1], &sample)?;
    view.edit(&args[1], |set: &mut Set, pages| Ok(set.remove(pages, &members)?))?;
    match count {
        Some(_) => Ok(Reply::Set(bulks(members))),
        None => Ok(members.pop().into()),
    }
}

fn choose_members(view: &mut View<'_>, key: &Bytes, sample: &Sample) -> Result<Vec<Bytes>> {
    let length = view.len::<Set>(key)?;
    let ranks = sample.ranks(view, length)?;
    view.read(key, |set: &Set, pages| Ok(set.pick(pages, &ranks)?))
}
