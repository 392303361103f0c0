//! AP suite cases for tombstone garbage collection.

use super::{SHARD, delete, merge, open, put, record, version};
use crate::{
    ap_shard::{ApRecord, ApShard, ApShardSpec, DurableMarks, GcProgress, NEVER},
    cp_shard::suite::{Case, Fixture},
    entry::EntryDigest,
};
use kvorum_api::{KeyspaceId, PlacementRange, ShardId, Stamp};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("collected keys are not resurrected", collected_keys_are_not_resurrected),
    ("touched entry waits for the second pass", touched_entry_waits_for_the_second_pass),
    ("shard tracks when GC is due", shard_tracks_when_gc_is_due),
    ("sweep keeps a row that was overwritten", sweep_keeps_a_row_that_was_overwritten),
    ("digests match at the same watermark, swept or not", digests_match_at_the_same_watermark),
    ("watermark and rows are consistent after a crash", watermark_and_rows_are_consistent_after_a_crash),
];

fn entry_digest(stamp: u64) -> EntryDigest {
    EntryDigest::plain(version(stamp))
}

fn raise_watermark(shard: &ApShard, gc_watermark: u64) {
    merge(
        shard,
        [ApRecord {
            marks: DurableMarks { gc_watermark: Stamp(gc_watermark), ..DurableMarks::default() },
            ..ApRecord::default()
        }],
    );
}

/// Runs a complete sweep in small steps.
fn sweep(shard: &ApShard) -> u64 {
    shard.begin_sweep();
    let mut start = SHARD.range.start.clone();
    let mut removed = 0;
    let mut gc_due = NEVER;
    loop {
        let progress = shard.sweep(&start, 2).unwrap();
        removed += progress.removed;
        gc_due = gc_due.min(progress.gc_due);
        let Some(next) = progress.next else { break };
        start = next;
    }
    shard.end_sweep(gc_due);
    removed
}

fn keys(shard: &ApShard) -> Vec<&'static str> {
    ["a", "b", "c", "d", "e"].into_iter().filter(|key| shard.entry(key.as_bytes()).unwrap().is_some()).collect()
}

/// Writes an early tombstone, a live value, an early expiry, a late tombstone and a late expiry.
fn some_rows(shard: &ApShard) {
    let mut expired = put("c", 4, "");
    let mut expiring = put("e", 5, "");
    expired.entry.expires_ms = Some(2);
    expiring.entry.expires_ms = Some(9);
    let late = Stamp::from_ms(7).0;
    merge(shard, [record(1, vec![delete("a", 3), put("b", 1, ""), expired, delete("d", late), expiring])]);
}

fn touched_entry_waits_for_the_second_pass(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    let touched = |key, stamp, expires_ms| {
        let mut write = put(key, 1, "v");
        write.entry = write.entry.touched(version(stamp), expires_ms);
        ApRecord { first: None, ..record(1, vec![write]) }
    };
    merge(&shard, [touched("a", 2, Some(1)), touched("b", 2, Some(1)), record(2, vec![delete("c", 3)])]);
    let watermark = Stamp::from_ms(2);
    raise_watermark(&shard, watermark.0);
    assert_eq!((sweep(&shard), keys(&shard)), (1, vec!["a", "b"]));
    merge(&shard, [touched("a", watermark.0 + 1, None), touched("c", watermark.0 + 2, None)]);
    assert_eq!(shard.highest(), Stamp(watermark.0 + 2));
    let marks = DurableMarks { crdt_watermark: watermark, ..DurableMarks::default() };
    merge(&shard, [ApRecord { marks, ..ApRecord::default() }]);
    assert_eq!((sweep(&shard), keys(&shard)), (1, vec!["a"]));
}

