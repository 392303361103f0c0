//! Quiescence checks: the state of replicas, operators and nodes once all changes have ended.
//!
//! All admin tasks, operators and conversions must finish, every shard must have its replication factor, and drained
//! nodes must be empty. After the convergence checks have woken every shard, its Raft membership must match the cluster
//! map. A timeout is reported with what is still outstanding.

use crate::sim::world::World;
use kvorum_api::{NodeId, ReplicaId, ShardId};
use kvorum_consensus::{
    Node,
    cp::Members,
    metadata::{ClusterMap, METADATA_SHARD, NodeState, ShardStage, plan::metadata_replicas},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// Time allowed for quiescence after healing. An unresponsive new replica is abandoned only after a minute, and other
/// operators may wait for that.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(240);

/// Worker failures younger than this are included in a violation.
const RECENT: Duration = Duration::from_secs(10);

/// How long the cluster must stay unchanged.
const QUIET_PERIOD: Duration = Duration::from_secs(4);

impl World {
    /// Waits until the cluster is quiescent, or reports what blocks it.
    pub(crate) async fn wait_for_quiescence(&mut self) {
        self.recommission_drained().await;
        let deadline = Instant::now() + QUIESCE_TIMEOUT;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !self.wait_until(remaining, World::is_quiescent).await {
                break;
            }
            let revision = self.observer.newest_map().map(|map| map.revision);
            let quiet_until = Instant::now() + QUIET_PERIOD;
            while Instant::now() < quiet_until && self.is_quiescent() {
                self.check_invariants();
                sleep(Duration::from_millis(250)).await;
            }
            if self.is_quiescent() && self.observer.newest_map().map(|map| map.revision) == revision {
                return;
            }
        }
        let found = self.blockers();
        let mut found = if found.is_empty() { vec!["something always changes".to_owned()] } else { found };
        found.extend(self.worker_failures());
        self.report_violation(format!(
            "the cluster does not come to rest within {QUIESCE_TIMEOUT:?}: {}",
            found.join("; ")
        ));
    }

    fn is_quiescent(&self) -> bool {
        self.blockers().is_empty()
    }

    /// Describes what keeps the cluster from being quiescent.
    fn blockers(&self) -> Vec<String> {
        let mut found = self.members.outstanding();
        if !self.has_one_map() {
            found.push("nodes have different maps, or hold something else".to_owned());
        }
        let Some(map) = self.observer.newest_map() else { return found };
        for row in map.operators.values().filter(|row| row.is_open()) {
            let waits = self.running().filter_map(|(_, node)| node.operator_blocked_reason(row.shard));
            let waits: Vec<String> = waits.collect();
            found.push(format!(
                "operator {} ({} of shard {}) is {}: {}",
                row.id,
                row.task,
                row.shard,
                row.state,
                waits.join(", ")
            ));
        }
        for row in map.shards.values().filter(|row| matches!(row.stage, ShardStage::Pending | ShardStage::Starting)) {
            found.push(format!("shard {} is {:?}", row.shard, row.stage));
        }
        found.extend(map.departed_nodes().iter().map(|node| format!("node {node} has a departed replica")));
        for row in map.keyspaces.values().filter(|row| row.is_converting()) {
            found.push(format!("keyspace {} is in a conversion: {:?}", row.id, row.options.convert));
        }
        found.extend(self.placement_violations(map));
        found
    }

    /// Recent worker failures and degraded states, which usually explain a timeout.
    fn worker_failures(&self) -> Vec<String> {
        let of_node = |(id, node): (NodeId, &Arc<Node>)| {
            let status = node.status();
            let failed = status.workers.into_iter().filter_map(move |worker| {
                let failure = worker.last_failure.filter(|failure| failure.ago < RECENT)?;
                Some(format!("{} of node {id}: {}", worker.name, failure.why))
            });
            failed.chain(status.degraded.into_iter().map(move |why| format!("node {id}: {why}"))).collect::<Vec<_>>()
        };
        self.running().flat_map(of_node).collect()
    }

    /// Differences between Raft memberships and the map. Wake all shards first: a hibernated replica may have missed a
    /// change.
    pub(crate) fn membership_mismatches(&self, map: &ClusterMap) -> Vec<String> {
        let woken = shards(map).filter(|shard| !map.was_split(*shard) && map.drop_of(*shard).is_none());
        woken.filter_map(|shard| self.membership_mismatch(map, shard)).collect()
    }

    /// Describes the first replica of a shard whose Raft membership differs from the map.
    fn membership_mismatch(&self, map: &ClusterMap, shard: ShardId) -> Option<String> {
        let desired: BTreeSet<ReplicaId> = map.replicas_of(shard).iter().map(|row| row.replica).collect();
        let expected = Members { voters: vec![desired], learners: BTreeSet::new() };
        self.running().find_map(|(id, node)| {
            let replica = node.replica(shard)?;
            let members = Members::applied(&replica.shard().state());
            let is_same = members.as_ref() == Some(&expected);
            (!is_same).then(|| format!("shard {shard} has {expected:?} on the map, and by node {id} {members:?}"))
        })
    }

    /// Finds shards with the wrong number of replicas, and replicas on inactive nodes.
    fn placement_violations(&self, map: &ClusterMap) -> Vec<String> {
        let mut found = Vec::new();
        let is_balanced = self.scenario.membership.as_ref().is_some_and(|membership| membership.balancer.is_enabled);
        for row in map.shards.values() {
            let desired = map.keyspaces.get(&row.keyspace).map_or(0, |keyspace| keyspace.replicas as usize);
            // A drain may remove a dropped keyspace's replica without a replacement, which only the balancer adds.
            let may_have_fewer = !is_balanced && map.drop_of(row.shard).is_some();
            let replicas_min = if may_have_fewer { 1 } else { desired };
            if !(replicas_min..=desired).contains(&row.replicas.len()) {
                found.push(format!(
                    "shard {} has {} replicas and should have {desired}",
                    row.shard,
                    row.replicas.len()
                ));
            }
        }
        let active = map.nodes.values().filter(|row| row.state == NodeState::Active).count();
        if is_balanced && map.metadata.len() != metadata_replicas(active) {
            let has = map.metadata.len();
            let desired = metadata_replicas(active);
            found.push(format!("the metadata has {has} replicas and should have {desired}"));
        }
        for shard in shards(map) {
            let stray = map.replicas_of(shard).iter().map(|row| row.node).find(|node| !may_hold(map, *node));
            found.extend(stray.map(|node| format!("shard {shard} is held by node {node}, which should hold nothing")));
        }
        found
    }
}

fn shards(map: &ClusterMap) -> impl Iterator<Item = ShardId> {
    std::iter::once(METADATA_SHARD).chain(map.shards.keys().copied())
}

fn may_hold(map: &ClusterMap, node: NodeId) -> bool {
    map.nodes.get(&node).is_some_and(|row| row.state == NodeState::Active)
}
