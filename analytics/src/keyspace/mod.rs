//! # Keyspace: queries over keys and JSON values
//!
//! ```text
//!   query text ─▶ Plan ── names the columns ──▶ Batch (rows of a scan) ─┐
//!                                               Table (columnar mirror) ┴─▶ View ─▶ Profile (type counts)
//!                                                                            └────▶ chunks of the resolved types
//! ```
//!
//! A field has no fixed type, so a segment stores one column for each type that occurs in it. The type of a column in
//! a query is resolved from the counts of the keyspace's [`Sample`] and of the selected rows of all shards
//! (`typing.rs`, which files use too). A query that would change or drop a selected value is refused (`losses.rs`).
//!
//! **Invariant.** The counts and the typed columns depend only on the live rows: not on how they are split into
//! shards or segments, not on whether they come from a [`Batch`] or a [`Table`], and not on any index.

mod byte_range;
mod condition;
pub(crate) mod decode;
#[cfg(test)]
mod equivalence_tests;
mod extractor;
pub(crate) mod field;
#[cfg(test)]
mod fixture;
pub(crate) mod flat;
mod key_limit;
pub(crate) mod losses;
mod plan;
mod sample;
mod segment;
mod selection;
pub(crate) mod shapes;
mod star;
mod table;
mod term;
#[cfg(test)]
mod tests;
mod types;
pub(crate) mod typing;
#[cfg(test)]
mod typing_tests;
mod view;

pub use crate::schema::KEY_COLUMN;
pub use decode::Projection;
pub use extractor::{Extracted, Extractor};
pub use key_limit::KeyLimit;
pub use losses::Warning;
pub use plan::{BoundQuery, IndexLookup, Plan, parse_schema};
pub use sample::Sample;
pub use segment::RowKind;
pub use star::{star_columns, star_needs_names};
pub use table::{COLUMNS_MAX, Table};
pub use types::{Profile, TypeCounts};
pub use typing::ColumnType;
pub use view::{Batch, View};

/// The column that holds a row's whole value: as JSON if it is that, and otherwise as text.
pub const VALUE_COLUMN: &str = "_value";

/// The column that stands for a row's fields until [`Plan::complete`] replaces it.
const STAR_COLUMN: &str = "*";
