//! CP suite cases for consumers: the table, trimming, full backlogs, snapshots, splits and batches.

use super::{
    Case, Fixture,
    fixture::{BEGIN_MS, SPEC, TestReplica, apply_next, bytes, delete, put, settings},
    splits::seal,
    transactions::{get, id, part, write},
};
use crate::{
    changelog::ChangesError,
    command::{ChangeImages, Command, Outcome, Settings, WriteCommand},
    consumer::{
        Backlog, ConsumerAction, ConsumerBatch, ConsumerCommand, ConsumerPosition, ConsumerRead, ConsumerRow,
        FullPolicy, LossCause, StartAt, is_refused_when_full,
    },
    cp_shard::{CpShard, ShardSpec},
    engine::{ColumnFamily, mem::MemEngine},
    keys::{self, MetaKind},
    txn::{Key, Step, Table, TxnCommand, TxnOutcome},
};
use bytes::Bytes;
use kvorum_api::{ShardId, Sharding, Version};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("commands_are_idempotent_and_bound_to_their_run", commands_are_idempotent_and_bound_to_their_run),
    ("consumer_always_gets_values", consumer_always_gets_values),
    ("trimming_stops_at_the_lowest_position", trimming_stops_at_the_lowest_position),
    (
        "backlog_of_few_large_changes_after_many_small_ones_has_its_size",
        backlog_of_few_large_changes_after_many_small_ones_has_its_size,
    ),
    ("full_backlog_loses_or_refuses", full_backlog_loses_or_refuses),
    ("older_snapshot_loses_no_consumer", older_snapshot_loses_no_consumer),
    ("full_disk_trims_only_backlogs_that_may_be_lost", full_disk_trims_only_backlogs_that_may_be_lost),
    ("snapshot_carries_the_backlog", snapshot_carries_the_backlog),
    ("replica_without_the_changes_reports_it", replica_without_the_changes_reports_it),
    ("children_inherit_and_wait", children_inherit_and_wait),
    ("scan_follows_the_changes_before_it", scan_follows_the_changes_before_it),
    ("batch_passes_over_other_prefixes", batch_passes_over_other_prefixes),
];

const RUN: u64 = 5;

pub(crate) fn command(id: u64, run: u64, action: ConsumerAction) -> Command {
    Command::Consumer(ConsumerCommand { id, run, action })
}

pub(crate) fn open(start: StartAt, when_full: FullPolicy) -> ConsumerAction {
    ConsumerAction::Open { start, when_full }
}

/// A read of all keys.
pub(crate) fn read_from(from: ConsumerPosition, events_max: usize) -> ConsumerRead {
    ConsumerRead { from, sharding: Sharding::Range, prefix: Bytes::new(), events_max, bytes_max: usize::MAX }
}

/// Installs a snapshot of `from` in `to`.
pub(crate) fn send_snapshot(from: &CpShard, to: &CpShard) {
    let mut snapshot = from.snapshot().unwrap();
    let mut receiver = to.receive_snapshot(1).unwrap();
    while let Some(chunk) = snapshot.next_chunk(300).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    to.install(&receiver.finish().unwrap()).unwrap();
}

fn act(shard: &CpShard, id: u64, run: u64, action: ConsumerAction) -> Outcome {
    apply_next(shard, BEGIN_MS, vec![command(id, run, action)]).remove(0)
}

fn act_ok(shard: &CpShard, id: u64, action: ConsumerAction) {
    assert_eq!(act(shard, id, RUN, action), Outcome::Txn(Box::new(TxnOutcome::Done)));
}

fn at(next_seq: u64) -> ConsumerPosition {
    ConsumerPosition { next_seq, scan: None }
}

fn scanning(next_seq: u64, key: &str) -> ConsumerPosition {
    ConsumerPosition { next_seq, scan: Some(bytes(key)) }
}

fn row(shard: &CpShard, id: u64) -> ConsumerRow {
    shard.consumers()[&id].clone()
}

