//! Version vectors with gaps: the set of writes to an AP shard that a replica or session has seen.
//!
//! ```text
//!   actor (node 1, start 4)   1 2 3 4 5 6 7 · · 10 11        up to 7, and 10 to 11 beyond
//!   actor (node 2, start 1)   1 2 3                          up to 3
//!   node 3, before start 9    all                            retired runs, fully covered
//! ```
//!
//! A **dot** identifies one write: the actor that coordinated it, and that actor's sequence number in this shard. A
//! vector is a set of dots, stored as ranges of sequence numbers per actor. So that it does not grow with every
//! restart, a node's earlier process runs can be **retired**: all their dots are then included, as a single number.
//!
//! **Invariant.** Joining is set union: commutative, associative and idempotent. Equal sets have identical encodings.
//!
//! A vector does not record what was written. A replica *covers* a dot if it holds that entry or a newer one for the
//! key.

use crate::ids::{Actor, NodeId, StartCount};
use bytes::{Buf, BufMut};
use std::{collections::BTreeMap, fmt, sync::Arc};

/// A node's first process run.
const FIRST_START: StartCount = StartCount(1);

/// Identifies one write to an AP shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that coordinated it.
    pub actor: Actor,
    /// The actor's sequence number, from 1.
    pub number: u64,
}

/// A set of dots. Copy-on-write, because every AP response carries a clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionVector {
    dots: Arc<Dots>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Dots {
    /// Per node: all dots of process runs before this start count are included.
    retired: BTreeMap<NodeId, StartCount>,
    /// Per actor that is not retired: inclusive, non-empty ranges of sequence numbers, ascending, with a gap between
    /// any two.
    runs: BTreeMap<Actor, Vec<(u64, u64)>>,
}

impl VersionVector {
    /// An empty vector.
    #[must_use]
    pub fn new() -> Self {
        VersionVector::default()
    }

    fn of(retired: BTreeMap<NodeId, StartCount>, runs: BTreeMap<Actor, Vec<(u64, u64)>>) -> Self {
        VersionVector { dots: Arc::new(Dots { retired, runs }) }
    }

