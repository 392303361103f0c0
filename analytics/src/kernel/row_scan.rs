//! Row scans: the filter and the top-N by which a kernel selects rows instead of aggregating them.

use crate::{
    expr::{Expr, Query},
    value::Value,
};
use std::cmp::Ordering;

/// Which rows [`Kernel::select_rows`](super::Kernel::select_rows) selects.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RowScan {
    /// `None` passes every row.
    pub filter: Option<Expr>,
    /// `None` selects every row that passes.
    pub top: Option<TopN>,
}

/// The first rows in the order of one column, and all that tie with the last of them. The caller breaks the ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopN {
    /// A column of any type, ordered as its [`Value`]s are.
    pub column: usize,
    /// How many rows; at least 1.
    pub rows: usize,
    /// Whether the largest value is first.
    pub is_descending: bool,
    /// Whether missing values are first, in either direction.
    pub nulls_first: bool,
}

impl RowScan {
    /// Selects the rows that pass `filter`, or the first of them.
    #[must_use]
    pub fn new(filter: Option<Expr>, top: Option<TopN>) -> RowScan {
        RowScan { filter, top }
    }

    /// A query with the same filter and columns, for pruning and costs.
    #[must_use]
    pub fn as_query(&self) -> Query {
        let groups = self.top.iter().map(|top| top.column).collect();
        Query { filter: self.filter.clone(), groups, aggregates: Vec::new() }
    }
}

impl TopN {
    /// The rows with the smallest values, missing values last.
    #[must_use]
    pub fn new(column: usize, rows: usize) -> TopN {
        TopN { column, rows, is_descending: false, nulls_first: false }
    }

    /// `Less` if `one` ranks before `other`.
    #[must_use]
    pub fn compare(&self, one: &Value, other: &Value) -> Ordering {
        let is_reversed = if one.is_missing() || other.is_missing() { self.nulls_first } else { self.is_descending };
        if is_reversed { other.cmp(one) } else { one.cmp(other) }
    }
}
