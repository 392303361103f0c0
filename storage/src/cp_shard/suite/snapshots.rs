//! CP suite cases for snapshot transfer and atomic install.

use super::{
    Case, Fixture,
    failpoint::FaultyEngine,
    fixture::{BEGIN_MS, Contents, SPEC, TestReplica, apply_next, increment, put, put_ttl, replicated_part, settings},
};
use crate::{
    changelog::{ChangeSource as _, ChangesError, RingBudget},
    command::{Command, Outcome, RequestId, WriteCommand},
    cp_shard::{CpShard, LogPayload, ScanRange, ShardSnapshot, StagedSnapshot},
    engine::{ColumnFamily, Direction, Engine},
    error::StorageError,
    journal::BatchNumber,
    keys,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, ShardId};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("snapshot carries all replicated state", snapshot_carries_all_replicated_state),
    ("snapshot is a point-in-time view", snapshot_is_a_point_in_time_view),
    ("chunks are bounded and end with totals", chunks_are_bounded_and_end_with_totals),
    ("damaged, missing and foreign chunks are refused", damaged_missing_and_foreign_chunks_are_refused),
    ("installing is finished after power was lost at any step", installing_is_finished_after_any_crash),
    ("all calls fail during an install", all_calls_fail_during_an_install),
    ("a damaged stage is not installed", a_damaged_stage_is_not_installed),
    ("other shards are untouched", other_shards_are_untouched),
    ("empty shard snapshot installs", empty_shard_snapshot_installs),
    ("changelog of a new replica starts after its snapshot", changelog_of_a_new_replica_starts_after_its_snapshot),
    ("replay after an older snapshot keeps the ring's batches", replay_after_an_older_snapshot_keeps_the_rings_batches),
];

/// Gives a shard every kind of data and returns a request that it executed.
fn fill(replica: &mut TestReplica<'_>) -> RequestId {
    let members = replica.log_payload(LogPayload::Membership("members".into()));
    replica.shard.apply(&[members]).unwrap();
    for number in 0..200 {
        replica.write_ok(vec![put(&format!("k{number:03}"), &"v".repeat(number % 50))]);
    }
    replica.write_ok(vec![put_ttl("soon", "", 500), put_ttl("later", "", 900)]);
    for client in 1..20 {
        let id = replica.id(client, 3, 2);
        replica.request(id, vec![increment("n", 1)]);
    }
    replica.id(5, 3, 2)
}

fn chunks_of(mut snapshot: ShardSnapshot, bytes_max: usize) -> Vec<Bytes> {
    std::iter::from_fn(|| snapshot.next_chunk(bytes_max).unwrap()).collect()
}

fn receive(shard: &CpShard, chunks: &[Bytes]) -> Result<StagedSnapshot, StorageError> {
    let mut receiver = shard.receive_snapshot(1)?;
    chunks.iter().try_for_each(|chunk| receiver.put_chunk(chunk))?;
    receiver.finish()
}

/// A shard's rows and replicated state.
fn contents(shard: &CpShard) -> (Vec<crate::cp_shard::Row>, crate::cp_shard::ShardState) {
    let rows = shard.scan(ScanRange::default()).unwrap().next(usize::MAX, usize::MAX).unwrap();
    (rows, replicated_part(shard.state()))
}

/// The engine rows that a snapshot carries.
fn replicated_rows(engine: &dyn Engine) -> Vec<(ColumnFamily, Bytes, Bytes)> {
    let view = engine.view();
    let mut rows = Vec::new();
    for (column, range) in keys::snapshot_ranges(SPEC, Some(&PlacementRange::all())) {
        let mut cursor = view.cursor(column, range, Direction::Forward);
        while let Some((key, value)) = cursor.next().unwrap() {
            rows.push((column, key, value));
        }
    }
    rows
}

/// Another replica, on an in-memory disk: the snapshot format does not depend on the engine.
fn other_replica() -> (crate::engine::mem::MemDisk, Arc<CpShard>) {
    let disk = crate::engine::mem::MemDisk::new();
    let shard = CpShard::open(disk.open(), SPEC).unwrap();
    (disk, shard)
}

