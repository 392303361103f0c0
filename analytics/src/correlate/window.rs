//! A window of rows of all series, and how its dot products become correlation coefficients.
//!
//! **Invariant.** Dot products serve only pairs of complete columns. A pair with a missing value is computed alone.

use super::{Matrix, Series, coefficient, pair, products};
use crate::kernel::cpu::dispatch::Level;

pub struct Window<'a> {
    columns: Vec<&'a [f64]>,
    /// Not finite for a column with a missing value.
    means: Vec<f64>,
    level: Level,
}

impl Window<'_> {
    pub fn new(series: &Series, first: usize, rows: usize, level: Level) -> Window<'_> {
        let columns: Vec<&[f64]> = series.columns.iter().map(|column| &column[first..first + rows]).collect();
        let means = columns.iter().map(|column| products::mean(level, column)).collect();
        Window { columns, means, level }
    }

    /// The columns less their means. One with a missing value is all zeros.
    #[cfg(feature = "gpu")]
    pub fn centred(&self) -> Vec<Vec<f64>> {
        let centre = |(column, mean): (&&[f64], &f64)| {
            if mean.is_finite() { column.iter().map(|number| number - mean).collect() } else { vec![0.0; column.len()] }
        };
        self.columns.iter().zip(&self.means).map(centre).collect()
    }

    /// The dot products of the centred columns, computed on the CPU.
    pub fn products(&self, threads: usize) -> Vec<f64> {
        products::products(self.level, &self.columns, &self.means, threads)
    }

    /// Turns the row-major matrix of dot products into coefficients, in place.
    pub fn matrix(&self, mut numbers: Vec<f64>) -> Matrix {
        let count = self.columns.len();
        let roots: Vec<f64> = (0..count).map(|column| numbers[column * (count + 1)].sqrt()).collect();
        for one in 0..count {
            for other in one..count {
                let found = if self.means[one].is_finite() && self.means[other].is_finite() {
                    coefficient(numbers[one * count + other], roots[one], roots[other])
                } else {
                    pair(self.columns[one], self.columns[other])
                };
                numbers[one * count + other] = found.unwrap_or(f64::NAN);
                numbers[other * count + one] = found.unwrap_or(f64::NAN);
            }
        }
        Matrix::of(count, numbers)
    }
}
