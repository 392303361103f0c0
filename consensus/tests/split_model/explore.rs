//! Breadth-first search of a state machine. The model of conversions uses it too.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

/// A state machine with invariants.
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

/// Explores breadth-first. Returns the number of states, or a violation with a shortest trace.
pub fn explore<M: Model>(model: &M) -> Result<usize, String> {
    let steps = model.steps();
    let mut seen = BTreeSet::from([model.start()]);
    let mut origins: Vec<Option<(usize, M::Step)>> = vec![None];
    let mut queue = VecDeque::from([(0, model.start())]);
    while let Some((number, world)) = queue.pop_front() {
        let mut is_final = true;
        for &step in &steps {
            let next = model.step(world, step);
            if next == world {
                continue;
            }
            is_final &= M::is_fault(step);
            if seen.insert(next) {
                queue.push_back((origins.len(), next));
                origins.push(Some((number, step)));
            }
        }
        if let Some(violation) = model.violation(&world, is_final) {
            let mut trace = Vec::new();
            let mut at = number;
            while let Some((before, step)) = origins[at] {
                trace.push(step);
                at = before;
            }
            trace.reverse();
            return Err(format!("{violation}: {trace:?}"));
        }
    }
    Ok(seen.len())
}

pub fn assert_violates<M: Model>(model: &M, rule: impl Debug, expected: &str) {
    let violation = explore(model).expect_err(&format!("nothing goes wrong without {rule:?}"));
    println!("without {rule:?}: {violation}");
    assert!(violation.starts_with(expected), "without {rule:?}: {violation}");
}