fn put_command(keys: &[&str]) -> Command {
    let operations = keys.iter().map(|key| put(key, "value")).collect();
    Command::Write(WriteCommand { request: None, principal: None, operations })
}

/// Writes each key in an entry, and so in a page, of its own.
fn put_each(shard: &CpShard, keys: &[&str]) {
    for key in keys {
        apply_next(shard, BEGIN_MS, vec![put_command(&[*key])]);
    }
}

fn next_batch(shard: &CpShard, id: u64, events_max: usize) -> ConsumerBatch {
    shard.read_for_consumer(&read_from(row(shard, id).position, events_max)).unwrap()
}

fn changed_keys(batch: &ConsumerBatch) -> Vec<Bytes> {
    batch.changes.iter().map(|change| change.key.clone()).collect()
}

fn scanned_keys(batch: &ConsumerBatch) -> Vec<Bytes> {
    batch.rows.iter().map(|row| row.key.clone()).collect()
}

fn other_replica() -> Arc<CpShard> {
    CpShard::open(MemEngine::fresh(), SPEC).unwrap()
}

fn child(replica: &TestReplica<'_>, shard: u64) -> Arc<CpShard> {
    CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(shard), ..SPEC }).unwrap()
}

fn commands_are_idempotent_and_bound_to_their_run(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let shard = replica.shard.clone();
    put_each(&shard, &["a"]);
    act_ok(&shard, 1, open(StartAt::Now, FullPolicy::Lose));
    put_each(&shard, &["b", "c", "d"]);
    act_ok(&shard, 1, ConsumerAction::Ack(at(3)));
    let before = row(&shard, 1);
    assert_eq!(before.position, at(3));
    act_ok(&shard, 1, open(StartAt::Now, FullPolicy::Lose));
    act_ok(&shard, 1, ConsumerAction::Ack(at(2)));
    act_ok(&shard, 1, ConsumerAction::Ack(at(6)));
    act(&shard, 1, RUN - 1, open(StartAt::Initial, FullPolicy::Lose));
    for run in [RUN - 1, RUN + 1] {
        act(&shard, 1, run, ConsumerAction::Ack(at(4)));
        act(&shard, 1, run, ConsumerAction::MarkLost(LossCause::BacklogFull));
        act(&shard, 1, run, ConsumerAction::Close);
    }
    assert_eq!(row(&shard, 1), before);
    act_ok(&shard, 1, ConsumerAction::MarkLost(LossCause::BacklogFull));
    act_ok(&shard, 1, ConsumerAction::MarkLost(LossCause::ParentLost));
    act_ok(&shard, 1, ConsumerAction::Ack(at(4)));
    assert_eq!(row(&shard, 1), ConsumerRow { lost: Some(LossCause::BacklogFull), ..before.clone() });
    act(&shard, 1, RUN + 1, open(StartAt::Initial, FullPolicy::Lose));
    drop(shard);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(row(&replica.shard, 1), ConsumerRow { run: RUN + 1, position: scanning(5, ""), ..before });
    act(&replica.shard, 1, RUN + 1, ConsumerAction::Close);
    assert!(!replica.shard.has_consumers());
    let key = keys::meta_key(MetaKind::Consumers, SPEC.shard);
    assert_eq!(replica.engine.get(ColumnFamily::Meta, &key).unwrap(), None);
}

