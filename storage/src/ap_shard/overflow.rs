//! Version vector overflow: tracks the rows whose dots were trimmed from the vector.
//!
//! A replica that catches up gets its writes in key order, so its vector has many gaps and is cut to [`RUNS_MAX`] runs.
//! A peer that covers this vector may then still lack rows, even after the gaps have closed. Usually the coordinator
//! soon hands over all its dots, which ends the overflow. If it is down, a full repair ends it for each peer.
//!
//! **Invariant.** A row whose dot the vector lacks is on a peer, or [`ApShard::has_overflow_for`] holds for that peer.
//! The state row stores an overflow as a pending full repair, so this also holds after a crash.

use super::{ApShard, ApShardState, RUNS_MAX};
use kvorum_api::{Actor, ReplicaId, VersionVector};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Overflow {
    /// Covers the dots that were trimmed since the shard was opened.
    bound: VersionVector,
    /// The peers that may lack such rows, with the merged index of the last trim.
    trimmed_at: BTreeMap<ReplicaId, u64>,
    /// The peers with a full repair pending from before the shard was opened, which may stand for an overflow.
    inherited: BTreeSet<ReplicaId>,
}

impl Overflow {
    pub(super) fn after_open(state: &ApShardState) -> Self {
        let pending = state.hints.iter().filter(|(_, peer)| peer.needs_full_repair);
        Overflow { inherited: pending.map(|(replica, _)| *replica).collect(), ..Overflow::default() }
    }

    /// Trims `vector`, and notes what it loses. Call before the rows are written.
    pub(super) fn trim(&mut self, vector: &mut VersionVector, merged: u64, peers: impl Iterator<Item = ReplicaId>) {
        let whole = vector.clone();
        vector.trim(RUNS_MAX);
        if *vector == whole || crate::planted!("overflow-forgotten") {
            return;
        }
        for actor in whole.actors().filter(|actor| vector.last_of(*actor) < whole.last_of(*actor)) {
            self.bound.add_run(actor, vector.last_of(actor), whole.last_of(actor));
        }
        self.trimmed_at.extend(peers.map(|replica| (replica, merged)));
    }

    /// Ends the overflow of each actor whose dots the vector has regained. Call after the vector is published.
    pub(super) fn end_if_covered(&mut self, vector: &VersionVector) {
        if self.bound.is_empty() {
            return;
        }
        let actors: Vec<Actor> = self.bound.actors().collect();
        for actor in &actors {
            let mut own = self.bound.clone();
            for other in actors.iter().filter(|other| *other != actor) {
                own.cut(*other, 0);
            }
            if self.trimmed_at.is_empty() || vector.covers(&own) {
                self.bound.cut(*actor, 0);
            }
        }
        if self.bound.is_empty() {
            self.trimmed_at.clear();
        }
    }

    /// Ends it for a peer that needs no more of the rows merged up to `merged`.
    pub(super) fn end_for(&mut self, replica: ReplicaId, merged: u64) {
        self.inherited.remove(&replica);
        self.trimmed_at.retain(|peer, trimmed_at| *peer != replica || *trimmed_at > merged);
    }

    /// The state to store, if it differs from `state`.
    pub(super) fn as_full_repairs(&self, state: &ApShardState) -> Option<ApShardState> {
        if self.trimmed_at.is_empty() {
            return None;
        }
        let mut stored = state.clone();
        for (replica, peer) in &mut stored.hints {
            peer.needs_full_repair |= self.trimmed_at.contains_key(replica);
        }
        Some(stored)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.trimmed_at.is_empty() && self.inherited.is_empty()
    }
}

impl ApShard {
    /// Whether the peer may lack rows although it covers the vector. Call it *before* [`ApShard::vector`]. No I/O.
    #[must_use]
    pub fn has_overflow_for(&self, replica: ReplicaId) -> bool {
        let overflow = self.overflow.lock();
        overflow.trimmed_at.contains_key(&replica) || overflow.inherited.contains(&replica)
    }

    /// Covers those rows, as far as they were merged since the shard was opened. It may cover writes that never came
    /// here too. No I/O.
    #[must_use]
    pub fn overflow_bound(&self, replica: ReplicaId) -> Option<VersionVector> {
        let overflow = self.overflow.lock();
        if overflow.trimmed_at.contains_key(&replica) { Some(overflow.bound.clone()) } else { None }
    }
}
