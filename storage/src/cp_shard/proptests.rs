//! Property tests of the CP state machine over random histories.
//!
//! ```text
//!   a log ──▶ one entry at a time ──┐
//!         └─▶ in random batches,    ├──▶ byte-identical, equal to ordered maps and to the replayed changelog
//!             with power losses     ┘
//! ```

use super::{
    CpShard,
    suite::{TestReplica, delete, increment, put, put_if, put_ttl, settings, tests::MemFixture},
};
use crate::{
    changelog::{Change, ChangeKind},
    command::{Command, Condition, Operation, Outcome, RequestId, Settings, WriteCommand},
    engine::{ColumnFamily, Direction, Engine},
    entry::Entry,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use proptest::prelude::*;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

/// Everything a shard has in its engine.
fn dump(engine: &dyn Engine, shard: &CpShard) -> Vec<(ColumnFamily, Bytes, Bytes)> {
    let view = engine.view();
    let mut rows = Vec::new();
    for (column, range) in keys::shard_ranges(shard.spec(), shard.state().range()) {
        let mut cursor = view.cursor(column, range, Direction::Forward);
        while let Some((key, value)) = cursor.next().unwrap() {
            rows.push((column, key, value));
        }
    }
    rows
}

fn key() -> impl Strategy<Value = String> {
    (0..6u8).prop_map(|number| format!("k{number}"))
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (key(), 0..3u8).prop_map(|(key, value)| put(&key, &value.to_string())),
        (key(), 0..40u64).prop_map(|(key, ttl_ms)| put_ttl(&key, "1", ttl_ms)),
        (key(), 0..3u8).prop_map(|(key, value)| put_if(&key, &value.to_string(), Condition::Absent)),
        (key(), 0..3u8).prop_map(|(key, value)| put_if(&key, "2", Condition::Value(value.to_string().into()))),
        key().prop_map(|key| delete(&key)),
        (key(), -2..3i64).prop_map(|(key, delta)| increment(&key, delta)),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    let request = proptest::option::of((1..4u128, 0..8u64, 0..6u64));
    let write = (request, proptest::collection::vec(operation(), 0..4)).prop_map(|(request, operations)| {
        let request = request.map(|(client, sequence, lowest_unanswered)| RequestId {
            client,
            sequence,
            first_sent: kvorum_api::Stamp::from_ms(super::suite::BEGIN_MS + 10 * sequence),
            lowest_unanswered,
        });
        Command::Write(WriteCommand { request, principal: None, operations })
    });
    prop_oneof![
        8 => write,
        2 => (0..100u64).prop_map(|ahead_ms| Command::Maintain { up_to_ms: super::suite::BEGIN_MS + ahead_ms }),
        1 => (0..4u32).prop_map(|request_outcomes_max| Command::Configure(Settings {
            request_outcomes_max,
            request_window_ms: 30,
            ..settings()
        })),
    ]
}

/// Log entries: the commands of each, and how far the leader's clock advances before it (occasionally very far).
fn history() -> impl Strategy<Value = Vec<(Vec<Command>, u64)>> {
    let step_ms = prop_oneof![9 => 0..15u64, 1 => Just(100_000u64)];
    proptest::collection::vec((proptest::collection::vec(command(), 0..5), step_ms), 1..25)
}

/// Replays a changelog into rows, including expired ones.
fn play_back(changes: &[Change]) -> BTreeMap<Bytes, Entry> {
    let mut rows = BTreeMap::new();
    for change in changes {
        let before = match change.kind {
            ChangeKind::Insert | ChangeKind::Modify => {
                rows.insert(change.key.clone(), change.new.clone().expect("images are kept"))
            }
            ChangeKind::Remove | ChangeKind::Expire => rows.remove(&change.key),
            ChangeKind::RemoveAbsent => unreachable!("CP does not merge"),
        };
        assert_eq!(before, change.old, "the old image equals the previous new image");
    }
    rows
}

proptest! {
    /// Determinism: a replica that applies entries one by one is byte-identical to one that applies them in batches,
    /// with power losses and dropped caches in between.
    #[test]
    fn state_is_independent_of_batching_and_crashes(
        history in history(), runs in proptest::collection::vec((1..9usize, 0..4u8), 1..9)
    ) {
        let mut single_fixture = MemFixture::default();
        let mut other_fixture = MemFixture::default();
        let mut single = TestReplica::new(&mut single_fixture);
        let mut other = TestReplica::new(&mut other_fixture);
        for (commands, step_ms) in history {
            single.time_ms += step_ms;
            single.apply(commands);
        }
        other.log = single.log.clone();
        for (run, action) in runs.into_iter().cycle() {
            let applied = other.state().applied.position.map_or(0, |position| position.index as usize);
            let end = other.log.len().min(applied + run);
            other.shard.apply(&other.log[applied..end]).unwrap();
            match action {
                0 => other.engine.flush().unwrap(),
                1 => { other.lose_power(); }
                2 => other.shard.release_caches(),
                _ => {}
            }
            // A power loss before the first flush would repeat forever.
            if applied == end || end == other.log.len() {
                break;
            }
            if other.state().applied.position.is_none() {
                other.replay(3);
                other.engine.flush().unwrap();
            }
        }
        other.replay(4);
        prop_assert_eq!(other.state(), single.state());
        prop_assert_eq!(dump(&*other.engine, &other.shard), dump(&*single.engine, &single.shard));
    }

    /// Rows, changelog and expiry index are consistent.
    #[test]
    fn replayed_changelog_equals_the_rows(history in history()) {
        let mut fixture = MemFixture::default();
        let mut replica = TestReplica::new(&mut fixture);
        for (commands, step_ms) in history {
            replica.time_ms += step_ms;
            replica.apply(commands);
        }
        let stored = play_back(&replica.changes(1));
        let rows: BTreeMap<_, _>
            = dump(&*replica.engine, &replica.shard).into_iter().filter_map(|(column, key, value)| {
            (column == ColumnFamily::Data).then(|| (keys::placement_key(&key), Entry::decode(value).unwrap()))
        }).collect();
        prop_assert_eq!(&stored, &rows);
        let mut due: Vec<_> = rows.iter().filter_map(|(key, entry)| Some((entry.expires_ms?, key.clone()))).collect();
        due.sort();
        let view = replica.engine.view();
        let range = keys::meta_range(MetaKind::Expiry, replica.shard.spec().shard);
        let mut cursor = view.cursor(ColumnFamily::Meta, range, Direction::Forward);
        let rows_of_index = std::iter::from_fn(|| cursor.next().unwrap());
        let index: Vec<_> = rows_of_index.map(|(key, _)| keys::parse_expiry_key(&key)).collect();
        prop_assert_eq!(&index, &due);
        prop_assert_eq!(replica.state().next_expiry_ms, due.first().map(|(expires_ms, _)| *expires_ms));
        for (key, entry) in &rows {
            let found = replica.shard.get(key).unwrap().entry;
            prop_assert_eq!(
                found.as_ref(), Some(entry).filter(|entry| !entry.is_expired_at(replica.state().logged_time_ms))
            );
        }
    }

    /// Two histories that differ in one value differ in their hash from there on.
    #[test]
    fn rolling_hash_distinguishes_histories(history in history(), at in any::<prop::sample::Index>()) {
        let mut left_fixture = MemFixture::default();
        let mut right_fixture = MemFixture::default();
        let mut left = TestReplica::new(&mut left_fixture);
        let mut right = TestReplica::new(&mut right_fixture);
        let differs_at = at.index(history.len());
        for (number, (commands, step_ms)) in history.into_iter().enumerate() {
            prop_assert_eq!(left.state().rolling_hash == right.state().rolling_hash, number <= differs_at);
            left.time_ms += step_ms;
            right.time_ms += step_ms;
            let write = |operation| {
                Command::Write(WriteCommand { request: None, principal: None, operations: vec![operation] })
            };
            let differing = |value| write(put("differs", value));
            let values = if number == differs_at { ("left", "right") } else { ("same", "same") };
            left.apply([commands.clone(), vec![differing(values.0)]].concat());
            right.apply([commands, vec![differing(values.1)]].concat());
        }
        prop_assert_ne!(left.state().rolling_hash, right.state().rolling_hash);
    }
}

/// The next action of a client or the network.
#[derive(Clone, Debug)]
enum Step {
    /// A client sends its next request, which may be delayed.
    Send { client: usize, arrives: bool },
    /// A copy of an earlier request arrives, with its original ack watermark or, as a retry, the current one.
    Arrive { which: prop::sample::Index, is_retry: bool },
    /// A client stops waiting for its oldest request.
    Acknowledge { client: usize },
    /// Time passes, in hundredths of the window.
    Pass { hundredths: u64 },
    /// Power is lost.
    Crash { flushed: bool },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3usize, any::<bool>()).prop_map(|(client, arrives)| Step::Send { client, arrives }),
        6 => (any::<prop::sample::Index>(), any::<bool>())
            .prop_map(|(which, is_retry)| Step::Arrive { which, is_retry }),
        3 => (0..3usize).prop_map(|client| Step::Acknowledge { client }),
        2 => (0..150u64).prop_map(|hundredths| Step::Pass { hundredths }),
        1 => any::<bool>().prop_map(|flushed| Step::Crash { flushed }),
    ]
}

