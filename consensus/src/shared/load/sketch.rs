//! The samples of one shard in one window: a Space-Saving sketch of its most frequent keys, and a reservoir of keys.
//!
//! **Invariant.** Its size does not grow with the samples. A key with more than one in [`COUNTERS_MAX`] of them is in
//! the sketch, and no key is reported with more samples than it had.

use super::{RequestKind, report::KeyLoad};
use bytes::Bytes;

const COUNTERS_MAX: usize = 32;
const RESERVOIR_KEYS_MAX: usize = 64;

/// The reservoir only has to order keys, and a prefix of a key is a split point too.
const RESERVOIR_KEY_BYTES_MAX: usize = 256;

#[derive(Default)]
pub(super) struct ShardSketch {
    pub(super) reads: u64,
    pub(super) writes: u64,
    /// The samples that only the leader could serve.
    pub(super) leader_requests: u64,
    /// A uniform sample of their keys.
    pub(super) reservoir: Vec<Bytes>,
    counters: Vec<Counter>,
}

struct Counter {
    /// The key's samples since it got this counter.
    seen: KeyLoad,
    /// Those, and the samples of the keys that it replaced.
    upper_bound: u64,
}

impl ShardSketch {
    /// Keys are copied, so that a sample does not keep its request's buffer alive.
    pub(super) fn add(&mut self, key: &[u8], kind: RequestKind, random: u64) {
        let index = self.counter_of(key);
        let counter = &mut self.counters[index];
        counter.upper_bound += 1;
        if kind == RequestKind::Write {
            counter.seen.writes += 1;
            self.writes += 1;
        } else {
            counter.seen.reads += 1;
            self.reads += 1;
        }
        if kind == RequestKind::ReplicaRead {
            return;
        }
        self.leader_requests += 1;
        let prefix = &key[..key.len().min(RESERVOIR_KEY_BYTES_MAX)];
        if self.reservoir.len() < RESERVOIR_KEYS_MAX {
            self.reservoir.push(Bytes::copy_from_slice(prefix));
        } else if let Some(slot) = self.reservoir.get_mut((random % self.leader_requests) as usize) {
            *slot = Bytes::copy_from_slice(prefix);
        }
    }

    /// The index of the key's counter. A new key takes over the lowest one.
    fn counter_of(&mut self, key: &[u8]) -> usize {
        let mut lowest = 0;
        for (index, counter) in self.counters.iter().enumerate() {
            if counter.seen.key == key {
                return index;
            }
            if counter.upper_bound < self.counters[lowest].upper_bound {
                lowest = index;
            }
        }
        let seen = KeyLoad { key: Bytes::copy_from_slice(key), reads: 0, writes: 0 };
        if self.counters.len() < COUNTERS_MAX {
            self.counters.push(Counter { seen, upper_bound: 0 });
            return self.counters.len() - 1;
        }
        self.counters[lowest].seen = seen;
        lowest
    }

    /// The keys in the sketch, with the samples that they certainly had.
    pub(super) fn top_keys(&self) -> impl Iterator<Item = &KeyLoad> {
        self.counters.iter().map(|counter| &counter.seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::load::{mix, report::merge_keys};

    #[test]
    fn frequent_keys_are_found_among_many_and_never_overstated() {
        let mut sketch = ShardSketch::default();
        for number in 0..10_000_u64 {
            match number % 10 {
                0 | 1 => sketch.add(b"read", RequestKind::ReplicaRead, mix(number)),
                2 => sketch.add(b"written", RequestKind::Write, mix(number)),
                _ => sketch.add(&number.to_be_bytes(), RequestKind::LeaderRead, mix(number)),
            }
        }
        let keys = merge_keys(sketch.top_keys());
        assert_eq!(keys[0], KeyLoad { key: "read".into(), reads: 2_000, writes: 0 });
        assert_eq!(keys[1], KeyLoad { key: "written".into(), reads: 0, writes: 1_000 });
        assert_eq!(keys[2].requests(), 1);
        assert_eq!((sketch.counters.len(), sketch.reservoir.len()), (COUNTERS_MAX, RESERVOIR_KEYS_MAX));
    }

    #[test]
    fn reservoir_covers_the_whole_window() {
        let mut sketch = ShardSketch::default();
        for number in 0..10_000_u64 {
            sketch.add(&number.to_be_bytes(), RequestKind::Write, mix(number));
        }
        let early = sketch.reservoir.iter().filter(|key| key[..] < 5_000_u64.to_be_bytes()[..]).count();
        assert!((20..=44).contains(&early), "{early}");
    }
}
