//! Merges the nodes' replica reports into a status per shard.
//!
//! ```text
//!   node 1: shard 5 leader  ┐
//!   node 2: shard 5 follower┼─▶ shard 5: led by 1, three replicas at one position ─▶ compared with the map
//!   node 3: shard 5 closed  ┘
//! ```
//!
//! **Invariant.** What only an unreachable node could report is treated as unknown, never as wrong.

use kvorum_api::proto::{KeyspaceDescription, ReplicaStatus, ShardDescription};
use kvorum_client::NodeReport;
use std::collections::{BTreeMap, BTreeSet};

/// One replica's status, as reported by its node.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaReport<'a> {
    pub node: u64,
    pub replica: &'a ReplicaStatus,
}

/// The reports of all replicas, by shard.
#[derive(Debug, Default)]
pub struct ShardStatuses<'a> {
    shards: BTreeMap<u64, Vec<ReplicaReport<'a>>>,
    responded: BTreeSet<u64>,
}

impl<'a> ShardStatuses<'a> {
    pub fn of(reports: &'a [NodeReport]) -> Self {
        let mut statuses = ShardStatuses::default();
        for status in reports.iter().filter_map(|report| report.status.as_ref().ok()) {
            statuses.responded.insert(status.node);
            for replica in &status.replicas {
                statuses.shards.entry(replica.shard).or_default().push(ReplicaReport { node: status.node, replica });
            }
        }
        statuses
    }

    pub fn has_responded(&self, node: u64) -> bool {
        self.responded.contains(&node)
    }

