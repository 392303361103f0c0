//! Finds the key that divides a CP shard most evenly by size, by a binary search over its stored keys.
//!
//! Sizes are the engine's estimates for rows and pages, so the search reads few rows and its result is approximate.
//!
//! **Invariant.** A split point is an allowed boundary with a stored row on each side.

use crate::{
    engine::{ColumnFamily, Direction, Engine, View},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange};
use std::sync::Arc;

/// Two probes at least halve the distance between the bounds. Only contrived keys need more than this.
const PROBES_MAX: usize = 512;

/// The estimated bytes on the two sides of a key, which itself counts as above.
struct Sizes {
    below: u64,
    above: u64,
}

impl Sizes {
    fn imbalance(&self) -> u64 {
        self.below.abs_diff(self.above)
    }
}

/// The rows of one shard in one view.
pub(super) struct SplitSearch<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) view: Arc<dyn View>,
    pub(super) keyspace: KeyspaceId,
    pub(super) range: &'a PlacementRange,
}

impl SplitSearch<'_> {
    /// The allowed boundary that divides the rows most evenly. `round` returns the one at or below a key.
    pub(super) fn split_point(&self, round: &dyn Fn(&[u8]) -> Bytes) -> Result<Option<Bytes>, StorageError> {
        let Some(first) = self.key_in(self.range, Direction::Forward)? else { return Ok(None) };
        let Some(last) = self.key_in(self.range, Direction::Reverse)? else { return Ok(None) };
        let is_past_middle = |key: &Bytes| {
            let sizes = self.sizes_at(key);
            sizes.below >= sizes.above
        };
        let (before, after) = self.bisect(first.clone(), last.clone(), is_past_middle)?;
        let rounded = round(&after);
        let mut candidates = vec![round(&before), rounded.clone()];
        // The middle may lie near the end of a group of keys that stay together.
        if rounded != after && round(&last) > rounded {
            let (_, next_group) = self.bisect(after, last, |key| round(key) > rounded)?;
            candidates.push(round(&next_group));
        }
        candidates.retain(|key| *key > first);
        Ok(candidates.into_iter().min_by_key(|key| self.sizes_at(key).imbalance()))
    }

    /// The shortest prefix of `point` that is above every stored key below it.
    pub(super) fn shortest_separator(&self, point: &Bytes) -> Result<Option<Bytes>, StorageError> {
        let below = PlacementRange { start: self.range.start.clone(), end: Some(point.clone()) };
        let Some(before) = self.key_in(&below, Direction::Reverse)? else { return Ok(None) };
        let common = before.iter().zip(point.iter()).take_while(|(left, right)| left == right).count();
        Ok(Some(point.slice(..point.len().min(common + 1))))
    }

    /// Narrows two stored keys to the neighbours between which `is_past` becomes true.
    fn bisect(
        &self,
        mut low: Bytes,
        mut high: Bytes,
        is_past: impl Fn(&Bytes) -> bool,
    ) -> Result<(Bytes, Bytes), StorageError> {
        for _ in 0..PROBES_MAX {
            let Some(probe) = self.key_between(&low, &high)? else { break };
            if is_past(&probe) {
                high = probe;
            } else {
                low = probe;
            }
        }
        Ok((low, high))
    }

    /// A stored key strictly between two others, next to their arithmetic mean.
    fn key_between(&self, low: &Bytes, high: &Bytes) -> Result<Option<Bytes>, StorageError> {
        if low >= high {
            return Ok(None);
        }
        let middle = mean(low, high).min(high.clone());
        let upper = PlacementRange { start: middle.clone(), end: Some(high.clone()) };
        if let Some(key) = self.key_in(&upper, Direction::Forward)? {
            return Ok(Some(key));
        }
        let lower = PlacementRange { start: low.clone(), end: Some(middle) };
        Ok(self.key_in(&lower, Direction::Reverse)?.filter(|key| key != low))
    }

    /// The first or last stored key of a range.
    fn key_in(&self, range: &PlacementRange, direction: Direction) -> Result<Option<Bytes>, StorageError> {
        let mut cursor = self.view.cursor(ColumnFamily::Data, keys::data_range(self.keyspace, range), direction);
        Ok(cursor.next()?.map(|(data_key, _)| keys::placement_key(&data_key)))
    }

    fn sizes_at(&self, key: &Bytes) -> Sizes {
        let below = PlacementRange { start: self.range.start.clone(), end: Some(key.clone()) };
        let above = PlacementRange { start: key.clone(), end: self.range.end.clone() };
        let sides = [&below, &above];
        let rows = self.engine.estimate(ColumnFamily::Data, &sides.map(|it| keys::data_range(self.keyspace, it)));
        let pages = self.engine.estimate(ColumnFamily::Locks, &sides.map(|it| keys::pages_range(self.keyspace, it)));
        Sizes { below: rows[0] + pages[0], above: rows[1] + pages[1] }
    }
}

/// The mean of two keys that are read as fractions in base 256. It is one byte longer than either, and above `low`.
fn mean(low: &[u8], high: &[u8]) -> Bytes {
    let digit = |key: &[u8], at: usize| u16::from(key.get(at).copied().unwrap_or(0));
    let mut digits = vec![0u8; low.len().max(high.len()) + 1];
    let mut carry = 0;
    for (at, sum) in digits.iter_mut().enumerate().rev() {
        let total = digit(low, at) + digit(high, at) + carry;
        *sum = total as u8;
        carry = total >> 8;
    }
    for half in &mut digits {
        let total = (carry << 8) | u16::from(*half);
        *half = (total >> 1) as u8;
        carry = total & 1;
    }
    digits.into()
}
