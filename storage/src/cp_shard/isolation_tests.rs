//! Property test: two shards of one keyspace in one engine behave as independent ordered maps.
//!
//! ```text
//!   steps, each for one of the two ──▶ shard below `m` │ shard from `m` on     one engine, one keyspace
//!                                 └──▶ map of the one  │ map of the other      equal after every step
//! ```

use super::{
    CpShard, ScanRange, ShardSnapshot, ShardSpec,
    suite::{BEGIN_MS, Fixture, SPEC, apply_next, settings, tests::MemFixture},
};
use crate::{
    command::{Command, Condition, Operation, Outcome, Settings, WriteCommand},
    engine::{Engine, mem::MemEngine},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ShardId};
use proptest::prelude::*;
use std::{collections::BTreeMap, sync::Arc};

const KEYS: [&str; 6] = ["", "a", "lz", "m", "ma", "z"];

/// The expected contents of one shard: values with their expiry, and its logged time.
#[derive(Clone, Default)]
struct Model {
    is_configured: bool,
    rows: BTreeMap<Bytes, (Bytes, Option<u64>)>,
    time_ms: u64,
}

impl Model {
    fn alive(&self) -> Vec<(Bytes, Bytes)> {
        let rows = self
            .rows
            .iter()
            .filter(|(_, (_, expires_ms))| expires_ms.is_none_or(|expires_ms| expires_ms > self.time_ms));
        rows.map(|(key, (value, _))| (key.clone(), value.clone())).collect()
    }

    fn write(&mut self, operations: &[Operation]) {
        for operation in operations {
            match operation {
                Operation::Put { key, value, ttl_ms, .. } => {
                    let expires_ms = ttl_ms.map(|ttl_ms| self.time_ms + ttl_ms);
                    self.rows.insert(key.clone(), (value.clone(), expires_ms));
                }
                // A delete ignores an expired entry; `Maintain` removes it.
                Operation::Delete { key, .. } => {
                    let is_due = |(_, expires_ms): &(Bytes, Option<u64>)| {
                        expires_ms.is_some_and(|expires_ms| expires_ms <= self.time_ms)
                    };
                    if !self.rows.get(key).is_some_and(is_due) {
                        self.rows.remove(key);
                    }
                }
                other => unreachable!("the test does not generate {other:?}"),
            }
        }
    }
}

/// A step for one shard or both.
#[derive(Clone, Debug)]
enum Step {
    /// A write whose keys may be outside the shard's range.
    Write(Vec<Operation>),
    /// Advances one shard's time and removes its expired entries.
    Expire {
        after_ms: u64,
    },
    /// The shard installs a snapshot of itself.
    Install,
    /// Removes the shard; the next write configures it again.
    Remove,
    Flush,
    LosePower,
}

