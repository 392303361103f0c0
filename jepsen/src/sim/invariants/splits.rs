//! Invariants of shard splits: every key has one shard, and every row one owner on each node.
//!
//! - In every map, the serving shards of a keyspace cover each key once.
//! - No node has two open replicas that claim the same rows, or a child open while an ancestor claims them.
//! - A node that had the rows of a shard has them, or newer ones, in each child of which it is an initial member.
//! - Replicas agree on the seal, nothing is written after it, and the map never retires a shard in another way.
//! - In the end the replicas of a shard store the same rows, and will expire each that has a time to live.
//! - Removing the retired shards changes no read.

use crate::sim::{
    actors::cp_client::Client,
    world::{CONVERGE_TIMEOUT, World},
};
use bytes::Bytes;
use kvorum_api::{NodeId, PlacementRange, ShardId};
use kvorum_consensus::{
    Node,
    metadata::{ClusterMap, ShardRow, ShardStage},
    replicator::ReplicaStatus,
};
use kvorum_storage::{
    ColumnFamily, Engine, Entry, StorageError, cp_shard::ShardState, engine::Direction, keys, split::Sealed,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// A retired shard stays for the ten minutes of a request id.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The seals observed so far.
#[derive(Default)]
pub struct SplitChecker {
    seals: BTreeMap<ShardId, Arc<Sealed>>,
    /// The shards whose rows each node has had since it started.
    had_rows: BTreeMap<NodeId, BTreeSet<ShardId>>,
}

impl SplitChecker {
    /// The number of shards that were sealed.
    #[must_use]
    pub fn count(&self) -> usize {
        self.seals.len()
    }

    /// Checks the open replicas of one node against the newest map, and returns the violations.
    pub fn check(&mut self, id: NodeId, replicas: &[ReplicaStatus], map: &ClusterMap) -> Vec<String> {
        let mut found = Vec::new();
        for replica in replicas.iter().filter(|replica| !replica.state.is_installing) {
            found.extend(self.check_seal(id, replica.shard, &replica.state, map));
            let Some(claim) = replica.state.range() else { continue };
            let Some((keyspace, _)) = map.extent_of(replica.shard) else { continue };
            for other in replicas.iter().filter(|other| other.shard != replica.shard) {
                let is_descendant = map.ancestors_of(other.shard).contains(&replica.shard);
                let is_in_keyspace = map.extent_of(other.shard).is_some_and(|(other, _)| other == keyspace);
                if is_descendant || (is_in_keyspace && other.state.range().is_some_and(|it| overlap(it, claim))) {
                    let shard = replica.shard;
                    found.push(format!("node {id} has shard {} open while shard {shard} claims its rows", other.shard));
                }
            }
        }
        found
    }

    /// Rows that were not flushed go with the power.
    pub fn on_crash(&mut self, id: NodeId) {
        self.had_rows.remove(&id);
    }

    /// Finds the empty children of a node that has erased their rows.
    pub fn check_kept_rows(
        &mut self,
        id: NodeId,
        node: &Node,
        replicas: &[ReplicaStatus],
        map: &ClusterMap,
    ) -> Vec<String> {
        let mut found = Vec::new();
        let had_rows = self.had_rows.entry(id).or_default();
        for ReplicaStatus { shard, replica, state, .. } in replicas {
            if state.range().is_some() {
                had_rows.insert(*shard);
            }
            // A recovery may restart a child without the rows.
            if state.settings.is_some() || state.is_installing || !map.recoveries.is_empty() {
                continue;
            }
            let Some(split) = map.parent_of(*shard).and_then(|parent| map.splits.get(&parent)) else { continue };
            match node.replica(*shard).map(|replica| replica.shard().kept_state()) {
                Some(Ok(Some(_))) => drop(had_rows.insert(*shard)),
                Some(Ok(None)) if *replica < split.next_replica && had_rows.contains(&split.shard) => {
                    let parent = split.shard;
                    found.push(format!("node {id} erased the rows of shard {parent} before it had those of {shard}"));
                }
                _ => {}
            }
        }
        found
    }

    fn check_seal(&mut self, id: NodeId, shard: ShardId, state: &ShardState, map: &ClusterMap) -> Option<String> {
        let Some(sealed) = &state.sealed else {
            let index = self.seals.get(&shard)?.index;
            let applied = state.applied.position?.index;
            if applied < index {
                return None;
            }
            return Some(format!("shard {shard} was sealed at {index}, and node {id} is past that and not sealed"));
        };
        let known = self.seals.entry(shard).or_insert_with(|| Arc::clone(sealed));
        if known != sealed {
            return Some(format!("shard {shard} has two seals: {known:?}, and on node {id} {sealed:?}"));
        }
        if state.change_next_seq > sealed.last_seq + 1 {
            return Some(format!("shard {shard} on node {id} was written after its seal"));
        }
        let listed = map.splits.get(&shard)?.children;
        if listed != sealed.children() {
            return Some(format!("shard {shard} split into {:?}, and the map has {listed:?}", sealed.children()));
        }
        None
    }
}

fn overlap(left: &PlacementRange, right: &PlacementRange) -> bool {
    left.contains(&right.start) || right.contains(&left.start)
}

/// Finds the keyspaces in which a key has two serving shards, or none.
#[must_use]
pub fn check_coverage(map: &ClusterMap) -> Vec<String> {
    let mut found = Vec::new();
    for keyspace in map.keyspaces.keys() {
        let serving = map.shards.values().filter(|row| row.keyspace == *keyspace && row.is_serving());
        let mut ranges: Vec<&PlacementRange> = serving.map(|row| &row.range).collect();
        ranges.sort_by_key(|range| &range.start);
        let mut next = Some(Bytes::new());
        let mut is_covered = true;
        for range in &ranges {
            is_covered &= next.as_ref() == Some(&range.start);
            next.clone_from(&range.end);
        }
        if !is_covered || next.is_some() {
            found.push(format!("a key of keyspace {keyspace} has two shards or none: {ranges:?}"));
        }
    }
    found
}

/// The rows of a shard's range as the engine stores them, expired ones too.
fn stored_rows(engine: &dyn Engine, row: &ShardRow) -> Result<BTreeMap<Bytes, Entry>, StorageError> {
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Data, keys::data_range(row.keyspace, &row.range), Direction::Forward);
    let mut rows = BTreeMap::new();
    while let Some((key, value)) = cursor.next()? {
        rows.insert(keys::placement_key(&key), Entry::decode(value)?);
    }
    Ok(rows)
}