fn consumer_always_gets_values(fixture: &mut dyn Fixture) {
    let keys_only = Settings { images: ChangeImages::Keys, ..settings() };
    let replica = TestReplica::with_settings(fixture, keys_only.clone());
    let shard = &replica.shard;
    put_each(shard, &["without"]);
    let refused = act(shard, 1, RUN, open(StartAt::Begin, FullPolicy::Lose));
    assert_eq!(refused, Outcome::Txn(Box::new(TxnOutcome::KeepsOnlyKeys)));
    assert!(!shard.has_consumers());
    apply_next(shard, BEGIN_MS, vec![Command::Configure(settings()), put_command(&["before"])]);
    act_ok(shard, 1, open(StartAt::Begin, FullPolicy::Lose));
    apply_next(shard, BEGIN_MS, vec![Command::Configure(keys_only), put_command(&["after"])]);
    let from = at(1);
    let read = ConsumerRead { from, sharding: Sharding::Range, prefix: Bytes::new(), events_max: 10, bytes_max: 1_000 };
    assert!(matches!(shard.read_for_consumer(&read), Err(ChangesError::Truncated { oldest: 2 })));
    act_ok(shard, 1, ConsumerAction::Ack(at(2)));
    let batch = next_batch(shard, 1, 10);
    assert_eq!(changed_keys(&batch), ["before", "after"]);
    assert!(batch.changes.iter().all(|change| change.new.is_some()));
}

fn trimming_stops_at_the_lowest_position(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    let oldest_after_trim = |age_ms_max: u64, bytes_max: u64| {
        assert!(!shard.trim_changelog(age_ms_max, bytes_max).unwrap().more);
        shard.state().change_oldest_seq
    };
    put_each(shard, &["a"]);
    act_ok(shard, 1, open(StartAt::Begin, FullPolicy::Lose));
    act_ok(shard, 2, open(StartAt::Now, FullPolicy::Lose));
    apply_next(shard, BEGIN_MS, vec![put_command(&["b", "c"])]);
    put_each(shard, &["d", "e"]);
    apply_next(shard, BEGIN_MS + 1_000, Vec::new());
    assert_eq!(oldest_after_trim(0, 0), 1);
    act_ok(shard, 1, ConsumerAction::Ack(at(5)));
    act_ok(shard, 2, ConsumerAction::Ack(at(3)));
    assert_eq!(oldest_after_trim(0, u64::MAX), 2, "a page stays until all of it is acknowledged");
    assert_eq!(changed_keys(&next_batch(shard, 2, 10)), ["c", "d", "e"]);
    assert_eq!(shard.backlog(&at(3)).unwrap(), Backlog { changes: 3, oldest_time_ms: Some(BEGIN_MS) });
    assert_eq!(shard.backlog(&at(6)).unwrap(), Backlog::default());
    act_ok(shard, 2, ConsumerAction::MarkLost(LossCause::BacklogFull));
    assert_eq!(oldest_after_trim(u64::MAX, 0), 5, "a lost consumer keeps nothing");
    act_ok(shard, 1, ConsumerAction::Close);
    assert_eq!(oldest_after_trim(0, 0), 6);
}

fn backlog_of_few_large_changes_after_many_small_ones_has_its_size(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    act_ok(shard, 1, open(StartAt::Now, FullPolicy::Refuse));
    put_each(shard, &["small"; 100]);
    shard.measure_backlogs(100_000).unwrap();
    let small_bytes = shard.state().change_bytes;
    put_each(shard, &[&"large".repeat(800)]);
    let large_bytes = shard.state().change_bytes - small_bytes;
    assert_eq!(shard.backlog_bytes(&at(101)), large_bytes);
    act_ok(shard, 1, ConsumerAction::Ack(at(51)));
    shard.trim_changelog(u64::MAX, 0).unwrap();
    assert_eq!([51, 101, 102].map(|seq| shard.backlog_bytes(&at(seq))), [shard.state().change_bytes, large_bytes, 0]);
}

