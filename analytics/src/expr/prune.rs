//! Zone map pruning: decides from column statistics whether a chunk can match a filter.
//!
//! **Invariant.** `Never` means that the filter is true in no row, `Always` that it is true in every row, and `Perhaps`
//! that the zone maps do not decide. Pruning changes no result and hides no overflow: an expression that could overflow
//! is always `Perhaps`.

use super::{Comparison, Expr};
use crate::{chunk::Chunk, value::Value};

/// What zone maps show about a filter over a whole chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PruneResult {
    /// No row passes.
    Never,
    /// The filter must be evaluated row by row.
    Perhaps,
    /// Every row passes.
    Always,
}

/// Evaluates `filter` against the zone maps of `chunk`.
#[must_use]
pub fn verdict(filter: &Expr, chunk: &Chunk) -> PruneResult {
    match filter {
        Expr::And(left, right) => match (verdict(left, chunk), verdict(right, chunk)) {
            // If the other side can overflow, it must still be evaluated.
            (PruneResult::Never, _) if cannot_overflow(right) => PruneResult::Never,
            (_, PruneResult::Never) if cannot_overflow(left) => PruneResult::Never,
            (PruneResult::Always, PruneResult::Always) => PruneResult::Always,
            _ => PruneResult::Perhaps,
        },
        Expr::Or(left, right) => match (verdict(left, chunk), verdict(right, chunk)) {
            (PruneResult::Never, PruneResult::Never) => PruneResult::Never,
            (PruneResult::Always, _) if cannot_overflow(right) => PruneResult::Always,
            (_, PruneResult::Always) if cannot_overflow(left) => PruneResult::Always,
            _ => PruneResult::Perhaps,
        },
        Expr::Compare { operator, left, right } => match (left.as_ref(), right.as_ref()) {
            (Expr::Column { index, .. }, Expr::Constant(value)) => against_zone(*operator, chunk, *index, value),
            (Expr::Constant(value), Expr::Column { index, .. }) => {
                against_zone(operator.mirrored(), chunk, *index, value)
            }
            _ => PruneResult::Perhaps,
        },
        Expr::Text { column, test } => {
            let column = &chunk.columns()[*column];
            let Some((dictionary, _)) = column.dictionary() else { return PruneResult::Perhaps };
            let passing = dictionary.iter().filter(|text| test.holds(text)).count();
            if passing == 0 {
                PruneResult::Never
            } else if passing == dictionary.len() && column.zone().missing == 0 {
                PruneResult::Always
            } else {
                PruneResult::Perhaps
            }
        }
        Expr::IsMissing(inner) => match inner.as_ref() {
            Expr::Column { index, .. } => {
                let missing = chunk.columns()[*index].zone().missing as usize;
                by_counts(missing, chunk.rows())
            }
            _ => PruneResult::Perhaps,
        },
        Expr::Not(inner) => match inner.as_ref() {
            Expr::IsMissing(column) => negate(verdict(&Expr::IsMissing(column.clone()), chunk)),
            _ => PruneResult::Perhaps,
        },
        Expr::Constant(Value::Bool(true)) => PruneResult::Always,
        Expr::Constant(_) => PruneResult::Never,
        _ => PruneResult::Perhaps,
    }
}

fn by_counts(matching: usize, rows: usize) -> PruneResult {
    if matching == 0 {
        PruneResult::Never
    } else if matching == rows {
        PruneResult::Always
    } else {
        PruneResult::Perhaps
    }
}

fn negate(verdict: PruneResult) -> PruneResult {
    match verdict {
        PruneResult::Never => PruneResult::Always,
        PruneResult::Perhaps => PruneResult::Perhaps,
        PruneResult::Always => PruneResult::Never,
    }
}

pub(crate) fn cannot_overflow(expr: &Expr) -> bool {
    let overflows = matches!(expr, Expr::Arithmetic { .. } | Expr::Absolute(..) | Expr::ToWhole(..));
    !overflows && expr.operands().into_iter().all(cannot_overflow)
}

fn against_zone(operator: Comparison, chunk: &Chunk, column: usize, value: &Value) -> PruneResult {
    let zone = chunk.columns()[column].zone();
    // NaN sorts above every number and is not covered by the bounds, so evaluate row by row.
    let is_nan = |value: &Value| matches!(value, Value::F64(number) if number.is_nan());
    if value.is_missing() || zone.missing as usize == chunk.rows() {
        return PruneResult::Never;
    }
    if zone.nans > 0 || is_nan(value) {
        return PruneResult::Perhaps;
    }
    let of_min = zone.min.cmp(value);
    let of_max = zone.max.cmp(value);
    let holds_min = operator.holds(of_min);
    let holds_max = operator.holds(of_max);
    let is_one_value = zone.min == zone.max;
    let verdict = match operator {
        Comparison::Equal if of_min.is_gt() || of_max.is_lt() => PruneResult::Never,
        Comparison::NotEqual if of_min.is_gt() || of_max.is_lt() => PruneResult::Always,
        Comparison::Equal | Comparison::NotEqual if !is_one_value => PruneResult::Perhaps,
        _ if holds_min && holds_max => PruneResult::Always,
        _ if !holds_min && !holds_max => PruneResult::Never,
        _ => PruneResult::Perhaps,
    };
    if verdict == PruneResult::Always && zone.missing > 0 { PruneResult::Perhaps } else { verdict }
}
