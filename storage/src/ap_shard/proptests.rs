//! Property tests of the AP shard store: replicas converge, and no hint is lost.
//!
//! The first merges the same records in many orders, with crashes. The second models a coordinator and one peer, and
//! checks after every step that each write the peer lacks is still tracked.

use super::{ApRecord, ApShard, ApShardSpec, ApWrite, FullRepair, PeerHints, suite::SHARD};
use crate::{engine::Engine, engine::mem::MemDisk, engine::mem::MemEngine, entry::Entry};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, NodeId, PlacementRange, ReplicaId, Stamp, StartCount, Version, VersionVector};
use proptest::prelude::*;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

fn spec() -> ApShardSpec {
    SHARD.clone()
}

fn key(number: u8) -> Bytes {
    Bytes::from(vec![b'a' + number])
}

/// A record of one actor: keys of its writes, each with a stamp and whether it deletes.
type Writes = Vec<(u8, u8, bool)>;

fn writes() -> impl Strategy<Value = Writes> {
    proptest::collection::vec((0u8..5, 0u8..20, any::<bool>()), 0..4)
}

/// The records of three actors, every version issued once.
fn records(of_actors: &[Vec<Writes>]) -> Vec<ApRecord> {
    let mut issued = BTreeSet::new();
    let mut records = Vec::new();
    for (at, of_actor) in of_actors.iter().enumerate() {
        let actor = Actor { node: NodeId(at as u64 + 1), start: StartCount(1) };
        let mut number = 1;
        for writes in of_actor {
            let first = Some(Dot { actor, number });
            let mut merge = ApRecord { first, ..ApRecord::default() };
            for (of, stamp, deletes) in writes {
                let mut version = Version { stamp: Stamp(u64::from(*stamp) + 1), actor };
                while !issued.insert(version) {
                    version.stamp = version.stamp.next();
                }
                let value = (!deletes).then(|| Bytes::from(version.to_string()));
                merge.writes.push(ApWrite { key: key(*of), entry: Entry::plain(version, value, None) });
            }
            number += writes.len() as u64;
            records.push(merge);
        }
    }
    records
}

fn rows_of(shard: &ApShard) -> BTreeMap<Bytes, Entry> {
    let versions = shard.versions(&PlacementRange::all(), usize::MAX).unwrap();
    versions.into_iter().map(|(key, _)| (key.clone(), shard.entry(&key).unwrap().unwrap())).collect()
}

/// Merges a log in batches; `seeds` choose the batch sizes, flushes and crashes.
fn merged_with_crashes(log: &[ApRecord], seeds: &[u8]) -> Arc<ApShard> {
    let disk = MemDisk::new();
    let mut engine = disk.open();
    let mut shard = ApShard::open(engine.clone(), spec()).unwrap();
    let mut seeds = seeds.iter().copied();
    while (shard.merged() as usize) < log.len() {
        let merged = shard.merged() as usize;
        let seed = seeds.next().unwrap_or(3);
        let run = log[merged..].iter().take(1 + usize::from(seed / 4 % 4)).cloned();
        let run: Vec<(u64, ApRecord)> = (merged as u64 + 1..).zip(run).collect();
        shard.merge(&run).unwrap();
        if seed % 4 == 0 {
            engine.flush().unwrap();
        }
        if seed % 4 == 1 {
            disk.lose_power();
            engine = disk.open();
            shard = ApShard::open(engine.clone(), spec()).unwrap();
        }
    }
    shard
}

proptest! {
    #[test]
    fn replicas_converge_regardless_of_merge_order(
        of_actors in proptest::collection::vec(proptest::collection::vec(writes(), 0..6), 3),
        orders in proptest::collection::vec(proptest::collection::vec(any::<u32>(), 18), 3),
        seeds in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 3),
        repeated in proptest::collection::vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let records = records(&of_actors);
        let mut expected: BTreeMap<Bytes, Entry> = BTreeMap::new();
        let mut covered = VersionVector::new();
        for write in records.iter().flat_map(|record| &record.writes) {
            let stored = expected.entry(write.key.clone()).or_insert_with(|| write.entry.clone());
            if stored.version < write.entry.version {
                *stored = write.entry.clone();
            }
        }
        records.iter().for_each(|record| record.add_dots_to(&mut covered));
        for (order, seeds) in orders.iter().zip(&seeds) {
            let mut log: Vec<(u32, ApRecord)> = order.iter().copied().zip(records.iter().cloned()).collect();
            log.sort_by_key(|(position, _)| *position);
            let mut log: Vec<ApRecord> = log.into_iter().map(|(_, record)| record).collect();
            if !log.is_empty() {
                log.extend(repeated.iter().map(|at| at.get(&records).clone()));
            }
            let shard = merged_with_crashes(&log, seeds);
            prop_assert_eq!(&rows_of(&shard), &expected);
            prop_assert_eq!(&*shard.vector(), &covered);
            let highest = records.iter().flat_map(|record| &record.writes).map(|write| write.entry.version.stamp);
            prop_assert_eq!(shard.highest(), highest.max().unwrap_or_default());
        }
    }
}