fn operation() -> impl Strategy<Value = Operation> {
    let key = || proptest::sample::select(&KEYS[..]).prop_map(|key| Bytes::from_static(key.as_bytes()));
    prop_oneof![
        3 => (key(), 0..3u8, proptest::option::of(0..30u64)).prop_map(|(key, value, ttl_ms)| Operation::Put {
            key,
            value: value.to_string().into(),
            ttl_ms,
            condition: Condition::Always,
            return_previous: false,
        }),
        1 => key().prop_map(|key| Operation::Delete { key, condition: Condition::Always, return_previous: false }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => proptest::collection::vec(operation(), 1..3).prop_map(Step::Write),
        2 => (0..20u64).prop_map(|after_ms| Step::Expire { after_ms }),
        1 => Just(Step::Install),
        1 => Just(Step::Remove),
        1 => Just(Step::Flush),
        1 => Just(Step::LosePower),
    ]
}

fn spec(side: usize) -> ShardSpec {
    ShardSpec { shard: ShardId(SPEC.shard.0 + side as u64), ..SPEC }
}

fn ranges() -> [PlacementRange; 2] {
    let ranges = PlacementRange::cut(&[Bytes::from_static(b"m")]);
    ranges.try_into().expect("one point makes two ranges")
}

/// Two shards in one engine, with their models.
struct ShardPair {
    fixture: MemFixture,
    engine: Arc<dyn Engine>,
    shards: [Arc<CpShard>; 2],
    models: [Model; 2],
    flushed: [Model; 2],
}

impl ShardPair {
    fn new() -> Self {
        let mut fixture = MemFixture::default();
        let engine = fixture.restart();
        let shards = open(&engine);
        ShardPair { fixture, engine, shards, models: Default::default(), flushed: Default::default() }
    }

    fn flush(&mut self) {
        self.engine.flush().unwrap();
        self.flushed = self.models.clone();
    }

    fn apply(&mut self, side: usize, command: Command) -> Outcome {
        let model = &mut self.models[side];
        model.time_ms = model.time_ms.max(BEGIN_MS);
        let mut commands = vec![command];
        if !std::mem::replace(&mut model.is_configured, true) {
            commands.insert(0, Command::Configure(Settings { range: ranges()[side].clone(), epoch: 2, ..settings() }));
        }
        let time_ms = model.time_ms;
        apply_next(&self.shards[side], time_ms, commands).pop().unwrap()
    }

    fn perform(&mut self, side: usize, step: Step) {
        match step {
            Step::Write(operations) => {
                let is_own = operations.iter().all(|operation| ranges()[side].contains(operation.key()));
                let write = WriteCommand { request: None, principal: None, operations: operations.clone() };
                let outcome = self.apply(side, Command::Write(write));
                assert_eq!(outcome == Outcome::OutOfRange { epoch: 2 }, !is_own, "{operations:?}");
                if is_own {
                    self.models[side].write(&operations);
                }
            }
            Step::Expire { after_ms } => {
                let up_to_ms = self.models[side].time_ms.max(BEGIN_MS) + after_ms;
                self.apply(side, Command::Maintain { up_to_ms });
                let model = &mut self.models[side];
                model.time_ms = up_to_ms;
                model.rows.retain(|_, (_, expires_ms)| expires_ms.is_none_or(|expires_ms| expires_ms > up_to_ms));
            }
            Step::Install => {
                let shard = &self.shards[side];
                let chunks = chunks_of(shard.snapshot().unwrap());
                let mut receiver = shard.receive_snapshot(side as u64).unwrap();
                chunks.iter().for_each(|chunk| receiver.put_chunk(chunk).unwrap());
                shard.install(&receiver.finish().unwrap()).unwrap();
                self.flush();
            }
            Step::Remove => {
                self.shards[side].remove(None, &[side as u64]).unwrap();
                self.shards[side] = CpShard::open(self.engine.clone(), spec(side)).unwrap();
                self.models[side] = Model::default();
                self.flush();
            }
            Step::Flush => self.flush(),
            Step::LosePower => {
                self.engine = self.fixture.restart();
                self.shards = open(&self.engine);
                self.models = self.flushed.clone();
            }
        }
    }

    fn check(&self) {
        for (side, (shard, model)) in self.shards.iter().zip(&self.models).enumerate() {
            let expected = model.alive();
            for reverse in [false, true] {
                let mut rows = scan(shard, reverse);
                if reverse {
                    rows.reverse();
                }
                assert_eq!(rows, expected);
            }
            for key in KEYS {
                let found = shard.get(key.as_bytes()).map(|result| result.entry);
                if model.is_configured && !ranges()[side].contains(key.as_bytes()) {
                    assert_eq!(found, Err(StorageError::OutOfRange { epoch: 2 }));
                } else {
                    let value = found.unwrap().map(|entry| entry.value.unwrap());
                    let row = expected.iter().find(|(of, _)| of == key.as_bytes());
                    assert_eq!(value.as_ref(), row.map(|(_, value)| value));
                }
            }
            let expires_ms = model.rows.values().filter_map(|(_, expires_ms)| *expires_ms).min();
            assert_eq!(shard.state().next_expiry_ms, expires_ms);
        }
    }
}

fn open(engine: &Arc<dyn Engine>) -> [Arc<CpShard>; 2] {
    [0, 1].map(|side| CpShard::open(engine.clone(), spec(side)).unwrap())
}

fn scan(shard: &CpShard, reverse: bool) -> Vec<(Bytes, Bytes)> {
    let mut scan = shard.scan(ScanRange { reverse, ..ScanRange::default() }).unwrap();
    let rows = scan.next(usize::MAX, usize::MAX).unwrap();
    rows.into_iter().map(|row| (row.key, row.entry.value.unwrap())).collect()
}

fn chunks_of(mut snapshot: ShardSnapshot) -> Vec<Bytes> {
    std::iter::from_fn(|| snapshot.next_chunk(40).unwrap()).collect()
}

proptest! {
    #[test]
    fn adjacent_shards_are_independent_maps(steps in proptest::collection::vec((0..2usize, step()), 1..60)) {
        let mut pair = ShardPair::new();
        for (side, step) in steps {
            pair.perform(side, step);
            pair.check();
        }
        // Removing both leaves nothing.
        for shard in &pair.shards {
            shard.remove(None, &[]).unwrap();
        }
        pair.engine.flush().unwrap();
        prop_assert_eq!(MemEngine::stats(&pair.fixture.0.open()).disk_bytes, 0);
    }
}