fn full_backlog_loses_or_refuses(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    act_ok(shard, 1, open(StartAt::Now, FullPolicy::Refuse));
    act_ok(shard, 2, open(StartAt::Now, FullPolicy::Lose));
    act_ok(shard, 3, open(StartAt::Now, FullPolicy::Lose));
    put_each(shard, &["a", "b"]);
    let two_pages = shard.state().change_bytes;
    shard.measure_backlogs(two_pages).unwrap();
    assert!(shard.refusing_consumer().is_none() && shard.consumers_to_lose().is_empty());
    put_each(shard, &["c", "d", "e"]);
    act_ok(shard, 2, ConsumerAction::Ack(at(3)));
    act_ok(shard, 3, ConsumerAction::Ack(at(4)));
    shard.measure_backlogs(two_pages).unwrap();
    let lose = ConsumerAction::MarkLost(LossCause::BacklogFull);
    assert_eq!(shard.consumers_to_lose(), [ConsumerCommand { id: 2, run: RUN, action: lose.clone() }]);
    act_ok(shard, 2, lose);
    assert!(shard.consumers_to_lose().is_empty());
    act_ok(shard, 1, ConsumerAction::Ack(at(3)));
    assert_eq!(shard.refusing_consumer(), Some(1));
    act_ok(shard, 1, ConsumerAction::SetPolicy(FullPolicy::Lose));
    assert!(shard.refusing_consumer().is_none() && shard.consumers_to_lose().len() == 1);
    act_ok(shard, 1, ConsumerAction::SetPolicy(FullPolicy::Refuse));
    act_ok(shard, 1, ConsumerAction::Ack(at(4)));
    assert_eq!(shard.refusing_consumer(), None, "writes resume without a new measurement");

    let id = id(&replica, 1);
    let prepare =
        |step| Command::Txn(Arc::new(TxnCommand::Prepare { id, primary: ShardId(1), part: part(vec![step]) }));
    assert!(is_refused_when_full(&put_command(&["a"])) && is_refused_when_full(&prepare(write(delete("a")))));
    let accepted = [
        prepare(get("a")),
        prepare(Step::DeleteVersion(Key(Table::Data, bytes("a")), Version::default())),
        prepare(Step::Touch(Key(Table::Leases, bytes("a")))),
        Command::Txn(Arc::new(TxnCommand::Resolve { id, commit: Some(id.0) })),
        command(1, RUN, ConsumerAction::Ack(at(4))),
        Command::Maintain { up_to_ms: 0 },
    ];
    assert!(!accepted.iter().any(is_refused_when_full));
}

/// The rebuild of a damaged replica may go back to before an acknowledgement.
fn older_snapshot_loses_no_consumer(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    act_ok(shard, 1, open(StartAt::Now, FullPolicy::Lose));
    put_each(shard, &["a", "b"]);
    let older = other_replica();
    send_snapshot(shard, &older);
    act_ok(shard, 1, ConsumerAction::Ack(at(3)));
    shard.measure_backlogs(1).unwrap();

    shard.keep_reads_monotonic();
    send_snapshot(&older, shard);
    assert_eq!(shard.consumers_to_lose(), []);
    assert!(shard.read_for_consumer(&read_from(at(3), 1)).is_err());
    act_ok(shard, 1, ConsumerAction::Ack(at(3)));
    assert_eq!(shard.consumers_to_lose(), []);
    assert!(shard.read_for_consumer(&read_from(at(3), 1)).is_ok());
}

fn full_disk_trims_only_backlogs_that_may_be_lost(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    act_ok(shard, 1, open(StartAt::Now, FullPolicy::Refuse));
    act_ok(shard, 2, open(StartAt::Now, FullPolicy::Lose));
    put_each(shard, &["a", "b", "c"]);
    act_ok(shard, 1, ConsumerAction::Ack(at(3)));
    assert_eq!(shard.trim_backlogs(shard.state().change_bytes).unwrap().changes, 0);
    assert_eq!(shard.trim_backlogs(0).unwrap().changes, 2);
    assert_eq!(changed_keys(&next_batch(shard, 1, 10)), ["c"]);
    let action = ConsumerAction::MarkLost(LossCause::ChangesMissing);
    assert_eq!(shard.consumers_to_lose(), [ConsumerCommand { id: 2, run: RUN, action }]);
    act_ok(shard, 2, ConsumerAction::Ack(at(3)));
    assert!(shard.consumers_to_lose().is_empty(), "another replica has delivered them");
}

