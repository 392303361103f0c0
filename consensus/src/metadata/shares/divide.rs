//! Divides a limit among shards by their use. A pure function, which takes one step at a time:
//!
//! ```text
//!   the shares exceed the limit   ─▶ settle:   each shard gets what it holds, and a part of the spare room
//!   no shard wants room           ─▶ nothing
//!   some room is in no share      ─▶ grant it to the shards that want room
//!   the keyspace is full          ─▶ lower the shares of the shards with the oldest rows, which remove those
//!   otherwise                     ─▶ reclaim:  lower the shares that have much unused room
//! ```
//!
//! The caller takes the next step once every shard has applied the last.
//!
//! **Invariant.** New shares are positive and sum to at most the limit. Except in settling, a shard gains only room
//! that no other shard has in its share or uses.

use kvorum_storage::cp_shard::fill::ShardFill;

/// A keyspace or a shard is full once less than this fraction is free. Removing old rows frees twice as much.
const FULL_DIVISOR: u64 = 32;

/// Waiting writes count for at most this fraction of the limit when rows are removed for them.
const WANTED_DIVISOR: u64 = 8;

/// A shard does not give up this fraction of an equal share, so that it takes writes while shares cannot move.
const FLOOR_DIVISOR: u64 = 16;

/// Rows count as older than a shard's only by this fraction of its range of ages, or by [`MARGIN_MS_MAX`]. Otherwise
/// evenly loaded shards would trade room for ever.
const MARGIN_DIVISOR: u64 = 4;
const MARGIN_MS_MAX: u64 = 60_000;

/// The next shares of `limit` bytes, in the order of `shards`, if there is a change to make.
pub(crate) fn divide(limit: u64, shards: &[ShardFill]) -> Option<Vec<u64>> {
    let equal = limit.checked_div(shards.len() as u64).filter(|equal| *equal > 0)?;
    let division = Division { limit, floor: (equal / FLOOR_DIVISOR).max(1), shards };
    if shards.iter().map(|shard| u128::from(shard.share)).sum::<u128>() > u128::from(limit) {
        return Some(division.settle());
    }
    let shares = division.follow_demand()?;
    if shards.iter().zip(&shares).all(|(shard, share)| shard.share == *share) { None } else { Some(shares) }
}

struct Division<'a> {
    limit: u64,
    floor: u64,
    shards: &'a [ShardFill],
}

