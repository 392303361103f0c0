//! Hinted handoff: records which keys each peer missed. `anti_entropy` replays the hints.
//!
//! A peer's ack watermark is the contiguous prefix of log records that it has acknowledged or got hints for.
//!
//! **Invariant.** The watermark only grows, and every record at or below it was acknowledged. Acknowledgements may
//! arrive out of order.

use crate::shared::{context::NodeContext, durability::poison_if_fatal};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Version};
use kvorum_storage::ap_shard::ApShard;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The acknowledgements and hints of all peers.
pub(crate) struct HintTracker {
    node: Arc<NodeContext>,
    shard: Arc<ApShard>,
    pub(super) watermarks: Mutex<BTreeMap<ReplicaId, AckWatermark>>,
}

impl HintTracker {
    /// Starts with all records up to `last` acknowledged by `peers`.
    pub(crate) fn new(
        node: Arc<NodeContext>,
        shard: Arc<ApShard>,
        peers: impl Iterator<Item = ReplicaId>,
        last: u64,
    ) -> Self {
        let watermarks = Mutex::new(peers.map(|replica| (replica, AckWatermark::from(last))).collect());
        HintTracker { node, shard, watermarks }
    }

    /// Marks a record that no peer needs from this replica as acknowledged by all.
    pub(crate) fn ack_for_all_peers(&self, index: u64) {
        for (replica, watermark) in self.watermarks.lock().iter_mut() {
            if watermark.ack(index) {
                self.shard.ack_up_to(*replica, watermark.up_to());
            }
        }
    }

    /// Records that `replica` has the record at `index`.
    pub(crate) fn ack_for_peer(&self, replica: ReplicaId, index: u64) {
        let mut watermarks = self.watermarks.lock();
        let Some(watermark) = watermarks.get_mut(&replica) else { return };
        if watermark.ack(index) {
            self.shard.ack_up_to(replica, watermark.up_to());
        }
    }

    /// Records hints for the keys of a record that `replica` missed. Its ack watermark passes the record only after
    /// that.
    pub(crate) async fn add_hints(&self, replica: ReplicaId, index: u64, writes: Arc<Vec<(Bytes, Version)>>) {
        let Some(up_to) = self.watermarks.lock().get(&replica).map(AckWatermark::up_to) else { return };
        let shard = self.shard.clone();
        match self.node.env.blocking.run(move || shard.add_hints(replica, &writes, up_to)).await {
            Ok(()) => self.ack_for_peer(replica, index),
            // The log keeps the record, and the next boot records the hints.
            Err(error) => poison_if_fatal(&self.node.health, &error),
        }
    }

    /// Whether `replica` has received everything coordinated here up to record `applied`.
    pub(crate) fn has_delivered_up_to(&self, replica: ReplicaId, applied: u64) -> bool {
        let acked = self.watermarks.lock().get(&replica).map_or(0, |acked| acked.up_to());
        let hints = self.shard.state().hints.get(&replica).copied().unwrap_or_default();
        acked >= applied && hints.keys == 0 && !hints.needs_full_repair
    }
}

/// The log records acknowledged for one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckWatermark {
    up_to: u64,
    beyond: BTreeSet<u64>,
}

impl AckWatermark {
    /// Starts with all records up to `up_to` acknowledged.
    pub(crate) fn from(up_to: u64) -> Self {
        AckWatermark { up_to, beyond: BTreeSet::new() }
    }

    /// The last record before the first unacknowledged one.
    pub(crate) fn up_to(&self) -> u64 {
        self.up_to
    }

    /// Acknowledges one record. Returns whether the watermark advanced.
    pub(crate) fn ack(&mut self, index: u64) -> bool {
        if index <= self.up_to {
            return false;
        }
        self.beyond.insert(index);
        let before = self.up_to;
        while self.beyond.first() == Some(&(self.up_to + 1)) {
            self.beyond.pop_first();
            self.up_to += 1;
        }
        self.up_to > before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn watermark_is_end_of_contiguous_acked_prefix(
            start in 0u64..3,
            acked in proptest::collection::vec(1u64..12, 0..24),
        ) {
            let mut watermark = AckWatermark::from(start);
            let mut all: BTreeSet<u64> = (1..=start).collect();
            for index in acked {
                all.insert(index);
                let expected = (0..).find(|up_to| !all.contains(&(up_to + 1))).unwrap();
                let before = watermark.up_to();
                prop_assert_eq!(watermark.ack(index), expected > before);
                prop_assert_eq!(watermark.up_to(), expected);
            }
        }
    }
}