/// A snapshot carries the data and the replicated `meta` rows, but not the changelog.
fn snapshot_carries_all_replicated_state(fixture: &mut dyn Fixture) {
    let (_disk, source) = other_replica();
    let mut replica = TestReplica::new(fixture);
    let request = fill(&mut replica);
    let chunks = chunks_of(replica.shard.snapshot().unwrap(), 1_000);
    let staged = receive(&source, &chunks).unwrap();
    source.install(&staged).unwrap();
    assert_eq!(contents(&source), contents(&replica.shard));
    let state = source.state();
    assert_eq!(state.applied.membership, "members");
    assert_eq!(state.applied.batch, BatchNumber(0), "none of it is in this node's journal");
    assert_eq!(source.flushed().unwrap(), state.applied, "durable");
    assert_eq!(state.change_oldest_seq, state.change_next_seq, "the changelog starts here");
    let error = source.changes(1).read(1, 1).unwrap_err();
    assert_eq!(error, ChangesError::Truncated { oldest: state.change_next_seq });
    // Both continue identically: the duplicate is detected, expiry works and the hashes stay equal.
    let up_to_ms = replica.time_ms + 500;
    let write = crate::WriteCommand { request: Some(request), principal: None, operations: vec![increment("n", 1)] };
    let entry = replica.log(vec![Command::Write(write), Command::Maintain { up_to_ms }]);
    let outcomes = source.apply(std::slice::from_ref(&entry)).unwrap();
    assert_eq!(outcomes, replica.shard.apply(&[entry]).unwrap());
    assert!(matches!(outcomes[0][0], Outcome::Written { repeated: true, .. }));
    assert_eq!(outcomes[0][1], Outcome::Maintained { removed: 1, more: false });
    assert_eq!(contents(&source), contents(&replica.shard));
    // And back again, onto this engine.
    let chunks = chunks_of(source.snapshot().unwrap(), 1_000);
    let staged = receive(&replica.shard, &chunks).unwrap();
    replica.shard.install(&staged).unwrap();
    assert_eq!(contents(&replica.shard), contents(&source));
    replica.lose_power();
    assert_eq!(contents(&replica.shard), contents(&source), "durable");
}

/// A snapshot's metadata is read from the same view as its rows.
fn snapshot_is_a_point_in_time_view(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    let snapshot = replica.shard.snapshot().unwrap();
    let before = contents(&replica.shard);
    assert_eq!(snapshot.applied(), &replica.state().applied);
    replica.write_ok(vec![put("k000", "changed"), put("new", "")]);
    let (_disk, other) = other_replica();
    other.install(&receive(&other, &chunks_of(snapshot, 777)).unwrap()).unwrap();
    assert_eq!(contents(&other), before);
}

fn chunks_are_bounded_and_end_with_totals(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    replica.write_ok(vec![put("large", &"x".repeat(5_000))]);
    let chunks = chunks_of(replica.shard.snapshot().unwrap(), 1_000);
    assert!(chunks.len() > 20);
    let large = chunks.iter().filter(|chunk| chunk.len() > 1_100).count();
    assert_eq!(large, 1, "only the large row travels in a larger chunk, alone");
    let mut snapshot = replica.shard.snapshot().unwrap();
    while snapshot.next_chunk(usize::MAX / 2).unwrap().is_some() {}
    assert_eq!(snapshot.next_chunk(1).unwrap(), None, "a finished snapshot stays finished");
}

fn damaged_missing_and_foreign_chunks_are_refused(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    let (_disk, other) = other_replica();
    let chunks = chunks_of(replica.shard.snapshot().unwrap(), 2_000);
    let before = contents(&other);
    for at in 0..chunks.len() {
        let mut flipped = chunks.clone();
        let mut bytes = flipped[at].to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        flipped[at] = bytes.into();
        assert!(receive(&other, &flipped).is_err(), "chunk {at} was damaged");
        let mut missing = chunks.clone();
        missing.remove(at);
        assert!(receive(&other, &missing).is_err(), "chunk {at} was missing");
        let mut repeated = chunks.clone();
        repeated.insert(at, chunks[at].clone());
        assert!(receive(&other, &repeated).is_err(), "chunk {at} came twice");
        if at > 0 {
            let mut swapped = chunks.clone();
            swapped.swap(at - 1, at);
            assert!(receive(&other, &swapped).is_err(), "chunk {at} came too early");
        }
    }
    let foreign = [(ShardId(8), SPEC.keyspace), (SPEC.shard, KeyspaceId(4))];
    for (shard, keyspace) in foreign {
        let disk = crate::engine::mem::MemDisk::new();
        let stranger = CpShard::open(disk.open(), crate::cp_shard::ShardSpec { shard, keyspace }).unwrap();
        assert!(matches!(receive(&stranger, &chunks), Err(StorageError::Refused(_))));
    }
    assert_eq!(contents(&other), before, "nothing was touched");
    assert!(receive(&other, &chunks).is_ok());
}

