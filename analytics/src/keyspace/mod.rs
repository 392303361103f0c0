//! # Keyspace: queries over keys and JSON values
//!
//! ```text
//!   query text ─▶ Plan ── names the columns ──▶ Batch (rows of a scan) ─┐
//!                                               Table (columnar mirror) ┴─▶ View ─▶ Profile (type counts)
//!                                                                            └────▶ chunks of the resolved types
//! ```
//!
//! A field has no fixed type, so a segment stores one column for each type that occurs in it. The type of a column in
//! a query is resolved from the type counts of the live rows of all shards ([`TypeCounts::kind`]).
//!
//! **Invariant.** The counts and the typed columns depend only on the live rows: not on how they are split into
//! shards or segments, and not on whether they come from a [`Batch`] or a [`Table`].

mod decode;
pub(crate) mod flat;
mod plan;
mod segment;
mod table;
#[cfg(test)]
mod tests;
mod types;
mod view;

pub use decode::Projection;
pub use plan::{BoundQuery, Plan, parse_schema};
pub use table::{COLUMNS_MAX, Table};
pub use types::{Profile, TypeCounts, Usage};
pub use view::{Batch, View};
pub(crate) use {decode::NAME_BYTES_MAX, segment::convert, types::classify};

/// The column that holds a row's key as text.
pub const KEY_COLUMN: &str = "_key";

/// The column that holds a row's whole value, if that is a JSON number, string or boolean.
pub const VALUE_COLUMN: &str = "_value";
