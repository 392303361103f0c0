//! Planted bugs: checks that the simulator detects deliberately injected defects.
//!
//! [`mod@kvorum_storage::planted`] lists the bugs, `hunt` searches a range of seeds for one, `table` formats the
//! results, and [`command`] runs the searches in parallel.
//!
//! **Invariant.** A seed counts as finding a bug only if the same program passes that seed with no bug enabled.

pub mod command;
mod hunt;
mod table;
