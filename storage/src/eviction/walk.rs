//! The walk over a shard's rows that lists the coldest of them.
//!
//! An LSM tree has no random sample, and neighbouring keys are used alike. So a walk reads the whole shard, and keeps
//! the coldest eighth of its share: each eviction costs about eight rows read in order. In a shard whose eighth exceeds
//! the limits of the list, a walk ends once it has passed eight times what it lists, if all of that is colder than the
//! average row. The next walk continues from there.

use super::{UseTable, Victim, use_table::KeyUse};
use crate::{
    CpShard,
    bounds::row_bytes,
    cp_shard::{BOUND_STEP_ROWS_MAX, Row, ScanRange, fill::AgeRange},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, Version};
use std::{cmp::Reverse, collections::BinaryHeap, mem};

const PASSED_PER_LISTED: u64 = 8;

/// Limits of the rows that a list names, and of its own memory.
const LISTED_BYTES_MAX: u64 = 64 << 20;
const LIST_MEMORY_MAX: usize = 2 << 20;

/// A page ends at this size, and so do the rows of one `Evict`.
const STEP_BYTES_MAX: usize = 4 << 20;
const VICTIMS_MAX: usize = 1_024;

/// An evictable row. The coldest is the least, and of equally cold ones that which was written first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    coldness_ms: Reverse<u64>,
    used: KeyUse,
    version: Version,
    key: Bytes,
    bytes: u64,
}

impl Candidate {
    fn memory(&self) -> usize {
        size_of::<Self>() + self.key.len()
    }
}

/// The evictable rows of one step of a walk.
#[derive(Default)]
pub struct Page {
    rows: Vec<Candidate>,
    share: u64,
    /// Where the next page starts; `None` at the end of the range.
    next: Option<Bytes>,
}

impl Page {
    /// Reads the first rows of `range`, and judges them as of `now_ms`. May block on disk I/O.
    ///
    /// # Errors
    /// As [`CpShard::scan`].
    pub fn read(shard: &CpShard, uses: &UseTable, range: ScanRange, now_ms: u64) -> Result<Self, StorageError> {
        let state = shard.state();
        let (Some(usage), Some(settings)) = (&state.usage, &state.settings) else { return Ok(Page::default()) };
        let mut scan = shard.scan(range)?;
        let mut rows = Vec::new();
        for Row { key, entry } in scan.next(STEP_BYTES_MAX, BOUND_STEP_ROWS_MAX)? {
            if usage.is_evictable(settings.bounds.eviction, &entry) {
                let used = uses.get(shard.spec().keyspace, &key, entry.version);
                rows.push(Candidate {
                    coldness_ms: Reverse(used.coldness_ms(now_ms)),
                    used,
                    version: entry.version,
                    // It may share the memory of its value.
                    key: Bytes::copy_from_slice(&key),
                    bytes: row_bytes(&key, Some(&entry)),
                });
            }
        }
        let next = scan.next(0, 1)?.pop().map(|row| Bytes::copy_from_slice(&row.key));
        Ok(Page { rows, share: settings.bounds.bytes_max, next })
    }
}

/// The position of a shard's walks, and the findings of the current one. It pins nothing between pages.
#[derive(Default)]
pub struct Walk {
    position: Bytes,
    /// For the average coldness. Both are halved at the end of the shard, so that older walks fade.
    coldness_sum_ms: u128,
    coldness_count: u128,
    current: Option<Findings>,
}

#[derive(Default)]
struct Findings {
    started_ms: u64,
    start: Bytes,
    has_wrapped: bool,
    coldest: BinaryHeap<Candidate>,
    listed_bytes: u64,
    memory: usize,
    passed_bytes: u64,
    newest_ms: u64,
}

impl Findings {
    fn add(&mut self, row: Candidate, listed_bytes_min: u64) {
        self.passed_bytes += row.bytes;
        self.newest_ms = self.newest_ms.max(row.used.last_ms);
        self.listed_bytes += row.bytes;
        self.memory += row.memory();
        self.coldest.push(row);
        while let Some(warmest) = self.coldest.peek()
            && (self.listed_bytes - warmest.bytes > listed_bytes_min || self.memory > LIST_MEMORY_MAX)
        {
            self.listed_bytes -= warmest.bytes;
            self.memory -= warmest.memory();
            self.coldest.pop();
        }
    }
}

impl Walk {
    /// The range and the time for [`Page::read`]. Starts a walk at `now_ms` unless one is under way.
    pub fn next_page(&mut self, now_ms: u64) -> (ScanRange, u64) {
        let start = self.position.clone();
        let new = || Findings { started_ms: now_ms, start: start.clone(), ..Findings::default() };
        let current = self.current.get_or_insert_with(new);
        let end = if current.has_wrapped { Some(current.start.clone()) } else { None };
        (ScanRange { start, end, ..ScanRange::default() }, current.started_ms)
    }

