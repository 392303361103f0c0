//! An exhaustive model checker for the commit protocol of transactions; `protocol` has the model.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/transactions.md` explains the rules.

mod protocol;

use protocol::{
    Op::{Add, Create, Read, Skip},
    Rule, Setup, World,
};
use std::collections::{BTreeSet, VecDeque};

/// The operations of two transactions on three shards, and the transaction of each attempt. A second attempt at a
/// transaction is its client repeating the request id through another coordinator, at any time.
const SETUPS: [Setup; 5] = [
    // Write skew, where a participant of one transaction is the primary of the other.
    Setup { programs: [[Add, Read, Add], [Read, Add, Skip]], attempts: &[0, 0, 1], without: None },
    // A condition that the other transaction, or the first attempt, makes false.
    Setup { programs: [[Create, Skip, Add], [Create, Add, Skip]], attempts: &[0, 0, 1], without: None },
    // Two participants with intents, and a read-only transaction.
    Setup { programs: [[Add, Add, Add], [Read, Read, Read]], attempts: &[0, 1], without: None },
    // A transaction within one shard, which makes a condition false at a second participant, or at the primary.
    Setup { programs: [[Add, Create, Add], [Skip, Add, Skip]], attempts: &[0, 0, 1], without: None },
    Setup { programs: [[Add, Skip, Create], [Skip, Skip, Add]], attempts: &[0, 0, 1], without: None },
];

/// Explores breadth-first. Returns the number of states, or a violation with a shortest trace.
fn explore(setup: &Setup) -> Result<usize, String> {
    let mut seen = BTreeSet::from([World::default()]);
    let mut trace = vec![None];
    let mut queue = VecDeque::from([(0, World::default())]);
    while let Some((number, world)) = queue.pop_front() {
        let successors = world.successors(setup);
        if let Some(violation) = world.violation(setup, successors.is_empty()) {
            let steps = std::iter::successors(trace[number], |(before, _): &(usize, _)| trace[*before]);
            let mut steps: Vec<_> = steps.map(|(_, step)| step).collect();
            steps.reverse();
            return Err(format!("{violation}: {steps:?}"));
        }
        for (step, next) in successors.into_iter().filter(|(_, next)| seen.insert(*next)) {
            queue.push_back((trace.len(), next));
            trace.push(Some((number, step)));
        }
    }
    Ok(seen.len())
}

#[test]
fn protocol_is_safe_in_every_order_of_steps() {
    for setup in &SETUPS {
        let states = explore(setup).unwrap();
        println!("{states} states of {:?}", setup.programs);
        assert!(states > 1_000, "the model does almost nothing");
    }
}

#[test]
fn every_rule_is_necessary() {
    // Each rule, the setup that needs it, and what happens without it.
    let cases = [
        (Rule::ReadsAreLocked, 0, "not serializable"),
        (Rule::PrimaryWaitsForLocks, 3, "not serializable"),
        (Rule::PlainReadsWait, 0, "not atomic"),
        (Rule::ResolverRuns, 1, "a lock is left"),
        (Rule::ResolverAsksPrimary, 1, "not atomic"),
        (Rule::AbortIsRecorded, 1, "not atomic"),
        (Rule::AbortIsKeptUntilHorizon, 1, "not atomic"),
        (Rule::CommitIsKeptUntilResolved, 1, "not atomic"),
        (Rule::CoordinatorAbortsOnlyBeforeCommit, 1, "not atomic"),
        (Rule::RequestsAreDeduplicated, 0, "committed twice"),
        (Rule::FailureIsLogged, 1, "a client got a wrong outcome"),
        (Rule::RepeatComparesAttempt, 0, "not atomic"),
        (Rule::PrepareIsAppliedOnce, 2, "not atomic"),
    ];
    for (rule, setup, expected) in cases {
        let violation = explore(&Setup { without: Some(rule), ..SETUPS[setup] }).expect_err(&format!("{rule:?}"));
        println!("without {rule:?}: {violation}");
        assert!(violation.starts_with(expected), "without {rule:?}: {violation}");
    }
}
