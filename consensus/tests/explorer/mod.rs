//! Breadth-first search of a state space, so that a violation is shown with a shortest trace.
//!
//! Every `*_model` test includes this module. A model with a fixed list of steps implements [`Model`], and any other
//! implements [`StateSpace`].

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

/// The states of one search, and the set of those that it has visited.
pub trait StateSpace {
    type World;
    type Step: Copy + Debug;

    fn start(&self) -> Self::World;

    /// Adds a state to the visited set, and returns whether it is new.
    fn visit(&mut self, world: &Self::World) -> bool;

    /// Appends the possible steps and their results to `successors`. It fails if `world` violates an invariant.
    fn expand(&self, world: &Self::World, successors: &mut Vec<(Self::Step, Self::World)>) -> Result<(), String>;

    /// Checks a state as soon as a step reaches it, which ends the search a level before `expand` could.
    fn violation_on_arrival(&self, _: &Self::World) -> Option<String> {
        None
    }
}

/// The result of a search.
pub enum Outcome {
    /// All states, this many, satisfy the invariants.
    Passed(usize),
    /// The violated invariant and its trace.
    Violation(String),
    /// The state limit was exceeded.
    TooManyStates,
}

/// Visits every reachable state, up to `states_max`.
pub fn search<S: StateSpace>(mut space: S, states_max: usize) -> Outcome {
    let start = space.start();
    space.visit(&start);
    // States are numbered as they are found. The origin of a state is its predecessor and the step from there.
    let mut origins = vec![None];
    let mut queue = VecDeque::from([(0, start)]);
    let mut successors = Vec::new();
    while let Some((number, world)) = queue.pop_front() {
        if let Err(violation) = space.expand(&world, &mut successors) {
            return with_trace(&violation, &origins, number);
        }
        for (step, next) in successors.drain(..) {
            if !space.visit(&next) {
                continue;
            }
            let next_number = origins.len();
            origins.push(Some((number, step)));
            if let Some(violation) = space.violation_on_arrival(&next) {
                return with_trace(&violation, &origins, next_number);
            }
            if origins.len() > states_max {
                return Outcome::TooManyStates;
            }
            queue.push_back((next_number, next));
        }
    }
    Outcome::Passed(origins.len())
}

fn with_trace<Step: Copy + Debug>(violation: &str, origins: &[Option<(usize, Step)>], mut number: usize) -> Outcome {
    let mut trace = Vec::new();
    while let Some((before, step)) = origins[number] {
        trace.push(step);
        number = before;
    }
    trace.reverse();
    Outcome::Violation(format!("{violation}: {trace:?}"))
}

/// A state machine with invariants, whose steps are the same in every state.
pub trait Model {
    type World: Copy + Ord;
    type Step: Copy + Debug;

    fn start(&self) -> Self::World;

    fn steps(&self) -> Vec<Self::Step>;

    /// The world after a step; unchanged if the step is not possible.
    fn step(&self, world: Self::World, step: Self::Step) -> Self::World;

    /// Whether the step is a fault, on which progress must not depend.
    fn is_fault(step: Self::Step) -> bool;

    /// The first invariant that does not hold. `is_final` says that only faults are possible.
    fn violation(&self, world: &Self::World, is_final: bool) -> Option<&'static str>;
}

struct ModelSpace<'a, M: Model> {
    model: &'a M,
    steps: Vec<M::Step>,
    visited: BTreeSet<M::World>,
}

impl<M: Model> StateSpace for ModelSpace<'_, M> {
    type World = M::World;
    type Step = M::Step;

    fn start(&self) -> M::World {
        self.model.start()
    }

    fn visit(&mut self, world: &M::World) -> bool {
        self.visited.insert(*world)
    }

    fn expand(&self, world: &M::World, successors: &mut Vec<(M::Step, M::World)>) -> Result<(), String> {
        let mut is_final = true;
        for &step in &self.steps {
            let next = self.model.step(*world, step);
            if next != *world {
                is_final &= M::is_fault(step);
                successors.push((step, next));
            }
        }
        match self.model.violation(world, is_final) {
            Some(violation) => Err(violation.to_owned()),
            None => Ok(()),
        }
    }
}

/// Searches all states of a model. Returns their number, or a violation with a shortest trace.
pub fn explore<M: Model>(model: &M) -> Result<usize, String> {
    match search(ModelSpace { model, steps: model.steps(), visited: BTreeSet::new() }, usize::MAX) {
        Outcome::Passed(states) => Ok(states),
        Outcome::Violation(violation) => Err(violation),
        Outcome::TooManyStates => unreachable!("the search has no limit"),
    }
}

#[allow(clippy::print_stdout, reason = "the counterexamples are worth reading")]
pub fn assert_violates<M: Model>(model: &M, rule: impl Debug, expected: &str) {
    let violation = explore(model).expect_err(&format!("nothing goes wrong without {rule:?}"));
    println!("without {rule:?}: {violation}");
    assert!(violation.starts_with(expected), "without {rule:?}: {violation}");
}
