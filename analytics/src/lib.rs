//! Columnar analytics engine: SQL aggregation and correlation on the CPU or a GPU.
//!
//! - `reader`, `load` and `keyspace` turn files, or the keys and JSON values of a keyspace, into columns.
//! - `store` and `chunk` hold them: 65,536 rows per chunk, each column in its smallest encoding.
//! - `query` parses and type-checks SQL, and compiles it to the typed expressions of `expr`.
//! - `executor` picks a `kernel` (scalar, cpu or cuda), which computes `aggregate` states.
//! - The result set is written as a table, JSON, CSV or Arrow.
//! - `correlate` computes correlation matrices of time series.
//!
//! Partial aggregates have a wire format and can be merged, so `kvd` computes them shard by shard. The crate does no
//! networking and has no clock; the caller measures time.
//!
//! **Invariant.** Integer results are exact and never wrap. f64 results are within a stated error bound and are
//! bit-reproducible. The choice of kernel never changes a result. Stored data carries a version and a checksum.

pub mod aggregate;
mod cell;
pub mod chunk;
pub mod correlate;
pub mod executor;
mod expr;
mod format;
pub mod intern;
mod json;
pub mod kernel;
pub mod keyspace;
pub mod limits;
pub mod load;
pub mod logical;
mod number;
pub mod query;
pub mod reader;
pub mod result;
pub mod schema;
pub mod store;
mod text;
pub mod timestamp;
pub mod value;

pub use logical::LogicalType;
pub use value::{Value, ValueType};
