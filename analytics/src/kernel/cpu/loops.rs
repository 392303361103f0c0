//! Vectorizable inner loops over cache-sized batches of columns.
//!
//! A mask has one byte per row, 0x00 or 0xFF. It is ANDed instead of branched on, so run time does not depend on
//! selectivity. Sums use 32 accumulators to hide the latency of additions. The order of additions is explicit, so
//! results are identical on every instruction set.
//!
//! **Invariant.** A value whose mask is 0x00 has no effect, even if it is NaN.

use super::dispatch::{Level, Work, run};
use crate::expr::Comparison;
use std::cmp::Ordering;

/// Independent accumulators per sum.
const LANES: usize = 32;

/// An element of a bit-packed column.
pub trait Code: Copy + PartialOrd {
    /// Widens to 64 bits.
    fn wide(self) -> u64;
    /// Wrapping subtraction.
    fn minus(self, other: Self) -> Self;
    /// Widens to 32 bits.
    fn half(self) -> u32;
}

impl Code for u8 {
    #[inline(always)]
    fn wide(self) -> u64 {
        self.into()
    }

    #[inline(always)]
    fn minus(self, other: Self) -> Self {
        self.wrapping_sub(other)
    }

    #[inline(always)]
    fn half(self) -> u32 {
        self.into()
    }
}

impl Code for u16 {
    #[inline(always)]
    fn wide(self) -> u64 {
        self.into()
    }

    #[inline(always)]
    fn minus(self, other: Self) -> Self {
        self.wrapping_sub(other)
    }

    #[inline(always)]
    fn half(self) -> u32 {
        self.into()
    }
}

impl Code for u32 {
    #[inline(always)]
    fn wide(self) -> u64 {
        u64::from(self)
    }

    #[inline(always)]
    fn minus(self, other: Self) -> Self {
        self.wrapping_sub(other)
    }

    #[inline(always)]
    fn half(self) -> u32 {
        self
    }
}

/// Whether each number lies within `low ..= low + width`.
struct Within<'a, T> {
    numbers: &'a [T],
    low: T,
    width: T,
    out: &'a mut [u8],
}

impl<T: Code> Work for Within<'_, T> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        for (out, number) in self.out.iter_mut().zip(self.numbers) {
            *out = flag(number.minus(self.low) <= self.width);
        }
    }
}

/// 0xFF or 0x00 for each number, by whether it lies within `low ..= low + width`.
pub fn within<T: Code>(level: Level, numbers: &[T], low: T, width: T, out: &mut [u8]) {
    run(level, Within { numbers, low, width, out });
}

#[inline(always)]
fn flag(holds: bool) -> u8 {
    if holds { 0xFF } else { 0 }
}

/// Compares two columns of bit patterns.
struct CompareColumns<'a> {
    operator: Comparison,
    is_float: bool,
    left: &'a [u64],
    right: &'a [u64],
    out: &'a mut [u8],
}

impl Work for CompareColumns<'_> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        let CompareColumns { is_float, left, right, out, .. } = self;
        // A constant operator in each arm makes each loop a single comparison.
        match self.operator {
            Comparison::Equal => compare_all(is_float, left, right, out, Ordering::is_eq),
            Comparison::NotEqual => compare_all(is_float, left, right, out, Ordering::is_ne),
            Comparison::Less => compare_all(is_float, left, right, out, Ordering::is_lt),
            Comparison::LessOrEqual => compare_all(is_float, left, right, out, Ordering::is_le),
            Comparison::Greater => compare_all(is_float, left, right, out, Ordering::is_gt),
            Comparison::GreaterOrEqual => compare_all(is_float, left, right, out, Ordering::is_ge),
        }
    }
}

#[inline(always)]
fn compare_all(is_float: bool, left: &[u64], right: &[u64], out: &mut [u8], holds: impl Fn(Ordering) -> bool) {
    if is_float {
        for ((out, left), right) in out.iter_mut().zip(left).zip(right) {
            *out = flag(holds(ordered(*left).cmp(&ordered(*right))));
        }
    } else {
        for ((out, left), right) in out.iter_mut().zip(left).zip(right) {
            *out = flag(holds(left.cast_signed().cmp(&right.cast_signed())));
        }
    }
}

