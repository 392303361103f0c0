//! Mergeable aggregate states and their final values.
//!
//! ```text
//!   rows ─▶ State ─┐
//!   rows ─▶ State ─┼─ merge, in the order of the rows ─▶ State ─ finish ─▶ Value
//!   rows ─▶ State ─┘
//! ```
//!
//! **Invariant.** Merging the states of disjoint rows gives the state of their union. Counts, integer sums, extremes
//! and sketches do not depend on the merge order. f64 sums do, within their error bound, so states are always merged in
//! row order and the same query gives bit-identical results.

mod columns;
mod correlation;
mod distinct;
mod histogram;
mod mean;
mod merger;
mod meter;
mod moments;
mod partial;
mod quantile;
mod sum;
mod wire;

pub use correlation::Correlation;
pub use distinct::Distinct;
pub use histogram::{Histogram, bin_of};
pub use merger::Merger;
pub(crate) use meter::Meter;
pub use moments::Moments;
pub use partial::{Group, Partial, PartialBuilder, check_groups, group_bytes, limits_for_memory, states};
pub use quantile::{Quantile, cell_of as quantile_cell};
pub use sum::FloatSum;
pub(crate) use sum::two_sum;
pub use wire::WireError;

use crate::{
    expr::{Aggregate, Function, QueryError},
    intern,
    limits::Limits,
    value::{Value, ValueType},
};
use std::collections::BTreeMap;

/// The running state of one aggregate for one group.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// The number of rows, or of non-missing values.
    Count(u64),
    /// A sketch of distinct values.
    Distinct(Distinct),
    /// An exact integer sum and its value count.
    Whole {
        /// The number of values.
        count: u64,
        /// Their sum: 2^64 values of 64 bits fit.
        sum: i128,
    },
    /// A sum of f64.
    Float(FloatSum),
    /// The smallest or largest value; `Missing` = none yet.
    Extreme {
        /// Whether the largest is wanted.
        is_max: bool,
        /// The extreme so far.
        best: Value,
    },
    /// Mean and sum of squared deviations.
    Moments(Moments),
    /// A sketch of the distribution.
    Quantile(Quantile),
    /// The frequency of each value.
    Top(BTreeMap<Value, u64>),
    /// Counts in bins.
    Histogram(Histogram),
    /// Means and co-moments.
    Correlation(Correlation),
}

impl State {
    /// Creates the empty state of an aggregate.
    #[must_use]
    pub fn new(aggregate: &Aggregate) -> State {
        match &aggregate.function {
            Function::Count => State::Count(0),
            Function::CountDistinct => State::Distinct(Distinct::default()),
            Function::Sum | Function::Average if aggregate.argument_kind() == Some(ValueType::F64) => {
                State::Float(FloatSum::default())
            }
            Function::Sum | Function::Average => State::Whole { count: 0, sum: 0 },
            Function::Min => State::Extreme { is_max: false, best: Value::Missing },
            Function::Max => State::Extreme { is_max: true, best: Value::Missing },
            Function::Variance { .. } => State::Moments(Moments::default()),
            Function::Quantile(_) => State::Quantile(Quantile::default()),
            Function::Top(_) => State::Top(BTreeMap::new()),
            Function::Histogram { low, high, bins } => State::Histogram(Histogram::new(*low, *high, *bins)),
            Function::Correlation { .. } => State::Correlation(Correlation::new(aggregate.arguments.len())),
        }
    }

    /// Adds the arguments of one row. The row is skipped if any of them is missing.
    ///
    /// # Errors
    /// If the number of distinct values exceeds a limit.
    ///
    /// # Panics
    /// If the values do not have the aggregate's types, which query validation rules out.
    pub fn add(&mut self, values: &[Value], limits: &Limits) -> Result<(), QueryError> {
        if values.iter().any(Value::is_missing) {
            return Ok(());
        }
        match (self, values) {
            (State::Count(count), _) => *count += 1,
            (State::Distinct(distinct), [value]) => distinct.insert(hash(value)),
            (State::Whole { count, sum }, [Value::I64(number)]) => {
                *count += 1;
                *sum += i128::from(*number);
            }
            (State::Float(sum), [Value::F64(number)]) => sum.add(*number),
            (State::Extreme { is_max, best }, [value]) => {
                if best.is_missing() || (*is_max && value > best) || (!*is_max && value < best) {
                    *best = value.clone();
                }
            }
            (State::Moments(moments), [Value::F64(number)]) => moments.add(*number),
            (State::Quantile(quantile), [Value::F64(number)]) => quantile.add(*number, 1),
            (State::Quantile(quantile), [Value::I64(number)]) => quantile.add(*number as f64, 1),
            (State::Top(counts), [value]) => add_top(counts, value.clone(), 1, limits)?,
            (State::Histogram(histogram), [Value::F64(number)]) => histogram.add(*number),
            (State::Correlation(correlation), values) => {
                let number = |value: &Value| if let Value::F64(number) = value { *number } else { f64::NAN };
                correlation.add(&values.iter().map(number).collect::<Vec<_>>());
            }
            (state, values) => panic!("{state:?} cannot add {values:?}; the query was type-checked"),
        }
        Ok(())
    }

