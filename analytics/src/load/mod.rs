//! Loads files into columnar chunks.
//!
//! ```text
//!   reader ─▶ dictionaries of cells ─▶ types, from all rows ─▶ Dataset ─▶ run a statement
//! ```
//!
//! **Invariant.** An inferred type fits every cell of its column. A cell that does not parse as its declared type
//! becomes missing and is counted. An unreadable row is an error, as is a declared type that most of a column
//! contradicts.

mod columns;
mod dataset;
mod lines;
mod objects;
mod report;
mod run;
mod text_order;

pub use dataset::Dataset;
pub use run::Outcome;

#[cfg(test)]
mod query_tests;
#[cfg(test)]
mod tests;
