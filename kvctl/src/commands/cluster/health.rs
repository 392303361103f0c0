//! Health check between rolling restarts: whether the cluster can lose one node for a moment.
//!
//! **Invariant.** The cluster is healthy only if every node reports so in the same sample. An unreachable node blocks
//! the restart of any other.

use kvorum_api::proto::{NodeStatusReply, PeerRepairStatus, ReplicaStatus};
use kvorum_client::admin::{Admin, NodeDescription};
use std::collections::BTreeMap;

/// The lag, in entries or hinted keys, that still counts as caught up. Writes continue during the check.
const LAG_MAX: u64 = 1_024;

/// The status of every node at one moment.
pub struct HealthSnapshot {
    /// The nodes in the map; `None` if no node responded.
    nodes: Option<Vec<NodeDescription>>,
    statuses: BTreeMap<u64, NodeStatusReply>,
    /// The first reason of each node that is not ready, as far as known.
    unready: BTreeMap<u64, String>,
}

impl HealthSnapshot {
    /// Queries all nodes.
    pub async fn collect(admin: &Admin) -> HealthSnapshot {
        let (nodes, reports) = tokio::join!(admin.nodes(), admin.node_status());
        let statuses = reports.into_iter().filter_map(|report| report.status.ok());
        let statuses: BTreeMap<u64, NodeStatusReply> = statuses.map(|status| (status.node, status)).collect();
        let mut unready = BTreeMap::new();
        if statuses.values().any(|status| !status.ready)
            && let Ok(sample) = admin.sample(false).await
        {
            for node in sample.nodes {
                if let Some(status) = node.status
                    && let Some(why) = node.unready.first()
                {
                    unready.insert(status.node, why.clone());
                }
            }
        }
        HealthSnapshot { nodes: nodes.ok(), statuses, unready }
    }

    /// The peer addresses of the nodes that are silent, unready or degraded; `None` if no node responded.
    pub fn troubled_peer_addresses(&self) -> Option<Vec<String>> {
        let is_well = |id: u64| self.statuses.get(&id).is_some_and(|status| status.ready && status.degraded.is_empty());
        let troubled = self.nodes.as_ref()?.iter().filter(|node| !is_well(node.id));
        Some(troubled.map(|node| node.peer.clone()).collect())
    }

    pub fn start_count_of(&self, node: u64) -> Option<u64> {
        self.statuses.get(&node).map(|status| status.start_count)
    }

    /// The first health problem, if any.
    pub fn problem(&self) -> Option<String> {
        let Some(nodes) = &self.nodes else { return Some("no node answers".to_owned()) };
        if let Some(unreachable) = nodes.iter().find(|node| !self.statuses.contains_key(&node.id)) {
            return Some(format!("node {} does not answer", unreachable.id));
        }
        for (node, status) in &self.statuses {
            if let Some(why) = status.degraded.first() {
                return Some(format!("node {node} is degraded: {why}"));
            }
            if !status.ready {
                let why = self.unready.get(node).map_or_else(String::new, |why| format!(": {why}"));
                return Some(format!("node {node} is not ready{why}"));
            }
        }
        self.shard_problem()
    }

    /// Why some shard cannot spare a replica. `None` also if a node takes no part in its shards: those then lack a
    /// replica anyway, and stopping that node costs nothing more.
    pub fn shard_problem_with_all_present(&self) -> Option<String> {
        let is_out = |why: &String| why.starts_with("poisoned") || why.starts_with("cut_off");
        let is_present = |id: u64| self.statuses.get(&id).is_some_and(|status| !status.degraded.iter().any(is_out));
        if self.nodes.iter().flatten().all(|node| is_present(node.id)) { self.shard_problem() } else { None }
    }

    fn shard_problem(&self) -> Option<String> {
        for (node, status) in &self.statuses {
            if let Some(under_replicated) = status.short.first() {
                return Some(format!("as node {node} sees it, {under_replicated}"));
            }
        }
        self.missing_replica().or_else(|| self.lagging_replica())
    }

