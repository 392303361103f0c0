//! `SORT` and `SORT_RO`. Pure.

use super::{
    Access, doubles,
    elements::{ALLOCATED_BYTES, charge_visits, limited, store, within},
    integer, keyword,
};
use crate::{
    reply::{Error, Reply, Result, SYNTAX},
    view::View,
};
use bytes::Bytes;
use kvorum_collections::{Hash, Kind, List, Set, SortedSet};
use std::{cmp::Ordering, ops::Range};

const NOT_A_SCORE: Error = Error::fixed("One or more scores can't be converted into double");

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a Bytes>,
    /// Whether a `BY` pattern has no star, which turns sorting off.
    is_unsorted: bool,
    gets: Vec<&'a Bytes>,
    offset: u64,
    /// Negative for no limit.
    count: i64,
    is_descending: bool,
    is_alphabetic: bool,
    target: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(args: &'a [Bytes], access: Access) -> Result<Self> {
        let mut options = Options { count: -1, ..Options::default() };
        let mut rest = args[2..].iter();
        while let Some(option) = rest.next() {
            match keyword(option).as_str() {
                "asc" => options.is_descending = false,
                "desc" => options.is_descending = true,
                "alpha" => options.is_alphabetic = true,
                "limit" if rest.len() >= 2 => {
                    options.offset = integer(rest.next().ok_or(SYNTAX)?)?.max(0) as u64;
                    options.count = integer(rest.next().ok_or(SYNTAX)?)?;
                }
                "by" => {
                    let pattern = rest.next().ok_or(SYNTAX)?;
                    options.is_unsorted |= !pattern.contains(&b'*');
                    options.by = Some(pattern);
                }
                "get" => options.gets.push(rest.next().ok_or(SYNTAX)?),
                "store" if access == Access::ReadWrite => options.target = Some(rest.next().ok_or(SYNTAX)?),
                _ => return Err(SYNTAX),
            }
        }
        Ok(options)
    }

    /// The elements of `key` that the limit selects, in their order.
    fn select(&self, view: &mut View<'_>, key: &Bytes) -> Result<Vec<Bytes>> {
        let head = view.head_in(view.db, key);
        let is_absent = head.is_none();
        let kind = head.and_then(|head| head.kind);
        let length = match kind {
            // An AP keyspace would refuse a read of a list, before it has fetched the key.
            None if is_absent => view.len::<Set>(key)?,
            Some(Kind::Set) => view.len::<Set>(key)?,
            Some(Kind::SortedSet) => view.len::<SortedSet>(key)?,
            _ => view.len::<List>(key)?,
        };
        let selected = limited(self.offset, self.count, length);
        // A set has no order of its own, so it is sorted by its members.
        if self.is_unsorted && kind != Some(Kind::Set) {
            let mut elements = read(view, key, kind, within(0..length, selected, self.is_descending))?;
            if self.is_descending {
                elements.reverse();
            }
            return Ok(elements);
        }
        let elements = read(view, key, kind, 0..length)?;
        let order = self.order(view, &elements)?;
        Ok(order[selected.start as usize..selected.end as usize].iter().map(|index| elements[*index].clone()).collect())
    }

    /// The indexes of the elements, sorted.
    fn order(&self, view: &mut View<'_>, elements: &[Bytes]) -> Result<Vec<usize>> {
        let weights = match self.by {
            Some(pattern) if !self.is_unsorted => look_up_all(view, pattern, elements)?,
            _ => elements.iter().cloned().map(Some).collect(),
        };
        charge_visits(view, weights.iter().flatten())?;
        let is_numeric = !self.is_alphabetic && !self.is_unsorted;
        let mut scores = Vec::new();
        if is_numeric {
            for weight in &weights {
                scores.push(match weight {
                    Some(text) => doubles::parse(text).ok_or(NOT_A_SCORE)?,
                    None => 0.0,
                });
            }
        }
        let ascending = |left: usize, right: usize| {
            if is_numeric {
                let by_score = scores[left].partial_cmp(&scores[right]).unwrap_or(Ordering::Equal);
                by_score.then_with(|| elements[left].cmp(&elements[right]))
            } else {
                weights[left].cmp(&weights[right])
            }
        };
        let mut order = Vec::from_iter(0..elements.len());
        order.sort_by(
            |left, right| if self.is_descending { ascending(*right, *left) } else { ascending(*left, *right) },
        );
        Ok(order)
    }

    /// What `GET` makes of the elements.
    fn values(&self, view: &mut View<'_>, elements: Vec<Bytes>) -> Result<Vec<Option<Bytes>>> {
        if self.gets.is_empty() {
            return Ok(elements.into_iter().map(Some).collect());
        }
        let mut columns = Vec::with_capacity(self.gets.len());
        for pattern in &self.gets {
            columns.push(look_up_all(view, pattern, &elements)?);
        }
        let mut values = Vec::with_capacity(elements.len() * columns.len());
        for row in 0..elements.len() {
            values.extend(columns.iter().map(|column| column[row].clone()));
        }
        Ok(values)
    }
}

