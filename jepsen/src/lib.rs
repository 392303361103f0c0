//! Fault-injection testing of Kvorum: deterministic simulation, tests of real clusters, and history checkers.
//!
//! - `check`: consistency checkers (linearizability, sets, counters, sessions, receipts and more).
//! - `history`: operation histories in JSON Lines, Jepsen's EDN and Porcupine's logs.
//! - `model`: sequential models of a register, a counter, a set and a string.
//! - `real`: clusters of real processes, with a controllable network and a nemesis.
//! - `workload`: the clients that run during a test.
//! - `experiment`: a test described in a file, with its verdict and report.
//! - `campaign`: many seeds and runs, recorded in a ledger.
//! - `planted`: injected bugs that the tests must find.
//! - `sim`: a deterministic single-threaded simulation of three or five nodes, with crashes, message loss, clock skew
//!   and power cuts.
//!
//! Start reading at [`history`], [`check`] and [`sim`]. The crate uses only the public interfaces of the other crates.
//!
//! **Invariant.** Every failure prints the command that reproduces it.

pub mod campaign;
pub mod check;
pub mod experiment;
pub mod history;
pub mod model;
pub mod planted;
pub mod real;
pub mod sim;
pub mod workload;