    /// A replica that has not caught up, or a shard without a leader.
    fn lagging_replica(&self) -> Option<String> {
        let mut shards: BTreeMap<u64, Vec<(u64, &ReplicaStatus)>> = BTreeMap::new();
        for (node, status) in &self.statuses {
            for replica in &status.replicas {
                shards.entry(replica.shard).or_default().push((*node, replica));
            }
        }
        shards.into_iter().find_map(|(shard, replicas)| {
            if let Some((node, _)) = replicas.iter().find(|(_, replica)| replica.installing) {
                return Some(format!("shard {shard}: node {node} is installing a snapshot"));
            }
            // AP shards have no leader: each replica reports what its peers may be missing.
            if replicas.iter().all(|(_, replica)| replica.role == "replica") {
                return pending_repair(shard, &replicas);
            }
            let leaders = replicas.iter().map(|(_, replica)| *replica).filter(|replica| replica.role == "leader");
            // A deposed leader may not know it yet.
            let leader = leaders.max_by_key(|leader| leader.term);
            let (target, tolerance) = match leader {
                Some(leader) => (leader.committed_index, LAG_MAX),
                // The replicas of a hibernated shard have equal logs, unless one was down then and has returned since.
                None if replicas.iter().all(|(_, replica)| replica.role == "closed") => {
                    (replicas.iter().map(|(_, replica)| replica.last_log_index).max().unwrap_or(0), 0)
                }
                None => return Some(format!("shard {shard}: it has no leader")),
            };
            let position = |replica: &ReplicaStatus| match leader {
                Some(_) => replica.applied_index,
                None => replica.last_log_index,
            };
            // Hibernated replicas count too: a restarted node starts with all its replicas hibernated.
            let lagging = replicas.iter().find(|(_, replica)| position(replica) + tolerance < target);
            lagging.map(|(node, replica)| {
                format!("shard {shard}: node {node} has {} of {target} entries", position(replica))
            })
        })
    }

    /// A node that lacks a replica which the map places on it.
    fn missing_replica(&self) -> Option<String> {
        let held =
            |status: &NodeStatusReply| status.replicas.iter().filter(|replica| replica.shard != 0).count() as u64;
        self.nodes.iter().flatten().find_map(|node| {
            let held = held(self.statuses.get(&node.id)?);
            if held >= node.replicas {
                return None;
            }
            Some(format!("node {} has {held} of the {} replicas that the map places there", node.id, node.replicas))
        })
    }
}

/// An AP replica with a full repair, or too many hints, outstanding for a peer.
fn pending_repair(shard: u64, replicas: &[(u64, &ReplicaStatus)]) -> Option<String> {
    replicas.iter().find_map(|(node, replica)| {
        let mut others = replica.reconciling.iter().flat_map(|reconciling| &reconciling.others);
        let needs_full_repair = |other: &PeerRepairStatus| other.doubted || other.compared_bytes.is_some();
        let lagging = others.find(|other| needs_full_repair(other) || other.owed_keys > LAG_MAX)?;
        let what = if needs_full_repair(lagging) {
            "has an unfinished full repair with".to_owned()
        } else {
            format!("has {} hinted keys for", lagging.owed_keys)
        };
        Some(format!("shard {shard}: node {node} {what} node {}", lagging.node))
    })
}