/// `kind` is `None` for an absent key.
fn read(view: &mut View<'_>, key: &Bytes, kind: Option<Kind>, ranks: Range<u64>) -> Result<Vec<Bytes>> {
    let elements = match kind {
        Some(Kind::Set) => view.read(key, |set: &Set, pages| Ok(set.range(pages, ranks)?))?,
        Some(Kind::SortedSet) => {
            let members = view.read(key, |set: &SortedSet, pages| Ok(set.range(pages, ranks)?))?;
            members.into_iter().map(|(member, _)| member).collect()
        }
        None => Vec::new(),
        _ => view.read(key, |list: &List, pages| Ok(list.range(pages, ranks)?))?,
    };
    charge_visits(view, &elements)?;
    Ok(elements)
}

/// For each element, the value that a pattern of `BY` or `GET` names.
fn look_up_all(view: &mut View<'_>, pattern: &[u8], elements: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
    view.charge(elements.len() * ALLOCATED_BYTES)?;
    if pattern == b"#" {
        return Ok(elements.iter().cloned().map(Some).collect());
    }
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(vec![None; elements.len()]) };
    view.charge(elements.iter().map(|element| pattern.len() + element.len()).sum())?;
    let mut suffix = &pattern[star + 1..];
    let mut field = None;
    if let Some(arrow) = suffix.windows(2).position(|pair| pair == b"->")
        && arrow + 2 < suffix.len()
    {
        field = Some(&suffix[arrow + 2..]);
        suffix = &suffix[..arrow];
    }
    // The loop continues after a missing page, so that the pages of all hashes are fetched together.
    let mut values = Vec::with_capacity(elements.len());
    for element in elements {
        let key = Bytes::from([&pattern[..star], &element[..], suffix].concat());
        let value = look_up(view, &key, field);
        // A small hash returns a copy of its value.
        if let (Ok(Some(copy)), Some(_)) = (&value, field) {
            view.charge(copy.len())?;
        }
        values.push(value);
    }
    values.into_iter().collect()
}

/// A string, or a field of a hash. A key of another type counts as absent.
fn look_up(view: &mut View<'_>, key: &Bytes, field: Option<&[u8]>) -> Result<Option<Bytes>> {
    let Some(head) = view.head_in(view.db, key) else { return Ok(None) };
    match (head.kind, field) {
        (None, None) => view.bytes(key),
        (Some(Kind::Hash), Some(field)) => view.read(key, |hash: &Hash, pages| Ok(hash.get(pages, field)?)),
        _ => Ok(None),
    }
}

/// The key that `STORE` names, among arguments that need not be valid.
pub fn target(args: &[Bytes]) -> &[Bytes] {
    let mut target: &[Bytes] = &[];
    let mut at = 2;
    while at + 1 < args.len() {
        match keyword(&args[at]).as_str() {
            "store" => {
                target = &args[at + 1..at + 2];
                at += 2;
            }
            "by" | "get" => at += 2,
            "limit" => at += 3,
            _ => at += 1,
        }
    }
    target
}

/// Also `SORT_RO`.
pub fn sort(view: &mut View<'_>, args: &[Bytes], access: Access) -> Result {
    let options = Options::parse(args, access)?;
    let elements = options.select(view, &args[1])?;
    let values = options.values(view, elements)?;
    let Some(target) = options.target else { return Ok(Reply::Array(values.into_iter().map(Reply::from).collect())) };
    store(view, target, Kind::List, values.into_iter().map(|value| (value.unwrap_or_default(), 0.0)).collect())
}