    /// Whether it is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.dots.runs.is_empty() && self.dots.retired.is_empty()
    }

    /// Adds one dot.
    pub fn add(&mut self, dot: Dot) {
        self.add_run(dot.actor, dot.number, dot.number);
    }

    /// Adds the dots `first` to `last` (both inclusive) of an actor; nothing if `last` is before `first`.
    ///
    /// # Panics
    /// If `first` is 0: dots are counted from 1.
    pub fn add_run(&mut self, actor: Actor, first: u64, last: u64) {
        assert!(first > 0, "dots are counted from 1");
        if last < first || self.has_run(actor, first, last) {
            return;
        }
        let runs = Arc::make_mut(&mut self.dots).runs.entry(actor).or_default();
        // Merge all overlapping and adjacent ranges into the new one.
        let from = runs.partition_point(|run| run.1 < first - 1);
        let until = runs.partition_point(|run| run.0 <= last.saturating_add(1));
        let first = runs[from..until].first().map_or(first, |run| run.0.min(first));
        let last = runs[from..until].last().map_or(last, |run| run.1.max(last));
        runs.splice(from..until, [(first, last)]);
    }

    /// Adds every dot of the node's process runs before `start_count`.
    pub fn retire_actors_before(&mut self, node: NodeId, start_count: StartCount) {
        if start_count <= FIRST_START || self.dots.retired.get(&node) >= Some(&start_count) {
            return;
        }
        let dots = Arc::make_mut(&mut self.dots);
        dots.retired.insert(node, start_count);
        dots.runs.retain(|actor, _| actor.node != node || actor.start >= start_count);
    }

    /// Whether the actor is retired, so that all its dots are included.
    #[must_use]
    pub fn is_retired(&self, actor: Actor) -> bool {
        self.dots.retired.get(&actor.node).is_some_and(|start_count| actor.start < *start_count)
    }

    /// A vector of only the retired actors of one node.
    #[must_use]
    pub fn retired_of(&self, node: NodeId) -> VersionVector {
        let retired = self.dots.retired.get(&node).map(|start_count| (node, *start_count)).into_iter().collect();
        VersionVector::of(retired, BTreeMap::new())
    }

    /// The number of tracked actors other than each node's latest.
    #[must_use]
    pub fn stale_actor_count(&self) -> usize {
        let actors: Vec<Actor> = self.actors().collect();
        actors.windows(2).filter(|pair| pair[0].node == pair[1].node).count()
    }

    /// Adds all dots of `other`.
    pub fn join(&mut self, other: &VersionVector) {
        other.dots.retired.iter().for_each(|(node, start_count)| self.retire_actors_before(*node, *start_count));
        for (actor, runs) in &other.dots.runs {
            for (first, last) in runs {
                self.add_run(*actor, *first, *last);
            }
        }
    }

    /// Whether it has this dot.
    #[must_use]
    pub fn has(&self, dot: Dot) -> bool {
        self.has_run(dot.actor, dot.number, dot.number)
    }

    /// Whether this vector is a superset of `other`.
    #[must_use]
    pub fn covers(&self, other: &VersionVector) -> bool {
        other.dots.retired.iter().all(|(node, start_count)| self.dots.retired.get(node) >= Some(start_count))
            && other.dots.runs.iter().all(|(actor, runs)| runs.iter().all(|run| self.has_run(*actor, run.0, run.1)))
    }

    fn has_run(&self, actor: Actor, first: u64, last: u64) -> bool {
        let Some(runs) = self.dots.runs.get(&actor) else { return self.is_retired(actor) };
        let at = runs.partition_point(|run| run.1 < first);
        runs.get(at).is_some_and(|run| run.0 <= first && last <= run.1)
    }

    /// An actor's highest sequence number; 0 if it has none or is retired.
    #[must_use]
    pub fn last_of(&self, actor: Actor) -> u64 {
        self.dots.runs.get(&actor).and_then(|runs| runs.last()).map_or(0, |run| run.1)
    }

    /// An actor's highest sequence number before the first gap; 0 if its first dot is missing.
    #[must_use]
    pub fn contiguous_max(&self, actor: Actor) -> u64 {
        self.dots.runs.get(&actor).and_then(|runs| runs.first()).filter(|run| run.0 == 1).map_or(0, |run| run.1)
    }

    /// Removes an actor's dots above `last`.
    pub fn cut(&mut self, actor: Actor, last: u64) {
        if self.last_of(actor) <= last {
            return;
        }
        let dots = Arc::make_mut(&mut self.dots);
        let Some(runs) = dots.runs.get_mut(&actor) else { return };
        runs.retain(|run| run.0 <= last);
        runs.last_mut().into_iter().for_each(|run| run.1 = run.1.min(last));
        if runs.is_empty() {
            dots.runs.remove(&actor);
        }
    }

    /// The tracked actors, in order, excluding retired ones.
    pub fn actors(&self) -> impl Iterator<Item = Actor> + '_ {
        self.dots.runs.keys().copied()
    }

    /// Keeps only the lowest `runs_max` ranges per actor. The result is a subset of the original.
    pub fn trim(&mut self, runs_max: usize) {
        let runs_max = runs_max.max(1);
        if self.dots.runs.values().any(|runs| runs.len() > runs_max) {
            Arc::make_mut(&mut self.dots).runs.values_mut().for_each(|runs| runs.truncate(runs_max));
        }
    }

    /// Whether any actor has `runs_max` ranges, so that [`VersionVector::trim`] may have dropped dots.
    #[must_use]
    pub fn is_full(&self, runs_max: usize) -> bool {
        self.dots.runs.values().any(|runs| runs.len() >= runs_max.max(1))
    }

    /// Bytes that [`VersionVector::encode_into`] writes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        2 + self.dots.retired.len() * (8 + 8 + 2)
            + self.dots.runs.values().map(|runs| 8 + 8 + 2 + runs.len() * 16).sum::<usize>()
    }

    /// Encodes as `actors (2) │ per actor: node (8) │ start (8) │ runs (2) │ per run: first (8) │ last (8)`,
    /// big-endian. An actor with no runs precedes the others of its node and retires all earlier start counts.
    ///
    /// # Panics
    /// If there are more than 65,535 actors, or runs of one actor. The owner must trim the vector.
    pub fn encode_into(&self, bytes: &mut impl BufMut) {
        let count = |count: usize| u16::try_from(count).expect("a vector's owner keeps it trimmed");
        bytes.put_u16(count(self.dots.retired.len() + self.dots.runs.len()));
        let mut retired = self.dots.retired.iter().peekable();
        let mut put_retired = |bytes: &mut _, until: Option<NodeId>| {
            while let Some((node, start_count)) = retired.next_if(|(node, _)| until.is_none_or(|until| **node <= until))
            {
                put_actor(bytes, Actor { node: *node, start: *start_count }, 0);
            }
        };
        for (actor, runs) in &self.dots.runs {
            put_retired(bytes, Some(actor.node));
            put_actor(bytes, *actor, count(runs.len()));
            for (first, last) in runs {
                bytes.put_u64(*first);
                bytes.put_u64(*last);
            }
        }
        put_retired(bytes, None);
    }

    /// The inverse of [`VersionVector::encode_into`], consuming its bytes. Returns `None` for malformed or
    /// non-canonical input.
    pub fn decode_from(bytes: &mut impl Buf) -> Option<Self> {
        let mut retired = BTreeMap::new();
        let mut runs = BTreeMap::new();
        let mut before = None;
        for _ in 0..bytes.try_get_u16().ok()? {
            let actor = Actor { node: NodeId(bytes.try_get_u64().ok()?), start: StartCount(bytes.try_get_u64().ok()?) };
            let count = usize::from(bytes.try_get_u16().ok()?);
            // The retirement marker may name an actor that also has dots. The marker comes first.
            let order_key = (actor, count > 0);
            let is_next = before.is_none_or(|before| before < order_key);
            let is_first = before.is_none_or(|(last, _): (Actor, bool)| last.node < actor.node);
            let is_valid = count > 0 || (is_first && actor.start > FIRST_START);
            if !is_next || !is_valid || bytes.remaining() < count * 16 {
                return None;
            }
            before = Some(order_key);
            if count == 0 {
                retired.insert(actor.node, actor.start);
                continue;
            }
            let own: Vec<(u64, u64)> = (0..count).map(|_| (bytes.get_u64(), bytes.get_u64())).collect();
            let is_valid = own.iter().all(|(first, last)| 0 < *first && first <= last)
                && own.windows(2).all(|pair| pair[0].1.checked_add(1).is_some_and(|gap| gap < pair[1].0));
            if !is_valid {
                return None;
            }
            runs.insert(actor, own);
        }
        Some(VersionVector::of(retired, runs))
    }
}

