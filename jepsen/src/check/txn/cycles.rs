//! Finds the shortest cycle of a given shape in a strongly connected component.
//!
//! A shape is a small automaton over the kinds of edges. The search is breadth-first over *positions*, pairs of a node
//! and a state, from each vertex in turn. Components of the positions rule out most starts without any search.
//!
//! **Invariant.** A returned cycle has the shape and visits no vertex twice. Walks that do are dropped: each contains a
//! shorter cycle, which the search for that one's shape finds.

use super::{
    anomaly::{Order, Shape},
    graph::{Component, Kind, Link, component_numbers},
};
use crate::check::budget::{Limit, Reservation};
use std::collections::{BTreeSet, VecDeque};

/// One dependency of a cycle: the indices of its first and last edge, which differ if it passes through relays.
#[derive(Clone, Copy, Default)]
pub struct Hop {
    pub first: usize,
    pub last: usize,
}

/// The result of a search.
pub struct SearchResult {
    pub cycle: Option<Vec<Hop>>,
    /// Whether every start was tried.
    pub is_exhaustive: bool,
}

/// Accepts the edges of a cycle that follow its opening edge. It starts in state 0 and accepts in the last.
#[derive(Clone, Copy)]
struct Automaton {
    shape: Shape,
    order: Order,
    opening: Kind,
    states: usize,
}

impl Automaton {
    fn new(shape: Shape, order: Order) -> Self {
        let (opening, states) = match shape {
            Shape::G0 => (Kind::WriteWrite, 1),
            Shape::G1c => (Kind::WriteRead, 1),
            Shape::Single | Shape::G2 => (Kind::ReadWrite, 2),
            Shape::Nonadjacent => (Kind::ReadWrite, 4),
        };
        Automaton { shape, order, opening, states }
    }

    fn next(self, state: usize, kind: Kind) -> Option<usize> {
        match (self.shape, kind) {
            (_, Kind::Relay) => Some(state),
            (_, Kind::Process) if self.order != Order::Process => None,
            (_, Kind::RealTime) if self.order != Order::RealTime => None,
            (Shape::G0, Kind::WriteRead) | (Shape::G0 | Shape::G1c | Shape::Single, Kind::ReadWrite) => None,
            (Shape::G0 | Shape::G1c, _) => Some(0),
            (Shape::Single, _) | (Shape::G2, Kind::ReadWrite) => Some(1),
            (Shape::G2, _) => (state == 1).then_some(1),
            // Even states directly follow a read-write edge; states 2 and 3 follow the second.
            (Shape::Nonadjacent, Kind::ReadWrite) => (state % 2 == 1).then_some(2),
            (Shape::Nonadjacent, _) => Some(state | 1),
        }
    }

    /// The component of each position. If `reopens`, an opening edge may lead from the last state to the first.
    fn components(self, component: &Component, reopens: bool) -> Vec<usize> {
        component_numbers(component.links.len() * self.states, |position| {
            let state = position % self.states;
            component.links[position / self.states].iter().flat_map(move |link| {
                let reopened = (reopens && state == self.states - 1 && link.kind == self.opening).then_some(0);
                self.next(state, link.kind).into_iter().chain(reopened).map(move |next| link.to * self.states + next)
            })
        })
    }
}

/// Searches until it has followed about `steps_max` edges, and returns the shortest cycle so far.
pub fn shortest(
    component: &Component,
    shape: Shape,
    order: Order,
    steps_max: usize,
    budget: &mut Reservation,
) -> Result<SearchResult, Limit> {
    let automaton = Automaton::new(shape, order);
    let positions = component.links.len() * automaton.states;
    let mut search = Search {
        component,
        automaton,
        cyclic: automaton.components(component, true),
        rank: automaton.components(component, false),
        visited_from: vec![usize::MAX; positions],
        parents: vec![(0, Hop::default()); positions],
        steps: 0,
    };
    let length_min = if shape == Shape::Nonadjacent { 4 } else { 2 };
    let mut cycle: Option<Vec<Hop>> = None;
    for start in 0..component.vertices {
        budget.charge(0)?;
        let length_max = cycle.as_ref().map_or(usize::MAX, |cycle| cycle.len() - 1);
        if length_max < length_min {
            break;
        }
        if search.steps > steps_max {
            return Ok(SearchResult { cycle, is_exhaustive: false });
        }
        cycle = search.through(start, length_max).or(cycle);
    }
    Ok(SearchResult { cycle, is_exhaustive: true })
}

struct Search<'a> {
    component: &'a Component,
    automaton: Automaton,
    /// The positions of a cycle all have the same number here.
    cyclic: Vec<usize>,
    /// After the opening edge, this number never increases.
    rank: Vec<usize>,
    visited_from: Vec<usize>,
    parents: Vec<(usize, Hop)>,
    steps: usize,
}

impl Search<'_> {
    /// The shortest cycle whose opening edge leaves `start`.
    fn through(&mut self, start: usize, length_max: usize) -> Option<Vec<Hop>> {
        let Automaton { states, opening, .. } = self.automaton;
        let links = &self.component.links;
        let goal = start * states + states - 1;
        let mut queue = VecDeque::from([(goal, 0)]);
        let mut pending: Vec<&Link> = Vec::new();
        while let Some((from, length)) = queue.pop_front().filter(|(_, length)| *length < length_max) {
            for first in &links[from / states] {
                let state = match length {
                    0 => (first.kind == opening).then_some(0),
                    _ => self.automaton.next(from % states, first.kind),
                };
                let Some(state) = state else { continue };
                pending.push(first);
                while let Some(last) = pending.pop() {
                    self.steps += 1;
                    let to = last.to * states + state;
                    let may_reach_goal = self.cyclic[to] == self.cyclic[goal] && self.rank[to] >= self.rank[goal];
                    if !may_reach_goal || std::mem::replace(&mut self.visited_from[to], start) == start {
                        continue;
                    }
                    if last.to >= self.component.vertices {
                        pending.extend(&links[last.to]);
                        continue;
                    }
                    self.parents[to] = (from, Hop { first: first.edge, last: last.edge });
                    if to == goal {
                        return self.cycle(goal);
                    }
                    if last.to != start {
                        queue.push_back((to, length + 1));
                    }
                }
            }
        }
        None
    }

    /// Follows the parents from `goal` back to it; `None` if a vertex repeats.
    fn cycle(&self, goal: usize) -> Option<Vec<Hop>> {
        let mut hops = Vec::new();
        let mut vertices = BTreeSet::new();
        let mut at = goal;
        while vertices.insert(at / self.automaton.states) {
            hops.push(self.parents[at].1);
            at = self.parents[at].0;
        }
        hops.reverse();
        (at == goal).then_some(hops)
    }
}
