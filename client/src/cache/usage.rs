//! How much of a limit each partition uses, so that one that is down cannot take all of it.

use std::collections::BTreeMap;

/// As [`Backend::partition`](super::Backend::partition) returns it.
pub(super) type Partition = Option<u64>;

#[derive(Default)]
pub(super) struct Usage {
    total: usize,
    /// Only the partitions that use something.
    by_partition: BTreeMap<Partition, usize>,
}

impl Usage {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    pub(super) fn of(&self, partition: Partition) -> usize {
        self.by_partition.get(&partition).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, partition: Partition, amount: usize) {
        self.total += amount;
        *self.by_partition.entry(partition).or_default() += amount;
    }

    pub(super) fn remove(&mut self, partition: Partition, amount: usize) {
        self.total -= amount;
        let Some(used) = self.by_partition.get_mut(&partition) else { return };
        *used -= amount;
        if *used == 0 {
            self.by_partition.remove(&partition);
        }
    }

    /// Whether a partition may use one more. It always gets an even share of `max`, even if others hold all of it.
    pub(super) fn admits(&self, partition: Partition, max: usize) -> bool {
        let own = self.of(partition);
        self.total < max || own < max.div_ceil(self.by_partition.len() + usize::from(own == 0))
    }
}