fn collected_keys_are_not_resurrected(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    some_rows(&shard);
    assert_eq!((sweep(&shard), keys(&shard).len()), (0, 5), "there is no watermark yet");
    raise_watermark(&shard, Stamp::from_ms(2).0);
    assert_eq!((sweep(&shard), keys(&shard)), (2, vec!["b", "d", "e"]));
    let late = |key, stamp| ApRecord { first: None, ..record(1, vec![put(key, stamp, "back")]) };
    merge(&shard, [late("a", 2), late("b", 0), late("c", 3)]);
    assert_eq!(keys(&shard), ["b", "d", "e"], "what was deleted stays deleted");
    let above = Stamp::from_ms(2).0 + 1;
    assert!(!shard.lacks(b"a", &entry_digest(2)).unwrap() && shard.lacks(b"a", &entry_digest(above)).unwrap());
    assert!(!shard.lacks(b"b", &entry_digest(1)).unwrap() && shard.lacks(b"b", &entry_digest(2)).unwrap());
    merge(&shard, [late("a", above)]);
    assert_eq!(keys(&shard), ["a", "b", "d", "e"]);
}

fn shard_tracks_when_gc_is_due(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    merge(&shard, [record(1, vec![put("b", 1, "")])]);
    assert_eq!(shard.gc_due(), NEVER);
    some_rows(&shard);
    assert_eq!(shard.gc_due(), Stamp(3));
    raise_watermark(&shard, Stamp::from_ms(2).0);
    sweep(&shard);
    assert_eq!(shard.gc_due(), Stamp::from_ms(7));
    // A tombstone merged during a sweep still lowers `gc_due` when the sweep ends.
    shard.begin_sweep();
    let progress = shard.sweep(&SHARD.range.start, 100).unwrap();
    assert_eq!(progress, GcProgress { next: None, removed: 0, gc_due: Stamp::from_ms(7) });
    let early = Stamp::from_ms(3).0;
    merge(&shard, [record(9, vec![delete("f", early)])]);
    shard.end_sweep(progress.gc_due);
    assert_eq!(shard.gc_due(), Stamp(early));
    shard.persist_hints().unwrap();
    engine.flush().unwrap();
    drop((shard, engine));
    assert_eq!(open(&fixture.restart()).gc_due(), Stamp(early));
}

/// A sweep finds garbage first and deletes it in a second step.
fn sweep_keeps_a_row_that_was_overwritten(fixture: &mut dyn Fixture) {
    let shard = open(&fixture.restart());
    some_rows(&shard);
    raise_watermark(&shard, Stamp::from_ms(2).0);
    let (garbage, _) = shard.find_garbage(&SHARD.range.start, 100).unwrap();
    merge(&shard, [record(9, vec![put("a", Stamp::from_ms(8).0, "again")])]);
    assert_eq!((garbage.len(), shard.delete_garbage(&garbage).unwrap()), (2, 1));
    assert_eq!(keys(&shard), ["a", "b", "d", "e"]);
}

fn digests_match_at_the_same_watermark(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let other = ApShardSpec { shard: ShardId(4), keyspace: KeyspaceId(8), ..SHARD.clone() };
    let one = open(&engine);
    let two = ApShard::open(engine, other).unwrap();
    some_rows(&one);
    some_rows(&two);
    let digest = |shard: &Arc<ApShard>| shard.digest(&PlacementRange::all(), 100).unwrap();
    assert_eq!((digest(&one), digest(&one).0), (digest(&two), 5));
    raise_watermark(&one, Stamp::from_ms(2).0);
    assert_ne!(digest(&one), digest(&two));
    raise_watermark(&two, Stamp::from_ms(2).0);
    sweep(&one);
    assert_eq!((digest(&one), digest(&one).0), (digest(&two), 3));
    assert_eq!(one.versions(&PlacementRange::all(), 9).unwrap(), two.versions(&PlacementRange::all(), 9).unwrap());
}

fn watermark_and_rows_are_consistent_after_a_crash(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    some_rows(&shard);
    engine.flush().unwrap();
    raise_watermark(&shard, Stamp::from_ms(2).0);
    sweep(&shard);
    drop((shard, engine));
    let engine = fixture.restart();
    let shard = open(&engine);
    assert_eq!((shard.marks(), keys(&shard).len()), (DurableMarks::default(), 5), "both are as they were");
    raise_watermark(&shard, Stamp::from_ms(2).0);
    engine.flush().unwrap();
    sweep(&shard);
    drop((shard, engine));
    let shard = open(&fixture.restart());
    assert_eq!((shard.marks().gc_watermark, keys(&shard).len()), (Stamp::from_ms(2), 5));
    assert_eq!((sweep(&shard), keys(&shard)), (2, vec!["b", "d", "e"]));
}
