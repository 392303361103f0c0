//! Fused loops: the most common query shapes, each as a single loop over a whole chunk.
//!
//! ```text
//!   sum(x)                   four parts of the column side by side
//!   sum(x) where k < c       codes ─compare─▶ mask in a register ─▶ sums of x            no mask in memory
//!   sum(x) by k              code = index of a pair; sum and count are added at once     no indices in memory
//! ```
//!
//! Each reads several sequential streams, which suits hardware prefetching; batching would restart it every batch.
//!
//! **Invariant.** Used only for columns without missing values in chunks without deleted rows. Everything else takes
//! the general path, with the same result.

use super::{
    accumulate::{GroupAccumulators, Pair},
    dispatch::{Level, Work, run},
    eval::code_range,
    loops::Code,
};
use crate::{
    chunk::{Chunk, Encoding, Lanes, Packed},
    expr::{Comparison, Expr, Function, Query},
    value::{Value, ValueType},
};
use std::ops::IndexMut;

/// Independent accumulators per sum.
const LANES: usize = 32;

/// The parts of one column that a plain sum reads side by side.
const STREAMS: usize = 4;

/// The words of a column, if it is not compressed and has no missing values.
fn raw_words(chunk: &Chunk, index: usize) -> Option<&[u64]> {
    let column = &chunk.columns()[index];
    match column.encoding() {
        Encoding::Words(words) if column.present().is_none() => Some(&words[..chunk.rows()]),
        _ => None,
    }
}

/// The raw words of the summed column, if it has the type `wanted` and the query and chunk allow a fused loop.
fn summed_as<'a>(wanted: ValueType, query: &Query, chunk: &'a Chunk) -> Option<&'a [u64]> {
    let [aggregate] = &query.aggregates[..] else { return None };
    let Expr::Column { index, kind } = aggregate.arguments.first()? else { return None };
    let is_sum = matches!(aggregate.function, Function::Sum | Function::Average);
    if is_sum && *kind == wanted && chunk.deleted().is_none() { raw_words(chunk, *index) } else { None }
}

fn summed_words<'a>(query: &Query, chunk: &'a Chunk) -> Option<&'a [u64]> {
    summed_as(ValueType::F64, query, chunk)
}

struct Unfiltered<'a>(&'a [u64]);

impl Work for Unfiltered<'_> {
    type Output = (u64, f64);

    #[inline(always)]
    fn work(self) -> (u64, f64) {
        let mut sums = [[0.0_f64; LANES / STREAMS]; STREAMS];
        let blocks = self.0.as_chunks::<{ LANES / STREAMS }>().0;
        let steps = blocks.len() / STREAMS;
        for step in 0..steps {
            for (stream, sums) in sums.iter_mut().enumerate() {
                for (sum, word) in sums.iter_mut().zip(&blocks[stream * steps + step]) {
                    *sum += f64::from_bits(*word);
                }
            }
        }
        let total: f64 = sums.as_flattened().iter().sum();
        (self.0.len() as u64, self.0[steps * LANES..].iter().fold(total, |total, word| total + f64::from_bits(*word)))
    }
}

/// As [`filtered_sum`], for two columns of raw integers.
pub fn filtered_integer_sum(level: Level, query: &Query, chunk: &Chunk) -> Option<(u64, i128)> {
    let Some(Expr::Compare { operator, left, right }) = &query.filter else { return None };
    let Expr::Column { index, kind: ValueType::I64 | ValueType::Timestamp } = **left else { return None };
    let Expr::Constant(Value::I64(constant) | Value::Timestamp(constant)) = **right else { return None };
    let (low, high) = match operator {
        Comparison::Equal => (constant, constant),
        Comparison::NotEqual => (constant.wrapping_add(1), constant.wrapping_sub(1)),
        Comparison::Less => (i64::MIN, constant.checked_sub(1)?),
        Comparison::LessOrEqual => (i64::MIN, constant),
        Comparison::Greater => (constant.checked_add(1)?, i64::MAX),
        Comparison::GreaterOrEqual => (constant, i64::MAX),
    };
    let keys = raw_words(chunk, index)?;
    let words = summed_as(ValueType::I64, query, chunk)?;
    let width = high.wrapping_sub(low).cast_unsigned();
    Some(run(level, FilteredIntegers { keys, low: low.cast_unsigned(), width, words }))
}

