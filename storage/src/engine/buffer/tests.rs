//! Tests of the write-back buffer: the engine contract at several memtable sizes, write coalescing and the row cache.

use super::{memtable::Memtable, *};
use crate::{
    CpShard,
    command::{Command, Operation, WriteCommand},
    cp_shard::{
        ScanRange,
        suite::{self as shards, FaultyEngine},
    },
    engine::{
        Batch,
        mem::{MemDisk, MemEngine},
        suite::{self, Fixture},
    },
};
use proptest::prelude::*;

/// A buffer over an in-memory engine with fault injection.
struct BufferFixture {
    disk: MemDisk,
    buffer: Buffer,
    options: BufferOptions,
    has_thread: bool,
}

impl BufferFixture {
    fn new(memtable_bytes: usize, row_bytes: usize, has_thread: bool) -> Self {
        let disk = MemDisk::new();
        let options = BufferOptions { memtable_bytes, row_bytes };
        BufferFixture { buffer: Self::over(disk.open(), options, has_thread), disk, options, has_thread }
    }

    fn over(engine: Arc<MemEngine>, options: BufferOptions, has_thread: bool) -> Buffer {
        if has_thread { Buffer::with_writeback_thread(engine, options) } else { Buffer::inline(engine, options) }
    }
}

impl Fixture for BufferFixture {
    fn engine(&self) -> &dyn Engine {
        &self.buffer
    }

    fn lose_power(&mut self) {
        self.disk.lose_power();
        self.reopen();
    }

    fn reopen(&mut self) {
        self.buffer = Self::over(self.disk.open(), self.options, self.has_thread);
    }

    fn break_disk(&mut self) {
        self.disk.fail_next_flush(StorageError::Engine("broken by a test".to_owned()));
    }

    fn damage_stage_file(&mut self, id: u64, name: &str, damage: suite::Damage<'_>) {
        assert!(self.disk.damage_stage_file(id, name, damage));
    }

    fn remove_stage_file(&mut self, id: u64, name: &str) {
        assert!(self.disk.remove_stage_file(id, name));
    }
}

#[test]
fn buffer_passes_the_engine_suite() {
    for (memtable_bytes, has_thread) in [(0, false), (300, false), (1 << 20, false), (0, true), (300, true)] {
        for row_bytes in [0, 1 << 20] {
            suite::run_cases(|| BufferFixture::new(memtable_bytes, row_bytes, has_thread));
        }
    }
}

/// A buffer and the engine under it.
fn engine_and_buffer() -> (Arc<MemEngine>, Buffer) {
    let engine = MemEngine::fresh();
    (engine.clone(), Buffer::inline(engine, BufferOptions { memtable_bytes: 1 << 20, row_bytes: 1 << 20 }))
}

fn put(key: &'static str, value: &'static str) -> Batch {
    let mut batch = Batch::new();
    batch.put(ColumnFamily::Data, key, value);
    batch
}

fn keys_of(engine: &dyn Engine, column: ColumnFamily) -> Vec<Bytes> {
    let mut cursor = engine.view().cursor(column, KeyRange::all(), Direction::Forward);
    std::iter::from_fn(|| cursor.next().unwrap()).map(|(key, _)| key).collect()
}

#[test]
fn row_created_and_deleted_in_one_memtable_skips_the_engine() {
    let (engine, buffer) = engine_and_buffer();
    let mut batch = Batch::new();
    batch.put_new(ColumnFamily::Meta, "outcome", "1");
    batch.put(ColumnFamily::Meta, "floor", "1");
    buffer.write(&batch).unwrap();
    let mut batch = Batch::new();
    batch.delete(ColumnFamily::Meta, "outcome");
    batch.put(ColumnFamily::Meta, "floor", "2");
    buffer.write(&batch).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Meta, b"outcome").unwrap(), None);
    let left = (ColumnFamily::Meta, &"floor".into(), Some(&"2".into()));
    assert_eq!(buffer.shared.memtables.read().active.sorted_rows(), [left]);
    assert_eq!(engine.stats().memory_bytes, 0, "nothing was written back");
    assert_eq!(keys_of(&buffer, ColumnFamily::Meta), ["floor"], "a view writes everything back");
    assert_eq!(engine.get(ColumnFamily::Meta, b"floor").unwrap(), Some("2".into()));
}

