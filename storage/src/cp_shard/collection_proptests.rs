//! Random histories of collections and strings in a shard whose bound changes, with aborts, crashes and snapshots.
//!
//! After every step each root has exactly its pages and the counts equal a recount. At the end every kept moment has
//! whole collections, a replica with other batches is identical, and emptying the shard leaves no page.

use super::{
    CpShard, Row, ScanRange,
    suite::{
        SPEC, TestReplica,
        bounds::put_ttl_if,
        collections::{audit, commit_command, ids_of, page, paged, small, step, stored_rows},
        contents_of, delete,
        eviction::all_victims,
        history::{keeping, scan_all, transfer},
        increment, put, put_ttl,
        tests::MemFixture,
    },
};
use crate::{
    bounds::{BoundSettings, EvictionRule},
    command::{Command, Condition, Operation, Outcome, Settings, WriteCommand},
    engine::mem::MemDisk,
    history::Moment,
    pages::{CollectionPut, PageCounts, PageRead},
    txn::{Commit, Key, Step, Table, TxnCommand, TxnId, TxnOutcome},
};
use kvorum_api::{ShardId, Stamp, Version, collection::PageId};
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Write {
    Plain(Operation),
    /// Replaces some pages of the key's generation, or starts one.
    Edit {
        key: String,
        removed: usize,
        added: usize,
        is_new: bool,
        ttl_ms: Option<u64>,
    },
    Small(String),
    Touch(String),
}

#[derive(Clone, Debug)]
enum Action {
    Write(Vec<Operation>),
    Commit(Vec<Write>),
    Prepare(Vec<Write>),
    Resolve {
        is_commit: bool,
    },
    Pass {
        ms: u64,
        expires: bool,
    },
    Bound(u64, EvictionRule),
    /// The rows whose bits are set, evictable or not.
    Evict(u8),
    LosePower {
        is_flushed: bool,
    },
    Install,
}

fn key() -> impl Strategy<Value = String> {
    (0..8u8).prop_map(|number| format!("k{number}"))
}

fn operation() -> impl Strategy<Value = Operation> {
    let condition = prop_oneof![Just(Condition::Absent), Just(Condition::Present)];
    prop_oneof![
        1 => (key(), 0..90usize).prop_map(|(key, length)| put(&key, &"1".repeat(length))),
        3 => (key(), 0..90usize, 1..80u64).prop_map(|(key, length, ttl_ms)| put_ttl(&key, &"1".repeat(length), ttl_ms)),
        1 => (key(), 1..80u64, condition).prop_map(|(key, ttl_ms, condition)| put_ttl_if(&key, "1", ttl_ms, condition)),
        1 => key().prop_map(|key| delete(&key)),
        1 => key().prop_map(|key| increment(&key, 9)),
    ]
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let edit = (key(), 0..3usize, 1..3usize, prop::bool::weighted(0.2), prop::option::of(1..80u64));
    let write = prop_oneof![
        2 => operation().prop_map(Write::Plain),
        8 => edit.prop_map(|(key, removed, added, is_new, ttl_ms)| Write::Edit { key, removed, added, is_new, ttl_ms }),
        1 => key().prop_map(Write::Small),
        1 => key().prop_map(Write::Touch),
    ];
    prop::collection::vec(write, 1..5)
}

fn action() -> impl Strategy<Value = Action> {
    let bytes_max = prop_oneof![1 => Just(0), 4 => 300..1_500u64];
    let policy = prop_oneof![Just(EvictionRule::Safe), prop::sample::select(EvictionRule::ALL)];
    prop_oneof![
        5 => prop::collection::vec(operation(), 1..3).prop_map(Action::Write),
        6 => writes().prop_map(Action::Commit),
        2 => writes().prop_map(Action::Prepare),
        3 => prop::bool::weighted(0.7).prop_map(|is_commit| Action::Resolve { is_commit }),
        3 => (0..25u64, any::<bool>()).prop_map(|(ms, expires)| Action::Pass { ms, expires }),
        2 => (bytes_max, policy).prop_map(|(bytes_max, policy)| Action::Bound(bytes_max, policy)),
        2 => prop_oneof![Just(0), any::<u8>()].prop_map(Action::Evict),
        1 => any::<bool>().prop_map(|is_flushed| Action::LosePower { is_flushed }),
        1 => Just(Action::Install),
    ]
}

