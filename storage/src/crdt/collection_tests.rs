//! Model test of the collection of deleted CRDT values: replicas that collect read the same as replicas that do not.
//!
//! Three replicas of one key write, restart, and receive any earlier state, however late. GC rounds run in steps
//! between these. Each replica learns of a watermark, and sweeps, at a time of its own.

use super::{CrdtOp, CrdtState, CrdtWrite, FIRST_CRDT_WATERMARK};
use crate::{ap_shard::DurableMarks, entry::Entry};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, MergeRule, NodeId, Stamp, StartCount, Version, VersionVector};
use proptest::{prelude::*, sample::Index};
use std::collections::BTreeSet;

const REPLICAS: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    /// One round of a coordinator: per operation, a value to add or `None` to remove everything.
    Write(usize, Vec<Option<u8>>),
    /// A client of siblings reads a causal context.
    Read(usize),
    /// A replica's entry is sent as a hint or a repair.
    Send(usize),
    Deliver(Index, usize),
    Restart(usize),
    /// The next step of a GC round. A new round leaves that many writes above its fence.
    Round(u64),
    /// A replica adopts the CRDT watermark, and sweeps if the flag is set.
    Adopt(usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    let operations = proptest::collection::vec(proptest::option::weighted(0.5, 0u8..4), 1..4);
    prop_oneof![
        4 => (0..REPLICAS, operations).prop_map(|(at, operations)| Step::Write(at, operations)),
        2 => (0..REPLICAS).prop_map(Step::Read),
        1 => (0..REPLICAS).prop_map(Step::Send),
        4 => (any::<Index>(), 0..REPLICAS).prop_map(|(which, at)| Step::Deliver(which, at)),
        1 => (0..REPLICAS).prop_map(Step::Restart),
        6 => (0u64..2).prop_map(Step::Round),
        5 => (0..REPLICAS, prop::bool::weighted(0.8)).prop_map(|(at, sweeps)| Step::Adopt(at, sweeps)),
    ]
}

/// What a replica holds or sends.
#[derive(Clone, Debug, Default)]
struct Contents {
    entry: Option<Entry>,
    /// The state if nothing were ever collected.
    uncollected: CrdtState,
    /// The stamps of the writes that it includes.
    writes: BTreeSet<Stamp>,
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
    First {
        fence: Stamp,
    },
    Second {
        fence: Stamp,
        required: Stamp,
    },
}

#[derive(Debug, Default)]
struct Model {
    rule: MergeRule,
    has_second_pass: bool,
    replicas: [Replica; REPLICAS],
    messages: Vec<Contents>,
    /// Each write as its coordinator sent it.
    writes: Vec<(Stamp, Contents)>,
    /// The client's context, with and without collection.
    read: (VersionVector, VersionVector),
    round: Round,
    crdt_watermark: Stamp,
}

impl Model {
    fn last_stamp(&self) -> Stamp {
        Stamp(10 + self.writes.len() as u64)
    }

    fn operation(&self, value: Option<u8>, seen: &VersionVector) -> CrdtOp {
        let bytes = value.map(|value| Bytes::from(vec![b'a' + value]));
        match (self.rule, value) {
            (MergeRule::Siblings, _) => CrdtOp::Replace { seen: seen.clone(), value: bytes },
            (MergeRule::Counter, Some(value)) => CrdtOp::Increment(i64::from(value) * 3 - 4),
            (MergeRule::Counter, None) => CrdtOp::Clear,
            _ => bytes.map_or(CrdtOp::Clear, CrdtOp::Add),
        }
    }

    fn write(&mut self, at: usize, operations: &[Option<u8>]) {
        let stamp = self.last_stamp().next();
        let replica = &self.replicas[at];
        let actor = Actor { node: NodeId(at as u64 + 1), start: StartCount(replica.restarts + 1) };
        let dot = Dot { actor, number: replica.last_dot + 1 };
        let mut written = replica.contents.clone();
        let mut state =
            CrdtState::for_write(written.entry.as_ref().and_then(Entry::crdt), replica.marks.crdt_watermark);
        let write = CrdtWrite::timeless(self.rule, dot);
        for value in operations {
            let number = state.change(write, self.operation(*value, &self.read.0));
            assert_eq!(number, written.uncollected.change(write, self.operation(*value, &self.read.1)));
        }
        let entry = Entry::from_crdt(self.rule, Version { stamp, actor }, dot.number, &state);
        assert_eq!(Entry::decode(entry.encode()).as_ref(), Ok(&entry));
        written.entry = Some(entry);
        written.writes.insert(stamp);
        self.replicas[at].last_dot = dot.number;
        self.writes.push((stamp, written.clone()));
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
        contents.uncollected = std::mem::take(&mut contents.uncollected).merge(message.uncollected);
        contents.writes.extend(message.writes);
    }