#[test]
fn rows_are_written_back_in_key_order() {
    let mut memtable = Memtable::default();
    // Keys shorter and longer than the sort prefix, keys that prefix each other, and trailing zeros.
    let keys = ["row", "row\0", "row\0\0", "row/a", "row/a-long-key-1", "row/a-long-key-2", "row/b", "s"];
    for key in [5, 2, 7, 0, 3, 6, 1, 4].map(|at| keys[at]) {
        memtable.apply(Edit::Put(ColumnFamily::Data, key.into(), Bytes::new()));
    }
    assert_eq!(memtable.sorted_rows().into_iter().map(|(_, key, _)| key).collect::<Vec<_>>(), keys);
}

#[test]
fn failed_write_back_stays_buffered_and_is_retried() {
    let (engine, buffer) = engine_and_buffer();
    buffer.write(&put("a", "1")).unwrap();
    engine.disk().fail_next_write(StorageError::Engine("not now".to_owned()));
    let view = buffer.view();
    assert!(view.get(ColumnFamily::Data, b"a").is_err(), "the view must fail rather than be stale");
    assert!(view.cursor(ColumnFamily::Data, KeyRange::all(), Direction::Forward).next().is_err());
    buffer.write(&put("b", "2")).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("1".into()));
    assert_eq!(keys_of(&buffer, ColumnFamily::Data), ["a", "b"]);
}

/// A read misses, the key is overwritten and its memtable dropped, and only then does the read try to cache its value.
#[test]
fn read_from_an_older_generation_does_not_fill_the_cache() {
    let (_, buffer) = engine_and_buffer();
    buffer.write(&put("a", "1")).unwrap();
    buffer.flush().unwrap();
    buffer.shared.memtables.write().drop_frozen();
    let generation = buffer.shared.get_buffered(ColumnFamily::Data, b"a", None).unwrap_err();
    for value in ["2", "3"] {
        buffer.write(&put("a", value)).unwrap();
        buffer.flush().unwrap();
    }
    buffer.write(&put("b", "1")).unwrap();
    buffer.flush().unwrap();
    buffer.shared.fill_cache(ColumnFamily::Data, b"a", Some(&"1".into()), generation, None);
    assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("3".into()));
}

/// Other shards keep applying writes, based on what they read, while one installs a snapshot.
#[test]
fn reads_of_other_rows_are_not_stale_during_ingest() {
    let fuse = FaultyEngine::new(MemEngine::fresh(), u64::MAX);
    let options = BufferOptions { memtable_bytes: 1 << 20, row_bytes: 1 << 20 };
    let buffer = Arc::new(Buffer::inline(fuse.clone(), options));
    // "1" is in the row cache; "2" is in the frozen memtable that the ingest drops.
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2")] {
        buffer.write(&put(key, value)).unwrap();
        buffer.flush().unwrap();
    }
    let mut stage = buffer.stage(1).unwrap();
    stage.put(ColumnFamily::Data, b"c", b"1").unwrap();
    let manifest = stage.finish().unwrap();
    let reader = Arc::clone(&buffer);
    let seen = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&seen);
    fuse.while_ingesting(move || *slot.lock() = Some(reader.get(ColumnFamily::Data, b"a")));
    buffer.ingest(&manifest).unwrap();
    assert_eq!(*seen.lock(), Some(Ok(Some("2".into()))));
    assert_eq!(["a", "c"].map(|key| buffer.get(ColumnFamily::Data, key.as_bytes()).unwrap().unwrap()), ["2", "1"]);
}

#[test]
fn repeated_read_is_served_from_the_row_cache() {
    let (engine, buffer) = engine_and_buffer();
    engine.write(&put("a", "1")).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("1".into()));
    // Bypass the buffer to distinguish cached reads from engine reads.
    engine.write(&put("a", "2")).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("1".into()));
    let mut batch = Batch::new();
    batch.delete_range(ColumnFamily::Data, "x", "y");
    buffer.write(&batch).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("2".into()), "a range delete clears the cache");
}

