//! Linearizability search for any model: the Wing and Gong algorithm with Lowe's memoization.
//!
//! The call and return events form a linked list in time order. At a call, if the model allows it and the resulting
//! configuration (set of calls, state) is new, the call and its return are lifted out of the list and the scan restarts
//! from the front; otherwise it moves on. Reaching a return is a dead end: the last lifted call is put back and the
//! scan continues after it.
//!
//! An indeterminate call has no return, so it may be taken at any time or never. An order is found once no return is
//! left. The history is cut at quiescent points, and each part starts from the set of states in which the previous one
//! may end.
//!
//! Configurations are memoized by a 128-bit fingerprint: the XOR of a random word for each call taken and one for the
//! state. The probability of a collision among 10⁹ configurations is below 10⁻²⁰.
//!
//! **Invariant.** "No order" is reported only after every order was tried; hitting a limit first leaves it undecided.
//!
//! References: Wing and Gong, 1993; Lowe, "Testing for linearizability", 2017; Porcupine for the list.

use super::budget::{Limit, Reservation, SearchBudget};
use crate::model::Model;
use std::{
    collections::BTreeSet,
    hash::{BuildHasherDefault, Hasher},
};

/// A call and when it took effect: after `from_ns`, and before `until_ns` if that is known.
#[derive(Clone, Debug)]
pub struct TimedCall<C> {
    /// Its index in the history's operations.
    pub operation: usize,
    /// The call's arguments and result.
    pub call: C,
    /// When it was invoked.
    pub from_ns: u64,
    /// When it had taken effect; `None` = at any later time, or never.
    pub until_ns: Option<u64>,
}

/// How far any order gets in a history that is not linearizable.
#[derive(Clone, Debug)]
pub struct DeadEnd<S> {
    /// The object's possible states before `first`.
    pub before: BTreeSet<S>,
    /// The first call of the part that has no order. Everything before it is linearizable.
    pub first: usize,
    /// The call that no order gets past.
    pub call: usize,
}

/// The result of a search.
#[derive(Clone, Debug)]
pub enum SearchResult<S> {
    /// The calls are linearizable.
    Order,
    /// The calls are not linearizable.
    NoOrder(DeadEnd<S>),
    /// A limit was reached.
    GaveUp(Limit),
}

/// The most configurations for searching one part exhaustively. Beyond that, it is searched together with all later
/// calls.
const TRIES_BEFORE_CUT_MAX: u64 = 4096;

/// The memory per memoized configuration, including the slack of a hash table that doubles.
const CONFIGURATION_BYTES: u64 = 40;

/// Configurations between two checks of the budget.
const CONFIGURATIONS_PER_CHARGE: u64 = 1024;

/// Searches one object. `calls` are sorted by invocation.
pub fn search<M: Model>(
    model: &M,
    starts: BTreeSet<M::State>,
    calls: &[TimedCall<M::Call>],
    budget: &SearchBudget,
    tries_max: u64,
) -> SearchResult<M::State> {
    let mut starts = starts;
    let mut rest = calls;
    let mut first = 0;
    while !rest.is_empty() {
        let cut = quiescence(rest);
        if cut < rest.len() {
            let mut searcher = Searcher::new(model, &rest[..cut], budget, TRIES_BEFORE_CUT_MAX);
            match searcher.every_end(&starts) {
                Ok(ends) if ends.is_empty() => return stuck(starts, first, searcher.stuck_call()),
                Ok(ends) => {
                    starts = ends;
                    rest = &rest[cut..];
                    first += cut;
                    continue;
                }
                Err(Limit::Tries) => {}
                Err(limit) => return SearchResult::GaveUp(limit),
            }
        }
        let mut searcher = Searcher::new(model, rest, budget, tries_max);
        return match searcher.any_end(&starts) {
            Ok(true) => SearchResult::Order,
            Ok(false) => stuck(starts, first, searcher.stuck_call()),
            Err(limit) => SearchResult::GaveUp(limit),
        };
    }
    SearchResult::Order
}

