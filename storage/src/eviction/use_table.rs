//! A node's record of when and how often keys were used: a set-associative table by key hash, of at most 16 MiB.
//!
//! A key's *coldness* is its idle time divided by its count of uses, which stops at three. So a key that is used
//! again and again stays up to three times as long as under LRU, and a new key is never the coldest. The counts need no
//! decay, since any key that is no longer used becomes colder than the new ones. A higher limit gains little on a
//! steady load, and loses to LRU when the hot keys change.
//!
//! A full set forgets its coldest key. A row that the table does not know was used once, at the time of its version.

use kvorum_api::{KeyspaceId, Version};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const STRIPES: usize = 256;
const SETS_PER_STRIPE: usize = 1_024;
const SLOTS_PER_SET: usize = 8;

/// A slot has, from the top, 19 bits of the hash, the time in 43 and the count in 2. It is 0 while it is empty.
const TAG_MASK: u64 = u64::MAX << 45;
const COUNT_BITS: u32 = 2;
const COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;

/// The last use of a key, and how many it has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyUse {
    pub(super) last_ms: u64,
    count: u64,
}

impl KeyUse {
    fn of_slot(slot: u64) -> Self {
        KeyUse { last_ms: (slot & !TAG_MASK) >> COUNT_BITS, count: slot & COUNT_MAX }
    }

    pub(super) fn coldness_ms(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.last_ms) / self.count.max(1)
    }
}

/// The uses of keys in all bounded keyspaces of a node. It outlives hibernation and splits.
pub struct UseTable {
    /// Each is allocated when it is first needed.
    stripes: Vec<Mutex<Vec<u64>>>,
}

impl Default for UseTable {
    fn default() -> Self {
        UseTable { stripes: (0..STRIPES).map(|_| Mutex::default()).collect() }
    }
}

impl UseTable {
    /// Uses within one millisecond count once, since one command may name a key several times.
    pub(crate) fn record(&self, keyspace: KeyspaceId, key: &[u8], now_ms: u64) {
        let (mut set, tag) = self.set_of(keyspace, key);
        record_in(&mut set, tag, now_ms);
    }

    /// The use of a row with this version.
    pub(super) fn get(&self, keyspace: KeyspaceId, key: &[u8], version: Version) -> KeyUse {
        let (set, tag) = self.set_of(keyspace, key);
        let known = KeyUse::of_slot(find(&set, tag).map_or(0, |at| set[at]));
        KeyUse { last_ms: known.last_ms.max(version.stamp.ms()), count: known.count.max(1) }
    }

    pub(super) fn forget(&self, keyspace: KeyspaceId, key: &[u8]) {
        let (mut set, tag) = self.set_of(keyspace, key);
        if let Some(at) = find(&set, tag) {
            set[at] = 0;
        }
    }

    /// The slots that may have a key, and its tag.
    fn set_of(&self, keyspace: KeyspaceId, key: &[u8]) -> (MappedMutexGuard<'_, [u64]>, u64) {
        let hash = xxh3_64_with_seed(key, u64::from(keyspace.0));
        let mut stripe = self.stripes[hash as usize % STRIPES].lock();
        if stripe.is_empty() {
            *stripe = vec![0; SETS_PER_STRIPE * SLOTS_PER_SET];
        }
        let start = hash as usize / STRIPES % SETS_PER_STRIPE * SLOTS_PER_SET;
        (MutexGuard::map(stripe, |slots| &mut slots[start..start + SLOTS_PER_SET]), hash & TAG_MASK)
    }
}

fn find(set: &[u64], tag: u64) -> Option<usize> {
    set.iter().position(|slot| *slot != 0 && *slot & TAG_MASK == tag)
}

fn record_in(set: &mut [u64], tag: u64, now_ms: u64) {
    let slot = tag | ((now_ms << COUNT_BITS) & !TAG_MASK);
    if let Some(at) = find(set, tag) {
        let known = KeyUse::of_slot(set[at]);
        set[at] = slot | COUNT_MAX.min(known.count + u64::from(known.last_ms != now_ms));
        return;
    }
    // By distance, or the times of a clock that was far ahead would keep their slots.
    let coldness = |known: KeyUse| known.last_ms.abs_diff(now_ms).checked_div(known.count).unwrap_or(u64::MAX);
    if let Some(coldest) = set.iter_mut().max_by_key(|other| coldness(KeyUse::of_slot(**other))) {
        *coldest = slot | 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_divide_the_idle_time_up_to_a_limit() {
        let table = UseTable::default();
        let coldness = |keyspace| table.get(KeyspaceId(keyspace), b"k", Version::default()).coldness_ms(1_000);
        for (now_ms, expected) in [(100, 900), (100, 900), (200, 400), (400, 200), (700, 100)] {
            table.record(KeyspaceId(1), b"k", now_ms);
            assert_eq!(coldness(1), expected);
        }
        assert_eq!(coldness(2), 1_000);
        table.forget(KeyspaceId(1), b"k");
        assert_eq!(coldness(1), 1_000);
    }

    #[test]
    fn full_set_forgets_its_coldest_key_and_times_in_the_future() {
        let mut set = [0; 2];
        for (key, now_ms) in [(1_u64, 9_000), (2, 10), (2, 20), (3, 30), (4, 100)] {
            record_in(&mut set, key << 60, now_ms);
        }
        assert_eq!([1_u64, 2, 3, 4].map(|key| find(&set, key << 60).is_some()), [false, true, false, true]);
    }
}
