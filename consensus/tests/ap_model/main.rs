//! An exhaustive model checker for the leaderless replication protocol.
//!
//! - `state`: three replicas of one key and a fourth that may join; messages may be delayed, duplicated or lost.
//! - `rules`: the protocol, with a switch for each rule.
//! - `steps`: writes, deliveries, hint replay, vector handover, full repair, crashes, wipes, GC and replica moves.
//! - `check`: the invariants.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/leaderless.md` explains the rules.

mod check;
mod explore;
#[allow(dead_code, reason = "this model has no fixed list of steps, so it does not use `Model`")]
#[path = "../explorer/mod.rs"]
mod explorer;
mod rules;
mod state;
mod steps;
