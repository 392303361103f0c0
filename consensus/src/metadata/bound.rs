//! A keyspace's bound and default time to live, and how its shards share the bound.
//!
//! Shares are equal at first. Hashing fills shards by their width, so theirs follow it. Ranges fill unevenly, so
//! [`divide`] moves room to the shards that need it, by max-min fairness.
//!
//! **Invariant.** The shares sum to at most the bound, and a shard is given only room that no other shard still uses.
//! The exception lasts from the split of a range to the next [`divide`]: both halves have their parent's share, because
//! the map does not know which of them has the rows. Until then they limit their own growth.

use super::{
    ClusterMap, KeyspaceRow, ShardRow, ShardStage,
    model::layout::{HASH_POSITIONS, hash_positions},
    plan::keyspace_spec::invalid,
};
use kvorum_api::{AdminError, Feature, Mode, Sharding, bound};
use kvorum_storage::{bounds::BoundSettings, record};
use std::collections::BTreeMap;

/// The limit in bytes and the default time to live of a CP keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoundOptions {
    /// For one copy of all its shards; 0 = none.
    pub bytes_max: u64,
    /// 0 = not set.
    pub default_ttl_ms: u64,
    /// When it or the shares last changed, in Unix milliseconds. It only grows, so that a shard can tell a leader's
    /// outdated map.
    pub changed_ms: u64,
}

record!(BoundOptions { bytes_max, default_ttl_ms, changed_ms });

impl BoundOptions {
    /// Whether the keyspace has a bound or a default time to live.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.bytes_max > 0 || self.default_ttl_ms > 0
    }

    /// The default time to live in force; 0 = none. A bound needs one, since only rows that expire are evicted.
    #[must_use]
    pub fn ttl_ms(&self) -> u64 {
        if self.default_ttl_ms == 0 && self.bytes_max > 0 { bound::TTL_MS_DEFAULT } else { self.default_ttl_ms }
    }

    /// These options after a change. `None` keeps a value.
    #[must_use]
    pub fn with(self, bytes_max: Option<u64>, default_ttl_ms: Option<u64>) -> Self {
        BoundOptions {
            bytes_max: bytes_max.unwrap_or(self.bytes_max),
            default_ttl_ms: default_ttl_ms.unwrap_or(self.default_ttl_ms),
            ..self
        }
    }
}

/// Checks that a keyspace can have these options.
///
/// # Errors
/// The mode is AP, the upgrade is not finalized, or a value is out of range.
pub fn check_bound(map: &ClusterMap, row: &KeyspaceRow, options: BoundOptions) -> Result<(), AdminError> {
    let field = if options.bytes_max == 0 && options.default_ttl_ms > 0 { "default_ttl" } else { "max_bytes" };
    if row.mode == Mode::Ap {
        return Err(invalid(field, bound::NEEDS_CP));
    }
    map.require(Feature::Bounds).map_err(|it| it.invalid(field))?;
    if let Some(problem) = bound::size_problem(options.bytes_max, map.shard_count(row.id)) {
        return Err(invalid("max_bytes", problem));
    }
    match bound::ttl_problem(options.default_ttl_ms) {
        Some(problem) => Err(invalid("default_ttl", problem)),
        None => Ok(()),
    }
}

/// The fraction of a keyspace's limit that one shard gets by default.
#[derive(Clone, Copy)]
pub(super) struct Part {
    own: u128,
    whole: u128,
}

impl Part {
    /// Equal parts, unless splits have left hash shards of unequal width.
    pub(super) fn of(map: &ClusterMap, row: &KeyspaceRow, shard: &ShardRow) -> Self {
        if row.sharding == Sharding::Hash && map.has_splits(row.id) {
            return Part { own: hash_positions(&shard.range).len() as u128, whole: u128::from(HASH_POSITIONS) };
        }
        Part { own: 1, whole: map.shard_count(row.id).max(1) as u128 }
    }

    fn rounded_down(self, bytes: u64) -> u64 {
        (u128::from(bytes) * self.own / self.whole) as u64
    }

    pub(super) fn rounded_up(self, bytes: u64) -> u64 {
        (u128::from(bytes) * self.own).div_ceil(self.whole) as u64
    }
}

/// One shard's settings. A keyspace that was never configured leaves them as before version 5.
pub(super) fn shard_settings(map: &ClusterMap, row: &KeyspaceRow, shard: &ShardRow) -> BoundSettings {
    let options = row.options.bound;
    let bytes_max = if options.bytes_max == 0 { 0 } else { share_of(map, row, shard) };
    BoundSettings { bytes_max, default_ttl_ms: options.ttl_ms(), changed_ms: options.changed_ms }
}

fn share_of(map: &ClusterMap, row: &KeyspaceRow, shard: &ShardRow) -> u64 {
    let owner = match shard.parent {
        Some(parent) if shard.stage == ShardStage::Pending => parent,
        Some(_) | None => shard.shard,
    };
    match row.options.bound_shares.get(&owner) {
        Some(share) => *share,
        // 0 would mean no bound.
        None => Part::of(map, row, shard).rounded_down(row.options.bound.bytes_max).max(1),
    }
}

