//! Cases for the runs of bulk loads: their effect, their ingestion, and the replay against ingested rows.

use super::{
    Case, Fixture,
    bounds::bounded,
    fixture::{BEGIN_MS, SPEC, TestReplica, bytes, contents_of, delete, put},
    history::transfer,
    transactions::run,
};
use crate::{
    backup::{BackupCommand, CopiedRow, CopyBatch, CopyOrder, Run},
    command::{Command, Outcome, WriteCommand},
    cp_shard::{CpShard, LogPayload, Row},
    engine::{ColumnFamily, mem::MemEngine},
    entry::Entry,
    fence::{Fence, FenceLevel},
    keys,
    txn::TxnOutcome,
};
use bytes::Bytes;
use kvorum_api::{Actor, ShardId, Stamp, Version};

pub(super) const CASES: &[Case] = &[
    ("ingested_run_has_the_effect_of_a_load", ingested_run_has_the_effect_of_a_load),
    ("replay_against_ingested_rows_reaches_the_same_state", replay_against_ingested_rows_reaches_the_same_state),
    ("changes_outside_a_run_need_no_flush", changes_outside_a_run_need_no_flush),
    ("restore_keeps_rows_and_conversion_replaces_them", restore_keeps_rows_and_conversion_replaces_them),
    ("bounded_shard_counts_a_repeated_run_once", bounded_shard_counts_a_repeated_run_once),
];

/// Ten rows under a prefix, which are large enough for a table file. The odd ones expire.
fn rows(prefix: &str) -> Vec<Row> {
    let row = |number: u64| {
        let version = Version { stamp: Stamp(1 + number), actor: Actor::default() };
        let expires_ms = (number % 2 == 1).then_some(BEGIN_MS + 100 * number);
        let entry = Entry::plain(version, Some(vec![b'v'; 64 << 10].into()), expires_ms);
        Row { key: format!("{prefix}{number}").into(), entry }
    };
    (0..10).map(row).collect()
}

fn order(number: u64) -> CopyOrder {
    CopyOrder { source: ShardId(50), epoch: 1, sequence: Stamp::from_ms(BEGIN_MS).0 + number }
}

fn ingest(order: Option<CopyOrder>, rows: Vec<Row>) -> Command {
    Command::Backup(BackupCommand::Ingest { run: Run { order, rows } }.into())
}

fn copy_absence(number: u64, key: &str) -> Command {
    let CopyOrder { source, epoch, sequence } = order(number);
    let rows = vec![CopiedRow { key: bytes(key), entry: None, needs_root: false }];
    let batch = CopyBatch { source, epoch, sequence, rows, pages: Vec::new() };
    Command::Backup(BackupCommand::Copy { batch }.into())
}

fn persisted(replica: &TestReplica<'_>, key: &str) -> Option<Bytes> {
    replica.engine.get_persisted(ColumnFamily::Data, &keys::data_key(SPEC.keyspace, key.as_bytes())).unwrap()
}

fn flushed_index(replica: &TestReplica<'_>) -> u64 {
    replica.shard.flushed().unwrap().position.map_or(0, |position| position.index)
}

fn ingested_run_has_the_effect_of_a_load(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    assert_eq!(run(&mut replica, ingest(None, rows("a"))), TxnOutcome::Done);
    assert!(persisted(&replica, "a0").is_some() && flushed_index(&replica) == 1);

    let mut log = replica.log.clone();
    let LogPayload::Commands(proposal) = &mut log[1].payload else { panic!("the entry has commands") };
    proposal.commands = vec![Command::Backup(BackupCommand::Load { rows: rows("a") }.into())];
    let loaded = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
    loaded.apply(&log).unwrap();
    assert!(replica.contents() == contents_of(&loaded));
    assert_eq!(replica.changes(1), loaded.changes(1).read(usize::MAX, usize::MAX).unwrap());
    let expiry = Command::Maintain { up_to_ms: BEGIN_MS + 1_000 };
    assert_eq!(replica.apply(vec![expiry]), [Outcome::Maintained { removed: 5, more: false }]);
}

