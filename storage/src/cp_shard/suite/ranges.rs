//! CP suite cases for key ranges: shards that share a keyspace and an engine never see or touch each other's rows.

use super::{
    Case, Fixture,
    failpoint::FaultyEngine,
    fixture::{SPEC, TestReplica, apply_next, bytes, contents_of, delete, increment, put, put_ttl, settings},
};
use crate::{
    changelog::ChangesError,
    command::{Command, Outcome, RequestExpiry, Settings, WriteCommand},
    cp_shard::{CpShard, GetResult, ScanRange, ShardSnapshot, ShardSpec, ShardState, StagedSnapshot},
    engine::{ColumnFamily, Direction, KeyRange, mem::MemDisk},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ShardId};
use std::{
    future::Future,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

pub(super) const CASES: &[Case] = &[
    ("a write outside the range is refused as a whole", a_write_outside_the_range_is_refused_as_a_whole),
    ("reads keep to the range", reads_keep_to_the_range),
    ("deduplication precedes the range check", deduplication_precedes_the_range_check),
    ("an epoch names one range and never goes back", an_epoch_names_one_range_and_never_goes_back),
    ("neighbours have independent expiry, changelog and recovery", neighbours_expire_crash_and_log_independently),
    ("key that left the range is not expired here", key_that_left_the_range_is_not_expired_here),
    ("a snapshot is installed beside a neighbour", a_snapshot_is_installed_beside_a_neighbour),
    ("a pristine snapshot takes no neighbour's rows", a_pristine_snapshot_takes_no_neighbours_rows),
    ("rows outside the range of a snapshot are refused", rows_outside_the_range_of_a_snapshot_are_refused),
    ("a removed shard leaves nothing but its neighbours", a_removed_shard_leaves_nothing_but_its_neighbours),
    ("removing is finished after power was lost at any step", removing_is_finished_after_any_crash),
    ("removal deletes the rows of an interrupted install", removal_deletes_rows_of_an_interrupted_install),
];

/// The neighbour of [`SPEC`], above it.
const HIGH: ShardSpec = ShardSpec { shard: ShardId(8), keyspace: SPEC.keyspace };

/// Every key below `m`.
fn low() -> Settings {
    Settings { range: PlacementRange { start: Bytes::new(), end: Some(bytes("m")) }, epoch: 3, ..settings() }
}

/// Every other key.
fn high() -> Settings {
    Settings { range: PlacementRange { start: bytes("m"), end: None }, epoch: 5, ..settings() }
}

/// Creates the neighbour, with a row at each end of its range.
fn create_high(replica: &TestReplica<'_>) -> Arc<CpShard> {
    let shard = CpShard::open(replica.engine.clone(), HIGH).unwrap();
    let write = WriteCommand { request: None, principal: None, operations: vec![put("m", "first"), put("zz", "last")] };
    apply_next(&shard, replica.time_ms, vec![Command::Configure(high()), Command::Write(write)]);
    shard
}

fn keys_of(shard: &CpShard, range: ScanRange) -> Vec<Bytes> {
    let rows = shard.scan(range).unwrap().next(usize::MAX, usize::MAX).unwrap();
    rows.into_iter().map(|row| row.key).collect()
}

/// All rows of the engine.
pub(super) fn everything(replica: &TestReplica<'_>) -> Vec<(ColumnFamily, Bytes, Bytes)> {
    let view = replica.engine.view();
    let mut rows = Vec::new();
    for column in ColumnFamily::ALL {
        let mut cursor = view.cursor(column, KeyRange::all(), Direction::Forward);
        while let Some((key, value)) = cursor.next().unwrap() {
            rows.push((column, key, value));
        }
    }
    rows
}

fn chunks_of(mut snapshot: ShardSnapshot) -> Vec<Bytes> {
    std::iter::from_fn(|| snapshot.next_chunk(100).unwrap()).collect()
}

fn receive(shard: &CpShard, chunks: &[Bytes], stage: u64) -> Result<StagedSnapshot, StorageError> {
    let mut receiver = shard.receive_snapshot(stage)?;
    chunks.iter().try_for_each(|chunk| receiver.put_chunk(chunk))?;
    receiver.finish()
}

/// A replica of [`SPEC`] on a disk of its own, with other rows than those here.
fn replica_elsewhere(settings: Settings) -> Arc<CpShard> {
    let shard = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    let write = WriteCommand {
        request: None,
        principal: None,
        operations: vec![put("from", "elsewhere"), put("lz", "the last")],
    };
    apply_next(&shard, super::BEGIN_MS, vec![Command::Configure(settings), Command::Write(write)]);
    shard
}

fn a_write_outside_the_range_is_refused_as_a_whole(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, low());
    replica.write_ok(vec![put("a", "1")]);
    let before = replica.state();
    let out = Outcome::OutOfRange { epoch: 3 };
    for outside in [put("m", ""), delete("m"), increment("z", 1)] {
        assert_eq!(replica.write(vec![put("a", "2"), outside.clone()]), out);
        assert_eq!(replica.write(vec![outside]), out);
    }
    let after = replica.state();
    assert_eq!(replica.value("a").as_deref(), Some("1"));
    assert_eq!((after.last_version, after.change_next_seq), (before.last_version, before.change_next_seq));
    let write = |operations| Command::Write(WriteCommand { request: None, principal: None, operations });
    let outcomes = replica.apply(vec![write(vec![put("m", "")]), write(vec![put("lzz", "")]), write(vec![])]);
    assert_eq!(outcomes[0], out);
    assert!(matches!(outcomes[1], Outcome::Written { applied: true, .. }), "other commands of the entry are applied");
    assert!(matches!(outcomes[2], Outcome::Written { applied: true, .. }), "a write without operations");
}

