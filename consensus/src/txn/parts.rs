//! The parts of a transaction, the order in which their shards are locked, and the choice of the primary.
//!
//! **Invariant.** Whatever splits happen between two attempts at one request, the later primary is the earlier one or a
//! descendant of it. It therefore has the request's stored outcome. After a conversion it is in the successor of the
//! earlier one's keyspace, which recalls the outcome.

use crate::metadata::ClusterMap;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, ShardId};
use kvorum_storage::{planted, txn::Part};
use std::{collections::BTreeMap, ops::Index};

#[derive(Default)]
pub(crate) struct Parts {
    by_shard: BTreeMap<ShardId, Part>,
    /// By keyspace and start of the range, so coordinators with maps of different ages lock keys in the same order.
    order: BTreeMap<(KeyspaceId, String, Bytes), ShardId>,
    /// For a batch, the shard of its first key. That is where its client expects the outcome to be kept.
    batch_home: Option<ShardId>,
}

impl Parts {
    pub(super) fn of_batch(home: ShardId) -> Self {
        Parts { batch_home: Some(home), ..Parts::default() }
    }

    /// The part of a shard, which is empty at first.
    pub(super) fn entry(&mut self, map: &ClusterMap, shard: ShardId) -> &mut Part {
        self.by_shard.entry(shard).or_insert_with(|| {
            let row = &map.shards[&shard];
            let (origin, name) = map.keyspaces[&row.keyspace].lock_rank();
            self.order.insert((origin, name.to_owned(), row.range.start.clone()), shard);
            Part::default()
        })
    }

    pub(super) fn len(&self) -> usize {
        self.by_shard.len()
    }

    pub(super) fn is_batch(&self) -> bool {
        self.batch_home.is_some()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Part> {
        self.by_shard.values()
    }

    pub(crate) fn into_parts(self) -> BTreeMap<ShardId, Part> {
        self.by_shard
    }

    /// In the order of locking.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        if planted!("primary-by-shard-id") {
            return self.by_shard.keys().copied().collect();
        }
        self.order.values().copied().collect()
    }

    /// The shard whose log decides, and the shards to prepare before, in order. A primary that is not the last shard is
    /// prepared like the others, since it would otherwise wait for locks out of order.
    pub(super) fn roles(&self) -> (ShardId, Vec<ShardId>) {
        let mut participants = self.shards();
        let last = *participants.last().expect("a transaction has an operation");
        let primary = self.batch_home.unwrap_or(last);
        if primary == last {
            participants.pop();
        }
        (primary, participants)
    }
}

impl Index<&ShardId> for Parts {
    type Output = Part;

    fn index(&self, shard: &ShardId) -> &Part {
        &self.by_shard[shard]
    }
}
