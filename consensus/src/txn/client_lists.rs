//! The clients that have sent request ids to each old shard of a converted keyspace, as this node has listed them.
//!
//! A request of any other client has no outcome in that shard, and needs no recall. Without these lists, every new
//! idempotency key would depend on the old shards, which may have fewer replicas than the new ones.
//!
//! **Invariant.** A list is complete for the fence that closed its shard. A shard without one is always asked.

use kvorum_api::ShardId;
use kvorum_storage::fence::Fence;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The ids in all lists of a node, at 16 bytes each.
const CLIENTS_MAX: usize = 1 << 21;

struct List {
    fence: Fence,
    /// In ascending order; `None` if there were too many to keep.
    clients: Option<Arc<[u128]>>,
}

#[derive(Default)]
pub(crate) struct ClientLists {
    lists: Mutex<BTreeMap<ShardId, List>>,
}

impl ClientLists {
    /// Whether the shard may have an outcome for this client.
    pub(super) fn may_know(&self, shard: ShardId, fence: Fence, client: u128) -> bool {
        self.get(shard, fence).is_none_or(|clients| clients.binary_search(&client).is_ok())
    }

    pub(crate) fn get(&self, shard: ShardId, fence: Fence) -> Option<Arc<[u128]>> {
        self.lists.lock().get(&shard).filter(|list| list.fence == fence)?.clients.clone()
    }

    /// Whether the shard's clients were listed, or found to be too many.
    pub(crate) fn is_settled(&self, shard: ShardId, fence: Fence) -> bool {
        self.lists.lock().get(&shard).is_some_and(|list| list.fence >= fence)
    }

    /// How many more ids fit.
    pub(crate) fn room(&self) -> usize {
        let used: usize = self.lists.lock().values().flat_map(|list| &list.clients).map(|it| it.len()).sum();
        CLIENTS_MAX.saturating_sub(used)
    }

    /// Stores a shard's complete list, or `None` for one that does not fit.
    pub(crate) fn insert(&self, shard: ShardId, fence: Fence, clients: Option<Vec<u128>>) {
        let mut lists = self.lists.lock();
        if lists.get(&shard).is_none_or(|list| list.fence < fence) {
            lists.insert(shard, List { fence, clients: clients.map(Arc::from) });
        }
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(ShardId) -> bool) {
        self.lists.lock().retain(|shard, _| is_needed(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_list_of_the_same_fence_rules_a_client_out() {
        let lists = ClientLists::default();
        lists.insert(ShardId(1), Fence(6), Some(vec![3, 8]));
        lists.insert(ShardId(2), Fence(6), None);
        assert!(lists.may_know(ShardId(1), Fence(6), 8));
        assert!(!lists.may_know(ShardId(1), Fence(6), 7));
        assert!(lists.may_know(ShardId(1), Fence(14), 7), "the shard has reopened since it was listed");
        assert!(lists.may_know(ShardId(2), Fence(6), 7));
        assert!(lists.may_know(ShardId(3), Fence(6), 7));
    }
}
