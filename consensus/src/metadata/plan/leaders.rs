//! Plans the end of a leader's pin, and the changes between together and spread of `--leaders auto`.

use super::{PlanBuilder, split::already_split};
use crate::metadata::{LeaderCommand, LeaderMode, METADATA_SHARD, Row, ShardRow};
use kvorum_api::{AdminError, KeyspaceId, ShardId};

impl PlanBuilder<'_> {
    pub(super) fn change_leaders(&mut self, command: LeaderCommand) -> Result<(), AdminError> {
        match command {
            LeaderCommand::Unpin(shard) => self.unpin_leader(shard)?,
            LeaderCommand::SetSpread { keyspace, is_spread } => self.set_spread(keyspace, is_spread),
        }
        Ok(())
    }

    fn unpin_leader(&mut self, shard: ShardId) -> Result<(), AdminError> {
        let map = self.map;
        if map.was_split(shard) {
            return Err(already_split(map, shard));
        }
        if shard != METADATA_SHARD && !map.shards.contains_key(&shard) {
            return Err(AdminError::NotFound { what: format!("shard {shard}: kvctl shard list shows them") });
        }
        // The children of a running split have inherited the pin.
        for row in map.shards.values().filter(|row| row.shard == shard || row.parent == Some(shard)) {
            if row.is_leader_pinned {
                self.put(Row::Shard(ShardRow { is_leader_pinned: false, ..row.clone() }));
            }
        }
        Ok(())
    }

    fn set_spread(&mut self, keyspace: KeyspaceId, is_spread: bool) {
        let Some(mut row) = self.map.keyspaces.get(&keyspace).cloned() else { return };
        let layout = &mut row.options.layout;
        if layout.leaders == LeaderMode::Auto && layout.is_spread_by_load != is_spread {
            layout.is_spread_by_load = is_spread;
            self.put(Row::Keyspace(row));
        }
    }
}