#[test]
fn absence_that_a_write_has_probed_is_cached_until_the_row_is_written() {
    let (_, buffer) = engine_and_buffer();
    assert_eq!(buffer.get_buffered(ColumnFamily::Data, b"a"), None);
    assert_eq!(buffer.get_cached(ColumnFamily::Data, b"a"), Ok(CachedRead::Known(None)));
    assert_eq!(buffer.get_buffered(ColumnFamily::Data, b"a"), Some(None));
    // The second memtable displaces the first.
    for key in ["a", "b"] {
        buffer.write(&put(key, "1")).unwrap();
        buffer.flush().unwrap();
        assert_eq!(buffer.get(ColumnFamily::Data, b"a").unwrap(), Some("1".into()));
    }
}

#[test]
fn range_delete_in_another_column_evicts_only_the_edited_rows() {
    let (engine, buffer) = engine_and_buffer();
    let read = |key: &str| buffer.get(ColumnFamily::Data, key.as_bytes()).unwrap().unwrap();
    for key in ["kept", "buffered", "edited"] {
        engine.write(&put(key, "1")).unwrap();
        assert_eq!(read(key), "1");
    }
    // Bypass the buffer to distinguish cached reads from engine reads.
    engine.write(&put("kept", "2")).unwrap();
    buffer.write(&put("buffered", "2")).unwrap();
    let mut batch = put("edited", "2");
    batch.delete_range(ColumnFamily::Meta, "a", "z");
    buffer.write(&batch).unwrap();
    assert_eq!(["kept", "buffered", "edited"].map(read), ["1", "2", "2"]);
}

/// A changelog at its retention limit is trimmed every second.
#[test]
fn changelog_trimming_does_not_clear_the_row_cache() {
    let (engine, buffer) = engine_and_buffer();
    let buffer = Arc::new(buffer);
    let shard = CpShard::open(buffer.clone(), shards::SPEC).unwrap();
    let write = WriteCommand { request: None, principal: None, operations: vec![shards::put("k", "v")] };
    shards::apply_next(&shard, shards::BEGIN_MS, vec![Command::Configure(shards::settings()), Command::Write(write)]);
    engine.write(&put("a", "1")).unwrap();
    buffer.get(ColumnFamily::Data, b"a").unwrap();
    assert_eq!(shard.trim_changelog(0, 0).unwrap().changes, 1);
    assert_eq!(buffer.shared.get_buffered(ColumnFamily::Data, b"a", None), Ok(Some("1".into())));
    assert!(keys_of(&*buffer, ColumnFamily::Changes).is_empty());
}

/// Taking a view blocks on a stalled engine, which a request thread must not do.
#[test]
fn entries_that_need_a_view_are_not_applied_inline() {
    struct Buffered;
    impl shards::Fixture for Buffered {
        fn restart(&mut self) -> Arc<dyn Engine> {
            Arc::new(engine_and_buffer().1)
        }
    }
    let mut fixture = Buffered;
    let mut world = shards::TestReplica::new(&mut fixture);
    world.write_ok(vec![shards::put_ttl("first", "v", 1_000), shards::put_ttl("later", "v", 2_000)]);
    let [first, later] = ["first", "later"].map(|key| {
        [world.log(vec![Command::Write(WriteCommand {
            request: None,
            principal: None,
            operations: vec![shards::put(key, "w")],
        })])]
    });
    assert!(world.shard.can_apply_inline(&later));
    assert!(!world.shard.can_apply_inline(&first), "needs a scan for the next expiry");
    let opened = CpShard::open(world.engine.clone(), shards::SPEC).unwrap();
    assert!(!opened.can_apply_inline(&later), "needs a scan for idle clients");
}

fn write_command(operations: Vec<Operation>) -> Command {
    Command::Write(WriteCommand { request: None, principal: None, operations })
}