fn reads_keep_to_the_range(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, low());
    replica.write_ok(vec![put("a", ""), put("lz", "")]);
    let high = create_high(&replica);
    let refused = |epoch| StorageError::OutOfRange { epoch };
    assert_eq!(replica.shard.get(b"m"), Err(refused(3)), "although a row exists there");
    assert_eq!(replica.shard.get_cached(b"zz"), Err(refused(3)));
    assert_eq!(high.get(b"lz"), Err(refused(5)));
    assert_eq!(replica.shard.get(b"lzz").map(|result| result.entry), Ok(None));
    for reverse in [false, true] {
        let ordered = |mut keys: Vec<&'static str>| {
            if reverse {
                keys.reverse();
            }
            keys
        };
        let all = || ScanRange { reverse, ..ScanRange::default() };
        assert_eq!(keys_of(&replica.shard, all()), ordered(vec!["a", "lz"]));
        assert_eq!(keys_of(&high, all()), ordered(vec!["m", "zz"]));
        let across = || ScanRange { start: bytes("b"), end: Some(bytes("n")), reverse, ..ScanRange::default() };
        assert_eq!(keys_of(&replica.shard, across()), ["lz"]);
        assert_eq!(keys_of(&high, across()), ["m"]);
        let beyond = ScanRange { start: bytes("n"), end: Some(bytes("o")), reverse, ..ScanRange::default() };
        assert_eq!(keys_of(&replica.shard, beyond), Vec::<Bytes>::new());
    }
    // An unconfigured shard has no rows, whatever its keyspace holds.
    let pristine = CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(9), ..SPEC }).unwrap();
    assert_eq!(keys_of(&pristine, ScanRange::default()), Vec::<Bytes>::new());
    assert_eq!(pristine.get(b"a"), Ok(GetResult::default()));
}

