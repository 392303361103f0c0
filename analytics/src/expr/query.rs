//! What the kernels compute: a filter, group columns and aggregates.
//!
//! **Invariant.** A [`Query`] matches its schema: every column exists, every operator supports its operand types, and
//! every argument is within its limit. At run time only an overflow or too many groups can fail it.

use super::Expr;
use crate::value::ValueType;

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
