//! A seeded model test of the indexes, and cases for what it cannot see.
//!
//! The model is a scan: whenever a replica says that an index is ready, a lookup must give the scanned rows that have
//! the term, and the stored index rows and counts must be exactly those of the stored rows.

use crate::{
    backup::BackupCommand,
    bounds::BoundSettings,
    command::{Command, Operation, Outcome, Settings},
    cp_shard::{
        CpShard, IndexScan, Row, ScanRange, ShardSpec,
        suite::{
            Fixture, SPEC, TestReplica,
            collections::{commit_command, paged, small, step},
            delete,
            history::{keeping, scan_all, transfer},
            increment, put, put_ttl, settings,
            splits::seal,
        },
    },
    engine::{Buffer, BufferOptions, ColumnFamily, Direction, Engine, KeyRange, mem::MemDisk},
    entry::Entry,
    history::Moment,
    index::{Extracted, IndexCounts, IndexRefusal, IndexSpec, Indexing, OTHER_TERM, TermExtractor},
    keys::{self, MetaKind},
    pages::CollectionPut,
    txn::{Part, Step, Table, TxnCommand, TxnId, TxnOutcome},
};
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, ShardId, Stamp, Version,
    collection::{Descriptor, Kind},
};
use std::{sync::Arc, time::Duration};

const TERMS: [&str; 3] = ["a", "b", "1"];

/// The term is a value's first byte. `?` is of another type, and `-` has none.
struct FirstByte;

impl TermExtractor for FirstByte {
    fn extract(&mut self, value: &[u8], term: &mut Vec<u8>) -> Extracted {
        match value.first() {
            None | Some(b'-') => Extracted::Absent,
            Some(b'?') => Extracted::OtherType,
            Some(byte) => {
                term.push(*byte);
                Extracted::Term
            }
        }
    }
}

fn indexing() -> Indexing {
    Indexing {
        new_extractor: Arc::new(|_: &IndexSpec| Some(Box::new(FirstByte) as Box<dyn TermExtractor>)),
        extractor_version: 1,
        secret: 7,
        step_rows_max: 2,
        step_pause: Duration::ZERO,
    }
}

fn spec(id: u64) -> IndexSpec {
    IndexSpec { id, field: "first".to_owned(), kind: "text".to_owned() }
}

#[derive(Default)]
struct BufferedFixture(MemDisk);

impl Fixture for BufferedFixture {
    fn restart(&mut self) -> Arc<dyn Engine> {
        self.0.lose_power();
        Arc::new(Buffer::inline(self.0.open(), BufferOptions { memtable_bytes: 8_000, row_bytes: 1 << 16 }))
    }
}

/// A linear congruential generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn key(&mut self) -> String {
        format!("k{}", self.below(10))
    }

    fn value(&mut self) -> String {
        format!("{}{}", ["a", "b", "1", "?", "-"][self.below(5) as usize], self.below(3))
    }

    fn operations(&mut self) -> Vec<Operation> {
        let mut operations = Vec::new();
        for _ in 0..=self.below(3) {
            let key = self.key();
            operations.push(match self.below(8) {
                0 | 1 => delete(&key),
                2 => put_ttl(&key, &self.value(), 1 + self.below(60)),
                3 => increment(&key, 1),
                _ => put(&key, &self.value()),
            });
        }
        operations
    }
}

fn stored_rows(engine: &dyn Engine, column: ColumnFamily, range: KeyRange) -> Vec<(Bytes, Bytes)> {
    let mut cursor = engine.view().cursor(column, range, Direction::Forward);
    std::iter::from_fn(|| cursor.next().expect("the engine works")).collect()
}

fn index_rows(engine: &dyn Engine) -> Vec<(Bytes, Bytes)> {
    stored_rows(engine, ColumnFamily::Meta, keys::meta_range(MetaKind::Index, SPEC.shard))
}

fn finish_build(shard: &CpShard) {
    shard.remove_unused_indexes().expect("the engine works");
    while shard.needs_index_build() {
        shard.build_indexes(3).expect("the engine works");
    }
}