fn snapshot_carries_the_backlog(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let source = other_replica();
    apply_next(&source, BEGIN_MS, vec![Command::Configure(settings())]);
    act_ok(&source, 1, open(StartAt::Now, FullPolicy::Lose));
    put_each(&source, &["a"]);
    apply_next(&source, BEGIN_MS, vec![put_command(&["b", "c"])]);
    put_each(&source, &["x", "y"]);
    act_ok(&source, 1, ConsumerAction::Ack(at(3)));
    let expected = next_batch(&source, 1, 10);
    assert_eq!(changed_keys(&expected), ["c", "x", "y"]);
    send_snapshot(&source, &replica.shard);
    replica.lose_power();
    assert_eq!(next_batch(&replica.shard, 1, 10), expected);
    source.trim_changelog(0, 0).unwrap();
    assert_eq!(replica.state().change_oldest_seq, 2);
    assert_eq!(replica.state().change_bytes, source.state().change_bytes);

    apply_next(&replica.shard, BEGIN_MS, vec![seal("m", 20)]);
    let late = other_replica();
    send_snapshot(&replica.shard, &late);
    assert!(late.sealed().is_some());
    assert_eq!(next_batch(&late, 1, 10), expected);
}

fn replica_without_the_changes_reports_it(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    put_each(&replica.shard, &["a", "b", "c"]);
    let joined = other_replica();
    send_snapshot(&replica.shard, &joined);
    for shard in [&replica.shard, &joined] {
        act_ok(shard, 1, open(StartAt::Begin, FullPolicy::Lose));
    }
    assert!(joined.consumers_to_lose().is_empty());
    for shard in [&replica.shard, &joined] {
        act_ok(shard, 1, ConsumerAction::SetStart(1));
        act_ok(shard, 1, ConsumerAction::SetStart(4));
    }
    assert_eq!(changed_keys(&next_batch(&replica.shard, 1, 10)), ["a", "b", "c"]);
    assert!(replica.shard.consumers_to_lose().is_empty());
    let action = ConsumerAction::MarkLost(LossCause::ChangesMissing);
    assert_eq!(joined.consumers_to_lose(), [ConsumerCommand { id: 1, run: RUN, action }]);
    assert_eq!(joined.applied_hash(), replica.shard.applied_hash());
    assert_eq!(joined.read_for_consumer(&read_from(at(2), 1)), Err(ChangesError::Truncated { oldest: 4 }));
}

fn children_inherit_and_wait(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let parent = &replica.shard;
    put_each(parent, &["a", "n", "x"]);
    act_ok(parent, 1, open(StartAt::Initial, FullPolicy::Refuse));
    act_ok(parent, 1, ConsumerAction::Ack(scanning(4, "x")));
    act_ok(parent, 2, open(StartAt::Now, FullPolicy::Lose));
    act_ok(parent, 2, ConsumerAction::MarkLost(LossCause::BacklogFull));
    apply_next(parent, BEGIN_MS, vec![put_command(&["b"]), seal("m", 20)]);
    let low = child(&replica, 20);
    let high = child(&replica, 21);
    assert_eq!(row(&low, 1), ConsumerRow { position: at(5), waits_for_parent: true, ..row(parent, 1) });
    assert_eq!(row(&high, 1).position, scanning(5, "x"));
    assert_eq!(row(&high, 2).lost, Some(LossCause::BacklogFull));

    let rest = next_batch(parent, 1, 10);
    assert_eq!(changed_keys(&rest), ["b"]);
    assert!(rest.rows.is_empty() && !parent.is_drained(&row(parent, 1)));
    act_ok(parent, 1, ConsumerAction::Ack(rest.end));
    assert!(parent.is_drained(&row(parent, 1)) && !parent.is_drained(&row(parent, 2)));
    assert_eq!(act(parent, 2, RUN + 1, open(StartAt::Now, FullPolicy::Lose)), Outcome::OutOfRange { epoch: 20 });
    act_ok(parent, 1, ConsumerAction::Close);
    assert!(!parent.has_consumers());

    act_ok(&high, 1, ConsumerAction::Ack(at(5)));
    assert_eq!(row(&high, 1).position, scanning(5, "x"), "a waiting row takes no acknowledgement");
    apply_next(&high, BEGIN_MS, vec![seal("t", 30)]);
    assert!(!high.is_drained(&row(&high, 1)), "its own parent comes first");
    act_ok(&high, 1, ConsumerAction::Release);
    assert!(high.is_drained(&row(&high, 1)));
    let grandchild = child(&replica, 31);
    assert!(row(&grandchild, 1).waits_for_parent);
    act_ok(&grandchild, 1, ConsumerAction::Release);
    assert_eq!(scanned_keys(&next_batch(&grandchild, 1, 10)), ["x"]);
}

