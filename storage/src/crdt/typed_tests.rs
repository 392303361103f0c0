//! Model test of the rule `typed`: replicas that merge, expire and collect read the same as a model that does not.
//!
//! The model has no cells, reset records or contexts. Each put, increment and expiry is an effect of its own, and a
//! write names the effects that it removes. A replica's value follows from the set of writes that it has received.

use super::{CrdtFailure, CrdtOp, CrdtState, CrdtWrite, ExpiryChange, FIRST_CRDT_WATERMARK, TypedValue};
use crate::{ap_shard::DurableMarks, entry::Entry};
use bytes::Bytes;
use kvorum_api::{
    Actor, Dot, MergeRule, NodeId, Stamp, StartCount, Version,
    collection::Kind,
    decimal::ONE,
    frame::edit::{Action, Edit, Step as EditStep},
};
use kvorum_collections::{Collection, Element, NoPages};
use proptest::{prelude::*, sample::Index};
use std::collections::{BTreeMap, BTreeSet};

const REPLICAS: usize = 3;
const KINDS: [Option<Kind>; 4] = [None, Some(Kind::Hash), Some(Kind::Set), Some(Kind::SortedSet)];

#[derive(Clone, Copy, Debug)]
enum Change {
    Put(i64),
    Add(i64),
    Remove,
    Replace(i64),
    Delete,
    /// With a time to live.
    Touch(Option<u64>),
}

#[derive(Clone, Copy, Debug)]
struct Command {
    /// Added to the case's own, as an index into [`KINDS`].
    kind: usize,
    name: u8,
    change: Change,
}