    /// The reported replicas of a shard.
    pub fn of_shard(&self, shard: u64) -> &[ReplicaReport<'a>] {
        self.shards.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// The node that claims leadership in the highest term; for a hibernated group, the leader its replicas remember.
    pub fn leader(&self, shard: u64) -> Option<u64> {
        let statuses = self.of_shard(shard);
        let leaders = statuses.iter().filter(|entry| entry.replica.role == "leader");
        let leads = leaders.max_by_key(|entry| entry.replica.term).map(|entry| entry.node);
        leads.or_else(|| {
            let hibernated = statuses.iter().filter(|entry| entry.replica.role == "closed");
            hibernated.max_by_key(|entry| entry.replica.term).and_then(|entry| entry.replica.leader_node)
        })
    }

    /// A shard's approximate size: the largest that any replica reports.
    pub fn bytes(&self, shard: u64) -> Option<u64> {
        self.of_shard(shard).iter().filter_map(|entry| entry.replica.bytes).max()
    }

    /// A lower bound on the keyspace's writes that concurrent writes overwrote.
    pub fn lost_updates(&self, keyspace: &KeyspaceDescription) -> u64 {
        let statuses = keyspace.shards.iter().flat_map(|shard| self.of_shard(shard.id));
        statuses.filter_map(|entry| Some(entry.replica.reconciling.as_ref()?.lost_updates)).sum()
    }

    /// Shards in which two replicas have different hashes at the same applied index. This must never happen.
    pub fn diverged(&self) -> Vec<u64> {
        let differs = |statuses: &[ReplicaReport<'_>]| {
            let mut hashes: BTreeMap<u64, &str> = BTreeMap::new();
            statuses.iter().any(|entry| {
                let hash = entry.replica.rolling_hash.as_str();
                !hash.is_empty() && *hashes.entry(entry.replica.applied_index).or_insert(hash) != hash
            })
        };
        self.shards.iter().filter(|(_, statuses)| differs(statuses)).map(|(shard, _)| *shard).collect()
    }

    /// Whether every reachable node has the replica that the map places on it.
    pub fn is_held(&self, shard: &ShardDescription) -> bool {
        let is_on = |node: u64| self.of_shard(shard.id).iter().any(|entry| entry.node == node);
        shard.replicas.iter().all(|replica| is_on(replica.node) || !self.has_responded(replica.node))
    }

    /// Describes how a shard's reported state differs from the desired one. Empty if nothing is known to differ.
    pub fn differences(&self, keyspace: &KeyspaceDescription, shard: &ShardDescription) -> Vec<String> {
        let mut differences = Vec::new();
        if is_inactive(shard) {
            return differences;
        }
        if shard.state != "ready" {
            differences.push(format!("is {}", shard.state));
        }
        let is_leaderless = shard.leader_wish == 0;
        match self.leader(shard.id).or(shard.leader) {
            None if is_leaderless => {}
            Some(leader) if leader == shard.leader_wish => {}
            Some(leader) => differences.push(format!("led by {leader}, wished {}", shard.leader_wish)),
            None => differences.push(format!("led by nobody known, wished {}", shard.leader_wish)),
        }
        let spec = keyspace.spec.clone().unwrap_or_default();
        for desired in &shard.replicas {
            let entry = self.of_shard(shard.id).iter().find(|entry| entry.node == desired.node);
            match entry {
                Some(entry) if is_leaderless && entry.replica.role != "stopped" => {}
                Some(entry) => differences.extend(differences_of(entry, shard, &spec.changes, spec.leases)),
                None if self.has_responded(desired.node) => {
                    differences.push(format!("node {} does not hold it", desired.node));
                }
                None => differences.push(format!("node {} does not answer", desired.node)),
            }
        }
        differences
    }
}

/// Whether the shard serves no key, because it was split or is the child of a running split.
pub fn is_inactive(shard: &ShardDescription) -> bool {
    ["pending", "retired"].contains(&shard.state.as_str())
}

fn differences_of(
    entry: &ReplicaReport<'_>,
    shard: &ShardDescription,
    changes: &str,
    leases: Option<bool>,
) -> Vec<String> {
    let node = entry.node;
    let replica = entry.replica;
    let mut differences = Vec::new();
    if replica.epoch != shard.epoch {
        differences.push(format!("epoch {} on node {node}, wished {}", replica.epoch, shard.epoch));
    }
    if replica.changes != changes {
        differences.push(format!("changes {} on node {node}, wished {changes}", replica.changes));
    }
    if let Some(desired) = leases.filter(|desired| replica.leases != *desired) {
        let word = |has: bool| if has { "leases" } else { "no leases" };
        differences.push(format!("{} on node {node}, wished {}", word(replica.leases), word(desired)));
    }
    if replica.installing {
        differences.push(format!("node {node} installs a snapshot"));
    }
    if replica.role == "stopped" {
        differences.push(format!("stopped on node {node}"));
    }
    differences
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::{KeyspaceSpec, NodeStatusReply, ShardReplica};

    fn replica(role: &str, term: u64, leader: Option<u64>, applied: u64, hash: &str) -> ReplicaStatus {
        ReplicaStatus {
            shard: 5,
            role: role.to_owned(),
            term,
            leader_node: leader,
            applied_index: applied,
            rolling_hash: hash.to_owned(),
            epoch: 1,
            changes: "keys".to_owned(),
            ..ReplicaStatus::default()
        }
    }

    fn report(node: u64, replica: ReplicaStatus) -> NodeReport {
        let status = NodeStatusReply { node, replicas: vec![replica], ..NodeStatusReply::default() };
        NodeReport { address: format!("node{node}"), is_member: true, status: Ok(status) }
    }

    #[test]
    fn leader_is_highest_term_claimant_or_remembered_leader() {
        let reports = [
            report(1, replica("leader", 4, Some(1), 9, "a")),
            report(2, replica("leader", 5, Some(2), 9, "a")),
            report(3, replica("follower", 5, Some(2), 8, "b")),
        ];
        let statuses = ShardStatuses::of(&reports);
        assert_eq!((statuses.leader(5), statuses.leader(6)), (Some(2), None));
        assert!(statuses.diverged().is_empty(), "replicas at different positions hold different things");
        let closed =
            [report(1, replica("closed", 4, Some(1), 9, "a")), report(2, replica("closed", 5, Some(3), 9, "a"))];
        assert_eq!(ShardStatuses::of(&closed).leader(5), Some(3));
        let split =
            [report(1, replica("leader", 4, Some(1), 9, "a")), report(2, replica("follower", 4, Some(1), 9, "b"))];
        assert_eq!(ShardStatuses::of(&split).diverged(), [5]);
    }

    #[test]
    fn ap_shard_needs_no_leader() {
        let shard = ShardDescription {
            id: 5,
            state: "ready".to_owned(),
            replicas: (1..=3).map(|node| ShardReplica { id: node, node, ..ShardReplica::default() }).collect(),
            ..ShardDescription::default()
        };
        let reports = [report(1, replica("replica", 0, None, 0, "")), report(2, replica("replica", 0, None, 0, ""))];
        let statuses = ShardStatuses::of(&reports);
        assert!(statuses.is_held(&shard), "node 3 is unreachable");
        assert_eq!(statuses.differences(&KeyspaceDescription::default(), &shard), ["node 3 does not answer"]);
        let elsewhere = [report(1, ReplicaStatus { shard: 6, ..replica("replica", 0, None, 0, "") })];
        assert!(!ShardStatuses::of(&elsewhere).is_held(&shard));
    }

    #[test]
    fn differences_from_desired_state_are_described() {
        let shard = ShardDescription {
            id: 5,
            epoch: 1,
            state: "ready".to_owned(),
            leader_wish: 1,
            replicas: vec![
                ShardReplica { id: 1, node: 1, standing: "member".to_owned() },
                ShardReplica { id: 2, node: 2, standing: "member".to_owned() },
            ],
            ..ShardDescription::default()
        };
        let spec = KeyspaceSpec { changes: "keys".to_owned(), leases: Some(false), ..KeyspaceSpec::default() };
        let keyspace = KeyspaceDescription { spec: Some(spec), ..KeyspaceDescription::default() };
        let fine =
            [report(1, replica("leader", 4, Some(1), 9, "a")), report(2, replica("follower", 4, Some(1), 9, "a"))];
        assert!(ShardStatuses::of(&fine).differences(&keyspace, &shard).is_empty());
        let odd = ReplicaStatus {
            epoch: 2,
            changes: "new".to_owned(),
            leases: true,
            ..replica("leader", 4, Some(2), 9, "a")
        };
        let odd = [report(2, odd)];
        let text = ShardStatuses::of(&odd).differences(&keyspace, &shard).join("; ");
        assert_eq!(
            text,
            "led by 2, wished 1; node 1 does not answer; epoch 2 on node 2, wished 1; changes new on node 2, wished \
             keys; leases on node 2, wished no leases"
        );
    }
}
