//! AP suite cases for conflict resolution, reads, crash recovery and shard removal.

use super::{SHARD, actor, delete, merge, open, put, record, version};
use crate::{
    ap_shard::{ApLookup, ApRecord, ApShard, ApShardSpec, PeerHints},
    cp_shard::{
        ScanRange,
        orphans::Orphans,
        suite::{Case, FaultyEngine, Fixture},
    },
    engine::{ColumnFamily, Direction, Engine, KeyRange},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::{Dot, KeyspaceId, PlacementRange, ReplicaId, ShardId, Stamp, StartCount, VersionVector};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("newest entry wins in any order", newest_entry_wins_in_any_order),
    ("scan returns live rows and the vector of its view", scan_returns_live_rows_and_the_vector_of_its_view),
    ("a crash goes back to the last flush, and the log is merged again", a_crash_goes_back_to_the_last_flush),
    ("seen vector covers what was read", seen_vector_covers_what_was_read),
    ("failed engine write merges nothing", failed_engine_write_merges_nothing),
    ("a vector with too many gaps covers less, never more", a_vector_with_too_many_gaps_covers_less),
    ("retired actors are compacted in both vectors", retired_actors_are_compacted_in_both_vectors),
    ("two replicas find where they differ", two_replicas_find_where_they_differ),
    ("shard removal is atomic and spares other shards", shard_removal_is_atomic_and_spares_other_shards),
    ("leftover shard is identified and erased as an orphan", leftover_shard_is_identified_and_erased),
];

fn value(shard: &ApShard, key: &str) -> Option<Bytes> {
    shard.entry(key.as_bytes()).unwrap().and_then(|entry| entry.value)
}

fn covered(last: u64) -> VersionVector {
    let mut vector = VersionVector::new();
    vector.add_run(actor(1), 1, last);
    vector
}

fn newest_entry_wins_in_any_order(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    assert_eq!(shard.entry(b"a").unwrap(), None);
    merge(&shard, [record(1, vec![put("a", 5, "new"), put("a", 3, "old")]), record(3, vec![put("a", 4, "older")])]);
    merge(&shard, [record(4, vec![put("a", 2, "oldest"), put("b", 9, "")])]);
    assert_eq!(value(&shard, "a").unwrap(), "new");
    assert_eq!((shard.merged(), &*shard.vector(), shard.highest()), (3, &covered(5), Stamp(9)));
    merge(&shard, [ApRecord { first: None, ..record(1, vec![delete("a", 6)]) }]);
    assert_eq!(shard.entry(b"a").unwrap(), Some(delete("a", 6).entry), "a tombstone is an entry");
    assert_eq!(shard.entry_cached(b"a").unwrap(), ApLookup::Known(Some(delete("a", 6).entry)));
    let both = shard.entries_cached(&[Bytes::from_static(b"b"), Bytes::from_static(b"a"), Bytes::from_static(b"c")]);
    let stored = [b"b", b"a", b"c"].map(|key| ApLookup::Known(shard.entry(key).unwrap()));
    assert_eq!(both.unwrap(), stored, "in request order");
    assert_eq!(*shard.vector(), covered(5), "a copy has no dot");
    merge(&shard, [ApRecord { covered: covered(8), ..ApRecord::default() }]);
    assert_eq!(*shard.vector(), covered(8));
    assert_eq!(*shard.state().logged, covered(5), "dots learned from peers are not in the local log");
    assert!(matches!(shard.entry(b"n"), Err(StorageError::Refused(_))), "another shard's key");
    let foreign = shard.entries_cached(&[Bytes::from_static(b"a"), Bytes::from_static(b"n")]);
    assert!(matches!(foreign, Err(StorageError::Refused(_))), "another shard's key");
}

fn scan_returns_live_rows_and_the_vector_of_its_view(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    assert_eq!(**shard.scan(ScanRange::default(), 0).unwrap().vector(), VersionVector::new());
    let mut expires = put("c", 1, "3");
    expires.entry.expires_ms = Some(10);
    merge(&shard, [record(1, vec![put("a", 1, "1"), put("b", 1, "2"), expires, delete("b", 2), put("d", 1, "4")])]);
    let mut scan = shard.scan(ScanRange::default(), 9).unwrap();
    merge(&shard, [record(6, vec![put("a", 9, "later"), put("aa", 9, "later")])]);
    let keys = |rows: Vec<crate::cp_shard::Row>| rows.into_iter().map(|row| row.key).collect::<Vec<_>>();
    assert_eq!(keys(scan.next(1_000, 2).unwrap()), ["a", "c"]);
    assert_eq!(keys(scan.next(1_000, 2).unwrap()), ["d"]);
    assert!(scan.next(1_000, 2).unwrap().is_empty());
    assert_eq!(**scan.vector(), covered(5));
    let range = ScanRange { start: "aa".into(), end: Some("z".into()), reverse: true, keys_only: false };
    assert_eq!(keys(shard.scan(range, 10).unwrap().next(1_000, 9).unwrap()), ["d", "aa"], "expired at 10");
}