/// Reads in pages of two rows; `None` if the index is not ready.
fn look_up(shard: &CpShard, spec: &IndexSpec, terms: &[&'static str], range: &ScanRange) -> Option<Vec<Row>> {
    let terms: Vec<Bytes> = terms.iter().map(|term| Bytes::from(*term)).collect();
    let mut scan = shard.lookup(spec, &terms, range).expect("the engine works")?;
    assert_eq!(scan.position(), shard.state().applied.position);
    let mut rows = Vec::new();
    loop {
        let page = scan.next(usize::MAX, 2).expect("the engine works");
        if page.is_empty() {
            return Some(rows);
        }
        rows.extend(page);
    }
}

fn has_term(row: &Row, terms: &[&str]) -> bool {
    let value = row.entry.value.as_deref().unwrap_or_default();
    terms.iter().any(|term| value.starts_with(term.as_bytes()))
}

/// Returns whether the index was ready.
fn check_lookup(shard: &CpShard, spec: &IndexSpec, terms: &[&'static str], range: &ScanRange) -> bool {
    // Before the scan, which writes the buffer back.
    let found = look_up(shard, spec, terms, range);
    assert_eq!(found.is_some(), shard.is_index_ready(spec));
    let Some(found) = found else { return false };
    let mut scan = shard.scan(range.clone()).expect("the engine works");
    let mut expected = scan.next(usize::MAX, usize::MAX).expect("the engine works");
    expected.retain(|row| has_term(row, terms));
    assert_eq!(found, expected, "terms {terms:?} in {range:?}");
    true
}

/// After a finished build, nothing is stored but one index row for each row with a term.
fn check_stored(replica: &TestReplica<'_>) {
    let range = replica.state().range().cloned().expect("the shard is configured");
    let mut counts = IndexCounts::default();
    let mut expected = Vec::new();
    for (key, stored) in stored_rows(&*replica.engine, ColumnFamily::Data, keys::data_range(SPEC.keyspace, &range)) {
        let value = Entry::decode(stored).expect("an entry").value.unwrap_or_default();
        counts.rows += 1;
        match FirstByte.extract(&value, &mut Vec::new()) {
            Extracted::Term => counts.indexed += 1,
            Extracted::OtherType => counts.other_type += 1,
            Extracted::Absent => continue,
        }
        expected.push(keys::placement_key(&key));
    }
    let mut listed: Vec<Bytes> = index_rows(&*replica.engine).iter().map(|(key, _)| keys::indexed_key(key)).collect();
    listed.sort();
    assert_eq!(listed, expected);
    assert_eq!(replica.shard.index_progress()[0].counts, counts);
}

/// Logs and applies one random command.
fn write(leader: &mut TestReplica<'_>, rng: &mut Rng, prepared: &mut Vec<(TxnId, Stamp)>) {
    let command = match rng.below(24) {
        0 | 1 => Command::Maintain { up_to_ms: leader.time_ms },
        2..=4 => {
            let id = TxnId(Version { stamp: Stamp(leader.log.len() as u64), ..Version::default() });
            let steps = rng.operations().into_iter().map(|operation| (0, Step::Write(Table::Data, operation)));
            let part = Part { steps: steps.collect(), ..Part::default() };
            let prepare = TxnCommand::Prepare { id, primary: ShardId(99), part };
            if let Outcome::Txn(outcome) = leader.apply(vec![Command::Txn(prepare.into())]).remove(0)
                && let TxnOutcome::Prepared { stamp, .. } = *outcome
            {
                prepared.push((id, stamp));
            }
            return;
        }
        5..=8 => {
            let Some((id, stamp)) = prepared.pop() else { return };
            let commit = Some(Version { stamp: stamp.next(), ..id.0 });
            Command::Txn(TxnCommand::Resolve { id, commit }.into())
        }
        9 => {
            let value = Some(Bytes::from(rng.value()));
            let entry = Entry::plain(Version::default(), value, None);
            Command::Backup(BackupCommand::Load { rows: vec![Row { key: rng.key().into(), entry }] }.into())
        }
        _ => {
            leader.write(rng.operations());
            return;
        }
    };
    leader.apply(vec![command]);
}

/// Returns how many lookups found the index ready.
fn run_seed(seed: u64) -> usize {
    let mut rng = Rng(seed);
    let mut leader_fixture = BufferedFixture::default();
    let mut follower_fixture = BufferedFixture::default();
    let mut leader = TestReplica::new(&mut leader_fixture);
    let mut follower = TestReplica::empty(&mut follower_fixture);
    let mut prepared = Vec::new();
    let mut specs = [spec(1)];
    let mut answered = 0;
    for _ in 0..150 {
        leader.time_ms += rng.below(15);
        write(&mut leader, &mut rng, &mut prepared);
        follower.log.extend_from_slice(&leader.log[follower.log.len()..]);
        match rng.below(40) {
            0 => specs = [spec(specs[0].id + 1)],
            1 => transfer(&leader.shard, &follower.shard),
            2 | 3 => follower.engine.flush().expect("the engine works"),
            4 => follower.lose_power(),
            5 => {
                follower.lose_power();
                follower.shard.set_indexes(&specs, &indexing());
            }
            6 => follower.shard.set_indexes(&[], &indexing()),
            7 => follower.shard.release_caches(),
            8..=13 => follower.shard.set_indexes(&specs, &indexing()),
            14 | 15 => follower.shard.remove_unused_indexes().expect("the engine works"),
            16..=25 => follower.shard.build_indexes(1 + rng.below(5) as usize).expect("the engine works"),
            _ => follower.replay(1 + rng.below(4) as usize),
        }
        if rng.below(2) == 0 {
            let terms = &TERMS[rng.below(3) as usize..];
            let start = if rng.below(3) == 0 { rng.key().into() } else { Bytes::new() };
            let end = if rng.below(3) == 0 { Some(rng.key().into()) } else { None };
            let range = ScanRange { start, end, reverse: rng.below(3) == 0, keys_only: false };
            answered += usize::from(check_lookup(&follower.shard, &specs[0], terms, &range));
        }
    }
    follower.shard.set_indexes(&specs, &indexing());
    follower.replay(4);
    finish_build(&follower.shard);
    assert!(check_lookup(&follower.shard, &specs[0], &TERMS, &ScanRange::default()));
    check_stored(&follower);
    assert_eq!(follower.contents(), leader.contents(), "the leader has no index, and the same rolling hash");
    answered
}

#[test]
fn index_answers_as_a_scan_under_writes_power_losses_and_installs() {
    let mut answered = 0;
    for seed in 0..60 {
        println!("seed {seed}");
        answered += run_seed(seed);
    }
    assert!(answered > 300, "only {answered} lookups found the index ready");
}

const HOUR_MS: u64 = 3_600_000;

/// The candidates for the terms `a` and `1` at a stamp that the shard keeps.
fn look_up_at(shard: &CpShard, stamp: Stamp, range: &ScanRange) -> Result<IndexScan, IndexRefusal> {
    let past = shard.read_at(Moment { stamp, hold: None }).expect("the engine works").expect("the stamp is kept");
    shard.lookup_at(&past, &spec(1), &["a".into(), "1".into()], range).expect("the engine works")
}

#[test]
fn index_answers_as_a_scan_at_every_moment() {
    let mut compared_rows = 0;
    for seed in 0..20 {
        let mut rng = Rng(seed);
        let mut leader_fixture = BufferedFixture::default();
        let mut follower_fixture = BufferedFixture::default();
        let mut leader = TestReplica::with_settings(&mut leader_fixture, keeping(HOUR_MS));
        let mut follower = TestReplica::empty(&mut follower_fixture);
        let mut prepared = Vec::new();
        let mut stamps = Vec::new();
        for _ in 0..60 {
            leader.time_ms += rng.below(15);
            write(&mut leader, &mut rng, &mut prepared);
            stamps.push(leader.state().last_version.stamp);
            follower.log.extend_from_slice(&leader.log[follower.log.len()..]);
            match rng.below(20) {
                0 => transfer(&leader.shard, &follower.shard),
                1 => follower.lose_power(),
                _ => {}
            }
            follower.shard.set_indexes(&[spec(1)], &indexing());
            follower.replay(4);
            follower.shard.sweep_history().unwrap();
            finish_build(&follower.shard);
            for stamp in stamps.iter().copied().rev().step_by(3) {
                // A load has raised the floor.
                let Ok(past) = follower.shard.read_at(Moment { stamp, hold: None }).unwrap() else { break };
                let mut range = ScanRange { reverse: rng.below(2) == 0, ..ScanRange::default() };
                let mut scan = look_up_at(&follower.shard, stamp, &range).unwrap();
                if range.reverse {
                    range.end = Some(rng.key().into());
                } else {
                    range.start = rng.key().into();
                }
                scan.seek(&range).unwrap();
                let mut expected = scan_all(&past, &range, 100);
                expected.retain(|row| has_term(row, &["a", "1"]));
                for mut scan in [scan, look_up_at(&follower.shard, stamp, &range).unwrap()] {
                    let mut found = scan.next(usize::MAX, usize::MAX).unwrap();
                    found.retain(|row| has_term(row, &["a", "1"]));
                    assert_eq!(found, expected, "seed {seed} at {stamp} in {range:?}");
                }
                compared_rows += expected.len();
            }
        }
    }
    assert!(compared_rows > 500, "only {compared_rows} rows were compared");
}

#[test]
fn lookup_in_the_past_reads_only_matches_and_changes_or_is_refused() {
    let mut fixture = BufferedFixture::default();
    let mut replica = TestReplica::with_settings(&mut fixture, keeping(HOUR_MS));
    let count = |shard: &CpShard, stamp: Stamp| {
        look_up_at(shard, stamp, &ScanRange::default()).map(|mut scan| scan.next(usize::MAX, 100).unwrap().len())
    };
    replica.write_ok(vec![put("k1", "a"), put("k2", "a"), put("k3", "b"), put("k4", "b")]);
    let first = replica.state().last_version.stamp;
    replica.write_ok(vec![delete("k1"), put("k0", "a")]);
    replica.shard.set_indexes(&[spec(1)], &indexing());
    assert_eq!(count(&replica.shard, first), Err(IndexRefusal::NotBuilt));
    finish_build(&replica.shard);
    assert_eq!(count(&replica.shard, first), Ok(2));
    for _ in 0..42 {
        replica.write_ok((0..100).map(|number| put(&format!("z{number}"), "b")).collect());
    }
    assert_eq!(count(&replica.shard, first), Err(IndexRefusal::ManyChanges));

    let last = replica.state().last_version.stamp;
    replica.apply(vec![seal("k5", 20)]);
    let child = CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(20), ..SPEC }).unwrap();
    child.set_indexes(&[spec(1)], &indexing());
    finish_build(&child);
    assert_eq!(count(&child, first), Err(IndexRefusal::BeforeSplit));
    assert_eq!(count(&child, last), Ok(2));
}

