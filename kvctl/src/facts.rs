//! What the nodes say of the shards they hold, put together.
//!
//! ```text
//!   node 1: shard 5 leader  ┐
//!   node 2: shard 5 follower┼─▶ shard 5: led by 1, three replicas at one position ─▶ beside what the map wishes
//!   node 3: shard 5 closed  ┘
//! ```
//!
//! **Invariant.** A node that does not answer says nothing: what only it could know is unknown, never wrong.

use kvorum_api::proto::{KeyspaceDescription, ReplicaStatus, ShardDescription};
use kvorum_client::NodeReport;
use std::collections::{BTreeMap, BTreeSet};

/// One replica, in its node's own words.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaReport<'a> {
    pub node: u64,
    pub replica: &'a ReplicaStatus,
}

/// All replicas of all shards, by shard.
#[derive(Debug, Default)]
pub struct ShardStatuses<'a> {
    shards: BTreeMap<u64, Vec<ReplicaReport<'a>>>,
    /// Nodes that answered.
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

    /// Whether the node answered.
    pub fn has_responded(&self, node: u64) -> bool {
        self.responded.contains(&node)
    }

    /// The replicas of a shard that are known.
    pub fn of_shard(&self, shard: u64) -> &[ReplicaReport<'a>] {
        self.shards.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Who leads: who says so itself in the newest term; of a group that is closed, whom its replicas remember.
    pub fn leader(&self, shard: u64) -> Option<u64> {
        let statuses = self.of_shard(shard);
        let leaders = statuses.iter().filter(|entry| entry.replica.role == "leader");
        let leads = leaders.max_by_key(|entry| entry.replica.term).map(|entry| entry.node);
        leads.or_else(|| {
            let hibernated = statuses.iter().filter(|entry| entry.replica.role == "closed");
            hibernated.max_by_key(|entry| entry.replica.term).and_then(|entry| entry.replica.leader_node)
        })
    }

    /// About how many bytes a shard has: the most that one of its replicas names.
    pub fn bytes(&self, shard: u64) -> Option<u64> {
        self.of_shard(shard).iter().filter_map(|entry| entry.replica.bytes).max()
    }

    /// Writes of a keyspace that were lost to one that had not seen them: at least so many.
    pub fn lost_updates(&self, keyspace: &KeyspaceDescription) -> u64 {
        let statuses = keyspace.shards.iter().flat_map(|shard| self.of_shard(shard.id));
        statuses.filter_map(|entry| Some(entry.replica.reconciling.as_ref()?.lost_updates)).sum()
    }

    /// Shards of which two replicas stand at one position and do not hold the same. There must be none.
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

    /// Whether every node that answers holds the replicas that are placed on it.
    pub fn is_held(&self, shard: &ShardDescription) -> bool {
        let is_on = |node: u64| self.of_shard(shard.id).iter().any(|entry| entry.node == node);
        shard.replicas.iter().all(|replica| is_on(replica.node) || !self.has_responded(replica.node))
    }

    /// Which facts of a shard are not as wished, in words; none = all that is known is as wished.
    pub fn differences(&self, keyspace: &KeyspaceDescription, shard: &ShardDescription) -> Vec<String> {
        let mut differences = Vec::new();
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
        let spec = keyspace.wish.clone().unwrap_or_default();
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

fn differences_of(
    entry: &ReplicaReport<'_>,
    shard: &ShardDescription,
    changes: &str,
    leases: Option<bool>,
) -> Vec<String> {
    let (node, replica) = (entry.node, entry.replica);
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
    use kvorum_api::proto::{KeyspaceWish, NodeStatusReply, ShardReplica};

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
        assert!(statuses.is_held(&shard), "node 3 says nothing");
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
        let spec = KeyspaceWish { changes: "keys".to_owned(), leases: Some(false), ..KeyspaceWish::default() };
        let keyspace = KeyspaceDescription { wish: Some(spec), ..KeyspaceDescription::default() };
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
