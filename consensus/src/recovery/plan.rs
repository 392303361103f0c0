//! Assesses which groups lost their majority and picks the newest surviving log. Pure.
//!
//! **Invariant.** CP majorities are judged by Raft's newest membership, never by the map, which may lag. The newest log
//! contains every entry that any survivor knows to be committed. The same reports give the same result.

use super::{NodeReport, ReplicaReport};
use crate::{
    metadata::{ClusterMap, METADATA_SHARD, ShardStage},
    net::handshake::majority,
};
use kvorum_api::{Mode, NodeId, ReplicaId, ShardId};
use kvorum_storage::planted;
use std::{cmp::Reverse, collections::BTreeMap};

/// What can be done for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardRecoverability {
    /// It still has a majority.
    HasMajority,
    /// A successor is already assigned and about to take over.
    AwaitingTakeover,
    /// It lost its majority; this node has the newest surviving log, or in AP the newest write.
    MajorityLost(NodeId),
    /// No replica with a log survives.
    NoSurvivor,
}

/// The assessment of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardAssessment {
    /// Its shard; 0 is the metadata group.
    pub shard: ShardId,
    /// What can be done for it.
    pub recoverability: ShardRecoverability,
    /// The surviving replicas, by node.
    pub survivors: BTreeMap<NodeId, ReplicaReport>,
    /// The voters of the newest surviving membership, or else of the map.
    pub voters: Vec<(ReplicaId, NodeId)>,
    /// The voters that did not survive.
    pub missing: Vec<(ReplicaId, NodeId)>,
}

impl ShardAssessment {
    /// The replica to continue from.
    #[must_use]
    pub fn chosen(&self) -> Option<(NodeId, &ReplicaReport)> {
        let ShardRecoverability::MajorityLost(node) = self.recoverability else { return None };
        self.survivors.get(&node).map(|replica_report| (node, replica_report))
    }

    /// Whether this is a forced new metadata group that the map does not record yet.
    #[must_use]
    pub fn is_unrecorded(&self, map: &ClusterMap) -> bool {
        let is_new = |(replica, _): &(ReplicaId, NodeId)| *replica >= map.counters.next_replica;
        self.shard == METADATA_SHARD
            && self.recoverability == ShardRecoverability::HasMajority
            && self.voters.iter().any(is_new)
    }
}

/// Assesses the metadata group and every shard of the map.
#[must_use]
pub fn assess_shards(map: &ClusterMap, reports: &BTreeMap<NodeId, NodeReport>) -> Vec<ShardAssessment> {
    let mut held: BTreeMap<ShardId, BTreeMap<NodeId, ReplicaReport>> = BTreeMap::new();
    for (node, report) in reports {
        for replica_report in report
            .replicas
            .iter()
            .filter(|replica_report| !map.has_dropped(replica_report.shard, replica_report.replica))
        {
            held.entry(replica_report.shard).or_default().insert(*node, replica_report.clone());
        }
    }
    prefer_newer_parents(map, &mut held);
    let shards = std::iter::once(METADATA_SHARD).chain(map.shards.keys().copied());
    let shards = shards.filter(|shard| map.mode_of(*shard) == Mode::Cp || !planted!("recovery-skips-ap"));
    let mut assessments: BTreeMap<ShardId, ShardAssessment> = BTreeMap::new();
    // A parent has a lower id than its children, so it is assessed first.
    for shard in shards {
        let held = held.remove(&shard).unwrap_or_default();
        let mut assessment = match map.mode_of(shard) {
            Mode::Cp => assess_shard(map, shard, held),
            Mode::Ap => assess_ap_shard(map, shard, held, reports),
        };
        if assessment.recoverability == ShardRecoverability::NoSurvivor
            && let Some(parent) = map.parent_of(shard).and_then(|parent| assessments.get(&parent))
        {
            inherit(map, &mut assessment, parent, reports);
        }
        assessments.insert(shard, assessment);
    }
    assessments.into_values().collect()
}