/// The duplicate lookup and the watermark check come before the range check.
fn deduplication_precedes_the_range_check(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let done = replica.id(1, 5, 5);
    let below = replica.id(1, 4, 4);
    let late = replica.id(1, 6, 5);
    let first = replica.request(done, vec![put("z", "1")]);
    let Outcome::Written { applied: true, repeated: false, results } = first else { panic!("{first:?}") };
    assert_eq!(replica.apply(vec![Command::Configure(low())]), [Outcome::Configured]);
    let repeated = Outcome::Written { applied: true, repeated: true, results };
    assert_eq!(replica.request(done, vec![put("z", "1")]), repeated, "its key has left, its outcome has not");
    let below_watermark = Outcome::RequestIdExpired { why: RequestExpiry::BelowWatermark };
    assert_eq!(replica.request(below, vec![put("z", "1")]), below_watermark);
    let out = Outcome::OutOfRange { epoch: 3 };
    assert_eq!(replica.request(late, vec![put("z", "2")]), out);
    assert_eq!(replica.request(late, vec![put("z", "2")]), out, "an out-of-range rejection is not stored");
    // The refused command still raises the client's ack watermark.
    let higher = replica.id(1, 8, 6);
    assert_eq!(replica.request(higher, vec![put("z", "3")]), out);
    assert_eq!(replica.request(done, vec![put("z", "1")]), below_watermark);
    let back = Settings { epoch: 4, ..settings() };
    assert_eq!(replica.apply(vec![Command::Configure(back)]), [Outcome::Configured]);
    let written = replica.request(late, vec![put("z", "2")]);
    assert!(matches!(written, Outcome::Written { applied: true, repeated: false, .. }), "{written:?}");
}

/// Range and epoch are replicated state, changed by `Configure`.
fn an_epoch_names_one_range_and_never_goes_back(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, low());
    let refused = [Outcome::ConfigureRefused { epoch: 3 }];
    assert_eq!(replica.apply(vec![Command::Configure(Settings { epoch: 2, ..low() })]), refused);
    assert_eq!(replica.apply(vec![Command::Configure(Settings { epoch: 3, ..high() })]), refused);
    assert_eq!(replica.state().settings, Some(low()));
    let other = Settings { request_window_ms: 5, has_leases: true, ..low() };
    assert_eq!(replica.apply(vec![Command::Configure(other.clone())]), [Outcome::Configured], "the range is the same");
    assert_eq!(replica.state().settings, Some(other));
    assert_eq!(replica.apply(vec![Command::Configure(high())]), [Outcome::Configured]);
    assert_eq!(replica.state().range(), Some(&high().range));
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.state().settings, Some(high()), "durable like everything replicated");
    assert_eq!(replica.write(vec![put("a", "")]), Outcome::OutOfRange { epoch: 5 });
}

fn neighbours_expire_crash_and_log_independently(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, low());
    let high = create_high(&replica);
    let ttl = |key: &str| {
        Command::Write(WriteCommand { request: None, principal: None, operations: vec![put_ttl(key, "", 10)] })
    };
    replica.apply(vec![ttl("l")]);
    apply_next(&high, replica.time_ms, vec![ttl("n")]);
    let up_to_ms = replica.time_ms + 10;
    assert_eq!(replica.apply(vec![Command::Maintain { up_to_ms }]), [Outcome::Maintained { removed: 1, more: false }]);
    assert_eq!(replica.state().next_expiry_ms, None);
    assert_eq!(high.state().next_expiry_ms, Some(up_to_ms));
    assert!(high.get(b"n").unwrap().entry.is_some(), "by its own logged time it is not due");
    assert_eq!(replica.changes(1).len(), 2);
    assert_eq!(high.changes(1).read(usize::MAX, usize::MAX).unwrap().len(), 3);
    replica.shard.trim_changelog(0, 0).unwrap();
    assert_eq!(high.changes(1).read(usize::MAX, usize::MAX).unwrap().len(), 3, "trimming is each shard's own");
    replica.engine.flush().unwrap();
    let kept = (replica.contents(), contents_of(&high));
    replica.write_ok(vec![put("late", "")]);
    apply_next(&high, replica.time_ms, vec![Command::Maintain { up_to_ms }]);
    replica.lose_power();
    let high = CpShard::open(replica.engine.clone(), HIGH).unwrap();
    assert_eq!((replica.contents(), contents_of(&high)), kept);
}

