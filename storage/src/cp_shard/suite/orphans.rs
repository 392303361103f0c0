//! CP suite cases for erasing the leftovers of dropped shards, known only by id.

use super::{
    Case, Fixture,
    failpoint::FaultyEngine,
    fixture::{SPEC, TestReplica, apply_next, bytes, contents_of, put, put_ttl, settings},
    history::keeping,
    ranges::everything,
};
use crate::{
    command::{Command, RequestId, Settings, WriteCommand},
    cp_shard::{CpShard, ShardSpec, orphans::Orphans},
    engine::ColumnFamily,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, ShardId, Stamp};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("orphans are erased and live shards stay", orphans_are_erased_and_live_shards_stay),
    ("erasing orphans is finished after power was lost at any step", erasing_orphans_is_finished_after_any_crash),
    ("orphan in a live keyspace erases no rows", orphan_in_a_live_keyspace_erases_no_rows),
    ("nothing is erased without orphans", nothing_is_erased_without_orphans),
];

/// Another shard of [`SPEC`]'s dropped keyspace.
const TWIN: ShardSpec = ShardSpec { shard: ShardId(9), keyspace: SPEC.keyspace };

/// Live shards, with shard and keyspace ids around and between the dropped ones.
const LIVE: [ShardSpec; 3] = [
    ShardSpec { shard: ShardId(6), keyspace: KeyspaceId(SPEC.keyspace.0 + 1) },
    ShardSpec { shard: ShardId(8), keyspace: KeyspaceId(SPEC.keyspace.0 - 1) },
    ShardSpec { shard: ShardId(10), keyspace: KeyspaceId(u32::MAX - 1) },
];

const DROPPED: &[KeyspaceId] = &[SPEC.keyspace];

fn orphans() -> Orphans {
    Orphans { shards: vec![SPEC.shard, TWIN.shard], stages: vec![7, 9] }
}

/// A shard with every kind of data: rows at both ends, an expiry, a client with an outcome, history, a changelog.
fn fill(replica: &TestReplica<'_>, spec: ShardSpec, range: PlacementRange) -> Arc<CpShard> {
    let shard = CpShard::open(replica.engine.clone(), spec).unwrap();
    let (first, last) = if range.start.is_empty() { ("\0", "lzz") } else { ("m", "\u{7f}") };
    let request =
        RequestId { client: 5, sequence: 1, first_sent: Stamp::from_ms(replica.time_ms), lowest_unanswered: 0 };
    let operations = vec![put(first, "first"), put(last, "last"), put_ttl(first, "expires", 60_000)];
    let commands = vec![
        Command::Configure(Settings { range, ..keeping(60_000) }),
        Command::Write(WriteCommand { request: Some(request), principal: None, operations }),
    ];
    apply_next(&shard, replica.time_ms, commands);
    shard
}

fn low() -> PlacementRange {
    PlacementRange { start: Bytes::new(), end: Some(bytes("m")) }
}

fn high() -> PlacementRange {
    PlacementRange { start: bytes("m"), end: None }
}

fn create_live_shards(replica: &TestReplica<'_>) -> Vec<Arc<CpShard>> {
    LIVE.into_iter().map(|spec| fill(replica, spec, PlacementRange::all())).collect()
}

/// Creates both dropped shards, each with a stage.
fn create_orphans(replica: &TestReplica<'_>) {
    for (spec, range) in [(SPEC, low()), (TWIN, high())] {
        fill(replica, spec, range);
        let mut stage = replica.engine.stage(spec.shard.0).unwrap();
        stage.put(ColumnFamily::Data, b"staged", b"").unwrap();
        stage.finish().unwrap();
    }
}

fn orphans_are_erased_and_live_shards_stay(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let live = create_live_shards(&replica);
    replica.engine.flush().unwrap();
    let before = everything(&replica);
    let contents: Vec<_> = live.iter().map(|shard| contents_of(shard)).collect();
    create_orphans(&replica);
    assert_eq!(replica.engine.stages().unwrap(), [7, 9]);
    orphans().erase(&*replica.engine, DROPPED).unwrap();
    assert_eq!(everything(&replica), before, "every column, every kind");
    assert_eq!(replica.engine.stages().unwrap(), Vec::<u64>::new());
    orphans().erase(&*replica.engine, DROPPED).unwrap();
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(everything(&replica), before, "durable");
    let found = LIVE.map(|spec| contents_of(&CpShard::open(replica.engine.clone(), spec).unwrap()));
    assert_eq!(found.as_slice(), contents);
}

fn erasing_orphans_is_finished_after_any_crash(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    create_live_shards(&replica);
    replica.engine.flush().unwrap();
    let before = everything(&replica);
    for steps in 0.. {
        create_orphans(&replica);
        replica.engine.flush().unwrap();
        let is_done = orphans().erase(&*FaultyEngine::new(replica.engine.clone(), steps), DROPPED).is_ok();
        replica.lose_power();
        orphans().erase(&*replica.engine, DROPPED).unwrap();
        replica.engine.flush().unwrap();
        replica.lose_power();
        assert_eq!(everything(&replica), before, "after {steps} steps");
        assert_eq!(replica.engine.stages().unwrap(), Vec::<u64>::new(), "after {steps} steps");
        if is_done {
            assert!(steps >= 3, "write, and two stages: {steps}");
            break;
        }
    }
    // An attempt that stops after its write: the retry finds nothing, and one flush covers both.
    create_orphans(&replica);
    replica.engine.flush().unwrap();
    orphans().erase(&*FaultyEngine::new(replica.engine.clone(), 1), DROPPED).unwrap_err();
    orphans().erase(&*replica.engine, DROPPED).unwrap();
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(everything(&replica), before, "flushed");
}

fn orphan_in_a_live_keyspace_erases_no_rows(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let twin = fill(&replica, TWIN, high());
    let contents = contents_of(&twin);
    let before = everything(&replica);
    let orphan = ShardSpec { shard: SPEC.shard, keyspace: TWIN.keyspace };
    let shard = CpShard::open(replica.engine.clone(), orphan).unwrap();
    let settings = Settings { range: low(), ..settings() };
    apply_next(&shard, replica.time_ms, vec![Command::Configure(settings)]);
    Orphans { shards: vec![SPEC.shard], stages: Vec::new() }.erase(&*replica.engine, &[]).unwrap();
    assert_eq!(everything(&replica), before);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(contents_of(&CpShard::open(replica.engine.clone(), TWIN).unwrap()), contents);
}

fn nothing_is_erased_without_orphans(fixture: &mut dyn Fixture) {
    let replica = TestReplica::empty(fixture);
    orphans().erase(&*replica.engine, DROPPED).unwrap();
    create_live_shards(&replica);
    let before = everything(&replica);
    Orphans::default().erase(&*replica.engine, DROPPED).unwrap();
    orphans().erase(&*replica.engine, DROPPED).unwrap();
    assert_eq!(everything(&replica), before);
}
