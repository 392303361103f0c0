//! SQL queries: parsed and type-checked before any row is read.
//!
//! ```text
//!   SQL text or clauses ─parse─▶ Statement ─compile─▶ Program { computed columns, Query, result expressions }
//!                                                                                   └─▶ executor
//! ```
//!
//! A [`Query`] is what the kernels compute: a filter, group columns and aggregates. A [`Program`] adds the rest of
//! SQL around it. Errors name part, line and column.
//!
//! Translation gives every expression a [logical type](crate::LogicalType), and lowers it to the five physical types.
//!
//! Joins, subqueries and window functions are not supported.

mod aggregates;
mod bind;
mod builtins;
mod casts;
mod compare;
mod compile;
mod computed;
mod decimal;
mod describe;
mod dialect;
mod documents;
mod functions;
pub(crate) mod key_ranges;
mod names;
mod ordered;
mod parameters;
mod parse;
mod patterns;
mod program;
pub(crate) mod references;
mod refusal;
pub(crate) mod rows;
mod select;
mod statement;
mod syntax;
mod temporal;
#[cfg(test)]
mod tests;
mod top_rows;
mod translate;
mod typed;

pub use crate::expr::{
    Aggregate, Arithmetic, Comparison, DatePart, Expr, Function, Query, QueryError, SourceLocation, StringPredicate,
};
pub use compile::CompileOptions;
pub use describe::{DESCRIBED_SELECT, described_select};
pub use key_ranges::KeyRange;
pub use parameters::{Bindings, Parameter};
pub use parse::Text;
pub use program::Program;
pub use references::Usage;
pub use statement::{Clauses, Outline, Statement, Table};