/// Compares two columns of f64 or integer bit patterns.
pub fn compare(level: Level, operator: Comparison, is_float: bool, left: &[u64], right: &[u64], out: &mut [u8]) {
    run(level, CompareColumns { operator, is_float, left, right, out });
}

/// Maps the bits of an f64 to an order-preserving integer. Both zeros are equal and NaN is the greatest.
#[must_use]
#[inline(always)]
pub fn ordered(bits: u64) -> i64 {
    let number = f64::from_bits(bits);
    let bits = if number.is_nan() { f64::NAN.to_bits() } else { (number + 0.0).to_bits() }.cast_signed();
    bits ^ ((bits >> 63).cast_unsigned() >> 1).cast_signed()
}

/// The inverse of [`ordered`].
#[must_use]
pub fn of_ordered(number: i64) -> f64 {
    f64::from_bits((number ^ ((number >> 63).cast_unsigned() >> 1).cast_signed()).cast_unsigned())
}

struct CountMask<'a>(&'a [u8]);

impl Work for CountMask<'_> {
    type Output = u64;

    #[inline(always)]
    fn work(self) -> u64 {
        let mut total = 0_u64;
        // A count of 128 fits in a byte, so bytes are summed and widened once per block. Nothing can wrap;
        // `wrapping_add` only removes the overflow checks that would prevent vectorization.
        for block in self.0.chunks(128) {
            total += u64::from(block.iter().fold(0_u8, |sum, mark| sum.wrapping_add(mark & 1)));
        }
        total
    }
}

/// The number of selected rows in a mask.
pub fn count(level: Level, mask: &[u8]) -> u64 {
    run(level, CountMask(mask))
}

struct FloatTotal<'a> {
    numbers: &'a [u64],
    mask: &'a [u8],
}

impl Work for FloatTotal<'_> {
    type Output = f64;

    #[inline(always)]
    fn work(self) -> f64 {
        let mut lanes = [0.0_f64; LANES];
        let (blocks, rest) = self.numbers.as_chunks::<LANES>();
        let (masks, rest_mask) = self.mask.as_chunks::<LANES>();
        for (block, mask) in blocks.iter().zip(masks) {
            for lane in 0..LANES {
                lanes[lane] += f64::from_bits(block[lane] & wide(mask[lane]));
            }
        }
        for (lane, (number, mask)) in rest.iter().zip(rest_mask).enumerate() {
            lanes[lane] += f64::from_bits(number & wide(*mask));
        }
        // Pairwise reduction in a fixed order.
        let mut width = LANES / 2;
        while width > 0 {
            for lane in 0..width {
                lanes[lane] += lanes[lane + width];
            }
            width /= 2;
        }
        lanes[0]
    }
}

#[inline(always)]
fn wide(mask: u8) -> u64 {
    i64::from(mask.cast_signed()).cast_unsigned()
}

/// The sum of the selected f64 values.
pub fn sum_floats(level: Level, numbers: &[u64], mask: &[u8]) -> f64 {
    run(level, FloatTotal { numbers, mask })
}

struct CodeTotal<'a, T> {
    numbers: &'a [T],
    mask: &'a [u8],
}

impl<T: Code> Work for CodeTotal<'_, T> {
    type Output = u64;

    #[inline(always)]
    fn work(self) -> u64 {
        let mut lanes = [0_u64; LANES];
        let (blocks, rest) = self.numbers.as_chunks::<LANES>();
        let (masks, rest_mask) = self.mask.as_chunks::<LANES>();
        for (block, mask) in blocks.iter().zip(masks) {
            for lane in 0..LANES {
                lanes[lane] = lanes[lane].wrapping_add(block[lane].wide() & wide(mask[lane]));
            }
        }
        let rest: u64 = rest.iter().zip(rest_mask).map(|(number, mask)| number.wide() & wide(*mask)).sum();
        lanes.iter().sum::<u64>() + rest
    }
}

