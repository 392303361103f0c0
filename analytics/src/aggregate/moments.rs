//! Numerically stable variance from the mean and the sum of squared deviations.
//!
//! Values are added with Welford's method and states are merged with Chan's.
//!
//! **Invariant.** The relative error of a variance is below 2^-52 × count × (mean / standard deviation)², as for the
//! textbook two-pass method.

/// Count, mean and sum of squared deviations.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Moments {
    pub(super) count: u64,
    pub(super) mean: f64,
    pub(super) squares: f64,
}

impl Moments {
    /// Builds a state from the result of a two-pass computation.
    #[must_use]
    pub fn of_parts(count: u64, mean: f64, squares: f64) -> Moments {
        Moments { count, mean, squares }
    }

    /// Adds one value.
    #[inline]
    pub fn add(&mut self, number: f64) {
        self.count += 1;
        let distance = number - self.mean;
        self.mean += distance / self.count as f64;
        self.squares += distance * (number - self.mean);
    }

    /// Merges the state of later rows into this one.
    pub fn merge(&mut self, later: &Moments) {
        if later.count == 0 {
            return;
        }
        if self.count == 0 {
            *self = *later;
            return;
        }
        let mine = self.count as f64;
        let theirs = later.count as f64;
        let distance = later.mean - self.mean;
        let all = mine + theirs;
        self.mean += distance * (theirs / all);
        self.squares += later.squares + distance * distance * (mine * theirs / all);
        self.count += later.count;
    }

    /// The sample variance; `None` for fewer than two values.
    #[must_use]
    pub fn variance(&self) -> Option<f64> {
        (self.count > 1).then(|| self.squares / (self.count - 1) as f64)
    }

    /// The variance of a population; `None` if there is no value.
    #[must_use]
    pub fn population_variance(&self) -> Option<f64> {
        (self.count > 0).then(|| self.squares / self.count as f64)
    }
}
