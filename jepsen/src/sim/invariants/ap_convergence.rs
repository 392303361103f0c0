//! Convergence and history checks of the AP keyspaces, run after all faults are healed.
//!
//! **Invariant.** Within a bounded simulated time, all replicas have the same rows and version vectors.

use super::{
    ap_history::{ApCompletion, ApOpRecord, ReplicaHistory, violations},
    ap_values, crdt_history,
};
use crate::sim::{
    actors::{
        ap_client::ApClient,
        bootstrap::shard_in,
        cp_client::{SETTLE_TIMEOUT, WorkloadContext},
        crdt_client,
    },
    scenario::{ap::NAME, crdt},
    world::{CONVERGE_TIMEOUT, World},
};
use bytes::Bytes;
use kvorum_api::{MergeRule, NodeId, PlacementRange, Stamp, Version};
use kvorum_consensus::{ap::ApReplica, metadata::Origin};
use kvorum_storage::EntryDigest;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Number of the client that makes the final write.
const FINAL_CLIENT: u64 = 99;

/// How long slow disks and pauses can keep a write from being durable.
const SYNC_DELAY_MAX: Duration = Duration::from_secs(6);

impl World {
    /// Checks the AP keyspaces, if the scenario has them.
    pub(in crate::sim) async fn check_ap_convergence(&mut self, ctx: &WorkloadContext) {
        let Some(count) = ctx.scenario.leaderless.as_ref().map(|scenario| scenario.replicas as usize) else { return };
        let is_written = match ApClient::new(FINAL_CLIENT, self.seed, ctx) {
            Some(mut client) => client.write_to_all(SETTLE_TIMEOUT).await,
            None => false,
        };
        if !crdt_client::write_to_all(self.seed, ctx, SETTLE_TIMEOUT).await || !is_written {
            self.report_violation(format!("no AP write reaches all replicas within {SETTLE_TIMEOUT:?}"));
        }
        if !self.wait_until(CONVERGE_TIMEOUT, World::ap_has_converged).await {
            let states = self.ap_replicas(NAME).chain(self.ap_replicas(crdt::NAME)).map(|(id, replica)| {
                let hints = replica.shard().state().hints;
                let shard = replica.shard_id();
                let covers = replica.shard().vector();
                format!("node {id}, shard {shard} covers {covers}, has hints {hints:?}, holds {:?}", rows(&replica))
            });
            let states: Vec<String> = states.collect();
            self.report_violation(format!(
                "replicas without a leader stay apart for {CONVERGE_TIMEOUT:?}: {}",
                states.join("; ")
            ));
        }
        let held = self.ap_replicas(NAME).next().map(|(_, replica)| rows(&replica)).unwrap_or_default();
        let watermark =
            self.ap_replicas(NAME).map(|(_, replica)| replica.shard().marks().gc_watermark).max().unwrap_or_default();
        let replicas = ReplicaHistory { count, gc_watermark: watermark, ..self.replica_history(NAME) };
        let mut records = ctx.ap_history.lock().clone();
        let replicas = match self.scenario.has_ap_interval() {
            true => {
                for record in records.iter_mut() {
                    self.relax_for_power_loss(record, ctx);
                }
                // Only writes on a majority are guaranteed, as after the loss of a replica.
                ReplicaHistory { have_changed: true, had_replica_loss: true, had_data_loss: true, ..replicas }
            }
            false => replicas,
        };
        let mut found = violations(&records, replicas, &held);
        ap_values::check_sessions(&records, &mut found);
        ap_values::check_registers(records.iter().filter(|it| !self.may_miss_unsynced_write(it, ctx)), &mut found);
        for violation in found {
            self.report_violation(violation);
        }
        let rule = crdt::rule_of(self.seed);
        let replicas = self.replica_history(crdt::NAME);
        let elements = self
            .ap_replicas(crdt::NAME)
            .next()
            .map(|(_, replica)| crdt_elements(&replica, crdt::keyspace_rule_of(self.seed)))
            .unwrap_or_default();
        for violation in crdt_history::violations(
            rule,
            &ctx.crdt_history.lock(),
            &elements,
            replicas.had_replica_loss,
            replicas.had_data_loss,
        ) {
            self.report_violation(violation);
        }
    }