const PEER: ReplicaId = ReplicaId(2);

/// A low hint limit, so that a full repair is soon needed.
const HINTS_MAX: u64 = 2;

/// A coordinator with its log, and the writes that its peer has received.
struct Model {
    disk: MemDisk,
    engine: Arc<MemEngine>,
    shard: Arc<ApShard>,
    log: BTreeMap<u64, ApRecord>,
    /// The last durable log record.
    durable: u64,
    /// Records that the peer acknowledged or that have hints.
    resolved: BTreeSet<u64>,
    has: BTreeMap<Bytes, Version>,
    stamp: u64,
    /// The hints of a replay in progress.
    replay: Option<Vec<(Bytes, Version)>>,
    /// A full repair in progress, and the rows when it began.
    repair: Option<(FullRepair, Vec<(Bytes, Version)>)>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(u8, u8),
    Sync,
    Merge(u8),
    /// The peer acknowledges one of the outstanding records, or fails to respond.
    Respond(u8, bool),
    BeginReplay(u8),
    EndReplay,
    BeginFullRepair,
    EndFullRepair,
    PersistHints,
    Flush,
    Purge,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0u8..4, 0u8..4).prop_map(|(first, second)| Step::Write(first, second)),
        6 => Just(Step::Sync),
        6 => (1u8..6).prop_map(Step::Merge),
        9 => (0u8..3, any::<bool>()).prop_map(|(at, is_ack)| Step::Respond(at, is_ack)),
        2 => (1u8..3).prop_map(Step::BeginReplay),
        2 => Just(Step::EndReplay),
        1 => Just(Step::BeginFullRepair),
        2 => Just(Step::EndFullRepair),
        1 => Just(Step::PersistHints),
        2 => Just(Step::Flush),
        2 => Just(Step::Purge),
        1 => Just(Step::Crash),
    ]
}

impl Model {
    fn new() -> Self {
        let disk = MemDisk::new();
        let engine = disk.open();
        let shard = Self::open(&engine);
        let log = BTreeMap::new();
        let resolved = BTreeSet::new();
        let has = BTreeMap::new();
        Model { disk, engine, shard, log, durable: 0, resolved, has, stamp: 0, replay: None, repair: None }
    }

    fn open(engine: &Arc<MemEngine>) -> Arc<ApShard> {
        let shard = ApShard::open_with(engine.clone(), spec(), HINTS_MAX).unwrap();
        shard.add_peers(&[(PEER, PeerHints::default())]);
        shard
    }

    fn last(&self) -> u64 {
        self.log.last_key_value().map_or(self.durable, |(index, _)| *index)
    }

    fn deliver(&mut self, entries: impl IntoIterator<Item = (Bytes, Version)>) {
        for (key, version) in entries {
            let has = self.has.entry(key).or_default();
            *has = version.max(*has);
        }
    }

    fn stored(&self, key: &Bytes) -> (Bytes, Version) {
        (key.clone(), self.shard.entry(key).unwrap().unwrap().version)
    }

    fn write(&mut self, keys: [u8; 2]) {
        let writes = keys.map(|of| {
            self.stamp += 1;
            let version = Version { stamp: Stamp(self.stamp), actor: Actor::default() };
            ApWrite { key: key(of), entry: Entry::plain(version, None, None) }
        });
        self.log.insert(self.last() + 1, ApRecord { writes: writes.to_vec(), ..ApRecord::default() });
    }

    fn merge(&mut self, count: u8) {
        let from = self.shard.merged() + 1;
        let run = (from..=self.durable).take(usize::from(count));
        let run: Vec<(u64, ApRecord)> = run.map(|index| (index, self.log[&index].clone())).collect();
        self.shard.merge(&run).unwrap();
    }

