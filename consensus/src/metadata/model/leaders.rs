//! Where the leaders of a keyspace go: spread over the nodes, or together on as few as possible.
//!
//! **Invariant.** The mode only chooses among a shard's replicas. A pinned leader and the leader zone override it.

use super::{ClusterMap, ShardRow, layout::LayoutOptions};
use kvorum_api::{KeyspaceId, LeaderMode, PlacementRange, ShardId};
use kvorum_storage::tagged;

/// A change of what decides a leader's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderCommand {
    /// Lets the balancer move the shard's leader again.
    Unpin(ShardId),
    /// Sets [`LayoutOptions::is_spread_by_load`], unless the keyspace has left [`LeaderMode::Auto`].
    SetSpread { keyspace: KeyspaceId, is_spread: bool },
}

tagged!(LeaderCommand { 1 => Unpin { 0: shard }, 2 => SetSpread { keyspace, is_spread } });

impl LayoutOptions {
    /// Whether the keyspace's leaders belong together at present.
    #[must_use]
    pub fn keeps_leaders_together(&self) -> bool {
        self.leaders != LeaderMode::Spread && !self.is_spread_by_load
    }

    /// Whether the leader of the shard with this range is gathered, instead of balanced by count. Under `Auto` a
    /// keyspace's only shard is not: it would gain nothing, and be woken and moved whenever its node fails.
    #[must_use]
    pub fn gathers_leader_of(&self, range: &PlacementRange) -> bool {
        self.keeps_leaders_together() && (self.leaders == LeaderMode::Together || *range != PlacementRange::all())
    }
}

impl ClusterMap {
    /// As [`LayoutOptions::gathers_leader_of`].
    #[must_use]
    pub fn gathers_leader_of(&self, shard: &ShardRow) -> bool {
        self.keyspaces.get(&shard.keyspace).is_some_and(|row| row.options.layout.gathers_leader_of(&shard.range))
    }

    /// As [`LayoutOptions::keeps_leaders_together`]; false for an unknown keyspace.
    #[must_use]
    pub fn keeps_leaders_together(&self, keyspace: KeyspaceId) -> bool {
        self.keyspaces.get(&keyspace).is_some_and(|row| row.options.layout.keeps_leaders_together())
    }
}
