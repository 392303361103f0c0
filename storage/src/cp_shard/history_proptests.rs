//! Property test of reads in the past against a model that keeps every version.
//!
//! ```text
//!   actions ─▶ leader: one entry at a time ─▶ log ─▶ follower: batches, power losses, sweeps, Raft snapshots
//!          └─▶ model: stamp and key ─▶ value
//! ```
//!
//! The model has no removal of expired rows, no floor and no undo rows.

use super::{
    CpShard, ScanRange,
    suite::{
        Fixture, TestReplica, delete,
        history::{keeping, scan_all, transfer},
        put, put_ttl, settings,
        tests::MemFixture,
    },
};
use crate::{
    cipher::tests::Runs,
    command::{Command, Operation, Outcome, Settings},
    engine::{Buffer, BufferOptions, ColumnFamily, Direction, Encrypted, Engine, KeyRange, mem::MemDisk},
    history::{FloorCause, HistoryCommand, HistoryRefusal, HistorySettings, HoldName, Moment},
    txn::{Footprint, Part, Step, Table, TxnCommand, TxnId, TxnOutcome},
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ShardId, Stamp, Version};
use proptest::prelude::*;
use std::{collections::BTreeMap, sync::Arc};

/// Ascending, and with the bytes that escaping treats specially.
const KEYS: [&str; 4] = ["a", "a\0", "a\0\u{1}", "b"];

/// A write buffer and row cache over encrypted values.
#[derive(Default)]
struct LayeredFixture {
    disk: MemDisk,
    runs: Runs,
}

impl Fixture for LayeredFixture {
    fn restart(&mut self) -> Arc<dyn Engine> {
        self.disk.lose_power();
        let encrypted = Encrypted::<Arc<dyn Engine>>::new(self.disk.open(), self.runs.start());
        Arc::new(Buffer::inline(Arc::new(encrypted), BufferOptions { memtable_bytes: 2_000, row_bytes: 1 << 16 }))
    }
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    Put,
    PutWithTtl(u64),
    Delete,
}

#[derive(Clone, Debug)]
enum Action {
    Write(Vec<(usize, Edit)>),
    Prepare(Vec<(usize, Edit)>),
    /// Commits a prepared transaction, this far above its prepare stamp, or aborts it.
    Resolve(prop::sample::Index, Option<u64>),
    Expire,
    Configure(HistorySettings),
    Keep {
        hold: Option<u64>,
        keep_ms: u64,
    },
    Release(u64),
}

#[derive(Clone, Copy, Debug)]
enum FollowerAction {
    Nothing,
    Replay(usize),
    Flush,
    LosePower,
    Sweep,
    Install,
}

fn action() -> impl Strategy<Value = Action> {
    let edit = prop_oneof![3 => Just(Edit::Put), 2 => (1..60u64).prop_map(Edit::PutWithTtl), 2 => Just(Edit::Delete)];
    let edits = prop::collection::vec((0..KEYS.len(), edit), 1..4);
    let without_ttl = prop::collection::vec((0..KEYS.len(), prop_oneof![Just(Edit::Put), Just(Edit::Delete)]), 1..3);
    let above = prop::option::weighted(0.9, prop_oneof![1..4u64, Just(20 << 16)]);
    let history = (prop::sample::select(vec![0, 100, 9_000]), prop::sample::select(vec![0, 0, 1_500]));
    let history = history.prop_map(|(keep_ms, bytes_max)| HistorySettings { keep_ms, bytes_max, changed_ms: 0 });
    prop_oneof![
        12 => edits.prop_map(Action::Write),
        3 => without_ttl.prop_map(Action::Prepare),
        4 => (any::<prop::sample::Index>(), above).prop_map(|(which, above)| Action::Resolve(which, above)),
        3 => Just(Action::Expire),
        1 => history.prop_map(Action::Configure),
        2 => (prop::option::of(0..3u64), 1..300u64).prop_map(|(hold, keep_ms)| Action::Keep { hold, keep_ms }),
        1 => (0..3u64).prop_map(Action::Release),
    ]
}

fn follower_action() -> impl Strategy<Value = FollowerAction> {
    prop_oneof![
        8 => Just(FollowerAction::Nothing),
        3 => (1..9usize).prop_map(FollowerAction::Replay),
        1 => Just(FollowerAction::Flush),
        1 => Just(FollowerAction::LosePower),
        2 => Just(FollowerAction::Sweep),
        1 => Just(FollowerAction::Install),
    ]
}