fn a_crash_goes_back_to_the_last_flush(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    let log: Vec<ApRecord> = (1..=9).map(|number| record(number, vec![put("a", number, "v")])).collect();
    merge(&shard, log[..4].to_vec());
    engine.flush().unwrap();
    let kept = shard.state();
    merge(&shard, log[4..].to_vec());
    let reached = shard.state();
    drop((shard, engine));
    let shard = open(&fixture.restart());
    assert_eq!(shard.state(), kept);
    assert_eq!(shard.entry(b"a").unwrap().unwrap().version, version(4));
    merge(&shard, log[4..].to_vec());
    assert_eq!(shard.state(), reached);
    assert_eq!(shard.entry(b"a").unwrap().unwrap().version, version(9));
}

/// A batch is visible in the engine shortly before the state is published. In between, `seen` must cover what was read,
/// and `vector` must not cover the batch yet.
fn seen_vector_covers_what_was_read(fixture: &mut dyn Fixture) {
    let faulty = FaultyEngine::new(fixture.restart(), u64::MAX);
    let shard = ApShard::open(faulty.clone(), SHARD.clone()).unwrap();
    let dot = Dot { actor: actor(1), number: 1 };
    // The writer reads the stored entry before it writes; the batch is not visible then.
    let reader = shard.clone();
    faulty.after_read(move || assert!(!reader.vector().has(dot)));
    let reader = shard.clone();
    faulty.after_write(move || {
        assert_eq!(value(&reader, "a").unwrap(), "1");
        assert!(reader.seen().has(dot), "read, and not covered");
        assert_eq!(reader.highest(), Stamp(5), "a write after this read would lose to it");
        assert!(!reader.vector().has(dot), "published before the write completed");
    });
    merge(&shard, [record(1, vec![put("a", 5, "1")])]);
    assert!(shard.vector().has(dot));
}

fn failed_engine_write_merges_nothing(fixture: &mut dyn Fixture) {
    let faulty = FaultyEngine::new(fixture.restart(), 1);
    let shard = ApShard::open(faulty.clone(), SHARD.clone()).unwrap();
    merge(&shard, [record(1, vec![put("a", 1, "1")])]);
    let run = [(2, record(2, vec![put("a", 2, "2")]))];
    assert_eq!(shard.merge(&run), Err(StorageError::Stopped));
    assert_eq!((shard.merged(), &*shard.vector(), value(&shard, "a").unwrap()), (1, &covered(1), "1".into()));
    faulty.fail_after(1);
    shard.merge(&run).unwrap();
    assert_eq!((shard.merged(), value(&shard, "a").unwrap()), (2, "2".into()));
}

fn a_vector_with_too_many_gaps_covers_less(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    merge(&shard, (1..=300).map(|number| record(2 * number, vec![put("a", number, "")])));
    let vector = shard.vector();
    assert_eq!((vector.last_of(actor(1)), vector.has(Dot { actor: actor(1), number: 3 })), (512, false));
    merge(&shard, [ApRecord { covered: covered(601), ..ApRecord::default() }]);
    assert_eq!(*shard.vector(), covered(601), "handed over");
}

fn retired_actors_are_compacted_in_both_vectors(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    merge(&shard, [record(1, vec![put("a", 1, "1")])]);
    let mut ended = VersionVector::new();
    ended.retire_actors_before(SHARD.node, StartCount(9));
    let before = shard.state();
    merge(&shard, [ApRecord { covered: ended.clone(), ..ApRecord::default() }]);
    let state = open(&engine).state();
    assert!(state.vector.covers(&before.vector) && state.logged.covers(&before.logged));
    assert_eq!((&*state.vector, &*state.logged), (&ended, &ended));
}

fn two_replicas_find_where_they_differ(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let other = ApShardSpec { shard: ShardId(4), keyspace: KeyspaceId(8), ..SHARD.clone() };
    let one = open(&engine);
    let two = ApShard::open(engine, other).unwrap();
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    merge(&one, [record(1, keys.map(|key| put(key, 1, "")).to_vec())]);
    merge(&two, [record(1, keys.iter().filter(|key| **key != "f").map(|key| put(key, 1, "")).collect())]);
    merge(&two, [record(10, vec![delete("i", 2)])]);
    let mut start = Bytes::new();
    let mut ranges = 0;
    let mut differing = Vec::new();
    loop {
        let digest = one.next_range_digest(&start, 4).unwrap();
        let range = PlacementRange { start: digest.start.clone(), end: digest.end.clone() };
        assert_eq!(one.digest(&range, u32::MAX).unwrap(), (digest.rows, digest.digest));
        if two.digest(&range, u32::MAX).unwrap() != (digest.rows, digest.digest) {
            let ours = one.versions(&range, 9).unwrap();
            let theirs = two.versions(&range, 9).unwrap();
            differing.extend(ours.into_iter().filter(|row| !theirs.contains(row)).map(|(key, _)| key));
        }
        ranges += 1;
        let Some(end) = digest.end else { break };
        start = end;
    }
    assert_eq!((ranges, differing), (3, vec![Bytes::from("f"), Bytes::from("i")]));
    assert_eq!(one.next_range_digest(b"j", 1).unwrap().end, None, "the last row ends the last range");
    assert_eq!(one.versions(&PlacementRange::all(), 2).unwrap().len(), 2);
    merge(&one, [ApRecord { first: None, ..record(1, vec![delete("i", 2)]) }]);
    merge(&two, [ApRecord { first: None, ..record(1, vec![put("f", 1, "")]) }]);
    assert_eq!(
        one.digest(&PlacementRange::all(), u32::MAX).unwrap(),
        two.digest(&PlacementRange::all(), u32::MAX).unwrap()
    );
}

