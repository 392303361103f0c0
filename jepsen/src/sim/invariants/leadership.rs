//! Raft leadership invariants: election safety, leader completeness and lease safety.
//!
//! - A term has at most one leader.
//! - The leader of the newest term has every committed entry.
//! - No replica relies on a lease while there is a leader of a later term.
//! - Terms and applied indexes never decrease within a boot, and a replica never falls below a term in which it led.
//!   Only the rebuild of a damaged replica may go back to an older snapshot, from which it replays its log.
//!
//! All replicas are sampled at the same instant, so their states can be compared.

use kvorum_api::{GroupId, NodeId, ReplicaId, ShardId};
use kvorum_consensus::replicator::{ReplicaStatus, Role};
use std::collections::{BTreeMap, BTreeSet};

/// A sample of one replica.
pub struct ReplicaSample {
    pub node: NodeId,
    pub status: ReplicaStatus,
    /// The term of the lease that it relies on.
    pub trusted_term: Option<u64>,
    /// Whether its node has unreadable rows.
    pub is_damaged: bool,
}

/// The leadership history observed so far.
#[derive(Default)]
pub struct LeadershipChecker {
    /// The leader of each shard and term.
    leaders: BTreeMap<(ShardId, u64), NodeId>,
    /// The highest term of each shard.
    terms: BTreeMap<ShardId, u64>,
    /// The highest index that any replica has applied, and which is therefore committed.
    committed: BTreeMap<ShardId, u64>,
    /// The highest term in which a replica led, across restarts.
    led: BTreeMap<(NodeId, ShardId, ReplicaId), u64>,
    /// The term and the applied index that each replica must not fall below in its current boot.
    progress: BTreeMap<(NodeId, ShardId, ReplicaId), (u64, u64)>,
}

impl LeadershipChecker {
    /// Checks one sample of all replicas and returns the violations.
    pub fn check(&mut self, all: &[ReplicaSample]) -> Vec<String> {
        let mut violations = Vec::new();
        for sample in all {
            self.check_replica(sample, &mut violations);
        }
        for sample in all.iter().filter(|sample| sample.status.role == Role::Leader) {
            let ReplicaStatus { shard, term, last_log_index, .. } = sample.status;
            let newest = self.terms.get(&shard).copied();
            let committed = self.committed_index(shard);
            if newest == Some(term) && last_log_index < committed {
                violations.push(format!(
                    "node {} leads shard {shard} in term {term} and its log ends at {last_log_index}, before \
                     {committed}, which is decided",
                    sample.node
                ));
            }
        }
        for holder in all {
            let Some(term) = holder.trusted_term else { continue };
            let shard = holder.status.shard;
            let later = all.iter().find(|other| {
                other.status.shard == shard && other.status.role == Role::Leader && other.status.term > term
            });
            if let Some(later) = later {
                let node = holder.node;
                let other = later.node;
                let elected = later.status.term;
                violations.push(format!(
                    "node {node} trusts its lease on shard {shard} of term {term}, and node {other} leads in term \
                     {elected}"
                ));
            }
        }
        violations
    }

    /// Resets the per-boot state of a node.
    pub fn on_crash(&mut self, id: NodeId) {
        self.progress.retain(|(node, ..), _| *node != id);
    }

    /// Drops the terms in which a machine led, after it lost its data.
    pub fn on_data_loss(&mut self, id: NodeId) {
        self.led.retain(|(node, ..), _| *node != id);
    }

    /// The highest term of a shard.
    pub fn term(&self, shard: ShardId) -> u64 {
        self.terms.get(&shard).copied().unwrap_or(0)
    }

    /// The highest index of a shard known to be committed.
    pub fn committed_index(&self, shard: ShardId) -> u64 {
        self.committed.get(&shard).copied().unwrap_or(0)
    }

    fn check_replica(&mut self, sample: &ReplicaSample, violations: &mut Vec<String>) {
        let ReplicaSample { node, status, .. } = sample;
        let node = *node;
        let shard = status.shard;
        let term = status.term;
        let key = (node, shard, status.replica);
        let newest = self.terms.entry(shard).or_default();
        *newest = (*newest).max(term);
        if status.role == Role::Leader {
            let leader = *self.leaders.entry((shard, term)).or_insert(node);
            if leader != node {
                violations.push(format!("term {term} of shard {shard} has two leaders: nodes {leader} and {node}"));
            }
        }
        let is_participant = matches!(status.role, Role::Leader | Role::Candidate | Role::Follower);
        let led = self.led.entry(key).or_default();
        if is_participant && term < *led {
            violations.push(format!("node {node} is in term {term} of shard {shard}, and has led in term {led}"));
        }
        if status.role == Role::Leader {
            *led = (*led).max(term);
        }
        if status.state.is_installing {
            return;
        }
        let applied = status.state.applied.position.map_or(0, |position| position.index);
        let (term_before, applied_before) = self.progress.get(&key).copied().unwrap_or_default();
        if is_participant && term < term_before {
            violations.push(format!("the term of shard {shard} on node {node} went back from {term_before} to {term}"));
        }
        if applied < applied_before && !sample.is_damaged {
            violations.push(format!("shard {shard} on node {node} went back from {applied_before} to {applied}"));
        }
        let term = if is_participant { term } else { term_before };
        self.progress.insert(key, (term, if sample.is_damaged { 0 } else { applied }));
        let committed = self.committed.entry(shard).or_default();
        *committed = (*committed).max(applied);
    }
}

