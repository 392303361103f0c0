//! The feature `damage`: rows of one node become unreadable again and again, among the run's other faults.
//!
//! **Invariant.** Only rows that other replicas have are destroyed, so the node must heal and nothing may be lost.

use super::{faults::Fault, membership::Loss};
use crate::sim::{
    env::rng::SimRng,
    rare_states::RareState,
    world::{CONVERGE_TIMEOUT, World},
};
use kvorum_api::{Mode, NodeId, ShardId, VersionVector};
use kvorum_consensus::metadata::METADATA_KEYSPACE;
use kvorum_storage::{ColumnFamily, keys};
use std::time::Duration;

/// In even seeds the disk stalls just before each damage. A rebuild then replaces a Raft instance that still waits
/// to apply what the others have committed. After a third of the damages the rebuilds fail for a while, so that the
/// replica restarts on its own log, beside whichever other faults the run has then.
pub(super) fn steps(seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
    let mut rng = SimRng::new(seed, "damage");
    let mut stalls = SimRng::new(seed, "stalls before damage");
    let mut failures = SimRng::new(seed, "failing rebuilds");
    let node = *rng.pick(nodes);
    let mut steps = Vec::new();
    let mut at = rng.millis(1_000..4_000);
    while at < length {
        if seed.is_multiple_of(2) {
            steps.push((at - stalls.millis(200..800), Fault::SlowDisk(node, stalls.within(1_500..2_500))));
            steps.push((at, Fault::SlowDisk(node, 1)));
        }
        if failures.hits(333) {
            steps.push((at, Fault::FailRebuilds(node, true)));
            steps.push((length.min(at + failures.millis(200..3_000)), Fault::FailRebuilds(node, false)));
        }
        steps.push((at, Fault::DamageRows(node, rng.any() >> 32)));
        at += rng.millis(200..3_000);
    }
    steps
}

impl World {
    pub(in crate::sim) fn damage_rows(&mut self, id: NodeId, draw: u64) {
        let Some(map) = self.observer.newest_map() else { return };
        // The loss of another node would be the second copy of three, unless it has happened and the third is known to
        // have every row. Only the vectors of an AP shard show that.
        let loss = self.scenario.membership.as_ref().and_then(|membership| membership.loss);
        let is_lost = |node: NodeId| self.members.has_lost_data(node) || !self.machines.contains_key(&node);
        if loss == Some(Loss::Restored) || is_lost(id) {
            return;
        }
        let mut ranges = Vec::new();
        if loss.is_none() && map.metadata.iter().filter(|row| row.is_member()).count() >= 3 {
            ranges.push(keys::keyspace_range(METADATA_KEYSPACE));
        }
        for row in map.serving_shards() {
            let keyspace = &map.keyspaces[&row.keyspace];
            let is_redundant =
                keyspace.replicas >= 3 && keyspace.interval_ms == 0 && !self.has_only_copy(id, row.shard);
            let has_lost_replica = keyspace.mode == Mode::Ap && row.replicas.iter().any(|it| is_lost(it.node));
            if is_redundant && (loss.is_none() || has_lost_replica) && map.replica_on(row.shard, id).is_some() {
                ranges.push(keys::data_range(row.keyspace, &row.range));
            }
        }
        let Some(range) = ranges.get(draw as usize % ranges.len().max(1)) else { return };
        self.trace.event(format_args!("node {id} cannot read {range:?}"));
        self.trace.reach(RareState::DamagedRows);
        if loss.is_some() {
            self.trace.event(format_args!("another replica of those rows is lost for good"));
        }
        let end = range.end.as_ref().expect("the last keyspace is reserved");
        self.machine(id).disk.engine().damage(ColumnFamily::Data, &range.start, end);
    }

    /// Whether the node may have AP writes that no other has.
    fn has_only_copy(&self, id: NodeId, shard: ShardId) -> bool {
        let Some(running) = &self.machines[&id].running else { return true };
        let Some(own) = running.node.replicas().ap_replica(shard) else { return running.node.replica(shard).is_none() };
        let mut elsewhere = VersionVector::new();
        for (_, node) in self.running().filter(|(other, _)| *other != id && !self.members.has_lost_data(*other)) {
            if let Some(replica) = node.replicas().ap_replica(shard) {
                elsewhere.join(&replica.shard().vector());
            }
        }
        !elsewhere.covers(&own.shard().vector())
    }

    /// After all faults have ended, every node must get rid of its damage.
    pub(in crate::sim) async fn check_damage_is_repaired(&mut self) {
        let is_repaired =
            |world: &World| world.running().all(|(id, _)| !world.machines[&id].disk.engine().is_damaged());
        if !self.wait_until(CONVERGE_TIMEOUT, is_repaired).await {
            let workers = self.running().flat_map(|(_, node)| node.status().workers);
            let workers: Vec<_> = workers.filter(|worker| ["salvage", "rebuild"].contains(&worker.name)).collect();
            self.report_violation(format!("damage is not repaired within {CONVERGE_TIMEOUT:?}: {workers:?}"));
        }
    }
}
