//! # Keyspace: queries over keys and JSON values
//!
//! ```text
//!   query text ─▶ Plan ── names the columns ──▶ Batch (rows of a scan) ─┐
//!                                               Table (columnar mirror) ┴─▶ View ─▶ Profile (type counts)
//!                                                                            └────▶ chunks of the resolved types
//! ```
//!
//! A field has no fixed type, so a segment stores one column for each type that occurs in it. The type of a column in
//! a query is resolved from the counts of the selected rows of all shards (`typing.rs`, which files use too).
//!
//! **Invariant.** The counts and the typed columns depend only on the live rows: not on how they are split into
//! shards or segments, and not on whether they come from a [`Batch`] or a [`Table`].

mod byte_range;
pub(crate) mod decode;
mod extractor;
pub(crate) mod field;
pub(crate) mod flat;
mod key_limit;
mod plan;
mod segment;
mod selection;
pub(crate) mod shapes;
mod star;
mod table;
#[cfg(test)]
mod tests;
mod types;
pub(crate) mod typing;
#[cfg(test)]
mod typing_tests;
mod view;

pub use crate::{result::Warning, schema::KEY_COLUMN};
pub use decode::Projection;
pub use extractor::{Extracted, Extractor};
pub use key_limit::KeyLimit;
pub use plan::{BoundQuery, Plan, parse_schema};
pub use segment::RowKind;
pub use selection::IndexCondition;
pub use star::{star_columns, star_needs_names};
pub use table::{COLUMNS_MAX, Table};
pub use types::{Profile, TypeCounts};
pub use typing::ColumnType;
pub use view::{Batch, View};

/// The column that holds a row's whole value, if that is JSON.
pub const VALUE_COLUMN: &str = "_value";

/// The column that stands for a row's fields until [`Plan::expand_star`] replaces it.
const STAR_COLUMN: &str = "*";