/// The replicas that act as leaders although an entry of a later term has been applied.
pub fn deposed(all: &[ReplicaSample]) -> BTreeSet<(NodeId, GroupId)> {
    let mut deposed = BTreeSet::new();
    for ReplicaSample { node, status, .. } in all.iter().filter(|sample| sample.status.role == Role::Leader) {
        let peers = all.iter().filter(|other| other.status.shard == status.shard);
        if peers.filter_map(|peer| peer.status.state.applied.position).any(|applied| applied.term > status.term) {
            deposed.insert((*node, status.shard.into()));
        }
    }
    deposed
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{LogPosition, ReplicaId};
    use kvorum_storage::cp_shard::ShardState;

    fn sample(
        node: u64,
        role: Role,
        (term, last, applied): (u64, u64, u64),
        trusted_term: Option<u64>,
    ) -> ReplicaSample {
        let mut state = ShardState::default();
        state.applied.position = Some(LogPosition { term, index: applied });
        let status = ReplicaStatus {
            shard: ShardId(1),
            replica: ReplicaId(node),
            role,
            term,
            leader: None,
            blocked_reason: None,
            differs: None,
            last_log_index: last,
            committed_index: applied,
            flushed_index: 0,
            purged_index: 0,
            staleness: None,
            state,
            repair: None,
        };
        ReplicaSample { node: NodeId(node), status, trusted_term, is_damaged: false }
    }

    #[test]
    fn valid_leader_change_passes() {
        let mut checker = LeadershipChecker::default();
        let first = [sample(1, Role::Leader, (1, 5, 5), Some(1)), sample(2, Role::Follower, (1, 5, 4), None)];
        assert_eq!(checker.check(&first), Vec::<String>::new());
        let deposed = [sample(1, Role::Leader, (1, 5, 5), None), sample(2, Role::Leader, (2, 6, 6), Some(2))];
        assert_eq!(checker.check(&deposed), Vec::<String>::new());
    }

    #[test]
    fn applied_index_may_go_back_only_until_the_damage_is_repaired() {
        let follows =
            |progress, is_damaged| [ReplicaSample { is_damaged, ..sample(1, Role::Follower, progress, None) }];
        let mut checker = LeadershipChecker::default();
        assert!(checker.check(&follows((2, 5, 5), true)).is_empty());
        assert!(checker.check(&follows((1, 5, 5), true)).join("").contains("the term of shard 1"));
        assert!(checker.check(&follows((2, 5, 4), false)).is_empty());
        assert!(checker.check(&follows((2, 5, 3), false)).join("").contains("went back from 4 to 3"));
    }

    #[test]
    fn each_leadership_violation_is_detected() {
        let run_check = |rounds: &[&[ReplicaSample]]| {
            let mut checker = LeadershipChecker::default();
            rounds.iter().flat_map(|check| checker.check(check)).collect::<Vec<_>>().join("\n")
        };
        let leads = |node, progress, trusted| sample(node, Role::Leader, progress, trusted);
        let follows = |node, progress| sample(node, Role::Follower, progress, None);
        assert!(run_check(&[&[leads(1, (1, 5, 5), None), leads(2, (1, 5, 5), None)]]).contains("two leaders"));
        assert!(run_check(&[&[leads(1, (2, 5, 4), None), follows(2, (2, 6, 6))]]).contains("which is decided"));
        assert!(run_check(&[&[leads(1, (1, 5, 5), Some(1)), leads(2, (2, 5, 5), None)]]).contains("trusts its lease"));
        assert!(run_check(&[&[follows(1, (2, 5, 5))], &[follows(1, (1, 5, 5))]]).contains("went back from 2 to 1"));
        assert!(run_check(&[&[follows(1, (2, 5, 5))], &[follows(1, (2, 5, 4))]]).contains("went back from 5 to 4"));
        let mut checker = LeadershipChecker::default();
        assert!(checker.check(&[leads(1, (3, 5, 5), None)]).is_empty());
        checker.on_crash(NodeId(1));
        assert!(checker.check(&[follows(1, (2, 5, 3))]).join("").contains("has led in term 3"));
    }
}
