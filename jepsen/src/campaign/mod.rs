//! Campaigns: many simulation seeds and real runs, recorded in a ledger.
//!
//! [`ledger`] is the file and its totals, [`tally`] summarizes one real run, and [`command`] runs the campaign.
//! Verdicts come from the simulator and the experiments.
//!
//! **Invariant.** Each result is appended as soon as it is known, whatever the verdict, so an interruption loses no
//! earlier result.

pub mod command;
pub mod ledger;
pub mod tally;
