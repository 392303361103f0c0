//! Property test of splits: the shards that replace one behave as it would have, on every replica.

use super::{
    CpShard, LogPayload, LoggedEntry, Row, ScanRange, ShardSpec,
    suite::{
        BEGIN_MS, SPEC,
        collections::stored_rows,
        delete,
        history::{keeping, scan_all},
        increment, put, put_ttl,
        splits::seal,
    },
};
use crate::{
    command::{Command, Operation, Outcome, Proposal, RequestId, WriteCommand},
    engine::{Buffer, BufferOptions, Engine, mem::MemDisk},
    history::{HistoryCommand, Moment},
    journal::BatchNumber,
};
use kvorum_api::{Actor, LogPosition, ShardId, Stamp};
use proptest::{prelude::*, sample::Index};
use std::sync::Arc;

#[derive(Clone, Debug)]
enum Action {
    Write(Operation),
    /// Sends an earlier write again.
    Retry(Index),
    /// Lets this many milliseconds pass, and expires.
    Expire(u64),
    Split(String),
}

fn action() -> impl Strategy<Value = Action> {
    let key = || (0..8u8).prop_map(|number| format!("k{number}"));
    prop_oneof![
        2 => key().prop_map(|key| Action::Write(put(&key, "7"))),
        3 => (key(), 1..40u64).prop_map(|(key, ttl_ms)| Action::Write(put_ttl(&key, "3", ttl_ms))),
        2 => key().prop_map(|key| Action::Write(increment(&key, 1))),
        1 => key().prop_map(|key| Action::Write(delete(&key))),
        2 => any::<Index>().prop_map(Action::Retry),
        1 => (0..20u64).prop_map(Action::Expire),
        1 => key().prop_map(Action::Split),
    ]
}

fn buffered(disk: &MemDisk) -> Arc<dyn Engine> {
    Arc::new(Buffer::inline(disk.open(), BufferOptions { memtable_bytes: 2_000, row_bytes: 1 << 16 }))
}

/// The shards of one keyspace on one node.
struct Node {
    engine: Arc<dyn Engine>,
    /// Those that serve, in the order of their ranges.
    shards: Vec<Arc<CpShard>>,
    /// The entries of all shards, in the order in which they were applied.
    log: Vec<(ShardSpec, LoggedEntry)>,
}

impl Node {
    fn new() -> Self {
        let engine = buffered(&MemDisk::new());
        let shards = vec![CpShard::open(engine.clone(), SPEC).unwrap()];
        let mut node = Node { engine, shards, log: Vec::new() };
        node.apply(0, BEGIN_MS, Command::Configure(keeping(60_000)));
        node
    }

    fn apply(&mut self, at: usize, time_ms: u64, command: Command) -> Outcome {
        let shard = &self.shards[at];
        let index = shard.state().applied.position.map_or(0, |position| position.index) + 1;
        let proposal =
            Proposal { time_ms, stamp: Stamp::from_ms(time_ms), actor: Actor::default(), commands: vec![command] };
        let position = LogPosition { term: 1, index };
        let entry = LoggedEntry { position, batch: BatchNumber(index), payload: LogPayload::Commands(proposal) };
        self.log.push((shard.spec(), entry.clone()));
        shard.apply(&[entry]).unwrap().remove(0).remove(0)
    }

    fn apply_to_all(&mut self, time_ms: u64, command: &Command) {
        for at in 0..self.shards.len() {
            self.apply(at, time_ms, command.clone());
        }
    }

    fn owner(&self, key: &[u8]) -> usize {
        self.shards.iter().position(|shard| shard.state().range().unwrap().contains(key)).unwrap()
    }

    fn write(&mut self, time_ms: u64, write: &WriteCommand) -> Outcome {
        self.apply(self.owner(write.operations[0].key()), time_ms, Command::Write(write.clone()))
    }