/// The range `low ..= low + width` may wrap around.
struct FilteredIntegers<'a> {
    keys: &'a [u64],
    low: u64,
    width: u64,
    words: &'a [u64],
}

impl Work for FilteredIntegers<'_> {
    type Output = (u64, i128);

    #[inline(always)]
    fn work(self) -> (u64, i128) {
        let mut count = 0_u64;
        // Sums of 32-bit halves cannot overflow within a chunk.
        let mut lower = 0_u64;
        let mut upper = 0_i64;
        for (key, word) in self.keys.iter().zip(self.words) {
            let mask = if key.wrapping_sub(self.low) <= self.width { u64::MAX } else { 0 };
            let word = word & mask;
            count = count.wrapping_sub(mask);
            lower = lower.wrapping_add(word & 0xFFFF_FFFF);
            upper = upper.wrapping_add(word.cast_signed() >> 32);
        }
        (count, (i128::from(upper) << 32) + i128::from(lower))
    }
}

/// The count and sum of `sum(x)` or `sum(x) where k < c`; `None` if the query has another shape or the chunk does not
/// qualify.
pub fn filtered_sum(level: Level, query: &Query, chunk: &Chunk) -> Option<(u64, f64)> {
    let Some(filter) = &query.filter else { return Some(run(level, Unfiltered(summed_words(query, chunk)?))) };
    let Expr::Compare { operator, left, right } = filter else { return None };
    let (Expr::Column { index, .. }, Expr::Constant(value)) = (left.as_ref(), right.as_ref()) else { return None };
    let words = summed_words(query, chunk)?;
    let column = &chunk.columns()[*index];
    let (Encoding::Packed { base, numbers }, None) = (column.encoding(), column.present()) else { return None };
    let (low, high, true) = code_range(*operator, *base, value)? else { return None };
    if low > high {
        return Some((0, 0.0));
    }
    match numbers.lanes() {
        Lanes::U8(codes) => {
            let low = u8::try_from(low).ok()?;
            let high = u8::try_from(high).unwrap_or(u8::MAX);
            Some(run(level, Filtered { codes, low, width: high - low, words }))
        }
        Lanes::U16(codes) => {
            let low = u16::try_from(low).ok()?;
            let high = u16::try_from(high).unwrap_or(u16::MAX);
            Some(run(level, Filtered { codes, low, width: high - low, words }))
        }
        Lanes::U32(codes) => Some(run(level, Filtered { codes, low, width: high - low, words })),
        Lanes::Zero | Lanes::Narrow(..) => None,
    }
}

struct Filtered<'a, T> {
    codes: &'a [T],
    low: T,
    width: T,
    words: &'a [u64],
}

impl<T: Code> Work for Filtered<'_, T> {
    type Output = (u64, f64);

    #[inline(always)]
    fn work(self) -> (u64, f64) {
        let Filtered { codes, low, width, words } = self;
        let mut sums = [0.0_f64; LANES];
        let mut counts = [0_u64; LANES];
        let (blocks, rest) = words.as_chunks::<LANES>();
        let (code_blocks, rest_codes) = codes[..words.len()].as_chunks::<LANES>();
        for (block, codes) in blocks.iter().zip(code_blocks) {
            for lane in 0..LANES {
                let mask = if codes[lane].minus(low) <= width { u64::MAX } else { 0 };
                sums[lane] += f64::from_bits(block[lane] & mask);
                counts[lane] = counts[lane].wrapping_sub(mask);
            }
        }
        for (lane, (word, code)) in rest.iter().zip(rest_codes).enumerate() {
            if code.minus(low) <= width {
                sums[lane] += f64::from_bits(*word);
                counts[lane] += 1;
            }
        }
        let mut span = LANES / 2;
        while span > 0 {
            for lane in 0..span {
                sums[lane] += sums[lane + span];
            }
            span /= 2;
        }
        (counts.iter().sum(), sums[0])
    }
}

