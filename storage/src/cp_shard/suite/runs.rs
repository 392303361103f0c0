//! Cases for runs: ingested ones have the effect of those that are written row by row, also across a power loss.

use super::{
    Case, Fixture,
    fixture::{BEGIN_MS, SPEC, TestReplica, bytes, contents_of, delete},
};
use crate::{
    backup::{BackupCommand, CopiedRow, CopyBatch},
    command::{Command, Condition, Operation, WriteCommand},
    cp_shard::{CpShard, Row},
    engine::{Engine, mem::MemEngine},
    entry::Entry,
};
use kvorum_api::{Actor, ShardId, Stamp, Version};
use std::sync::Arc;

pub(super) const CASES: &[Case] = &[
    ("ingested_run_has_the_effect_of_its_rows", ingested_run_has_the_effect_of_its_rows),
    ("replay_after_an_ingestion_reaches_the_same_state", replay_after_an_ingestion_reaches_the_same_state),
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

fn load(prefix: &str) -> Command {
    Command::Backup(BackupCommand::Load { rows: rows(prefix) }.into())
}

fn copy(number: u64, rows: Vec<CopiedRow>) -> Command {
    let sequence = Stamp::from_ms(BEGIN_MS).0 + number;
    let batch = CopyBatch { source: ShardId(50), epoch: 1, sequence, rows, pages: Vec::new() };
    Command::Backup(BackupCommand::Copy { batch }.into())
}

fn copied(prefix: &str) -> Vec<CopiedRow> {
    let copied = |Row { key, entry }| CopiedRow { key, entry: Some(entry), needs_root: false };
    rows(prefix).into_iter().map(copied).collect()
}

fn write(operations: Vec<Operation>) -> Command {
    Command::Write(WriteCommand { request: None, principal: None, operations })
}

fn batch(prefix: &str, condition: &Condition) -> Command {
    let put = |Row { key, entry }| Operation::Put {
        key,
        value: entry.value.unwrap(),
        ttl_ms: entry.expires_ms.map(|_| 500),
        condition: condition.clone(),
        return_previous: false,
    };
    write(rows(prefix).into_iter().map(put).collect())
}

/// Each entry before a run would do something else if it met the run's rows. Five runs are into empty ranges.
fn entries() -> Vec<Command> {
    vec![
        copy(1, copied("a")),
        copy(2, vec![CopiedRow { key: bytes("b3"), entry: None, needs_root: false }]),
        copy(3, copied("b")),
        write(vec![delete("c3")]),
        load("c"),
        load("c"),
        batch("d", &Condition::Present),
        batch("d", &Condition::Absent),
        batch("d", &Condition::Absent),
        batch("e", &Condition::Always),
        batch("a", &Condition::Always),
        Command::Maintain { up_to_ms: BEGIN_MS + 10_000 },
    ]
}

/// An engine that ingests nothing.
fn row_by_row() -> Arc<dyn Engine> {
    let engine = MemEngine::fresh();
    engine.disk().refuse_runs();
    engine
}

fn ingested_run_has_the_effect_of_its_rows(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let written = CpShard::open(row_by_row(), SPEC).unwrap();
    written.apply(&replica.log).unwrap();
    for command in entries() {
        let outcomes = replica.apply(vec![command]);
        assert!(written.apply(&replica.log[replica.log.len() - 1..]).unwrap() == [outcomes]);
        assert!(replica.contents() == contents_of(&written), "they differ after entry {}", replica.log.len());
    }
    assert!(replica.changes(1) == written.changes(1).read(usize::MAX, usize::MAX).unwrap());
    assert_eq!(replica.engine.stats().ingested_bytes / (640 << 10), 5);
}

fn replay_after_an_ingestion_reaches_the_same_state(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    for (number, command) in entries().into_iter().enumerate() {
        replica.apply(vec![command]);
        let expected = replica.contents();
        replica.lose_power();
        replica.replay(3);
        assert!(replica.contents() == expected, "the replay differs after entry {}", replica.log.len());
        if number % 4 == 3 {
            replica.engine.flush().unwrap();
        }
    }
    assert_eq!((replica.value("e1"), replica.value("e2").is_some()), (None, true));
}