/// The survivor that keeps the newest rows of an ancestor.
fn newest_keeper(survivors: &BTreeMap<NodeId, ReplicaReport>) -> Option<(&NodeId, &ReplicaReport)> {
    let keepers = survivors.iter().filter(|(_, report)| report.keeps_rows());
    keepers.max_by_key(|(node, report)| (report.written_ms, Reverse(**node)))
}

/// A sealed snapshot gives a node the parent's newest log, however old the rows that it keeps. If only such rows are
/// left of a child, and another node has newer ones under its unsealed parent, the keepers are passed over for both.
fn prefer_newer_parents(map: &ClusterMap, held: &mut BTreeMap<ShardId, BTreeMap<NodeId, ReplicaReport>>) {
    let mut passed_over = Vec::new();
    for (child, survivors) in held.iter() {
        let Some(parent) = map.parent_of(*child) else { continue };
        let Some((_, kept)) = newest_keeper(survivors) else { continue };
        let has_newer_rows = |(node, report): (&NodeId, &ReplicaReport)| {
            let is_waiting = !survivors.contains_key(node) && map.replica_on(*child, *node).is_some();
            is_waiting && !report.voters.is_empty() && report.written_ms > kept.written_ms
        };
        let has_log = survivors.values().any(|report| !report.voters.is_empty());
        if !has_log && held.get(&parent).is_some_and(|parents| parents.iter().any(has_newer_rows)) {
            passed_over.extend(survivors.keys().flat_map(|node| [(*child, *node), (parent, *node)]));
        }
    }
    for (shard, node) in passed_over {
        if let Some(report) = held.get_mut(&shard).and_then(|survivors| survivors.get_mut(&node)) {
            report.last = None;
        }
    }
}

/// Reassesses a child of which no log survives. A survivor that has not opened it yet still has its rows, under a
/// parent that is not sealed there.
fn inherit(
    map: &ClusterMap,
    child: &mut ShardAssessment,
    parent: &ShardAssessment,
    reports: &BTreeMap<NodeId, NodeReport>,
) {
    let mut waiting = BTreeMap::new();
    for row in map.replicas_of(child.shard) {
        if reports.contains_key(&row.node) && !child.survivors.contains_key(&row.node) {
            waiting.insert(row.node, row.replica);
        }
    }
    let is_pending = map.shards.get(&child.shard).is_some_and(|row| row.stage == ShardStage::Pending);
    let has_live_parent =
        matches!(parent.recoverability, ShardRecoverability::HasMajority | ShardRecoverability::AwaitingTakeover);
    if let Some((node, parent_report)) = parent.chosen()
        && let Some(replica) = waiting.get(&node).copied()
    {
        let written_ms = parent_report.written_ms;
        child.survivors.insert(node, ReplicaReport { shard: child.shard, replica, written_ms, ..Default::default() });
        child.missing.retain(|(_, node)| !waiting.contains_key(node));
        child.recoverability = ShardRecoverability::MajorityLost(node);
    } else if is_pending || has_live_parent && !waiting.is_empty() {
        child.recoverability = ShardRecoverability::HasMajority;
    }
}

/// The members of an AP shard are those of the map. A member that answers without reporting its replica counts as
/// a survivor with an empty one.
fn assess_ap_shard(
    map: &ClusterMap,
    shard: ShardId,
    mut held: BTreeMap<NodeId, ReplicaReport>,
    reports: &BTreeMap<NodeId, NodeReport>,
) -> ShardAssessment {
    let rows = map.replicas_of(shard);
    let mut survivors = BTreeMap::new();
    for row in rows.iter().filter(|row| reports.contains_key(&row.node)) {
        let report = held.remove(&row.node).unwrap_or_default();
        survivors.insert(row.node, ReplicaReport { shard, replica: row.replica, ..report });
    }
    let voters: Vec<_> = rows.iter().filter(|row| row.is_member()).map(|row| row.address()).collect();
    let missing: Vec<_> = voters.iter().copied().filter(|(_, node)| !survivors.contains_key(node)).collect();
    let newest = survivors
        .iter()
        .max_by_key(|(node, report)| (voters.contains(&(report.replica, **node)), report.written_ms, Reverse(**node)));
    let recoverability = match newest {
        None => ShardRecoverability::NoSurvivor,
        Some(_) if voters.len() - missing.len() >= majority(voters.len()) => ShardRecoverability::HasMajority,
        Some((node, _)) => ShardRecoverability::MajorityLost(*node),
    };
    ShardAssessment { shard, recoverability, survivors, voters, missing }
}