/// A value and when it expires.
type Value = (Bytes, Option<u64>);

#[derive(Default)]
struct Model {
    versions: BTreeMap<(Bytes, Stamp), Option<Value>>,
    /// With their prepare stamps and writes.
    prepared: Vec<(TxnId, Stamp, Vec<Operation>)>,
    /// The moments that holds promise, with their deadlines.
    promises: Vec<(Moment, u64)>,
    /// The first answer at each stamp.
    answers: BTreeMap<Stamp, Vec<(Bytes, Value)>>,
}

impl Model {
    fn write(&mut self, operations: &[Operation], stamp: Stamp, time_ms: u64) {
        for operation in operations {
            let value = match operation {
                Operation::Put { value, ttl_ms, .. } => Some((value.clone(), ttl_ms.map(|ttl_ms| time_ms + ttl_ms))),
                _ => None,
            };
            self.versions.insert((operation.key().clone(), stamp), value);
        }
    }

    fn rows_at(&self, stamp: Stamp) -> Vec<(Bytes, Value)> {
        let row = |key: Bytes| {
            let (_, value) = self.versions.range((key.clone(), Stamp(0))..=(key.clone(), stamp)).next_back()?;
            Some((key, value.clone().filter(|(_, expires_ms)| expires_ms.is_none_or(|at_ms| at_ms > stamp.ms()))?))
        };
        KEYS.into_iter().map(Bytes::from).filter_map(row).collect()
    }

    fn act(&mut self, leader: &mut TestReplica<'_>, action: Action) {
        match action {
            Action::Write(edits) => {
                let operations = operations_of(leader, &edits);
                if let Outcome::Written { results, .. } = leader.write(operations.clone())
                    && let Some(version) = results.iter().filter_map(|result| result.version).max()
                {
                    self.write(&operations, version.stamp, leader.state().logged_time_ms);
                }
            }
            Action::Prepare(edits) => {
                let operations = operations_of(leader, &edits);
                let id = TxnId(Version { stamp: Stamp(leader.log.len() as u64), ..Version::default() });
                let steps = operations.iter().map(|operation| (0, Step::Write(Table::Data, operation.clone())));
                let part = Part { steps: steps.collect(), ..Part::default() };
                let command = TxnCommand::Prepare { id, primary: ShardId(99), part };
                if let TxnOutcome::Prepared { stamp, .. } = run(leader, command) {
                    self.prepared.push((id, stamp, operations));
                }
            }
            Action::Resolve(..) if self.prepared.is_empty() => {}
            Action::Resolve(which, above) => {
                let (id, stamp, operations) = self.prepared.remove(which.index(self.prepared.len()));
                let commit = above.map(|above| Version { stamp: Stamp(stamp.0 + above), ..id.0 });
                run(leader, TxnCommand::Resolve { id, commit });
                if let Some(version) = commit {
                    self.write(&operations, version.stamp, 0);
                }
            }
            Action::Expire => drop(leader.apply(vec![Command::Maintain { up_to_ms: leader.time_ms }])),
            Action::Configure(history) => {
                drop(leader.apply(vec![Command::Configure(Settings { history, ..settings() })]))
            }
            Action::Keep { hold, keep_ms } => {
                let name = hold.map(|id| HoldName { id, owner: None, keyspaces: Vec::new() });
                let outcome = run(leader, Command::History(HistoryCommand::Keep { at: None, keep_ms, name }));
                let TxnOutcome::History(Ok(grant)) = outcome else { panic!("{outcome:?}") };
                self.promises.push((Moment { stamp: grant.stamp, hold }, leader.state().logged_time_ms + keep_ms));
            }
            Action::Release(hold) => {
                run(leader, Command::History(HistoryCommand::Release { hold, owner: None }));
                self.promises.retain(|(moment, _)| moment.hold != Some(hold));
            }
        }
    }