    /// Whether this is a read after two nodes have lost power, and with it writes that they acknowledged from memory.
    fn may_miss_unsynced_write(&self, record: &ApOpRecord, ctx: &WorkloadContext) -> bool {
        let crashed = self.crashes.iter().filter(|(_, at)| *at <= ctx.began + record.times.1).map(|(node, _)| node);
        let is_read = matches!(record.result, ApCompletion::Found(_));
        self.scenario.has_ap_interval() && is_read && crashed.collect::<BTreeSet<_>>().len() > 1
    }

    /// Weakens a record to what interval durability guarantees: nothing if two nodes lost power before it was durable,
    /// and no session guarantee once any node has.
    fn relax_for_power_loss(&self, record: &mut ApOpRecord, ctx: &WorkloadContext) {
        let began = ctx.began + record.times.0;
        let ended = ctx.began + record.times.1;
        let at_risk = self.crashes.iter().filter(|(_, at)| (began..ended + SYNC_DELAY_MAX).contains(at));
        if at_risk.map(|(node, _)| node).collect::<BTreeSet<_>>().len() > 1 && record.observed_version().is_some() {
            record.result = if matches!(record.result, ApCompletion::Written(..)) {
                ApCompletion::Unknown
            } else {
                ApCompletion::Nothing
            };
        }
        if self.crashes.iter().any(|(_, at)| *at <= ended) {
            record.session_version = None;
        }
    }

    /// Number of AP operations with a definite result; `None` without an AP keyspace.
    pub(in crate::sim) fn ap_decided_count(&self) -> Option<usize> {
        let is_decided = |result: &ApCompletion| matches!(result, ApCompletion::Written(..) | ApCompletion::Found(_));
        let records = self.ap_history.lock();
        self.scenario.leaderless.as_ref().map(|_| records.iter().filter(|record| is_decided(&record.result)).count())
    }

    /// Derives the replica changes of a keyspace from the operators on the map.
    fn replica_history(&self, name: &str) -> ReplicaHistory {
        let map = self.observer.newest_map();
        let shard = map.and_then(|map| shard_in(map, name)).map(|row| row.shard);
        let operators = map.into_iter().flat_map(|map| map.operators.values());
        let mut origins = operators.filter(|row| Some(row.shard) == shard).map(|row| row.origin).peekable();
        let have_changed = origins.peek().is_some();
        // Writes acknowledged by a restored disk image before it was refused are lost.
        let is_lost = self.scenario.membership.as_ref().is_some_and(|membership| membership.loss.is_some());
        let had_replica_loss = is_lost || origins.any(|origin| origin != Origin::Balance);
        let has_zones = self.scenario.leaderless.as_ref().is_some_and(|scenario| scenario.zones.len() > 1);
        ReplicaHistory {
            count: 0,
            have_changed,
            had_replica_loss,
            had_data_loss: is_lost,
            has_zones,
            gc_watermark: Stamp(0),
        }
    }

    fn ap_replicas(&self, name: &'static str) -> impl Iterator<Item = (NodeId, Arc<ApReplica>)> {
        self.running().filter_map(move |(id, node)| {
            let shard = shard_in(&node.map(), name)?.shard;
            Some((id, node.replicas().ap_replica(shard)?))
        })
    }

    fn ap_has_converged(&self) -> bool {
        [NAME, crdt::NAME].into_iter().all(|name| {
            let mut states = self.ap_replicas(name).map(|(_, replica)| (replica.shard().vector(), digests(&replica)));
            let first = states.next();
            states.all(|state| Some(state) == first)
        })
    }
}

/// The visible CRDT elements of each key.
fn crdt_elements(replica: &ApReplica, rule: MergeRule) -> BTreeMap<Bytes, BTreeSet<Bytes>> {
    let elements = |key: &Bytes| {
        let state = replica.shard().entry(key).ok()??.crdt()?;
        Some(crdt::elements_of(&state, rule))
    };
    rows(replica).into_keys().map(|key| (key.clone(), elements(&key).unwrap_or_default())).collect()
}

/// The digest of each entry, including tombstones.
fn digests(replica: &ApReplica) -> BTreeMap<Bytes, EntryDigest> {
    let rows = replica.shard().versions(&PlacementRange::all(), usize::MAX);
    rows.map(|rows| rows.into_iter().collect()).unwrap_or_default()
}

/// The version of each key.
fn rows(replica: &ApReplica) -> BTreeMap<Bytes, Version> {
    digests(replica).into_iter().map(|(key, digest)| (key, digest.version)).collect()
}
