//! Together: what must be true of replicas without a leader once the world is whole again.
//!
//! **Invariant.** They hold the same rows and cover the same within a bound of simulated time, or it is a violation.

use super::{
    NAME,
    founding::shard_in,
    guests::Guest,
    visits::{Replicas, Told, Visit, violations},
};
use crate::sim::{
    joined::{self, clerks, tallies},
    workload::{Desk, SETTLE},
    world::{PATIENCE, World},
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
const LAST: u64 = 99;

/// How long slow disks and pauses can keep a write from being durable.
const SYNC_DELAY_MAX: Duration = Duration::from_secs(6);

impl World {
    /// Judges the keyspace without leaders, if there is one.
    pub(in crate::sim) async fn settle_leaderless(&mut self, desk: &Desk) {
        let Some(count) = desk.drawn.leaderless.as_ref().map(|drawn| drawn.replicas as usize) else { return };
        let insisted = match Guest::new(LAST, self.seed, desk) {
            Some(mut guest) => guest.insist(SETTLE).await,
            None => false,
        };
        if !clerks::insist(self.seed, desk, SETTLE).await || !insisted {
            self.complain(format!("no write without a leader reaches everybody within {SETTLE:?}"));
        }
        if !self.wait_until(PATIENCE, World::is_together).await {
            let stands = self.leaderless(NAME).chain(self.leaderless(joined::NAME)).map(|(id, replica)| {
                let debts = replica.shard().state().hints;
                let (shard, covers) = (replica.shard_id(), replica.shard().vector());
                format!("node {id}, shard {shard} covers {covers}, owes {debts:?}, holds {:?}", rows(&replica))
            });
            let stands: Vec<String> = stands.collect();
            self.complain(format!("replicas without a leader stay apart for {PATIENCE:?}: {}", stands.join("; ")));
        }
        let held = self.leaderless(NAME).next().map(|(_, replica)| rows(&replica)).unwrap_or_default();
        let floor =
            self.leaderless(NAME).map(|(_, replica)| replica.shard().marks().gc_watermark).max().unwrap_or_default();
        let replicas = Replicas { count, floor, ..self.changes(NAME) };
        let mut visits = desk.visits.lock().clone();
        let replicas = match self.drawn.has_ap_interval() {
            true => {
                visits.iter_mut().for_each(|visit| self.excuse_power_loss(visit, desk));
                // Only what a majority had is promised, as when a replica is given up.
                Replicas { have_changed: true, were_given_up: true, ..replicas }
            }
            false => replicas,
        };
        for violation in violations(&visits, replicas, &held) {
            self.complain(violation);
        }
        let (rule, were_given_up) = (joined::rule_of(self.seed), self.changes(joined::NAME).were_given_up);
        let shown = self.leaderless(joined::NAME).next().map(|(_, replica)| shown(&replica, rule)).unwrap_or_default();
        for violation in tallies::violations(rule, &desk.tallies.lock(), &shown, were_given_up) {
            self.complain(violation);
        }
    }

    /// Takes back what an acknowledgement from memory does not promise: anything if two nodes lost power before it was
    /// durable, and a session's reads once any has.
    fn excuse_power_loss(&self, visit: &mut Visit, desk: &Desk) {
        let (began, ended) = (desk.began + visit.times.0, desk.began + visit.times.1);
        let at_risk = self.crashes.iter().filter(|(_, at)| (began..ended + SYNC_DELAY_MAX).contains(at));
        if at_risk.map(|(node, _)| node).collect::<BTreeSet<_>>().len() > 1 && visit.proves().is_some() {
            visit.told = if matches!(visit.told, Told::Written(..)) { Told::Unknown } else { Told::Nothing };
        }
        visit.floor = visit.floor.filter(|_| self.crashes.iter().all(|(_, at)| *at > ended));
    }

    /// How many visits had an outcome that is known; `None` = there was nothing to visit.
    pub(in crate::sim) fn visited(&self) -> Option<usize> {
        let is_decided = |told: &Told| matches!(told, Told::Written(..) | Told::Found(_));
        let visits = self.visits.lock();
        self.drawn.leaderless.as_ref().map(|_| visits.iter().filter(|visit| is_decided(&visit.told)).count())
    }

    /// What became of the replicas of a keyspace, as far as the map remembers.
    fn changes(&self, name: &str) -> Replicas {
        let map = self.observer.newest_map();
        let shard = map.and_then(|map| shard_in(map, name)).map(|row| row.shard);
        let operators = map.into_iter().flat_map(|map| map.operators.values());
        let mut origins = operators.filter(|row| Some(row.shard) == shard).map(|row| row.origin).peekable();
        let have_changed = origins.peek().is_some();
        // What an old image of a disk has acknowledged before it was refused is nobody's.
        let is_lost = self.drawn.moving.as_ref().is_some_and(|moving| moving.loss.is_some());
        let were_given_up = is_lost || origins.any(|origin| origin != Origin::Balance);
        let has_zones = self.drawn.leaderless.as_ref().is_some_and(|drawn| drawn.zones.len() > 1);
        Replicas { count: 0, have_changed, were_given_up, has_zones, floor: Stamp(0) }
    }

    fn leaderless(&self, name: &'static str) -> impl Iterator<Item = (NodeId, Arc<ApReplica>)> {
        self.running().filter_map(move |(id, node)| {
            let shard = shard_in(&node.map(), name)?.shard;
            Some((id, node.replicas().ap_replica(shard)?))
        })
    }

    fn is_together(&self) -> bool {
        [NAME, joined::NAME].into_iter().all(|name| {
            let mut stands = self.leaderless(name).map(|(_, replica)| (replica.shard().vector(), imprints(&replica)));
            let first = stands.next();
            stands.all(|stand| Some(stand) == first)
        })
    }
}

/// What a reader is shown of each key.
fn shown(replica: &ApReplica, rule: MergeRule) -> BTreeMap<Bytes, BTreeSet<Bytes>> {
    let shown = |key: &Bytes| {
        let state = replica.shard().entry(key).ok()??.crdt()?;
        Some(state.visible_values(rule).into_iter().collect())
    };
    rows(replica).into_keys().map(|key| (key.clone(), shown(&key).unwrap_or_default())).collect()
}

/// What tells the entry of each key that a replica holds from others, tombstones among them.
fn imprints(replica: &ApReplica) -> BTreeMap<Bytes, EntryDigest> {
    let rows = replica.shard().versions(&PlacementRange::all(), usize::MAX);
    rows.map(|rows| rows.into_iter().collect()).unwrap_or_default()
}

/// The newest version of each of these keys.
fn rows(replica: &ApReplica) -> BTreeMap<Bytes, Version> {
    imprints(replica).into_iter().map(|(key, imprint)| (key, imprint.version)).collect()
}