    /// Compares the stamps around every version, and those that are held.
    fn check(&mut self, shard: &CpShard) {
        let state = shard.state();
        let mut stamps: Vec<_> = self.versions.keys().flat_map(|(_, stamp)| [Stamp(stamp.0 - 1), *stamp]).collect();
        stamps.push(state.last_version.stamp);
        stamps.extend(self.answers.keys());
        stamps.sort_unstable();
        stamps.dedup();
        for stamp in stamps {
            let is_kept = state.history.as_ref().is_some_and(|history| history.floor() <= stamp);
            let past = shard.read_at(Moment { stamp, hold: None }).unwrap();
            assert_eq!(past.is_ok(), is_kept && stamp <= state.last_version.stamp, "{stamp}");
            let Ok(past) = past else { continue };
            if !shard.blockers_at(&Footprint::of_scan(PlacementRange::all()), stamp).is_empty() {
                continue;
            }
            let expected = self.rows_at(stamp);
            let rows = scan_all(&past, &ScanRange::default(), 2);
            let found =
                rows.iter().map(|row| (row.key.clone(), (row.entry.value.clone().unwrap(), row.entry.expires_ms)));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{stamp}");
            assert_eq!(self.answers.entry(stamp).or_insert(expected.clone()), &expected, "{stamp}");
            let reversed = scan_all(&past, &ScanRange { reverse: true, ..ScanRange::default() }, 9);
            assert!(reversed.iter().rev().eq(&rows), "{stamp}");
            let got = KEYS.into_iter().filter_map(|key| past.get(key.as_bytes()).unwrap());
            assert!(got.eq(rows.into_iter().map(|row| row.entry)), "{stamp}");
        }
    }

    fn check_promises(&self, leader: &CpShard) {
        let state = leader.state();
        for (moment, _) in self.promises.iter().filter(|(_, expires_ms)| *expires_ms > state.logged_time_ms) {
            let checked = state.check_moment(*moment);
            let is_cut = matches!(checked, Err(HistoryRefusal::BelowFloor { cause: FloorCause::Bytes, .. }));
            assert!(checked.is_ok() || is_cut, "{moment:?}: {checked:?}");
        }
    }
}

fn operations_of(leader: &TestReplica<'_>, edits: &[(usize, Edit)]) -> Vec<Operation> {
    let operation = |(at, &(key, edit)): (usize, &(usize, Edit))| {
        let value = format!("{}.{at}", leader.log.len());
        match edit {
            Edit::Put => put(KEYS[key], &value),
            Edit::PutWithTtl(ttl_ms) => put_ttl(KEYS[key], &value, ttl_ms),
            Edit::Delete => delete(KEYS[key]),
        }
    };
    edits.iter().enumerate().map(operation).collect()
}

fn run(leader: &mut TestReplica<'_>, command: impl Into<Command>) -> TxnOutcome {
    match leader.apply(vec![command.into()]).remove(0) {
        Outcome::Txn(outcome) => *outcome,
        other => panic!("{other:?}"),
    }
}

/// The undo rows that are left after a full sweep.
fn swept_history(replica: &TestReplica<'_>) -> Vec<(Bytes, Bytes)> {
    while replica.shard.sweep_history().unwrap() {}
    let mut cursor = replica.engine.view().cursor(ColumnFamily::History, KeyRange::all(), Direction::Forward);
    std::iter::from_fn(|| cursor.next().unwrap()).collect()
}

proptest! {
    #[test]
    fn reads_in_the_past_agree_with_a_model_on_every_replica(
        starts_recording: bool,
        steps in prop::collection::vec((action(), -10..25i64, follower_action()), 1..60),
    ) {
        let mut leader_fixture = MemFixture::default();
        let mut follower_fixture = LayeredFixture::default();
        let mut leader = TestReplica::with_settings(&mut leader_fixture, keeping(9_000 * u64::from(starts_recording)));
        let mut follower = TestReplica::empty(&mut follower_fixture);
        let mut model = Model::default();
        for (action, step_ms, follower_action) in steps {
            leader.time_ms = leader.time_ms.saturating_add_signed(step_ms);
            model.act(&mut leader, action);
            model.check_promises(&leader.shard);
            follower.log.extend_from_slice(&leader.log[follower.log.len()..]);
            match follower_action {
                FollowerAction::Nothing => {}
                FollowerAction::Replay(batch_size) => follower.replay(batch_size),
                FollowerAction::Flush => follower.engine.flush().unwrap(),
                FollowerAction::LosePower => follower.lose_power(),
                FollowerAction::Install => transfer(&leader.shard, &follower.shard),
                FollowerAction::Sweep => {
                    follower.shard.sweep_history().unwrap();
                    model.check(&follower.shard);
                }
            }
        }
        follower.replay(4);
        prop_assert_eq!(follower.contents(), leader.contents());
        model.check(&leader.shard);
        prop_assert_eq!(swept_history(&follower), swept_history(&leader));
        model.check(&follower.shard);
        leader.time_ms += 60_000;
        leader.apply(Vec::new());
        prop_assert_eq!(swept_history(&leader), []);
    }
}
