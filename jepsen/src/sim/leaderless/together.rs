//! Together: what must be true of replicas without a leader once the world is whole again.
//!
//! **Invariant.** They hold the same rows and cover the same within a bound of simulated time, or it is a violation.

use super::{
    NAME,
    founding::shard_in,
    guests::ApClient,
    visits::{ApCompletion, ApOpRecord, ReplicaHistory, violations},
};
use crate::sim::{
    joined::{self, clerks, tallies},
    workload::{SETTLE_TIMEOUT, WorkloadContext},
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

/// The number of the last guest.
const FINAL_CLIENT: u64 = 99;

/// How long slow disks and pauses can keep a write from being durable.
const SYNC_DELAY_MAX: Duration = Duration::from_secs(6);

impl World {
    /// Judges the keyspace without leaders, if there is one.
    pub(in crate::sim) async fn check_ap_convergence(&mut self, ctx: &WorkloadContext) {
        let Some(count) = ctx.scenario.leaderless.as_ref().map(|scenario| scenario.replicas as usize) else { return };
        let is_written = match ApClient::new(FINAL_CLIENT, self.seed, ctx) {
            Some(mut client) => client.write_to_all(SETTLE_TIMEOUT).await,
            None => false,
        };
        if !clerks::write_to_all(self.seed, ctx, SETTLE_TIMEOUT).await || !is_written {
            self.report_violation(format!("no write without a leader reaches everybody within {SETTLE_TIMEOUT:?}"));
        }
        if !self.wait_until(CONVERGE_TIMEOUT, World::ap_has_converged).await {
            let states = self.ap_replicas(NAME).chain(self.ap_replicas(joined::NAME)).map(|(id, replica)| {
                let hints = replica.shard().state().hints;
                let (shard, covers) = (replica.shard_id(), replica.shard().vector());
                format!("node {id}, shard {shard} covers {covers}, owes {hints:?}, holds {:?}", rows(&replica))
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
                records.iter_mut().for_each(|record| self.relax_for_power_loss(record, ctx));
                // Only what a majority had is promised, as when a replica is given up.
                ReplicaHistory { have_changed: true, had_replica_loss: true, ..replicas }
            }
            false => replicas,
        };
        for violation in violations(&records, replicas, &held) {
            self.report_violation(violation);
        }
        let (rule, had_replica_loss) =
            (joined::rule_of(self.seed), self.replica_history(joined::NAME).had_replica_loss);
        let elements =
            self.ap_replicas(joined::NAME).next().map(|(_, replica)| crdt_elements(&replica, rule)).unwrap_or_default();
        for violation in tallies::violations(rule, &ctx.crdt_history.lock(), &elements, had_replica_loss) {
            self.report_violation(violation);
        }
    }

    /// Takes back what an acknowledgement from memory does not promise: anything if two nodes lost power before it was
    /// durable, and a session's reads once any has.
    fn relax_for_power_loss(&self, record: &mut ApOpRecord, ctx: &WorkloadContext) {
        let (began, ended) = (ctx.began + record.times.0, ctx.began + record.times.1);
        let at_risk = self.crashes.iter().filter(|(_, at)| (began..ended + SYNC_DELAY_MAX).contains(at));
        if at_risk.map(|(node, _)| node).collect::<BTreeSet<_>>().len() > 1 && record.observed_version().is_some() {
            record.result = if matches!(record.result, ApCompletion::Written(..)) {
                ApCompletion::Unknown
            } else {
                ApCompletion::Nothing
            };
        }
        record.session_version = record.session_version.filter(|_| self.crashes.iter().all(|(_, at)| *at > ended));
    }

    /// How many visits had an outcome that is known; `None` = there was nothing to visit.
    pub(in crate::sim) fn ap_decided_count(&self) -> Option<usize> {
        let is_decided = |result: &ApCompletion| matches!(result, ApCompletion::Written(..) | ApCompletion::Found(_));
        let records = self.ap_history.lock();
        self.scenario.leaderless.as_ref().map(|_| records.iter().filter(|record| is_decided(&record.result)).count())
    }

    /// What became of the replicas of a keyspace, as far as the map remembers.
    fn replica_history(&self, name: &str) -> ReplicaHistory {
        let map = self.observer.newest_map();
        let shard = map.and_then(|map| shard_in(map, name)).map(|row| row.shard);
        let operators = map.into_iter().flat_map(|map| map.operators.values());
        let mut origins = operators.filter(|row| Some(row.shard) == shard).map(|row| row.origin).peekable();
        let have_changed = origins.peek().is_some();
        // What an old image of a disk has acknowledged before it was refused is nobody's.
        let is_lost = self.scenario.membership.as_ref().is_some_and(|membership| membership.loss.is_some());
        let had_replica_loss = is_lost || origins.any(|origin| origin != Origin::Balance);
        let has_zones = self.scenario.leaderless.as_ref().is_some_and(|scenario| scenario.zones.len() > 1);
        ReplicaHistory { count: 0, have_changed, had_replica_loss, has_zones, gc_watermark: Stamp(0) }
    }

    fn ap_replicas(&self, name: &'static str) -> impl Iterator<Item = (NodeId, Arc<ApReplica>)> {
        self.running().filter_map(move |(id, node)| {
            let shard = shard_in(&node.map(), name)?.shard;
            Some((id, node.replicas().ap_replica(shard)?))
        })
    }

    fn ap_has_converged(&self) -> bool {
        [NAME, joined::NAME].into_iter().all(|name| {
            let mut states = self.ap_replicas(name).map(|(_, replica)| (replica.shard().vector(), digests(&replica)));
            let first = states.next();
            states.all(|state| Some(state) == first)
        })
    }
}

/// What a reader is shown of each key.
fn crdt_elements(replica: &ApReplica, rule: MergeRule) -> BTreeMap<Bytes, BTreeSet<Bytes>> {
    let elements = |key: &Bytes| {
        let state = replica.shard().entry(key).ok()??.crdt()?;
        Some(state.visible_values(rule).into_iter().collect())
    };
    rows(replica).into_keys().map(|key| (key.clone(), elements(&key).unwrap_or_default())).collect()
}

/// What tells the entry of each key that a replica holds from others, tombstones among them.
fn digests(replica: &ApReplica) -> BTreeMap<Bytes, EntryDigest> {
    let rows = replica.shard().versions(&PlacementRange::all(), usize::MAX);
    rows.map(|rows| rows.into_iter().collect()).unwrap_or_default()
}

/// The newest version of each of these keys.
fn rows(replica: &ApReplica) -> BTreeMap<Bytes, Version> {
    digests(replica).into_iter().map(|(key, digest)| (key, digest.version)).collect()
}