impl Division<'_> {
    fn each(&self, value: impl Fn(&ShardFill) -> u64) -> Vec<u64> {
        self.shards.iter().map(value).collect()
    }

    fn settle(&self) -> Vec<u64> {
        let held = self.each(|shard| shard.used.max(1));
        if sum(&held) <= self.limit {
            return self.targets(&held);
        }
        let held = self.each(|shard| shard.used.max(self.floor));
        let removed = self.oldest_bytes(sum(&held) - self.limit, u64::MAX);
        let above_floor: Vec<u64> = held.iter().zip(removed).map(|(held, gone)| held - gone - self.floor).collect();
        let rest = self.limit - self.floor * self.shards.len() as u64;
        add(&self.each(|_| self.floor), &spread(rest, &above_floor))
    }

    fn follow_demand(&self) -> Option<Vec<u64>> {
        let wanted = sum(&self.each(|shard| shard.wanted));
        if wanted == 0 {
            return None;
        }
        let held = self.each(|shard| shard.used.max(shard.share.min(self.floor)));
        let targets = self.targets(&held);
        if let Some(shares) = self.grant(&targets) {
            return Some(shares);
        }
        let reserve = self.limit / FULL_DIVISOR;
        let needed = sum(&[sum(&held), wanted.min(self.limit / WANTED_DIVISOR), reserve]);
        if needed > self.limit {
            if let Some(shares) = self.remove_oldest(needed - self.limit + reserve) {
                return Some(shares);
            }
            // The last spare bytes move only to avoid a refusal.
            if !self.shards.iter().any(is_starved) || sum(&held).saturating_add(wanted) > self.limit {
                return None;
            }
        }
        self.reclaim(&targets)
    }

    /// What each shard holds and wants. Half of the rest is divided equally, and half goes where growth is likely.
    ///
    /// Small requests come first, and one that does not fit gets only such a part, so it cannot starve the others.
    fn targets(&self, held: &[u64]) -> Vec<u64> {
        let mut rest = self.limit.saturating_sub(sum(held));
        let mut served = self.each(|shard| shard.wanted);
        let growth = if sum(&served) > 0 { self.each(|shard| shard.wanted.min(1)) } else { held.to_vec() };
        let mut ascending: Vec<&mut u64> = served.iter_mut().collect();
        ascending.sort();
        for bytes in ascending {
            match rest.checked_sub(*bytes) {
                Some(left) => rest = left,
                None => *bytes = 0,
            }
        }
        let headroom = add(&spread(rest / 2, &self.each(|_| 1)), &spread(rest - rest / 2, &growth));
        add(&add(held, &served), &headroom)
    }

    fn grant(&self, targets: &[u64]) -> Option<Vec<u64>> {
        let taken = self.each(|shard| shard.share.max(shard.used));
        let unassigned = self.limit.saturating_sub(sum(&taken));
        let mut deficits = Vec::with_capacity(targets.len());
        for (shard, target) in self.shards.iter().zip(targets) {
            deficits.push(if shard.wanted > 0 { target.saturating_sub(shard.share) } else { 0 });
        }
        if unassigned == 0 || sum(&deficits) == 0 { None } else { Some(add(&taken, &spread(unassigned, &deficits))) }
    }

    /// Only if that lets a write fit or doubles a shard's free room, because each step changes the cluster map.
    fn reclaim(&self, targets: &[u64]) -> Option<Vec<u64>> {
        let mut is_useful = false;
        let mut shares = Vec::with_capacity(targets.len());
        for (shard, target) in self.shards.iter().zip(targets) {
            let lets_fit = (free(shard) + 1..=target.saturating_sub(shard.used)).contains(&shard.wanted);
            is_useful |= lets_fit || (shard.wanted > 0 && target.saturating_sub(shard.share) > free(shard));
            shares.push(shard.share.min(*target));
        }
        is_useful.then_some(shares)
    }

    /// Frees up to `bytes` of rows that are older than those which a full shard would remove itself.
    fn remove_oldest(&self, bytes: u64) -> Option<Vec<u64>> {
        let wanting = self.shards.iter().filter(|shard| (1..=self.limit).contains(&shard.wanted));
        let full = wanting.filter(|shard| free(shard) < shard.wanted.saturating_add(shard.share / FULL_DIVISOR));
        let removed = self.oldest_bytes(bytes, full.map(horizon_ms).max()?);
        if sum(&removed) < bytes.min(self.floor) {
            return None;
        }
        let mut shares = Vec::with_capacity(removed.len());
        for (shard, gone) in self.shards.iter().zip(removed) {
            shares.push(if gone > 0 { shard.share.min(shard.used - gone) } else { shard.share });
        }
        Some(shares)
    }

    /// Each shard's part of the oldest `bytes` before `until_ms`, by a binary search for the time that has as many.
    fn oldest_bytes(&self, bytes: u64, until_ms: u64) -> Vec<u64> {
        let before = |time_ms: u64| self.each(|shard| self.bytes_before(shard, time_ms));
        let mut low_ms = 0;
        let mut high_ms = until_ms;
        while low_ms < high_ms {
            let middle_ms = u64::midpoint(low_ms, high_ms);
            if sum(&before(middle_ms)) >= bytes {
                high_ms = middle_ms;
            } else {
                low_ms = middle_ms + 1;
            }
        }
        let found = before(high_ms);
        spread(bytes.min(sum(&found)), &found)
    }

    /// Assumes that a shard's rows are spread evenly over its range of ages.
    fn bytes_before(&self, shard: &ShardFill, time_ms: u64) -> u64 {
        let Some(ages) = shard.ages.filter(|_| !is_starved(shard)) else { return 0 };
        let whole_ms = u128::from(ages.newest_ms.saturating_sub(ages.oldest_ms)) + 1;
        let part_ms = u128::from(time_ms.saturating_sub(ages.oldest_ms)).min(whole_ms);
        (u128::from(shard.used.saturating_sub(self.floor)) * part_ms / whole_ms) as u64
    }
}

fn free(shard: &ShardFill) -> u64 {
    shard.share.saturating_sub(shard.used)
}

/// Whether it cannot make room for its writes by itself.
fn is_starved(shard: &ShardFill) -> bool {
    shard.wanted > if shard.ages.is_some() { shard.share } else { free(shard) }
}

/// Other shards' rows before this time should go before the shard's own.
fn horizon_ms(shard: &ShardFill) -> u64 {
    let Some(ages) = shard.ages.filter(|_| !is_starved(shard)) else { return u64::MAX };
    let margin_ms = ages.newest_ms.saturating_sub(ages.oldest_ms) / MARGIN_DIVISOR;
    ages.oldest_ms.saturating_sub(margin_ms.min(MARGIN_MS_MAX))
}

fn sum(values: &[u64]) -> u64 {
    values.iter().copied().fold(0, u64::saturating_add)
}

fn add(left: &[u64], right: &[u64]) -> Vec<u64> {
    left.iter().zip(right).map(|(left, right)| left + right).collect()
}

