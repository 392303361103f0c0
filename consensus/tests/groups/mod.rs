//! Tests of nodes that hold many Raft groups, most of them hibernated.

mod closing;
mod convoys;
mod dropping;
mod losses;
mod moving;
mod opening;
pub mod town;
