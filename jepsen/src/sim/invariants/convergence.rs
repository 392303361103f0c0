//! Convergence checks, run after all faults are healed.
//!
//! In order: the cluster becomes quiescent, all nodes have the same map, transactions are resolved, every shard accepts
//! a write, every key is read, the history is checked, replicas agree, changelog readers catch up, splits have left
//! the right rows, and dropped shards leave no data on disk.
//!
//! **Invariant.** Each step finishes within a bounded simulated time or reports a violation.

use super::{
    changelog,
    leaked_data::{HostedShards, leaked_data},
    positions,
};
use crate::sim::{
    actors::{
        cp_client::{Client, WorkloadContext},
        keyspace_admin::DroppedReplica,
    },
    expiry,
    history::{Key, Record, violations},
    verdict,
    world::{CONVERGE_TIMEOUT, World},
};
use kvorum_api::{NodeId, ShardId};
use kvorum_consensus::{
    RequestContext,
    metadata::{ClusterMap, METADATA_KEYSPACE, METADATA_SHARD},
};
use kvorum_storage::{Condition, Operation, WriteCommand, keys};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Timeout of a write through a handle to a dropped replica.
const DROPPED_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    /// Runs all final checks.
    pub(crate) async fn run_final_checks(&mut self, ctx: &WorkloadContext) {
        self.wait_for_quiescence().await;
        Box::pin(self.finish_conversions()).await;
        if !self.wait_until(CONVERGE_TIMEOUT, World::has_one_map).await {
            let maps = self.running().map(|(id, node)| {
                let held: Vec<ShardId> = positions(node).into_keys().collect();
                format!("node {id} is at revision {} and holds shards {held:?}", node.map().revision)
            });
            self.report_violation(format!(
                "nodes do not agree on the map within {CONVERGE_TIMEOUT:?}: {}",
                maps.collect::<Vec<_>>().join("; ")
            ));
        }
        let Some(map) = self.observer.newest_map().cloned() else { return };
        for violation in ctx.ledger.lock().violations(&map, &self.observer.names) {
            self.report_violation(violation);
        }
        self.wait_until_resolved().await;
        let mut last = Client::new(self.scenario.clients + 1, self.seed, ctx.clone());
        ctx.ledger.lock().dropping.retain(|keyspace| !map.keyspaces.contains_key(keyspace));
        if self.scenario.consumers.is_some_and(|consumers| consumers.refuses_writes()) {
            // A full backlog must be drained before its shard takes a write.
            self.finish_feed().await;
        }
        last.touch_every_shard(&map).await;
        self.finish_feed().await;
        self.finish_expiry().await;
        let final_reads = self.read_all_keys(ctx, &map, &mut last).await;
        let history = ctx.history.lock().clone();
        for violation in
            violations(&history, &final_reads).into_iter().chain(verdict::check_history(&history, &final_reads))
        {
            self.report_violation(violation);
        }
        self.final_reads = final_reads;
        if !self.wait_until(CONVERGE_TIMEOUT, World::cp_has_converged).await {
            let states: Vec<String> = self.running().map(|(id, node)| format!("{id}: {:?}", positions(node))).collect();
            self.report_violation(format!("replicas do not agree within {CONVERGE_TIMEOUT:?}: {}", states.join(", ")));
        }
        // Now every replica is among the most advanced.
        self.wait_until_resolved().await;
        for violation in self.membership_mismatches(&map) {
            self.report_violation(violation);
        }
        self.check_ap_convergence(ctx).await;
        self.check_changelogs(ctx).await;
        self.check_dropped_replicas(ctx, &map).await;
        self.check_splits(&mut last).await;
        if !self.wait_until(CONVERGE_TIMEOUT, World::has_no_leaked_data).await {
            let found: Vec<String> = self.find_leaks().map(|(id, found)| format!("node {id}: {found:?}")).collect();
            self.report_violation(format!(
                "what was dropped is still on disk after {CONVERGE_TIMEOUT:?}: {}",
                found.join("; ")
            ));
        }
    }

    async fn finish_feed(&mut self) {
        for workload in std::mem::take(&mut self.feed) {
            let mut violations = Vec::new();
            let (file, history) = workload.finish(&mut violations).await;
            // Makes the history part of the trace, which must repeat.
            let hash = xxhash_rust::xxh3::xxh3_64(format!("{history:?}").as_bytes());
            self.trace.event(format_args!("{file} has {} records, hash {hash:016x}", history.len()));
            self.feed_histories.push((file, history));
            for violation in violations {
                self.report_violation(violation);
            }
            self.check_invariants();
        }
    }

    async fn finish_expiry(&mut self) {
        let Some(workload) = self.expiry.take() else { return };
        let mut violations = Vec::new();
        self.feed_histories.push((expiry::FILE, workload.finish(&mut violations).await));
        for violation in violations {
            self.report_violation(violation);
        }
    }

    async fn read_all_keys(&mut self, ctx: &WorkloadContext, map: &ClusterMap, reader: &mut Client) -> Vec<Record> {
        let keys: BTreeSet<Key> = ctx.history.lock().iter().map(|record| record.key.clone()).collect();
        let mut final_reads = Vec::new();
        for key in keys.into_iter().filter(|key| map.keyspaces.contains_key(&key.keyspace)) {
            self.check_invariants();
            match reader.final_read(&key).await {
                Ok(found) => final_reads.push(found),
                Err(why) => {
                    self.report_violation(why);
                    break;
                }
            }
        }
        final_reads
    }

    /// Lets the changelog readers catch up, then checks their history.
    async fn check_changelogs(&mut self, ctx: &WorkloadContext) {
        let readers = std::mem::take(&mut *ctx.readers.lock());
        for mut reader in readers {
            self.check_invariants();
            if let Err(why) = reader.finish().await {
                self.report_violation(why);
            }
        }
        for violation in changelog::check(&ctx.changelog_reads.lock()) {
            self.report_violation(violation);
        }
    }

    /// Checks that stale handles to dropped replicas refuse writes.
    async fn check_dropped_replicas(&mut self, ctx: &WorkloadContext, map: &ClusterMap) {
        let handles = std::mem::take(&mut ctx.ledger.lock().dropped_replicas);
        let is_real =
            |handle: &DroppedReplica| handle.boot.is_running() && !map.keyspaces.contains_key(&handle.keyspace);
        for DroppedReplica { node, keyspace, replica, .. } in handles.into_iter().filter(is_real) {
            let operation = Operation::Put {
                key: bytes::Bytes::from_static(b"late"),
                value: bytes::Bytes::new(),
                ttl_ms: None,
                condition: Condition::Always,
                return_previous: false,
            };
            let command = WriteCommand { request: None, principal: None, operations: vec![operation] };
            let context = RequestContext { timeout: DROPPED_WRITE_TIMEOUT, ..RequestContext::default() };
            if let Ok(written) = replica.write(command, context).await {
                self.report_violation(format!(
                    "node {node} wrote to keyspace {keyspace}, which was dropped: {written:?}"
                ));
            }
        }
    }

    /// Whether all nodes run, have the same map, and host exactly the shards that it assigns to them.
    pub(crate) fn has_one_map(&self) -> bool {
        let maps: Vec<(NodeId, Arc<ClusterMap>, BTreeSet<ShardId>)> =
            self.running().map(|(id, node)| (id, node.map(), positions(node).into_keys().collect())).collect();
        maps.len() == self.machines.len()
            && maps.iter().all(|(id, map, held)| {
                map.revision == maps[0].1.revision && *held == placed_on(map, *id).collect::<BTreeSet<_>>()
            })
    }

    /// Whether all data of dropped replicas is gone from the disks.
    fn has_no_leaked_data(&self) -> bool {
        self.find_leaks().next().is_none()
    }

    /// For each node, the data on disk that its map does not assign to it.
    fn find_leaks(&self) -> impl Iterator<Item = (NodeId, Vec<String>)> {
        let running = self.machines.iter().filter_map(|(id, machine)| Some((*id, machine.running.as_ref()?)));
        running.filter_map(|(id, running)| {
            let map = running.node.map();
            let shards: BTreeSet<ShardId> = placed_on(&map, id).collect();
            // A retired shard has no rows.
            let serving = || shards.iter().filter(|shard| !map.was_split(**shard));
            let rows = |shard: &ShardId| match map.shards.get(shard) {
                Some(row) => keys::data_range(row.keyspace, &row.range),
                None => keys::keyspace_range(METADATA_KEYSPACE),
            };
            let placed = serving().filter_map(|shard| map.shards.get(shard));
            let history = placed.map(|row| keys::history_range(row.keyspace, &row.range)).collect();
            let rows = serving().map(rows).collect();
            let hosted = HostedShards { rows, history, shards };
            let found =
                leaked_data(&*running.engine, &*running.journal, &hosted).unwrap_or_else(|why| vec![why.to_string()]);
            (!found.is_empty()).then_some((id, found))
        })
    }

    /// Whether the replicas of every CP shard have the same position and hash, and have applied all committed entries.
    /// No request wakes a retired shard, so its replicas need only be sealed. Nor does one wake a converted shard.
    fn cp_has_converged(&self) -> bool {
        let mut states: BTreeMap<ShardId, BTreeSet<_>> = BTreeMap::new();
        for (_, node) in self.running() {
            let led = positions(node).into_iter().filter(|(shard, _)| !self.observer.leaderless.contains(shard));
            for (shard, state) in led {
                if node.map().drop_of(shard).is_some() {
                    continue;
                }
                if !node.map().was_split(shard) {
                    states.entry(shard).or_default().insert(state);
                } else if node.replica(shard).is_some_and(|replica| replica.shard().sealed().is_none()) {
                    return false;
                }
            }
        }
        states.iter().all(|(shard, states)| match states.first() {
            Some(Some((position, _))) => states.len() == 1 && position.index >= self.observer.committed_index(*shard),
            Some(None) | None => false,
        })
    }
}

/// The shards that a map assigns to a node, including the metadata shard.
fn placed_on(map: &ClusterMap, node: NodeId) -> impl Iterator<Item = ShardId> {
    let placed = map.shards.keys().copied().filter(move |shard| map.replica_on(*shard, node).is_some());
    let holds_metadata = map.metadata.iter().any(|row| row.node == node);
    holds_metadata.then_some(METADATA_SHARD).into_iter().chain(placed)
}
