//! Invariants of term checks, whichever of them the network would deliver.
//!
//! - The replicas that would confirm a deposed leader's term do not suffice for its reads.
//! - In joint consensus, replicas that suffice for a read leave no majority of either voter set to elect another.
//!
//! Client histories show these violations only if a read falls between an election and the next heartbeat.

use kvorum_api::{NodeId, ReplicaId, ShardId};
use kvorum_consensus::cp::group::Group;
use std::sync::Arc;

/// A running Raft replica on a node that has kept its data.
pub(super) struct RunningGroup {
    pub node: NodeId,
    pub shard: ShardId,
    /// The term in which it leads, if it does.
    pub leader_term: Option<u64>,
    pub group: Arc<Group>,
}

/// Checks one sample of all replicas and returns the violations.
pub(super) fn check(all: &[RunningGroup]) -> Vec<String> {
    let violations = all.iter().flat_map(|leader| [check_deposed(leader, all), check_joint(leader)]);
    violations.flatten().collect()
}

fn check_deposed(leader: &RunningGroup, all: &[RunningGroup]) -> Option<String> {
    let node = leader.node;
    let shard = leader.shard;
    let term = leader.leader_term?;
    let peers = || all.iter().filter(|other| other.shard == shard && other.node != node);
    let successor = peers().find(|peer| peer.leader_term > Some(term))?.node;
    let confirming: Vec<_> =
        peers().filter(|peer| peer.group.confirms_term(term)).map(|peer| peer.group.replica()).collect();
    leader.group.is_read_confirmed_by(&confirming).then(|| {
        format!("{confirming:?} would confirm term {term} of shard {shard} to node {node}, but node {successor} leads")
    })
}

fn check_joint(leader: &RunningGroup) -> Option<String> {
    let node = leader.node;
    let shard = leader.shard;
    let term = leader.leader_term?;
    let voter_sets = leader.group.voter_sets();
    let [old, new] = &voter_sets[..] else { return None };
    // All voters confirm, except those of one majority that does not need the leader.
    let sufficient = [old, new].into_iter().find_map(|voters| {
        let electors: Vec<_> = voters.iter().filter(|voter| **voter != leader.group.replica()).collect();
        electors.windows(voters.len() / 2 + 1).find_map(|majority| {
            let rest: Vec<ReplicaId> = old.union(new).filter(|voter| !majority.contains(voter)).copied().collect();
            leader.group.is_read_confirmed_by(&rest).then_some(rest)
        })
    })?;
    Some(format!("{sufficient:?} confirm a read of node {node} in term {term} of shard {shard}, of {voter_sets:?}"))
}