fn state_of(node: &Node, shard: ShardId) -> Option<ShardState> {
    Some(node.replica(shard)?.shard().state())
}

impl World {
    /// Checks the rows that splits have left, and in some scenarios again once the parents are removed.
    pub(super) async fn check_splits(&mut self, reader: &mut Client) {
        let Some(scenario) = self.scenario.splits else { return };
        self.check_rows().await;
        if !scenario.awaits_removal {
            return;
        }
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while !self.retired_shards().is_empty() {
            if Instant::now() >= deadline {
                let left = self.retired_shards();
                return self.report_violation(format!("retired shards {left:?} are left after {REMOVAL_TIMEOUT:?}"));
            }
            sleep(Duration::from_secs(5)).await;
            self.check_invariants();
        }
        self.wait_for_quiescence().await;
        self.check_rows().await;
        self.repeat_final_reads(reader).await;
    }

    /// Finds rows that all replicas have lost alike. No client has written since the final reads.
    async fn repeat_final_reads(&mut self, reader: &mut Client) {
        for first in self.final_reads.clone() {
            self.check_invariants();
            let again = match reader.final_read(&first.key).await {
                Ok(again) => again,
                Err(why) => return self.report_violation(why),
            };
            if again.result != first.result {
                return self.report_violation(format!(
                    "{} has changed without a write, while retired shards were removed: from {:?} to {:?}",
                    first.key, first.result, again.result
                ));
            }
        }
    }

    fn retired_shards(&self) -> Vec<ShardId> {
        let rows = self.observer.newest_map().into_iter().flat_map(|map| map.shards.values());
        rows.filter(|row| row.stage == ShardStage::Retired).map(|row| row.shard).collect()
    }

    async fn check_rows(&mut self) {
        if !self.wait_until(CONVERGE_TIMEOUT, |world| world.row_violations().is_empty()).await {
            for violation in self.row_violations() {
                self.report_violation(violation);
            }
        }
    }

    fn row_violations(&self) -> Vec<String> {
        let mut found = Vec::new();
        let Some(map) = self.observer.newest_map() else { return found };
        for row in map.serving_shards() {
            let shard = row.shard;
            // The rolling hash covers only commands, so it does not show rows that another replica has erased.
            let mut by_position = BTreeMap::new();
            for (id, machine) in &self.machines {
                let Some(running) = &machine.running else { continue };
                let Some(state) = state_of(&running.node, shard) else { continue };
                let rows = match stored_rows(&*running.engine, row) {
                    Ok(rows) => rows,
                    Err(error) => {
                        return vec![format!("the rows of shard {shard} on node {id} are unreadable: {error}")];
                    }
                };
                let first_expiry_ms = rows.values().filter_map(|entry| entry.expires_ms).min();
                if first_expiry_ms.is_some_and(|first_ms| state.next_expiry_ms.is_none_or(|at_ms| at_ms > first_ms)) {
                    found.push(format!("shard {shard} on node {id} has a row that it will not expire"));
                }
                let position = state.applied.position;
                let (first, known) = by_position.entry(position).or_insert_with(|| (*id, rows.clone()));
                if *known != rows {
                    let counts = [known.len(), rows.len()];
                    found.push(format!("the rows of shard {shard} differ on nodes {first} and {id}: {counts:?}"));
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_do_not_overlap_but_a_parent_and_its_child_do() {
        let ranges = PlacementRange::cut(&[Bytes::from_static(b"m")]);
        assert!(!overlap(&ranges[0], &ranges[1]));
        assert!(overlap(&PlacementRange::all(), &ranges[1]) && overlap(&ranges[1], &PlacementRange::all()));
    }
}