/// Changes the shares in `row` for the seal of `parent`, which still serves in `map`. The other shards keep theirs.
///
/// The children limit their growth until their settings are newer than the parent's, so only final shares are newer.
pub(super) fn pass_share_on(map: &ClusterMap, row: &mut KeyspaceRow, parent: &ShardRow) {
    if row.options.bound.bytes_max == 0 {
        return;
    }
    if row.sharding == Sharding::Hash {
        row.options.bound.changed_ms += 1;
        row.options.bound_shares.clear();
        return;
    }
    let mut shares = BTreeMap::new();
    for shard in map.shards_of(row.id) {
        shares.insert(shard.shard, share_of(map, row, shard));
    }
    // With the room that no shard has, the sum exceeds the bound, so a division is certain to follow.
    let unassigned = shares.values().fold(row.options.bound.bytes_max, |left, share| left.saturating_sub(*share));
    if let Some(share) = shares.remove(&parent.shard) {
        shares.extend(parent.children.into_iter().flatten().map(|child| (child, share + unassigned)));
    }
    row.options.bound_shares = shares;
}

/// A shard's share of the bound, and the bytes that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardFill {
    pub share: u64,
    pub used: u64,
}

/// New shares of `bytes_max`, in the order of `shards`, if one of them needs more and there is a change to make, or if
/// a split has left them above the bound.
///
/// A shard keeps a quarter of an equal share, and room for two of the largest values as far as an equal share has it.
#[must_use]
pub fn divide(bytes_max: u64, value_bytes_max: u64, shards: &[ShardFill]) -> Option<Vec<u64>> {
    let equal = bytes_max.checked_div(shards.len() as u64)?;
    let floor = (2 * value_bytes_max).clamp(equal / 4, equal);
    let targets = fair_shares(bytes_max, floor, shards);
    let total: u128 = shards.iter().map(|shard| u128::from(shard.share)).sum();
    let mut needs_more = false;
    let mut free = bytes_max;
    for (shard, target) in shards.iter().zip(&targets) {
        let is_short = shard.share < floor || shard.used >= shard.share - shard.share / 4;
        // Small gains would change the map for ever.
        needs_more |= is_short && target.saturating_sub(shard.share) > shard.share / 8;
        free = free.saturating_sub(shard.share.min(*target).max(shard.used));
    }
    let mut shares = Vec::with_capacity(shards.len());
    for (shard, target) in shards.iter().zip(targets) {
        let held = shard.share.max(shard.used).min(target);
        let gain = (target - held).min(free);
        free -= gain;
        shares.push(held + gain);
    }
    let is_changed = shards.iter().zip(&shares).any(|(shard, share)| shard.share != *share);
    if (needs_more && is_changed) || total > u128::from(bytes_max) { Some(shares) } else { None }
}

/// Max-min fair shares, where each shard asks for twice what it holds. What is left is divided equally.
fn fair_shares(bytes_max: u64, floor: u64, shards: &[ShardFill]) -> Vec<u64> {
    let mut by_size: Vec<usize> = (0..shards.len()).collect();
    by_size.sort_by_key(|at| shards[*at].used);
    let mut shares = vec![0; shards.len()];
    let mut left = bytes_max;
    for (served, at) in by_size.into_iter().enumerate() {
        let demand = shards[at].used.saturating_mul(2).max(floor);
        shares[at] = demand.min(left / (shards.len() - served) as u64);
        left -= shares[at];
    }
    for share in &mut shares {
        *share += left / shards.len() as u64;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    fn divided(bytes_max: u64, shards: &[(u64, u64)]) -> Option<Vec<u64>> {
        let shards: Vec<_> = shards.iter().map(|(share, used)| ShardFill { share: *share, used: *used }).collect();
        divide(bytes_max, 1, &shards)
    }

    #[test]
    fn full_shard_gets_the_room_of_empty_ones() {
        assert_eq!(divided(800, &[(400, 400), (400, 0)]), Some(vec![700, 100]));
        assert_eq!(divided(800, &[(700, 700), (100, 0)]), None);
    }

    #[test]
    fn shares_stay_while_all_shards_have_room_or_all_are_full() {
        assert_eq!(divided(800, &[(400, 200), (400, 0)]), None);
        assert_eq!(divided(800, &[(400, 400), (400, 390)]), None);
    }

    #[test]
    fn shares_that_a_split_has_doubled_return_to_the_bound_and_follow_the_rows() {
        assert_eq!(divided(800, &[(800, 500), (800, 50)]), Some(vec![700, 100]));
        assert_eq!(divided(800, &[(800, 0), (800, 0)]), Some(vec![400, 400]));
    }

    #[test]
    fn full_cache_keeps_three_quarters_wherever_it_is_split() {
        for low in (0..=800).step_by(10) {
            let shares = divided(800, &[(800, low), (800, 800 - low)]).unwrap();
            let kept = shares[0].min(low) + shares[1].min(800 - low);
            assert!(kept >= 600 && shares[0] + shares[1] <= 800, "{low}: {shares:?}");
        }
    }

    #[test]
    fn room_is_given_only_after_it_was_freed() {
        assert_eq!(divided(800, &[(700, 700), (100, 100)]), Some(vec![600, 100]));
        assert_eq!(divided(800, &[(600, 700), (100, 100)]), None);
        assert_eq!(divided(800, &[(600, 600), (100, 100)]), Some(vec![600, 200]));
    }
}