fn stuck<S>(before: BTreeSet<S>, first: usize, call: usize) -> SearchResult<S> {
    SearchResult::NoOrder(DeadEnd { before, first, call: first + call })
}

/// The number of calls before the first quiescent point, or all of them if there is none.
fn quiescence<C>(calls: &[TimedCall<C>]) -> usize {
    let mut until_ns = 0;
    for (at, call) in calls.iter().enumerate() {
        if at > 0 && until_ns < call.from_ns {
            return at;
        }
        match call.until_ns {
            None => return calls.len(),
            Some(end_ns) => until_ns = until_ns.max(end_ns),
        }
    }
    calls.len()
}

/// Why a few calls have no order, for display.
#[derive(Clone, Debug)]
pub struct Explanation<S> {
    /// Per call, the object's possible states right after it.
    pub after: Vec<BTreeSet<S>>,
    /// The order that gets furthest: calls with the states they lead to.
    pub longest: Vec<(usize, S)>,
    /// The object's possible states at the furthest dead end.
    pub last: BTreeSet<S>,
    /// The call that cannot be linearized.
    pub stuck: usize,
}

/// Tries every order of a few calls and records how far they get. `None` if there is an order, or too many to try.
pub fn explain<M: Model>(
    model: &M,
    starts: &BTreeSet<M::State>,
    calls: &[TimedCall<M::Call>],
    budget: &SearchBudget,
    tries_max: u64,
) -> Option<Explanation<M::State>> {
    let mut searcher = Searcher::new(model, calls, budget, tries_max);
    searcher.trace =
        Some(Trace { after: vec![BTreeSet::new(); calls.len()], longest: Vec::new(), last: BTreeSet::new() });
    if searcher.any_end(starts) != Ok(false) {
        return None;
    }
    let stuck = searcher.stuck_call();
    let trace = searcher.trace.take()?;
    Some(Explanation { after: trace.after, longest: trace.longest, last: trace.last, stuck })
}

struct Trace<S> {
    after: Vec<BTreeSet<S>>,
    longest: Vec<(usize, S)>,
    last: BTreeSet<S>,
}

/// The list has sentinel nodes at both ends.
const HEAD: usize = 0;

struct Node {
    call: u32,
    is_return: bool,
    next: u32,
    previous: u32,
}

/// A backtracking search over the orders of some calls.
struct Searcher<'a, M: Model> {
    model: &'a M,
    calls: &'a [TimedCall<M::Call>],
    nodes: Vec<Node>,
    /// Per call, the nodes of its call and return events.
    node_indices: Vec<(u32, Option<u32>)>,
    returns_left: usize,
    states: States<M::State>,
    visited: VisitedSet,
    reservation: Reservation<'a>,
    tries_max: u64,
    /// The latest return that was a dead end.
    furthest: usize,
    trace: Option<Trace<M::State>>,
}

impl<'a, M: Model> Searcher<'a, M> {
    fn new(model: &'a M, calls: &'a [TimedCall<M::Call>], budget: &'a SearchBudget, tries_max: u64) -> Self {
        let mut events: Vec<(u64, bool, u32)> = Vec::with_capacity(calls.len() * 2);
        for (call, timed) in calls.iter().enumerate() {
            events.push((timed.from_ns, false, call as u32));
            events.extend(timed.until_ns.map(|until_ns| (until_ns, true, call as u32)));
        }
        // At the same instant calls come before returns: they overlap.
        events.sort_unstable();
        let mut node_indices = vec![(0, None); calls.len()];
        let last = events.len() as u32 + 1;
        let mut nodes = vec![Node { call: u32::MAX, is_return: false, next: 1, previous: 0 }];
        for (_, is_return, call) in events {
            let at = nodes.len() as u32;
            if is_return {
                node_indices[call as usize].1 = Some(at);
            } else {
                node_indices[call as usize].0 = at;
            }
            nodes.push(Node { call, is_return, next: at + 1, previous: at - 1 });
        }
        nodes.push(Node { call: u32::MAX, is_return: true, next: last, previous: last - 1 });
        let returns_left = node_indices.iter().filter(|(_, until)| until.is_some()).count();
        Searcher {
            model,
            calls,
            nodes,
            node_indices,
            returns_left,
            states: States::default(),
            visited: VisitedSet::default(),
            reservation: budget.reserve(),
            tries_max,
            furthest: HEAD,
            trace: None,
        }
    }

