//! Row-at-a-time reference kernel, which specifies the results of all kernels.
//!
//! Keep it obvious rather than fast; optimizations belong in the other kernels.

use super::{Cost, Kernel, RowScan, ScanError};
use crate::{
    aggregate::{Group, Partial, State, check_groups, states},
    chunk::{Chunk, Selection},
    expr::{Expr, Query, QueryError},
    limits::Limits,
    value::Value,
};
use std::{collections::BTreeMap, sync::Arc};

/// The reference kernel.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scalar;

impl Kernel for Scalar {
    fn name(&self) -> &'static str {
        "scalar"
    }

    fn scan(&self, query: &Query, chunks: &[Arc<Chunk>], limits: &Limits) -> Result<(Partial, Cost), ScanError> {
        let mut groups: BTreeMap<Vec<Value>, Vec<State>> = BTreeMap::new();
        if query.groups.is_empty() {
            groups.insert(Vec::new(), states(query));
        }
        for chunk in chunks {
            for row in 0..chunk.rows() {
                if !passes(query.filter.as_ref(), chunk, row)? {
                    continue;
                }
                let key: Vec<Value> = query.groups.iter().map(|column| chunk.columns()[*column].get(row)).collect();
                let group = groups.entry(key).or_insert_with(|| states(query));
                for (aggregate, state) in query.aggregates.iter().zip(group) {
                    let arguments: Result<Vec<Value>, _> =
                        aggregate.arguments.iter().map(|argument| argument.value(chunk, row)).collect();
                    state.add(&arguments?, limits)?;
                }
                check_groups(groups.len(), limits)?;
            }
        }
        let groups = groups.into_iter().map(|(key, states)| Group { key, states }).collect();
        Ok((Partial::of_groups(groups), cost(query, chunks)))
    }

    fn select_rows(&self, scan: &RowScan, chunks: &[Arc<Chunk>]) -> Result<(Vec<Selection>, Cost), ScanError> {
        let mut selections = Vec::new();
        for chunk in chunks {
            let mut rows = Vec::new();
            for row in 0..chunk.rows() {
                if passes(scan.filter.as_ref(), chunk, row)? {
                    rows.push(row);
                }
            }
            if let Some(top) = &scan.top {
                let column = &chunk.columns()[top.column];
                let mut values: Vec<Value> = rows.iter().map(|row| column.get(*row)).collect();
                values.sort_by(|one, other| top.compare(one, other));
                values.truncate(top.rows);
                rows.retain(|row| values.last().is_some_and(|last| top.compare(&column.get(*row), last).is_le()));
            }
            let mut selection = Selection::none(chunk.rows());
            rows.into_iter().for_each(|row| selection.insert(row));
            selections.push(selection);
        }
        Ok((selections, cost(&scan.as_query(), chunks)))
    }
}

fn passes(filter: Option<&Expr>, chunk: &Chunk, row: usize) -> Result<bool, QueryError> {
    if chunk.deleted().is_some_and(|deleted| deleted.contains(row)) {
        return Ok(false);
    }
    match filter {
        Some(filter) => Ok(filter.value(chunk, row)? == Value::Bool(true)),
        None => Ok(true),
    }
}

fn cost(query: &Query, chunks: &[Arc<Chunk>]) -> Cost {
    let mut cost = Cost::default();
    let columns = query.columns();
    for chunk in chunks {
        cost.rows += chunk.rows() as u64;
        cost.bytes += columns.iter().map(|column| chunk.columns()[*column].bytes() as u64).sum::<u64>();
        cost.chunks_read += 1;
    }
    cost
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::suite;

    #[test]
    fn scalar_kernel_passes_the_suite() {
        suite::check(&Scalar);
        suite::check_rows(&Scalar);
    }
}