struct ByteTotal<'a> {
    numbers: &'a [u8],
    mask: &'a [u8],
}

impl Work for ByteTotal<'_> {
    type Output = u64;

    #[inline(always)]
    fn work(self) -> u64 {
        let mut total = 0_u64;
        // The sum of 256 bytes fits in 16 bits, and narrower accumulators give more SIMD lanes.
        for (numbers, masks) in self.numbers.chunks(256 * LANES).zip(self.mask.chunks(256 * LANES)) {
            let mut lanes = [0_u16; LANES];
            let (blocks, rest) = numbers.as_chunks::<LANES>();
            let (marks, rest_mask) = masks.as_chunks::<LANES>();
            for (block, mask) in blocks.iter().zip(marks) {
                for lane in 0..LANES {
                    lanes[lane] = lanes[lane].wrapping_add(u16::from(block[lane] & mask[lane]));
                }
            }
            total += lanes.iter().map(|lane| u64::from(*lane)).sum::<u64>();
            total += rest.iter().zip(rest_mask).map(|(number, mask)| u64::from(number & mask)).sum::<u64>();
        }
        total
    }
}

/// The sum of the selected codes, of which there may be at most 2^32.
pub fn sum_codes<T: Code>(level: Level, numbers: &[T], mask: &[u8]) -> u64 {
    run(level, CodeTotal { numbers, mask })
}

/// The sum of the selected bytes.
pub fn sum_bytes(level: Level, numbers: &[u8], mask: &[u8]) -> u64 {
    run(level, ByteTotal { numbers, mask })
}

struct IntegerTotal<'a> {
    numbers: &'a [u64],
    mask: &'a [u8],
}

impl Work for IntegerTotal<'_> {
    type Output = i128;

    #[inline(always)]
    fn work(self) -> i128 {
        // Sum the 32-bit halves separately in 64 bits, which is exact for 2^31 rows.
        let mut low = 0_u64;
        let mut high = 0_i64;
        for (number, mask) in self.numbers.iter().zip(self.mask) {
            let number = number & wide(*mask);
            low = low.wrapping_add(number & 0xFFFF_FFFF);
            high = high.wrapping_add(number.cast_signed() >> 32);
        }
        (i128::from(high) << 32) + i128::from(low)
    }
}

/// The exact sum of the selected integers.
pub fn sum_whole(level: Level, numbers: &[u64], mask: &[u8]) -> i128 {
    run(level, IntegerTotal { numbers, mask })
}

struct MinMax<'a> {
    is_float: bool,
    numbers: &'a [u64],
    mask: &'a [u8],
}

impl Work for MinMax<'_> {
    type Output = (i64, i64);

    #[inline(always)]
    fn work(self) -> (i64, i64) {
        if self.is_float {
            return min_max_of(self.numbers, self.mask, ordered);
        }
        min_max_of(self.numbers, self.mask, u64::cast_signed)
    }
}

#[inline(always)]
fn min_max_of(numbers: &[u64], mask: &[u8], key: impl Fn(u64) -> i64) -> (i64, i64) {
    let mut min = i64::MAX;
    let mut max = i64::MIN;
    for (number, mask) in numbers.iter().zip(mask) {
        let number = key(*number);
        min = min.min(if *mask == 0 { i64::MAX } else { number });
        max = max.max(if *mask == 0 { i64::MIN } else { number });
    }
    (min, max)
}

/// The minimum and maximum of the selected numbers, with f64 mapped by [`ordered`]; `(i64::MAX, i64::MIN)` if none is
/// selected.
pub fn ends(level: Level, is_float: bool, numbers: &[u64], mask: &[u8]) -> (i64, i64) {
    run(level, MinMax { is_float, numbers, mask })
}

struct Spread<'a> {
    words: &'a [u64],
    out: &'a mut [u8],
}

impl Work for Spread<'_> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        for (out, word) in self.out.chunks_mut(64).zip(self.words) {
            for (bit, out) in out.iter_mut().enumerate() {
                *out = flag(word >> bit & 1 == 1);
            }
        }
    }
}