/// The install is idempotent. The engine fails at each of its mutations in turn.
fn installing_is_finished_after_any_crash(fixture: &mut dyn Fixture) {
    let (_disk, source) = other_replica();
    let expected = {
        let mut filled = super::TestReplica::new(fixture);
        fill(&mut filled);
        let staged = receive(&source, &chunks_of(filled.shard.snapshot().unwrap(), 5_000)).unwrap();
        source.install(&staged).unwrap();
        contents(&source)
    };
    let chunks = chunks_of(source.snapshot().unwrap(), 5_000);
    let mut replica = TestReplica::new(fixture);
    let mut steps = 0;
    loop {
        let older = CpShard::open(replica.engine.clone(), SPEC).unwrap();
        let staged = receive(&older, &chunks).unwrap();
        let encoded = staged.encode();
        let faulty = CpShard::open(FaultyEngine::new(replica.engine.clone(), steps), SPEC).unwrap();
        let outcome = faulty.install(&staged);
        if outcome.is_err() {
            assert!(faulty.state().is_installing);
            assert_eq!(faulty.get(b"n"), Err(StorageError::Installing));
        }
        replica.lose_power();
        // What startup does when it finds an open `InstallBegin`.
        replica.shard.begin_installing();
        assert_eq!(replica.shard.get(b"n"), Err(StorageError::Installing));
        replica.shard.install(&StagedSnapshot::decode(&encoded).unwrap()).unwrap();
        assert_eq!(contents(&replica.shard), expected, "after {steps} steps");
        assert_eq!(replicated_rows(&*replica.engine), replicated_rows_of(&source), "after {steps} steps");
        replica.lose_power();
        assert_eq!(contents(&replica.shard), expected, "after {steps} steps, durable");
        if outcome.is_ok() {
            break;
        }
        steps += 1;
        scribble(&mut replica);
    }
    assert!(steps >= 5, "verify, remove, flush, ingest, position, flush: {steps}");
}

/// Writes junk for the next attempt to replace.
fn scribble(replica: &mut TestReplica<'_>) {
    let mut batch = crate::engine::Batch::new();
    for (column, range) in keys::shard_ranges(SPEC, Some(&PlacementRange::all())) {
        if column == ColumnFamily::Data {
            batch.put(column, [range.start.as_slice(), b"stale"].concat(), "not even an entry");
        }
    }
    replica.engine.write(&batch).unwrap();
    replica.engine.flush().unwrap();
}

fn replicated_rows_of(shard: &CpShard) -> Vec<(ColumnFamily, Bytes, Bytes)> {
    replicated_rows(&*shard.engine)
}

fn all_calls_fail_during_an_install(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    let staged = receive(&replica.shard, &chunks_of(replica.shard.snapshot().unwrap(), 5_000)).unwrap();
    let expected: Contents = replica.contents();
    let entry = replica.log(vec![]);
    let mut reader = replica.shard.changes(1);
    replica.shard.begin_installing();
    replica.shard.begin_installing();
    let shard = &replica.shard;
    assert!(shard.state().is_installing);
    assert_eq!(shard.get(b"a"), Err(StorageError::Installing));
    assert_eq!(shard.get_cached(b"a"), Err(StorageError::Installing));
    assert_eq!(shard.scan(ScanRange::default()).err(), Some(StorageError::Installing));
    assert_eq!(shard.snapshot().err(), Some(StorageError::Installing));
    assert_eq!(shard.apply(std::slice::from_ref(&entry)), Err(StorageError::Installing));
    assert_eq!(shard.trim_changelog(0, 0), Err(StorageError::Installing));
    assert_eq!(reader.read(1, 1), Err(ChangesError::Storage(StorageError::Installing)));
    assert_eq!(reader.resync().err(), Some(StorageError::Installing));
    shard.install(&staged).unwrap();
    assert!(!replica.state().is_installing);
    assert_eq!(replica.contents(), expected);
    replica.shard.apply(&[entry]).unwrap();
}

