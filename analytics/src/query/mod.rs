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
//! **Invariant.** A `Query` matches its schema: every column exists, every operator supports its operand types, and
//! every argument is within its limit. At run time only an overflow or too many groups can fail it.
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
mod expr;
mod functions;
pub(crate) mod json;
pub(crate) mod key_ranges;
mod names;
mod ordered;
mod parameters;
mod parse;
mod patterns;
mod program;
mod prune;
pub(crate) mod references;
mod refusal;
pub(crate) mod rows;
mod select;
mod statement;
mod syntax;
mod temporal;
#[cfg(test)]
mod tests;
mod text;
mod top_rows;
mod translate;
mod typed;

pub use compile::CompileOptions;
pub use describe::described_select;
pub use expr::{Arithmetic, Comparison, DatePart, Expr, whole};
pub use key_ranges::KeyRange;
pub use parameters::{Bindings, Parameter};
pub use parse::Text;
pub use program::Program;
pub(crate) use prune::cannot_overflow;
pub use prune::{PruneResult, verdict};
pub use statement::{Clauses, Outline, Statement, Table};
pub use text::StringPredicate;

use crate::value::ValueType;
use std::fmt;
use thiserror::Error;

/// A position in the text of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceLocation {
    /// Which part: `aggregates`, `where`, `group by`, `having`, `order by`, or `query` for a whole statement.
    pub part: &'static str,
    /// Line, from 1.
    pub line: u64,
    /// Column, from 1.
    pub column: u64,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}, line {}, column {}", self.part, self.line, self.column)
    }
}

/// A query is invalid or failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum QueryError {
    /// A syntax error.
    #[error("{place}: {message}")]
    Syntax {
        /// What was expected.
        message: String,
        /// The position of the error.
        place: SourceLocation,
    },
    /// No such column.
    #[error("{place}: there is no column `{name}`{hint}")]
    UnknownColumn {
        /// The name.
        name: String,
        /// The available columns, or the closest name.
        hint: String,
        /// The position of the name.
        place: SourceLocation,
    },
    /// An operator or function does not accept these operand types.
    #[error("{place}: {message}")]
    Mismatch {
        /// The operator or function, and what it accepts.
        message: String,
        /// The position of the expression.
        place: SourceLocation,
    },
    /// A result does not fit into 64 bits.
    #[error("{place}: a result exceeds 64 bits; cast an operand to double if an approximate result will do")]
    Overflow {
        /// The operator.
        place: SourceLocation,
    },
    /// A limit is exceeded.
    #[error("{what} exceed the limit {limit} ({limit_value})")]
    Limit {
        /// What there are too many of.
        what: &'static str,
        /// The limit's name.
        limit: &'static str,
        /// Its value.
        limit_value: usize,
    },
}

/// What is computed over the rows of a group.
#[derive(Clone, Debug, PartialEq)]
pub enum Function {
    /// The number of rows, or of non-missing values.
    Count,
    /// Distinct values, from a sketch.
    CountDistinct,
    /// The sum; exact for integers.
    Sum,
    /// The smallest value.
    Min,
    /// The largest value; NaN is larger than every number.
    Max,
    /// The arithmetic mean.
    Average,
    /// Sample variance or standard deviation.
    Variance {
        /// Whether to return the standard deviation.
        is_root: bool,
    },
    /// The value at a rank, from a sketch.
    Quantile(f64),
    /// The most frequent values, each with its count.
    Top(usize),
    /// Counts in equal-width bins, plus underflow and overflow.
    Histogram {
        /// Lower end of the first bin.
        low: f64,
        /// Upper end of the last bin, exclusive.
        high: f64,
        /// The number of bins.
        bins: usize,
    },
    /// Pearson's coefficients of every pair.
    Correlation {
        /// Whether to return the whole matrix instead of one coefficient.
        is_matrix: bool,
    },
}

/// One aggregate column of the result.
#[derive(Clone, Debug)]
pub struct Aggregate {
    /// The aggregate function.
    pub function: Function,
    /// Its arguments; empty for `count()`.
    pub arguments: Vec<Expr>,
    /// The name of the result column.
    pub name: String,
}

impl Aggregate {
    /// The type of the first argument.
    #[must_use]
    pub fn argument_kind(&self) -> Option<ValueType> {
        self.arguments.first().map(Expr::kind)
    }
}

/// A checked query.
#[derive(Clone, Debug)]
pub struct Query {
    /// The `where` condition; `None` selects all rows.
    pub filter: Option<Expr>,
    /// The `group by` columns.
    pub groups: Vec<usize>,
    /// The aggregates to compute.
    pub aggregates: Vec<Aggregate>,
}

impl Query {
    /// The columns it reads, ascending.
    #[must_use]
    pub fn columns(&self) -> Vec<usize> {
        let mut columns = self.groups.clone();
        let expressions = self.aggregates.iter().flat_map(|aggregate| &aggregate.arguments).chain(&self.filter);
        expressions.for_each(|expr| expr.collect_columns(&mut columns));
        columns.sort_unstable();
        columns.dedup();
        columns
    }
}
