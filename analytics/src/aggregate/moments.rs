//! Numerically stable variance from the mean and the sum of squared deviations.
//!
//! Values are added with Welford's method and states are merged with Chan's.
//!
//! **Invariant.** The error of a variance does not grow with the size of the mean, and equal values have a variance of
//! exactly zero.

use super::mean::Mean;

/// Count, mean and sum of squared deviations.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Moments {
    pub(super) count: u64,
    pub(super) mean: Mean,
    pub(super) squares: f64,
}

impl Moments {
    /// Builds a state from the result of a two-pass computation.
    #[must_use]
    pub fn of_parts(count: u64, mean: f64, squares: f64) -> Moments {
        Moments { count, mean: Mean::at(mean), squares }
    }

    /// The state of `values`, in two passes, which avoids a division per value.
    pub(crate) fn of_values(values: &[f64]) -> Moments {
        let Some(&origin) = values.first() else { return Moments::default() };
        let offset = values.iter().map(|value| value - origin).sum::<f64>() / values.len() as f64;
        if !offset.is_finite() {
            // A running mean does not overflow where the sum does.
            let mut moments = Moments::default();
            values.iter().for_each(|value| moments.add(*value));
            return moments;
        }
        let squares = values.iter().map(|value| value - origin - offset).map(|distance| distance * distance).sum();
        Moments { count: values.len() as u64, mean: Mean { origin, offset }, squares }
    }

    /// Adds one value.
    #[inline]
    pub fn add(&mut self, number: f64) {
        if self.count == 0 {
            self.mean = Mean::at(number);
        }
        self.count += 1;
        let distance = self.mean.distance_to(Mean::at(number));
        self.mean.offset += distance / self.count as f64;
        self.squares += distance * self.mean.distance_to(Mean::at(number));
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
        let distance = self.mean.distance_to(later.mean);
        let all = mine + theirs;
        self.mean.offset += distance * (theirs / all);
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