/// Accumulates `sum(x) by k`, where `min` is the key of group number 0. Returns false if the query has another shape or
/// the chunk does not qualify.
pub fn grouped_sum(level: Level, query: &Query, chunk: &Chunk, min: i64, totals: &mut GroupAccumulators<'_>) -> bool {
    let ([key], None) = (&query.groups[..], &query.filter) else { return false };
    let (Some(words), column) = (summed_words(query, chunk), &chunk.columns()[*key]) else { return false };
    let (Encoding::Packed { base, numbers }, None) = (column.encoding(), column.present()) else { return false };
    if matches!(numbers.lanes(), Lanes::Zero) {
        return false;
    }
    let Some((pairs, copies)) = totals.pairs(words.len()) else { return false };
    // Skip slot 0, which is for unselected rows, and offset the slice so that a code is the index of its slot.
    let pairs = &mut pairs[(base.wrapping_sub(min) as usize + 1) * copies..];
    // A constant number of copies in each arm makes indexing a shift and an addition.
    if copies == 4 {
        run(level, Grouped { numbers, words, slots: pairs.as_chunks_mut::<4>().0 });
    } else {
        run(level, Grouped { numbers, words, slots: pairs.as_chunks_mut::<1>().0 });
    }
    true
}

struct Grouped<'a, const COPIES: usize> {
    numbers: &'a Packed,
    words: &'a [u64],
    slots: &'a mut [[Pair; COPIES]],
}

impl<const COPIES: usize> Work for Grouped<'_, COPIES> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        let Grouped { numbers, words, slots } = self;
        let is_padded = "there are slots for every byte";
        match numbers.lanes() {
            Lanes::Zero => {}
            // An array with a slot for every possible code needs no bounds checks.
            Lanes::U8(codes) => add::<u8, _, COPIES>(codes, words, slots.first_chunk_mut::<256>().expect(is_padded)),
            Lanes::U16(codes) => add(codes, words, slots),
            Lanes::U32(codes) => add(codes, words, slots),
            Lanes::Narrow(bits, packed) => {
                let slots = slots.first_chunk_mut::<16>().expect(is_padded);
                match bits {
                    1 => add_narrow::<1, 64, COPIES>(packed, words, slots),
                    2 => add_narrow::<2, 32, COPIES>(packed, words, slots),
                    _ => add_narrow::<4, 16, COPIES>(packed, words, slots),
                }
            }
        }
    }
}

/// Adds each word to the slot of its code, using the copies round-robin.
#[inline(always)]
fn add<T: Code, S: IndexMut<usize, Output = [Pair; COPIES]> + ?Sized, const COPIES: usize>(
    codes: &[T],
    words: &[u64],
    slots: &mut S,
) {
    let (blocks, rest) = words.as_chunks::<4>();
    let (code_blocks, rest_codes) = codes[..words.len()].as_chunks::<4>();
    for (words, codes) in blocks.iter().zip(code_blocks) {
        for row in 0..4 {
            accumulate(&mut slots[codes[row].half() as usize][row % COPIES], words[row]);
        }
    }
    for (row, (word, code)) in rest.iter().zip(rest_codes).enumerate() {
        accumulate(&mut slots[code.half() as usize][row % COPIES], *word);
    }
}

/// Like `add`, for codes narrower than a byte, one packed word at a time.
#[inline(always)]
fn add_narrow<const BITS: usize, const EACH: usize, const COPIES: usize>(
    packed: &[u64],
    words: &[u64],
    slots: &mut [[Pair; COPIES]; 16],
) {
    for (packed, words) in packed.iter().zip(words.chunks(EACH)) {
        let slot = |row: usize| (packed >> (row * BITS)) as usize & ((1 << BITS) - 1);
        if let Some(words) = words.first_chunk::<EACH>() {
            for row in 0..EACH {
                accumulate(&mut slots[slot(row)][row % COPIES], words[row]);
            }
        } else {
            words.iter().enumerate().for_each(|(row, word)| accumulate(&mut slots[slot(row)][row % COPIES], *word));
        }
    }
}

#[inline(always)]
fn accumulate(pair: &mut Pair, word: u64) {
    *pair = [pair[0] + f64::from_bits(word), pair[1] + 1.0];
}