    /// Merges the state of later rows into this one.
    ///
    /// # Errors
    /// As [`State::add`].
    ///
    /// # Panics
    /// If the two belong to different aggregates.
    pub fn merge(&mut self, later: &State, limits: &Limits) -> Result<(), QueryError> {
        match (self, later) {
            (State::Count(count), State::Count(more)) => *count += more,
            (State::Distinct(distinct), State::Distinct(more)) => distinct.merge(more),
            (State::Whole { count, sum }, State::Whole { count: more, sum: other }) => {
                *count += more;
                *sum += other;
            }
            (State::Float(sum), State::Float(more)) => sum.merge(more),
            (State::Extreme { is_max, best }, State::Extreme { best: other, .. }) => {
                let is_better = if *is_max { *other > *best } else { *other < *best };
                if !other.is_missing() && (best.is_missing() || is_better) {
                    *best = other.clone();
                }
            }
            (State::Moments(moments), State::Moments(more)) => moments.merge(more),
            (State::Quantile(quantile), State::Quantile(more)) => quantile.merge(more),
            (State::Top(counts), State::Top(more)) => {
                for (value, count) in more {
                    add_top(counts, value.clone(), *count, limits)?;
                }
            }
            (State::Histogram(histogram), State::Histogram(more)) => histogram.merge(more),
            (State::Correlation(correlation), State::Correlation(more)) => correlation.merge(more),
            (state, later) => panic!("{state:?} does not merge with {later:?}"),
        }
        Ok(())
    }

    /// Computes the aggregate's final value.
    #[must_use]
    pub fn finish(&self, function: &Function) -> Value {
        match (self, function) {
            (State::Count(count), _) => Value::I64(i64::try_from(*count).unwrap_or(i64::MAX)),
            (State::Distinct(distinct), _) => Value::I64(distinct.estimate().round() as i64),
            (State::Whole { count: 0, .. }, _) => Value::Missing,
            (State::Whole { count, sum }, Function::Average) => Value::F64(*sum as f64 / *count as f64),
            (State::Whole { sum, .. }, _) => i64::try_from(*sum).map_or(Value::Wide(*sum), Value::I64),
            (State::Float(sum), _) if sum.count() == 0 => Value::Missing,
            (State::Float(sum), Function::Average) => Value::F64(sum.total() / sum.count() as f64),
            (State::Float(sum), _) => Value::F64(sum.total()),
            (State::Extreme { best, .. }, _) => best.clone(),
            (State::Moments(moments), Function::Variance { is_root }) => {
                let variance = moments.variance();
                variance.map_or(Value::Missing, |v| Value::F64(if *is_root { v.sqrt() } else { v }))
            }
            (State::Quantile(quantile), Function::Quantile(rank)) => {
                quantile.at(*rank).map_or(Value::Missing, Value::F64)
            }
            (State::Top(counts), Function::Top(k)) => top(counts, *k),
            (State::Histogram(histogram), _) => histogram.finish(),
            (State::Correlation(correlation), Function::Correlation { is_matrix: true }) => correlation.matrix(),
            (State::Correlation(correlation), _) => correlation.coefficient(0, 1).map_or(Value::Missing, Value::F64),
            (state, function) => panic!("{state:?} is not a state of {function:?}"),
        }
    }
}

/// The hash of a value, the same for every kernel.
#[must_use]
pub fn hash(value: &Value) -> u64 {
    match value {
        Value::Text(text) => intern::text_hash(text),
        value => value.pattern().map_or(0, intern::mix),
    }
}

/// Adds `times` to the count of `value`.
///
/// # Errors
/// If the number of distinct values exceeds `top_values_max`.
pub fn add_top(counts: &mut BTreeMap<Value, u64>, value: Value, times: u64, limits: &Limits) -> Result<(), QueryError> {
    *counts.entry(value).or_default() += times;
    if counts.len() > limits.top_values_max {
        let limit = "top_values_max";
        let limit_value = limits.top_values_max;
        return Err(QueryError::Limit { what: "the distinct values of top_k", limit, limit_value });
    }
    Ok(())
}

/// Sorts by descending frequency; ties go to the smaller value.
fn top(counts: &BTreeMap<Value, u64>, k: usize) -> Value {
    let mut ranked: Vec<(&Value, u64)> = counts.iter().map(|(value, count)| (value, *count)).collect();
    ranked.sort_by(|left, right| right.1.cmp(&left.1).then_with(|| left.0.cmp(right.0)));
    ranked.truncate(k);
    let pair = |(value, count): (&Value, u64)| Value::List(vec![value.clone(), Value::I64(count as i64)]);
    Value::List(ranked.into_iter().map(pair).collect())
}

#[cfg(test)]
mod tests;
