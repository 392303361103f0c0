//! AP suite cases for hinted handoff, full repair and log retention.

use super::{SHARD, merge, open, put, record, version};
use crate::{
    ap_shard::{ApShard, PeerHints},
    cp_shard::suite::{Case, FaultyEngine, Fixture},
    engine::Engine,
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Version};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("hint stays until its newest write is acked", hint_stays_until_its_newest_write_is_acked),
    ("too many hints require a full repair", too_many_hints_require_a_full_repair),
    ("full repair does not cover later misses", full_repair_does_not_cover_later_misses),
    ("log is kept until all peers have acked", log_is_kept_until_all_peers_have_acked),
    ("crash resets acked index to the merged index", crash_resets_acked_index_to_the_merged_index),
    ("dropped peer has no hints", dropped_peer_has_no_hints),
    ("failed write leaves hint state unchanged", failed_write_leaves_hint_state_unchanged),
];

const TWO: ReplicaId = ReplicaId(2);
const THREE: ReplicaId = ReplicaId(3);

fn hint(key: &'static str, stamp: u64) -> (Bytes, Version) {
    (key.into(), version(stamp))
}

fn all_hints(shard: &ApShard, replica: ReplicaId) -> Vec<(Bytes, Version)> {
    shard.pending_hints(replica, None, 100).unwrap()
}

fn add_both_peers(shard: &ApShard) {
    shard.add_peers(&[(TWO, PeerHints::default()), (THREE, PeerHints::default())]);
}

/// A shard with a limit of two hints per peer and `records` merged records.
fn with_two_hints_max(engine: &Arc<dyn Engine>, records: u64) -> Arc<ApShard> {
    let shard = ApShard::open_with(engine.clone(), SHARD.clone(), 2).unwrap();
    add_both_peers(&shard);
    merge(&shard, (1..=records).map(|number| record(number, vec![put("a", number, "")])));
    shard
}

fn hint_stays_until_its_newest_write_is_acked(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = open(&engine);
    add_both_peers(&shard);
    shard.add_hints(TWO, &[hint("b", 2), hint("a", 1), hint("b", 1)], 0).unwrap();
    shard.add_hints(THREE, &[hint("c", 1)], 0).unwrap();
    assert_eq!(all_hints(&shard, TWO), [hint("a", 1), hint("b", 2)]);
    assert_eq!(shard.pending_hints(TWO, None, 1).unwrap(), [hint("a", 1)]);
    assert_eq!(shard.pending_hints(TWO, Some(b"a"), 9).unwrap(), [hint("b", 2)]);
    shard.add_hints(TWO, &[hint("a", 3)], 0).unwrap();
    shard.ack_hints(TWO, &[hint("a", 1), hint("b", 2), hint("b", 2), hint("x", 1)]).unwrap();
    assert_eq!(all_hints(&shard, TWO), [hint("a", 3)], "written again since it was sent");
    assert_eq!((shard.state().hints[&TWO].keys, shard.state().hints[&THREE].keys), (1, 1));
    engine.flush().unwrap();
    drop((shard, engine));
    let shard = open(&fixture.restart());
    assert_eq!((shard.state().hints[&TWO].keys, all_hints(&shard, TWO)), (1, vec![hint("a", 3)]));
    shard.ack_hints(TWO, &[hint("a", 3)]).unwrap();
    assert_eq!((shard.state().hints[&TWO], all_hints(&shard, THREE)), (PeerHints::default(), vec![hint("c", 1)]));
}

fn too_many_hints_require_a_full_repair(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = with_two_hints_max(&engine, 3);
    shard.add_hints(THREE, &[hint("a", 1)], 1).unwrap();
    shard.add_hints(TWO, &[hint("a", 1), hint("b", 1)], 1).unwrap();
    assert_eq!(shard.state().hints[&TWO], PeerHints { acked_index: 1, keys: 2, needs_full_repair: false });
    shard.add_hints(TWO, &[hint("c", 2)], 2).unwrap();
    let overflowed = PeerHints { acked_index: 2, keys: 0, needs_full_repair: true };
    assert_eq!((shard.state().hints[&TWO], all_hints(&shard, TWO)), (overflowed, vec![]));
    shard.add_hints(TWO, &[hint("d", 3)], 3).unwrap();
    assert_eq!(
        (shard.state().hints[&TWO].acked_index, all_hints(&shard, TWO)),
        (3, vec![]),
        "the pending full repair covers it"
    );
    assert_eq!(all_hints(&shard, THREE), [hint("a", 1)], "another replica's");
    shard.persist_hints().unwrap();
    engine.flush().unwrap();
    drop((shard, engine));
    let shard = open(&fixture.restart());
    assert_eq!(shard.state().hints[&TWO], PeerHints { acked_index: 3, ..overflowed });
    let repair = shard.begin_full_repair(TWO);
    shard.finish_full_repair(repair).unwrap();
    assert_eq!(shard.state().hints[&TWO], PeerHints { acked_index: 3, ..PeerHints::default() });
}