/// A shard with the rows `k000` to `k099`, whose term is `a`, and an index that is not built yet.
fn filled(fixture: &mut BufferedFixture) -> TestReplica<'_> {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok((0..100).map(|number| put(&format!("k{number:03}"), "a")).collect());
    replica.shard.set_indexes(&[spec(1)], &indexing());
    replica
}

#[test]
fn build_continues_at_its_cursor_after_a_restart_unless_the_extractor_changed() {
    let mut fixture = BufferedFixture::default();
    let mut replica = filled(&mut fixture);
    replica.shard.build_indexes(40).unwrap();
    replica.engine.flush().unwrap();
    replica.lose_power();
    replica.shard.set_indexes(&[spec(1)], &indexing());
    assert_eq!(replica.shard.index_progress()[0].counts.rows, 40);
    finish_build(&replica.shard);
    assert!(check_lookup(&replica.shard, &spec(1), &["a"], &ScanRange::default()));
    replica.engine.flush().unwrap();
    replica.lose_power();
    replica.shard.set_indexes(&[spec(1)], &Indexing { extractor_version: 2, secret: 8, ..indexing() });
    assert!(!replica.shard.is_index_ready(&spec(1)));
    finish_build(&replica.shard);
    check_stored(&replica);
}

#[test]
fn lookup_writes_the_buffer_back_only_for_a_term_that_was_just_written() {
    let mut fixture = BufferedFixture::default();
    let mut replica = filled(&mut fixture);
    replica.write_ok(vec![put("one", "b")]);
    finish_build(&replica.shard);
    assert!(check_lookup(&replica.shard, &spec(1), &["b"], &ScanRange::default()));
    replica.write_ok(vec![put("one", "b, changed"), put("two", "1")]);
    let written_back = |key: &[u8]| {
        let data_key = keys::data_key(SPEC.keyspace, key);
        replica.engine.written_back_view().get(ColumnFamily::Data, &data_key).unwrap().is_some()
    };
    let found = look_up(&replica.shard, &spec(1), &["b"], &ScanRange::default()).unwrap();
    assert_eq!(found[0].entry.value, Some("b, changed".into()));
    assert!(!written_back(b"two"));
    assert_eq!(look_up(&replica.shard, &spec(1), &["1"], &ScanRange::default()).unwrap().len(), 1);
    assert!(written_back(b"two"));
}

