//! Property test: a consumer copies a shard through two replicas whose changelogs differ.

use crate::{
    command::{Command, Operation, WriteCommand},
    consumer::{ConsumerAction, ConsumerBatch, FullPolicy, StartAt},
    cp_shard::{
        CpShard, ScanRange,
        suite::{
            BEGIN_MS, SPEC, apply_next,
            consumers::{command, open, read_from, send_snapshot},
            delete, put, settings,
        },
    },
    engine::mem::MemEngine,
};
use bytes::Bytes;
use kvorum_api::Version;
use proptest::{collection::vec, prelude::*};
use std::{collections::BTreeMap, sync::Arc};

/// One step. A `usize` below 2 names a replica.
#[derive(Clone, Debug)]
enum Event {
    Write(Vec<Operation>),
    Trim(usize),
    SnapshotFrom(usize),
    Deliver { replica: usize, events_max: usize },
}

fn any_write() -> impl Strategy<Value = Vec<Operation>> {
    let operation = (0..8u8, any::<bool>())
        .prop_map(|(key, is_put)| if is_put { put(&key.to_string(), "value") } else { delete(&key.to_string()) });
    vec(operation, 1..4)
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => any_write().prop_map(Event::Write),
        2 => (0..2usize).prop_map(Event::Trim),
        1 => (0..2usize).prop_map(Event::SnapshotFrom),
        3 => (0..2usize, 1..6usize).prop_map(|(replica, events_max)| Event::Deliver { replica, events_max }),
    ]
}

struct Model {
    replicas: [Arc<CpShard>; 2],
    /// The consumer's copy of the rows.
    copy: BTreeMap<Bytes, Version>,
    /// The newest version that it has seen of each key.
    seen: BTreeMap<Bytes, Version>,
}

impl Model {
    fn log(&self, command: &Command) {
        for replica in &self.replicas {
            apply_next(replica, BEGIN_MS, vec![command.clone()]);
        }
        assert_eq!(self.replicas[0].applied_hash(), self.replicas[1].applied_hash());
    }

    fn write(&self, operations: Vec<Operation>) {
        self.log(&Command::Write(WriteCommand { request: None, principal: None, operations }));
    }

    fn receive(&mut self, key: Bytes, version: Version, exists: bool) {
        assert!(self.seen.insert(key.clone(), version) <= Some(version), "{key:?} went back");
        if exists {
            self.copy.insert(key, version);
        } else {
            self.copy.remove(&key);
        }
    }

    fn deliver(&mut self, batch: ConsumerBatch) {
        for change in batch.changes {
            self.receive(change.key, change.version, change.new.is_some());
        }
        for row in batch.rows {
            self.receive(row.key, row.entry.version, true);
        }
        self.log(&command(1, 1, ConsumerAction::Ack(batch.end)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn consumer_copies_the_shard_whatever_each_replica_keeps(
        before in vec(any_write(), 0..8),
        events in vec(any_event(), 0..40),
    ) {
        let replicas = [(); 2].map(|()| CpShard::open(MemEngine::fresh(), SPEC).unwrap());
        let mut model = Model { replicas: replicas.clone(), copy: BTreeMap::new(), seen: BTreeMap::new() };
        let position = || replicas[0].consumers()[&1].position.clone();
        model.log(&Command::Configure(settings()));
        for operations in before {
            model.write(operations);
        }
        model.log(&command(1, 1, open(StartAt::Initial, FullPolicy::Lose)));
        for event in events {
            match event {
                Event::Write(operations) => model.write(operations),
                Event::Trim(replica) => {
                    replicas[replica].trim_changelog(0, 0).unwrap();
                }
                Event::SnapshotFrom(replica) => send_snapshot(&replicas[replica], &replicas[1 - replica]),
                Event::Deliver { replica, events_max } => {
                    model.deliver(replicas[replica].read_for_consumer(&read_from(position(), events_max)).unwrap());
                }
            }
        }
        model.deliver(replicas[1].read_for_consumer(&read_from(position(), usize::MAX)).unwrap());
        prop_assert!(!replicas[0].has_backlog(&position()));
        let rows = replicas[0].scan(ScanRange::default()).unwrap().next(usize::MAX, usize::MAX).unwrap();
        let rows: BTreeMap<Bytes, Version> = rows.into_iter().map(|row| (row.key, row.entry.version)).collect();
        prop_assert_eq!(model.copy, rows);
    }
}
