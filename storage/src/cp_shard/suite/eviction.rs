//! CP suite cases for eviction by use: the policies, the checks of `Evict`, and the leader's choice.

use super::{
    Case, Fixture,
    bounds::put_ttl_if,
    collections::{audit, paged, put_ok, stored_rows},
    fixture::{SPEC, TestReplica, put, put_if, put_ttl, settings},
    history::{HOUR_MS, keeping, last, pass, read},
    splits::seal,
    transactions::{get, id, prepare},
};
use crate::{
    bounds::{
        BoundSettings,
        EvictionRule::{self, AllKeysLru, NoEviction, Safe, SafeWithImplied, VolatileLru, VolatileTtl},
        IMPLIED_TTL_MS, ROW_OVERHEAD_BYTES,
    },
    command::{Command, Condition, Outcome, Settings, WriteCommand},
    eviction::{Page, UseTable, Victim, Walk},
};
use kvorum_api::Expiry;

pub(super) const CASES: &[Case] = &[
    ("each_policy_evicts_its_own_rows_after_any_other", each_policy_evicts_its_own_rows_after_any_other),
    ("evict_spares_changed_and_held_rows_and_keeps_history", evict_spares_changed_and_held_rows_and_keeps_history),
    (
        "late_evict_does_nothing_without_a_bound_or_after_a_split",
        late_evict_does_nothing_without_a_bound_or_after_a_split,
    ),
    ("allkeys_takes_a_write_that_no_evict_made_room_for", allkeys_takes_a_write_that_no_evict_made_room_for),
    (
        "shard_of_locks_and_queues_is_neither_walked_nor_evicted",
        shard_of_locks_and_queues_is_neither_walked_nor_evicted,
    ),
    ("walk_chooses_by_use_and_not_by_expiry", walk_chooses_by_use_and_not_by_expiry),
];

/// Strings get an implied expiry, as in the logs of release 0.1.1.
fn bounded(bytes_max: u64, eviction: EvictionRule) -> Settings {
    let bounds = BoundSettings { bytes_max, default_ttl_ms: IMPLIED_TTL_MS, changed_ms: 1, eviction };
    Settings { bounds, ..settings() }
}

/// Every stored row, evictable or not.
pub(crate) fn all_victims(replica: &TestReplica<'_>) -> Vec<Victim> {
    stored_rows(&replica.shard).into_iter().map(|row| Victim { key: row.key, version: row.entry.version }).collect()
}

fn joined(victims: &[Victim]) -> String {
    victims.iter().map(|victim| String::from_utf8_lossy(&victim.key)).collect()
}

/// Applies an `Evict`, and returns the keys that are left.
fn evict(replica: &mut TestReplica<'_>, victims: Vec<Victim>) -> String {
    replica.apply(vec![Command::Evict(victims)]);
    audit(&replica.shard);
    joined(&all_victims(replica))
}

/// The rows have an (i)mplied expiry or a (t)ime to live, or are a (l)ock or a (q)ueue.
fn each_policy_evicts_its_own_rows_after_any_other(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let left = [
        (Safe, "ilqt", "ilq", "ilq"),
        (SafeWithImplied, "ilqt", "lq", "lq"),
        (AllKeysLru, "ilqt", "q", ""),
        (VolatileLru, "ilqt", "iq", "iq"),
        (VolatileTtl, "iq", "iq", "iq"),
        (NoEviction, "ilqt", "ilqt", "ilqt"),
    ];
    let mut generation = 0;
    for earlier in EvictionRule::ALL {
        for (policy, after_maintain, after_last_resort, after_choice) in left {
            generation += 1;
            replica.apply(vec![Command::Configure(bounded(1 << 20, *earlier))]);
            let lock = put_ttl_if("l", "1", HOUR_MS, Condition::Absent);
            replica.write_ok(vec![put("i", "1"), lock, put_ttl("t", "1", HOUR_MS)]);
            put_ok(&mut replica, paged("q", generation, &[], &[1, 2]));
            let victims = all_victims(&replica);

            replica.apply(vec![Command::Configure(bounded(1, policy))]);
            pass(&mut replica, 0);
            assert_eq!(joined(&all_victims(&replica)), after_maintain, "{earlier:?}, then {policy:?}");
            assert_eq!(evict(&mut replica, Vec::new()), after_last_resort, "{earlier:?}, then {policy:?}");
            assert_eq!(replica.state().has_cleanup(), policy == AllKeysLru);
            assert_eq!(evict(&mut replica, victims.clone()), after_choice, "{earlier:?}, then {policy:?}");

            replica.apply(vec![Command::Configure(bounded(1, AllKeysLru))]);
            assert_eq!(evict(&mut replica, victims), "");
        }
    }
}