#[test]
fn new_range_starts_the_build_again() {
    let mut fixture = BufferedFixture::default();
    let mut replica = filled(&mut fixture);
    finish_build(&replica.shard);
    let range = PlacementRange { start: "k050".into(), end: None };
    replica.apply(vec![Command::Configure(Settings { range, epoch: 2, ..settings() })]);
    assert!(!replica.shard.is_index_ready(&spec(1)));
    finish_build(&replica.shard);
    check_stored(&replica);
}

#[test]
fn dropped_index_and_removed_replica_leave_no_rows() {
    let mut fixture = BufferedFixture::default();
    let replica = filled(&mut fixture);
    let states =
        || stored_rows(&*replica.engine, ColumnFamily::Meta, keys::meta_range(MetaKind::IndexState, SPEC.shard));
    replica.shard.set_indexes(&[spec(1), spec(2)], &indexing());
    finish_build(&replica.shard);
    assert_eq!((index_rows(&*replica.engine).len(), states().len()), (200, 2));
    replica.shard.set_indexes(&[spec(2)], &indexing());
    finish_build(&replica.shard);
    assert_eq!((index_rows(&*replica.engine).len(), states().len()), (100, 1));
    replica.shard.remove(None, &[]).unwrap();
    assert!(!replica.shard.needs_index_build() && replica.shard.build_indexes(1).is_err());
    assert_eq!((index_rows(&*replica.engine).len(), states().len()), (0, 0));
}