/// The stale index entry is dropped when it is due; the row belongs to its new shard.
fn key_that_left_the_range_is_not_expired_here(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("a", "", 10), put_ttl("z", "", 10)]);
    let row = keys::data_key(SPEC.keyspace, b"z");
    replica.apply(vec![Command::Configure(low())]);
    let up_to_ms = replica.time_ms + 10;
    assert_eq!(replica.apply(vec![Command::Maintain { up_to_ms }]), [Outcome::Maintained { removed: 1, more: false }]);
    assert!(replica.engine.get(ColumnFamily::Data, &row).unwrap().is_some());
    assert_eq!(replica.state().next_expiry_ms, None, "the stale index entry is gone");
    assert_eq!(replica.apply(vec![Command::Maintain { up_to_ms }]), [Outcome::Maintained { removed: 0, more: false }]);
}

/// After a power loss at any step, the neighbour keeps its rows and the shard ends with the snapshot's.
fn a_snapshot_is_installed_beside_a_neighbour(fixture: &mut dyn Fixture) {
    let source = replica_elsewhere(low());
    let chunks = chunks_of(source.snapshot().unwrap());
    let expected = contents_of(&source);
    let mut replica = TestReplica::with_settings(fixture, low());
    let high = create_high(&replica);
    let neighbour = contents_of(&high);
    replica.write_ok(vec![put("a", "older"), put("lzz", "older")]);
    replica.engine.flush().unwrap();
    for steps in 0.. {
        let staged = receive(&replica.shard, &chunks, 1).unwrap();
        assert_eq!(staged.range, Some(low().range));
        let faulty = CpShard::open(FaultyEngine::new(replica.engine.clone(), steps), SPEC).unwrap();
        let is_done = faulty.install(&staged).is_ok();
        replica.lose_power();
        let high = CpShard::open(replica.engine.clone(), HIGH).unwrap();
        assert_eq!(contents_of(&high), neighbour, "after {steps} steps");
        replica.shard.install(&StagedSnapshot::decode(&staged.encode()).unwrap()).unwrap();
        assert_eq!(contents_of(&replica.shard), expected, "after {steps} steps");
        assert_eq!(contents_of(&high), neighbour, "after {steps} steps");
        if is_done {
            break;
        }
        let index = replica.state().applied.position.unwrap().index;
        let write =
            WriteCommand { request: None, principal: None, operations: vec![put("a", "older"), put("lzz", "older")] };
        apply_next(&replica.shard, replica.time_ms, vec![Command::Write(write)]);
        assert!(replica.state().applied.position.unwrap().index > index);
        replica.engine.flush().unwrap();
    }
    // An unconfigured replica also installs it without touching its neighbour.
    replica.shard.remove(None, &[]).unwrap();
    replica.lose_power();
    let staged = receive(&replica.shard, &chunks, 1).unwrap();
    replica.shard.install(&staged).unwrap();
    assert_eq!(contents_of(&replica.shard), expected);
    let high = CpShard::open(replica.engine.clone(), HIGH).unwrap();
    assert_eq!(contents_of(&high), neighbour);
}

fn a_pristine_snapshot_takes_no_neighbours_rows(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, low());
    replica.write_ok(vec![put("a", "")]);
    let high = create_high(&replica);
    let neighbour = contents_of(&high);
    let empty = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    let staged = receive(&replica.shard, &chunks_of(empty.snapshot().unwrap()), 1).unwrap();
    assert_eq!(staged.range, None);
    replica.shard.install(&staged).unwrap();
    assert_eq!(contents_of(&high), neighbour);
    assert_eq!(replica.state().settings, None);
    assert_eq!(replica.engine.get(ColumnFamily::Data, &keys::data_key(SPEC.keyspace, b"a")).unwrap(), None);
}

fn rows_outside_the_range_of_a_snapshot_are_refused(fixture: &mut dyn Fixture) {
    let replica = TestReplica::with_settings(fixture, low());
    let narrow = replica_elsewhere(low());
    let wide = replica_elsewhere(settings());
    let narrow = chunks_of(narrow.snapshot().unwrap());
    let wide = chunks_of(wide.snapshot().unwrap());
    receive(&replica.shard, &narrow, 1).unwrap();
    for (head, rows) in [(&narrow, &wide), (&wide, &narrow)] {
        let mismatched = [&head[..1], &rows[1..]].concat();
        let refused = receive(&replica.shard, &mismatched, 1).unwrap_err();
        assert!(matches!(&refused, StorageError::Refused(why) if why.contains("the head says")), "{refused}");
    }
}

