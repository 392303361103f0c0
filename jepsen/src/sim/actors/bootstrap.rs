//! Cluster bootstrap in the simulator: waits for the initial keyspaces and creates the AP ones.

use crate::sim::{
    scenario::{ap::NAME, crdt},
    world::{CONVERGE_TIMEOUT, World},
};
use kvorum_api::{MergeRule, Mode};
use kvorum_consensus::{
    Node,
    metadata::{ClusterMap, KeyspaceSpec, METADATA_SHARD, MetadataCommand, ShardRow},
};
use kvorum_storage::command::ChangeImages;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Waits until every node knows the initial keyspaces and has opened its AP replicas. Returns false on timeout.
    pub(in crate::sim) async fn bootstrap(&mut self) -> bool {
        if !self.wait_until(CONVERGE_TIMEOUT, World::is_bootstrapped).await {
            return false;
        }
        let Some(replicas) = self.scenario.leaderless.as_ref().map(|scenario| scenario.replicas) else { return true };
        let images = if self.seed.is_multiple_of(2) { ChangeImages::Keys } else { ChangeImages::NewAndOld };
        let deadline = Instant::now() + CONVERGE_TIMEOUT;
        while Instant::now() < deadline {
            if let Some((node, _)) = self.leader_of(METADATA_SHARD).and_then(|leader| self.network.node(leader)) {
                for (name, merge) in [(NAME, MergeRule::Lww), (crdt::NAME, crdt::keyspace_rule_of(self.seed))] {
                    let images = (name == NAME && self.scenario.has_ap_changelog()).then_some(images);
                    let mode = Some(Mode::Ap);
                    let merge = Some(merge);
                    let replicas = Some(replicas);
                    let interval_ms = self.scenario.leaderless.as_ref().and_then(|scenario| scenario.interval_ms);
                    let interval_ms = interval_ms.filter(|_| name == NAME);
                    let spec = KeyspaceSpec { mode, merge, replicas, images, interval_ms, ..KeyspaceSpec::default() };
                    let result = create_keyspace(&node, name, spec).await;
                    self.trace.event(format_args!("keyspace {name} is put on the map: {result:?}"));
                }
            }
            if self.wait_until(ATTEMPT_TIMEOUT, World::ap_replicas_are_open).await {
                return true;
            }
        }
        false
    }

    /// Whether every node knows the initial keyspaces.
    fn is_bootstrapped(&self) -> bool {
        self.running().all(|(_, node)| node.map().keyspaces.len() >= self.scenario.initial_keyspaces().len())
    }

    /// Whether every node has opened the AP replicas assigned to it.
    fn ap_replicas_are_open(&self) -> bool {
        self.running().all(|(id, node)| {
            let map = node.map();
            let is_held = |name| {
                let Some(row) = shard_in(&map, name) else { return false };
                map.replica_on(row.shard, id).is_none() || node.replicas().ap_replica(row.shard).is_some()
            };
            is_held(NAME) && is_held(crdt::NAME)
        })
    }
}

/// The shard of a single-shard keyspace, if the map has it.
pub(crate) fn shard_in<'a>(map: &'a ClusterMap, name: &str) -> Option<&'a ShardRow> {
    let keyspace = map.keyspace(name)?.id;
    map.shards.values().find(|row| row.keyspace == keyspace)
}

/// Creates a keyspace unless an earlier attempt already did.
async fn create_keyspace(node: &Node, name: &str, spec: KeyspaceSpec) -> Result<(), String> {
    if node.map().keyspace(name).is_some() {
        return Ok(());
    }
    let command = MetadataCommand::CreateKeyspace { name: name.to_owned(), spec };
    node.change_metadata(command, ATTEMPT_TIMEOUT).await.map(drop).map_err(|error| error.to_string())
}
