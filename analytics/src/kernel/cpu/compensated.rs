//! Vectorized compensated summation, and which sums need it.
//!
//! Plain f64 addition is accurate for values of one sign and similar size. Other sums keep their rounding errors.

use super::dispatch::{Level, Work, run};
use crate::{
    aggregate::{FloatSum, two_sum},
    chunk::Chunk,
    expr::{Aggregate, Function},
    kernel::magnitudes::Magnitudes,
    value::ValueType,
};
use std::sync::Arc;

/// Independent accumulators.
const LANES: usize = 32;

/// Whether the aggregate is an f64 sum that plain addition may get wrong.
pub fn is_needed(aggregate: &Aggregate, chunks: &[&Arc<Chunk>]) -> bool {
    let is_sum = matches!(aggregate.function, Function::Sum | Function::Average);
    if !is_sum || aggregate.argument_kind() != Some(ValueType::F64) {
        return false;
    }
    let magnitudes = Magnitudes::of(&aggregate.arguments[0], chunks);
    magnitudes.can_cancel() || !magnitudes.is_narrow()
}

/// Adds the selected f64 values to `sum`, without counting them.
pub fn add(level: Level, numbers: &[u64], mask: &[u8], sum: &mut FloatSum) {
    let lanes = run(level, Blocks { numbers, mask });
    let mut done = 0;
    // After an infinity or NaN the lanes' errors are meaningless, and all values are added one by one.
    if lanes.as_flattened().iter().all(|part| part.is_finite()) {
        lanes.as_flattened().iter().for_each(|part| sum.add_sum(*part, 0));
        done = numbers.len() / LANES * LANES;
    }
    for (bits, mask) in numbers[done..].iter().zip(&mask[done..]) {
        sum.add_sum(selected(*bits, *mask), 0);
    }
}

#[inline(always)]
fn selected(bits: u64, mask: u8) -> f64 {
    f64::from_bits(bits & i64::from(mask.cast_signed()).cast_unsigned())
}

/// Sums whole blocks of `LANES` values, into the three numbers of a [`FloatSum`] for each lane.
struct Blocks<'a> {
    numbers: &'a [u64],
    mask: &'a [u8],
}

impl Work for Blocks<'_> {
    type Output = [[f64; LANES]; 3];

    #[inline(always)]
    fn work(self) -> Self::Output {
        let mut highs = [0.0; LANES];
        let mut lows = [0.0; LANES];
        let mut rests = [0.0; LANES];
        for (block, mask) in self.numbers.as_chunks::<LANES>().0.iter().zip(self.mask.as_chunks::<LANES>().0) {
            for lane in 0..LANES {
                let (high, lost) = two_sum(highs[lane], selected(block[lane], mask[lane]));
                let (low, lost) = two_sum(lows[lane], lost);
                highs[lane] = high;
                lows[lane] = low;
                rests[lane] += lost;
            }
        }
        [highs, lows, rests]
    }
}
