//! Histogram with equal-width bins, plus an underflow and an overflow bin.
//!
//! **Invariant.** Every number falls in exactly one bin: `low` in the first, `high` and NaN in the overflow bin.

use crate::value::Value;

/// Counts in bins.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    low: f64,
    high: f64,
    pub(super) counts: Vec<u64>,
}

/// The bin index of `number`: 0 is the underflow bin and `bins + 1` the overflow bin.
#[must_use]
#[inline]
pub fn bin_of(number: f64, low: f64, high: f64, bins: usize) -> usize {
    if number < low {
        return 0;
    }
    if number < high {
        // Rounding can push a number just below `high` past the last bin.
        return (((number - low) / (high - low) * bins as f64) as usize).min(bins - 1) + 1;
    }
    bins + 1
}

impl Histogram {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new(low: f64, high: f64, bins: usize) -> Histogram {
        Histogram { low, high, counts: vec![0; bins + 2] }
    }

    /// Adds a number.
    pub fn add(&mut self, number: f64) {
        let bins = self.counts.len() - 2;
        self.counts[bin_of(number, self.low, self.high, bins)] += 1;
    }

    /// Adds counts computed by a kernel, from the underflow bin to the overflow bin.
    pub fn add_counts(&mut self, counts: &[u64]) {
        self.counts.iter_mut().zip(counts).for_each(|(count, more)| *count += more);
    }

    /// Merges another histogram with the same bins.
    pub fn merge(&mut self, other: &Histogram) {
        self.add_counts(&other.counts);
    }

    /// The counts as a list: underflow, each bin, overflow.
    #[must_use]
    pub fn finish(&self) -> Value {
        Value::List(self.counts.iter().map(|count| Value::I64(*count as i64)).collect())
    }
}
