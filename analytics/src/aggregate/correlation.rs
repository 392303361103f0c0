//! Pearson correlation: running means and co-moments of several columns.
//!
//! **Invariant.** A row counts only if none of its values is missing. A coefficient is between -1 and 1, and is
//! undefined if either column is constant.

use super::mean::Mean;
use crate::value::Value;

/// Running means and co-moments of the rows added so far.
#[derive(Clone, Debug, PartialEq)]
pub struct Correlation {
    pub(super) count: u64,
    pub(super) means: Vec<Mean>,
    /// Lower triangle (column ≤ row) of the co-moment matrix, in row-major order.
    pub(super) moments: Vec<f64>,
}

fn triangle_index(one: usize, other: usize) -> usize {
    let large = one.max(other);
    let small = one.min(other);
    large * (large + 1) / 2 + small
}

impl Correlation {
    /// Creates an empty state for `columns` columns.
    #[must_use]
    pub fn new(columns: usize) -> Correlation {
        Correlation { count: 0, means: vec![Mean::default(); columns], moments: vec![0.0; columns * (columns + 1) / 2] }
    }

    /// Builds a state from a row count, the column means, and the co-moment of each pair about those means.
    #[must_use]
    pub fn of_parts(count: u64, means: Vec<f64>, moments: Vec<f64>) -> Correlation {
        assert_eq!(moments.len(), means.len() * (means.len() + 1) / 2, "expected one co-moment per pair of columns");
        Correlation { count, means: means.into_iter().map(Mean::at).collect(), moments }
    }

    /// Adds one row.
    pub fn add(&mut self, row: &[f64]) {
        if self.count == 0 {
            self.means.iter_mut().zip(row).for_each(|(mean, number)| *mean = Mean::at(*number));
        }
        self.count += 1;
        let count = self.count as f64;
        let distances: Vec<f64> =
            row.iter().zip(&self.means).map(|(number, mean)| mean.distance_to(Mean::at(*number))).collect();
        self.means.iter_mut().zip(&distances).for_each(|(mean, distance)| mean.offset += distance / count);
        let scale = (count - 1.0) / count;
        for large in 0..row.len() {
            for small in 0..=large {
                self.moments[triangle_index(large, small)] += distances[large] * distances[small] * scale;
            }
        }
    }

    /// Merges the state of later rows into this one.
    pub fn merge(&mut self, later: &Correlation) {
        if later.count == 0 {
            return;
        }
        if self.count == 0 {
            *self = later.clone();
            return;
        }
        let mine = self.count as f64;
        let theirs = later.count as f64;
        let all = mine + theirs;
        let distances: Vec<f64> =
            later.means.iter().zip(&self.means).map(|(later, mean)| mean.distance_to(*later)).collect();
        for large in 0..self.means.len() {
            for small in 0..=large {
                let between = distances[large] * distances[small] * (mine * theirs / all);
                self.moments[triangle_index(large, small)] += later.moments[triangle_index(large, small)] + between;
            }
        }
        self.means.iter_mut().zip(&distances).for_each(|(mean, distance)| mean.offset += distance * (theirs / all));
        self.count += later.count;
    }

    /// The coefficient of two columns; `None` if it is undefined.
    #[must_use]
    pub fn coefficient(&self, one: usize, other: usize) -> Option<f64> {
        let scale = self.moments[triangle_index(one, one)].sqrt() * self.moments[triangle_index(other, other)].sqrt();
        let is_defined = self.count > 1 && scale > 0.0 && scale.is_finite();
        is_defined.then(|| (self.moments[triangle_index(one, other)] / scale).clamp(-1.0, 1.0))
    }

    /// The full correlation matrix, as a list of rows.
    #[must_use]
    pub fn matrix(&self) -> Value {
        let columns = self.means.len();
        let cell = |row, column| self.coefficient(row, column).map_or(Value::Missing, Value::F64);
        Value::List((0..columns).map(|row| Value::List((0..columns).map(|c| cell(row, c)).collect())).collect())
    }
}
