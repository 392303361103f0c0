//! An exhaustive model checker for the conversion of a keyspace.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/conversion.md` gives the reasons for the rules.

#![allow(clippy::print_stdout, reason = "the counterexamples are worth reading")]

#[path = "../explorer/mod.rs"]
mod explorer;
mod protocol;

use explorer::{assert_violates, explore};
use protocol::{Mode, Rule, Setup};

#[test]
fn conversion_is_safe_and_ends_in_every_order_of_steps() {
    for source in [Mode::Cp, Mode::Ap] {
        let states = explore(&Setup { source, without: None, seeks_late_swap: false }).unwrap();
        println!("{states} states with a source in {source:?}");
        assert!(states > 10_000, "the model does almost nothing");
    }
}

#[test]
fn conversion_can_succeed_after_a_crash_and_a_failed_pause() {
    for source in [Mode::Cp, Mode::Ap] {
        let trace = explore(&Setup { source, without: None, seeks_late_swap: true }).unwrap_err();
        assert!(trace.starts_with("swapped"), "{trace}");
    }
}

#[test]
fn every_rule_is_necessary() {
    // Each rule, a source that needs it, and what happens without it.
    let cases = [
        (Rule::EveryReplicaCloses, Mode::Cp, "an old shard serves"),
        (Rule::EveryReplicaCloses, Mode::Ap, "a write is lost"),
        (Rule::CloseIsDurable, Mode::Cp, "a write is lost"),
        (Rule::CloseIsDurable, Mode::Ap, "a write is lost"),
        (Rule::DrainWaits, Mode::Cp, "a write is lost"),
        (Rule::DrainWaits, Mode::Ap, "a write is lost"),
        (Rule::BatchesAreOrdered, Mode::Cp, "a write is lost"),
        (Rule::TargetIsSealed, Mode::Cp, "a version goes back"),
        (Rule::SwapIsConditional, Mode::Ap, "a write is lost"),
        (Rule::ClosedCopierIsSilent, Mode::Cp, "a write is lost"),
        (Rule::OutcomesAreRecalled, Mode::Cp, "a write is applied twice"),
    ];
    for (rule, source, expected) in cases {
        assert_violates(&Setup { source, without: Some(rule), seeks_late_swap: false }, rule, expected);
    }
}