fn assess_shard(map: &ClusterMap, shard: ShardId, survivors: BTreeMap<NodeId, ReplicaReport>) -> ShardAssessment {
    let has_survived = |(replica, node): &(ReplicaId, NodeId)| {
        survivors.get(node).is_some_and(|replica_report| replica_report.replica == *replica)
    };
    let with_members = survivors.iter().filter(|(_, replica_report)| !replica_report.voters.is_empty());
    // Ties go to the lowest node id, so that every coordinator picks the same replica.
    let newest = with_members.max_by_key(|(node, replica_report)| (replica_report.last, Reverse(**node)));
    let by_map = || vec![map.replicas_of(shard).iter().map(|row| row.address()).collect::<Vec<_>>()];
    let sets = newest.map_or_else(by_map, |(_, replica_report)| replica_report.voters.clone());
    let has_majority = |set: &Vec<_>| set.iter().filter(|voter| has_survived(voter)).count() >= majority(set.len());
    let has_successor = survivors.values().any(|replica_report| map.has_successor(shard, replica_report.replica));
    let is_creating = map.shards.get(&shard).is_some_and(|row| row.stage == ShardStage::Creating);
    let recoverability = match newest {
        _ if has_successor => ShardRecoverability::AwaitingTakeover,
        Some(_) if sets.iter().all(has_majority) => ShardRecoverability::HasMajority,
        Some((node, _)) => ShardRecoverability::MajorityLost(*node),
        // Not bootstrapped yet, and a majority of its initial members survives.
        None if is_creating && sets.iter().all(has_majority) => ShardRecoverability::HasMajority,
        None => match newest_keeper(&survivors) {
            Some((node, _)) => ShardRecoverability::MajorityLost(*node),
            None => ShardRecoverability::NoSurvivor,
        },
    };
    // In joint consensus, report the set with the most missing voters.
    let voters =
        sets.into_iter().max_by_key(|set| set.iter().filter(|voter| !has_survived(voter)).count()).unwrap_or_default();
    let missing = voters.iter().copied().filter(|voter| !has_survived(voter)).collect();
    ShardAssessment { shard, recoverability, survivors, voters, missing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{Counters, ReplicaRow, ShardRow};
    use kvorum_api::{KeyspaceId, LogPosition, PlacementRange};

    const SHARD: ShardId = ShardId(7);

    fn voters_on(ids: &[u64]) -> Vec<(ReplicaId, NodeId)> {
        ids.iter().map(|id| (ReplicaId(10 + id), NodeId(*id))).collect()
    }

    fn map(replicas: &[u64]) -> ClusterMap {
        let initial_members = voters_on(replicas);
        let row = ShardRow {
            shard: SHARD,
            keyspace: KeyspaceId(1),
            range: PlacementRange::all(),
            epoch: 1,
            incarnation: 0,
            replicas: ReplicaRow::members(&initial_members),
            initial_members,
            preferred_leader: NodeId(1),
            is_leader_pinned: false,
            departed: Vec::new(),
            stage: ShardStage::Ready,
            parent: None,
            children: None,
        };
        let counters = Counters { serial: 1, next_replica: ReplicaId(30), ..Counters::default() };
        ClusterMap { shards: BTreeMap::from([(SHARD, row)]), counters, ..ClusterMap::default() }
    }

    fn node_report(node: u64, (term, index): (u64, u64), voters: &[&[u64]]) -> (NodeId, NodeReport) {
        let voters = voters.iter().map(|set| voters_on(set)).collect();
        let last = Some(LogPosition { term, index });
        let replica_report =
            ReplicaReport { shard: SHARD, replica: ReplicaId(10 + node), last, voters, ..ReplicaReport::default() };
        (NodeId(node), NodeReport { replicas: vec![replica_report], ..NodeReport::default() })
    }

    fn recoverability(
        map: &ClusterMap,
        reports: impl IntoIterator<Item = (NodeId, NodeReport)>,
    ) -> ShardRecoverability {
        let found = assess_shards(map, &reports.into_iter().collect());
        found.into_iter().find(|assessment| assessment.shard == SHARD).expect("the map has it").recoverability
    }

    #[test]
    fn newest_log_is_chosen_by_term_then_index() {
        let five: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
        let map = map(&[1, 2, 3, 4, 5]);
        assert_eq!(
            recoverability(&map, [node_report(1, (3, 90), five), node_report(2, (4, 8), five)]),
            ShardRecoverability::MajorityLost(NodeId(2))
        );
        assert_eq!(
            recoverability(&map, [node_report(1, (4, 9), five), node_report(2, (4, 8), five)]),
            ShardRecoverability::MajorityLost(NodeId(1))
        );
        assert_eq!(
            recoverability(&map, [node_report(1, (4, 8), five), node_report(2, (4, 8), five)]),
            ShardRecoverability::MajorityLost(NodeId(1)),
            "one of two"
        );
        let three = [node_report(1, (4, 8), five), node_report(2, (4, 7), five), node_report(5, (3, 7), five)];
        assert_eq!(recoverability(&map, three), ShardRecoverability::HasMajority);
    }

    /// In both cases the map alone would give the opposite result.
    #[test]
    fn majority_is_judged_by_raft_membership_not_map() {
        let moved: &[&[u64]] = &[&[1, 4, 5]];
        let mut behind = map(&[1, 2, 3]);
        behind.counters.next_replica = ReplicaId(14);
        assert_eq!(
            recoverability(&behind, [node_report(1, (2, 9), moved), node_report(4, (2, 9), moved)]),
            ShardRecoverability::HasMajority
        );
        let is_elsewhere = [node_report(1, (2, 9), &[&[1, 2, 3]]), node_report(4, (1, 1), &[&[1, 4, 5]])];
        assert_eq!(recoverability(&map(&[1, 4, 5]), is_elsewhere), ShardRecoverability::MajorityLost(NodeId(1)));
    }

    #[test]
    fn joint_consensus_needs_both_majorities() {
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        let map = map(&[1, 2, 3, 4]);
        assert_eq!(
            recoverability(&map, [node_report(1, (2, 9), joint), node_report(4, (2, 9), joint)]),
            ShardRecoverability::MajorityLost(NodeId(1))
        );
        assert_eq!(
            recoverability(&map, [node_report(1, (2, 9), joint), node_report(2, (2, 9), joint)]),
            ShardRecoverability::HasMajority
        );
    }

    /// A replica that its node has not opened yet may hold entries that no other has.
    #[test]
    fn unopened_replica_counts_as_survivor() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let (node, mut unopened) = node_report(2, (0, 0), &[]);
        unopened.replicas[0].last = None;
        assert_eq!(
            recoverability(&map(&[1, 2, 3]), [node_report(1, (4, 8), three), (node, unopened)]),
            ShardRecoverability::HasMajority
        );
    }

    #[test]
    fn group_without_any_log_has_no_survivor() {
        assert_eq!(recoverability(&map(&[1, 2, 3]), []), ShardRecoverability::NoSurvivor);
        let (node, mut empty) = node_report(1, (0, 0), &[]);
        empty.replicas[0].last = None;
        assert_eq!(recoverability(&map(&[1, 2, 3]), [(node, empty)]), ShardRecoverability::NoSurvivor);
    }
}
