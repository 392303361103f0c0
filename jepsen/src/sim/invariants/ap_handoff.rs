//! Invariants of hinted handoff and of moves, checked on all AP replicas after every step. A history shows their
//! violation only if the right read comes in the right millisecond.
//!
//! - A write that its coordinator counts as settled with another replica is on that replica, or has a pending hint.
//! - A new replica that is ready covers what a majority of the old ones covered before they began to query it.

use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, Version, VersionVector};
use kvorum_consensus::{ap::ApReplica, metadata::ReplicaState};
use std::{collections::BTreeMap, sync::Arc};

/// A write in its coordinator's log: index, key and version.
pub type LoggedWrite = (u64, Bytes, Version);

/// What is still to be checked.
#[derive(Default)]
pub struct Handoff {
    /// By coordinator and receiver: writes of the coordinator's current run that were not seen there yet.
    pending: BTreeMap<(NodeId, ReplicaId, ReplicaId), Vec<LoggedWrite>>,
    /// By replica and the last epoch in which it had turned: the last vector seen.
    vectors: BTreeMap<(ReplicaId, u64), Arc<VersionVector>>,
    /// By new replica: the epoch in which it joins, and the old replicas.
    joining: BTreeMap<ReplicaId, (u64, Vec<ReplicaId>)>,
}

impl Handoff {
    /// Takes note of the writes that a replica has coordinated since the last step.
    pub fn note(&mut self, node: NodeId, replica: &ApReplica, writes: &[LoggedWrite]) {
        let config = replica.config();
        for row in config.replicas.iter().filter(|row| row.replica != replica.id() && row.is_member()) {
            self.pending.entry((node, replica.id(), row.replica)).or_default().extend_from_slice(writes);
        }
    }

    /// A node has crashed.
    pub fn forget_run(&mut self, node: NodeId) {
        self.pending.retain(|(coordinator, ..), _| *coordinator != node);
    }

    /// Checks the replicas that are running; returns the violations.
    pub fn check(&mut self, replicas: &BTreeMap<ReplicaId, Arc<ApReplica>>) -> Vec<String> {
        let mut violations: Vec<String> = replicas.values().filter_map(|replica| self.check_move(replica)).collect();
        for ((_, from, to), writes) in &mut self.pending {
            let Some((coordinator, receiver)) = replicas.get(from).zip(replicas.get(to)) else { continue };
            let floor = receiver.shard().marks().gc_watermark;
            writes.retain(|(_, key, version)| version.stamp > floor && !holds(receiver, key, *version));
            let hints = coordinator.shard().state().hints.get(to).copied();
            let Some(hints) = hints.filter(|hints| !hints.needs_full_repair && !writes.is_empty()) else { continue };
            let Ok(pending) = coordinator.shard().pending_hints(*to, None, usize::MAX) else { continue };
            let is_dropped = |(index, key, _): &mut LoggedWrite| {
                *index <= hints.acked_index && !pending.iter().any(|pending| pending.0 == *key)
            };
            violations.extend(writes.extract_if(.., is_dropped).map(|(_, key, version)| {
                format!("replica {from} has no hint of {key:?} for replica {to}, which lacks {version:?}")
            }));
        }
        violations
    }

    fn check_move(&mut self, replica: &ApReplica) -> Option<String> {
        let id = replica.id();
        let config = replica.config();
        let covered = replica.shard().vector();
        self.vectors.insert((id, replica.shard().marks().joint_epoch), covered.clone());
        if config.replicas.iter().any(|row| row.replica == id && row.state == ReplicaState::Joining) {
            let old = config.replicas.iter().filter(|row| row.is_member()).map(|row| row.replica);
            self.joining.insert(id, (config.settings.epoch, old.collect()));
        }
        if !replica.is_ready() {
            return None;
        }
        let (epoch, old) = self.joining.remove(&id)?;
        let is_covered = |old: &&ReplicaId| {
            let before_turn = self.vectors.range((**old, 0)..(**old, epoch)).next_back();
            before_turn.is_none_or(|(_, vector)| covered.covers(vector))
        };
        (old.iter().filter(is_covered).count() <= old.len() / 2)
            .then(|| format!("replica {id} is ready with {covered}, which lacks writes of a majority of {old:?}"))
    }
}

/// Whether a replica has this version of a key or a newer one; also if its disk gives no result.
pub fn holds(replica: &ApReplica, key: &Bytes, version: Version) -> bool {
    replica.shard().entry(key).map_or(true, |entry| entry.is_some_and(|entry| entry.version >= version))
}