/// Whether a node leads the metadata.
pub fn leads_metadata(status: &NodeStatusReply) -> bool {
    status.replicas.iter().any(|replica| replica.shard == 0 && replica.role == "leader")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::RepairStatus;

    fn replica(shard: u64, role: &str, applied: u64, committed: u64) -> ReplicaStatus {
        ReplicaStatus {
            shard,
            role: role.to_owned(),
            applied_index: applied,
            committed_index: committed,
            ..ReplicaStatus::default()
        }
    }

    fn logged(last: u64) -> ReplicaStatus {
        ReplicaStatus { last_log_index: last, ..replica(1, "closed", last, last) }
    }

    fn snapshot(replicas: Vec<Vec<ReplicaStatus>>) -> HealthSnapshot {
        let nodes = (1..=replicas.len() as u64).map(|id| NodeDescription { id, ..NodeDescription::default() });
        let status = |(node, replicas)| NodeStatusReply { node, ready: true, replicas, ..NodeStatusReply::default() };
        HealthSnapshot {
            nodes: Some(nodes.collect()),
            statuses: (1..).zip(replicas).map(|(node, replicas)| (node, status((node, replicas)))).collect(),
            unready: BTreeMap::new(),
        }
    }

    #[test]
    fn each_health_problem_blocks_a_restart() {
        let healthy =
            || snapshot(vec![vec![replica(1, "leader", 9_000, 9_000)], vec![replica(1, "follower", 8_990, 8_990)]]);
        assert_eq!(healthy().problem(), None);
        let mut unreachable = healthy();
        unreachable.statuses.remove(&2);
        let mut unready = healthy();
        unready.statuses.get_mut(&1).unwrap().ready = false;
        let mut under_replicated = healthy();
        under_replicated.statuses.get_mut(&1).unwrap().short = vec!["shard 1 of k has 2 of 3 replicas".to_owned()];
        let mut degraded = healthy();
        degraded.statuses.get_mut(&2).unwrap().degraded = vec!["disk_full: no room".to_owned()];
        let mut installing = healthy();
        installing.statuses.get_mut(&2).unwrap().replicas[0].installing = true;
        let all_down = HealthSnapshot { nodes: None, statuses: BTreeMap::new(), unready: BTreeMap::new() };
        let lagging = snapshot(vec![vec![replica(1, "leader", 9_000, 9_000)], vec![replica(1, "follower", 10, 10)]]);
        let leaderless = snapshot(vec![vec![replica(1, "follower", 10, 10)], vec![replica(1, "closed", 10, 10)]]);
        let closed = |last| snapshot(vec![vec![logged(10)], vec![logged(last)]]);
        assert_eq!(closed(10).problem(), None, "hibernated with equal logs");
        let ap_shard = snapshot(vec![vec![replica(1, "replica", 9_000, 0)], vec![replica(1, "replica", 10, 0)]]);
        assert_eq!(ap_shard.problem(), None, "an ap shard needs no leader");
        let with_hints = |owed_keys, doubted| {
            let others = vec![PeerRepairStatus { node: 2, owed_keys, doubted, ..PeerRepairStatus::default() }];
            let reconciling = Some(RepairStatus { others, ..RepairStatus::default() });
            snapshot(vec![vec![ReplicaStatus { reconciling, ..replica(1, "replica", 10, 10) }]])
        };
        assert_eq!(with_hints(3, false).problem(), None, "a few hints are normal under load");
        let restarted = snapshot(vec![vec![replica(1, "leader", 9_000, 9_000)], vec![replica(1, "closed", 10, 10)]]);
        let mut deposed = snapshot(vec![vec![replica(1, "leader", 10, 10)], vec![replica(1, "leader", 9_000, 9_000)]]);
        deposed.statuses.get_mut(&2).unwrap().replicas[0].term = 2;
        let mut lacking = healthy();
        lacking.nodes.as_mut().unwrap()[1].replicas = 2;
        for (snapshot, part) in [
            (unreachable, "node 2 does not answer"),
            (unready, "node 1 is not ready"),
            (under_replicated, "2 of 3 replicas"),
            (degraded, "disk_full"),
            (installing, "installing"),
            (all_down, "no node answers"),
            (lagging, "node 2 has 10 of 9000"),
            (restarted, "node 2 has 10 of 9000"),
            (deposed, "node 1 has 10 of 9000"),
            (closed(9), "node 2 has 9 of 10"),
            (lacking, "node 2 has 1 of the 2 replicas"),
            (leaderless, "it has no leader"),
            (with_hints(9_000, false), "node 1 has 9000 hinted keys for node 2"),
            (with_hints(0, true), "node 1 has an unfinished full repair with node 2"),
        ] {
            let problem = snapshot.problem().unwrap_or_default();
            assert!(problem.contains(part), "{part}: {problem}");
        }
    }
}
