//! Median and range over repetitions, and the rule for comparing two of them.
//!
//! **Invariant.** There is no ratio if the ranges overlap or have fewer than [`REPETITIONS_MIN`] repetitions.

/// The fewest repetitions for a comparison; with fewer, ranges are too easily disjoint by accident.
pub const REPETITIONS_MIN: usize = 3;

/// Median, minimum and maximum of repeated measurements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub count: usize,
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Spread {
    /// `values` must not be empty.
    pub fn of(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let last = values.len() - 1;
        Spread {
            count: values.len(),
            median: f64::midpoint(values[last / 2], values[last.div_ceil(2)]),
            low: values[0],
            high: values[last],
        }
    }

    /// Whether the two ranges are disjoint.
    pub fn is_disjoint(&self, other: &Spread) -> bool {
        self.low > other.high || self.high < other.low
    }

    /// The ratio of the medians, or the reason why there is none.
    pub fn ratio_text(&self, other: &Spread) -> String {
        match self.count.min(other.count) {
            0..REPETITIONS_MIN => format!("under {REPETITIONS_MIN} runs"),
            _ if !self.is_disjoint(other) => "overlap".to_owned(),
            _ => format!("{:.2}", self.median / other.median),
        }
    }

    /// Median and range.
    pub fn text(&self) -> String {
        format!("{} [{}, {}]", format_value(self.median), format_value(self.low), format_value(self.high))
    }
}

/// Formats a value with at least three digits and fewer decimals for larger values.
pub fn format_value(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        1.0..100.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_ranges_have_no_ratio() {
        let slow = Spread::of(vec![10.0, 12.0, 11.0]);
        assert_eq!(slow, Spread { count: 3, median: 11.0, low: 10.0, high: 12.0 });
        assert_eq!(Spread::of(vec![22.0, 24.0, 23.0]).ratio_text(&slow), "2.09");
        assert_eq!(Spread::of(vec![12.0, 30.0, 20.0]).ratio_text(&slow), "overlap");
        assert_eq!(Spread::of(vec![22.0, 24.0]).ratio_text(&slow), "under 3 runs", "too few repetitions");
        assert_eq!(slow.text(), "11.00 [10.00, 12.00]");
    }
}
