//! # Tests of the history checkers
//!
//! - `cases`: small histories with known verdicts from `jepsen/tests/histories`, in every format.
//! - `recorded`: third-party histories with published verdicts, if they are available.
//! - `generated`: valid histories must pass, mutated ones must fail, and a reference search agrees with both methods.
//! - `transactions`, `txn_generated`: the same for the checkers of transactions, transfers and locks.
//! - `command`: `jepsen check` end to end: exit codes, windows, HTML pages and errors.
//!
//! **Invariant.** No expected verdict comes from the code under test: each is recorded, or found by an independent
//! search.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::print_stdout, reason = "a test that checks nothing must say so")]

mod cases;
mod command;
mod generated;
mod recorded;
mod reference;
mod transactions;
mod txn_generated;

use std::path::{Path, PathBuf};

/// The directory of checked-in histories.
fn histories() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/histories")
}