/// Whether a future is ready at once.
fn is_ready(future: impl Future) -> bool {
    matches!(pin!(future).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(_))
}

fn a_removed_shard_leaves_nothing_but_its_neighbours(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let high = create_high(&replica);
    replica.engine.flush().unwrap();
    let before = everything(&replica);
    let neighbour = contents_of(&high);
    let expiring = replica.time_ms + 5;
    let id = replica.id(1, 1, 0);
    let write = Command::Write(WriteCommand {
        request: Some(id),
        principal: None,
        operations: vec![put_ttl("a", "", 5), put("lzz", "")],
    });
    replica.apply(vec![Command::Configure(low()), write]);
    assert_eq!(replica.state().next_expiry_ms, Some(expiring));
    receive(&replica.shard, &chunks_of(replica.shard.snapshot().unwrap()), 4).unwrap();
    let mut reader = replica.shard.changes(3);
    assert!(!is_ready(reader.wait()));
    replica.shard.remove(None, &[4, 5]).unwrap();
    assert!(is_ready(reader.wait()), "a waiting reader is woken");
    assert_eq!(reader.read(1, 1), Err(ChangesError::Storage(StorageError::Installing)));
    assert_eq!(replica.shard.get(b"a"), Err(StorageError::Installing));
    replica.shard.remove(None, &[4, 5]).unwrap();
    assert_eq!(everything(&replica), before, "every column, every kind");
    assert_eq!(replica.engine.stages().unwrap(), Vec::<u64>::new());
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(everything(&replica), before, "durable");
    assert_eq!(replica.state(), ShardState::default(), "pristine");
    assert_eq!(contents_of(&CpShard::open(replica.engine.clone(), HIGH).unwrap()), neighbour);
    replica.log.clear();
    assert_eq!(replica.apply(vec![Command::Configure(low())]), [Outcome::Configured], "configured again");
    replica.write_ok(vec![put("a", "")]);
}

fn removing_is_finished_after_any_crash(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    create_high(&replica);
    replica.engine.flush().unwrap();
    let before = everything(&replica);
    for steps in 0.. {
        let write = WriteCommand { request: None, principal: None, operations: vec![put("a", ""), put("lzz", "")] };
        apply_next(&replica.shard, replica.time_ms, vec![Command::Configure(low()), Command::Write(write)]);
        replica.engine.flush().unwrap();
        let faulty = CpShard::open(FaultyEngine::new(replica.engine.clone(), steps), SPEC).unwrap();
        let is_done = faulty.remove(None, &[1]).is_ok();
        replica.lose_power();
        replica.shard.remove(None, &[1]).unwrap();
        replica.engine.flush().unwrap();
        replica.lose_power();
        assert_eq!(everything(&replica), before, "after {steps} steps");
        if is_done {
            assert!(steps >= 2, "remove, discard the stage");
            break;
        }
    }
}

/// An install interrupted between its rows and its state, as can happen when an engine ingests files one by one.
fn removal_deletes_rows_of_an_interrupted_install(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let high = create_high(&replica);
    replica.engine.flush().unwrap();
    let before = everything(&replica);
    let neighbour = contents_of(&high);
    let staged = receive(&replica.shard, &chunks_of(replica_elsewhere(low()).snapshot().unwrap()), 1).unwrap();
    let mut batch = crate::engine::Batch::new();
    batch.put(ColumnFamily::Data, keys::data_key(SPEC.keyspace, b"from"), "elsewhere");
    replica.engine.write(&batch).unwrap();
    replica.shard.remove(Some(&staged), &[1]).unwrap();
    assert_eq!(everything(&replica), before);
    assert_eq!(contents_of(&high), neighbour);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(everything(&replica), before, "durable");
}
