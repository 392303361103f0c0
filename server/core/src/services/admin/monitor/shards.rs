//! Derives the health and the leader of each shard from the cluster map and the reports of its replicas.

use crate::frontend::router::Keyspace;
use kvorum_api::{Mode, proto};
use kvorum_consensus::metadata::{METADATA_SHARD, ReplicaRow};
use kvorum_doctor::ShardHealth;
use std::collections::BTreeMap;

/// The replicas that can serve, by shard, each with its node.
pub struct Reports<'a>(BTreeMap<u64, Vec<(u64, &'a proto::ReplicaStatus)>>);

fn members(replicas: &[ReplicaRow]) -> Vec<u64> {
    replicas.iter().filter(|replica| replica.is_member()).map(|replica| replica.node.0).collect()
}

impl<'a> Reports<'a> {
    pub fn of(nodes: &'a [proto::NodeSample]) -> Self {
        let mut shards: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        let is_poisoned = |status: &proto::NodeStatusReply| status.degraded.iter().any(|it| it.starts_with("poisoned"));
        for status in nodes.iter().filter_map(|node| node.status.as_ref()).filter(|status| !is_poisoned(status)) {
            for replica in status.replicas.iter().filter(|replica| replica.role != "stopped") {
                shards.entry(replica.shard).or_default().push((status.node, replica));
            }
        }
        Reports(shards)
    }

    fn of_shard(&self, shard: u64) -> &[(u64, &'a proto::ReplicaStatus)] {
        self.0.get(&shard).map_or(&[], Vec::as_slice)
    }

    fn live(&self, shard: u64, members: &[u64]) -> usize {
        self.of_shard(shard).iter().filter(|(node, _)| members.contains(node)).count()
    }

    pub fn has_metadata_majority(&self, replicas: &[ReplicaRow]) -> bool {
        let members = members(replicas);
        2 * self.live(METADATA_SHARD.0, &members) > members.len()
    }

    /// What the shard's operator waits for, which only its leader knows.
    pub fn waits_for(&self, shard: u64) -> String {
        self.of_shard(shard).iter().map(|(_, replica)| &replica.waits_for).max().cloned().unwrap_or_default()
    }

    pub fn keyspace(&self, keyspace: &Keyspace) -> proto::KeyspaceSample {
        let row = &keyspace.row;
        let routes = keyspace.shards().iter();
        let shards: Vec<_> =
            routes.map(|it| self.shard(it.row.shard.0, members(&it.row.replicas), row.mode, row.replicas)).collect();
        proto::KeyspaceSample {
            name: row.name.clone(),
            mode: row.mode.to_string(),
            replicas: row.replicas,
            bytes: shards.iter().map(|shard| shard.bytes).sum(),
            shards,
        }
    }

    fn shard(&self, id: u64, nodes: Vec<u64>, mode: Mode, desired: u32) -> proto::ShardSample {
        let reports = self.of_shard(id);
        let live = self.live(id, &nodes);
        let newest = |role: &str| reports.iter().filter(|(_, it)| it.role == role).max_by_key(|(_, it)| it.term);
        // A hibernated group remembers its leader, and elects another with the next request if that one is down.
        let remembered = newest("closed").and_then(|(_, replica)| replica.leader_node);
        let remembered = remembered.filter(|leader| reports.iter().any(|(node, _)| node == leader));
        let leader = newest("leader").map(|(node, _)| *node).or(remembered).filter(|_| mode == Mode::Cp);
        let is_hibernated = reports.iter().all(|(_, replica)| replica.role == "closed");
        let health = if 2 * live <= nodes.len() {
            ShardHealth::NoMajority
        } else if mode == Mode::Cp && leader.is_none() && !is_hibernated {
            ShardHealth::NoLeader
        } else if live < desired as usize {
            ShardHealth::UnderReplicated
        } else {
            ShardHealth::Healthy
        };
        let pairs = || reports.iter().flat_map(|(_, replica)| &replica.reconciling).flat_map(|repair| &repair.others);
        proto::ShardSample {
            id,
            health: health.word().to_owned(),
            leader: leader.filter(|_| health != ShardHealth::NoMajority),
            nodes,
            bytes: reports.iter().filter_map(|(_, replica)| replica.bytes).max().unwrap_or(0),
            pending_hints: pairs().map(|pair| pair.owed_keys).sum(),
            full_repairs: pairs().filter(|pair| pair.doubted || pair.compared_bytes.is_some()).count() as u32,
            repair_failure: pairs().map(|pair| &pair.failure).max().cloned().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1, 2 and so on answer with these roles, and name node 3 as the leader.
    fn judge(roles: &[&str], mode: Mode) -> (String, Option<u64>) {
        let node = |(node, role): (u64, &&str)| {
            let replica = proto::ReplicaStatus { role: (*role).to_owned(), leader_node: Some(3), ..Default::default() };
            let status = proto::NodeStatusReply { node, replicas: vec![replica], ..Default::default() };
            proto::NodeSample { status: Some(status), ..Default::default() }
        };
        let nodes: Vec<_> = (1..).zip(roles).map(node).collect();
        let shard = Reports::of(&nodes).shard(0, vec![1, 2, 3], mode, 3);
        (shard.health, shard.leader)
    }

    #[test]
    fn health_follows_from_the_replicas_that_answer() {
        for (roles, mode, health, leader) in [
            (&["follower", "follower", "leader"][..], Mode::Cp, "healthy", Some(3)),
            (&["closed", "closed", "closed"], Mode::Cp, "healthy", Some(3)),
            (&["closed", "closed"], Mode::Cp, "under_replicated", None),
            (&["leader", "follower", "stopped"], Mode::Cp, "under_replicated", Some(1)),
            (&["follower", "candidate"], Mode::Cp, "no_leader", None),
            (&["leader"], Mode::Cp, "no_majority", None),
            (&["replica", "replica"], Mode::Ap, "under_replicated", None),
        ] {
            assert_eq!(judge(roles, mode), (health.to_owned(), leader), "{roles:?}");
        }
    }
}