/// Each entry before a run would do something else if it met the run's rows.
fn replay_against_ingested_rows_reaches_the_same_state(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let write =
        |operation| Command::Write(WriteCommand { request: None, principal: None, operations: vec![operation] });
    let entries = [
        vec![ingest(Some(order(1)), rows("a"))],
        vec![copy_absence(2, "b3")],
        vec![ingest(Some(order(3)), rows("b"))],
        vec![write(delete("c3"))],
        vec![ingest(None, rows("c"))],
        vec![copy_absence(4, "d3"), ingest(Some(order(5)), rows("d"))],
        vec![ingest(None, rows("e"))],
        vec![ingest(None, rows("e"))],
        vec![Command::Maintain { up_to_ms: BEGIN_MS + 1_000 }],
    ];
    for commands in entries {
        replica.apply(commands);
        let expected = replica.contents();
        // Without a run, the power loss would also undo the entry that the next run has to flush.
        if replica.log.last().is_none_or(|entry| entry.run().is_none()) {
            continue;
        }
        replica.lose_power();
        let follower = CpShard::open(MemEngine::fresh(), SPEC).unwrap();
        transfer(&replica.shard, &follower);
        follower.apply(&replica.log[flushed_index(&replica) as usize..]).unwrap();
        assert!(contents_of(&follower) == expected, "a follower differs after entry {}", replica.log.len());
        replica.replay(3);
        assert!(replica.contents() == expected, "the replay differs after entry {}", replica.log.len());
    }
    assert_eq!(replica.state().next_expiry_ms, None);
    assert_eq!((replica.value("e1"), replica.value("e2").is_some()), (None, true));
}

fn changes_outside_a_run_need_no_flush(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    run(&mut replica, ingest(Some(order(1)), rows("a")));
    run(&mut replica, copy_absence(2, "a3"));
    run(&mut replica, ingest(Some(order(3)), rows("b")));
    assert!(persisted(&replica, "b0").is_some() && flushed_index(&replica) == 1);

    // The flush must also happen while the shard knows the keys that were read.
    run(&mut replica, copy_absence(4, "c3"));
    run(&mut replica, ingest(Some(order(5)), rows("c")));
    assert_eq!(flushed_index(&replica), 5);
    run(&mut replica, copy_absence(6, "a4"));
    run(&mut replica, ingest(Some(order(7)), rows("d")));
    let expected = replica.contents();
    replica.lose_power();
    replica.replay(100);
    assert!(replica.contents() == expected);
}

fn restore_keeps_rows_and_conversion_replaces_them(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a3", "written")]);
    run(&mut replica, ingest(None, rows("a")));
    assert_eq!((replica.value("a3").as_deref(), replica.value("a4").is_some()), (Some("written"), true));
    assert_eq!(run(&mut replica, ingest(Some(order(2)), rows("a"))), TxnOutcome::Done);
    assert_eq!(replica.shard.get(b"a3").unwrap().entry, Some(rows("a").remove(3).entry));

    assert_eq!(run(&mut replica, ingest(Some(order(1)), rows("b"))), TxnOutcome::Aborted);
    let fence = Fence::new(2, FenceLevel::ReadOnly);
    run(&mut replica, Command::Backup(BackupCommand::Fence { fence, floor: Stamp(0) }.into()));
    assert_eq!(run(&mut replica, ingest(Some(order(3)), rows("b"))), TxnOutcome::Aborted);
    assert_eq!(replica.apply(vec![ingest(None, rows("b"))]), [Outcome::Fenced(fence)]);
    assert_eq!(replica.value("b0"), None);
}

fn bounded_shard_counts_a_repeated_run_once(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(1 << 30));
    run(&mut replica, ingest(None, rows("a")));
    let usage = replica.state().usage;
    assert!(usage.as_ref().unwrap().bytes > 640 << 10);
    assert_eq!(persisted(&replica, "a0"), None);
    run(&mut replica, ingest(None, rows("a")));
    assert_eq!(replica.state().usage, usage);
}
