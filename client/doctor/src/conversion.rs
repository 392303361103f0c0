//! The checks for keyspaces that a conversion would help, and for conversions that are held up.

use crate::{Findings, keyspaces_in_use};
use kvorum_api::{
    proto::{ClusterSample, Finding, KeyspaceSample},
    text::{self, named},
};
use std::collections::{BTreeMap, BTreeSet};

/// A larger AP shard is slow to move and to repair.
const AP_SHARD_BYTES_MAX: u64 = 4 << 30;
const AP_SHARD_BYTES_ADVISED: u64 = 1 << 30;
/// Fewer say too little: they may be all that the probing node has of a keyspace.
const EMPTY_SHARDS_MIN: usize = 3;
/// A younger conversion may still wait for its new shards.
const STARTING_MS: u64 = 60_000;

/// What the nodes found in their replicas, and the running conversions.
#[derive(Debug, Default)]
pub struct ConversionFacts {
    /// The probed shards in which some replica has no live row any more.
    pub empty: BTreeSet<u64>,
    /// Those in which some replica has one, or was never written to.
    pub filled: BTreeSet<u64>,
    /// By keyspace.
    pub running: BTreeMap<String, RunningConversion>,
}

#[derive(Debug)]
pub struct RunningConversion {
    pub age_ms: u64,
    /// Empty unless something holds it up.
    pub waits_for: String,
}

#[must_use]
pub fn check_conversions(facts: &Result<ConversionFacts, String>, sample: &ClusterSample) -> Vec<Finding> {
    let mut found = Findings::default();
    let Some(facts) = found.known("conversion", facts) else { return found.0 };
    for keyspace in keyspaces_in_use(sample) {
        let name = &keyspace.name;
        match facts.running.get(name) {
            Some(RunningConversion { age_ms, waits_for }) if *age_ms > STARTING_MS && !waits_for.is_empty() => {
                let age = text::duration(*age_ms);
                let message = format!("the conversion of keyspace {name} has run for {age}, and waits: {waits_for}");
                let fix = format!("remove that cause, or `kvctl keyspace convert {name} --cancel`");
                found.warn("conversion", message, fix);
            }
            Some(_) => {}
            None => {
                check_empty_shards(keyspace, facts, &mut found);
                check_ap_sizes(keyspace, &mut found);
            }
        }
    }
    found.0
}

fn check_empty_shards(
    KeyspaceSample { name, shards, .. }: &KeyspaceSample,
    facts: &ConversionFacts,
    found: &mut Findings,
) {
    let filled = shards.iter().filter(|it| facts.filled.contains(&it.id)).count();
    let empty = shards.iter().filter(|it| facts.empty.contains(&it.id) && !facts.filled.contains(&it.id)).count();
    if empty > filled && empty >= EMPTY_SHARDS_MIN {
        let message =
            format!("most of the {} shards of keyspace {name} are empty, which slows its scans", shards.len());
        let fix = format!("unless they will be filled, merge them: `kvctl keyspace convert {name} --shard-by range`");
        found.warn("empty_shards", message, fix);
    }
}

fn check_ap_sizes(KeyspaceSample { name, mode, bytes, shards, .. }: &KeyspaceSample, found: &mut Findings) {
    let large: Vec<u64> = shards.iter().filter(|it| it.bytes > AP_SHARD_BYTES_MAX).map(|it| it.id).collect();
    if mode != "ap" || large.is_empty() {
        return;
    }
    let limit = text::size(AP_SHARD_BYTES_MAX);
    let message =
        format!("keyspace {name} has over {limit} in {}, which slows moves and repairs", named("shard", &large));
    let count = bytes.div_ceil(AP_SHARD_BYTES_ADVISED).min(kvorum_api::placement::SHARDS_MAX.into());
    let fix = format!("`kvctl keyspace convert {name} --shard-by hash:{count}`, or with --split-at to keep ranges");
    found.warn("oversized_shard", message, fix);
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::ShardSample;

    /// The checks that report a keyspace with the shards 1 to 5, of `bytes` each.
    fn reported(mode: &str, bytes: u64, facts: ConversionFacts) -> Vec<String> {
        let shards = (1..=5).map(|id| ShardSample { id, bytes, ..Default::default() }).collect();
        let keyspace = KeyspaceSample { name: "k".into(), mode: mode.into(), replicas: 3, bytes: 5 * bytes, shards };
        let sample = ClusterSample { keyspaces: vec![keyspace], ..Default::default() };
        check_conversions(&Ok(facts), &sample).into_iter().map(|finding| finding.check).collect()
    }

    #[test]
    fn shard_is_empty_only_if_no_replica_has_a_row() {
        let facts =
            |filled: [u64; 2]| ConversionFacts { empty: [1, 2, 3].into(), filled: filled.into(), ..Default::default() };
        assert_eq!(reported("cp", 0, facts([4, 5])), ["empty_shards"]);
        assert!(reported("cp", 0, facts([3, 4])).is_empty());
        assert!(reported("cp", 0, ConversionFacts { empty: [1].into(), ..Default::default() }).is_empty());
    }

    #[test]
    fn large_ap_shard_is_reported_until_a_conversion_runs() {
        let running = |waits_for: &str| {
            let conversion = RunningConversion { age_ms: 2 * STARTING_MS, waits_for: waits_for.to_owned() };
            ConversionFacts { running: [("k".to_owned(), conversion)].into(), ..Default::default() }
        };
        assert_eq!(reported("ap", 5 << 30, ConversionFacts::default()), ["oversized_shard"]);
        assert!(reported("cp", 5 << 30, ConversionFacts::default()).is_empty());
        assert!(reported("ap", 5 << 30, running("")).is_empty());
        assert_eq!(reported("ap", 5 << 30, running("node 3 does not answer")), ["conversion"]);
    }
}