/// More keys than one multi-get holds, of which some exist, and each is written twice in the entry.
#[test]
fn rows_that_are_read_ahead_do_not_hide_earlier_writes_of_the_entry() {
    let engine = MemEngine::fresh();
    let increments = |step: usize| {
        let keys = (0..100).rev().step_by(step).map(|number| format!("{number:02}"));
        keys.map(|key| shards::increment(&key, step as i64)).collect::<Vec<_>>()
    };
    let before = vec![Command::Configure(shards::settings()), write_command(increments(3))];
    let singles = increments(1).into_iter().flat_map(|operation| [operation.clone(), operation]);
    let mut commands: Vec<_> = singles.map(|operation| write_command(vec![operation])).collect();
    commands.insert(50, write_command(increments(2)));

    let shard = CpShard::open(engine.clone(), shards::SPEC).unwrap();
    shards::apply_next(&shard, shards::BEGIN_MS, before);
    let cold = Arc::new(Buffer::inline(engine, BufferOptions { memtable_bytes: 1 << 20, row_bytes: 0 }));
    let shard = CpShard::open(cold, shards::SPEC).unwrap();
    shards::apply_next(&shard, shards::BEGIN_MS, commands);
    for number in 0..100 {
        let expected = 2 + if (99 - number) % 3 == 0 { 3 } else { 0 } + if (99 - number) % 2 == 0 { 2 } else { 0 };
        let entry = shard.get(format!("{number:02}").as_bytes()).unwrap().entry.unwrap();
        assert_eq!(entry.value, Some(expected.to_string().into()), "{number}");
    }
}

#[test]
fn scan_writes_the_buffer_back_only_if_its_shard_has_a_batch_there() {
    let (engine, buffer) = engine_and_buffer();
    let buffer = Arc::new(buffer);
    let shard = CpShard::open(buffer.clone(), shards::SPEC).unwrap();
    let count_rows = || shard.scan(ScanRange::default()).unwrap().next(1 << 20, 10).unwrap().len();
    shards::apply_next(&shard, shards::BEGIN_MS, vec![Command::Configure(shards::settings())]);
    for (rows, key) in [(1, "a"), (2, "b")] {
        shards::apply_next(&shard, shards::BEGIN_MS, vec![write_command(vec![shards::put_ttl(key, "v", 1_000)])]);
        assert_eq!(count_rows(), rows);
    }
    buffer.write(&put("another shard", "1")).unwrap();
    assert_eq!(count_rows(), 2);
    assert_eq!(engine.get(ColumnFamily::Data, b"another shard").unwrap(), None);
}

#[test]
fn get_that_overlaps_one_batch_does_not_write_the_buffer_back() {
    let engine = FaultyEngine::new(MemEngine::fresh(), u64::MAX);
    let buffer = Arc::new(Buffer::inline(engine.clone(), BufferOptions { memtable_bytes: 1 << 20, row_bytes: 0 }));
    let shard = CpShard::open(buffer, shards::SPEC).unwrap();
    shards::apply_next(&shard, shards::BEGIN_MS, vec![Command::Configure(shards::settings())]);
    let writer = shard.clone();
    let commands = vec![write_command(vec![shards::put("a", "1")])];
    engine.after_read(move || drop(shards::apply_next(&writer, shards::BEGIN_MS, commands)));
    let result = shard.get(b"a").unwrap();
    assert_eq!(result.entry.unwrap().value, Some("1".into()));
    assert_eq!(result.position, shard.state().applied.position);
    assert!(keys_of(&*engine, ColumnFamily::Data).is_empty());
}

/// Batches of edits, each a key and its new value (`None` deletes).
fn edits() -> impl Strategy<Value = Vec<Vec<(u8, Option<u8>)>>> {
    proptest::collection::vec(proptest::collection::vec((0u8..6, any::<Option<u8>>()), 1..5), 0..30)
}

