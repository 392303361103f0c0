//! Per-step invariants of AP replicas: dots, version vectors and rows.
//!
//! - A dot or a version identifies exactly one write of one key.
//! - If a version vector covers a write, the replica holds that write or a newer one.
//! - A row never goes back to an older version, even after a power loss.
//! - Only keys deleted or expired below the GC watermark disappear.
//!
//! A replica's log, vector and rows are read at the same instant. Observations are kept across restarts.

use super::ap_handoff::LoggedWrite;
use bytes::Bytes;
use kvorum_api::{Dot, NodeId, PlacementRange, ReplicaId, Stamp, Version, VersionVector};
use kvorum_consensus::ap::ApReplica;
use kvorum_storage::{
    Entry, EntryDigest, Journal, StorageError,
    ap_shard::{ApRecord, ApShard},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The version of an entry and that of its touch, which order the entries of a key.
type Versions = (Version, Option<Version>);

fn versions_of(digest: EntryDigest) -> Versions {
    (digest.version, digest.touch)
}

/// All dots and versions observed so far.
#[derive(Default)]
pub struct DotChecker {
    /// The write that each dot identifies.
    writes: BTreeMap<Dot, (Bytes, Versions)>,
    /// The entry that each version identifies.
    entries: BTreeMap<Versions, (Bytes, Entry)>,
    /// The nodes that covered each dot explicitly, before its actor was retired, and still have their disks. Any other
    /// dot of a retired actor was lost in its coordinator's power failure and identifies nothing.
    explicitly_covered: BTreeMap<Dot, BTreeSet<NodeId>>,
    replicas: BTreeMap<(NodeId, ReplicaId), ReplicaState>,
}

/// The observed state of one replica.
#[derive(Default)]
struct ReplicaState {
    /// Its rows as last seen; kept across restarts, unlike the other fields.
    held: BTreeMap<Bytes, Versions>,
    /// Index of the last log record read.
    read: u64,
    /// Its vector at the last check, and the number of dots known then.
    covered: (Arc<VersionVector>, usize),
    /// Covered dots that were already checked against its rows.
    checked: BTreeSet<Dot>,
}

impl DotChecker {
    /// Checks a replica's log and, if `has_durable_rows`, its rows. Returns the violations and the writes it has
    /// coordinated since the last check.
    pub fn check(
        &mut self,
        id: NodeId,
        replica: &ApReplica,
        journal: &dyn Journal,
        has_durable_rows: bool,
    ) -> (Vec<String>, Vec<LoggedWrite>) {
        let mut violations = Vec::new();
        let mut own = Vec::new();
        let shard = replica.shard();
        let id = (id, replica.id());
        // Read errors are left to the node to report.
        if self.read_log(id, shard, journal, &mut violations, &mut own).is_ok() && has_durable_rows {
            drop(self.check_rows(id, shard, &mut violations));
        }
        (violations, own)
    }

    /// Resets the per-boot state of a node: after a restart its log may be shorter.
    pub fn on_crash(&mut self, id: NodeId) {
        for (_, state) in self.replicas.iter_mut().filter(|((node, _), _)| *node == id) {
            *state = ReplicaState { held: std::mem::take(&mut state.held), ..ReplicaState::default() };
        }
    }

    /// Forgets the writes whose only copy was on this node's disk.
    pub fn on_data_loss(&mut self, id: NodeId) {
        self.explicitly_covered.retain(|_, nodes| {
            nodes.remove(&id);
            !nodes.is_empty()
        });
    }

    fn read_log(
        &mut self,
        id: (NodeId, ReplicaId),
        shard: &ApShard,
        journal: &dyn Journal,
        violations: &mut Vec<String>,
        own: &mut Vec<LoggedWrite>,
    ) -> Result<(), StorageError> {
        let group = shard.spec().shard.into();
        let Some((first, last)) = journal.group(group).entries else { return Ok(()) };
        let next = self.replicas.entry(id).or_default().read.max(first - 1) + 1;
        if next > last {
            return Ok(());
        }
        for record in journal.entries(group, next..last + 1, usize::MAX)? {
            let merge = ApRecord::decode(record.payload)?;
            if merge.first.is_some_and(|first| first.actor.node == id.0) {
                own.extend(merge.writes.iter().map(|write| (record.index, write.key.clone(), write.entry.version)));
            }
            self.register(id.0, merge, violations);
            self.replicas.entry(id).or_default().read = record.index;
        }
        Ok(())
    }

    /// Registers the writes of one log record.
    fn register(&mut self, id: NodeId, merge: ApRecord, violations: &mut Vec<String>) {
        for write in merge.writes {
            let version = versions_of(write.entry.digest());
            if let Some(dot) = write.entry.dot() {
                let known = self.writes.entry(dot).or_insert_with(|| (write.key.clone(), version));
                if *known != (write.key.clone(), version) {
                    violations.push(format!(
                        "{dot:?} is two writes: {known:?}, and on node {id} {:?}",
                        (&write.key, version)
                    ));
                }
            }
            let written = (write.key, write.entry);
            let known = self.entries.entry(version).or_insert_with(|| written.clone());
            if *known != written {
                violations.push(format!("{version:?} is two writes: {known:?}, and on node {id} {written:?}"));
            }
        }
    }

    /// Whether a key with this version may be garbage-collected: this or a later version is a delete or has expired, at
    /// or below the GC watermark.
    fn may_be_collected(&self, key: &Bytes, version: Versions, watermark: Stamp) -> bool {
        let since = self.entries.range(version..).take_while(|((version, _), _)| version.stamp <= watermark);
        let is_gone = |entry: &Entry| entry.value.is_none() || entry.is_expired_at(watermark.ms());
        since.into_iter().any(|(_, (deleted, entry))| deleted == key && is_gone(entry))
    }

    fn check_rows(
        &mut self,
        id: (NodeId, ReplicaId),
        shard: &ApShard,
        violations: &mut Vec<String>,
    ) -> Result<(), StorageError> {
        let rows = shard.versions(&PlacementRange::all(), usize::MAX)?.into_iter();
        let rows: BTreeMap<Bytes, Versions> = rows.map(|(key, digest)| (key, versions_of(digest))).collect();
        if rows.values().any(|version| !self.entries.contains_key(version)) {
            // A record can be logged and purged between two checks.
            for (key, entry) in shard.scan_page(&PlacementRange::all(), false, usize::MAX)?.rows {
                self.entries.entry(versions_of(entry.digest())).or_insert((key, entry));
            }
        }
        let watermark = shard.marks().gc_watermark;
        let mut state = self.replicas.remove(&id).unwrap_or_default();
        for (key, before) in &state.held {
            let now = rows.get(key);
            if now < Some(before) && !(now.is_none() && self.may_be_collected(key, *before, watermark)) {
                violations.push(format!("{key:?} went back on node {} from {before:?} to {now:?}", id.0));
            }
        }
        state.held = rows;
        let covered = (shard.vector(), self.writes.len());
        let claims = if state.covered == covered { None } else { Some(&self.writes) };
        for (dot, (key, version)) in claims.into_iter().flatten() {
            let is_retired = covered.0.is_retired(dot.actor);
            if !covered.0.has(*dot)
                || (is_retired && !self.explicitly_covered.contains_key(dot))
                || !state.checked.insert(*dot)
            {
                continue;
            }
            if !is_retired {
                self.explicitly_covered.entry(*dot).or_default().insert(id.0);
            }
            let held = state.held.get(key);
            if held < Some(version) && !(held.is_none() && self.may_be_collected(key, *version, watermark)) {
                violations.push(format!("node {} claims {dot:?}, {version:?} of {key:?}, and holds {held:?}", id.0));
            }
        }
        state.covered = covered;
        self.replicas.insert(id, state);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, KeyspaceId, ShardId, StartCount};
    use kvorum_storage::{
        ap_shard::{ApShardSpec, ApWrite, DurableMarks},
        engine::mem::MemEngine,
    };

    const ONE: (NodeId, ReplicaId) = (NodeId(1), ReplicaId(1));
    const THREE: (NodeId, ReplicaId) = (NodeId(3), ReplicaId(3));

    fn actor() -> Actor {
        Actor { node: NodeId(1), start: StartCount(1) }
    }

    fn merge(number: u64, key: &'static str, stamp: u64) -> ApRecord {
        let version = Version { stamp: Stamp(stamp), actor: actor() };
        let entry = Entry { number, ..Entry::plain(version, Some(key.into()), None) };
        let writes = vec![ApWrite { key: key.into(), entry }];
        ApRecord { first: Some(Dot { actor: actor(), number }), writes, ..ApRecord::default() }
    }

    fn shard() -> Arc<ApShard> {
        let shard = ShardId(1);
        let keyspace = KeyspaceId(1);
        let range = PlacementRange::all();
        let node = NodeId(1);
        ApShard::open(MemEngine::fresh(), ApShardSpec { shard, keyspace, range, node }).unwrap()
    }

    #[test]
    fn dot_or_version_reused_for_another_write_is_detected() {
        let mut dots = DotChecker::default();
        let mut violations = Vec::new();
        dots.register(NodeId(1), merge(1, "a", 5), &mut violations);
        dots.register(NodeId(2), merge(1, "a", 5), &mut violations);
        assert_eq!(violations, Vec::<String>::new());
        dots.register(NodeId(2), merge(1, "a", 6), &mut violations);
        dots.register(NodeId(2), merge(2, "b", 5), &mut violations);
        assert_eq!(violations.len(), 2, "{violations:?}");
    }

    #[test]
    fn missing_covered_write_and_row_regression_are_detected() {
        let mut dots = DotChecker::default();
        let mut violations = Vec::new();
        dots.register(NodeId(2), merge(1, "a", 5), &mut violations);
        dots.register(NodeId(2), merge(2, "a", 6), &mut violations);
        let correct = shard();
        correct.merge(&[(1, merge(2, "a", 6))]).unwrap();
        correct.merge(&[(2, merge(1, "a", 5))]).unwrap();
        dots.check_rows(ONE, &correct, &mut violations).unwrap();
        assert_eq!(violations, Vec::<String>::new());
        let faulty = shard();
        let mut covered = VersionVector::new();
        covered.add_run(actor(), 1, 1);
        faulty.merge(&[(1, ApRecord { covered, ..ApRecord::default() })]).unwrap();
        dots.check_rows(THREE, &faulty, &mut violations).unwrap();
        assert!(violations.join("").contains("node 3 claims"), "{violations:?}");
        dots.check_rows(ONE, &shard(), &mut violations).unwrap();
        assert!(violations.join("").contains("went back on node 1"), "{violations:?}");
    }

    #[test]
    fn write_lost_with_its_coordinator_may_be_absent() {
        let violation_count = |was_kept: bool, wiped: u64| {
            let mut dots = DotChecker::default();
            let mut violations = Vec::new();
            dots.register(NodeId(1), merge(1, "a", 5), &mut violations);
            if was_kept {
                let correct = shard();
                correct.merge(&[(1, merge(1, "a", 5))]).unwrap();
                dots.check_rows(ONE, &correct, &mut violations).unwrap();
            }
            dots.on_data_loss(NodeId(wiped));
            let other = shard();
            let mut covered = VersionVector::new();
            covered.retire_actors_before(actor().node, StartCount(2));
            other.merge(&[(1, ApRecord { covered, ..ApRecord::default() })]).unwrap();
            dots.check_rows(THREE, &other, &mut violations).unwrap();
            violations.len()
        };
        assert_eq!([violation_count(false, 2), violation_count(true, 2), violation_count(true, 1)], [0, 1, 0]);
    }

    #[test]
    fn only_keys_deleted_below_watermark_may_disappear() {
        let gone = |deletes: bool, watermark| {
            let mut dots = DotChecker::default();
            let mut violations = Vec::new();
            let mut last = merge(2, "a", 6);
            last.writes[0].entry.value = last.writes[0].entry.value.take().filter(|_| !deletes);
            dots.register(NodeId(2), merge(1, "a", 5), &mut violations);
            dots.register(NodeId(2), last.clone(), &mut violations);
            let correct = shard();
            correct.merge(&[(1, merge(1, "a", 5)), (2, last)]).unwrap();
            dots.check_rows(ONE, &correct, &mut violations).unwrap();
            let collected = shard();
            let marks = DurableMarks { gc_watermark: Stamp(watermark), ..DurableMarks::default() };
            collected.merge(&[(1, ApRecord { marks, ..ApRecord::default() })]).unwrap();
            dots.check_rows(ONE, &collected, &mut violations).unwrap();
            violations.len()
        };
        assert_eq!([gone(true, 6), gone(true, 5), gone(false, 6)], [0, 1, 1]);
    }
}