#[test]
fn only_a_large_hash_is_of_another_type_and_eviction_removes_it() {
    let mut fixture = BufferedFixture::default();
    let mut replica = TestReplica::new(&mut fixture);
    let with_kind = |kind, put: CollectionPut| {
        let descriptor = Arc::new(Descriptor { kind, ..(*put.descriptor).clone() });
        step(CollectionPut { descriptor, value: "a".into(), ttl_ms: Some(1_000), ..put })
    };
    let write = |replica: &mut TestReplica<'_>, suffix: u64| {
        let steps = vec![
            with_kind(Kind::Hash, small(&format!("hash{suffix}"), "")),
            with_kind(Kind::Set, small(&format!("set{suffix}"), "")),
            with_kind(Kind::Hash, paged(&format!("large{suffix}"), 5, &[], &[1])),
            with_kind(Kind::List, paged(&format!("list{suffix}"), 5, &[], &[1])),
        ];
        replica.apply(vec![Command::Txn(commit_command(replica, steps).into())]);
    };
    write(&mut replica, 1);
    replica.shard.set_indexes(&[spec(1)], &indexing());
    finish_build(&replica.shard);
    write(&mut replica, 2);
    let extracted = ["hash1", "hash2", "list1", "list2", "set1", "set2"];
    for (term, expected) in [(&b"a"[..], &extracted[..]), (OTHER_TERM, &["large1", "large2"])] {
        let mut scan = replica.shard.lookup(&spec(1), &[term.into()], &ScanRange::default()).unwrap().unwrap();
        let keys: Vec<Bytes> = scan.next(usize::MAX, 10).unwrap().into_iter().map(|row| row.key).collect();
        assert_eq!(keys, expected);
    }
    let bounds = BoundSettings { bytes_max: 1, ..BoundSettings::default() };
    replica.apply(vec![Command::Configure(Settings { bounds, ..settings() }), Command::Evict(Vec::new())]);
    assert_eq!(index_rows(&*replica.engine), []);
    assert_eq!(replica.shard.index_progress()[0].counts, IndexCounts::default());
}

#[test]
fn index_key_golden_bytes() {
    let number = |number: u64| number.to_be_bytes();
    assert_eq!(keys::index_state_key(ShardId(2), 3), [&[16][..], &number(2), &number(3)].concat());
    assert_eq!(keys::index_key(ShardId(2), 3, 4, b"k"), [&[17][..], &number(2), &number(3), &number(4), b"k"].concat());
}

#[test]
fn children_of_a_split_build_their_own_indexes() {
    let mut fixture = BufferedFixture::default();
    let mut replica = TestReplica::new(&mut fixture);
    let build = |shard: &CpShard| {
        shard.set_indexes(&[spec(1)], &indexing());
        while shard.needs_index_build() {
            shard.build_indexes(2).expect("the engine works");
        }
    };
    let lookup = |shard: &CpShard| shard.lookup(&spec(1), &["a".into()], &ScanRange::default());
    replica.write_ok(vec![put("k1", "a"), put("k7", "a")]);
    build(&replica.shard);
    replica.apply(vec![seal("k5", 20)]);
    assert!(!replica.shard.needs_index_build() && lookup(&replica.shard).is_err());
    assert_eq!(stored_rows(&*replica.engine, ColumnFamily::Meta, keys::meta_range(MetaKind::Index, SPEC.shard)), []);
    for (shard, key) in [(20, "k1"), (21, "k7")] {
        let child = CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(shard), ..SPEC }).unwrap();
        build(&child);
        let rows = lookup(&child).unwrap().unwrap().next(100, 100).unwrap();
        assert_eq!(rows.into_iter().map(|row| row.key).collect::<Vec<_>>(), [key]);
    }
}
