//! Layout of a group's aggregate state on the GPU, as words combined by add, min or max.
//!
//! ```text
//!   group  │ rows │ count │ sum low │ sum high │ best │ bin 0 │ bin 1 │ … │ key, if it is hashed │
//! ```
//!
//! All state is integer, so the order in which threads update it does not affect the result. An f64 sum is kept in
//! fixed point: two 31-bit limbs scaled to the column's largest magnitude, taken from its zone maps.
//!
//! **Invariant.** An f64 sum is used only if its error bound is within 2^-40 of that group's own sum, or, for a sum
//! of zero, of its values' magnitudes. Aggregates without such a layout (sketches, variances, sums of f64 expressions,
//! f64 with outliers, NaN or infinities) are rejected by name and left to another kernel.

use crate::{
    aggregate::{FloatSum, Histogram, State},
    chunk::Chunk,
    expr::{Aggregate, Expr, Function, Query},
    kernel::{magnitudes::Magnitudes, offload::Unsupported},
    value::{Value, ValueType},
};
use std::sync::Arc;

/// The most rows per launch, so that sums of 31-bit limbs fit in 64 bits.
pub const ROWS_MAX: u64 = 1 << 31;

/// The largest error bound of an f64 sum, relative to the sum.
const ERROR_MAX: f64 = 1.0 / (1_u64 << 40) as f64;

/// How a value is combined into a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Add,
    Min,
    Max,
}

/// The state words of one aggregate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AggregateLayout {
    /// No words: uses the group's row count.
    Rows,
    /// The number of values.
    Count,
    /// Count, and the sums of the lower and upper halves.
    Integer,
    /// Count and two limbs. `scale`, a power of two, applies to the first limb.
    Float { scale: f64, magnitudes: Magnitudes },
    /// Count, and the extreme as an order-preserving integer.
    Extreme { is_max: bool },
    /// Counts for underflow, each bin, and overflow.
    Bins { low: f64, high: f64, bins: usize },
}

/// The state words of one group.
#[derive(Clone, Debug)]
pub struct GroupLayout {
    /// Each aggregate's layout and the index of its first word.
    pub parts: Vec<(AggregateLayout, usize)>,
    /// The combine operation of each word. Word 0 is the row count.
    pub ops: Vec<Op>,
}

impl GroupLayout {
    /// The layout for a query over `chunks`. The error names an unsupported aggregate.
    pub fn new(query: &Query, chunks: &[&Arc<Chunk>]) -> Result<GroupLayout, Unsupported> {
        let mut shape = GroupLayout { parts: Vec::new(), ops: vec![Op::Add] };
        for aggregate in &query.aggregates {
            let part = part(aggregate, chunks).ok_or_else(|| Unsupported::Feature(aggregate.name.to_string()))?;
            if matches!(part, AggregateLayout::Float { magnitudes, .. } if !magnitudes.is_narrow()) {
                return Err(Unsupported::Feature(format!("{} of values that differ so much in size", aggregate.name)));
            }
            shape.parts.push((part, shape.ops.len()));
            match part {
                AggregateLayout::Rows => {}
                AggregateLayout::Count => shape.ops.push(Op::Add),
                AggregateLayout::Integer | AggregateLayout::Float { .. } => shape.ops.extend([Op::Add; 3]),
                AggregateLayout::Extreme { is_max } => {
                    shape.ops.extend([Op::Add, if is_max { Op::Max } else { Op::Min }])
                }
                AggregateLayout::Bins { bins, .. } => shape.ops.extend(vec![Op::Add; bins + 2]),
            }
        }
        Ok(shape)
    }

    /// Appends the words of a hashed key. As sums to which nothing is added, they start at zero and survive merging.
    pub fn append_key(&mut self, words: usize) {
        self.ops.resize(self.ops.len() + words, Op::Add);
    }

    /// Words per group.
    pub fn words(&self) -> usize {
        self.ops.len()
    }

    /// The words of a group without rows.
    pub fn empty(&self) -> Vec<u64> {
        let word = |op: &Op| match op {
            Op::Add => 0,
            Op::Min => i64::MAX.cast_unsigned(),
            Op::Max => i64::MIN.cast_unsigned(),
        };
        self.ops.iter().map(word).collect()
    }

    /// The index of an f64 sum among a group's states that fixed point may have rounded too much.
    ///
    /// Each value is rounded by at most half a unit of the second limb, and none to zero, because the column has no
    /// outliers. So a sum of zero is exact for values of one sign. With both signs it is accepted if the rounding is
    /// negligible even for the smallest value.
    pub fn inaccurate_sum(&self, states: &[State]) -> Option<usize> {
        self.parts.iter().zip(states).position(|((part, _), state)| {
            let (AggregateLayout::Float { scale, magnitudes }, State::Float(sum)) = (*part, state) else {
                return false;
            };
            let rounding = 2.0_f64.powi(-32) / scale;
            if sum.total() == 0.0 {
                sum.count() > 1 && magnitudes.can_cancel() && rounding > ERROR_MAX * magnitudes.min
            } else {
                sum.count() as f64 * rounding > ERROR_MAX * sum.total().abs()
            }
        })
    }

