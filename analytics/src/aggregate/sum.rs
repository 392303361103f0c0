//! Compensated summation of f64.
//!
//! Each addition keeps its rounding error (Knuth's two-sum) in a second number, and the error of that in a third. The
//! third holds the ordinary values while a sum of fill values such as 1e37 occupies the other two. Infinities and NaN
//! propagate as in IEEE 754.
//!
//! **Invariant.** When n values are added one by one, the error is at most 2^-52 of the exact sum plus (n × 2^-52)³ of
//! the sum of magnitudes. A kernel may add partial sums computed in plain f64, if their values cannot cancel. Such a
//! sum is off by at most 2^-53 of itself per value, and has at most 65,536 values, or 32 times the possible groups.

/// A compensated sum and its value count.
#[derive(Clone, Copy, Debug, Default)]
pub struct FloatSum {
    pub(super) count: u64,
    pub(super) high: f64,
    pub(super) low: f64,
    rest: f64,
}

/// The rounded sum and its rounding error, which is exact if it is finite.
#[inline(always)]
pub(crate) fn two_sum(one: f64, other: f64) -> (f64, f64) {
    let sum = one + other;
    let part = sum - one;
    (sum, (one - (sum - part)) + (other - part))
}

impl PartialEq for FloatSum {
    fn eq(&self, other: &FloatSum) -> bool {
        self.count == other.count && self.pair() == other.pair()
    }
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
        let (sum, lost) = two_sum(self.high, number);
        if lost.is_finite() {
            self.add_low(lost);
        }
        self.high = sum;
        self.count += count;
    }

    /// Merges the sum of later rows into this one.
    pub fn merge(&mut self, later: &FloatSum) {
        self.add_sum(later.high, later.count);
        self.add_low(later.low);
        self.rest += later.rest;
    }

    #[inline]
    fn add_low(&mut self, number: f64) {
        let (low, lost) = two_sum(self.low, number);
        self.low = low;
        self.rest += lost;
    }

    /// The sum rounded to two numbers, as nodes exchange it.
    pub(super) fn pair(&self) -> (f64, f64) {
        let (high, low) = two_sum(self.high, self.low);
        if self.rest == 0.0 || !low.is_finite() { (self.high, self.low) } else { (high, low + self.rest) }
    }

    /// The number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The sum of the values.
    #[must_use]
    pub fn total(&self) -> f64 {
        let (high, low) = self.pair();
        if high.is_finite() { high + low } else { high }
    }
}