struct Run<'a> {
    replica: TestReplica<'a>,
    /// The last page id or generation that was used.
    last_number: u64,
    /// With the stamps above which they commit.
    prepared: Vec<(TxnId, Stamp)>,
    /// Those that were prepared without a bound, and so have reserved nothing.
    unreserved: Vec<TxnId>,
}

impl Run<'_> {
    /// Builds the steps as a writer would, each from the state that the earlier ones leave.
    fn steps(&mut self, writes: Vec<Write>) -> Vec<Step> {
        let time_ms = self.replica.time_ms;
        let mut trees: BTreeMap<Vec<u8>, (u64, Vec<PageId>)> = BTreeMap::new();
        for Row { key, entry } in stored_rows(&self.replica.shard) {
            if let Some(generation) = entry.generation().filter(|_| !entry.is_expired_at(time_ms)) {
                trees.insert(key.to_vec(), (generation, ids_of(&entry)));
            }
        }
        let mut steps = Vec::new();
        for write in writes {
            steps.push(match write {
                Write::Plain(operation) => {
                    trees.remove(&operation.key()[..]);
                    Step::Write(Table::Data, operation)
                }
                Write::Small(key) => {
                    trees.remove(key.as_bytes());
                    step(small(&key, "{}"))
                }
                Write::Touch(key) => Step::Touch(Key(Table::Data, key.into())),
                Write::Edit { key, removed, added, is_new, ttl_ms } => {
                    let found = trees.remove(key.as_bytes()).filter(|_| !is_new);
                    let (generation, before) = found.unwrap_or((self.last_number, Vec::new()));
                    let mut after: Vec<PageId> = before.iter().skip(removed).copied().collect();
                    after.extend((self.last_number + 1..).take(added));
                    self.last_number += added as u64;
                    let put = CollectionPut { ttl_ms, ..paged(&key, generation, &before, &after) };
                    trees.insert(key.into(), (generation, after));
                    step(put)
                }
            });
        }
        steps
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let before = self.replica.state();
        let rows = stored_rows(&self.replica.shard);
        let outcome = self.replica.apply(vec![command]).remove(0);
        if outcome == Outcome::OutOfMemory {
            assert_eq!(stored_rows(&self.replica.shard), rows);
        }
        let changes = self.replica.changes(before.change_next_seq);
        for change in changes.iter().filter(|change| change.evicted.is_some()) {
            let old = change.old.as_ref().expect("the shard keeps old images");
            let is_allowed = match before.bound_settings().eviction {
                EvictionRule::Safe | EvictionRule::SafeWithImplied => !old.is_protected && old.expires_ms.is_some(),
                EvictionRule::VolatileLru | EvictionRule::VolatileTtl => old.expires_ms.is_some(),
                other => other == EvictionRule::AllKeysLru,
            };
            assert!(is_allowed, "{change:?}");
            assert_eq!(changes.iter().filter(|other| other.key == change.key).count(), 1, "it evicted its own write");
        }
        outcome
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Write(operations) => {
                self.apply(Command::Write(WriteCommand { request: None, principal: None, operations }));
            }
            Action::Commit(writes) => {
                let steps = self.steps(writes);
                self.apply(Command::Txn(commit_command(&self.replica, steps).into()));
            }
            Action::Prepare(writes) => {
                let steps = self.steps(writes);
                let TxnCommand::Commit(Commit { id, part, .. }) = commit_command(&self.replica, steps) else { return };
                let prepare = TxnCommand::Prepare { id, primary: ShardId(99), part };
                if let Outcome::Txn(outcome) = self.apply(Command::Txn(prepare.into()))
                    && let TxnOutcome::Prepared { stamp, verdict: Ok(_) } = *outcome
                {
                    self.prepared.push((id, stamp));
                    if self.replica.state().usage.is_none() {
                        self.unreserved.push(id);
                    }
                }
            }
            Action::Resolve { is_commit } => {
                let Some((id, stamp)) = self.prepared.pop() else { return };
                let commit = is_commit.then_some(Version { stamp: stamp.next(), ..id.0 });
                self.apply(Command::Txn(TxnCommand::Resolve { id, commit }.into()));
            }
            Action::Pass { ms, expires } => {
                self.replica.time_ms += ms;
                if expires {
                    self.apply(Command::Maintain { up_to_ms: self.replica.time_ms });
                }
            }
            Action::Evict(bits) => {
                let mut victims = all_victims(&self.replica);
                victims.retain(|victim| bits & (1 << (victim.key[1] - b'0')) != 0);
                self.apply(Command::Evict(victims));
            }
            Action::Bound(bytes_max, eviction) => {
                let bounds = BoundSettings { bytes_max, default_ttl_ms: bytes_max % 2 * 70, changed_ms: 1, eviction };
                self.apply(Command::Configure(Settings { bounds, ..keeping(60_000) }));
            }
            Action::LosePower { is_flushed } => {
                let contents = self.replica.contents();
                if is_flushed {
                    self.replica.engine.flush().expect("the engine works");
                }
                self.replica.lose_power();
                self.replica.replay(7);
                assert_eq!(self.replica.contents(), contents);
            }
            Action::Install => {
                let other = CpShard::open(MemDisk::new().open(), SPEC).expect("the engine works");
                transfer(&self.replica.shard, &other);
                transfer(&other, &self.replica.shard);
            }
        }
    }

    /// The bytes that are stored or reserved beyond the bound.
    fn excess(&self) -> u64 {
        let state = self.replica.state();
        let Some(usage) = &state.usage else { return 0 };
        let reserved_bytes = self.replica.shard.txns.read().reserved_bytes;
        (usage.bytes + reserved_bytes).saturating_sub(state.bound_settings().bytes_max)
    }
}

