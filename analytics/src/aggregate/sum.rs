//! Compensated summation of f64.
//!
//! Each addition keeps its rounding error (Knuth's two-sum) in a second number. Infinities and NaN affect only the
//! first number, so they propagate as in IEEE 754.
//!
//! **Invariant.** When values are added one by one, the error is at most 2^-52 of the exact sum plus, per value, 2^-100
//! of the sum of magnitudes. A kernel may add partial sums computed in plain f64. The bound is then 2^-53 of the sum of
//! magnitudes per value of such a sum, which has at most 65,536 values, or 32 times the number of possible groups.

/// A compensated sum and its value count.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FloatSum {
    pub(super) count: u64,
    pub(super) high: f64,
    pub(super) low: f64,
}

impl FloatSum {
    /// Adds one value.
    #[inline]
    pub fn add(&mut self, number: f64) {
        self.add_sum(number, 1);
    }

    /// Adds a sum of `count` values.
    #[inline]
    pub fn add_sum(&mut self, number: f64, count: u64) {
        let sum = self.high + number;
        let part = sum - self.high;
        let lost = (self.high - (sum - part)) + (number - part);
        if lost.is_finite() {
            self.low += lost;
        }
        self.high = sum;
        self.count += count;
    }

    /// Merges the sum of later rows into this one.
    pub fn merge(&mut self, later: &FloatSum) {
        self.add_sum(later.high, later.count);
        self.low += later.low;
    }

    /// The number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The sum of the values.
    #[must_use]
    pub fn total(&self) -> f64 {
        if self.high.is_finite() { self.high + self.low } else { self.high }
    }
}