/// Splits `bytes` in proportion to `weights`, without a remainder unless all are 0.
pub(crate) fn spread(mut bytes: u64, weights: &[u64]) -> Vec<u64> {
    let mut weight_left: u128 = weights.iter().copied().map(u128::from).sum();
    let mut parts = Vec::with_capacity(weights.len());
    for weight in weights.iter().copied().map(u128::from) {
        let part = (u128::from(bytes) * weight).checked_div(weight_left).unwrap_or(0) as u64;
        parts.push(part);
        bytes -= part;
        weight_left -= weight;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::cp_shard::fill::AgeRange;
    use proptest::prelude::*;

    fn fill(share: u64, used: u64, wanted: u64, oldest_ms: Option<u64>) -> ShardFill {
        let ages = oldest_ms.map(|oldest_ms| AgeRange { oldest_ms, newest_ms: oldest_ms + 1_000 });
        ShardFill { share, used, wanted, ages, ..ShardFill::default() }
    }

    /// Takes steps until there is none, and checks the invariant at each.
    fn converge(limit: u64, mut shards: Vec<ShardFill>) -> Vec<ShardFill> {
        for _ in 0..64 {
            let Some(shares) = divide(limit, &shards) else { return shards };
            assert!(sum(&shares) <= limit && !shares.contains(&0), "{shares:?}");
            let is_settled = shards.iter().map(|it| it.share).sum::<u64>() <= limit;
            let before: u64 = shards.iter().map(|it| it.share.max(it.used)).sum();
            let during: u64 = shards.iter().zip(&shares).map(|(it, new)| it.share.max(it.used).max(*new)).sum();
            assert!(!is_settled || during <= limit.max(before), "{shards:?} {shares:?}");
            for (shard, share) in shards.iter_mut().zip(shares) {
                shard.share = share;
                if shard.ages.is_some() {
                    shard.used = shard.used.min(share);
                }
            }
        }
        panic!("the shares keep moving: {shards:?}");
    }

    #[test]
    fn room_at_the_limit_comes_from_the_oldest_rows() {
        let full = |wanted, oldest_ms| fill(10_000, 10_000, wanted, Some(oldest_ms));
        let after = converge(30_000, vec![full(0, 3_000), full(0, 1_000), full(100, 5_000)]);
        assert_eq!([after[0].used, after[2].used], [10_000, 10_000]);
        assert!(after[1].used > 7_000 && free(&after[2]) > 1_000, "{after:?}");
        assert_eq!(divide(20_000, &[full(100, 1_000), full(0, 5_000)]), None, "its own rows are the oldest");
        assert_eq!(divide(20_000, &[full(100, 1_000), full(100, 1_100)]), None, "they are about as old");
        assert_eq!(divide(20_000, &[full(0, 1_000), full(30_000, 5_000)]), None, "the write can never fit");
    }

    #[test]
    fn queue_gets_room_from_a_full_cache() {
        let after = converge(20_000, vec![fill(10_000, 10_000, 100, None), fill(10_000, 10_000, 100, Some(1))]);
        assert!(free(&after[0]) >= 100, "{after:?}");
    }

    #[test]
    fn write_that_cannot_fit_leaves_room_to_the_others() {
        let after = converge(30_000, [0, 500, 900_000].map(|wanted| fill(10_000, 3_000, wanted, Some(1))).into());
        assert!(after.iter().all(|shard| shard.used == 3_000 && free(shard) > 3_000), "{after:?}");
    }

    fn any_shards() -> impl Strategy<Value = Vec<ShardFill>> {
        let wanted = prop_oneof![Just(0_u64), Just(1_u64), 1..20_000_u64];
        let shard = (1..100_000_u64, 0..=100_u64, wanted, proptest::option::of(0..5_000_u64));
        let shard = shard.prop_map(|(share, percent, wanted, age)| fill(share, share * percent / 100, wanted, age));
        proptest::collection::vec(shard, 1..12)
    }

    proptest! {
        #[test]
        fn shares_keep_the_limit_and_come_to_rest(shards in any_shards(), limit in 4_096..1_000_000_u64) {
            converge(limit, shards);
        }

        #[test]
        fn well_below_the_limit_all_writes_fit_and_no_row_goes(shards in any_shards()) {
            let limit = 4_096 + shards.iter().map(|it| it.used + it.wanted).sum::<u64>() * 8 / 7;
            for (after, before) in converge(limit, shards.clone()).iter().zip(&shards) {
                prop_assert_eq!(after.used, before.used);
                prop_assert!(free(after) >= before.wanted);
            }
        }

        #[test]
        fn idle_rows_that_just_fit_stay_and_take_one_step(shards in any_shards()) {
            let limit: u64 = shards.iter().map(|it| it.used + 1).sum();
            let mut shards: Vec<_> = shards.iter().map(|it| ShardFill { share: limit + 1, wanted: 0, ..*it }).collect();
            let shares = divide(limit, &shards).unwrap();
            for (shard, share) in shards.iter_mut().zip(shares) {
                prop_assert!(share >= shard.used);
                shard.share = share;
            }
            prop_assert!(divide(limit, &shards).is_none());
        }
    }
}
