//! The confirmed progress marks of a cache: one for all keys, and one for each partition.
//!
//! Times are nanoseconds since the table's epoch. Every write that was acknowledged before such a time has been applied
//! as an invalidation.

use super::usage::Partition;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

/// Entries of further partitions depend on the mark for all keys.
const SLOTS_MAX: usize = 4_096;

/// The place of a partition's mark. Entries hold it, so that a hit needs no lookup.
#[derive(Clone, Copy)]
pub(super) struct Slot(u16);

pub(super) struct Progress {
    of_all: AtomicU64,
    of_partitions: Box<[AtomicU64]>,
    /// Rises before each change of `of_partitions`, as in a sequence lock.
    changes: AtomicU64,
    slots: Mutex<BTreeMap<u64, Slot>>,
}

/// What a reader notes before it reads an entry.
pub(super) struct Snapshot {
    of_all: u64,
    changes: u64,
}

impl Progress {
    pub(super) fn new() -> Self {
        Progress {
            of_all: AtomicU64::new(0),
            of_partitions: (0..SLOTS_MAX).map(|_| AtomicU64::new(0)).collect(),
            changes: AtomicU64::new(0),
            slots: Mutex::default(),
        }
    }

    pub(super) fn slot(&self, partition: Partition) -> Option<Slot> {
        let partition = partition?;
        let mut slots = self.slots.lock();
        let next = slots.len();
        if next < SLOTS_MAX {
            slots.entry(partition).or_insert(Slot(next as u16));
        }
        slots.get(&partition).copied()
    }

    pub(super) fn advance_all(&self, time: u64) {
        self.of_all.fetch_max(time, Ordering::Release);
    }

    pub(super) fn advance(&self, partition: u64, time: u64) {
        let Some(Slot(slot)) = self.slot(Some(partition)) else { return };
        self.changes.fetch_add(1, Ordering::Release);
        self.of_partitions[usize::from(slot)].fetch_max(time, Ordering::Release);
    }

    #[inline]
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot { of_all: self.of_all.load(Ordering::Acquire), changes: self.changes.load(Ordering::Acquire) }
    }

    /// The time as of which an entry is current that was read after `before`. `None` if the entry must be read again:
    /// a mark that came later may cover an invalidation of it.
    #[inline]
    pub(super) fn of_entry(&self, before: &Snapshot, slot: Option<Slot>) -> Option<u64> {
        let Some(Slot(slot)) = slot else { return Some(before.of_all) };
        let of_partition = self.of_partitions[usize::from(slot)].load(Ordering::Acquire);
        if self.changes.load(Ordering::Acquire) == before.changes {
            Some(of_partition.max(before.of_all))
        } else {
            None
        }
    }
}
