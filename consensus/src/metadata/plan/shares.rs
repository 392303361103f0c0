//! Plans a change of the shards' shares of a keyspace's bound or history limit.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::{
    metadata::{
        Row,
        shares::{SharedLimit, Shares, total},
    },
    shared::demand::Limit,
};
use kvorum_api::{AdminError, KeyspaceId};

impl PlanBuilder<'_> {
    /// Does nothing if the limit has changed since `changed_ms`, because the shares were computed for that one. Nor
    /// during a split: a sealed parent reports no bytes, and its children would inherit the share of an empty shard.
    pub(super) fn share(
        &mut self,
        limit: Limit,
        keyspace: KeyspaceId,
        changed_ms: u64,
        shares: &Shares,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let Some(row) = self.map.keyspaces.get(&keyspace) else { return Ok(()) };
        let shared = SharedLimit::of(self.map, row, limit);
        let shards = self.map.shards_of(keyspace);
        if shared.changed_ms != changed_ms || shards.iter().any(|shard| shard.children.is_some()) {
            return Ok(());
        }
        let has_all = shards.iter().all(|row| shares.get(&row.shard).is_some_and(|share| *share > 0));
        if !has_all || total(shares) > u128::from(shared.bytes) {
            return Err(invalid("max_bytes", "every shard needs a share, and together they must fit in the limit"));
        }
        let mut row = row.clone();
        let changed_ms = now_ms.max(changed_ms + 1);
        match limit {
            Limit::Bound => {
                row.options.bound_shares.clone_from(shares);
                row.options.bound.changed_ms = changed_ms;
            }
            Limit::History => {
                row.options.history_shares.clone_from(shares);
                row.options.history.changed_ms = changed_ms;
            }
        }
        self.put(Row::Keyspace(row));
        Ok(())
    }
}