fn scan_follows_the_changes_before_it(fixture: &mut dyn Fixture) {
    let replica = TestReplica::new(fixture);
    let shard = &replica.shard;
    put_each(shard, &["a", "b", "c", "d"]);
    act_ok(shard, 1, open(StartAt::Initial, FullPolicy::Lose));
    let first = next_batch(shard, 1, 2);
    assert_eq!(scanned_keys(&first), ["a", "b"]);
    assert_eq!(first.end, scanning(5, "c"));
    act_ok(shard, 1, ConsumerAction::Ack(first.end));
    put_each(shard, &["d", "a", "d"]);
    let second = next_batch(shard, 1, 2);
    assert_eq!(changed_keys(&second), ["d", "a"]);
    assert!(second.rows.is_empty());
    act_ok(shard, 1, ConsumerAction::Ack(second.end));
    let third = next_batch(shard, 1, 3);
    assert_eq!(scanned_keys(&third), ["c", "d"]);
    assert_eq!(third.changes[0].version, third.rows[1].entry.version);
    act_ok(shard, 1, ConsumerAction::Ack(third.end));
    act_ok(shard, 1, ConsumerAction::Ack(scanning(5, "c")));
    assert_eq!(row(shard, 1).position, at(8));
    assert!(!shard.has_backlog(&at(8)));
}

fn batch_passes_over_other_prefixes(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.apply(vec![command(1, RUN, open(StartAt::Now, FullPolicy::Lose))]);
    // With hash sharding the first two bytes are the hash.
    replica.write_ok(["p/1", "q/p/2", "q/3", "p/4", "z/5"].map(|key| put(key, "value")).to_vec());
    let read = |from, sharding, prefix: &str, bytes_max| {
        let read = ConsumerRead { from, sharding, prefix: bytes(prefix), events_max: 10, bytes_max };
        replica.shard.read_for_consumer(&read).unwrap()
    };
    let ranged = read(scanning(1, ""), Sharding::Range, "p/", usize::MAX);
    assert_eq!(changed_keys(&ranged), ["p/1", "p/4"]);
    assert_eq!(scanned_keys(&ranged), ["p/1", "p/4"]);
    assert_eq!(ranged.end, at(6));
    let hashed = read(scanning(1, ""), Sharding::Hash, "p/", usize::MAX);
    assert_eq!(changed_keys(&hashed), ["q/p/2"]);
    assert_eq!(scanned_keys(&hashed), ["q/p/2"]);
    let nothing = ConsumerBatch { end: at(6), ..ConsumerBatch::default() };
    assert_eq!(read(at(1), Sharding::Range, "none", usize::MAX), nothing);
    assert_eq!(read(scanning(6, "q"), Sharding::Range, "p/", usize::MAX), nothing);
    let small = read(at(1), Sharding::Range, "p/", 1);
    assert_eq!(changed_keys(&small), ["p/1"]);
    assert_eq!(small.end, at(4));
}