fn put_actor(bytes: &mut impl BufMut, actor: Actor, runs: u16) {
    bytes.put_u64(actor.node.0);
    bytes.put_u64(actor.start.0);
    bytes.put_u16(runs);
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing");
        }
        for (at, (node, start_count)) in self.dots.retired.iter().enumerate() {
            write!(f, "{}{node}.<{start_count}", if at > 0 { " " } else { "" })?;
        }
        for (at, (actor, runs)) in self.dots.runs.iter().enumerate() {
            let is_first = at == 0 && self.dots.retired.is_empty();
            write!(f, "{}{}.{}:", if is_first { "" } else { " " }, actor.node, actor.start)?;
            for (at, (first, last)) in runs.iter().enumerate() {
                let comma = if at > 0 { "," } else { "" };
                if first == last { write!(f, "{comma}{first}")? } else { write!(f, "{comma}{first}-{last}")? }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn actor(node: u64) -> Actor {
        Actor { node: NodeId(node), start: StartCount(1) }
    }

    fn vector_of(runs: &[(u64, u64, u64)]) -> (VersionVector, BTreeSet<(u64, u64)>) {
        let mut vector = VersionVector::new();
        let mut dots = BTreeSet::new();
        for (node, first, more) in runs {
            vector.add_run(actor(*node), *first, first + more);
            dots.extend((*first..=first + more).map(|number| (*node, number)));
        }
        (vector, dots)
    }

    fn runs() -> impl Strategy<Value = Vec<(u64, u64, u64)>> {
        proptest::collection::vec((1u64..3, 1u64..20, 0u64..4), 0..8)
    }

    fn bytes_of(vector: &VersionVector) -> Vec<u8> {
        let mut bytes = Vec::new();
        vector.encode_into(&mut bytes);
        assert_eq!(bytes.len(), vector.encoded_bytes());
        bytes
    }

    proptest! {
        /// A vector is a set, and its bytes depend on the set alone.
        #[test]
        fn vector_behaves_as_a_set_of_dots(left in runs(), right in runs()) {
            let (mut one, ones) = vector_of(&left);
            let (two, twos) = vector_of(&right);
            prop_assert_eq!(one.covers(&two), ones.is_superset(&twos));
            for node in 1..3 {
                for number in 1..26 {
                    prop_assert_eq!(one.has(Dot { actor: actor(node), number }), ones.contains(&(node, number)));
                }
                let last = ones.iter().filter(|(of, _)| *of == node).map(|(_, number)| *number).max();
                prop_assert_eq!(one.last_of(actor(node)), last.unwrap_or(0));
                let contiguous = (0..).find(|number| !ones.contains(&(node, number + 1)));
                prop_assert_eq!(Some(one.contiguous_max(actor(node))), contiguous);
                for kept in [0, 3, 9] {
                    let mut cut = one.clone();
                    let below = ones.iter().filter(|(of, at)| *of != node || *at <= kept);
                    cut.cut(actor(node), kept);
                    prop_assert_eq!(&cut, &vector_of(&below.map(|(of, at)| (*of, *at, 0)).collect::<Vec<_>>()).0);
                }
            }
            let mut other = two.clone();
            other.join(&one);
            one.join(&two);
            prop_assert_eq!(&one, &other);
            let union: Vec<(u64, u64, u64)> =
                ones.union(&twos).map(|(node, number)| (*node, *number, 0)).collect();
            prop_assert_eq!(bytes_of(&one), bytes_of(&vector_of(&union).0));
        }

        #[test]
        fn vector_round_trips(runs in runs()) {
            let (vector, _) = vector_of(&runs);
            prop_assert_eq!(VersionVector::decode_from(&mut &bytes_of(&vector)[..]), Some(vector));
        }

        #[test]
        fn trimmed_vector_is_a_subset(runs in runs(), runs_max in 0usize..3) {
            let (vector, _) = vector_of(&runs);
            let mut trimmed = vector.clone();
            trimmed.trim(runs_max);
            prop_assert!(vector.covers(&trimmed));
            prop_assert_eq!(trimmed.actors().collect::<Vec<_>>(), vector.actors().collect::<Vec<_>>());
        }
    }

    /// For two nodes with three process runs each: the dots added, and the retirement markers.
    type RetiredCase = (Vec<(u64, u64, u64)>, Vec<(u64, u64)>);

    fn retired_case() -> impl Strategy<Value = RetiredCase> {
        let runs = proptest::collection::vec((1u64..3, 1u64..4, 1u64..5), 0..8);
        (runs, proptest::collection::vec((1u64..3, 1u64..5), 0..3))
    }

    fn vector_of_case((dots, retired): &RetiredCase) -> (VersionVector, BTreeSet<(u64, u64, u64)>) {
        let mut vector = VersionVector::new();
        let mut all: BTreeSet<(u64, u64, u64)> = dots.iter().copied().collect();
        for (node, start, number) in dots {
            vector.add(Dot { actor: Actor { node: NodeId(*node), start: StartCount(*start) }, number: *number });
        }
        for (node, start_count) in retired {
            vector.retire_actors_before(NodeId(*node), StartCount(*start_count));
            all.extend((1..*start_count).flat_map(|start| (1..5).map(move |number| (*node, start, number))));
        }
        (vector, all)
    }

    proptest! {
        #[test]
        fn retired_actors_are_fully_covered(left in retired_case(), right in retired_case()) {
            let (mut one, ones) = vector_of_case(&left);
            let (two, twos) = vector_of_case(&right);
            prop_assert_eq!(VersionVector::decode_from(&mut &bytes_of(&one)[..]), Some(one.clone()));
            prop_assert!(!one.covers(&two) || ones.is_superset(&twos));
            let mut other = two.clone();
            other.join(&one);
            one.join(&two);
            prop_assert_eq!(&one, &other);
            prop_assert!(one.covers(&two) && one.stale_actor_count() <= 4);
            let has = |node, start, number| {
                one.has(Dot { actor: Actor { node: NodeId(node), start: StartCount(start) }, number })
            };
            for node in 1..3 {
                for start in 1..4 {
                    for number in 1..5 {
                        let is_there = ones.contains(&(node, start, number)) || twos.contains(&(node, start, number));
                        prop_assert_eq!(has(node, start, number), is_there);
                    }
                }
            }
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let mut vector = vector_of(&[(1, 1, 3), (1, 9, 0), (2, 4, 1)]).0;
        vector.retire_actors_before(NodeId(3), StartCount(2));
        let valid = bytes_of(&vector);
        bolero::check!().with_iterations(4_000).with_max_len(120).for_each(|input: &[u8]| {
            let kept = input.first().map_or(0, |at| usize::from(*at) % (valid.len() + 1));
            let spliced = [&valid[..kept], input.get(1..).unwrap_or_default()].concat();
            for bytes in [input, &spliced[..]] {
                let mut rest = bytes;
                if let Some(vector) = VersionVector::decode_from(&mut rest) {
                    assert_eq!(bytes_of(&vector), bytes[..bytes.len() - rest.len()]);
                }
            }
        });
    }

    #[test]
    fn golden_bytes() {
        let (vector, _) = vector_of(&[(3, 1, 1), (3, 5, 0)]);
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            0, 1,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 1,  0, 2,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 5,  0, 0, 0, 0, 0, 0, 0, 5,
        ];
        assert_eq!(bytes_of(&vector), fixture);
        assert_eq!(vector.to_string(), "3.1:1-2,5");
        let mut vector = vector_of(&[(3, 1, 0), (4, 1, 0)]).0;
        vector.add(Dot { actor: Actor { node: NodeId(3), start: StartCount(2) }, number: 1 });
        vector.retire_actors_before(NodeId(3), StartCount(2));
        vector.retire_actors_before(NodeId(4), StartCount(9));
        vector.retire_actors_before(NodeId(5), FIRST_START);
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            0, 3,  0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0,
            0, 0, 0, 0, 0, 0, 0, 3,  0, 0, 0, 0, 0, 0, 0, 2,  0, 1,  0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 1,
            0, 0, 0, 0, 0, 0, 0, 4,  0, 0, 0, 0, 0, 0, 0, 9,  0, 0,
        ];
        assert_eq!(bytes_of(&vector), fixture);
        assert_eq!(vector.to_string(), "3.<2 4.<9 3.2:1");
    }
}
