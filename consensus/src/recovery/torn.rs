//! Decides which transactions a recovery may leave half applied. Pure.
//!
//! No shard records which others a finished transaction involved. So a transaction is suspect if some shard has a part
//! of it, and a shard that lost its majority either is still in doubt about it, or has no trace of it and may lack
//! writes of that time.
//!
//! **Invariant.** A torn transaction is listed, counted as omitted, or has all its remaining parts in shards that are
//! named as unexamined. Whole ones may be listed too.

use super::{
    ShardAssessment, ShardRecoverability,
    traces::{ReplicaTraces, Trace},
};
use crate::metadata::{ClusterMap, KeyspaceRow, METADATA_SHARD, TornTransaction, TornTransactions};
use kvorum_api::{NodeId, ShardId};
use kvorum_storage::txn::TxnId;
use std::collections::{BTreeMap, BTreeSet};

/// Limits of the list, which every node keeps in its copy of the map.
const TRANSACTIONS_MAX: usize = 1_000;
const KEY_BYTES_MAX: usize = 64 << 10;
const SHARDS_MAX: usize = 8;

/// The data shards that lose writes, each with the logged time up to which it keeps all.
pub(super) fn damaged_shards(assessments: &[ShardAssessment]) -> BTreeMap<ShardId, u64> {
    let mut damaged = BTreeMap::new();
    for assessment in assessments.iter().filter(|assessment| assessment.shard != METADATA_SHARD) {
        if let Some((_, report)) = assessment.chosen() {
            damaged.insert(assessment.shard, report.written_ms);
        } else if assessment.recoverability == ShardRecoverability::NoSurvivor {
            damaged.insert(assessment.shard, 0);
        }
    }
    damaged
}

/// Lists the transactions that may be torn, newest first.
///
/// The traces of all replicas are first grouped by transaction; of a damaged shard only the chosen replica counts. Each
/// damaged shard has a time up to which it is whole. A shard whose traces do not reach back to the earliest such time
/// is named as unexamined. A transaction is listed if some damaged shard may lack its part.
///
/// `skew_ms` is how far the clocks of two leaders may differ.
pub(super) fn find(
    map: &ClusterMap,
    assessments: &[ShardAssessment],
    replies: &BTreeMap<NodeId, Vec<ReplicaTraces>>,
    skew_ms: u64,
) -> TornTransactions {
    let mut damaged = damaged_shards(assessments);
    let by_shard: BTreeMap<ShardId, &ShardAssessment> = assessments.iter().map(|it| (it.shard, it)).collect();
    let mut complete_from_ms = BTreeMap::new();
    let mut parts: BTreeMap<TxnId, BTreeMap<ShardId, &Trace>> = BTreeMap::new();
    for (node, replicas) in replies {
        for replica in replicas {
            let Some(assessment) = by_shard.get(&replica.shard) else { continue };
            // Of a damaged shard only the chosen replica remains.
            if let Some(whole_until_ms) = damaged.get_mut(&replica.shard) {
                if assessment.chosen().is_none_or(|(chosen, _)| chosen != *node) {
                    continue;
                }
                *whole_until_ms = replica.fresh_ms.max(*whole_until_ms);
            }
            let earliest_ms = complete_from_ms.entry(replica.shard).or_insert(u64::MAX);
            *earliest_ms = replica.complete_from_ms.min(*earliest_ms);
            for (id, trace) in &replica.traces {
                parts.entry(*id).or_default().insert(replica.shard, trace);
            }
        }
    }
    for whole_until_ms in damaged.values_mut() {
        *whole_until_ms = whole_until_ms.saturating_sub(skew_ms);
    }

    let since_ms = damaged.values().copied().min().unwrap_or(u64::MAX);
    let mut torn = TornTransactions::default();
    for assessment in assessments.iter().filter(|it| it.shard != METADATA_SHARD && !it.survivors.is_empty()) {
        if complete_from_ms.get(&assessment.shard).is_none_or(|from_ms| *from_ms > since_ms) {
            torn.unexamined.push(assessment.shard);
        }
    }
    let mut key_bytes = 0;
    // The newest are the most likely to be torn.
    for (id, parts) in parts.iter().rev() {
        let shards: Vec<ShardId> = shards_at_risk(map, parts, &damaged).take(SHARDS_MAX).collect();
        if shards.is_empty() {
            continue;
        }
        if torn.transactions.len() == TRANSACTIONS_MAX {
            torn.omitted += 1;
            continue;
        }
        let mut keys = BTreeSet::new();
        for (shard, trace) in parts {
            let Some(keyspace) = map.shards.get(shard).and_then(|row| map.keyspaces.get(&row.keyspace)) else {
                continue;
            };
            for key in &trace.keys {
                // The list is stored in every region.
                if keyspace.options.layout.region_of_key(key).is_some() {
                    continue;
                }
                key_bytes += key.len() + size_of::<ShardId>();
                if key_bytes <= KEY_BYTES_MAX {
                    keys.insert((*shard, keyspace.sharding.key(key)));
                }
            }
        }
        torn.transactions.push(TornTransaction { id: *id, shards, keys: keys.into_iter().collect() });
    }
    torn
}

/// The damaged shards that may lose their part of a transaction.
fn shards_at_risk(
    map: &ClusterMap,
    parts: &BTreeMap<ShardId, &Trace>,
    damaged: &BTreeMap<ShardId, u64>,
) -> impl Iterator<Item = ShardId> {
    let time_ms = parts.values().map(|trace| trace.time_ms).max().unwrap_or(0);
    let primary = parts.values().find_map(|trace| trace.primary);
    let order = move |shard: ShardId| {
        let rank = |keyspace| map.keyspaces.get(&keyspace).map(KeyspaceRow::lock_rank);
        (map.extent_of(shard).map(|(keyspace, range)| (rank(keyspace), &range.start)), shard)
    };
    let at_risk = damaged.iter().filter(move |(shard, whole_until_ms)| match parts.get(shard) {
        // The primary may have forgotten the decision, after an entry that is lost now.
        Some(trace) => trace.is_in_doubt,
        // The primary is the last of a transaction's shards.
        None => time_ms >= **whole_until_ms && primary.is_none_or(|primary| order(**shard) <= order(primary)),
    });
    at_risk.map(|(shard, _)| *shard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_shard_is_at_risk_if_in_doubt_or_without_a_trace_of_a_later_transaction() {
        let damaged = BTreeMap::from([(ShardId(2), 100)]);
        let applied =
            |time_ms, primary: Option<u64>| Trace { time_ms, primary: primary.map(ShardId), ..Trace::default() };
        let in_doubt = Trace { is_in_doubt: true, ..applied(5, Some(3)) };
        for (parts, is_at_risk) in [
            (vec![(3, applied(100, Some(3)))], true),
            (vec![(1, applied(100, None))], true),
            (vec![(2, in_doubt)], true),
            (vec![(3, applied(99, Some(3)))], false),
            (vec![(1, applied(100, Some(1)))], false),
            (vec![(2, applied(100, None)), (3, applied(100, Some(3)))], false),
        ] {
            let by_shard = parts.iter().map(|(shard, trace)| (ShardId(*shard), trace)).collect();
            let at_risk = shards_at_risk(&ClusterMap::default(), &by_shard, &damaged).count();
            assert_eq!(at_risk, usize::from(is_at_risk), "{parts:?}");
        }
    }
}
