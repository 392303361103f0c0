//! An exhaustive model checker for the split of a shard. `replicas` models the nodes' rows, and `requests` a
//! transaction that is retried across the split.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/splits.md` gives the reasons for the rules.

#![allow(clippy::print_stdout, reason = "the counterexamples are worth reading")]

#[path = "../explorer/mod.rs"]
mod explorer;
mod replicas;
mod requests;

use explorer::{Model, assert_violates, explore};

#[test]
fn rows_survive_a_split_in_every_order_of_steps() {
    use replicas::{Event, Laggard, Setup};
    let mut setups = vec![(Event::ChildMove, Laggard::Behind), (Event::BothMove, Laggard::Behind)];
    for event in [Event::Cancel, Event::LateMove, Event::ParentMove, Event::Removal, Event::Death, Event::Hibernation] {
        setups.extend([(event, Laggard::Behind), (event, Laggard::Empty)]);
    }
    for (event, laggard) in setups {
        let states = explore(&Setup { event, laggard, without: None }).unwrap();
        println!("{states} states of {event:?} with a replica that is {laggard:?}");
        assert!(states > 1_000, "the model does almost nothing");
    }
}

#[test]
fn every_rule_of_replicas_is_necessary() {
    use replicas::{Event, Laggard, Rule, Setup};
    // Each rule, the setup that needs it, and what happens without it.
    let cases = [
        (Rule::LogDecidesCancel, Event::Cancel, Laggard::Behind, "one failure loses rows"),
        (Rule::CancelIsRecorded, Event::Cancel, Laggard::Behind, "one failure loses rows"),
        (Rule::SealChecksVoters, Event::LateMove, Laggard::Behind, "one failure loses rows"),
        (Rule::OnlyNewerMapErasesChild, Event::Cancel, Laggard::Behind, "one failure loses rows"),
        (Rule::LogIsKeptUntilReady, Event::Cancel, Laggard::Behind, "one failure loses rows"),
        (Rule::ParentStaysUntilReady, Event::Removal, Laggard::Behind, "one failure loses rows"),
        (Rule::ParentMovesOnlyWhenReady, Event::ParentMove, Laggard::Behind, "one failure loses rows"),
        (Rule::FlushPrecedesChild, Event::Removal, Laggard::Behind, "one failure loses rows"),
        (Rule::UnsealedParentClaims, Event::Removal, Laggard::Behind, "a child lacks its rows"),
        (Rule::EmptyMemberClaims, Event::Removal, Laggard::Empty, "a child lacks its rows"),
        (Rule::SealedParentErasesNothing, Event::Removal, Laggard::Behind, "a child lacks its rows"),
        (Rule::ChildIsNeverBootstrapped, Event::Removal, Laggard::Behind, "a child lacks its rows"),
        (Rule::AddedReplicaRefusesRows, Event::BothMove, Laggard::Behind, "a child lacks its rows"),
        (Rule::MovedChildIsErased, Event::ChildMove, Laggard::Behind, "rows are left"),
        (Rule::EmptyChildVotes, Event::Death, Laggard::Behind, "a child never starts"),
        (Rule::LaggardWakesParent, Event::Hibernation, Laggard::Behind, "a child never starts"),
    ];
    for (rule, event, laggard, expected) in cases {
        assert_violates(&Setup { event, laggard, without: Some(rule) }, rule, expected);
    }
}

#[test]
fn retried_transaction_commits_once_in_every_order_of_steps() {
    use requests::{ACROSS_CHILDREN, PARENT_IS_PARTICIPANT, PARENT_IS_PRIMARY, Setup};
    for keys in [ACROSS_CHILDREN, PARENT_IS_PARTICIPANT, PARENT_IS_PRIMARY] {
        let states = explore(&Setup { keys, without: None }).unwrap();
        println!("{states} states of a transaction on {keys:?}");
        assert!(states > 100, "the model does almost nothing");
    }
}

#[test]
fn every_rule_of_requests_is_necessary() {
    use requests::{ACROSS_CHILDREN, PARENT_IS_PARTICIPANT, PARENT_IS_PRIMARY, Rule, Setup};
    let cases = [
        (Rule::RequestIdsAreCopied, ACROSS_CHILDREN, "committed twice"),
        (Rule::PrimaryIsLastByRange, PARENT_IS_PARTICIPANT, "committed twice"),
        (Rule::SealWaitsForLocks, PARENT_IS_PARTICIPANT, "not atomic"),
        (Rule::SealedShardRefusesWrites, ACROSS_CHILDREN, "not atomic"),
        (Rule::AttemptKeepsItsPrimary, PARENT_IS_PRIMARY, "not atomic"),
        (Rule::ParentOutlivesCommitRecords, PARENT_IS_PRIMARY, "not atomic"),
        (Rule::SealedShardAnswersAbort, PARENT_IS_PRIMARY, "a lock is left"),
    ];
    for (rule, keys, expected) in cases {
        assert_violates(&Setup { keys, without: Some(rule) }, rule, expected);
    }
}
