//! Data residency in transactions: keeps the values of a region out of a primary that lies outside it.
//!
//! The primary logs the results of the other shards, to answer a repeated request. Of a pinned key it gets only the
//! version. The pinned shard stores its results itself when it prepares, under a request id that is made of the
//! attempt's id. A repeated request learns that id from the primary, and recalls them.
//!
//! **Invariant.** A result is left out only if its shard has stored it, and is marked as [`Previous::VersionOnly`].

use super::parts::Parts;
use crate::metadata::{ClusterMap, Region};
use bytes::Bytes;
use kvorum_api::{ShardId, Version};
use kvorum_storage::{
    RequestId,
    command::Previous,
    txn::{Note, Part, Step, TxnId, Verdict},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Whether a shard is pinned to zones that the region allows.
pub(super) fn is_within(map: &ClusterMap, shard: ShardId, region: &Region) -> bool {
    map.region_of(shard).is_some_and(|own| own.is_within(region))
}

/// The first request id of a client that is as unique as `id`.
pub(super) fn request_id_of(id: TxnId) -> RequestId {
    let Version { stamp, actor } = id.0;
    let client = u128::from(stamp.0) << 64 | u128::from(actor.node.0 << 32 ^ actor.start.0);
    RequestId { client, sequence: 1, first_sent: stamp, lowest_unanswered: 1 }
}

/// The placement keys of a part, each with the number of its operation.
pub(super) fn keys_of(part: &Part) -> impl Iterator<Item = (u32, &Bytes)> {
    part.steps.iter().filter_map(|(at, step)| Some((*at, step.data_key()?)))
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
                numbers.extend(keys_of(&parts[&shard]).map(|(at, _)| at));
            }
        }
        PinnedOperations(numbers)
    }

    /// The part as the attempt `id` prepares it. A pinned one has a note, which makes its shard store the results.
    pub(super) fn part_to_prepare(&self, part: &Part, id: TxnId) -> Part {
        let mut prepared = part.clone();
        if let Some((at, key)) = keys_of(part).next()
            && self.0.contains(&at)
        {
            let note = Note { key: key.clone(), request: request_id_of(id), body: Bytes::new() };
            prepared.steps.push((at, Step::Note(Arc::new(note))));
        }
        prepared
    }

    /// Removes their values from the verdict of a transaction that writes, which has no scans.
    pub(super) fn strip(&self, verdict: &mut Verdict) {
        match verdict {
            Ok(results) => {
                for result in results.iter_mut().filter(|result| self.0.contains(&result.at)) {
                    strip_value(&mut result.found);
                    if result.number.take().is_some() {
                        result.found = Previous::VersionOnly(Version::default());
                    }
                }
            }
            Err(failure) if self.0.contains(&failure.at) => strip_value(&mut failure.found),
            Err(_) => {}
        }
    }
}

fn strip_value(found: &mut Previous) {
    if let Previous::Found(entry) = found {
        *found = Previous::VersionOnly(entry.version);
    }
}

/// The operations whose results may have been stripped. The map cannot tell, since regions change.
pub(super) fn incomplete_operations(verdict: &Verdict) -> BTreeSet<u32> {
    let lacks_value = |found: &Previous| matches!(found, Previous::VersionOnly(_));
    match verdict {
        Ok(results) => results.iter().filter(|result| lacks_value(&result.found)).map(|result| result.at).collect(),
        Err(failure) if lacks_value(&failure.found) => BTreeSet::from([failure.at]),
        Err(_) => BTreeSet::new(),
    }
}

/// Puts the results that a pinned shard has kept back into the primary's verdict of the same attempt.
pub(super) fn restore(stored: &mut Verdict, kept: Verdict) {
    match (stored, kept) {
        (Ok(results), Ok(kept)) => {
            let mut kept: BTreeMap<u32, _> = kept.into_iter().map(|result| (result.at, result)).collect();
            for result in results {
                if let Some(whole) = kept.remove(&result.at) {
                    *result = whole;
                }
            }
        }
        (Err(failure), Err(kept)) if failure.at == kept.at => *failure = kept,
        _ => {}
    }
}