#[derive(Clone, Debug)]
enum Step {
    /// One round of a coordinator.
    Write(usize, Vec<Command>),
    Send(usize),
    Deliver(Index, usize),
    Restart(usize),
    /// The next step of a GC round.
    Round,
    /// A replica adopts the CRDT watermark, and sweeps if the flag is set.
    Adopt(usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let change = prop_oneof![
        3 => (0i64..9).prop_map(Change::Put),
        6 => (-3i64..9).prop_map(Change::Add),
        3 => Just(Change::Remove),
        1 => (0i64..9).prop_map(Change::Replace),
        1 => Just(Change::Delete),
        3 => proptest::option::weighted(0.8, 1u64..12).prop_map(Change::Touch),
    ];
    let command = (prop_oneof![12 => Just(0), 1 => 1usize..4], 0u8..2, change);
    let commands =
        proptest::collection::vec(command.prop_map(|(kind, name, change)| Command { kind, name, change }), 1..4);
    prop_oneof![
        5 => (0..REPLICAS, commands).prop_map(|(at, commands)| Step::Write(at, commands)),
        1 => (0..REPLICAS).prop_map(Step::Send),
        5 => (any::<Index>(), 0..REPLICAS).prop_map(|(which, at)| Step::Deliver(which, at)),
        1 => (0..REPLICAS).prop_map(Step::Restart),
        4 => Just(Step::Round),
        4 => (0..REPLICAS, prop::bool::weighted(0.8)).prop_map(|(at, sweeps)| Step::Adopt(at, sweeps)),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Effect {
    Put(Option<Kind>, u8, i64),
    Add(Option<Kind>, u8, i64),
    /// `u64::MAX` is never.
    Expiry(u64),
}

impl Effect {
    fn slot(self) -> Option<(Option<Kind>, u8)> {
        match self {
            Effect::Put(kind, name, _) | Effect::Add(kind, name, _) => Some((kind, name)),
            Effect::Expiry(_) => None,
        }
    }
}

/// The effects that a replica has received, and those of them that were removed. Later effects have higher numbers.
#[derive(Clone, Debug, Default)]
struct Knowledge {
    effects: BTreeMap<usize, Effect>,
    removed: BTreeSet<usize>,
    /// The times of the writes.
    writes: BTreeSet<u64>,
}

impl Knowledge {
    fn live(&self) -> impl DoubleEndedIterator<Item = Effect> {
        self.effects.iter().filter(|(number, _)| !self.removed.contains(number)).map(|(_, effect)| *effect)
    }

    fn remove(&mut self, is_chosen: impl Fn(Effect) -> bool) {
        self.removed.extend(self.effects.iter().filter(|(_, effect)| is_chosen(**effect)).map(|(number, _)| *number));
    }

    /// The type and the numbers by name; `None` if the key is absent at that time.
    fn read(&self, time_ms: u64) -> Option<(Option<Kind>, BTreeMap<u8, i64>)> {
        let expiries = self.live().filter_map(|effect| if let Effect::Expiry(ms) = effect { Some(ms) } else { None });
        if expiries.max().is_some_and(|latest| latest <= time_ms) {
            return None;
        }
        let (kind, _) = self.live().rev().find_map(Effect::slot)?;
        let mut numbers = BTreeMap::new();
        for effect in self.live() {
            if let Effect::Put(of, name, number) = effect
                && of == kind
            {
                numbers.insert(name, number);
            }
        }
        for effect in self.live() {
            if let Effect::Add(of, name, amount) = effect
                && of == kind
            {
                *numbers.entry(name).or_default() += amount;
            }
        }
        Some((kind, numbers))
    }
}

#[derive(Clone, Debug, Default)]
struct Contents {
    entry: Option<Entry>,
    knowledge: Knowledge,
}

#[derive(Debug, Default)]
struct Replica {
    contents: Contents,
    marks: DurableMarks,
    restarts: u64,
    last_dot: u64,
}

#[derive(Clone, Copy, Debug, Default)]
enum Round {
    #[default]
    Idle,
    First,
    /// It needs the writes up to this time.
    Second(u64),
}

#[derive(Debug, Default)]
struct Model {
    kind: usize,
    now_ms: u64,
    effect_count: usize,
    replicas: [Replica; REPLICAS],
    messages: Vec<Contents>,
    /// Each write as its coordinator sent it, by its time.
    writes: Vec<(u64, Contents)>,
    round: Round,
    fence_ms: u64,
    crdt_watermark: Stamp,
}

fn edit_of(kind: Option<Kind>, name: u8, change: Change) -> Edit {
    let name = if kind.is_some() { Bytes::from(vec![name]) } else { Bytes::new() };
    let action = match (kind, change) {
        (Some(Kind::SortedSet), Change::Add(amount)) => Action::AddScore(amount as f64),
        (Some(Kind::SortedSet), Change::Put(score) | Change::Replace(score)) => Action::PutScore(score as f64),
        (Some(Kind::Set), Change::Put(_) | Change::Replace(_)) => Action::Put(Bytes::new()),
        (_, Change::Put(number) | Change::Replace(number)) => Action::Put(number.to_string().into()),
        (_, Change::Add(amount)) => Action::Add(i128::from(amount) * ONE),
        (_, Change::Remove | Change::Delete | Change::Touch(_)) => Action::Remove,
    };
    let edit = Edit {
        kind,
        replaces: matches!(change, Change::Replace(_)),
        steps: vec![EditStep { name, action }],
        ..Edit::default()
    };
    Edit::decode(edit.encode()).unwrap()
}

impl Model {
    /// Applies a command to a state and to the model, and compares their outcomes.
    fn run(&mut self, command: Command, mut write: CrdtWrite, state: &mut CrdtState, known: &mut Knowledge) {
        let kind = KINDS[(self.kind + command.kind) % KINDS.len()];
        let name = if kind.is_some() { command.name } else { 0 };
        let change = match (kind, command.change) {
            (None, Change::Remove) => Change::Delete,
            (Some(Kind::Set), Change::Put(_) | Change::Add(_)) => Change::Put(0),
            (Some(Kind::Set), Change::Replace(_)) => Change::Replace(0),
            (_, change) => change,
        };
        let operation = match change {
            Change::Delete => CrdtOp::Clear,
            Change::Touch(ttl_ms) => {
                write.time_ms = self.fence_ms;
                write.expiry = ExpiryChange::Set(ttl_ms.map(|ttl_ms| self.now_ms + ttl_ms));
                CrdtOp::Touch
            }
            Change::Add(amount) if kind.is_none() => CrdtOp::Increment(amount),
            _ => CrdtOp::Edit(edit_of(kind, name, change)),
        };
        let found = known.read(write.time_ms);
        let failure = match (&found, change) {
            (None, Change::Touch(_)) => Some(CrdtFailure::Absent),
            (Some((held, _)), Change::Put(_) | Change::Add(_) | Change::Remove) if *held != kind => {
                Some(CrdtFailure::WrongType)
            }
            _ => None,
        };
        assert_eq!(state.change(write, operation).err(), failure, "{command:?}");
        if failure.is_some() {
            return;
        }
        let mut effects = Vec::new();
        match &found {
            Some((held, _)) => known.remove(|effect| effect.slot().is_some_and(|(of, _)| of != *held)),
            None => known.remove(|_| true),
        }
        match change {
            Change::Delete => known.remove(|_| true),
            Change::Replace(_) => known.remove(|effect| effect.slot().is_some()),
            Change::Put(_) | Change::Remove => known.remove(|effect| effect.slot() == Some((kind, name))),
            Change::Add(amount) => effects.push(Effect::Add(kind, name, amount)),
            Change::Touch(ttl_ms) => {
                known.remove(|effect| effect.slot().is_none());
                effects.push(Effect::Expiry(ttl_ms.map_or(u64::MAX, |ttl_ms| self.now_ms + ttl_ms)));
            }
        }
        if let Change::Put(number) | Change::Replace(number) = change {
            effects.push(Effect::Put(kind, name, number));
        }
        if found.is_none() && !effects.is_empty() {
            effects.push(Effect::Expiry(u64::MAX));
        }
        for effect in effects {
            self.effect_count += 1;
            known.effects.insert(self.effect_count, effect);
        }
    }

    fn write(&mut self, at: usize, commands: &[Command]) {
        let Replica { contents, marks, restarts, last_dot } = &self.replicas[at];
        let actor = Actor { node: NodeId(at as u64 + 1), start: StartCount(restarts + 1) };
        let write = CrdtWrite {
            rule: MergeRule::Typed,
            dot: Dot { actor, number: last_dot + 1 },
            stamp: Stamp::from_ms(self.now_ms),
            time_ms: self.now_ms,
            expiry: ExpiryChange::AtStart(None),
            crdt_watermark: marks.crdt_watermark,
        };
        let mut state = CrdtState::for_write(contents.entry.as_ref().and_then(Entry::crdt), marks.crdt_watermark);
        let mut knowledge = contents.knowledge.clone();
        for command in commands {
            self.run(*command, write, &mut state, &mut knowledge);
        }
        if !state.context().has(write.dot) {
            return;
        }
        let entry = Entry::from_crdt(write.rule, Version { stamp: write.stamp, actor }, write.dot.number, &state);
        assert_eq!(Entry::decode(entry.encode()).unwrap().crdt(), Some(state));
        knowledge.writes.insert(self.now_ms);
        let written = Contents { entry: Some(entry), knowledge };
        self.replicas[at].last_dot = write.dot.number;
        self.writes.push((self.now_ms, written.clone()));
        self.messages.push(written.clone());
        self.deliver(at, written);
    }

    fn deliver(&mut self, at: usize, message: Contents) {
        let Replica { contents, marks, .. } = &mut self.replicas[at];
        let Some(entry) = message.entry else { return };
        contents.entry = match contents.entry.take() {
            Some(stored) => Some(stored.merge(entry)),
            None => Some(entry).filter(|entry| entry.version.stamp > marks.gc_watermark),
        };
        contents.knowledge.effects.extend(message.knowledge.effects);
        contents.knowledge.removed.extend(message.knowledge.removed);
        contents.knowledge.writes.extend(message.knowledge.writes);
    }

    /// Gives every replica the writes up to `last_ms` that it lacks.
    fn cover(&mut self, last_ms: u64) {
        for (time_ms, write) in self.writes.clone() {
            for at in 0..REPLICAS {
                if time_ms <= last_ms && !self.replicas[at].contents.knowledge.writes.contains(&time_ms) {
                    self.deliver(at, write.clone());
                }
            }
        }
    }

    fn advance_round(&mut self) {
        self.round = match self.round {
            Round::Idle => {
                self.fence_ms = self.now_ms;
                Round::First
            }
            Round::First => {
                self.cover(self.fence_ms);
                let gc_watermark = Stamp::from_ms(self.fence_ms);
                for replica in &mut self.replicas {
                    replica.marks.join(DurableMarks {
                        gc_watermark,
                        crdt_watermark: FIRST_CRDT_WATERMARK,
                        ..DurableMarks::default()
                    });
                }
                Round::Second(self.now_ms)
            }
            Round::Second(required_ms) => {
                self.cover(required_ms);
                self.crdt_watermark = Stamp::from_ms(self.fence_ms);
                Round::Idle
            }
        };
    }

    fn apply(&mut self, step: &Step) {
        self.now_ms += 1;
        match *step {
            Step::Write(at, ref commands) => self.write(at, commands),
            Step::Send(at) => self.messages.push(self.replicas[at].contents.clone()),
            Step::Deliver(..) if self.messages.is_empty() => {}
            Step::Deliver(which, at) => self.deliver(at, which.get(&self.messages).clone()),
            Step::Restart(at) => {
                self.replicas[at].restarts += 1;
                self.replicas[at].last_dot = 0;
            }
            Step::Round => self.advance_round(),
            Step::Adopt(at, sweeps) => {
                let Replica { contents, marks, .. } = &mut self.replicas[at];
                marks.crdt_watermark = marks.crdt_watermark.max(self.crdt_watermark);
                contents.entry.take_if(|entry| sweeps && entry.is_collectable(marks));
            }
        }
    }
}

/// What a reader finds, in the terms of the model.
fn read(entry: Option<&Entry>, now_ms: u64) -> Option<(Option<Kind>, BTreeMap<u8, i64>)> {
    let TypedValue { kind, elements } = entry.filter(|entry| !entry.is_expired_at(now_ms))?.crdt()?.typed_value()?;
    let number = |element: &Element| str::from_utf8(&element.value).unwrap().parse().unwrap_or(element.score as i64);
    Some((kind, elements.iter().map(|element| (element.name.first().copied().unwrap_or(0), number(element))).collect()))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]
    #[test]
    fn reads_match_the_model_and_replicas_converge(
        kind in 0..KINDS.len(),
        steps in proptest::collection::vec(step(), 0..80),
    ) {
        let mut model = Model { kind, now_ms: 10, ..Model::default() };
        for step in &steps {
            model.apply(step);
            for Replica { contents, .. } in &model.replicas {
                let found = read(contents.entry.as_ref(), model.now_ms);
                prop_assert_eq!(found, contents.knowledge.read(model.now_ms), "after {:?}: {:?}", step, contents);
            }
        }
        model.cover(model.now_ms);
        let marks = DurableMarks { crdt_watermark: model.crdt_watermark, ..DurableMarks::default() };
        let ends = model.replicas.each_ref().map(|replica| {
            let entry = replica.contents.entry.as_ref().filter(|entry| !entry.is_collectable(&marks))?;
            Some((entry.digest(), entry.expires_ms, entry.crdt().map(|state| state.items)))
        });
        prop_assert!(ends.iter().all(|end| *end == ends[0]), "{:?}", ends);
    }
}

fn write_of(node: u64, number: u64) -> CrdtWrite {
    let dot = Dot { actor: Actor { node: NodeId(node), start: StartCount(3) }, number };
    CrdtWrite { stamp: Stamp(number), ..CrdtWrite::timeless(MergeRule::Typed, dot) }
}

fn edit(state: &mut CrdtState, write: CrdtWrite, kind: Kind, name: &'static [u8], action: Action) {
    let edit = Edit { kind: Some(kind), steps: vec![EditStep { name: name.into(), action }], ..Edit::default() };
    state.change(write, CrdtOp::Edit(edit)).unwrap();
}

#[test]
fn scores_are_those_of_sequential_addition() {
    let mut state = CrdtState::default();
    let mut expected = 0.0;
    for (amount, number) in
        [0.1, 0.2, 0.3, 1e-30, -0.6, 1_234_567.0, 1e300, 5.0, f64::INFINITY, 1.0].into_iter().zip(1..)
    {
        edit(&mut state, write_of(number % 3, number), Kind::SortedSet, b"a", Action::AddScore(amount));
        expected += amount;
        assert_eq!(state.typed_value().unwrap().elements[0].score, expected, "after {amount}");
    }
}

#[test]
fn reset_records_go_once_the_watermark_has_passed_them() {
    let mut state = CrdtState::default();
    edit(&mut state, write_of(1, 1), Kind::Hash, b"gone", Action::Add(ONE));
    edit(&mut state, write_of(1, 2), Kind::Hash, b"gone", Action::Remove);
    for (number, watermark, has_record) in [(3, 1, true), (4, 2, false)] {
        let write = CrdtWrite { crdt_watermark: Stamp(watermark), ..write_of(1, number) };
        edit(&mut state, write, Kind::Hash, b"other", Action::Put("v".into()));
        assert_eq!(state.size().reset_bytes > 0, has_record);
    }
}

#[test]
fn hash_with_a_binary_field_is_shown_whole_and_can_be_edited_in_cp() {
    let mut state = CrdtState::default();
    edit(&mut state, write_of(1, 1), Kind::Hash, b"\xff", Action::Put(vec![b'v'; 20_000].into()));
    for (name, number) in [b"a", b"b", b"c"].into_iter().zip(2..) {
        edit(&mut state, write_of(1, number), Kind::Hash, name, Action::Put(vec![b'v'; 5_000].into()));
    }
    let row = Entry::from_crdt(MergeRule::Typed, Version::default(), 1, &state).into_shown();
    assert_eq!(row.to_state(MergeRule::Typed).unwrap().typed_value(), state.typed_value());
    let mut hash = Collection::open(row.value.as_ref().unwrap(), row.collection.as_ref().unwrap()).unwrap();
    hash.extend(&mut NoPages, vec![Element { name: "d".into(), ..Element::default() }]).unwrap();
    let stored = hash.finish(7).unwrap();
    let pages: BTreeMap<_, _> = stored.edits.added.into_iter().collect();
    let reopened = Collection::open(&stored.value, &stored.descriptor).unwrap();
    assert_eq!(reopened.elements(&mut |id| pages.get(&id).cloned(), 0..9).unwrap().len(), 5);
}

#[test]
fn item_of_an_older_format_survives_the_merge_with_its_tagged_form() {
    for (rule, operation) in [(MergeRule::Set, CrdtOp::Add("milk".into())), (MergeRule::Counter, CrdtOp::Increment(7))]
    {
        let mut state = CrdtState::default();
        state.change(CrdtWrite { rule, ..write_of(1, 1) }, operation).unwrap();
        let old = state.encode(rule);
        state.change(CrdtWrite { rule, expiry: ExpiryChange::Set(Some(9)), ..write_of(2, 2) }, CrdtOp::Touch).unwrap();
        let tagged = state.encode(rule);
        assert_eq!((old[0], tagged[0]), (1, 3));
        assert_eq!(CrdtState::decode(rule, old).unwrap().merge(CrdtState::decode(rule, tagged).unwrap()), state);
    }
}

#[test]
fn format_3_golden_bytes() {
    let mut state = CrdtState::for_write(None, Stamp(9));
    let write = CrdtWrite { expiry: ExpiryChange::Set(Some(7)), ..write_of(2, 5) };
    edit(&mut state, write, Kind::Hash, b"f", Action::Put("v".into()));
    #[rustfmt::skip]
    let origin: &[u8] = &[
        0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 5,
    ];
    #[rustfmt::skip]
    let fixture = Bytes::from([
        &[3,  0, 0, 0, 36,  0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 1][..],
        &[0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 2],
        origin, &[1,  0, 0, 0, 1, b'f',  0,  0, 0, 0, 1, b'v'],
        origin, &[4,  0, 0, 0, 0,  0,  0, 0, 0, 8,  0, 0, 0, 0, 0, 0, 0, 7],
        &[0, 0, 0, 0, 0, 0, 0, 9],
    ].concat());
    assert_eq!(state.encode(MergeRule::Typed), fixture);
    assert_eq!(CrdtState::decode(MergeRule::Typed, fixture.clone()).unwrap(), state);
    bolero::check!().with_iterations(4_000).with_max_len(200).for_each(|input: &[u8]| {
        for bytes in crate::mutate::raw_and_mutated(&fixture, input) {
            if let Ok(state) = CrdtState::decode(MergeRule::Typed, bytes) {
                let _ = (state.visible_values(MergeRule::Typed), state.expires_ms());
            }
        }
    });
}

#[test]
fn collection_whose_json_exceeds_any_value_is_shown_as_its_elements() {
    let mut state = CrdtState::default();
    edit(&mut state, write_of(1, 1), Kind::Hash, b"f", Action::Put(vec![1; 3 << 20].into()));
    let row = Entry::from_crdt(MergeRule::Typed, Version::default(), 1, &state).into_shown();
    assert!(row.value_bytes() < 4 << 20);
    assert_eq!(row.to_state(MergeRule::Typed).unwrap().typed_value(), state.typed_value());
}