fn a_damaged_stage_is_not_installed(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    let mut staged = receive(&replica.shard, &chunks_of(replica.shard.snapshot().unwrap(), 5_000)).unwrap();
    let whole = staged.clone();
    staged.manifest.files[0].crc ^= 1;
    assert!(replica.shard.install(&staged).is_err());
    assert!(replica.shard.state().is_installing, "until one succeeds");
    replica.shard.install(&whole).unwrap();
    assert!(replica.value("k001").is_some());
}

fn other_shards_are_untouched(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    fill(&mut replica);
    let neighbours = [(ShardId(6), KeyspaceId(2)), (ShardId(8), KeyspaceId(4))].map(|(shard, keyspace)| {
        let spec = crate::cp_shard::ShardSpec { shard, keyspace };
        let shard = CpShard::open(replica.engine.clone(), spec).unwrap();
        shard.apply(&replica.log).unwrap();
        shard
    });
    let before = neighbours.each_ref().map(|shard| contents(shard));
    let (_disk, empty) = other_replica();
    let staged = receive(&replica.shard, &chunks_of(empty.snapshot().unwrap(), 5_000)).unwrap();
    replica.shard.install(&staged).unwrap();
    assert_eq!(neighbours.each_ref().map(|shard| contents(shard)), before);
    assert_eq!(neighbours[0].changes(1).read(usize::MAX, 1).unwrap().len(), 1);
    assert_eq!(contents(&replica.shard).0, []);
}

fn empty_shard_snapshot_installs(fixture: &mut dyn Fixture) {
    let (_disk, empty) = other_replica();
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1")]);
    let staged = receive(&replica.shard, &chunks_of(empty.snapshot().unwrap(), 1_000)).unwrap();
    replica.shard.install(&staged).unwrap();
    assert_eq!(contents(&replica.shard), contents(&empty));
    assert_eq!(replica.changes(1), []);
}

/// A new replica's changelog matches the others' from the end of its snapshot on.
fn changelog_of_a_new_replica_starts_after_its_snapshot(fixture: &mut dyn Fixture) {
    let (_disk, source) = other_replica();
    let write = |number: u64| {
        let operations = vec![put(&format!("k{}", number % 7), &number.to_string())];
        vec![Command::Write(crate::WriteCommand { request: None, principal: None, operations })]
    };
    apply_next(&source, BEGIN_MS, vec![Command::Configure(settings())]);
    (0..50).for_each(|number| drop(apply_next(&source, BEGIN_MS, write(number))));
    let replica = TestReplica::empty(fixture);
    let mut reader = replica.shard.changes(1);
    assert_eq!(reader.read(usize::MAX, usize::MAX), Ok(Vec::new()));
    let staged = receive(&replica.shard, &chunks_of(source.snapshot().unwrap(), 1_000)).unwrap();
    replica.shard.install(&staged).unwrap();
    let begins = source.state().change_next_seq;
    assert_eq!(reader.read(1, 1), Err(ChangesError::Truncated { oldest: begins }));
    assert_eq!(reader.resync().unwrap().next_seq, begins);
    for number in 50..70 {
        for shard in [&source, &replica.shard] {
            apply_next(shard, BEGIN_MS, write(number));
        }
        let expected = source.changes(begins + number - 50).read(usize::MAX, usize::MAX).unwrap();
        assert_eq!((expected.len(), reader.read(usize::MAX, usize::MAX)), (1, Ok(expected)));
    }
}

/// A watch that has pinned rows reads up to their seq, which must stay the end of a batch.
fn replay_after_an_older_snapshot_keeps_the_rings_batches(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let shard = replica.shard.clone();
    let older = chunks_of(shard.snapshot().unwrap(), 1 << 10);
    let mut reader = shard.attach(&RingBudget::new(1 << 20)).unwrap();
    let entries = ["a", "b", "c"].map(|key| {
        let write = WriteCommand { request: None, principal: None, operations: vec![put(key, "1")] };
        replica.log(vec![Command::Write(write)])
    });
    shard.apply(&entries[..2]).unwrap();
    let head = reader.head();

    shard.keep_reads_monotonic();
    shard.install(&receive(&shard, &older).unwrap()).unwrap();
    shard.apply(&entries[..1]).unwrap();
    assert_eq!(reader.head(), head);
    shard.apply(&entries[1..]).unwrap();
    for (until_seq, expected) in [(head.next_seq, &["a", "b"][..]), (u64::MAX, &["c"])] {
        let changes = reader.read(usize::MAX, until_seq).unwrap();
        let keys: Vec<_> = changes.iter().map(|change| change.key.clone()).collect();
        assert_eq!(keys, expected);
    }
}