    /// Gives every replica the writes up to `last` that it lacks.
    fn cover(&mut self, last: Stamp) {
        for (stamp, write) in self.writes.clone() {
            for at in 0..REPLICAS {
                if stamp <= last && !self.replicas[at].contents.writes.contains(&stamp) {
                    self.deliver(at, write.clone());
                }
            }
        }
    }

    fn advance_round(&mut self, writes_above: u64) {
        self.round = match self.round {
            Round::Idle => Round::First { fence: Stamp(self.last_stamp().0 - writes_above) },
            Round::First { fence } => {
                self.cover(fence);
                let crdt_watermark = FIRST_CRDT_WATERMARK;
                for replica in &mut self.replicas {
                    replica.marks.join(DurableMarks { gc_watermark: fence, crdt_watermark, ..DurableMarks::default() });
                }
                Round::Second { fence, required: if self.has_second_pass { self.last_stamp() } else { fence } }
            }
            Round::Second { fence, required } => {
                self.cover(required);
                self.crdt_watermark = self.crdt_watermark.max(fence);
                Round::Idle
            }
        };
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Write(at, ref operations) => self.write(at, operations),
            Step::Read(at) => {
                let contents = &self.replicas[at].contents;
                let state = contents.entry.as_ref().and_then(Entry::crdt).unwrap_or_default();
                self.read = (state.context().clone(), contents.uncollected.context().clone());
            }
            Step::Send(at) => self.messages.push(self.replicas[at].contents.clone()),
            Step::Deliver(..) if self.messages.is_empty() => {}
            Step::Deliver(which, at) => self.deliver(at, which.get(&self.messages).clone()),
            Step::Restart(at) => {
                self.replicas[at].restarts += 1;
                self.replicas[at].last_dot = 0;
            }
            Step::Round(writes_above) => self.advance_round(writes_above),
            Step::Adopt(at, sweeps) => {
                let Replica { contents, marks, .. } = &mut self.replicas[at];
                marks.crdt_watermark = marks.crdt_watermark.max(self.crdt_watermark);
                contents.entry.take_if(|entry| sweeps && entry.is_collectable(marks));
            }
        }
    }

    fn reads_are_unchanged(&self) -> bool {
        self.replicas.iter().all(|Replica { contents, .. }| {
            let state = contents.entry.as_ref().and_then(Entry::crdt).unwrap_or_default();
            state.visible_values(self.rule) == contents.uncollected.visible_values(self.rule)
        })
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]
    #[test]
    fn collection_changes_no_read_and_replicas_converge(
        rule in prop::sample::select(vec![MergeRule::Siblings, MergeRule::Counter, MergeRule::Set]),
        steps in proptest::collection::vec(step(), 0..80),
    ) {
        let mut model = Model { rule, has_second_pass: true, ..Model::default() };
        for step in &steps {
            model.apply(step);
            prop_assert!(model.reads_are_unchanged(), "after {:?}: {:#?}", step, model.replicas);
        }
        model.cover(model.last_stamp());
        let marks = DurableMarks { crdt_watermark: model.crdt_watermark, ..DurableMarks::default() };
        let digests = model.replicas.each_ref().map(|replica| {
            replica.contents.entry.as_ref().filter(|entry| !entry.is_collectable(&marks)).map(Entry::digest)
        });
        prop_assert_eq!(digests, [digests[0]; REPLICAS]);
    }
}

#[test]
fn without_the_second_pass_a_concurrent_write_brings_removed_values_back() {
    for (rule, has_second_pass) in
        [MergeRule::Counter, MergeRule::Set].into_iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut model = Model { rule, has_second_pass, ..Model::default() };
        model.write(0, &[Some(3)]);
        model.cover(model.last_stamp());
        model.write(1, &[None]);
        model.write(0, &[Some(2)]);
        (0..3).for_each(|_| model.advance_round(1));
        model.apply(&Step::Adopt(2, true));
        model.cover(model.last_stamp());
        assert_eq!(model.reads_are_unchanged(), has_second_pass, "{rule}");
    }
}

#[test]
fn format_2_golden_bytes() {
    let mut state = CrdtState::for_write(None, Stamp(9));
    let dot = Dot { actor: Actor { node: NodeId(2), start: StartCount(3) }, number: 5 };
    state.change(CrdtWrite::timeless(MergeRule::Counter, dot), CrdtOp::Increment(7)).unwrap();
    #[rustfmt::skip]
    let fixture: &[u8] = &[
        2,  0, 0, 0, 36,  0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 1,
        0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 5,
        0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 5,
        0, 0, 0, 25,  3,  0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 5,
        0, 0, 0, 0, 0, 0, 0, 9,
    ];
    assert_eq!(state.encode(MergeRule::Counter), fixture);
    assert_eq!(CrdtState::decode(MergeRule::Counter, Bytes::from_static(fixture)).unwrap(), state);
}
