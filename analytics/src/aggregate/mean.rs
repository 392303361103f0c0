//! A running mean of shifted data, for variances and correlations.
//!
//! The mean is kept as an offset from the first value. Its rounding errors then scale with the spread of the values and
//! not with their size, so the order of additions and merges matters no more for timestamps than for values near zero.

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mean {
    pub origin: f64,
    pub offset: f64,
}

impl Mean {
    pub fn at(origin: f64) -> Mean {
        Mean { origin, offset: 0.0 }
    }

    /// `other` minus this mean.
    #[inline]
    pub fn distance_to(self, other: Mean) -> f64 {
        (other.origin - self.origin) + (other.offset - self.offset)
    }

    /// The mean rounded to one number, as nodes exchange it.
    pub fn value(self) -> f64 {
        self.origin + self.offset
    }
}

impl PartialEq for Mean {
    fn eq(&self, other: &Mean) -> bool {
        self.value() == other.value()
    }
}
