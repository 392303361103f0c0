//! Finds long forks: two reads of the same keys that each see a write that the other misses.
//!
//! Each key is written once, so no record of the writes is needed: the reads of a group of keys must form a chain.

use super::keys::Key;
use crate::{
    check::report::{Finding, InvalidHistory},
    history::Value,
};
use std::collections::BTreeMap;

/// The first long fork, if there is one.
pub fn find(keys: &[Key]) -> Result<Option<Finding>, InvalidHistory> {
    // For each transaction, the keys that it read and whether it found them.
    let mut views: BTreeMap<usize, (Vec<&Value>, Vec<bool>)> = BTreeMap::new();
    for key in keys {
        let mut writes = key.accesses.iter().filter(|access| access.is_write && access.by.may_have_happened());
        if let Some(second) = writes.nth(1) {
            let line = second.by.line;
            let name = key.name;
            return Err(InvalidHistory(format!("line {line}: value: key {name} is written again: use rw-register")));
        }
        for read in key.transactions().map(|accesses| accesses[0]).filter(|access| !access.is_write) {
            let (names, found) = views.entry(read.by.id).or_default();
            names.push(key.name);
            found.push(!read.value.is_nil());
        }
    }
    let mut views: Vec<_> = views.iter().collect();
    views.sort_by_cached_key(|(_, (names, found))| (names, found.iter().filter(|is_found| **is_found).count()));
    Ok(views.windows(2).find_map(|pair| {
        let [(a, (names, by_a)), (b, (other_names, by_b))] = pair else { return None };
        let only = |one: &[bool], other: &[bool]| {
            let at = one.iter().zip(other).position(|(one, other)| *one && !other)?;
            (names == other_names).then(|| names[at].to_name())
        };
        let x = only(by_a, by_b)?;
        let y = only(by_b, by_a)?;
        let what = format!("long-fork: #{a} saw the write of {x} but not that of {y}, and #{b} saw the opposite");
        Some(Finding::new(None, what, &[**a, **b]))
    }))
}