fn evict_spares_changed_and_held_rows_and_keeps_history(fixture: &mut dyn Fixture) {
    let settings = Settings { history: keeping(HOUR_MS).history, ..bounded(1 << 20, SafeWithImplied) };
    let mut replica = TestReplica::with_settings(fixture, settings);
    let lock = put_ttl_if("l", "1", HOUR_MS, Condition::Absent);
    replica.write_ok(vec![put("a", "1"), put("b", "1"), put("c", "1"), lock]);
    let twice = [all_victims(&replica), all_victims(&replica)].concat();
    replica.write_ok(vec![put("a", "2")]);
    let before = last(&replica);
    let txn = id(&replica, 100);
    prepare(&mut replica, txn, vec![get("b")]);
    let seq = replica.state().change_next_seq;

    assert_eq!(evict(&mut replica, twice), "abl");
    assert_eq!(replica.state().usage.unwrap().evicted_rows, 1);
    assert!(matches!(&replica.changes(seq)[..], [change] if change.evicted > Some(before)));
    assert_eq!(read(&replica.shard, before, None).unwrap(), "a=2 b=1 c=1 l=1");
    assert_eq!(read(&replica.shard, last(&replica), None).unwrap(), "a=2 b=1 l=1");
}

fn late_evict_does_nothing_without_a_bound_or_after_a_split(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(1 << 20, AllKeysLru));
    replica.write_ok(vec![put("a", "1")]);
    let late = Command::Evict(all_victims(&replica));
    let nothing = Outcome::Maintained { removed: 0, more: false };
    assert_eq!(replica.apply(vec![Command::Configure(bounded(0, AllKeysLru)), late.clone()])[1], nothing);
    assert!(!replica.shard.evicts_by_use());
    assert_eq!(replica.apply(vec![Command::Configure(bounded(1, AllKeysLru)), seal("m", 20), late])[2], nothing);
    assert!(replica.shard.room().is_none());
}

/// Rows from before the bound have no expiry.
fn allkeys_takes_a_write_that_no_evict_made_room_for(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(["a", "b", "c", "d", "e"].map(|key| put(key, "1")).into());
    replica.apply(vec![Command::Configure(bounded(5 * (ROW_OVERHEAD_BYTES + 2), AllKeysLru))]);
    let txn = id(&replica, 100);
    prepare(&mut replica, txn, vec![get("d")]);
    assert_eq!(replica.write(vec![put("c", &"v".repeat(250))]), Outcome::OutOfMemory);
    replica.write_ok(vec![put("c", &"v".repeat(100))]);
    audit(&replica.shard);
    assert_eq!(joined(&all_victims(&replica)), "bcd");
}

/// The locks are from before the bound, without a timeout, ordinary, and native.
fn shard_of_locks_and_queues_is_neither_walked_nor_evicted(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl_if("l", "1", 60_000, Condition::Absent)]);
    replica.apply(vec![Command::Configure(bounded(1 << 20, AllKeysLru))]);
    replica.write_ok(vec![put_if("m", "1", Condition::Absent), put_ttl_if("n", "1", HOUR_MS, Condition::Absent)]);
    replica.write_ok(vec![put_ttl("o", "1", Expiry::At(Expiry::LOCK_ROW_MS).ttl_ms())]);
    put_ok(&mut replica, paged("q", 1, &[], &[1, 2]));
    assert!(replica.shard.room().is_some());
    let late = all_victims(&replica);
    replica.apply(vec![Command::Configure(bounded(1, Safe))]);
    assert!(replica.shard.room().is_none());
    assert_eq!(evict(&mut replica, late), "lmnoq");
}

fn walk_chooses_by_use_and_not_by_expiry(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(1 << 20, Safe));
    let uses = UseTable::default();
    replica.write_ok(vec![put_ttl_if("l", "1", HOUR_MS, Condition::Absent)]);
    for (key, hours) in [("a", 1), ("d", 4), ("b", 2), ("c", 3)] {
        replica.write_ok(vec![put_ttl(key, "1", hours * HOUR_MS)]);
        replica.time_ms += 100;
    }
    replica.shard.record_use(&uses, b"a", replica.time_ms);
    let mut walk = Walk::default();
    let (range, now_ms) = walk.next_page(replica.time_ms);
    let mut cold = walk.add(Page::read(&replica.shard, &uses, range, now_ms).unwrap()).unwrap();
    replica.shard.record_use(&uses, b"b", replica.time_ms);
    assert_eq!(joined(&cold.take(&uses, SPEC.keyspace, u64::MAX, false)), "dca");

    let operations = vec![put("a", "12"), put("n", "1")];
    let write = Command::Write(WriteCommand { request: None, principal: None, operations });
    assert_eq!(replica.shard.net_growth(&[write]).unwrap(), 1 + ROW_OVERHEAD_BYTES + 2);
}
