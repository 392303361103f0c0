//! Data residency in transactions: keeps the values of a region out of a primary that lies outside it.
//!
//! The primary logs the results of the other shards, to answer a repeated request. Of a pinned key it gets only the
//! version. The first reply is whole, because the coordinator has the results in memory.
//!
//! **Invariant.** A value or number that is left out is marked as [`Previous::VersionOnly`], never just missing.

use super::parts::Parts;
use crate::metadata::{ClusterMap, Region};
use kvorum_api::{ShardId, Version};
use kvorum_storage::{command::Previous, txn::Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a shard is pinned to zones that the region allows.
pub(super) fn is_within(map: &ClusterMap, shard: ShardId, region: &Region) -> bool {
    map.region_of(shard).is_some_and(|own| own.zones.iter().all(|zone| region.has_zone(zone)))
}

/// The numbers of the operations whose values the primary must not store.
#[derive(Default)]
pub(super) struct PinnedOperations(BTreeSet<u32>);

impl PinnedOperations {
    pub(super) fn of(map: &ClusterMap, parts: &Parts, primary: ShardId) -> Self {
        let mut numbers = BTreeSet::new();
        for shard in parts.shards().into_iter().filter(|shard| *shard != primary) {
            let Some(region) = map.region_of(shard) else { continue };
            // After a change of regions, the primary's replicas may still be on their way.
            let is_placed = map.replicas_of(primary).iter().all(|replica| region.has_zone(map.zone_of(replica.node)));
            if !is_placed || !is_within(map, primary, region) {
                numbers.extend(parts[&shard].steps.iter().map(|(at, _)| *at));
            }
        }
        PinnedOperations(numbers)
    }

    /// Removes their values from the verdict of a transaction that writes, which has no scans.
    pub(super) fn strip(&self, verdict: &mut Verdict) {
        for result in verdict.iter_mut().flatten().filter(|result| self.0.contains(&result.at)) {
            if result.number.take().is_some() {
                // The default version stands for the commit's.
                result.found = Previous::VersionOnly(Version::default());
            }
        }
        for found in self.found_in(verdict).into_values() {
            if let Previous::Found(entry) = found {
                *found = Previous::VersionOnly(entry.version);
            }
        }
    }

    /// Puts back into a stored verdict the values that a repeated request has read again, with the same versions.
    pub(super) fn restore(&self, stored: &mut Verdict, mut fresh: Verdict) {
        let mut fresh = self.found_in(&mut fresh);
        for (at, found) in self.found_in(stored) {
            if let Some(Previous::Found(entry)) = fresh.remove(&at)
                && entry.version != Version::default()
                && *found == Previous::VersionOnly(entry.version)
            {
                *found = Previous::Found(entry.clone());
            }
        }
    }

    /// What each of them has found. Only one step of an operation returns an entry.
    fn found_in<'a>(&self, verdict: &'a mut Verdict) -> BTreeMap<u32, &'a mut Previous> {
        match verdict {
            Ok(results) => {
                let pinned = results.iter_mut().filter(|result| self.0.contains(&result.at));
                pinned.map(|result| (result.at, &mut result.found)).collect()
            }
            Err(failure) if self.0.contains(&failure.at) => BTreeMap::from([(failure.at, &mut failure.found)]),
            Err(_) => BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;
    use kvorum_storage::{Entry, txn::StepResult};

    fn version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), ..Version::default() }
    }

    fn entry(stamp: u64) -> Previous {
        Previous::Found(Entry::plain(version(stamp), Some("v".into()), None))
    }

    fn results(found: [Previous; 4]) -> Vec<StepResult> {
        let result = |(at, found)| StepResult { at, found, number: None, rows: Vec::new(), pages: Vec::new() };
        (0u32..).zip(found).map(result).collect()
    }

    #[test]
    fn repeat_gets_back_only_the_pinned_values_that_are_unchanged() {
        let pinned = PinnedOperations(BTreeSet::from([0, 1, 2]));
        let bare = |stamp| Previous::VersionOnly(version(stamp));
        let mut stored = Ok(results([entry(5), entry(6), entry(0), entry(7)]));
        pinned.strip(&mut stored);
        assert_eq!(stored, Ok(results([bare(5), bare(6), bare(0), entry(7)])));
        pinned.restore(&mut stored, Ok(results([entry(5), entry(9), entry(0), entry(9)])));
        assert_eq!(stored, Ok(results([entry(5), bare(6), bare(0), entry(7)])));
    }
}
