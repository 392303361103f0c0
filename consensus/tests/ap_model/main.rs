//! An exhaustive model checker for the leaderless replication protocol.
//!
//! - `state`: three replicas of one key and a fourth that may join; messages may be delayed, duplicated or lost.
//! - `rules`: the protocol, with a switch for each rule.
//! - `steps`: writes, deliveries, hint replay, vector handover, full repair, crashes, wipes, GC and replica moves.
//! - `check`: the invariants.
//! - `touch`: a smaller model of touches and the two passes of the GC.
//!
//! **Invariant.** With all rules, no order of steps violates an invariant; without any one rule, some order does.
//! `docs/internals/leaderless.md` explains the rules.

mod check;
mod explore;
#[path = "../explorer/mod.rs"]
mod explorer;
mod rules;
mod state;
mod steps;
mod touch;