proptest! {
    #[test]
    fn a_buffer_behaves_like_ordered_maps(
        script in proptest::collection::vec(any::<u8>(), 0..400),
        (memtable_bytes, row_bytes) in (0usize..2_000, prop_oneof![Just(0), 300usize..3_000]),
        has_thread: bool,
    ) {
        suite::run_script(&script, &mut BufferFixture::new(memtable_bytes, row_bytes, has_thread));
    }

    /// Uses `put_new` wherever it is allowed.
    #[test]
    fn a_crash_leaves_a_state_between_two_batches(
        batches in edits(), memtable_bytes in 0usize..1_500, flush_at in 0usize..30,
    ) {
        let mut fixture = BufferFixture::new(memtable_bytes, 2_000, false);
        let mut model = std::collections::BTreeMap::new();
        let mut flushed = model.clone();
        for (number, edits) in batches.into_iter().enumerate() {
            let mut batch = Batch::new();
            for (key, value) in edits {
                match value {
                    Some(value)
                        if model.insert(key, value).is_none() && batch.get(ColumnFamily::Data, &[key]).is_none() => {
                        batch.put_new(ColumnFamily::Data, vec![key], vec![value]);
                    }
                    Some(value) => batch.put(ColumnFamily::Data, vec![key], vec![value]),
                    None => {
                        model.remove(&key);
                        batch.delete(ColumnFamily::Data, vec![key]);
                    }
                }
            }
            fixture.engine().write(&batch).unwrap();
            for key in 0..6 {
                let found = fixture.engine().get(ColumnFamily::Data, &[key]).unwrap().map(|value| value[0]);
                prop_assert_eq!(found, model.get(&key).copied());
            }
            if number == flush_at {
                fixture.engine().flush().unwrap();
                flushed = model.clone();
            }
        }
        fixture.lose_power();
        let left: Vec<u8> = keys_of(fixture.engine(), ColumnFamily::Data).iter().map(|key| key[0]).collect();
        prop_assert_eq!(left, flushed.keys().copied().collect::<Vec<_>>());
    }
}

#[test]
fn row_cache_follows_the_policy_of_each_keyspace() {
    use kvorum_api::{KeyspaceId, RowCachePolicy::*};
    // Where a written row, the same row again, an absent key and that key again are found.
    let hit = ReadSource::Cache;
    let negative = ReadSource::NegativeEntry;
    let miss = ReadSource::Engine;
    let cases =
        [(WriteThrough, [hit, hit, miss, negative]), (WriteAround, [miss, hit, miss, negative]), (Off, [miss; 4])];
    for (policy, expected) in cases {
        let (_, buffer) = engine_and_buffer();
        let id = KeyspaceId(1);
        buffer.row_cache().unwrap().set_policies(&[(id, policy)].into());
        let keyspace = buffer.row_cache().unwrap().keyspace(id);
        let write_out = |key, value| {
            // The second memtable displaces the first.
            for batch in [put(key, value), put("another keyspace", "1")] {
                buffer.write(&batch).unwrap();
                buffer.flush().unwrap();
            }
        };
        let there = "\0\0\0\x01there";
        let absent = "\0\0\0\x01absent";
        write_out(there, "1");
        for (key, source) in [there, there, absent, absent].into_iter().zip(expected) {
            let before = keyspace.reads(source);
            assert_eq!(buffer.read_row(key.as_bytes(), &keyspace).unwrap().is_some(), key == there);
            assert_eq!(keyspace.reads(source), before + 1, "{policy}, {key:?}");
        }
        for key in [there, absent] {
            write_out(key, "2");
            assert_eq!(buffer.read_row(key.as_bytes(), &keyspace).unwrap(), Some("2".into()), "{policy} is stale");
        }
        buffer.row_cache().unwrap().set_policies(&[(id, Off)].into());
        assert!(!buffer.row_cache().unwrap().usage_by_keyspace().contains_key(&id));
    }
}

#[test]
fn stalled_range_delete_blocks_no_read_and_leaves_no_stale_row() {
    let engine = FaultyEngine::new(MemEngine::fresh(), u64::MAX);
    let buffer =
        Arc::new(Buffer::inline(engine.clone(), BufferOptions { memtable_bytes: 1 << 20, row_bytes: 1 << 20 }));
    let put = |key: &'static str| [Edit::Put(ColumnFamily::Data, key.into(), "value".into())];
    buffer.write_edits(&put("deleted")).unwrap();
    buffer.flush().unwrap();
    let meanwhile = buffer.clone();
    engine.before_write(move || {
        assert!(!meanwhile.shared.memtables.is_locked());
        assert!(meanwhile.get(ColumnFamily::Data, b"deleted").unwrap().is_some());
        meanwhile.write_edits(&put("later")).unwrap();
    });
    buffer.write_edits(&[Edit::DeleteRange(ColumnFamily::Data, "a".into(), "z".into())]).unwrap();
    assert_eq!(buffer.get(ColumnFamily::Data, b"deleted").unwrap(), None);
    assert!(buffer.view().get(ColumnFamily::Data, b"later").unwrap().is_some());
}