    fn split(&mut self, time_ms: u64, key: &str) {
        let at = self.owner(key.as_bytes());
        self.apply(at, time_ms, seal(key, 100 + 2 * self.log.len() as u64));
        if let Some(sealed) = self.shards[at].sealed() {
            let open = |shard: ShardId| CpShard::open(self.engine.clone(), ShardSpec { shard, ..SPEC }).unwrap();
            let children = sealed.children().map(open);
            self.shards.splice(at..=at, children);
        }
    }

    fn rows_at(&self, time_ms: u64) -> Vec<Row> {
        let mut rows = Vec::new();
        for shard in &self.shards {
            while shard.sweep_history().unwrap() {}
            let past = shard.read_at(Moment { stamp: Stamp::from_ms(time_ms), hold: None }).unwrap().unwrap();
            rows.extend(scan_all(&past, &ScanRange::default(), 100));
        }
        rows
    }
}

/// Applies the entries that an engine lacks, in the longest batches.
fn replay(engine: &Arc<dyn Engine>, log: &[(ShardSpec, LoggedEntry)]) {
    for run in log.chunk_by(|left, right| left.0 == right.0) {
        let shard = CpShard::open(engine.clone(), run[0].0).unwrap();
        let applied = shard.state().applied.position.map_or(0, |position| position.index);
        let mut entries: Vec<LoggedEntry> = run.iter().map(|(_, entry)| entry.clone()).collect();
        entries.retain(|entry| entry.position.index > applied);
        if !entries.is_empty() {
            shard.apply(&entries).unwrap();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn split_shards_equal_an_unsplit_one(
        actions in prop::collection::vec(action(), 1..50),
        flushed in any::<Index>(),
    ) {
        let mut split = Node::new();
        let mut whole = Node::new();
        let mut sent: Vec<WriteCommand> = Vec::new();
        let mut time_ms = BEGIN_MS;
        for action in actions {
            time_ms += 1;
            match action {
                Action::Write(operation) => {
                    let first_sent = Stamp::from_ms(time_ms);
                    let sequence = sent.len() as u64;
                    let request = RequestId { client: 1, sequence, first_sent, lowest_unanswered: 0 };
                    let write = WriteCommand { request: Some(request), principal: None, operations: vec![operation] };
                    prop_assert_eq!(split.write(time_ms, &write), whole.write(time_ms, &write));
                    sent.push(write);
                }
                Action::Retry(_) if sent.is_empty() => {}
                Action::Retry(at) => {
                    prop_assert_eq!(split.write(time_ms, at.get(&sent)), whole.write(time_ms, at.get(&sent)));
                }
                Action::Expire(passed_ms) => {
                    time_ms += passed_ms;
                    split.apply_to_all(time_ms, &Command::Maintain { up_to_ms: time_ms });
                    whole.apply_to_all(time_ms, &Command::Maintain { up_to_ms: time_ms });
                    prop_assert_eq!(stored_rows(&split.shards[0]), stored_rows(&whole.shards[0]));
                }
                Action::Split(key) => split.split(time_ms, &key),
            }
        }
        let barrier = Command::History(HistoryCommand::AtLeast { stamp: Stamp::from_ms(time_ms), hold: None });
        split.apply_to_all(time_ms, &barrier);
        whole.apply_to_all(time_ms, &barrier);
        for past_ms in BEGIN_MS + 1..=time_ms {
            prop_assert_eq!(split.rows_at(past_ms), whole.rows_at(past_ms));
        }

        // Another replica batches differently, and loses power once.
        let disk = MemDisk::new();
        let engine = buffered(&disk);
        replay(&engine, &split.log[..flushed.index(split.log.len())]);
        engine.flush().unwrap();
        replay(&engine, &split.log);
        disk.lose_power();
        let engine = buffered(&disk);
        replay(&engine, &split.log);
        for (spec, _) in &split.log {
            let state_in = |engine: &Arc<dyn Engine>| CpShard::open(engine.clone(), *spec).unwrap().state();
            prop_assert_eq!(state_in(&engine), state_in(&split.engine));
        }
    }
}