    /// Decodes a group's words into aggregate states.
    pub fn states(&self, query: &Query, words: &[u64]) -> Vec<State> {
        query
            .aggregates
            .iter()
            .zip(&self.parts)
            .map(|(aggregate, (part, at))| state(aggregate, *part, *at, words))
            .collect()
    }
}

fn part(aggregate: &Aggregate, chunks: &[&Arc<Chunk>]) -> Option<AggregateLayout> {
    let kind = aggregate.argument_kind();
    Some(match &aggregate.function {
        Function::Count if aggregate.arguments.is_empty() => AggregateLayout::Rows,
        Function::Count => AggregateLayout::Count,
        Function::Sum | Function::Average if kind == Some(ValueType::I64) => AggregateLayout::Integer,
        Function::Sum | Function::Average => float_layout(&aggregate.arguments[0], chunks)?,
        Function::Min | Function::Max if kind != Some(ValueType::Text) => {
            AggregateLayout::Extreme { is_max: aggregate.function == Function::Max }
        }
        Function::Histogram { low, high, bins } if *bins <= 256 => {
            AggregateLayout::Bins { low: *low, high: *high, bins: *bins }
        }
        _ => return None,
    })
}

/// The layout that scales an f64 column's largest magnitude to 31 bits; `None` unless the column is known to be finite.
fn float_layout(argument: &Expr, chunks: &[&Arc<Chunk>]) -> Option<AggregateLayout> {
    let Expr::Column { index, .. } = argument else { return None };
    let mut bounds = Vec::new();
    for chunk in chunks {
        let zone = chunk.columns()[*index].zone();
        if zone.nans > 0 {
            return None;
        }
        let magnitude = |end: &Value| if let Value::F64(number) = end { number.abs() } else { 0.0 };
        bounds.push((magnitude(&zone.min).max(magnitude(&zone.max)), chunk));
    }
    // Zone maps include deleted rows, and a deleted outlier would round the live values away.
    bounds.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    let mut largest = 0.0_f64;
    for (bound, chunk) in bounds {
        if bound <= largest {
            break;
        }
        largest = largest.max(largest_alive(chunk, *index).unwrap_or(bound));
    }
    if !largest.is_finite() {
        return None;
    }
    let exponent = if largest == 0.0 { 0 } else { largest.log2().floor() as i32 + 1 };
    let mut magnitudes = Magnitudes::of(argument, chunks);
    magnitudes.max = largest;
    // Both scales and their inverses must be representable as f64.
    (-900..=900).contains(&exponent).then(|| AggregateLayout::Float { scale: 2.0_f64.powi(31 - exponent), magnitudes })
}

/// The largest biased exponent of an f64 that `scale` brings below 2^31, as `kv_limbs` takes it.
pub fn exponent_max(scale: f64) -> u64 {
    (2.0_f64.powi(30) / scale).to_bits() >> 52
}

/// The largest magnitude among the live rows of an f64 column; `None` if no row is deleted.
fn largest_alive(chunk: &Chunk, index: usize) -> Option<f64> {
    let deleted = chunk.deleted()?;
    let column = &chunk.columns()[index];
    let mut patterns = vec![0; chunk.rows()];
    column.patterns(0, &mut patterns);
    let counts = |row: &usize| !deleted.contains(*row) && column.present().is_none_or(|present| present.contains(*row));
    Some((0..chunk.rows()).filter(counts).map(|row| f64::from_bits(patterns[row]).abs()).fold(0.0, f64::max))
}

fn state(aggregate: &Aggregate, part: AggregateLayout, at: usize, words: &[u64]) -> State {
    match part {
        AggregateLayout::Rows => State::Count(words[0]),
        AggregateLayout::Count => State::Count(words[at]),
        AggregateLayout::Integer => {
            let sum = (i128::from(words[at + 2].cast_signed()) << 32) + i128::from(words[at + 1]);
            State::Whole { count: words[at], sum }
        }
        AggregateLayout::Float { scale, .. } => {
            let fixed = (i128::from(words[at + 1].cast_signed()) << 31) + i128::from(words[at + 2]);
            let scale = scale * 2.0_f64.powi(31);
            // Two f64 hold its 94 bits exactly.
            let rounded = fixed as f64;
            let mut sum = FloatSum::default();
            sum.add_sum(rounded / scale, words[at]);
            sum.add_sum((fixed - rounded as i128) as f64 / scale, 0);
            State::Float(sum)
        }
        AggregateLayout::Extreme { is_max } => {
            let key = words[at + 1].cast_signed();
            let best = match aggregate.argument_kind().unwrap_or(ValueType::I64) {
                _ if words[at] == 0 => Value::Missing,
                ValueType::F64 => Value::F64(crate::kernel::cpu::loops::of_ordered(key)),
                kind => Value::of_pattern(kind, key.cast_unsigned()),
            };
            State::Extreme { is_max, best }
        }
        AggregateLayout::Bins { low, high, bins } => {
            let mut histogram = Histogram::new(low, high, bins);
            histogram.add_counts(&words[at..at + bins + 2]);
            State::Histogram(histogram)
        }
    }
}