fn full_repair_does_not_cover_later_misses(fixture: &mut dyn Fixture) {
    let shard = with_two_hints_max(&fixture.restart(), 1);
    shard.add_hints(TWO, &[hint("a", 1), hint("b", 1), hint("c", 1)], 1).unwrap();
    let repair = shard.begin_full_repair(TWO);
    merge(&shard, [record(2, vec![put("b", 2, "")])]);
    shard.add_hints(TWO, &[hint("b", 2)], 2).unwrap();
    shard.finish_full_repair(repair).unwrap();
    assert_eq!(shard.state().hints[&TWO], PeerHints { acked_index: 2, keys: 1, needs_full_repair: false });
    assert_eq!(all_hints(&shard, TWO), [hint("b", 2)], "the repair may have passed this key");
    let repair = shard.begin_full_repair(TWO);
    merge(&shard, [record(3, vec![put("c", 3, "")])]);
    shard.add_hints(TWO, &[hint("c", 3), hint("d", 3)], 3).unwrap();
    shard.finish_full_repair(repair).unwrap();
    assert!(shard.state().hints[&TWO].needs_full_repair, "the hints overflowed during the repair");
    // The repair covers an overflow at the index where it began, but not the unhinted misses after that.
    let repair = shard.begin_full_repair(TWO);
    shard.add_hints(TWO, &[hint("a", 1), hint("b", 1), hint("c", 1)], 3).unwrap();
    merge(&shard, [record(4, vec![put("d", 4, "")])]);
    shard.add_hints(TWO, &[hint("d", 4)], 4).unwrap();
    shard.finish_full_repair(repair).unwrap();
    assert!(shard.state().hints[&TWO].needs_full_repair && all_hints(&shard, TWO).is_empty());
}

fn log_is_kept_until_all_peers_have_acked(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = with_two_hints_max(&engine, 5);
    assert_eq!(shard.flushed().unwrap(), 0, "nothing is flushed");
    engine.flush().unwrap();
    shard.ack_up_to(TWO, 4);
    shard.ack_up_to(TWO, 2);
    shard.ack_up_to(THREE, 3);
    assert_eq!(shard.state().hints[&TWO].acked_index, 4, "it only grows");
    assert_eq!(shard.flushed().unwrap(), 0, "the acked indexes are not durable");
    shard.persist_hints().unwrap();
    assert_eq!(shard.flushed().unwrap(), 0, "they are written but not flushed");
    engine.flush().unwrap();
    assert_eq!(shard.flushed().unwrap(), 3);
    shard.add_peers(&[
        (ReplicaId(4), PeerHints { acked_index: 1, ..PeerHints::default() }),
        (TWO, PeerHints::default()),
    ]);
    assert_eq!(
        (shard.flushed().unwrap(), shard.state().hints[&TWO].acked_index),
        (1, 4),
        "a new peer needs the log too"
    );
    [THREE, ReplicaId(4)].into_iter().for_each(|replica| shard.ack_up_to(replica, 5));
    merge(&shard, [record(6, vec![])]);
    engine.flush().unwrap();
    assert_eq!(shard.flushed().unwrap(), 4, "the acked indexes were written with the batch");
    drop((shard, engine));
    assert_eq!(open(&fixture.restart()).state().hints[&THREE].acked_index, 5);
}

/// Peers may acknowledge a record before it is durable here. If a crash drops it, its index is reused.
fn crash_resets_acked_index_to_the_merged_index(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = with_two_hints_max(&engine, 2);
    shard.ack_up_to(TWO, 4);
    shard.add_hints(THREE, &[hint("a", 1)], 3).unwrap();
    engine.flush().unwrap();
    drop((shard, engine));
    let hints = open(&fixture.restart()).state().hints;
    assert_eq!((hints[&TWO].acked_index, hints[&THREE].acked_index), (2, 2));
}

fn dropped_peer_has_no_hints(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    let shard = with_two_hints_max(&engine, 3);
    shard.ack_up_to(THREE, 3);
    shard.add_hints(TWO, &[hint("a", 1)], 1).unwrap();
    shard.add_hints(THREE, &[hint("a", 1)], 1).unwrap();
    engine.flush().unwrap();
    assert_eq!(shard.flushed().unwrap(), 1);
    shard.drop_peer(TWO).unwrap();
    assert_eq!(shard.flushed().unwrap(), 1, "a crash would restore the peer");
    engine.flush().unwrap();
    assert_eq!(shard.flushed().unwrap(), 3);
    // Late calls for the dropped peer are ignored.
    shard.add_hints(TWO, &[hint("b", 1)], 3).unwrap();
    shard.ack_hints(TWO, &[hint("a", 1)]).unwrap();
    shard.ack_up_to(TWO, 3);
    assert_eq!((all_hints(&shard, TWO), all_hints(&shard, THREE)), (vec![], vec![hint("a", 1)]));
    assert_eq!(shard.state().hints.keys().copied().collect::<Vec<_>>(), [THREE]);
}

fn failed_write_leaves_hint_state_unchanged(fixture: &mut dyn Fixture) {
    let engine = fixture.restart();
    drop(with_two_hints_max(&engine, 3));
    let faulty = FaultyEngine::new(engine, 1);
    let shard = ApShard::open(faulty.clone(), SHARD.clone()).unwrap();
    shard.add_hints(TWO, &[hint("a", 1)], 1).unwrap();
    let before = shard.state();
    shard.add_hints(TWO, &[hint("b", 1)], 2).unwrap_err();
    shard.ack_hints(TWO, &[hint("a", 1)]).unwrap_err();
    shard.drop_peer(TWO).unwrap_err();
    assert_eq!(shard.state(), before);
    faulty.fail_after(1);
    shard.ack_hints(TWO, &[hint("a", 1)]).unwrap();
    assert_eq!(shard.state().hints[&TWO], PeerHints { acked_index: 1, ..PeerHints::default() });
}
