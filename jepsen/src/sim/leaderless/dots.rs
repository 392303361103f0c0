//! Dots: what replicas without a leader issue, cover and hold, looked at after every step.
//!
//! ```text
//!   logs ─▶ dot ─▶ one write of one key ◀─ version          vector ─▶ what it claims is in the rows, or newer
//!                                                          rows   ─▶ never go back, not even by a loss of power
//!                                                          floor  ─▶ only deletes go below it
//! ```
//!
//! **Invariant.** Looks at the log, the vector and the rows of a replica at one moment, from outside; keeps what it saw
//! of all lives.

use super::handoff::Logged;
use bytes::Bytes;
use kvorum_api::{Dot, NodeId, PlacementRange, ReplicaId, Stamp, Version, VersionVector};
use kvorum_consensus::ap::ApReplica;
use kvorum_storage::{
    Entry, Journal, StorageError,
    merging::{ApRecord, ApShard},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What was ever seen of dots and versions.
#[derive(Default)]
pub struct Dots {
    /// What was written under each dot.
    writes: BTreeMap<Dot, (Bytes, Version)>,
    /// What each version is.
    entries: BTreeMap<Version, (Bytes, Entry)>,
    /// Dots that a replica has covered by their numbers. One that none has when its life ends was lost with the power
    /// of who issued it, and stands for nothing.
    named: BTreeSet<Dot>,
    stands: BTreeMap<(NodeId, ReplicaId), Stand>,
}

/// What was seen of one replica.
#[derive(Default)]
struct Stand {
    /// Its rows, as they were seen last in any life.
    held: BTreeMap<Bytes, Version>,
    /// In this life: the last record of its log that was read.
    read: u64,
    /// In this life: its vector, and how many dots were known then.
    covered: (Arc<VersionVector>, usize),
    /// In this life: dots that it covers, and that were found in its rows.
    found: BTreeSet<Dot>,
}

impl Dots {
    /// Looks at a replica, and at its rows if they must never go back. Returns the violations, and the writes that it
    /// has coordinated since the last look.
    pub fn look(
        &mut self,
        id: NodeId,
        replica: &ApReplica,
        journal: &dyn Journal,
        has_durable_rows: bool,
    ) -> (Vec<String>, Vec<Logged>) {
        let (mut found, mut own) = (Vec::new(), Vec::new());
        let (shard, id) = (replica.shard(), (id, replica.id()));
        // What cannot be read is for the node to say.
        if self.read_log(id, shard, journal, &mut found, &mut own).is_ok() && has_durable_rows {
            drop(self.look_at_rows(id, shard, &mut found));
        }
        (found, own)
    }

    /// A life has ended: its log may end earlier than it did.
    pub fn forget_life(&mut self, id: NodeId) {
        for (_, stand) in self.stands.iter_mut().filter(|((node, _), _)| *node == id) {
            *stand = Stand { held: std::mem::take(&mut stand.held), ..Stand::default() };
        }
    }

    fn read_log(
        &mut self,
        id: (NodeId, ReplicaId),
        shard: &ApShard,
        journal: &dyn Journal,
        found: &mut Vec<String>,
        own: &mut Vec<Logged>,
    ) -> Result<(), StorageError> {
        let group = shard.spec().shard.into();
        let Some((first, last)) = journal.group(group).entries else { return Ok(()) };
        let next = self.stands.entry(id).or_default().read.max(first - 1) + 1;
        if next > last {
            return Ok(());
        }
        for record in journal.entries(group, next..last + 1, usize::MAX)? {
            let merge = ApRecord::decode(record.payload)?;
            if merge.first.is_some_and(|first| first.actor.node == id.0) {
                own.extend(merge.writes.iter().map(|write| (record.index, write.key.clone(), write.entry.version)));
            }
            self.take(id.0, merge, found);
            self.stands.entry(id).or_default().read = record.index;
        }
        Ok(())
    }

    /// Takes one record in.
    fn take(&mut self, id: NodeId, merge: ApRecord, found: &mut Vec<String>) {
        for write in merge.writes {
            let version = write.entry.version;
            if let Some(dot) = write.entry.dot() {
                let known = self.writes.entry(dot).or_insert_with(|| (write.key.clone(), version));
                if *known != (write.key.clone(), version) {
                    found.push(format!(
                        "{dot:?} is two writes: {known:?}, and on node {id} {:?}",
                        (&write.key, version)
                    ));
                }
            }
            let written = (write.key, write.entry);
            let known = self.entries.entry(version).or_insert_with(|| written.clone());
            if *known != written {
                found.push(format!("{version:?} is two writes: {known:?}, and on node {id} {written:?}"));
            }
        }
    }

    /// Whether a key may be forgotten that had this version: it was deleted since, or by it, and the floor has passed
    /// that.
    fn may_be_forgotten(&self, key: &Bytes, version: Version, floor: Stamp) -> bool {
        let since = self.entries.range(version..).take_while(|(version, _)| version.stamp <= floor);
        since.into_iter().any(|(_, (deleted, entry))| deleted == key && entry.value.is_none())
    }

    fn look_at_rows(
        &mut self,
        id: (NodeId, ReplicaId),
        shard: &ApShard,
        found: &mut Vec<String>,
    ) -> Result<(), StorageError> {
        let rows = shard.versions(&PlacementRange::all(), usize::MAX)?.into_iter();
        let rows: BTreeMap<Bytes, Version> = rows.map(|(key, imprint)| (key, imprint.version)).collect();
        let floor = shard.marks().gc_watermark;
        let mut stand = self.stands.remove(&id).unwrap_or_default();
        for (key, before) in &stand.held {
            let now = rows.get(key);
            if now < Some(before) && !(now.is_none() && self.may_be_forgotten(key, *before, floor)) {
                found.push(format!("{key:?} went back on node {} from {before:?} to {now:?}", id.0));
            }
        }
        stand.held = rows;
        let covered = (shard.vector(), self.writes.len());
        let claims = if stand.covered == covered { None } else { Some(&self.writes) };
        for (dot, (key, version)) in claims.into_iter().flatten() {
            let has_ended = covered.0.is_retired(dot.actor);
            if !covered.0.has(*dot) || (has_ended && !self.named.contains(dot)) || !stand.found.insert(*dot) {
                continue;
            }
            if !has_ended {
                self.named.insert(*dot);
            }
            let held = stand.held.get(key);
            if held < Some(version) && !(held.is_none() && self.may_be_forgotten(key, *version, floor)) {
                found.push(format!("node {} claims {dot:?}, {version:?} of {key:?}, and holds {held:?}", id.0));
            }
        }
        stand.covered = covered;
        self.stands.insert(id, stand);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, KeyspaceId, MergeRule, ShardId, StartCount};
    use kvorum_storage::{
        engine::mem::MemEngine,
        merging::{ApShardSpec, ApWrite, DurableMarks},
    };

    const ONE: (NodeId, ReplicaId) = (NodeId(1), ReplicaId(1));
    const THREE: (NodeId, ReplicaId) = (NodeId(3), ReplicaId(3));

    fn actor() -> Actor {
        Actor { node: NodeId(1), start: StartCount(1) }
    }

    fn merge(number: u64, key: &'static str, stamp: u64) -> ApRecord {
        let version = Version { stamp: Stamp(stamp), actor: actor() };
        let entry = Entry { version, value: Some(key.into()), expires_ms: None, number, rule: MergeRule::Lww };
        let writes = vec![ApWrite { key: key.into(), entry }];
        ApRecord { first: Some(Dot { actor: actor(), number }), writes, ..ApRecord::default() }
    }

    fn shard() -> Arc<ApShard> {
        let (shard, keyspace, range, node) = (ShardId(1), KeyspaceId(1), PlacementRange::all(), NodeId(1));
        ApShard::open(MemEngine::fresh(), ApShardSpec { shard, keyspace, range, node }).unwrap()
    }

    #[test]
    fn a_dot_and_a_version_are_one_write_each() {
        let (mut dots, mut found) = (Dots::default(), Vec::new());
        dots.take(NodeId(1), merge(1, "a", 5), &mut found);
        dots.take(NodeId(2), merge(1, "a", 5), &mut found);
        assert_eq!(found, Vec::<String>::new());
        dots.take(NodeId(2), merge(1, "a", 6), &mut found);
        dots.take(NodeId(2), merge(2, "b", 5), &mut found);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn what_is_claimed_and_not_there_is_found_and_so_are_rows_that_go_back() {
        let (mut dots, mut found) = (Dots::default(), Vec::new());
        dots.take(NodeId(2), merge(1, "a", 5), &mut found);
        dots.take(NodeId(2), merge(2, "a", 6), &mut found);
        let honest = shard();
        honest.merge(&[(1, merge(2, "a", 6))]).unwrap();
        honest.merge(&[(2, merge(1, "a", 5))]).unwrap();
        dots.look_at_rows(ONE, &honest, &mut found).unwrap();
        assert_eq!(found, Vec::<String>::new());
        let liar = shard();
        let mut covered = VersionVector::new();
        covered.add_run(actor(), 1, 1);
        liar.merge(&[(1, ApRecord { covered, ..ApRecord::default() })]).unwrap();
        dots.look_at_rows(THREE, &liar, &mut found).unwrap();
        assert!(found.join("").contains("node 3 claims"), "{found:?}");
        dots.look_at_rows(ONE, &shard(), &mut found).unwrap();
        assert!(found.join("").contains("went back on node 1"), "{found:?}");
    }

    #[test]
    fn what_nobody_had_when_its_life_ended_need_not_be_there() {
        let judged = |was_kept: bool| {
            let (mut dots, mut found) = (Dots::default(), Vec::new());
            dots.take(NodeId(1), merge(1, "a", 5), &mut found);
            if was_kept {
                let honest = shard();
                honest.merge(&[(1, merge(1, "a", 5))]).unwrap();
                dots.look_at_rows(ONE, &honest, &mut found).unwrap();
            }
            let (other, mut covered) = (shard(), VersionVector::new());
            covered.retire_actors_before(actor().node, StartCount(2));
            other.merge(&[(1, ApRecord { covered, ..ApRecord::default() })]).unwrap();
            dots.look_at_rows(THREE, &other, &mut found).unwrap();
            found.len()
        };
        assert_eq!([judged(false), judged(true)], [0, 1]);
    }

    #[test]
    fn only_what_was_deleted_below_the_floor_may_be_forgotten() {
        let gone = |deletes: bool, floor| {
            let (mut dots, mut found) = (Dots::default(), Vec::new());
            let mut last = merge(2, "a", 6);
            last.writes[0].entry.value = last.writes[0].entry.value.take().filter(|_| !deletes);
            dots.take(NodeId(2), merge(1, "a", 5), &mut found);
            dots.take(NodeId(2), last.clone(), &mut found);
            let honest = shard();
            honest.merge(&[(1, merge(1, "a", 5)), (2, last)]).unwrap();
            dots.look_at_rows(ONE, &honest, &mut found).unwrap();
            let forgetful = shard();
            let marks = DurableMarks { gc_watermark: Stamp(floor), ..DurableMarks::default() };
            forgetful.merge(&[(1, ApRecord { marks, ..ApRecord::default() })]).unwrap();
            dots.look_at_rows(ONE, &forgetful, &mut found).unwrap();
            found.len()
        };
        assert_eq!([gone(true, 6), gone(true, 5), gone(false, 6)], [0, 1, 1]);
    }
}
