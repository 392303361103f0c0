//! Invariants of the lock tables: replicas agree on them at every position, and they are empty in the end.

use crate::sim::world::{CONVERGE_TIMEOUT, World};
use kvorum_api::{LogPosition, NodeId, ShardId};
use kvorum_consensus::replicas::CpReplica;
use kvorum_storage::txn::Pending;
use std::collections::BTreeMap;

/// The unfinished transactions that a replica had at each position.
#[derive(Default)]
pub struct LockTableChecker(BTreeMap<(ShardId, LogPosition), (Vec<Pending>, NodeId)>);

impl LockTableChecker {
    /// Finds a lock or a commit record that a restart or a snapshot has lost. The rolling hash covers only commands.
    pub fn check(&mut self, id: NodeId, replica: &CpReplica) -> Option<String> {
        let state = replica.shard().state();
        let position = state.applied.position.filter(|_| !state.is_installing)?;
        let shard = replica.shard_id();
        let pending = replica.shard().pending_transactions();
        let (known, first) = self.0.entry((shard, position)).or_insert_with(|| (pending.clone(), id));
        (*known != pending).then(|| {
            format!(
                "lock tables of shard {shard} differ at {position}: node {first} had {known:?}, node {id} {pending:?}"
            )
        })
    }
}

impl World {
    /// Waits until no intent, reservation, commit record or lease is left, without sending any request.
    pub(super) async fn wait_until_resolved(&mut self) {
        if self.scenario.txn.is_some()
            && !self.wait_until(CONVERGE_TIMEOUT, |world| world.unresolved().is_empty()).await
        {
            self.report_violation(format!("unresolved after {CONVERGE_TIMEOUT:?}: {}", self.unresolved().join("; ")));
        }
    }

    /// What is left on the most advanced replicas of each shard. The others may hibernate until they are needed.
    fn unresolved(&self) -> Vec<String> {
        let mut found = Vec::new();
        for shard in self.observer.shards.keys() {
            let replicas = || self.running().filter_map(|(id, node)| Some((id, node.replica(*shard)?)));
            let applied = |replica: &CpReplica| replica.shard().state().applied.position.map(|it| it.index);
            let newest = replicas().filter_map(|(_, replica)| applied(&replica)).max();
            for (id, replica) in replicas().filter(|(_, replica)| applied(replica) == newest) {
                let pending = replica.shard().pending_transactions();
                let leases = replica.shard().leases().len();
                if !pending.is_empty() || leases > 0 {
                    found.push(format!("shard {shard} on node {id} has {leases} leases and {pending:?}"));
                }
            }
        }
        found
    }
}
