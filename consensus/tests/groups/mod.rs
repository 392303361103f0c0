//! Nodes that hold many groups, most of them closed: rules G1-G4, T3, C1, G8, G23.

mod closing;
mod convoys;
mod dropping;
mod losses;
mod moving;
mod opening;
pub mod town;