/// Another shard of [`SHARD`]'s keyspace, and shards of the adjacent keyspaces.
fn neighbours() -> [ApShardSpec; 3] {
    let above = PlacementRange { start: "n".into(), end: None };
    [
        ApShardSpec { shard: ShardId(4), range: above, ..SHARD.clone() },
        ApShardSpec { shard: ShardId(2), keyspace: KeyspaceId(8), ..SHARD.clone() },
        ApShardSpec { shard: ShardId(5), keyspace: KeyspaceId(6), ..SHARD.clone() },
    ]
}

/// Gives a shard a row, a state and a hint.
fn fill(engine: &Arc<dyn Engine>, spec: &ApShardSpec) {
    let shard = ApShard::open(engine.clone(), spec.clone()).unwrap();
    shard.add_peers(&[(ReplicaId(1), PeerHints::default())]);
    let key = if spec.range.start.is_empty() { "a" } else { "z" };
    merge(&shard, [record(1, vec![put(key, 1, "1")])]);
    shard.add_hints(ReplicaId(1), &[(key.into(), version(1))], 1).unwrap();
}

/// Rows of both columns.
fn count(engine: &dyn Engine) -> usize {
    let of = |column| {
        let mut cursor = engine.view().cursor(column, KeyRange::all(), Direction::Forward);
        std::iter::from_fn(|| cursor.next().unwrap()).count()
    };
    of(ColumnFamily::Data) + of(ColumnFamily::Meta)
}

fn shard_removal_is_atomic_and_spares_other_shards(fixture: &mut dyn Fixture) {
    for steps in 0..2 {
        let engine = fixture.restart();
        neighbours().iter().for_each(|spec| fill(&engine, spec));
        let others = count(&*engine);
        fill(&engine, &SHARD);
        engine.flush().unwrap();
        assert_eq!(count(&*engine), others + 3, "a row, the state, a hint");
        let faulty = FaultyEngine::new(engine.clone(), steps);
        let shard = ApShard::open(faulty, SHARD.clone()).unwrap();
        assert_eq!(shard.remove().is_ok(), steps == 1);
        engine.flush().unwrap();
        assert_eq!(shard.entry(b"a"), Err(StorageError::Installing));
        assert_eq!(shard.entry_cached(b"a"), Err(StorageError::Installing));
        assert_eq!(shard.merge(&[]), Err(StorageError::Installing));
        assert!(
            shard.scan(ScanRange::default(), 0).is_err() && shard.digest(&PlacementRange::all(), u32::MAX).is_err()
        );
        drop((shard, engine));
        let engine = fixture.restart();
        assert_eq!(count(&*engine), if steps == 1 { others } else { others + 3 }, "all or nothing");
        open(&engine).remove().unwrap();
        assert_eq!(count(&*engine), others);
        assert_eq!(open(&engine).state(), crate::ap_shard::ApShardState::default());
        neighbours().iter().for_each(|spec| {
            ApShard::open(engine.clone(), spec.clone()).unwrap().remove().unwrap();
        });
        assert_eq!(count(&*engine), 0);
        engine.flush().unwrap();
    }
}

fn leftover_shard_is_identified_and_erased(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    neighbours().iter().for_each(|spec| fill(&engine, spec));
    assert_eq!(ApShardSpec::stored(&*engine, SHARD.shard).unwrap(), None);
    fill(&engine, &SHARD);
    assert_eq!(ApShardSpec::stored(&*engine, SHARD.shard).unwrap(), Some(SHARD.clone()));
    let orphans = Orphans { shards: vec![SHARD.shard, ShardId(4)], stages: Vec::new() };
    orphans.erase(&*engine, &[SHARD.keyspace]).unwrap();
    assert_eq!(ApShardSpec::stored(&*engine, SHARD.shard).unwrap(), None);
    assert_eq!(count(&*engine), 6, "two neighbours live in other keyspaces");
}