/// Three clients and every request that they have sent.
#[derive(Default)]
struct Schedule {
    sent: Vec<RequestId>,
    next_sequence: [u64; 3],
    lowest_unanswered: [u64; 3],
    executed: BTreeMap<(u128, u64), Outcome>,
    refused: BTreeMap<(u128, u64), Outcome>,
}

impl Schedule {
    fn deliver(&mut self, replica: &mut TestReplica<'_>, id: RequestId) {
        let name = (id.client, id.sequence);
        let outcome = replica.request(id, vec![increment(&format!("{name:?}"), 1)]);
        match &outcome {
            Outcome::Written { repeated: false, .. } => {
                assert!(!self.refused.contains_key(&name), "{name:?} was refused and executed later");
                assert_eq!(self.executed.insert(name, outcome), None, "{name:?} was executed twice");
            }
            Outcome::Written { applied, repeated: true, results } => {
                let first = Outcome::Written { applied: *applied, repeated: false, results: results.clone() };
                assert_eq!(self.executed.get(&name), Some(&first), "{name:?} must get its original outcome");
            }
            _ => {
                self.refused.insert(name, outcome);
            }
        }
    }

    fn perform(&mut self, replica: &mut TestReplica<'_>, step: Step) {
        match step {
            Step::Send { client, arrives } => {
                let id = replica.id(client as u128, self.next_sequence[client], self.lowest_unanswered[client]);
                self.next_sequence[client] += 1;
                self.sent.push(id);
                if arrives {
                    self.deliver(replica, id);
                    let name = (id.client, id.sequence);
                    assert!(
                        self.executed.contains_key(&name),
                        "{name:?} is new and must be executed: {:?}",
                        self.refused
                    );
                }
            }
            Step::Arrive { which, is_retry } if !self.sent.is_empty() => {
                let mut id = *which.get(&self.sent);
                let watermark = self.lowest_unanswered[id.client as usize];
                if is_retry && id.sequence >= watermark {
                    id.lowest_unanswered = watermark;
                }
                self.deliver(replica, id);
            }
            Step::Arrive { .. } => {}
            Step::Acknowledge { client } => {
                let lowest = &mut self.lowest_unanswered[client];
                *lowest = (*lowest + 1).min(self.next_sequence[client]);
            }
            Step::Pass { hundredths } => replica.time_ms += hundredths * settings().request_window_ms / 100,
            Step::Crash { flushed } => {
                if flushed {
                    replica.engine.flush().unwrap();
                }
                replica.lose_power();
                replica.replay(5);
            }
        }
    }
}