fn check_moment(shard: &CpShard, stamp: Stamp) {
    let past = shard.read_at(Moment { stamp, hold: None }).expect("the engine works").expect("the moment is kept");
    for Row { key, entry } in scan_all(&past, &ScanRange::default(), 10) {
        let Some(generation) = entry.generation() else { continue };
        let read = PageRead { key, generation, ids: ids_of(&entry), bytes_max: u32::MAX };
        let expected: Vec<_> = read.ids.iter().map(|id| Some(page(*id))).collect();
        assert_eq!(past.read_pages(&read).expect("the engine works"), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_page_is_lost_or_left_and_the_bound_holds(actions in prop::collection::vec(action(), 1..60)) {
        let mut fixture = MemFixture::default();
        let replica = TestReplica::with_settings(&mut fixture, keeping(60_000));
        let mut run = Run { replica, last_number: 0, prepared: Vec::new(), unreserved: Vec::new() };
        let mut stamps = Vec::new();
        for action in actions {
            let excess = run.excess();
            // No collection here grows by losing elements.
            let may_exceed = match action {
                Action::Resolve { .. } => run.prepared.last().is_some_and(|(id, _)| run.unreserved.contains(id)),
                _ => matches!(action, Action::Bound(..)),
            };
            run.act(action);
            audit(&run.replica.shard);
            prop_assert!(may_exceed || run.excess() <= excess);
            stamps.push(run.replica.state().last_version.stamp);
        }
        while !run.prepared.is_empty() {
            run.act(Action::Resolve { is_commit: true });
        }

        let policy = run.replica.state().bound_settings().eviction;
        run.act(Action::Bound(1, policy));
        run.act(Action::Evict(0));
        run.act(Action::Pass { ms: 0, expires: true });
        let usage = run.replica.state().usage.unwrap();
        for row in stored_rows(&run.replica.shard) {
            let is_candidate = row.entry.expires_ms.is_some() && usage.is_evictable(policy, &row.entry);
            prop_assert!(!is_candidate, "the candidates have missed {:?}", row);
        }
        run.act(Action::Write((0..8).map(|number| delete(&format!("k{number}"))).collect()));
        run.act(Action::Pass { ms: 0, expires: true });
        prop_assert_eq!(audit(&run.replica.shard), PageCounts::default());
        prop_assert_eq!(run.replica.state().usage.unwrap().bytes, 0);
        prop_assert_eq!(run.replica.state().has_cleanup(), false);

        let other = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
        other.apply(&run.replica.log).unwrap();
        prop_assert_eq!(contents_of(&other), run.replica.contents());
        for stamp in stamps {
            check_moment(&run.replica.shard, stamp);
        }
    }
}
