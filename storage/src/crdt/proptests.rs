//! Property tests of the CRDTs: replicas that saw the same writes are equal and match a reference model without dots.
//!
//! Three replicas write, exchange states (delayed, duplicated or lost) and restart, possibly from an older state. The
//! model records for each write which earlier writes it had seen.

use super::{CrdtOp, CrdtState, CrdtWrite, StateReader};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, MergeRule, NodeId, StartCount, VersionVector};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A write (value, element or delta) or a removal at a replica. Siblings use the context of the last read.
    Write(usize, u8, bool),
    /// A client reads a replica's causal context.
    Read(usize),
    Send(usize),
    /// Delivers one of the messages, which may be delivered again later.
    Deliver(prop::sample::Index, usize),
    /// Makes a replica's current state durable.
    Flush(usize),
    /// Restarts a replica; if the flag is set, it loses its unflushed state.
    Restart(usize, bool),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (0usize..3, 0u8..4, prop::bool::weighted(0.7)).prop_map(|(at, what, adds)| Step::Write(at, what, adds)),
        1 => (0usize..3).prop_map(Step::Read),
        3 => (0usize..3).prop_map(Step::Send),
        4 => (any::<prop::sample::Index>(), 0usize..3).prop_map(|(which, at)| Step::Deliver(which, at)),
        1 => (0usize..3).prop_map(Step::Flush),
        1 => (0usize..3, any::<bool>()).prop_map(|(at, loses)| Step::Restart(at, loses)),
    ]
}

/// A replica's state and the model writes that it includes.
type ReplicaState = (CrdtState, BTreeSet<usize>);

struct ModelWrite {
    what: u8,
    adds: bool,
    /// The writes that this one observed and can cancel.
    seen: BTreeSet<usize>,
}

struct Model {
    rule: MergeRule,
    local: [ReplicaState; 3],
    flushed: [ReplicaState; 3],
    start_counts: [u64; 3],
    numbers: [u64; 3],
    messages: Vec<ReplicaState>,
    read: (VersionVector, BTreeSet<usize>),
    written: Vec<ModelWrite>,
    /// Every state that was ever seen, by its context.
    states: BTreeMap<Vec<u8>, CrdtState>,
}

impl Model {
    fn new(rule: MergeRule) -> Self {
        Model {
            rule,
            local: Default::default(),
            flushed: Default::default(),
            start_counts: [1; 3],
            numbers: [0; 3],
            messages: Vec::new(),
            read: Default::default(),
            written: Vec::new(),
            states: BTreeMap::new(),
        }
    }

    fn change_of(&self, what: u8, adds: bool) -> CrdtOp {
        let value = Bytes::from(vec![b'a' + what]);
        match (self.rule, adds) {
            (MergeRule::Siblings, _) => CrdtOp::Replace { seen: self.read.0.clone(), value: adds.then_some(value) },
            (MergeRule::Counter, true) => CrdtOp::Increment(i64::from(what) * 3 - 4),
            (MergeRule::Counter, false) => CrdtOp::Clear,
            (_, true) => CrdtOp::Add(value),
            (_, false) if what == 0 => CrdtOp::Clear,
            (_, false) => CrdtOp::Remove(value),
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Write(at, what, adds) => {
                // Other keys have dots, too.
                self.numbers[at] += 1 + u64::from(what % 2);
                let actor = Actor { node: NodeId(at as u64 + 1), start: StartCount(self.start_counts[at]) };
                let change = self.change_of(what, adds);
                let write = CrdtWrite::timeless(self.rule, Dot { actor, number: self.numbers[at] });
                self.local[at].0.change(write, change).unwrap();
                let is_of_reader = self.rule == MergeRule::Siblings;
                let seen = if is_of_reader { self.read.1.clone() } else { self.local[at].1.clone() };
                self.local[at].1.extend(seen.iter().copied());
                self.local[at].1.insert(self.written.len());
                self.written.push(ModelWrite { what, adds, seen });
            }
            Step::Read(at) => self.read = (self.local[at].0.context().clone(), self.local[at].1.clone()),
            Step::Send(at) => self.messages.push(self.local[at].clone()),
            Step::Deliver(_, _) if self.messages.is_empty() => {}
            Step::Deliver(which, at) => {
                let message = which.get(&self.messages).clone();
                self.merge(at, message);
            }
            Step::Flush(at) => self.flushed[at] = self.local[at].clone(),
            Step::Restart(at, loses) => {
                self.start_counts[at] += 1;
                self.numbers[at] = 0;
                if loses {
                    self.local[at] = self.flushed[at].clone();
                }
            }
        }
        for (state, _) in &self.local {
            let mut context = Vec::new();
            state.context().encode_into(&mut context);
            let known = self.states.entry(context).or_insert_with(|| state.clone());
            assert_eq!(known, state, "equal contexts imply equal states");
            assert_eq!(CrdtState::decode(self.rule, state.encode(self.rule)).as_ref(), Ok(state));
        }
    }

    fn merge(&mut self, at: usize, (state, known): ReplicaState) {
        let (local, knows) = std::mem::take(&mut self.local[at]);
        assert_eq!(local.clone().merge(local.clone()), local);
        assert_eq!(local.clone().merge(state.clone()), state.clone().merge(local.clone()));
        let ours = local.encode(self.rule);
        let theirs = state.encode(self.rule);
        let open = |bytes| StateReader::open(self.rule, bytes).unwrap();
        let is_included = open(&theirs).includes(&open(&ours));
        let merged = local.merge(state);
        assert_eq!(is_included, merged.encode(self.rule) == theirs);
        self.local[at] = (merged, knows.union(&known).copied().collect());
    }

    /// The expected read result after the `known` writes.
    fn expected(&self, known: &BTreeSet<usize>) -> Vec<Bytes> {
        let cancels = |by: &ModelWrite, write: &ModelWrite| match self.rule {
            MergeRule::Siblings => true,
            MergeRule::Counter => !by.adds,
            _ => !by.adds && (by.what == 0 || by.what == write.what),
        };
        let live = known.iter().filter(|id| {
            let write = &self.written[**id];
            let is_cancelled =
                known.iter().map(|by| &self.written[*by]).any(|by| by.seen.contains(id) && cancels(by, write));
            write.adds && !is_cancelled
        });
        let live: Vec<u8> = live.map(|id| self.written[*id].what).collect();
        if self.rule == MergeRule::Counter {
            let sum: i64 = live.iter().map(|what| i64::from(*what) * 3 - 4).sum();
            return if live.is_empty() { Vec::new() } else { vec![sum.to_string().into()] };
        }
        let live: BTreeSet<Bytes> = live.into_iter().map(|what| Bytes::from(vec![b'a' + what])).collect();
        live.into_iter().collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]
    #[test]
    fn reads_match_the_model_and_replicas_converge(
        rule in prop::sample::select(vec![MergeRule::Siblings, MergeRule::Counter, MergeRule::Set]),
        steps in proptest::collection::vec(step(), 0..60),
    ) {
        let mut model = Model::new(rule);
        for step in steps {
            model.apply(step);
            for (state, known) in &model.local {
                prop_assert_eq!(state.visible_values(rule), model.expected(known), "{:?}", step);
            }
        }
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            let replicas = model.local[from].clone();
            model.merge(to, replicas);
        }
        prop_assert_eq!(&model.local[0], &model.local[1]);
        prop_assert_eq!(&model.local[1], &model.local[2]);
    }
}