proptest! {
    /// With duplicated, reordered and delayed requests, no id is executed twice and a refused id is never executed.
    #[test]
    fn no_schedule_executes_an_id_twice(
        steps in proptest::collection::vec(step(), 1..120), request_outcomes_max in 1..5u32
    ) {
        let mut fixture = MemFixture::default();
        let mut replica = TestReplica::with_settings(&mut fixture, Settings { request_outcomes_max, ..settings() });
        let mut schedule = Schedule::default();
        for step in steps {
            schedule.perform(&mut replica, step);
        }
        for id in &schedule.sent {
            let name = (id.client, id.sequence);
            let expected = schedule.executed.contains_key(&name).then_some("1");
            let value = replica.value(&format!("{name:?}"));
            prop_assert_eq!(value.as_deref(), expected);
        }
    }
}

#[test]
#[should_panic(expected = "first command must be")]
fn write_before_the_first_configure_panics() {
    let mut fixture = MemFixture::default();
    TestReplica::empty(&mut fixture).write(vec![put("a", "1")]);
}

#[test]
#[should_panic(expected = "applied once and in order")]
fn an_entry_is_not_applied_twice() {
    let mut fixture = MemFixture::default();
    let mut replica = TestReplica::new(&mut fixture);
    let entry = replica.log(vec![]);
    replica.shard.apply(std::slice::from_ref(&entry)).unwrap();
    let _ = replica.shard.apply(&[entry]);
}

/// A key that keeps expiring and is rewritten by the same entry that advances the time is never absent to a reader, and
/// one command's writes are seen together.
#[test]
fn concurrent_readers_see_only_committed_states() {
    let mut fixture = MemFixture::default();
    let mut replica = TestReplica::new(&mut fixture);
    replica.write_ok(vec![put_ttl("a", "0", 1), put_ttl("b", "0", 1)]);
    let shard = replica.shard.clone();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                assert!(shard.get(b"a").unwrap().entry.is_some(), "read a state between expiry and rewrite");
                let mut scan = shard.scan(super::ScanRange::default()).unwrap();
                let rows = scan.next(usize::MAX, usize::MAX).unwrap();
                assert_eq!(rows.len(), 2);
                assert_eq!(rows[0].entry.value, rows[1].entry.value);
            }
        });
        for number in 0..3_000 {
            replica.time_ms += 10;
            let value = number.to_string();
            replica.write_ok(vec![put_ttl("a", &value, 1), put_ttl("b", &value, 1)]);
        }
        is_done.store(true, Ordering::SeqCst);
    });
}
