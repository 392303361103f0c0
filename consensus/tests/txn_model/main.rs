//! An exhaustive model checker for the commit protocol of transactions; `protocol` has the model.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/transactions.md` explains the rules.

#[path = "../explorer/mod.rs"]
mod explorer;
mod protocol;

use explorer::{assert_violates, explore};
use protocol::{
    Op::{Add, Create, Read, Skip},
    Rule, Setup,
};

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
        assert_violates(&Setup { without: Some(rule), ..SETUPS[setup] }, rule, expected);
    }
}