/// Expands a bitmap to a mask with one byte per row.
pub fn spread(level: Level, words: &[u64], out: &mut [u8]) {
    run(level, Spread { words, out });
}

struct And<'a> {
    into: &'a mut [u8],
    other: &'a [u8],
}

impl Work for And<'_> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        for (into, other) in self.into.iter_mut().zip(self.other) {
            *into &= other;
        }
    }
}

/// ANDs `other` into `into`.
pub fn and(level: Level, into: &mut [u8], other: &[u8]) {
    run(level, And { into, other });
}

struct Indices<'a, T> {
    numbers: &'a [T],
    offset: u32,
    stride: u32,
    out: &'a mut [u32],
}

impl<T: Code> Work for Indices<'_, T> {
    type Output = ();

    #[inline(always)]
    fn work(self) {
        for (out, number) in self.out.iter_mut().zip(self.numbers) {
            // A missing row's number is masked later, so it must not panic on overflow here.
            *out = out.wrapping_add(number.half().wrapping_add(self.offset).wrapping_mul(self.stride));
        }
    }
}

/// Adds `(number + offset) × stride` to each element of `out`.
pub fn add_indices<T: Code>(level: Level, numbers: &[T], offset: u32, stride: u32, out: &mut [u32]) {
    run(level, Indices { numbers, offset, stride, out });
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_instruction_set_gives_the_same_bits(
            numbers in proptest::collection::vec(any::<f64>(), 0..300),
            marks: [bool; 300],
        ) {
            let bits: Vec<u64> = numbers.iter().map(|number| number.to_bits()).collect();
            let mask: Vec<u8> = marks.iter().take(bits.len()).map(|mark| flag(*mark)).collect();
            let bytes: Vec<u8> = bits.iter().map(|bits| *bits as u8).collect();
            let answers = |level| {
                let mut less = vec![0; bits.len()];
                compare(level, Comparison::Less, true, &bits, &vec![0; bits.len()], &mut less);
                let total = sum_floats(level, &bits, &mask).to_bits();
                let whole = sum_whole(level, &bits, &mask);
                (less, total, whole, ends(level, true, &bits, &mask), sum_bytes(level, &bytes, &mask))
            };
            let levels = Level::all();
            for level in &levels {
                prop_assert_eq!(answers(*level), answers(levels[0]), "{}", level.word());
            }
            let in_mask = || bits.iter().zip(&mask).filter(|(_, mask)| **mask != 0).map(|(bits, _)| *bits);
            let whole: i128 = in_mask().map(|bits| i128::from(bits.cast_signed())).sum();
            prop_assert_eq!(sum_whole(levels[0], &bits, &mask), whole);
            let least = in_mask().map(ordered).min().unwrap_or(i64::MAX);
            prop_assert_eq!(ends(levels[0], true, &bits, &mask).0, least);
            let total: u64 = bytes.iter().zip(&mask).map(|(byte, mask)| u64::from(byte & mask)).sum();
            prop_assert_eq!(sum_bytes(levels[0], &bytes, &mask), total);
            prop_assert_eq!(count(levels[0], &mask), in_mask().count() as u64);
        }

        #[test]
        fn ordered_preserves_float_order(left: f64, right: f64) {
            prop_assert_eq!(
                ordered(left.to_bits()).cmp(&ordered(right.to_bits())),
                crate::value::compare_numbers(left, right)
            );
            prop_assert_eq!(of_ordered(ordered(left.to_bits())), left);
        }
    }

    #[test]
    fn masked_nan_does_not_affect_sum() {
        let bits = [1.0_f64, f64::NAN, f64::INFINITY, 2.0].map(f64::to_bits);
        assert_eq!(sum_floats(Level::detect(), &bits, &[0xFF, 0, 0, 0xFF]), 3.0);
        assert!(sum_floats(Level::detect(), &bits, &[0xFF, 0xFF, 0, 0xFF]).is_nan());
    }
}