    /// Whether any order exists from any of the start states.
    fn any_end(&mut self, starts: &BTreeSet<M::State>) -> Result<bool, Limit> {
        for start in starts {
            if self.search_from(start, None)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Every state in which an order may end.
    fn every_end(&mut self, starts: &BTreeSet<M::State>) -> Result<BTreeSet<M::State>, Limit> {
        let mut ends = BTreeSet::new();
        for start in starts {
            self.search_from(start, Some(&mut ends))?;
        }
        Ok(ends)
    }

    /// The call whose return no order passes.
    fn stuck_call(&self) -> usize {
        self.nodes[self.furthest].call as usize
    }

    fn search_from(&mut self, start: &M::State, mut ends: Option<&mut BTreeSet<M::State>>) -> Result<bool, Limit> {
        let mut state = self.intern(start.clone())?;
        let mut taken: Vec<(u32, u32)> = Vec::new();
        let mut fingerprint = 0u128;
        let mut at = self.nodes[HEAD].next as usize;
        loop {
            let mut is_dead_end = false;
            if self.returns_left == 0 {
                match &mut ends {
                    None => {
                        self.unlift_all(&taken);
                        return Ok(true);
                    }
                    Some(ends) => {
                        ends.insert(self.states.get(state).clone());
                        is_dead_end = true;
                    }
                }
            } else if self.nodes[at].is_return {
                self.record_dead_end(at, &taken, state);
                is_dead_end = true;
            }
            if is_dead_end {
                let Some((call, earlier)) = taken.pop() else { return Ok(false) };
                self.unlift(call);
                fingerprint ^= random_word(u64::from(call));
                state = earlier;
                at = self.nodes[self.node_indices[call as usize].0 as usize].next as usize;
                continue;
            }
            let call = self.nodes[at].call;
            if let Some(next) = self.try_call(call, state, fingerprint)? {
                taken.push((call, state));
                fingerprint ^= random_word(u64::from(call));
                state = next;
                self.lift(call);
                at = self.nodes[HEAD].next as usize;
            } else {
                at = self.nodes[at].next as usize;
            }
        }
    }

    /// The state after the call, if the model allows it and the configuration is new.
    fn try_call(&mut self, call: u32, state: u32, fingerprint: u128) -> Result<Option<u32>, Limit> {
        let timed = &self.calls[call as usize];
        let Some(next) = self.model.step(self.states.get(state), &timed.call) else { return Ok(None) };
        let next = self.intern(next)?;
        if timed.until_ns.is_none() && next == state {
            return Ok(None); // An indeterminate call that changes nothing can be left out.
        }
        if let Some(trace) = &mut self.trace {
            trace.after[call as usize].insert(self.states.get(next).clone());
        }
        let configuration = fingerprint ^ random_word(u64::from(call)) ^ random_word(u64::from(next) | 1 << 63);
        if !self.visited.insert(configuration) {
            return Ok(None);
        }
        self.reservation.tried += 1;
        if self.reservation.tried > self.tries_max {
            return Err(Limit::Tries);
        }
        if self.reservation.tried.is_multiple_of(CONFIGURATIONS_PER_CHARGE) {
            self.reservation.charge(CONFIGURATION_BYTES * CONFIGURATIONS_PER_CHARGE)?;
        }
        Ok(Some(next))
    }

    fn intern(&mut self, state: M::State) -> Result<u32, Limit> {
        let (number, is_new) = self.states.intern(state);
        if is_new {
            self.reservation.charge(self.model.state_bytes(self.states.get(number)))?;
        }
        Ok(number)
    }

    fn record_dead_end(&mut self, at: usize, taken: &[(u32, u32)], state: u32) {
        let is_further = at > self.furthest;
        self.furthest = self.furthest.max(at);
        let Some(trace) = &mut self.trace else { return };
        if is_further {
            trace.last.clear();
        }
        if at < self.furthest {
            return;
        }
        trace.last.insert(self.states.get(state).clone());
        if is_further || taken.len() > trace.longest.len() {
            let after = taken.iter().skip(1).map(|(_, state)| *state).chain([state]);
            let longest =
                taken.iter().zip(after).map(|((call, _), state)| (*call as usize, self.states.get(state).clone()));
            trace.longest = longest.collect();
        }
    }

    fn lift(&mut self, call: u32) {
        let (begin, end) = self.node_indices[call as usize];
        self.unlink(begin);
        if let Some(end) = end {
            self.unlink(end);
            self.returns_left -= 1;
        }
    }

    fn unlift(&mut self, call: u32) {
        let (begin, end) = self.node_indices[call as usize];
        if let Some(end) = end {
            self.relink(end);
            self.returns_left += 1;
        }
        self.relink(begin);
    }

    fn unlift_all(&mut self, taken: &[(u32, u32)]) {
        for (call, _) in taken.iter().rev() {
            self.unlift(*call);
        }
    }

    fn unlink(&mut self, at: u32) {
        let next = self.nodes[at as usize].next;
        let previous = self.nodes[at as usize].previous;
        self.nodes[previous as usize].next = next;
        self.nodes[next as usize].previous = previous;
    }

    fn relink(&mut self, at: u32) {
        let next = self.nodes[at as usize].next;
        let previous = self.nodes[at as usize].previous;
        self.nodes[previous as usize].next = at;
        self.nodes[next as usize].previous = at;
    }
}

/// 128 random bits for a number, the same in every run: two rounds of splitmix.
fn random_word(number: u64) -> u128 {
    let mix = |seed: u64| {
        let mut word = number.wrapping_add(seed).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        word = (word ^ (word >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        word ^ (word >> 31)
    };
    u128::from(mix(0x1234_5678_9ABC_DEF1)) << 64 | u128::from(mix(0xFEDC_BA98_7654_3217))
}

#[expect(clippy::disallowed_types, reason = "never iterated, so the order does not matter")]
type VisitedSet = std::collections::HashSet<u128, BuildHasherDefault<FoldHasher>>;

/// Fingerprints are already random, so hashing only folds them to 64 bits.
#[derive(Default)]
struct FoldHasher(u64);

impl Hasher for FoldHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u128(&mut self, fingerprint: u128) {
        self.0 = fingerprint as u64 ^ (fingerprint >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Interns states as numbers.
#[expect(clippy::disallowed_types, reason = "never iterated, so the order does not matter")]
struct States<S> {
    known: Vec<S>,
    numbers: std::collections::HashMap<S, u32>,
}

impl<S> Default for States<S> {
    #[expect(clippy::disallowed_types, reason = "never iterated, so the order does not matter")]
    fn default() -> Self {
        States { known: Vec::new(), numbers: std::collections::HashMap::new() }
    }
}

impl<S: Clone + Eq + std::hash::Hash> States<S> {
    /// Its number, and whether it is new.
    fn intern(&mut self, state: S) -> (u32, bool) {
        if let Some(number) = self.numbers.get(&state) {
            return (*number, false);
        }
        let number = self.known.len() as u32;
        self.known.push(state.clone());
        self.numbers.insert(state, number);
        (number, true)
    }

    fn get(&self, number: u32) -> &S {
        &self.known[number as usize]
    }
}
