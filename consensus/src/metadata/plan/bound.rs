//! Plans a change of a keyspace's bound and default time to live, or of its shards' shares of the bound.

use super::{PlanBuilder, consumer::check_no_table, keyspace_spec::invalid};
use crate::metadata::{KeyspaceRow, Row, check_bound};
use kvorum_api::{AdminError, KeyspaceId, ShardId};
use std::collections::BTreeMap;

impl PlanBuilder<'_> {
    pub(super) fn configure_bound(
        &mut self,
        name: &str,
        bytes_max: Option<u64>,
        default_ttl_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        let before = row.options.bound;
        let bound = before.with(bytes_max, default_ttl_ms);
        check_bound(self.map, row, bound)?;
        if bound.is_set() {
            check_no_table(self.map, row, if bound.bytes_max > 0 { "max_bytes" } else { "default_ttl" })?;
        }
        self.keyspace = Some(row.id);
        if bound == before {
            return Ok(());
        }
        let mut row = row.clone();
        row.options.bound = bound;
        if bound.bytes_max == 0 {
            row.options.bound_shares.clear();
        }
        // In proportion, so that raising the bound takes nothing from any shard.
        for share in row.options.bound_shares.values_mut() {
            let scaled = u128::from(*share) * u128::from(bound.bytes_max) / u128::from(before.bytes_max.max(1));
            *share = (scaled as u64).max(1);
        }
        self.put_with_new_bound(row, now_ms);
        Ok(())
    }

    /// Does nothing if the bound has changed since `changed_ms`, because the shares were computed for that one. Nor
    /// during a split: a sealed parent reports no bytes, and its children would inherit the share of an empty shard.
    pub(super) fn share_bound(
        &mut self,
        keyspace: KeyspaceId,
        changed_ms: u64,
        shares: &BTreeMap<ShardId, u64>,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let Some(row) = self.map.keyspaces.get(&keyspace) else { return Ok(()) };
        let shards = self.map.shards_of(keyspace);
        if row.options.bound.changed_ms != changed_ms || shards.iter().any(|shard| shard.children.is_some()) {
            return Ok(());
        }
        let has_all = shards.iter().all(|row| shares.get(&row.shard).is_some_and(|share| *share > 0));
        let total: u128 = shares.values().map(|share| u128::from(*share)).sum();
        if !has_all || total > u128::from(row.options.bound.bytes_max) {
            return Err(invalid("max_bytes", "every shard needs a share, and together they must fit in the bound"));
        }
        let mut row = row.clone();
        row.options.bound_shares.clone_from(shares);
        self.put_with_new_bound(row, now_ms);
        Ok(())
    }

    fn put_with_new_bound(&mut self, mut row: KeyspaceRow, now_ms: u64) {
        row.options.bound.changed_ms = now_ms.max(row.options.bound.changed_ms + 1);
        self.put(Row::Keyspace(row));
    }
}