    fn respond(&mut self, at: u8, is_ack: bool) {
        let open: Vec<u64> = self.log.keys().copied().filter(|index| !self.resolved.contains(index)).collect();
        let Some(index) = open.get(usize::from(at)).copied() else { return };
        // Hints are added only for merged records.
        if !is_ack && index > self.shard.merged() {
            return;
        }
        self.resolved.insert(index);
        let acked_index = (self.acked_index() + 1..).take_while(|index| self.resolved.contains(index)).last();
        let acked_index = acked_index.unwrap_or(self.acked_index());
        let writes = self.log[&index].writes.iter().map(|write| (write.key.clone(), write.entry.version));
        let writes: Vec<(Bytes, Version)> = writes.collect();
        if is_ack {
            self.deliver(writes);
            self.shard.ack_up_to(PEER, acked_index);
        } else {
            self.shard.add_hints(PEER, &writes, acked_index).unwrap();
        }
    }

    fn acked_index(&self) -> u64 {
        self.shard.state().hints[&PEER].acked_index
    }

    fn crash(&mut self) {
        self.disk.lose_power();
        self.engine = self.disk.open();
        self.shard = Self::open(&self.engine);
        self.log.retain(|index, _| *index <= self.durable);
        self.replay = None;
        self.repair = None;
        // After a restart, every record above the acked index counts as unacknowledged.
        let acked_index = self.acked_index();
        self.resolved.retain(|index| *index <= acked_index);
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Write(first, second) => self.write([first, second]),
            Step::Sync => self.durable = self.last(),
            Step::Merge(count) => self.merge(count),
            Step::Respond(at, is_ack) => self.respond(at, is_ack),
            Step::BeginReplay(keys) => {
                let hinted = self.shard.pending_hints(PEER, None, usize::from(keys)).unwrap();
                let stored: Vec<(Bytes, Version)> = hinted.iter().map(|(key, _)| self.stored(key)).collect();
                self.deliver(stored);
                self.replay = Some(hinted);
            }
            Step::EndReplay => {
                if let Some(replayed) = self.replay.take() {
                    self.shard.ack_hints(PEER, &replayed).unwrap();
                }
            }
            Step::BeginFullRepair => {
                let repair = self.shard.begin_full_repair(PEER);
                let stored = self.shard.versions(&PlacementRange::all(), usize::MAX).unwrap();
                self.repair = Some((repair, stored.into_iter().map(|(key, digest)| (key, digest.version)).collect()));
            }
            Step::EndFullRepair => {
                if let Some((repair, stored)) = self.repair.take() {
                    self.deliver(stored);
                    self.shard.finish_full_repair(repair).unwrap();
                }
            }
            Step::PersistHints => self.shard.persist_hints().unwrap(),
            Step::Flush => self.engine.flush().unwrap(),
            Step::Purge => {
                let flushed = self.shard.flushed().unwrap();
                self.log.retain(|index, _| *index > flushed);
            }
            Step::Crash => self.crash(),
        }
    }

    /// Checks that every write the peer lacks is in an unacknowledged log record, has a hint or awaits a full repair,
    /// and that every unmerged record is in the log.
    fn check(&self, written: &BTreeMap<(u64, Bytes), Version>) {
        let hints = self.shard.state().hints[&PEER];
        let hinted: BTreeMap<Bytes, Version> =
            self.shard.pending_hints(PEER, None, usize::MAX).unwrap().into_iter().collect();
        assert_eq!(hints.keys, hinted.len() as u64);
        assert!(hints.keys <= HINTS_MAX);
        for ((index, key), version) in written {
            assert!(*index <= self.shard.merged() || self.log.contains_key(index), "{index} is lost");
            let is_delivered = self.has.get(key).is_some_and(|has| has >= version);
            let is_in_log = *index > hints.acked_index && self.log.contains_key(index);
            let is_hinted = hinted.get(key).is_some_and(|hinted| hinted >= version);
            assert!(
                is_delivered || is_in_log || is_hinted || hints.needs_full_repair,
                "{key:?} of {index} is not tracked: {hints:?}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn no_hint_is_lost_on_power_loss(steps in proptest::collection::vec(step(), 0..80)) {
        let mut model = Model::new();
        let mut written = BTreeMap::new();
        for step in steps {
            model.apply(step);
            // Ignore records that a crash removed before they were durable.
            written.retain(|(index, _), _| *index <= model.last());
            for (index, merge) in &model.log {
                written.extend(merge.writes.iter().map(|write| ((*index, write.key.clone()), write.entry.version)));
            }
            model.check(&written);
        }
    }
}