    /// Takes the page that [`Walk::next_page`] named. Returns the list if that ends the walk.
    pub fn add(&mut self, page: Page) -> Option<ColdRows> {
        let current = self.current.as_mut()?;
        for row in page.rows {
            self.coldness_sum_ms += u128::from(row.coldness_ms.0);
            self.coldness_count += 1;
            current.add(row, LISTED_BYTES_MAX.min(page.share / PASSED_PER_LISTED));
        }
        let average_ms = self.coldness_sum_ms / self.coldness_count.max(1);
        let has_enough = current.passed_bytes / PASSED_PER_LISTED > current.listed_bytes
            && current.coldest.peek().is_some_and(|warmest| u128::from(warmest.coldness_ms.0) > average_ms);
        let is_complete = page.next.is_none() && (current.has_wrapped || current.start.is_empty());
        self.position = match page.next {
            Some(next) => next,
            None if current.has_wrapped => mem::take(&mut current.start),
            None => {
                current.has_wrapped = true;
                self.coldness_sum_ms /= 2;
                self.coldness_count /= 2;
                Bytes::new()
            }
        };
        let findings = self.current.take_if(|_| is_complete || has_enough)?;
        let mut rows = findings.coldest.into_sorted_vec();
        rows.reverse();
        let evictable_bytes = if is_complete { findings.passed_bytes } else { u64::MAX };
        Some(ColdRows { rows, evictable_bytes, newest_ms: findings.newest_ms })
    }
}

/// The result of a walk.
#[derive(Default)]
pub struct ColdRows {
    /// The coldest comes last.
    rows: Vec<Candidate>,
    /// At most this much of the shard could be evicted, listed or not.
    pub evictable_bytes: u64,
    newest_ms: u64,
}

impl ColdRows {
    /// Takes the rows of one `Evict`, until they have `bytes`. It passes over those that were used since the walk,
    /// unless the list `is_fresh` and has no other: a shard whose rows are all in constant use must evict too.
    pub fn take(&mut self, uses: &UseTable, keyspace: KeyspaceId, bytes: u64, is_fresh: bool) -> Vec<Victim> {
        let mut victims = Vec::new();
        let mut bytes_left = bytes.min(STEP_BYTES_MAX as u64);
        while bytes_left > 0
            && victims.len() < VICTIMS_MAX
            && let Some(row) = self.rows.pop()
        {
            let is_last_choice = is_fresh && victims.is_empty() && self.rows.is_empty();
            if uses.get(keyspace, &row.key, row.version) > row.used && !is_last_choice {
                continue;
            }
            uses.forget(keyspace, &row.key);
            bytes_left = bytes_left.saturating_sub(row.bytes);
            self.evictable_bytes = self.evictable_bytes.saturating_sub(row.bytes);
            victims.push(Victim { key: row.key, version: row.version });
        }
        victims
    }

    /// The times of use for comparing shards. A few very cold rows must not make the whole shard look cold, so the
    /// coldest quarter of the list is left out.
    #[must_use]
    pub fn ages(&self, now_ms: u64) -> Option<AgeRange> {
        let row = self.rows.get(self.rows.len() * 3 / 4)?;
        let oldest_ms = now_ms - row.used.coldness_ms(now_ms);
        Some(AgeRange { oldest_ms, newest_ms: self.newest_ms.clamp(oldest_ms, now_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// One walk over rows of 100 bytes whose keys are their indexes, four to a page. Returns the listed indexes,
    /// coldest first, and how many rows it read.
    fn walk_over(walk: &mut Walk, coldness: &[u64], share: u64) -> (Vec<usize>, usize) {
        let version = Version::default();
        let used = UseTable::default().get(KeyspaceId(1), b"", version);
        let key = |at: usize| Bytes::from(vec![at as u8]);
        let index = |key: &Bytes| usize::from(key.first().copied().unwrap_or(0));
        let row = |at: usize| Candidate { coldness_ms: Reverse(coldness[at]), used, version, key: key(at), bytes: 100 };
        let mut read = 0;
        loop {
            let (range, _) = walk.next_page(0);
            let mut left = index(&range.start)..range.end.as_ref().map_or(coldness.len(), index);
            let rows: Vec<_> = left.by_ref().take(4).map(row).collect();
            read += rows.len();
            if let Some(cold) = walk.add(Page { rows, share, next: left.next().map(key) }) {
                return (cold.rows.iter().rev().map(|row| index(&row.key)).collect(), read);
            }
        }
    }

    #[test]
    fn walk_of_a_large_shard_ends_early_but_not_among_hot_rows() {
        let coldness: Vec<u64> = (0..200).map(|at| if (20..120).contains(&at) { at % 7 } else { 1_000 + at }).collect();
        let mut walk = Walk::default();
        assert_eq!(walk_over(&mut walk, &coldness, 1_500), (vec![19, 18], 20));
        assert_eq!(walk_over(&mut walk, &coldness, 1_500), (vec![123, 122], 104));
    }

    proptest! {
        #[test]
        fn walk_from_any_key_lists_the_coldest_eighth(
            coldness in prop::collection::vec(0..50u64, 20..100),
            start in 0..20u8,
        ) {
            let mut walk = Walk { position: Bytes::from(vec![start]), ..Walk::default() };
            let mut expected: Vec<usize> = (0..coldness.len()).collect();
            expected.sort_by_key(|at| Reverse(coldness[*at]));
            expected.truncate(coldness.len() / 8 + 1);
            prop_assert_eq!(walk_over(&mut walk, &coldness, 100 * coldness.len() as u64), (expected, coldness.len()));
        }
    }
}
