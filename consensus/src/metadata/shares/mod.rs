//! The shards' shares of a keyspace's bound and of its history limit, as the cluster map records them.
//!
//! **Invariant.** The shares sum to at most the limit, except after a split or a new or lower limit. The map does not
//! know where the rows are then, so it leaves the limit *overcommitted*, which makes the metadata leader divide it.

pub(crate) mod divide;

use super::{
    ClusterMap, KeyspaceRow, MetadataCommand, ShardRow, ShardStage,
    model::layout::{HASH_POSITIONS, hash_positions},
};
use crate::shared::demand::Limit;
use kvorum_api::ShardId;
use std::collections::BTreeMap;

pub(crate) type Shares = BTreeMap<ShardId, u64>;

/// A split's child counts half of its parent's history, and up to this much more from rounding.
const HISTORY_ROUNDING_BYTES: u64 = 32;

/// One limit of one keyspace.
#[derive(Clone, Copy)]
pub(crate) struct SharedLimit<'a> {
    map: &'a ClusterMap,
    row: &'a KeyspaceRow,
    limit: Limit,
    /// 0 = none.
    pub(crate) bytes: u64,
    pub(crate) changed_ms: u64,
    /// Empty while all shards have their default share.
    recorded: &'a Shares,
}

impl<'a> SharedLimit<'a> {
    pub(crate) fn of(map: &'a ClusterMap, row: &'a KeyspaceRow, limit: Limit) -> Self {
        let options = &row.options;
        let (bytes, changed_ms, recorded) = match limit {
            Limit::Bound => (options.bound.bytes_max, options.bound.changed_ms, &options.bound_shares),
            Limit::History => (options.history.shared_bytes(), options.history.changed_ms, &options.history_shares),
        };
        SharedLimit { map, row, limit, bytes, changed_ms, recorded }
    }

    pub(crate) fn is_overcommitted(&self) -> bool {
        total(self.recorded) > u128::from(self.bytes)
    }

    /// 0 if there is no limit.
    pub(crate) fn share_of(&self, shard: &ShardRow) -> u64 {
        if self.bytes == 0 {
            return 0;
        }
        let owner = match shard.parent {
            Some(parent) if shard.stage == ShardStage::Pending => parent,
            Some(_) | None => shard.shard,
        };
        self.recorded.get(&owner).copied().unwrap_or_else(|| self.default_share(shard))
    }

    /// An equal part, unless splits have left hash shards of unequal width. It rounds as released builds do.
    fn default_share(&self, shard: &ShardRow) -> u64 {
        let (own, whole) = if self.row.sharding.is_hashed() && self.map.has_splits(self.row.id) {
            (hash_positions(&shard.range).len() as u128, u128::from(HASH_POSITIONS))
        } else {
            (1, self.map.shard_count(self.row.id).max(1) as u128)
        };
        let scaled = u128::from(self.bytes) * own;
        match self.limit {
            Limit::Bound => ((scaled / whole) as u64).max(1),
            Limit::History => scaled.div_ceil(whole) as u64,
        }
    }

    fn all_shares(&self) -> Shares {
        self.map.shards_of(self.row.id).iter().map(|shard| (shard.shard, self.share_of(shard))).collect()
    }

    /// The shares to record when the limit becomes `bytes`.
    pub(super) fn resized(&self, bytes: u64, now_ms: u64) -> Shares {
        let count = self.map.shard_count(self.row.id) as u64;
        // A keyspace that is created with its limit has no rows.
        if count < 2 || bytes < count || (self.bytes == 0 && self.row.created_ms == now_ms) {
            return Shares::new();
        }
        if self.bytes == 0 || bytes < self.bytes {
            let mut shares = self.all_shares();
            for share in shares.values_mut() {
                *share = if self.bytes == 0 { bytes } else { bytes.min(*share) };
            }
            return shares;
        }
        // In proportion, so that raising the limit takes nothing from any shard.
        let mut shares = self.recorded.clone();
        for share in shares.values_mut() {
            let scaled = u128::from(*share) * u128::from(bytes) / u128::from(self.bytes);
            *share = u64::try_from(scaled).unwrap_or(u64::MAX).max(1);
        }
        shares
    }

    /// The shares to record for the seal of `parent`. The other shards keep theirs.
    fn after_split(&self, parent: &ShardRow) -> Shares {
        // Shares of history need a row format that the release of a map below the minimum version cannot read.
        if self.bytes == 0 || (self.limit == Limit::History && self.map.is_below_minimum_version()) {
            return Shares::new();
        }
        let mut shares = self.all_shares();
        // With the room that no shard has, the sum exceeds the limit, so a division is certain to follow.
        let unassigned = shares.values().fold(self.bytes, |left, share| left.saturating_sub(*share));
        if let Some(share) = shares.remove(&parent.shard) {
            let inherited = match self.limit {
                Limit::Bound => share + unassigned,
                Limit::History => (share + unassigned) / 2 + HISTORY_ROUNDING_BYTES,
            };
            shares.extend(parent.children.into_iter().flatten().map(|child| (child, inherited)));
        }
        shares
    }

    /// The command that records `shares`, unless the limit or its shares change first.
    pub(crate) fn command(&self, shares: Shares) -> MetadataCommand {
        let keyspace = self.row.id;
        match self.limit {
            Limit::Bound => MetadataCommand::ShareBound { keyspace, changed_ms: self.changed_ms, shares },
            Limit::History => MetadataCommand::ShareHistory { keyspace, changed_ms: self.changed_ms, shares },
        }
    }
}

pub(super) fn total(shares: &Shares) -> u128 {
    shares.values().map(|share| u128::from(*share)).sum()
}

/// The keyspace's row after the seal of `parent`, which still serves in `map`.
pub(super) fn pass_on(map: &ClusterMap, row: &KeyspaceRow, parent: &ShardRow) -> KeyspaceRow {
    let mut changed = row.clone();
    let bound = SharedLimit::of(map, row, Limit::Bound);
    changed.options.bound_shares = bound.after_split(parent);
    // The bound's `changed_ms` stays. The children limit their growth until their bound is newer than the parent's, so
    // only the final shares may be newer.
    let history = SharedLimit::of(map, row, Limit::History);
    changed.options.history_shares = history.after_split(parent);
    if history.bytes > 0 {
        changed.options.history.changed_ms += 1;
    }
    changed
}
